//! Checks that a history of reads and writes is linearizable (M. Herlihy, J. Wing, "Linearizability", 1990). Each key is a register with
//! one writer and many readers. The requests go to all nodes of a cluster.
//!
//! A writer writes 1, 2, 3, ... to its key, and sends a value only after the previous one was acknowledged. An attempt with an unknown
//! outcome is either retried with the same request id, or is the last write to its key. So a key's value never decreases, and the history
//! is linearizable if and only if every read meets these conditions:
//! - The read returns at least the last value that was acknowledged before the read began.
//! - The read returns at most the last value that was sent before the read ended.
//! - The read returns at least the value of every other read that ended before this read began.
use std::collections::BTreeMap;
use std::fmt;

use tokio::time::Instant;

use super::streams::AcknowledgedWrite;

/// A value written to a key. The values of one key increase by one.
#[derive(Clone, Debug)]
pub struct RegisterWrite {
    /// The key that was written.
    pub key: String,
    /// The written value. The first write to a key has the value 1.
    pub value: u64,
    /// When the first attempt was sent.
    pub began: Instant,
    /// When the last attempt was sent. If the write was acknowledged, this is the attempt that succeeded.
    pub last_began: Instant,
    /// When the acknowledgement arrived; `None` if it never did.
    pub acked: Option<Instant>,
    /// Number of attempts.
    pub attempts: u32,
    /// The node that acknowledged the write.
    pub node: usize,
    /// The revision in the acknowledgement.
    pub revision: Option<u64>,
}

/// A read that was answered.
#[derive(Clone, Debug)]
pub struct RegisterRead {
    /// The client that read. Each client sends one request after another.
    pub client: String,
    /// The key that was read.
    pub key: String,
    /// The returned value; 0 if the register did not exist.
    pub value: u64,
    /// When the request was sent.
    pub began: Instant,
    /// When the answer arrived.
    pub ended: Instant,
    /// The node that answered.
    pub node: usize,
}

/// All writes and reads, in any order.
#[derive(Clone, Debug, Default)]
pub struct RegisterHistory {
    /// Writes, acknowledged or not.
    pub writes: Vec<RegisterWrite>,
    /// Reads that were answered.
    pub reads: Vec<RegisterRead>,
}

/// The way in which a read violates linearizability.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadAnomaly {
    /// The read returned a value older than `acked`, which was acknowledged before the read began. Either the write was lost, or the read
    /// is stale.
    Missing { acked: u64 },
    /// The read returned a value that no writer had sent by the time the read ended.
    Invented { attempted: u64 },
    /// The reading client had already read a later value.
    WentBack { before: u64 },
    /// Another client had read a later value before this read began.
    Inverted { before: u64, client: String },
}

/// A read that contradicts linearizability.
#[derive(Clone, Debug)]
pub struct LinearizabilityViolation {
    /// The read that violates linearizability.
    pub read: RegisterRead,
    /// How the read violates linearizability.
    pub wrong: ReadAnomaly,
}

impl fmt::Display for LinearizabilityViolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RegisterRead {
            client, key, value, node, ..
        } = &self.read;
        write!(f, "{client} read {key} = {value} at node {node}, ")?;
        match &self.wrong {
            ReadAnomaly::Missing { acked } => write!(f, "but {acked} was acknowledged before"),
            ReadAnomaly::Invented { attempted } => write!(f, "but only {attempted} was ever sent by then"),
            ReadAnomaly::WentBack { before } => write!(f, "after it had read {before} itself"),
            ReadAnomaly::Inverted { before, client } => write!(f, "after {client} had read {before}"),
        }
    }
}

impl RegisterHistory {
    /// Adds the writes and reads of another history.
    pub fn add(&mut self, other: Self) {
        self.writes.extend(other.writes);
        self.reads.extend(other.reads);
    }

    /// Number of acknowledged writes.
    #[must_use]
    pub fn acknowledged(&self) -> usize {
        self.writes.iter().filter(|w| w.acked.is_some()).count()
    }

    /// Returns the key and store revision of each acknowledged write. Writes whose acknowledgement has no revision are skipped.
    pub fn with_revisions(&self) -> impl Iterator<Item = AcknowledgedWrite> {
        let acknowledged = self.writes.iter().filter(|w| w.acked.is_some());
        acknowledged.filter_map(|w| {
            Some(AcknowledgedWrite {
                revision: w.revision?,
                name: w.key.clone(),
            })
        })
    }

    /// The last acknowledged value of each key.
    #[must_use]
    pub fn newest(&self) -> BTreeMap<&str, u64> {
        let mut newest = BTreeMap::new();
        for write in self.writes.iter().filter(|w| w.acked.is_some()) {
            let value: &mut u64 = newest.entry(write.key.as_str()).or_default();
            *value = (*value).max(write.value);
        }
        newest
    }

