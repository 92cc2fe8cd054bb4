//! Ensures that only one process uses a data folder. The kernel holds the lock, so it is released however the process ends. The lock file contains
//! the pid, only as a hint for operators.
use std::fs::{File, OpenOptions, TryLockError};
use std::io::{self, Read, Seek, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Name of the lock file in the data folder.
const FILE: &str = "lock";

/// Why the folder cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Another process holds the lock.
    #[error("{} is in use by process {}", dir.display(), holder.as_deref().unwrap_or("(unknown)"))]
    Held { dir: PathBuf, holder: Option<String> },
    /// The lock file cannot be made, read or locked.
    #[error("cannot lock {}", dir.display())]
    Io { dir: PathBuf, source: io::Error },
}

/// Holds a data folder until dropped.
#[derive(Debug)]
pub struct DataFolderLock {
    file: File,
}

/// A process that gets this descriptor shares the lock: see flock(2).
impl AsFd for DataFolderLock {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

impl From<OwnedFd> for DataFolderLock {
    fn from(descriptor: OwnedFd) -> Self {
        Self { file: descriptor.into() }
    }
}

impl DataFolderLock {
    /// Locks the folder. Creates it with mode 0700 if it is missing.
    ///
    /// # Errors
    /// [`Error::Held`] if another process holds the lock. The call does not wait for it.
    pub fn acquire(dir: &Path) -> Result<Self, Error> {
        let error = |source| Error::Io {
            dir: dir.to_owned(),
            source,
        };
        crate::fs::create_dir(dir, 0o700).map_err(error)?;
        let mut options = OpenOptions::new();
        let options = options.read(true).write(true).create(true).truncate(false).mode(crate::fs::PRIVATE);
        let mut file = options.open(dir.join(FILE)).map_err(error)?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(Error::Held {
                    dir: dir.to_owned(),
                    holder: holder(&mut file),
                });
            }
            Err(TryLockError::Error(source)) => return Err(error(source)),
        }
        file.set_len(0).map_err(error)?;
        file.rewind().map_err(error)?;
        writeln!(file, "{}", std::process::id()).map_err(error)?;
        Ok(Self { file })
    }
}

/// The pid in the lock file, if the file contains a valid one.
fn holder(file: &mut File) -> Option<String> {
    let mut text = String::new();
    file.take(32).read_to_string(&mut text).ok()?;
    text.trim().parse::<u32>().ok().map(|pid| pid.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_folder_lock_fails_and_names_the_holder() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("made/on/demand");
        let lock = DataFolderLock::acquire(&dir).unwrap();
        let refused = DataFolderLock::acquire(&dir).unwrap_err();
        assert!(
            refused.to_string().ends_with(&format!("by process {}", std::process::id())),
            "{refused}"
        );
        drop(lock);
        DataFolderLock::acquire(&dir).unwrap();
    }

    #[test]
    fn file_left_behind_does_not_lock() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(FILE), "123456789 and more").unwrap();
        let _lock = DataFolderLock::acquire(dir.path()).unwrap();
        assert_eq!(
            std::fs::read_to_string(dir.path().join(FILE)).unwrap(),
            format!("{}\n", std::process::id())
        );
    }
}
