//! Errors of the store, grouped by what the caller can do about them.
use std::path::PathBuf;

use ursa_state::{Revision, WriteOpError};

use crate::{folder, level, log, seal, snapshot};

/// Error of a call on a running store.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// This node is not the leader, and nothing was changed. Send the request to `leader`. If `leader` is `None`, retry after a moment.
    #[error("this node is not the leader{}", leader.map(|id| format!(", node {id} is")).unwrap_or_default())]
    NotLeader {
        leader: Option<u64>,
        /// Address at which the leader listens for other nodes. Empty if it is unknown.
        address: String,
    },
    /// The changeset may or may not be committed. Retry with the same request id. A repeated request gets the first result.
    #[error("the outcome is unknown: {0}")]
    Unknown(String),
    /// A precondition did not hold. The whole changeset was refused.
    #[error("change {op} of the set was refused: {reason}")]
    Rejected {
        /// Index of the operation in the changeset.
        op: usize,
        reason: WriteOpError,
        /// Revision at which the precondition did not hold.
        revision: Revision,
    },
    /// The changeset is larger than an entry of the log may be. Split it.
    #[error("the changeset takes {bytes} bytes, at most {limit} are allowed")]
    TooLarge { bytes: usize, limit: usize },
    /// The changeset cannot be encoded, or its encoding cannot be decoded again.
    #[error("the changeset cannot be stored: {0}")]
    Invalid(String),
    /// There is no quorum, or the deadline has passed. Nothing was changed. Reads may be repeated.
    #[error("not available: {0}")]
    Unavailable(String),
    /// The store has reached its size limit. It still accepts deletes, and writes that do not increase its size.
    #[error(
        "the store holds {bytes} bytes, and this would add {growth}: at most {limit} (store.max_bytes) are allowed; delete what is not needed, \
         or raise the limit on all nodes"
    )]
    Full { bytes: u64, growth: u64, limit: u64 },
    /// The disk of this node refuses writes, or so many members' disks refuse writes that no majority could store the changeset. Nothing
    /// was changed, and reads work.
    #[error(
        "nothing can be stored, because a disk refuses writes ({0}): make room in that file system, or make it writable again; writes are taken \
         again as soon as it is, without a restart, and meanwhile by any node with a working disk, if a majority has one"
    )]
    NoSpace(String),
    /// The store of this node has stopped, on request or because its disk failed. It must be restarted.
    #[error("the store has stopped: {0}")]
    Stopped(String),
}

impl Error {
    /// Whether the same call may succeed later, on this node or another one.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::NotLeader { .. } | Self::Unknown(_) | Self::Unavailable(_) | Self::NoSpace(_) | Self::Full { .. } => true,
            Self::Rejected { .. } | Self::TooLarge { .. } | Self::Invalid(_) | Self::Stopped(_) => false,
        }
    }
}

/// Why the store cannot be opened. Each message tells the operator what to do.
#[derive(Debug, thiserror::Error)]
pub enum StoreOpenError {
    /// The folder is in use, belongs to another node, or cannot be understood.
    #[error(transparent)]
    Folder(#[from] folder::Error),
    /// The group is at a feature level that this program does not know.
    #[error(transparent)]
    Level(#[from] level::Error),
    /// Error of the file system.
    #[error("cannot {action} {}", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        source: std::io::Error,
    },
    /// The data folder has been used before, but its log is missing. Starting with an empty log would lose acknowledged data.
    #[error(
        "the log in {} is gone, but this node has written one: restore the folder, or remove all of {} and let the node rejoin from the \
         others or from a backup",
        log.display(), dir.display()
    )]
    LogLost { dir: PathBuf, log: PathBuf },
    /// The log is shorter than when it was last written. This node had acknowledged the missing entries to its group, and it may have been
    /// the only node that stored them.
    #[error(
        "the log in {}/ is incomplete: {lacking}, so entries or votes that this node has confirmed were taken from it; put back the files of \
         {} as they were (a backup from before will not do), or remove this node from the group and add a new one with an empty folder under \
         an id that was never used; a node without others is restored from a backup",
        log.display(), dir.display()
    )]
    Shortened {
        dir: PathBuf,
        log: PathBuf,
        /// Describes which part of the log is missing.
        lacking: String,
    },
    /// The folder belongs to a member of a group, but the list of the other members is gone.
    #[error(
        "{} is gone, but this node has been admitted to a group: without that file, it cannot detect a member that has lost its folder; restore \
         that file, or remove this node from the group and add a new one with an empty folder under an id that was never used",
        path.display()
    )]
    PeersLost { path: PathBuf },
    /// A restore into the folder was interrupted.
    #[error("a restore into {} was cut short: remove everything in it but `tls`, which you put there, and restore again", dir.display())]
    Unfinished { dir: PathBuf },
    /// There is a gap between the newest readable snapshot and the first entry of the log.
    #[error(
        "the log begins after entry {purged}, and no snapshot that can be read reaches that far: restore the snapshots from a copy, or remove this node's data folder and let it rejoin"
    )]
    Gap {
        purged: u64,
        #[source]
        damaged: Option<snapshot::Error>,
    },
    /// This node's certificate cannot be used between nodes.
    #[error("the node certificate cannot be used: {reason}; `global-cp pki node` makes one from the cluster's CA")]
    Certificate { reason: String },
    /// The list of members is not valid for this node.
    #[error("the list of members cannot be used: {reason}")]
    Members { reason: String },
    /// The data cannot be decrypted.
    #[error(transparent)]
    Encryption(#[from] seal::Error),
    #[error(transparent)]
    Log(#[from] log::Error),
    #[error(transparent)]
    Snapshot(#[from] snapshot::Error),
    /// The Raft core did not start. The string gives the reason.
    #[error("the store cannot start: {0}")]
    Start(String),
}
