//! Names and prunes the backups in a folder. A name has the UTC time without colons, which some file systems reject: `ursa-2026-12-20T23-14-18Z.age`.
//! Files with other names are left alone.

use std::{
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use anyhow::{Context, Result};
use ursa_model::Timestamp;
use ursa_runtime::fs;

const PREFIX: &str = "ursa-";
const SUFFIX: &str = ".age";
/// The pattern of the time in a backup's name. Each `0` stands for any digit.
const TIME: &str = "0000-00-00T00-00-00Z";
/// Time without changes after which a partly written backup file is assumed to be left over from a killed process.
const ABANDONED: Duration = Duration::from_secs(3600);

/// Returns the path for a new backup. Creates the folder if it is missing, but not its parent.
pub(super) fn new_file(dir: &Path) -> Result<PathBuf> {
    if !dir.is_dir() {
        let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty());
        anyhow::ensure!(
            parent.is_none_or(Path::is_dir),
            "cannot make {}: there is no folder {}",
            dir.display(),
            parent.unwrap_or(dir).display()
        );
        fs::create_dir(dir, 0o700).with_context(|| format!("cannot make {}", dir.display()))?;
    }
    let time = Timestamp::now().rfc3339().replace(':', "-");
    Ok(dir.join(format!("{PREFIX}{}Z{SUFFIX}", time.get(..TIME.len() - 1).unwrap_or(&time))))
}

fn is_backup(name: &str) -> bool {
    let time = name
        .strip_prefix(PREFIX)
        .and_then(|rest| rest.strip_suffix(SUFFIX))
        .unwrap_or_default();
    let fits = |(is, like): (u8, u8)| if like == b'0' { is.is_ascii_digit() } else { is == like };
    time.len() == TIME.len() && time.bytes().zip(TIME.bytes()).all(fits)
}

/// Removes abandoned partial files, and the oldest backups until `keep` are left. Never removes `newest`. Returns the removed names.
pub(super) fn prune(dir: &Path, newest: &Path, keep: usize) -> Result<Vec<String>> {
    let cannot_read = || format!("cannot read {}", dir.display());
    let (mut backups, mut gone) = (Vec::new(), Vec::new());
    for entry in dir.read_dir().with_context(cannot_read)? {
        let entry = entry.with_context(cannot_read)?;
        let Ok(name) = entry.file_name().into_string() else { continue };
        let Ok(about) = entry.metadata() else { continue };
        let is_abandoned = || {
            about
                .modified()
                .is_ok_and(|at| SystemTime::now().duration_since(at).is_ok_and(|since| since > ABANDONED))
        };
        let is_part = || name.ends_with(".part") && name.split_once(".age.").is_some_and(|(of, _)| is_backup(&format!("{of}{SUFFIX}")));
        if !about.is_file() || entry.path() == newest {
            continue;
        }
        if is_backup(&name) {
            backups.push(name);
        } else if is_part() && is_abandoned() {
            gone.push(name);
        }
    }
    // Sort by the time in the name: file times change when a disk is copied.
    backups.sort_unstable();
    backups.truncate((backups.len() + 1).saturating_sub(keep.max(1)));
    gone.extend(backups);
    for name in &gone {
        let path = dir.join(name);
        std::fs::remove_file(&path).with_context(|| format!("the backup is made, but {} cannot be removed", path.display()))?;
    }
    Ok(gone)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pruning_deletes_only_the_oldest_backups() {
        let dir = tempfile::tempdir().unwrap();
        let newest = new_file(&dir.path().join("ursa")).unwrap();
        let dir = newest.parent().unwrap();
        assert!(is_backup(newest.file_name().unwrap().to_str().unwrap()));
        let old = [
            "ursa-2026-01-01T00-00-00Z.age",
            "ursa-2026-01-02T00-00-00Z.age",
            "ursa-2099-01-01T00-00-00Z.age",
        ];
        let others = [
            "mine.age",
            "ursa-2026-1-1T00-00-00Z.age",
            "ursa-2026-01-01T00-00-00Z.age.7-1.part",
            "ursa-2026-01-01T00-00-00Z.age.old",
        ];
        for name in old.iter().chain(&others) {
            std::fs::write(dir.join(name), "").unwrap();
        }
        std::fs::write(&newest, "").unwrap();
        let long_ago = SystemTime::now() - 2 * ABANDONED;
        for name in [others[0], others[2]] {
            std::fs::File::options()
                .write(true)
                .open(dir.join(name))
                .unwrap()
                .set_modified(long_ago)
                .unwrap();
        }
        assert_eq!(prune(dir, &newest, 2).unwrap(), [others[2], old[0], old[1]]);
        assert_eq!(prune(dir, &newest, 1).unwrap(), [old[2]], "also if the clock went back");
        assert!(newest.exists() && dir.join(others[0]).exists() && dir.join(others[3]).exists());
    }
}
