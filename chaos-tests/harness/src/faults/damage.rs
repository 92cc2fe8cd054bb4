//! Fault `damage`: a file of a stopped node is truncated or deleted, or one of its bits is flipped.
//!
//! Each kind of damage has an expected result, and the original folder is kept as a copy. Damage on a minority of nodes must
//! never make the other nodes lose or change data. A node that has lost data that it acknowledged must not take part as if it
//! still had that data. Source: R. Alagappan et al., "Protocol-Aware Recovery for Consensus-Based Storage", FAST 2018.
use std::fs;
use std::io::{Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;

/// How a node's files are damaged. The selected files are sorted by name and treated as one byte sequence, so the newest file is at the
/// end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileCorruptionKind {
    /// Removes the last byte.
    LastByte,
    /// Removes bytes from the end. The first value is a percentage of the length, and the second is the minimum number of bytes.
    Tail(u64, u64),
    /// Flips one bit. The value is the position of the bit, as a percentage of the total length of the files.
    Flip(u64),
    /// Deletes the files.
    Gone,
}

/// The expected result of starting a node whose files were damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpectedCorruptionOutcome {
    /// The damaged data can be rebuilt from other files, or contains nothing that is needed: the node starts.
    Repaired,
    /// The node refuses to start, because data that it acknowledged is missing or may be missing. Its error message contains this text.
    Refused(&'static str),
    /// Two results are correct: the node starts, or it refuses to start and its error contains this text. The result depends on what the
    /// damaged bytes at the end of the file contained. That can be an acknowledged log entry, an entry that no other node relies on yet, or
    /// a marker that the node writes again.
    Either(&'static str),
}

/// One way to damage a node's data folder. It affects the files in the subfolder `part` whose names end with `suffix`.
#[derive(Clone, Copy, Debug)]
pub struct DataCorruptionCase {
    /// The name of this kind of damage.
    pub name: &'static str,
    /// The subfolder of the data folder that holds the files. Empty for the data folder itself.
    pub part: &'static str,
    /// The suffix of the files' names.
    pub suffix: &'static str,
    /// How the files are changed: truncated, deleted, or with one bit flipped.
    pub harm: FileCorruptionKind,
    /// The expected result of starting the node after this damage.
    pub expected: ExpectedCorruptionOutcome,
}

const fn damage(
    name: &'static str,
    (part, suffix): (&'static str, &'static str),
    harm: FileCorruptionKind,
    expected: ExpectedCorruptionOutcome,
) -> DataCorruptionCase {
    DataCorruptionCase {
        name,
        part,
        suffix,
        harm,
        expected,
    }
}

const LOG: (&str, &str) = ("log", ".log");
/// The folder and suffix of the node's local database, which holds events and the observed state of zones.
const LOCAL: (&str, &str) = ("local", "");
/// The folder and file suffix of a node's snapshots. Tests damage snapshots only after the node has written two snapshots, and has
/// compacted its log up to the older snapshot.
pub const SNAPSHOTS: (&str, &str) = ("snapshots", ".snap");
/// The expectation that the node refuses to start, with an error that names its log folder.
const NAMES_LOG: ExpectedCorruptionOutcome = ExpectedCorruptionOutcome::Refused("/log");
/// A number of bytes that exceeds the size of one unsynced batch of log entries. Removing this many bytes from the end of the log always
/// removes acknowledged entries.
const MUCH: u64 = 16 << 10;

/// All kinds of file damage that are tested. The kinds that reveal the most about a node's recovery come first.
pub const ALL: [DataCorruptionCase; 13] = [
    damage("the log lacks its last tenth", LOG, FileCorruptionKind::Tail(10, MUCH), NAMES_LOG),
    damage("the log is gone", LOG, FileCorruptionKind::Gone, NAMES_LOG),
    damage(
        "the log lacks its last byte",
        LOG,
        FileCorruptionKind::LastByte,
        ExpectedCorruptionOutcome::Either("/log"),
    ),
    damage("a bit of the log's middle is flipped", LOG, FileCorruptionKind::Flip(50), NAMES_LOG),
    damage(
        "a bit of the log's end is flipped",
        LOG,
        FileCorruptionKind::Flip(100),
        ExpectedCorruptionOutcome::Either("/log"),
    ),
    damage("a bit of the log's header is flipped", LOG, FileCorruptionKind::Flip(0), NAMES_LOG),
    damage(
        "a bit of the local database is flipped",
        LOCAL,
        FileCorruptionKind::Flip(50),
        ExpectedCorruptionOutcome::Repaired,
    ),
    damage(
        "the local database is cut in half",
        LOCAL,
        FileCorruptionKind::Tail(50, 1),
        ExpectedCorruptionOutcome::Repaired,
    ),
    damage(
        "node.json is cut in half",
        ("", "node.json"),
        FileCorruptionKind::Tail(50, 1),
        ExpectedCorruptionOutcome::Refused("/node.json"),
    ),
    damage(
        "peers.json is gone",
        ("", "peers.json"),
        FileCorruptionKind::Gone,
        ExpectedCorruptionOutcome::Refused("/peers.json"),
    ),
    // While the log is intact, the node does not need the `confirmed` file.
    damage(
        "the note of what was confirmed is gone",
        ("", "confirmed"),
        FileCorruptionKind::Gone,
        ExpectedCorruptionOutcome::Repaired,
    ),
    // The node can recover from the previous snapshot and the log after it.
    damage(
        "a bit of the newest snapshot is flipped",
        SNAPSHOTS,
        FileCorruptionKind::Flip(100),
        ExpectedCorruptionOutcome::Repaired,
    ),
    damage(
        "the snapshots are gone",
        SNAPSHOTS,
        FileCorruptionKind::Gone,
        ExpectedCorruptionOutcome::Refused("no snapshot that can be read"),
    ),
];

/// A damaged folder, with a copy of its original.
#[derive(Debug)]
pub struct CorruptedDataFolder {
    folder: PathBuf,
    copy: PathBuf,
    /// Description of the damage, for the report.
    pub what: String,
}

impl DataCorruptionCase {
    /// Makes a backup copy of `folder`, and then damages the files in `folder`.
    ///
    /// # Errors
    /// If no file matches, the files are too short, or a file cannot be read or written.
    pub fn begin(&self, folder: &Path) -> anyhow::Result<CorruptedDataFolder> {
        let mut files = Vec::new();
        walk(&folder.join(self.part), self.part == LOCAL.0, &mut files)?;
        files.retain(|f| f.to_string_lossy().ends_with(self.suffix));
        files.sort();
        // Ignore the preallocated space at the end of a file. It holds no data, so damage there would have no effect.
        let lengths = files.iter().map(|file| data_end(file)).collect::<anyhow::Result<Vec<u64>>>()?;
        let mut parts: Vec<(PathBuf, u64)> = files.into_iter().zip(lengths).filter(|(_, length)| *length > 0).collect();
        let all: u64 = parts.iter().map(|(_, length)| length).sum();
        anyhow::ensure!(all > 0, "{}: {} has no such file", self.name, folder.display());
        let copy = folder.with_extension("copy");
        copy_all(folder, &copy)?;
        let what = match self.harm {
            FileCorruptionKind::LastByte => cut(&mut parts, 1)?,
            FileCorruptionKind::Tail(percent, least) => {
                let gone = (all * percent / 100).max(least);
                anyhow::ensure!(gone < all, "{}: {} has {all} bytes of it, too few", self.name, folder.display());
                cut(&mut parts, gone)?
            }
            FileCorruptionKind::Flip(percent) => {
                let mut at = (all * percent / 100).min(all - 1);
                let hit = parts.iter().find(|(_, length)| {
                    let here = at < *length;
                    at -= if here { 0 } else { *length };
                    here
                });
                let (file, length) = hit.context("a byte of no file")?;
                flip(file, at)?;
                format!("{}, byte {at} of {length}", name_of(file))
            }
            FileCorruptionKind::Gone => {
                for (file, _) in &parts {
                    fs::remove_file(file)?;
                }
                format!("{} files, {all} bytes", parts.len())
            }
        };
        Ok(CorruptedDataFolder {
            folder: folder.to_owned(),
            copy,
            what: format!("{}: {what}", self.name),
        })
    }
}

/// Removes this many bytes from the end of these files.
fn cut(parts: &mut Vec<(PathBuf, u64)>, gone: u64) -> anyhow::Result<String> {
    let mut left = gone;
    while let Some((file, length)) = parts.pop() {
        if left < length {
            fs::OpenOptions::new().write(true).open(&file)?.set_len(length - left)?;
            return Ok(format!("{gone} bytes, {} bytes are left of {}", length - left, name_of(&file)));
        }
        fs::remove_file(&file)?;
        left -= length;
    }
    Ok(format!("{gone} bytes, all of it"))
}

fn name_of(file: &Path) -> String {
    file.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

impl CorruptedDataFolder {
    /// Restores the folder from the undamaged copy.
    ///
    /// # Errors
    /// If the damaged folder cannot be removed, or the copy cannot be moved.
    pub fn undo(self) -> anyhow::Result<()> {
        fs::remove_dir_all(&self.folder).with_context(|| format!("cannot remove {}", self.folder.display()))?;
        fs::rename(&self.copy, &self.folder).with_context(|| format!("cannot move {}", self.copy.display()))
    }

    /// Keeps the damaged folder as it is now, and deletes its backup copy.
    ///
    /// # Errors
    /// If the copy cannot be removed.
    pub fn keep(self) -> anyhow::Result<()> {
        fs::remove_dir_all(&self.copy).with_context(|| format!("cannot remove {}", self.copy.display()))
    }
}

/// Returns the offset just after the last non-zero byte of a file.
pub(super) fn data_end(file: &Path) -> anyhow::Result<u64> {
    let bytes = fs::read(file).with_context(|| format!("cannot read {}", file.display()))?;
    Ok(bytes.iter().rposition(|byte| *byte != 0).map_or(0, |at| at as u64 + 1))
}

fn flip(file: &Path, at: u64) -> anyhow::Result<()> {
    let mut open = fs::OpenOptions::new().read(true).write(true).open(file)?;
    let mut byte = [0];
    open.seek(SeekFrom::Start(at))?;
    open.read_exact(&mut byte)?;
    open.seek(SeekFrom::Start(at))?;
    open.write_all(&[byte[0] ^ 0x10])?;
    Ok(())
}

fn walk(dir: &Path, deep: bool, files: &mut Vec<PathBuf>) -> anyhow::Result<()> {
    for entry in fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))? {
        let path = entry?.path();
        if path.is_file() {
            files.push(path);
        } else if deep {
            walk(&path, deep, files)?;
        }
    }
    Ok(())
}