    /// Returns whether the history passes the check, and a summary for the report. To pass, the history must be linearizable, and must
    /// contain at least one acknowledged write and one read.
    pub fn verdict(&self) -> (bool, String) {
        let violations = self.violations();
        let first = violations.first().map(|v| format!("; the first of {}: {v}", violations.len()));
        let (acknowledged, reads) = (self.acknowledged(), self.reads.len());
        let holds = violations.is_empty() && acknowledged > 0 && reads > 0;
        let first = first.unwrap_or_default();
        (holds, format!("{acknowledged} writes acknowledged, {reads} reads{first}"))
    }

    /// Returns the reads that violate linearizability. The result is empty if the history is linearizable.
    ///
    /// # Panics
    /// If a key's values are not 1, 2, 3, ..., or if a value was sent before the previous value was acknowledged. Both are bugs in the
    /// test.
    #[must_use]
    pub fn violations(&self) -> Vec<LinearizabilityViolation> {
        let mut keys: BTreeMap<&str, (Vec<&RegisterWrite>, Vec<&RegisterRead>)> = BTreeMap::new();
        for write in &self.writes {
            keys.entry(&write.key).or_default().0.push(write);
        }
        for read in &self.reads {
            keys.entry(&read.key).or_default().1.push(read);
        }
        let mut found = Vec::new();
        for (key, (mut writes, reads)) in keys {
            writes.sort_unstable_by_key(|w| w.value);
            require_one_after_another(key, &writes);
            bounds(&writes, &reads, &mut found);
            order(reads, &mut found);
        }
        found
    }
}

fn require_one_after_another(key: &str, writes: &[&RegisterWrite]) {
    for (at, write) in writes.iter().enumerate() {
        assert_eq!(write.value, at as u64 + 1, "the values of {key} rise by one");
        if let Some(next) = writes.get(at + 1) {
            assert!(
                write.acked.is_some_and(|acked| acked <= next.began),
                "{key}: {} was begun before {} was acknowledged",
                next.value,
                write.value
            );
        }
    }
}

fn bounds(writes: &[&RegisterWrite], reads: &[&RegisterRead], found: &mut Vec<LinearizabilityViolation>) {
    for read in reads {
        // Binary search works here, because the start and acknowledgement times of the writes increase with their values.
        let acked = writes.partition_point(|w| w.acked.is_some_and(|acked| acked < read.began)) as u64;
        let attempted = writes.partition_point(|w| w.began <= read.ended) as u64;
        let wrong = if read.value < acked {
            ReadAnomaly::Missing { acked }
        } else if read.value > attempted {
            ReadAnomaly::Invented { attempted }
        } else {
            continue;
        };
        found.push(LinearizabilityViolation {
            read: (*read).clone(),
            wrong,
        });
    }
}

