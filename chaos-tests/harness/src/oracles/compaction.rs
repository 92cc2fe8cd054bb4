//! Checks that logs stay short: every control plane must write snapshots and compact its log up to them.
//!
//! Only logs that are long enough are checked. If there is none, there is no verdict, because a log that was never due for
//! compaction proves nothing.
use serde_json::Value;

/// How far the newest snapshot may lag behind the end of the Raft log, in snapshot intervals. One interval is the configured number of
/// entries between two snapshots. Some lag is normal, because writing a snapshot takes time, and the log is compacted only after the second
/// snapshot.
const SOON: u64 = 5;
/// Minimum length that a Raft log must have before its compaction is checked, in snapshot intervals. One interval is the configured number
/// of entries between two snapshots. At this length, the node should have written two snapshots.
const ENOUGH: u64 = 3;

/// Indexes of a control plane's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftCompactionIndexes {
    /// Name of the control plane.
    pub node: String,
    /// Index of the newest entry.
    pub last: u64,
    /// Index of the newest entry in a snapshot.
    pub snapshot: Option<u64>,
    /// Index of the newest purged entry.
    pub purged: Option<u64>,
}

impl RaftCompactionIndexes {
    /// Reads the indexes from the answer of `GET /cluster`. `None` if a field is missing.
    #[must_use]
    pub fn of(node: &str, cluster: &Value) -> Option<Self> {
        Some(Self {
            node: node.to_owned(),
            last: cluster["lastLog"].as_u64()?,
            snapshot: cluster["snapshot"].as_u64(),
            purged: cluster["purged"].as_u64(),
        })
    }
}

/// Returns the compaction errors, given that a snapshot is due after `every` entries. Returns `None` if no log was long enough to check.
#[must_use]
pub fn wrong(seen: &[RaftCompactionIndexes], every: u64) -> Option<Vec<String>> {
    let judged: Vec<&RaftCompactionIndexes> = seen.iter().filter(|kept| kept.last >= every * ENOUGH).collect();
    if judged.is_empty() {
        return None;
    }
    let mut found = Vec::new();
    for RaftCompactionIndexes { node, last, snapshot, .. } in &judged {
        match snapshot {
            None => found.push(format!("{node} has {last} entries and never wrote its state")),
            Some(snapshot) if snapshot + every * SOON < *last => {
                found.push(format!("{node} has {last} entries and wrote its state at {snapshot}"));
            }
            Some(_) => {}
        }
    }
    if judged.iter().all(|kept| kept.purged.is_none()) {
        found.push(format!("no log was ever cut, not even that of {}", judged[0].node));
    }
    Some(found)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn kept(last: u64, snapshot: Option<u64>, purged: Option<u64>) -> RaftCompactionIndexes {
        RaftCompactionIndexes {
            node: "a".into(),
            last,
            snapshot,
            purged,
        }
    }

    #[test]
    fn oracle_detects_a_log_that_is_never_compacted() {
        let good = kept(1000, Some(900), Some(700));
        assert_eq!(wrong(&[good.clone(), kept(1000, Some(900), None)], 200), Some(Vec::new()));
        assert_eq!(wrong(&[good.clone(), kept(1000, None, None)], 200).unwrap().len(), 1);
        let stuck = wrong(&[good, kept(2001, Some(1000), Some(700))], 200).unwrap();
        assert_eq!(stuck, ["a has 2001 entries and wrote its state at 1000"]);
        let whole = wrong(&[kept(1000, Some(900), None)], 200).unwrap();
        assert_eq!(whole, ["no log was ever cut, not even that of a"]);
    }

    #[test]
    fn oracle_skips_a_short_log() {
        assert_eq!(wrong(&[kept(599, None, None)], 200), None);
        assert_eq!(wrong(&[], 200), None);
        assert!(wrong(&[kept(600, None, None)], 200).is_some());
    }

    #[test]
    fn log_indexes_are_parsed_from_the_response() {
        let answer = json!({"lastLog": 9, "applied": 9, "snapshot": 5, "purged": null});
        assert_eq!(RaftCompactionIndexes::of("a", &answer), Some(kept(9, Some(5), None)));
        assert_eq!(RaftCompactionIndexes::of("a", &json!({"snapshot": 5})), None);
    }
}
