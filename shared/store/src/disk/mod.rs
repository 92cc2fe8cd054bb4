//! A trait for the file access of the log and the snapshots, so that tests can replace the disk and simulate a power loss.
//!
//! Callers rely on only two guarantees. File content survives a power loss after `sync_data`. Creating, renaming or removing a file
//! survives it after `sync_dir` of the file's folder. Until then the system may write the changes in any order. See fsync(2) and rename(2).
mod real;
#[cfg(any(test, debug_assertions))]
mod sim;

use std::fmt::Debug;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::defects::{self, InjectedDefect};

pub use real::RealDisk;
#[cfg(any(test, debug_assertions))]
pub use sim::SimDisk;

/// Nice value of threads that do background work, see nice(2). Such a thread gets about a quarter of a CPU when it competes with a busy
/// thread.
const BACKGROUND_NICE: i32 = 5;

/// A file system. Calls block, so tasks use [`run`].
pub trait FileSystem: Debug + Send + Sync + 'static {
    /// Creates `dir` and its missing parents. Durable on return.
    ///
    /// # Errors
    /// The folder cannot be created, or `dir` is a file.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;

    /// Names of the files in `dir`, sorted, without folders.
    ///
    /// # Errors
    /// `dir` does not exist or cannot be read.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Creates an empty file for reading and writing, readable by its owner only.
    ///
    /// # Errors
    /// `AlreadyExists`, or the file cannot be created.
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;

    /// Opens an existing file for reading and writing.
    ///
    /// # Errors
    /// `NotFound`, or the file cannot be opened.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;

    /// Like [`FileSystem::open`], but only for reading. It also works on a read-only file system.
    ///
    /// # Errors
    /// `NotFound`, or the file cannot be opened.
    fn open_to_read(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.open(path)
    }

    /// Renames `from` to `to` in the same folder and replaces an existing file.
    ///
    /// # Errors
    /// `from` does not exist, or it cannot be renamed.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file. Open handles keep working.
    ///
    /// # Errors
    /// `NotFound`, or the file cannot be removed.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Syncs the directory `dir`, so that files that were created, renamed or removed in it stay that way after a power loss.
    ///
    /// # Errors
    /// After an error, it is unknown which changes of the directory are durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Whether calls on this disk may block on a real device. If they cannot, callers make them on the current thread. This matters in
    /// tests: Tokio's paused clock would advance while another thread does the work.
    fn waits(&self) -> bool {
        true
    }

    /// Simulated duration of the next sync of the log. `None` if syncs take no time.
    #[cfg(any(test, debug_assertions))]
    fn sync_time(&self) -> Option<std::time::Duration> {
        None
    }

    /// Free bytes of the file system of `path`, if known. Does not wait for the device.
    fn free(&self, _path: &Path) -> Option<u64> {
        None
    }

    /// Returns the real path of `path`, for code that cannot use this trait (sled and file locks). Returns `None` for a simulated disk, and
    /// the store then runs without sled and locks.
    fn real_path(&self, path: &Path) -> Option<PathBuf>;
}

/// An open file. Offsets and lengths are in bytes.
#[allow(clippy::len_without_is_empty, reason = "a file is asked for its length only to read it")]
pub trait DiskFile: Debug + Send + Sync {
    /// Current length, synced or not.
    ///
    /// # Errors
    /// The length cannot be read.
    fn size(&self) -> io::Result<u64>;

    /// Fills `buf` from `offset` on. Returns fewer bytes only at the end of the file.
    ///
    /// # Errors
    /// The bytes cannot be read.
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize>;

    /// Writes all of `data` at `offset` and extends the file if needed.
    ///
    /// # Errors
    /// After an error, any part of the data may have been written.
    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()>;

    /// Truncates the file, or extends it with zeros.
    ///
    /// # Errors
    /// After an error, the file has either its old or its new length.
    fn set_len(&self, len: u64) -> io::Result<()>;

    /// Preallocates `len` bytes at offset `from`, which is the end of the file. The bytes read as zeros until they are written. Later syncs
    /// then need not store a new file length, which on a journaling file system costs as much as the data. This is only an optimisation,
    /// and the default implementation does nothing.
    ///
    /// # Errors
    /// There is no space, or the file system does not support preallocation. The file then has either its old or its new length.
    fn reserve(&self, _from: u64, _len: u64) -> io::Result<()> {
        Ok(())
    }

