//! The replicated log on disk. Entries, the vote, and marks for commits, purges and truncations are all records of one journal.
//!
//! - **An acknowledged write is on disk.** Entries and votes are synced before their callbacks run, and records become durable in the order
//!   in which they were submitted. `tests.rs` here and `tests/crash.rs` of the store drop unsynced writes at random points and open the log
//!   again.
//! - **After a failed write or sync nothing more is written or reported as durable**, because the page cache can no longer be trusted.
//! - **A full or read-only disk does not stop the node.** The disk rejects a batch before any of it is synced, so earlier data stays valid.
//!   Submitted writes wait, in order, until the rejected batch can be written again at its original offset ([`room`]). The callers stop
//!   submitting entries meanwhile.
//! - **Only a torn tail is repaired.** An incomplete write at the end, left by a power loss, is truncated when the log is opened. Damage
//!   anywhere else is an error that names the file and the offset. "Protocol-Aware Recovery for Consensus-Based Storage" (FAST 2018)
//!   explains why the two cases must be told apart.
//!
//! Modules:
//! - [`record`]: the bytes of a record. [`segment`]: names, header and head of a file. [`recover`]: reads everything when the log is
//!   opened.
//! - [`writer`]: the only code that writes. [`room`]: preallocated space. [`memory`]: the index and the newest entries.
//! - [`segment_file`]: encrypts and decrypts entries. [`rewrite`]: re-encrypts a file with another key.
//!
//! `crate::raft` connects the log to openraft.
mod error;
mod handle;
mod memory;
pub(crate) mod record;
mod recover;
mod rewrite;
mod room;
mod segment;
mod segment_file;
#[cfg(any(test, debug_assertions))]
mod testing;
mod writer;

#[cfg(test)]
mod tests;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use crate::entry::EntryId;
pub use error::{DiskWriteRefused, Error, WalFailure};
pub use handle::{FlushCallback, LogState, LogWriterGuard, WriteAheadLog};

/// The persisted vote of this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PersistedVote {
    pub term: u64,
    pub node_id: u64,
    /// Whether a majority has granted this vote.
    pub committed: bool,
}

/// An entry that can be stored in a log.
pub trait WalEntry: Clone + Send + Sync + 'static {
    /// Term and index.
    fn id(&self) -> EntryId;

    /// Encodes the content, without the id. The result must not contain the byte 0xFF, which the log uses to find the start of a record.
    /// JSON never contains it.
    fn encode(&self) -> Bytes;

    /// Reverses [`WalEntry::encode`]. The error says what is wrong with the bytes.
    fn decode(id: EntryId, bytes: &[u8]) -> Result<Self, String>;
}

/// Size limits for the log's files, cache and write batches. The defaults suit a disk that syncs in 0.1 to 10 ms.
#[derive(Clone, Copy, Debug)]
pub struct WalOptions {
    /// A new file is started when the current one reaches this size, in bytes. The default is 8 MiB: small enough that purging frees space
    /// soon, and large enough that the extra syncs for new files do not matter.
    pub segment_bytes: u64,
    /// Size of the in-memory cache of the newest entries, in bytes. The default is 4 MiB, as much as one batch, so that the state
    /// machine and slightly lagging followers do not read from disk.
    pub cache_bytes: usize,
    /// Maximum number of jobs in the writer's queue. Callers wait while it is full. The default is 1024.
    pub queue: usize,
    /// Size limit of one write batch, in encoded bytes. A batch that reaches it is written even if more jobs are queued. This limits how
    /// long the first job in the batch waits. The default is 4 MiB.
    pub batch_bytes: usize,
    /// Disk space that the log preallocates, in bytes, so that writes in progress can complete when the disk becomes full. The default is
    /// 16 MiB. Half of that is enough for three things together: a whole batch, the largest single write (3 MiB, for a changeset or an
    /// append from another node), and 1 MiB of votes and other small records.
    pub room_bytes: u64,
}

impl Default for WalOptions {
    fn default() -> Self {
        Self {
            segment_bytes: 8 << 20,
            cache_bytes: 4 << 20,
            queue: 1024,
            batch_bytes: 4 << 20,
            room_bytes: 16 << 20,
        }
    }
}
