//! Errors of the log, grouped by what the operator can do about them.
use std::io;
use std::path::PathBuf;

use super::EntryId;

/// Error of a call on the log.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Error of the file system. The content of the file is unknown, so the log must be opened again.
    #[error("cannot {action} {}", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// Bytes that had been synced to disk have changed. Repairing by guesswork could lose acknowledged entries, so the node does not start.
    #[error(
        "{} is damaged at offset {offset}: {reason}. This node must not guess what was there: restore the file, or remove this \
         node's data folder and let it rejoin from the others or from a backup",
        path.display()
    )]
    Damaged { path: PathBuf, offset: u64, reason: String },
    /// The file was written by a newer version of the program.
    #[error("{} has {what} {found}, this program knows up to {known}; run the version that wrote it, or a newer one", path.display())]
    Newer {
        path: PathBuf,
        what: &'static str,
        found: u32,
        known: u32,
    },
    /// The file is intact but cannot be decrypted. Either its key is missing, or the file was moved here from another place.
    #[error("{} cannot be decrypted", path.display())]
    Key { path: PathBuf, source: crate::seal::Error },
    /// A file between two others is missing.
    #[error(
        "{} is missing. Restore it, or remove this node's data folder and let it rejoin from the others or from a backup",
        path.display()
    )]
    Missing { path: PathBuf },
    /// The caller tried to append an entry that does not directly follow the log's last entry. Nothing was changed.
    #[error("entry {got} does not follow {after}")]
    Hole { got: EntryId, after: String },
    /// An earlier write or sync failed, or the log was closed.
    #[error(transparent)]
    Failed(#[from] WalFailure),
}

/// Why the log rejects all further calls. If several failures occur, the log keeps the first one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WalFailure {
    /// A write or sync failed. It is unknown what reached the disk, and a repeated sync would prove nothing.
    #[error("the log can no longer be written: {0}")]
    Disk(String),
    /// [`super::WriteAheadLog::close`] was called.
    #[error("the log is closed")]
    Closed,
}

/// The disk refuses writes at the moment. Everything written so far is still valid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskWriteRefused {
    /// Text of the system error.
    pub reason: String,
    /// Whether the log's preallocated space is used up, or nearly so. If it is, a new write waits for free space, and blocks all writes
    /// that are queued after it.
    pub closed: bool,
}

impl From<WalFailure> for io::Error {
    fn from(failure: WalFailure) -> Self {
        Self::other(failure)
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        Self::other(error)
    }
}
