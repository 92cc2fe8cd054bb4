//! Fault `power loss`: a node ends at once, and everything that it had written and not synced may be lost.
//!
//! The fault changes the data folder of a killed node to a state that a disk may have after a power failure. The node must have run with
//! the preloaded `FaultShim` library, which records what was synced.
//! - Synced data stays, even if its file was renamed since.
//! - Data written after the last sync is lost completely, or is truncated at a random length.
//! - In the log, random unsynced sectors may survive instead, because disks write sectors in any order.
//! - A log segment that was never synced is deleted.
//! - The node's local database (`local`) is deleted. A real node would discard it too: it reuses the database only after a clean shutdown,
//!   or if the machine has not rebooted.
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::{fs, iter};

use anyhow::Context as _;
use rand::RngExt as _;
use rand::rngs::StdRng;

use super::damage::data_end;
use super::shim::FaultShim;

/// Size of a disk sector in bytes. A disk writes a sector completely or not at all.
const SECTOR: u64 = 512;

/// Removes the data that a power failure would lose. Returns the number of removed bytes.
///
/// # Errors
/// If the folder cannot be read or changed.
pub fn begin(shim: &FaultShim, process: &str, folder: &Path, rng: &mut StdRng) -> anyhow::Result<u64> {
    let synced = shim.synced(process)?;
    let local = folder.join("local");
    if local.exists() {
        fs::remove_dir_all(&local)?;
    }
    let (mut lost, mut folders) = (0, vec![folder.canonicalize()?]);
    while let Some(next) = folders.pop() {
        for entry in fs::read_dir(&next).with_context(|| format!("cannot read {}", next.display()))? {
            let path: PathBuf = entry?.path();
            if path.is_dir() {
                folders.push(path);
                continue;
            }
            let kept = synced.get(&path).copied();
            lost += match path.extension().is_some_and(|e| e == "log") {
                true => of_segment(&path, kept, rng)?,
                false => of_file(&path, kept.unwrap_or_default(), rng)?,
            };
        }
    }
    Ok(lost)
}

/// The part of the unsynced data that survives the power failure.
enum Left {
    Nothing,
    /// The first bytes of the unsynced data survive. The value is their number.
    Beginning(u64),
    /// A random subset of the unsynced sectors survives.
    Sectors,
}

impl Left {
    fn of(bytes: u64, rng: &mut StdRng) -> Self {
        match rng.random_range(0..3_u8) {
            0 => Self::Nothing,
            1 => Self::Beginning(rng.random_range(0..bytes.max(1))),
            _ => Self::Sectors,
        }
    }
}

fn of_segment(path: &Path, kept: Option<u64>, rng: &mut StdRng) -> anyhow::Result<u64> {
    let end = data_end(path)?;
    let Some(kept) = kept else {
        fs::remove_file(path)?;
        return Ok(end);
    };
    let written = end.saturating_sub(kept);
    if written == 0 {
        return Ok(0);
    }
    let gone: Vec<_> = match Left::of(written, rng) {
        Left::Nothing => iter::once(kept..end).collect(),
        Left::Beginning(left) => iter::once(kept + left..end).collect(),
        Left::Sectors => sectors(kept, end).filter(|_| rng.random::<bool>()).collect(),
    };
    let file = fs::OpenOptions::new().write(true).open(path)?;
    let mut lost = 0;
    for part in gone {
        // Overwrite the lost parts with zeros instead of truncating the file. A log segment is preallocated, so it keeps its length after a
        // power loss.
        let len = part.end - part.start;
        file.write_all_at(&vec![0; usize::try_from(len)?], part.start)?;
        lost += len;
    }
    Ok(lost)
}

/// Splits `from..to` at the boundaries of sectors.
fn sectors(from: u64, to: u64) -> impl Iterator<Item = std::ops::Range<u64>> {
    let firsts = from / SECTOR..to.div_ceil(SECTOR);
    firsts.map(move |n| from.max(n * SECTOR)..to.min((n + 1) * SECTOR))
}

