//! Keeps Envoy's log from filling a machine's disk, and access logs from filling the volume of a Pod. The kubelet evicts a Pod whose volume
//! exceeds its limit.
//!
//! A log is copied and then emptied, and not renamed, because Envoy cannot reopen its standard output. An access log may write there.
//! Envoy opens its logs for appending, so it continues at the start. Lines that arrive between the two steps are lost.
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tracing::{debug, warn};
use ursa_runtime::throttle::LogThrottle;
use ursa_runtime::{CancellationToken, heartbeat};

/// The working folder of a proxy in a Pod. Its parent is a volume of 100 MiB, which only the proxy mounts.
const POD_WORK_DIR: &str = "/tmp/ursa";
/// Maximum size of all files in that volume. The rest is room for what Envoy writes within one [`PERIOD`].
const VOLUME_BYTES: u64 = 32 * 1024 * 1024;
/// Number of bytes that remain of a log when the volume is full.
const KEPT_BYTES: u64 = VOLUME_BYTES / 4;
/// Interval between checks. Envoy flushes its logs at least as often.
const PERIOD: Duration = Duration::from_secs(1);

/// The limits of one proxy's log files.
#[derive(Clone)]
pub(crate) struct LogLimits {
    envoy_log: PathBuf,
    max_bytes: u64,
    /// The folders of the Pod's volume. Envoy creates no folders.
    volume: Vec<PathBuf>,
}

impl LogLimits {
    /// Limits Envoy's own log to `max_bytes`. In a Pod, it also limits the files of the proxy's volume.
    pub(crate) fn new(envoy_log: &Path, max_bytes: u64, is_in_pod: bool) -> Self {
        let work_dir = envoy_log.parent().filter(|folder| is_in_pod && *folder == Path::new(POD_WORK_DIR));
        Self {
            envoy_log: envoy_log.to_owned(),
            max_bytes,
            volume: work_dir.into_iter().flat_map(Path::ancestors).take(2).map(Path::to_owned).collect(),
        }
    }

    /// Enforces the limits until `cancel` fires.
    pub(crate) async fn run(self, cancel: CancellationToken) {
        let (mut ticker, warnings) = (heartbeat::every(PERIOD, &cancel), LogThrottle::default());
        while ticker.tick().await {
            let Some(limits) = self.next_cut().map(|_| self.clone()) else {
                continue;
            };
            if let Ok(Err(error)) = tokio::task::spawn_blocking(move || limits.enforce()).await
                && warnings.pass("rotation").is_some()
            {
                warn!(%error, "cannot rotate a log file");
            }
        }
    }

    fn enforce(&self) -> io::Result<()> {
        while let Some((path, kept)) = self.next_cut() {
            debug!(log = %path.display(), "rotating a log file");
            rotate(&path, kept)?;
        }
        Ok(())
    }

    /// Returns the file to rotate next, and how many of its bytes to keep.
    fn next_cut(&self) -> Option<(PathBuf, u64)> {
        let user = rustix::process::geteuid().as_raw();
        let entries = self
            .volume
            .iter()
            .filter_map(|folder| fs::read_dir(folder).ok())
            .flatten()
            .flatten();
        let files = Vec::from_iter(entries.filter_map(|entry| {
            let own = entry.metadata().ok().filter(|file| file.is_file() && file.uid() == user)?;
            Some((own.len(), entry.path()))
        }));
        if files.iter().map(|(size, _)| size).sum::<u64>() > VOLUME_BYTES {
            let (_, largest) = files.into_iter().max()?;
            let is_copy = largest.extension().is_some_and(|end| end == "1");
            return Some((largest, if is_copy { 0 } else { KEPT_BYTES }));
        }
        let size = fs::metadata(&self.envoy_log).ok()?.len();
        (size >= self.max_bytes).then(|| (self.envoy_log.clone(), self.max_bytes))
    }
}

/// Copies the last `kept` bytes of a file to `PATH.1`, and empties the file. It empties the file even if the disk is too full for the copy.
fn rotate(path: &Path, kept: u64) -> io::Result<()> {
    let mut file = OpenOptions::new().read(true).write(true).open(path)?;
    let copied = if kept > 0 { copy_end(&mut file, path, kept) } else { Ok(()) };
    file.set_len(0).and(copied)
}

fn copy_end(file: &mut File, path: &Path, kept: u64) -> io::Result<()> {
    let (metadata, mut older) = (file.metadata()?, path.as_os_str().to_owned());
    older.push(".1");
    let mut copy = OpenOptions::new()
        .create(true)
        .write(true)
        .truncate(true)
        .mode(metadata.mode())
        .open(older)?;
    file.seek(SeekFrom::Start(metadata.len().saturating_sub(kept)))?;
    // The copy includes what Envoy appends meanwhile.
    io::copy(&mut file.take(kept.saturating_mul(2)), &mut copy).map(drop)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    /// Opens a log as Envoy does. It has `size` bytes, and then the text `end`.
    fn log(path: &Path, size: u64) -> File {
        let mut file = OpenOptions::new().create(true).append(true).mode(0o600).open(path).unwrap();
        file.set_len(size).unwrap();
        file.write_all(b"end").unwrap();
        file
    }

    #[test]
    fn full_volume_loses_the_old_lines_of_its_largest_files() {
        let volume = tempfile::tempdir().unwrap();
        let at = |name: &str| volume.path().join(name);
        let limits = LogLimits {
            volume: vec![volume.path().to_owned()],
            ..LogLimits::new(&at("envoy.log"), VOLUME_BYTES, false)
        };
        let (mut access, _token) = (log(&at("access"), VOLUME_BYTES), log(&at("token"), 0));
        limits.enforce().unwrap();
        access.write_all(b"next").unwrap();
        assert_eq!(fs::read(at("access")).unwrap(), b"next");
        assert!(fs::read(at("access.1")).unwrap().ends_with(b"end"));

        let _many = ["a", "b", "c", "d", "e.1"].map(|name| log(&at(name), KEPT_BYTES));
        limits.enforce().unwrap();
        let sizes = fs::read_dir(volume.path())
            .unwrap()
            .map(|file| file.unwrap().metadata().unwrap().len());
        assert!(sizes.sum::<u64>() <= VOLUME_BYTES);
        assert_eq!(fs::read(at("token")).unwrap(), b"end");
    }

    #[test]
    fn outside_of_a_pods_volume_only_the_log_of_envoy_is_rotated() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name);
        let _logs = (log(&at("envoy.log"), 100), log(&at("other"), VOLUME_BYTES));
        LogLimits::new(&at("envoy.log"), 100, true).enforce().unwrap();
        let sizes = ["envoy.log", "envoy.log.1", "other"].map(|name| fs::metadata(at(name)).unwrap().len());
        assert_eq!(sizes, [0, 100, VOLUME_BYTES + 3]);
        assert_eq!(fs::metadata(at("envoy.log.1")).unwrap().mode() & 0o777, 0o600);
        let folders = |is_in_pod| LogLimits::new(Path::new("/tmp/ursa/envoy.log"), 100, is_in_pod).volume.len();
        assert_eq!([false, true].map(folders), [0, 2]);
    }
}
