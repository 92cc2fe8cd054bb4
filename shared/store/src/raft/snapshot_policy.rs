//! Decides when to take a snapshot. openraft alone would only count entries, which has two problems. With a large state, snapshots would be
//! written almost continuously, so the cost of a change would grow with the size of the state. With large entries, the log would fill the
//! disk before the count is reached.
//!
//! So a snapshot is made when the log since the last snapshot is large compared to that snapshot. It is made at the latest after
//! [`MAX_POSTPONEMENTS`] + 1 times the usual number of entries, or after [`MAX_POSTPONEMENTS`] times [`LOG_BYTES_PER_REQUEST`] bytes of
//! log. This limits how much log a node must replay at startup. Snapshots are written by a thread of low priority (`disk::run_aside`).
use std::sync::atomic::AtomicBool;

use tokio::sync::Notify;

/// Size up to which a snapshot counts as small, in bytes. If the last snapshot was small, the next one is never postponed, because writing
/// it takes only about a second.
const SMALL_SNAPSHOT_BYTES: u64 = 16 << 20;
/// A snapshot is requested after this many bytes of log, regardless of the number of entries.
const LOG_BYTES_PER_REQUEST: u64 = 128 << 20;
/// Maximum number of times that a snapshot is postponed. After each postponement, the snapshot is requested again when the log has grown by
/// `snapshot_every` entries, or by [`LOG_BYTES_PER_REQUEST`] bytes.
const MAX_POSTPONEMENTS: u64 = 4;

/// Shared state through which the state machine and the store request snapshots.
#[derive(Debug, Default)]
pub(crate) struct SnapshotRequests {
    /// Notified when the log has become large. The store then asks openraft for a snapshot.
    pub(crate) long: Notify,
    /// Whether the next snapshot must be taken without being postponed.
    pub(crate) now: AtomicBool,
}

/// Counts the entries and bytes that were applied since the last snapshot, to decide when the next one is due.
#[derive(Debug)]
pub(super) struct SnapshotPolicy {
    /// Usual number of entries between snapshots.
    every: u64,
    entries: u64,
    bytes: u64,
}

impl SnapshotPolicy {
    pub(super) fn new(every: u64) -> Self {
        Self {
            every,
            entries: 0,
            bytes: 0,
        }
    }

    /// Counts an entry. Returns whether to request a snapshot.
    pub(super) fn grow(&mut self, bytes: usize) -> bool {
        let pieces = self.bytes / LOG_BYTES_PER_REQUEST;
        self.entries += 1;
        self.bytes += bytes as u64;
        self.bytes / LOG_BYTES_PER_REQUEST > pieces
    }

    /// Whether to take a requested snapshot now, instead of postponing it. `last` is the size of the previous snapshot, in bytes.
    pub(super) fn is_now(&self, last: u64) -> bool {
        let much = self.entries > self.every.saturating_mul(MAX_POSTPONEMENTS) || self.bytes >= MAX_POSTPONEMENTS * LOG_BYTES_PER_REQUEST;
        last <= SMALL_SNAPSHOT_BYTES || self.bytes >= last.saturating_mul(2) || much
    }

    /// Resets the counts, because a snapshot is being made or was received.
    pub(super) fn reset(&mut self) {
        *self = Self::new(self.every);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(entries: u64, bytes: usize) -> SnapshotPolicy {
        let mut policy = SnapshotPolicy::new(100);
        for _ in 0..entries {
            policy.grow(bytes);
        }
        policy
    }

    #[test]
    fn large_snapshot_is_deferred_until_enough_log_accumulates() {
        assert!(after(1, 1).is_now(0) && after(1, 1).is_now(SMALL_SNAPSHOT_BYTES));
        let large = SMALL_SNAPSHOT_BYTES + 1;
        assert!(!after(100, 1000).is_now(large));
        assert!(after(100, 400_000).is_now(large), "there is twice as much news");
        assert!(!after(400, 1000).is_now(large) && after(401, 1000).is_now(large));
        let few = usize::try_from(LOG_BYTES_PER_REQUEST).unwrap();
        assert!(!after(3, few).is_now(u64::MAX) && after(4, few).is_now(u64::MAX));
        let mut policy = after(401, 1000);
        policy.reset();
        assert!(!policy.is_now(large));
    }

    #[test]
    fn snapshot_is_requested_once_per_log_size_threshold() {
        let mut policy = SnapshotPolicy::new(100);
        let quarter = usize::try_from(LOG_BYTES_PER_REQUEST / 4).unwrap();
        let snapshot_requests: Vec<bool> = (0..8).map(|_| policy.grow(quarter)).collect();
        assert_eq!(snapshot_requests, [false, false, false, true, false, false, false, true]);
    }
}