fn copy_all(from: &Path, to: &Path) -> anyhow::Result<()> {
    if to.exists() {
        fs::remove_dir_all(to)?;
    }
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (path, target) = (entry.path(), to.join(entry.file_name()));
        if path.is_dir() {
            copy_all(&path, &target)?;
        } else {
            fs::copy(&path, &target)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Creates a data folder with two log files, two snapshots, and one file of each other kind.
    fn folder(dir: &Path) -> (PathBuf, Vec<PathBuf>) {
        let folder = dir.join("node");
        for part in ["log", "local/db-1/blobs", "snapshots"] {
            fs::create_dir_all(folder.join(part)).unwrap();
        }
        let files = [
            "log/1.log",
            "log/2.log",
            "local/db-1/blobs/x",
            "node.json",
            "peers.json",
            "confirmed",
            "snapshots/1.snap",
            "snapshots/2.snap",
        ];
        let files: Vec<PathBuf> = files.iter().map(|name| folder.join(name)).collect();
        for file in &files {
            fs::write(file, vec![b'x'; usize::try_from(MUCH * 2).unwrap()]).unwrap();
        }
        (folder, files)
    }

    fn contents(files: &[PathBuf]) -> Vec<Option<Vec<u8>>> {
        files.iter().map(|file| fs::read(file).ok()).collect()
    }

    #[test]
    fn damage_changes_only_its_files_and_can_be_undone() {
        let dir = tempfile::tempdir().unwrap();
        let (folder, files) = folder(dir.path());
        let before = contents(&files);
        for damage in ALL {
            let damaged = damage.begin(&folder).unwrap();
            let now = contents(&files);
            let differ = |at: &usize| now[*at] != before[*at];
            let changed: Vec<&PathBuf> = (0..files.len()).filter(differ).map(|at| &files[at]).collect();
            let of_kind = |file: &Path| file.starts_with(folder.join(damage.part)) && file.to_string_lossy().ends_with(damage.suffix);
            assert!(
                !changed.is_empty() && changed.iter().all(|file| of_kind(file)),
                "{}: {changed:?}",
                damaged.what
            );
            damaged.undo().unwrap();
            assert_eq!(contents(&files), before);
        }
    }

    #[test]
    fn tail_truncation_spans_several_files() {
        let dir = tempfile::tempdir().unwrap();
        let (folder, files) = folder(dir.path());
        let lengths = |harm| {
            let damaged = damage("", LOG, harm, NAMES_LOG).begin(&folder).unwrap();
            let lengths: Vec<Option<usize>> = contents(&files[..2]).iter().map(|c| c.as_ref().map(Vec::len)).collect();
            damaged.undo().unwrap();
            lengths
        };
        let much = usize::try_from(MUCH).unwrap();
        assert_eq!(lengths(FileCorruptionKind::LastByte), [Some(2 * much), Some(2 * much - 1)]);
        assert_eq!(lengths(FileCorruptionKind::Tail(10, MUCH)), [Some(2 * much), Some(much)]);
        assert_eq!(lengths(FileCorruptionKind::Tail(75, 1)), [Some(much), None]);
        assert_eq!(lengths(FileCorruptionKind::Gone), [None, None]);
    }

    #[test]
    fn damaging_missing_or_short_files_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let (folder, _) = folder(dir.path());
        let error = |harm, suffix| format!("{}", damage("it", ("log", suffix), harm, NAMES_LOG).begin(&folder).unwrap_err());
        assert!(error(FileCorruptionKind::Gone, ".nothing").contains("has no such file"));
        assert!(error(FileCorruptionKind::Tail(10, MIB), ".log").contains("too few"));
    }
}