/// Checks that no read returns a smaller value than an earlier read that had already ended.
fn order(reads: Vec<&RegisterRead>, found: &mut Vec<LinearizabilityViolation>) {
    let mut by_end = reads.clone();
    by_end.sort_unstable_by_key(|r| r.ended);
    let mut by_begin = reads;
    by_begin.sort_unstable_by_key(|r| r.began);
    let (mut ended, mut highest) = (by_end.into_iter().peekable(), None::<&RegisterRead>);
    let mut own: BTreeMap<&str, u64> = BTreeMap::new();
    for read in by_begin {
        while let Some(earlier) = ended.next_if(|e| e.ended < read.began) {
            if highest.is_none_or(|h| h.value < earlier.value) {
                highest = Some(earlier);
            }
            let seen = own.entry(&earlier.client).or_default();
            *seen = (*seen).max(earlier.value);
        }
        let before = own.get(read.client.as_str()).copied().unwrap_or_default();
        let wrong = if read.value < before {
            ReadAnomaly::WentBack { before }
        } else if let Some(earlier) = highest.filter(|h| h.value > read.value) {
            ReadAnomaly::Inverted {
                before: earlier.value,
                client: earlier.client.clone(),
            }
        } else {
            continue;
        };
        found.push(LinearizabilityViolation { read: read.clone(), wrong });
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Builds a history, with times in milliseconds from a common start.
    struct HistoryBuilder(Instant, RegisterHistory);

    impl HistoryBuilder {
        fn new() -> Self {
            Self(Instant::now(), RegisterHistory::default())
        }

        fn at(&self, ms: u64) -> Instant {
            self.0 + Duration::from_millis(ms)
        }

        /// Adds a write of `value` that lasts from `began` to `acked`.
        fn write(mut self, value: u64, began: u64, acked: Option<u64>) -> Self {
            let (began, acked) = (self.at(began), acked.map(|ms| self.at(ms)));
            self.1.writes.push(RegisterWrite {
                key: "k".into(),
                value,
                began,
                last_began: began,
                acked,
                attempts: 1,
                node: 0,
                revision: None,
            });
            self
        }

        fn read(mut self, client: &str, value: u64, began: u64, ended: u64) -> Self {
            let (began, ended) = (self.at(began), self.at(ended));
            self.1.reads.push(RegisterRead {
                client: client.into(),
                key: "k".into(),
                value,
                began,
                ended,
                node: 1,
            });
            self
        }

        fn wrongs(&self) -> Vec<ReadAnomaly> {
            self.1.violations().into_iter().map(|v| v.wrong).collect()
        }
    }

    /// A history in which value 1 is acknowledged at 10 ms, value 2 at 30 ms, and value 3 is sent at 40 ms and never acknowledged.
    fn three() -> HistoryBuilder {
        HistoryBuilder::new()
            .write(1, 0, Some(10))
            .write(2, 20, Some(30))
            .write(3, 40, None)
    }

    #[test]
    fn consistent_register_histories_pass() {
        let good = three()
            .read("a", 0, 0, 5) // not written yet
            .read("b", 1, 1, 6) // the write of 1 is in flight, so 0 and 1 are both valid
            .read("a", 1, 15, 18)
            .read("a", 2, 22, 29) // ends before the acknowledgement
            .read("b", 2, 31, 35)
            .read("a", 2, 50, 60) // 3 is unacknowledged, so 2 and 3 are both valid
            .read("b", 3, 55, 58) // overlaps the read before
            .read("b", 3, 61, 62);
        assert_eq!(good.wrongs(), []);
        assert_eq!((good.1.acknowledged(), good.1.newest()["k"]), (2, 2));
    }

    #[test]
    fn oracle_detects_a_lost_acknowledged_write() {
        assert_eq!(three().read("a", 1, 31, 35).wrongs(), [ReadAnomaly::Missing { acked: 2 }]);
        assert_eq!(three().read("a", 0, 90, 95).wrongs(), [ReadAnomaly::Missing { acked: 2 }]);
        // A read that starts exactly when value 2 is acknowledged may return value 1 or value 2.
        assert_eq!(three().read("a", 1, 30, 35).wrongs(), []);
    }

    #[test]
    fn oracle_detects_a_value_that_was_never_written() {
        assert_eq!(three().read("a", 2, 11, 19).wrongs(), [ReadAnomaly::Invented { attempted: 1 }]);
        assert_eq!(three().read("a", 4, 50, 60).wrongs(), [ReadAnomaly::Invented { attempted: 3 }]);
        assert_eq!(
            HistoryBuilder::new().read("a", 1, 0, 1).wrongs(),
            [ReadAnomaly::Invented { attempted: 0 }]
        );
    }

    #[test]
    fn oracle_detects_non_monotonic_reads() {
        // The unacknowledged value 3 has been read once, so from then on it counts as written.
        let back = three().read("a", 3, 50, 55).read("a", 2, 60, 65);
        assert_eq!(back.wrongs(), [ReadAnomaly::WentBack { before: 3 }]);
        assert!(
            back.1.violations()[0]
                .to_string()
                .contains("a read k = 2 at node 1, after it had read 3 itself"),
            "{}",
            back.1.violations()[0]
        );
    }

    #[test]
    fn oracle_detects_clients_that_disagree_on_write_order() {
        let inverted = three().read("a", 3, 50, 55).read("b", 2, 60, 65);
        let wrong = ReadAnomaly::Inverted {
            before: 3,
            client: "a".into(),
        };
        assert_eq!(inverted.wrongs(), [wrong]);
        // Reads that overlap may return either value.
        assert_eq!(three().read("a", 3, 50, 61).read("b", 2, 60, 65).wrongs(), []);
    }

    #[test]
    fn each_key_is_checked_separately() {
        let mut two = three();
        let mut other = three().1;
        other.writes.iter_mut().for_each(|w| w.key = "other".into());
        two.1.add(other);
        let found = two.read("a", 0, 50, 60);
        assert_eq!(found.wrongs(), [ReadAnomaly::Missing { acked: 2 }]);
    }

    #[test]
    #[should_panic(expected = "was begun before")]
    fn overlapping_writes_of_one_writer_panic() {
        let _judged = HistoryBuilder::new().write(1, 0, None).write(2, 5, Some(6)).1.violations();
    }
}