    /// Makes content and length durable (`fdatasync`).
    ///
    /// # Errors
    /// After an error, it is unknown which data is durable. A later successful sync proves nothing, because the kernel may have marked the
    /// pages clean. See "Can Applications Recover from fsync Failures?" (USENIX ATC 2020).
    fn sync_data(&self) -> io::Result<()>;
}

/// Whether the error means that the disk is full or read-only, which an operator can fix. After such an error from a write, a file creation
/// or a preallocation, the existing data is still valid. This does not apply to a sync: treat every failed sync as fatal.
pub fn is_refusal(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::ReadOnlyFilesystem
    )
}

/// Reads the whole file at `path`.
///
/// # Errors
/// The file cannot be read, or is longer than `limit` bytes.
pub fn read_file(disk: &dyn FileSystem, path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    read_all(&*disk.open(path)?, limit)
}

/// Reads a whole open file.
///
/// # Errors
/// The file cannot be read, or is longer than `limit` bytes.
pub fn read_all(file: &dyn DiskFile, limit: u64) -> io::Result<Vec<u8>> {
    let len = file.size()?;
    if len > limit {
        return Err(io::Error::new(
            io::ErrorKind::FileTooLarge,
            format!("{len} bytes, more than {limit}"),
        ));
    }
    let mut bytes = vec![0; usize::try_from(len).map_err(io::Error::other)?];
    let read = file.read_at(0, &mut bytes)?;
    bytes.truncate(read);
    Ok(bytes)
}

/// Replaces the content of `path` durably: writes a temporary file, syncs it, renames it, and syncs the folder. After a crash the file has
/// its old or its new content.
///
/// # Errors
/// A step failed. The file has its old or its new content.
pub fn write_atomic(disk: &dyn FileSystem, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let dir = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    let mut aside = path.as_os_str().to_owned();
    aside.push(".new");
    let aside = PathBuf::from(aside);
    if let Err(error) = disk.remove(&aside)
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(error);
    }
    let file = disk.create(&aside)?;
    let written = file
        .write_at(0, bytes)
        .and_then(|()| match defects::on(InjectedDefect::SmallFilesNotSynced) {
            true => Ok(()),
            false => file.sync_data(),
        });
    if let Err(error) = written.and_then(|()| disk.rename(&aside, path)) {
        // Remove the temporary file, to free its space on a disk that may be full.
        let _ = disk.remove(&aside);
        return Err(error);
    }
    disk.sync_dir(dir)
}

/// Like [`run`], but on a separate thread of low priority, for long background work.
///
/// # Errors
/// Fails if `work` fails, or for any other reason for which [`run`] fails.
pub async fn run_aside<T, F>(disk: &dyn FileSystem, work: F) -> io::Result<T>
where
    T: Send + 'static,
    F: FnOnce() -> io::Result<T> + Send + 'static,
{
    if !disk.waits() {
        return work();
    }
    let (done, result) = oneshot::channel();
    // Keep `work` in a shared slot, so that this function can take it back if the thread cannot be started.
    let work = Arc::new(Mutex::new(Some(work)));
    let taken = work.clone();
    let thread = std::thread::Builder::new().name("store-aside".to_owned()).spawn(move || {
        // On Linux this affects only the calling thread. If it is refused, the work runs at normal priority.
        let _ = rustix::process::nice(BACKGROUND_NICE);
        let work = taken.lock().take();
        // The caller may have stopped waiting for the result.
        let _ = work.map(|work| done.send(work()));
    });
    let left = work.lock().take_if(|_| thread.is_err());
    match left {
        Some(work) => run(disk, work).await,
        None => result.await.map_err(io::Error::other)?,
    }
}

/// Runs `work`, which blocks on `disk`, without blocking the runtime.
///
/// # Errors
/// The errors of `work`. If the runtime ends, work that has not started is dropped.
pub async fn run<T, F>(disk: &dyn FileSystem, work: F) -> io::Result<T>
where
    T: Send + 'static,
    F: FnOnce() -> io::Result<T> + Send + 'static,
{
    if disk.waits() {
        tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
    } else {
        work()
    }
}
