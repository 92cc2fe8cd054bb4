//! Decides whether the node's local database can be reused after a restart. The decision uses two marker files next to sled's folders. The
//! file `boot` holds the boot id that the machine had when the database was written. The file `clean` shows that the database was closed
//! cleanly, and lists sled's files with their lengths and checksums.
//!
//! The file `clean` is written only after all files that it lists are on disk. It is removed durably before any listed file changes.
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use ursa_runtime::fs::{PRIVATE, create_dir, write_atomic};

use super::Error;

/// Names of the two marker files.
const MARKS: [&str; 2] = ["boot", "clean"];
/// File in which Linux gives the id of the current boot.
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
/// Maximum size of a marker file, in bytes. `clean` can be large, because it lists sled's files and sled has one file per large value.
const MAX_MARK: u64 = 16 << 20;

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Clean {
    files: Vec<(PathBuf, u64, u32)>,
}

/// Returns the id of the machine's current boot, or an empty string if it is unknown. Callers treat an empty id as different from every
/// other id, even an empty one.
pub(super) fn boot_id() -> String {
    std::fs::read_to_string(BOOT_ID).map(|id| id.trim().to_owned()).unwrap_or_default()
}

/// Lists the database folders in `dir`, newest first. There are two while a database is copied to a new one.
pub(super) fn databases(dir: &Path) -> Vec<(u64, PathBuf)> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let numbered = entries.filter_map(|entry| {
        let number = entry.file_name().to_str()?.strip_prefix("db-")?.parse().ok()?;
        Some((number, entry.path()))
    });
    let mut found: Vec<(u64, PathBuf)> = numbered.collect();
    found.sort_by(|a, b| b.cmp(a));
    found
}

/// Path for a new database.
pub(super) fn next(dir: &Path) -> PathBuf {
    let newest = databases(dir).first().map_or(0, |(number, _)| *number);
    dir.join(format!("db-{}", newest.saturating_add(1)))
}

fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Error {
    let path = path.to_owned();
    move |source| Error::Io { action, path, source }
}

/// Returns whether the databases in `dir` can be reused after this restart, and marks them as in use.
pub(super) fn begin(dir: &Path, boot_id: &str) -> Result<bool, Error> {
    let clean = match ursa_runtime::fs::read_bounded(&dir.join("clean"), MAX_MARK) {
        Ok(bytes) => serde_json::from_slice::<Clean>(&bytes)
            .ok()
            .is_some_and(|clean| files(dir).is_ok_and(|files| files == clean.files)),
        Err(_) => {
            let same_boot = ursa_runtime::fs::read_bounded(&dir.join("boot"), MAX_MARK).is_ok_and(|boot| boot == boot_id.as_bytes());
            same_boot && !boot_id.is_empty()
        }
    };
    if clean {
        mark_used(dir, boot_id)?;
    }
    Ok(clean)
}

/// Records that the databases in `dir` are written during this boot of the machine.
pub(super) fn mark_used(dir: &Path, boot_id: &str) -> Result<(), Error> {
    let clean = dir.join("clean");
    match std::fs::remove_file(&clean) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(io_error("remove", &clean)(error)),
        _ => {}
    }
    let boot = dir.join("boot");
    write_atomic(&boot, boot_id.as_bytes(), PRIVATE).map_err(io_error("write", &boot))
}

/// Deletes everything and starts with an empty folder.
pub(super) fn wipe(dir: &Path, boot_id: &str) -> Result<(), Error> {
    match std::fs::remove_dir_all(dir) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(io_error("remove", dir)(error)),
        _ => {}
    }
    create_dir(dir, 0o700).map_err(io_error("make", dir))?;
    mark_used(dir, boot_id)
}

/// Makes the files below `dir` durable. Returns them as [`files`] does.
pub(super) fn sync(dir: &Path) -> Result<Vec<(PathBuf, u64, u32)>, Error> {
    let listed = files(dir).map_err(io_error("read", dir))?;
    for (name, ..) in &listed {
        let path = dir.join(name);
        File::open(&path)
            .and_then(|file| file.sync_all())
            .map_err(io_error("sync", &path))?;
        let parent = path.parent().unwrap_or(dir);
        File::open(parent)
            .and_then(|dir| dir.sync_all())
            .map_err(io_error("sync", parent))?;
    }
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(io_error("sync", dir))?;
    Ok(listed)
}

/// Makes sled's files durable, then writes `clean`.
pub(super) fn end(dir: &Path) -> Result<(), Error> {
    let listed = sync(dir)?;
    let clean = dir.join("clean");
    let text = serde_json::to_vec(&Clean { files: listed }).map_err(|error| io_error("write", &clean)(error.into()))?;
    write_atomic(&clean, &text, PRIVATE).map_err(io_error("write", &clean))
}

/// All files of the databases, with length and checksum, sorted.
fn files(dir: &Path) -> io::Result<Vec<(PathBuf, u64, u32)>> {
    let mut found = Vec::new();
    let mut folders = vec![dir.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(&folder)? {
            let path = entry?.path();
            if path.is_dir() {
                folders.push(path);
                continue;
            }
            let name = path.strip_prefix(dir).map_err(io::Error::other)?.to_owned();
            if MARKS.iter().any(|mark| name == Path::new(mark)) {
                continue;
            }
            let (len, sum) = sum(&path)?;
            found.push((name, len, sum));
        }
    }
    found.sort();
    Ok(found)
}

fn sum(path: &Path) -> io::Result<(u64, u32)> {
    let mut file = File::open(path)?;
    let (mut len, mut sum) = (0, 0);
    let mut buf = vec![0; 1 << 18];
    loop {
        let read = file.read(&mut buf)?;
        if read == 0 {
            return Ok((len, sum));
        }
        len += read as u64;
        sum = crc32c::crc32c_append(sum, buf.get(..read).unwrap_or_default());
    }
}
