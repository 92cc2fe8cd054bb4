//! Ends a process and applies the effect to its disk. Counts the power losses that destroyed unsynced data.
use std::collections::BTreeMap;
use std::path::Path;

use ursa_store::testing::SimDisk;

use crate::effects::FaultEffectCounter;

/// Folders in which a node has files.
const FOLDERS: [&str; 3] = ["/node", "/node/log", "/node/snapshots"];

/// How a process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrashKind {
    /// The process is killed. Everything that it wrote is still there.
    Kill,
    /// The machine loses power. What was not synced may be missing.
    PowerLoss,
}

impl CrashKind {
    /// Returns the disk in the state in which the node's next process finds it.
    pub(super) fn of(self, disk: &SimDisk, effects: &FaultEffectCounter) -> SimDisk {
        // If the power failed during a disk call, the machine is already off.
        let before = (self == Self::PowerLoss || !disk.is_on()).then(|| content(disk));
        let found = match self {
            Self::Kill => disk.process_kill(),
            Self::PowerLoss => disk.power_loss(),
        };
        if before.is_some_and(|before| before != content(&found)) {
            effects.count(|effects| effects.unsynced_lost += 1);
        }
        found
    }
}

/// Returns the content of all files on the disk. Trailing zeros are removed, because they are only preallocated space.
fn content(disk: &SimDisk) -> BTreeMap<(&'static str, String), Vec<u8>> {
    let mut all = BTreeMap::new();
    for folder in FOLDERS {
        for (name, mut bytes) in disk.files(Path::new(folder)).unwrap_or_default() {
            let length = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
            bytes.truncate(length);
            all.insert((folder, name), bytes);
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use ursa_store::disk::FileSystem;

    use super::*;

    fn with(sync: bool) -> (SimDisk, FaultEffectCounter) {
        let disk = SimDisk::new(3);
        disk.create_dir(Path::new("/node/log")).unwrap();
        let file = disk.create(Path::new("/node/log/a")).unwrap();
        file.write_at(0, &[7; 4096]).unwrap();
        if sync {
            file.sync_data().unwrap();
            disk.sync_dir(Path::new("/node/log")).unwrap();
        }
        (disk, FaultEffectCounter::default())
    }

    #[test]
    fn only_power_loss_drops_unsynced_data() {
        let lost = |sync, how: CrashKind| {
            let (disk, effects) = with(sync);
            // Try several times, because a single power loss may happen to lose nothing.
            let found = (0..20).fold(disk, |disk, _| {
                let found = how.of(&disk, &effects);
                if !sync && let Ok(file) = found.open(Path::new("/node/log/a")) {
                    file.write_at(0, &[rand::random(); 4096]).unwrap();
                }
                found
            });
            (effects.seen().unsynced_lost > 0, found.is_on())
        };
        assert_eq!(lost(true, CrashKind::PowerLoss), (false, true));
        assert_eq!(lost(false, CrashKind::PowerLoss), (true, true));
        assert_eq!(lost(false, CrashKind::Kill), (false, true));
    }
}
