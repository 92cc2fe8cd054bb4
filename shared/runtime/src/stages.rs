//! A ring buffer that records when each store revision reached each stage of propagation (committed, sent to a zone, pushed to a proxy and
//! so on). The entries of several processes together give the end-to-end latency of a change.
//!
//! The entries are served at `GET /stages?since=` on the diagnostics port. Recording is fast, and the buffer has a size limit. The oldest
//! entries are dropped when it is full, or when they are old and there are many. Readers can detect the gap.
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use serde::Serialize;

/// A write arrived at the global control plane.
pub const RECEIVED: &str = "received";
/// The global control plane committed the revision.
pub const COMMITTED: &str = "committed";
/// The global control plane sent the revision to a zone. The entry's `subject` is the zone's name.
pub const SENT: &str = "sent";
/// A zone has stored the revision on disk.
pub const STORED: &str = "stored";
/// A zone built a proxy's configuration. The entry's `subject` is the proxy's ID.
pub const BUILT: &str = "built";
/// A zone pushed the configuration to a proxy. The entry's `subject` is the proxy's ID.
pub const PUSHED: &str = "pushed";
/// The proxy's Envoy acknowledged the config.
pub const ACKED: &str = "acked";

/// Number of entries that are kept however old they are.
const ALWAYS_KEPT: usize = 2048;
/// Age after which further entries are dropped, in nanoseconds. A quiet process would otherwise grow for weeks, until its buffer is full.
const KEPT_NS: u64 = 5 * 60 * 1_000_000_000;

/// A record of the time at which a store revision reached one stage of propagation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PropagationLogEntry {
    /// Position in this process's sequence; starts at 1, no gaps.
    pub seq: u64,
    /// The ID of the store's revision history. It changes when the store is replaced, so `revision` is comparable only between entries with
    /// the same ID.
    pub history: Arc<str>,
    /// The revision in the store of the **global** control plane, even if a zone records the entry.
    pub revision: u64,
    /// Name of the stage: one of the constants such as `RECEIVED` or `ACKED`.
    pub stage: &'static str,
    /// The zone or the proxy id that the stage concerns. Empty if the stage has no subject.
    pub subject: Arc<str>,
    /// Wall clock, nanoseconds since 1970: comparable between processes of one machine.
    pub at_unix_ns: u64,
}

#[derive(Debug)]
struct Ring {
    entries: VecDeque<PropagationLogEntry>,
    capacity: usize,
    next_seq: u64,
}

/// A shared handle to this process's ring buffer, which records when each revision reached each stage of propagation.
#[derive(Clone, Debug)]
pub struct PropagationLog(Arc<Mutex<Ring>>);

impl PropagationLog {
    /// A ring of at most `capacity` entries (at least 1). An entry takes about 150 bytes.
    pub fn new(capacity: usize) -> Self {
        let capacity = capacity.max(1);
        Self(Arc::new(Mutex::new(Ring {
            entries: VecDeque::new(),
            capacity,
            next_seq: 1,
        })))
    }

    /// Notes that `revision` of `history` reached `stage` now.
    pub fn record(&self, stage: &'static str, history: &str, revision: u64, subject: &str) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        self.record_at(stage, history, revision, subject, u64::try_from(now.as_nanos()).unwrap_or(u64::MAX));
    }

    /// As [`PropagationLog::record`], for a stage that was reached at `at_unix_ns`.
    pub fn record_at(&self, stage: &'static str, history: &str, revision: u64, subject: &str, at_unix_ns: u64) {
        let subject: Arc<str> = subject.into();
        let mut ring = self.0.lock();
        // The history id changes only when the store is replaced, so nearly every entry can share the previous entry's string.
        let history = match ring.entries.back() {
            Some(last) if *last.history == *history => last.history.clone(),
            _ => history.into(),
        };
        let is_old = |entry: &PropagationLogEntry| at_unix_ns.saturating_sub(entry.at_unix_ns) > KEPT_NS;
        while ring.entries.len() >= ring.capacity || (ring.entries.len() >= ALWAYS_KEPT && ring.entries.front().is_some_and(is_old)) {
            ring.entries.pop_front();
        }
        let seq = ring.next_seq;
        ring.next_seq += 1;
        ring.entries.push_back(PropagationLogEntry {
            seq,
            history,
            revision,
            stage,
            subject,
            at_unix_ns,
        });
    }

