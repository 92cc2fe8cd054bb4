//! Checks memory and disk usage, because a fault must not make a process grow without limit. Usage is sampled once a second. For
//! a restarted process, the peak of all its runs counts.
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinSet;

use crate::processes::wait::RateSchedule;
use crate::processes::{ProcessFleet, procfs};

/// Interval of the samples.
const PERIOD: Duration = Duration::from_secs(1);
/// Limit for the resident memory of one of our processes. A control plane in a debug build takes a third of it.
pub const MEMORY: u64 = 512 << 20;
/// Size limit for the data folder of one process. The limit leaves room for two finished snapshots and one that is being written. Each
/// snapshot has a history of at most 10,000 revisions (30 MiB). The limit also covers the Raft log and the node's local sled database,
/// which takes several times the size of its content.
pub const DISK: u64 = 256 << 20;
/// Limit for the total size of the closed segment files of a node's Raft log. The active segment is not counted, because its space is
/// preallocated.
///
/// Closed segments normally hold the entries of three snapshot intervals (`ursa_chaos::scenarios::compaction`), which is less than a MiB.
/// They hold more while another node receives a snapshot, because the log is kept for that node. This takes a minute or two. A log that is
/// never compacted exceeds the limit after a few minutes.
pub const LOG: u64 = 16 << 20;

/// The peak resource usage of a process, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeakUsage {
    /// Resident memory.
    pub memory: u64,
    /// Size of the process's data folder.
    pub disk: u64,
    /// Size of the closed log files, which is included in `disk`.
    pub log: u64,
}

/// Samples the memory and disk usage of processes until it is dropped.
#[derive(Debug)]
pub struct UsageSampler {
    most: Arc<Mutex<BTreeMap<String, PeakUsage>>>,
    _task: JoinSet<()>,
}

impl UsageSampler {
    /// Starts sampling the memory and disk usage of all processes in `fleet`. The data folder of each process must be `<fleet
    /// folder>/<process name>`.
    #[must_use]
    pub fn start(fleet: &ProcessFleet) -> Self {
        let (most, mut task) = (Arc::<Mutex<BTreeMap<String, PeakUsage>>>::default(), JoinSet::new());
        let (seen, fleet) = (most.clone(), fleet.clone());
        task.spawn(async move {
            let mut pace = RateSchedule::every(PERIOD);
            loop {
                pace.slot().await;
                for (name, pid) in fleet.pids() {
                    let folder = fleet.dir().join(&name);
                    let now = PeakUsage {
                        memory: procfs::resident(pid).unwrap_or_default(),
                        disk: size(&folder),
                        log: closed(&folder.join("log")),
                    };
                    let mut seen = seen.lock();
                    let most = seen.entry(name).or_default();
                    *most = PeakUsage {
                        memory: most.memory.max(now.memory),
                        disk: most.disk.max(now.disk),
                        log: most.log.max(now.log),
                    };
                }
            }
        });
        Self { most, _task: task }
    }

    /// Returns the peak usage of each process so far.
    #[must_use]
    pub fn most(&self) -> BTreeMap<String, PeakUsage> {
        self.most.lock().clone()
    }
}

/// Describes each process whose peak memory, disk or log size in `most` exceeds its limit.
#[must_use]
pub fn over(most: &BTreeMap<String, PeakUsage>) -> Vec<String> {
    most.iter()
        .filter(|(_, used)| used.memory > MEMORY || used.disk > DISK || used.log > LOG)
        .map(|(name, used)| {
            let mib = |bytes: u64| bytes >> 20;
            format!(
                "{name}: {} MiB of memory, {} MiB of disk, {} MiB of closed log",
                mib(used.memory),
                mib(used.disk),
                mib(used.log)
            )
        })
        .collect()
}

/// Total size of all files below a folder. Files that are deleted meanwhile do not count.
fn size(folder: &Path) -> u64 {
    let mut queue: Vec<PathBuf> = vec![folder.to_owned()];
    let mut sum = 0;
    while let Some(next) = queue.pop() {
        for entry in std::fs::read_dir(&next).into_iter().flatten().flatten() {
            match entry.metadata() {
                Ok(meta) if meta.is_dir() => queue.push(entry.path()),
                Ok(meta) => sum += meta.len(),
                Err(_vanished) => {}
            }
        }
    }
    sum
}

/// Total size of the closed segment files of a Raft log. These are all files except the newest one, whose name sorts last.
fn closed(log: &Path) -> u64 {
    let entries = std::fs::read_dir(log).into_iter().flatten().flatten();
    let mut files: Vec<PathBuf> = entries
        .map(|entry| entry.path())
        .filter(|path| path.extension().is_some_and(|end| end == "log"))
        .collect();
    files.sort();
    files.pop();
    files.iter().filter_map(|path| Some(std::fs::metadata(path).ok()?.len())).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::processes::{POLL, PollOutcome, ProcessSpec, wait_until};

    #[test]
    fn processes_over_a_resource_limit_are_named() {
        let used = |memory, disk, log| PeakUsage { memory, disk, log };
        let most = BTreeMap::from([
            ("fine".to_owned(), used(MEMORY, DISK, LOG)),
            ("fat".to_owned(), used(MEMORY + 1, 0, 0)),
            ("long".to_owned(), used(0, DISK + 1, 0)),
            ("uncut".to_owned(), used(0, 0, LOG + 1)),
        ]);
        let over = over(&most);
        let starts: Vec<&str> = over.iter().filter_map(|line| line.split(':').next()).collect();
        assert_eq!(starts, ["fat", "long", "uncut"]);
    }

    #[tokio::test]
    async fn memory_and_disk_of_a_process_are_measured() {
        let dir = tempfile::tempdir().unwrap();
        let fleet = ProcessFleet::new(dir.path()).unwrap();
        std::fs::create_dir_all(fleet.dir().join("a/deep")).unwrap();
        std::fs::write(fleet.dir().join("a/deep/file"), [0; 1000]).unwrap();
        std::fs::create_dir_all(fleet.dir().join("a/log")).unwrap();
        for (name, length) in [("1.log", 10), ("2.log", 20), ("3.log", 100), ("lock", 6)] {
            std::fs::write(fleet.dir().join("a/log").join(name), vec![1; length]).unwrap();
        }
        fleet.start(ProcessSpec::new("a", "/bin/sleep").arg("1000")).unwrap();
        let watch = UsageSampler::start(&fleet);
        let seen = async || {
            let most = watch.most();
            let seen = most
                .get("a")
                .is_some_and(|used| used.memory > 10_000 && (used.disk, used.log) == (1136, 30));
            Ok(PollOutcome::when(seen, (), || format!("{most:?}")))
        };
        wait_until("a sample", Duration::from_secs(30), POLL, seen).await.unwrap();
    }
}
