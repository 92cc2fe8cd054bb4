//! The disk that a node's store uses. It passes every call to the simulated disk, delays syncs while the process is paused, and counts the
//! effects of disk faults.
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ursa_store::disk::{DiskFile, FileSystem, is_refusal};
use ursa_store::testing::SimDisk;

use crate::effects::FaultEffectCounter;
use crate::network::NodeProcess;
use crate::process_pause::ProcessPause;

/// File name endings of snapshots, and of snapshots that the store found damaged.
const SNAPSHOT: &str = "snap";
const DAMAGED: &str = "damaged";

/// The simulated disk, as seen by one process of a node from its start until its exit. Clones refer to the same disk.
#[derive(Clone, Debug)]
pub struct NodeDisk {
    disk: SimDisk,
    process_pause: ProcessPause,
    /// Longest duration of a sync without a fault.
    usual: Duration,
    effects: FaultEffectCounter,
}

impl NodeDisk {
    pub fn new(process: &NodeProcess, usual: Duration, effects: FaultEffectCounter) -> Self {
        Self {
            disk: process.disk.clone(),
            process_pause: process.process_pause.clone(),
            usual,
            effects,
        }
    }

    /// Returns `done` unchanged. If it is an error from a full or read-only disk, counts it in `refused_writes`. Errors while the simulated
    /// machine is powered off do not count.
    fn taken<T>(&self, done: io::Result<T>) -> io::Result<T> {
        if let Err(error) = &done
            && is_refusal(error)
            && self.disk.is_on()
        {
            self.effects.count(|effects| effects.refused_writes += 1);
        }
        done
    }

    fn file(&self, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        Arc::new(NodeFile { disk: self.clone(), file })
    }
}

impl FileSystem for NodeDisk {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.disk.create_dir(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.disk.list(dir)
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.taken(self.disk.create(path)).map(|file| self.file(file))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.open(path).map(|file| self.file(file))
    }

    fn open_to_read(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.open_to_read(path).map(|file| self.file(file))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.taken(self.disk.rename(from, to))?;
        let ends_in = |end: &str| to.extension().is_some_and(|extension| extension == end);
        self.effects.count(|effects| {
            effects.damaged_snapshots += u64::from(ends_in(DAMAGED));
            effects.snapshots += u64::from(ends_in(SNAPSHOT));
        });
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.taken(self.disk.remove(path))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.disk.sync_dir(dir)
    }

    fn waits(&self) -> bool {
        self.disk.waits()
    }

    fn sync_time(&self) -> Option<Duration> {
        let time = self.disk.sync_time()?;
        if time > self.usual {
            self.effects.count(|effects| effects.slow_syncs += 1);
        }
        Some(self.process_pause.at_least(time))
    }

    fn free(&self, path: &Path) -> Option<u64> {
        self.disk.free(path)
    }

    fn real_path(&self, path: &Path) -> Option<PathBuf> {
        self.disk.real_path(path)
    }
}

#[derive(Debug)]
struct NodeFile {
    disk: NodeDisk,
    file: Arc<dyn DiskFile>,
}

impl DiskFile for NodeFile {
    fn size(&self) -> io::Result<u64> {
        self.file.size()
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        self.file.read_at(offset, buf)
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.disk.taken(self.file.write_at(offset, data))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.disk.taken(self.file.set_len(len))
    }

    fn reserve(&self, from: u64, len: u64) -> io::Result<()> {
        self.disk.taken(self.file.reserve(from, len))
    }

    fn sync_data(&self) -> io::Result<()> {
        let done = self.file.sync_data();
        // Count only real disk faults. A call that fails because the simulated machine is off, or because the process has exited, is not a
        // disk fault.
        if done.is_err() && self.disk.disk.is_on() {
            self.disk.effects.count(|effects| effects.failed_syncs += 1);
        }
        done
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use ursa_runtime::CancellationToken;

    use super::*;
    use crate::ms;

    fn disk() -> (SimDisk, NodeProcess, NodeDisk, FaultEffectCounter) {
        let (sim, effects) = (SimDisk::new(1), FaultEffectCounter::default());
        let process = NodeProcess {
            node: 1,
            number: 1,
            disk: sim.clone(),
            ended: CancellationToken::new(),
            process_pause: ProcessPause::new(effects.clone()),
        };
        let disk = NodeDisk::new(&process, ms(5), effects.clone());
        (sim, process, disk, effects)
    }

    #[test]
    fn disk_counts_only_injected_faults() {
        let (sim, _, disk, effects) = disk();
        let file = disk.create(Path::new("/a")).unwrap();
        file.write_at(0, b"one").unwrap();
        sim.fail_sync_in(1);
        file.sync_data().unwrap();
        assert_eq!(effects.seen(), Default::default());
        file.sync_data().unwrap_err();
        sim.refuse(Some(ErrorKind::ReadOnlyFilesystem));
        file.write_at(9, b"more").unwrap_err();
        disk.rename(Path::new("/a"), Path::new("/a.damaged")).unwrap_err();
        sim.refuse(None);
        disk.rename(Path::new("/a"), Path::new("/a.damaged")).unwrap();
        sim.process_kill();
        file.sync_data().unwrap_err();
        let seen = effects.seen();
        assert_eq!((seen.failed_syncs, seen.refused_writes, seen.damaged_snapshots), (1, 2, 1));
    }

    #[tokio::test(start_paused = true)]
    async fn sync_lasts_until_the_process_pause_ends() {
        let (sim, process, disk, effects) = disk();
        assert_eq!(disk.sync_time(), None);
        sim.set_sync_time(ms(2)..ms(2));
        assert_eq!((disk.sync_time(), effects.seen().slow_syncs), (Some(ms(2)), 0));
        process.process_pause.begin(ms(300));
        assert_eq!((disk.sync_time(), effects.seen().slow_syncs), (Some(ms(300)), 0));
        sim.set_sync_time(ms(900)..ms(900));
        assert_eq!((disk.sync_time(), effects.seen().slow_syncs), (Some(ms(900)), 1));
    }
}