fn of_file(path: &Path, kept: u64, rng: &mut StdRng) -> anyhow::Result<u64> {
    let written = fs::metadata(path)?.len().saturating_sub(kept);
    if written == 0 {
        return Ok(0);
    }
    let left = match Left::of(written, rng) {
        Left::Beginning(left) => left,
        Left::Nothing | Left::Sectors => 0,
    };
    fs::OpenOptions::new().write(true).open(path)?.set_len(kept + left)?;
    Ok(written - left)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use rand::SeedableRng as _;

    use super::*;

    #[test]
    fn power_loss_damages_only_unsynced_data() {
        let dir = tempfile::tempdir().unwrap();
        let shim = FaultShim::build(dir.path()).unwrap();
        let folder = dir.path().canonicalize().unwrap().join("node");
        fs::create_dir_all(folder.join("log")).unwrap();
        fs::create_dir_all(folder.join("local")).unwrap();
        fs::write(folder.join("local/db"), "events").unwrap();
        let script = format!(
            "import os\n\
             def put(name, *parts):\n\
             \x20   f = os.open(os.path.join({:?}, name), os.O_WRONLY | os.O_CREAT)\n\
             \x20   for part in parts:\n\
             \x20       os.fsync(f) if part is None else os.write(f, part)\n\
             put('log/1.log', b'12345', None, b'678')\n\
             put('log/2.log', b'123')\n\
             put('good.tmp', b'12345', None)\n\
             os.rename(os.path.join({:?}, 'good.tmp'), os.path.join({:?}, 'good.json'))\n\
             put('half.json', b'12', None, b'345')\n\
             put('bad.json', b'123')",
            folder, folder, folder
        );
        let run = Command::new("python3")
            .args(["-c", &script])
            .envs(shim.environment("p").unwrap())
            .output()
            .unwrap();
        assert!(run.status.success(), "{}", String::from_utf8_lossy(&run.stderr));
        // The result is random, so apply the fault to copies of the folder with many seeds.
        let copy = dir.path().join("copy");
        let (mut whole, mut torn) = (0, 0);
        for seed in 0..60 {
            let _ = fs::remove_dir_all(&copy);
            fs::rename(&folder, &copy).unwrap();
            let copied = Command::new("cp").arg("-r").args([&copy, &folder]).status().unwrap();
            assert!(copied.success());
            let mut rng = StdRng::seed_from_u64(seed);
            let lost = begin(&shim, "p", &folder, &mut rng).unwrap();
            assert!(lost <= 3 + 3 + 3 + 3, "{lost}");
            let read = |name: &str| fs::read(folder.join(name)).ok();
            let log = read("log/1.log").unwrap();
            assert!(log.len() == 8 && log.starts_with(b"12345"), "{log:?}");
            assert!(log.iter().zip(b"12345678").all(|(is, was)| is == was || *is == 0), "{log:?}");
            whole += usize::from(log.ends_with(b"\0\0\0"));
            torn += usize::from(log.ends_with(b"6\0\0") || log.ends_with(b"67\0"));
            assert_eq!((read("log/2.log"), read("local/db")), (None, None));
            assert_eq!(read("good.json").unwrap(), b"12345");
            let (half, bad) = (read("half.json").unwrap(), read("bad.json").unwrap());
            assert!(half.starts_with(b"12") && b"12345".starts_with(&half), "{half:?}");
            assert!(b"123".starts_with(&bad) && bad.len() < 3, "{bad:?}");
            fs::remove_dir_all(&folder).unwrap();
            fs::rename(&copy, &folder).unwrap();
        }
        assert!(whole > 0 && torn > 0, "{whole} {torn}");
    }

    #[test]
    fn byte_range_is_split_at_sector_boundaries() {
        let parts: Vec<_> = sectors(500, 1100).collect();
        assert_eq!(parts, [500..512, 512..1024, 1024..1100]);
        assert_eq!(sectors(512, 1024).count(), 1);
    }
}