    /// Returns the sequence number of the oldest entry in the buffer, and all entries after `seq`. If the buffer is empty, returns the
    /// number that the next entry will get. If the returned number is greater than `seq + 1`, the caller has missed entries.
    pub fn since(&self, seq: u64) -> (u64, Vec<PropagationLogEntry>) {
        self.since_at_most(seq, usize::MAX)
    }

    /// Like [`PropagationLog::since`], but returns at most `limit` entries.
    pub fn since_at_most(&self, seq: u64, limit: usize) -> (u64, Vec<PropagationLogEntry>) {
        let ring = self.0.lock();
        let oldest = ring.entries.front().map_or(ring.next_seq, |entry| entry.seq);
        let skip = usize::try_from(seq.saturating_add(1).saturating_sub(oldest)).unwrap_or(usize::MAX);
        (oldest, ring.entries.iter().skip(skip).take(limit).cloned().collect())
    }
}

impl Default for PropagationLog {
    /// Creates a ring for 16,384 entries, which take about 2.5 MB.
    fn default() -> Self {
        Self::new(16_384)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_entries_are_evicted_by_age_above_a_minimum() {
        let stages = PropagationLog::new(4 * ALWAYS_KEPT);
        (0..3 * ALWAYS_KEPT).for_each(|_| stages.record_at(SENT, "h", 1, "", 0));
        stages.record_at(SENT, "h", 2, "", KEPT_NS);
        assert_eq!(stages.since(0).1.len(), 3 * ALWAYS_KEPT + 1);
        stages.record_at(SENT, "h", 3, "", KEPT_NS + 1);
        assert_eq!(stages.since(0).1.len(), ALWAYS_KEPT);
    }

    #[test]
    fn entries_are_read_in_order_from_a_sequence_number() {
        let stages = PropagationLog::new(10);
        assert_eq!(stages.since(0), (1, vec![]));
        for revision in 1..=5 {
            stages.record(COMMITTED, "h1", revision, "");
        }
        let (oldest, all) = stages.since(0);
        assert_eq!((oldest, all.len()), (1, 5));
        assert!(
            all.iter()
                .zip(1..)
                .all(|(entry, n)| entry.seq == n && entry.revision == n && entry.at_unix_ns > 0)
        );
        assert!(Arc::ptr_eq(&all[0].history, &all[4].history), "the text of the history is shared");
        assert_eq!(stages.since(3).1.iter().map(|e| e.seq).collect::<Vec<_>>(), [4, 5]);
        assert_eq!(stages.since_at_most(0, 2).1.iter().map(|e| e.seq).collect::<Vec<_>>(), [1, 2]);
        assert_eq!(stages.since(5).1, []);
        assert_eq!(stages.since(u64::MAX).1, []);
    }

    #[test]
    fn overflow_drops_the_oldest_entries_and_readers_see_the_gap() {
        let stages = PropagationLog::new(3);
        for revision in 1..=7 {
            stages.record(BUILT, "h1", revision, "default.web");
        }
        let (oldest, kept) = stages.since(2);
        assert_eq!(oldest, 5);
        assert_eq!(kept.iter().map(|e| e.revision).collect::<Vec<_>>(), [5, 6, 7]);
    }

    #[test]
    fn entries_keep_their_history_id() {
        let stages = PropagationLog::new(3);
        stages.record(STORED, "h1", 9, "");
        stages.record(STORED, "h2", 1, "");
        let histories: Vec<_> = stages.since(0).1.into_iter().map(|e| e.history.to_string()).collect();
        assert_eq!(histories, ["h1", "h2"]);
    }
}
