//! Checks which node was the Raft leader during a network partition, and how soon writes were accepted again.
//!
//! - A leader that is connected to a majority in both directions stays leader, in the same term, whatever else is cut.
//! - If the leader is not connected to a majority but another node is, that other node must become leader within the time limit.
//! - If no node is connected to a majority, there need not be a leader. The time limit for accepting writes starts when a majority is
//!   connected again.
use std::fmt;
use std::time::Duration;

use crate::faults::NetworkPartition;

/// After a network partition, the cluster must accept writes again within this time. The limit is meant for an idle machine.
pub const LIMIT: Duration = Duration::from_secs(2);

/// The expected effect of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpectedLeadership {
    /// Leader and term stay the same.
    Stays,
    /// The leader has lost its majority, and another node must become leader within the time limit.
    Fails,
    /// No node is connected to a majority, so the cluster is allowed to have no leader.
    Nothing,
}

/// Returns the expected effect of `partition` on the cluster `nodes`, whose current leader is `leader`.
#[must_use]
pub fn expected(partition: &NetworkPartition, nodes: &[u64], leader: u64) -> ExpectedLeadership {
    if partition.has_majority(leader, nodes) {
        ExpectedLeadership::Stays
    } else if partition.leaves_a_majority(nodes) {
        ExpectedLeadership::Fails
    } else {
        ExpectedLeadership::Nothing
    }
}

/// What was observed during a partition.
#[derive(Clone, Copy, Debug)]
pub struct PartitionObservation {
    /// Leader and term before the partition.
    pub before: (u64, u64),
    /// Leader and term after the partition.
    pub after: (u64, u64),
    /// Time from the start of the partition until the cluster accepted a write. Only writes that were sent after the partition started
    /// count.
    pub accepted: Option<Duration>,
}

/// A way in which the cluster's behaviour during a network partition violates the expectation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeadershipViolation {
    /// There was an election although the leader had a majority.
    Election(String),
    /// The time without accepted writes was too long.
    Late(String),
}

impl fmt::Display for LeadershipViolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Election(what) | Self::Late(what) => f.write_str(what),
        }
    }
}

/// Compares the cluster's behaviour during a partition (`seen`) with `expected`, and returns the violation, if any. `slack` multiplies the
/// time limits, and is 1 on an idle machine.
#[must_use]
pub fn wrong(expected: ExpectedLeadership, seen: &PartitionObservation, slack: u32) -> Option<LeadershipViolation> {
    let limit = LIMIT * slack;
    let PartitionObservation { before, after, accepted } = seen;
    let late = accepted.is_none_or(|took| took > limit);
    match expected {
        ExpectedLeadership::Stays if after != before => Some(LeadershipViolation::Election(format!(
            "an election, though the leader had a majority: {} led in term {}, then {} in term {}",
            before.0, before.1, after.0, after.1
        ))),
        ExpectedLeadership::Stays | ExpectedLeadership::Fails if late => Some(LeadershipViolation::Late(match accepted {
            Some(took) => format!("the first write was accepted after {took:?}"),
            None => "no write was accepted".to_owned(),
        })),
        ExpectedLeadership::Stays | ExpectedLeadership::Fails | ExpectedLeadership::Nothing => None,
    }
}

/// Counts the attempts of a fault that must not cause a leader election. If the first attempt causes an election, the fault is repeated
/// once. A busy machine can cause such an election by starving the leader of CPU time, but rarely twice in a row.
#[derive(Clone, Copy, Debug, Default)]
pub struct FaultInjectionAttempts {
    done: u32,
    repeat: bool,
}

impl FaultInjectionAttempts {
    /// Whether the caller must inject the fault, for the first time or again.
    #[must_use]
    pub fn due(&self) -> bool {
        self.done == 0 || self.repeat
    }

    /// Records the result of one injection of the fault. Returns true if the result is final, and false if the caller must inject the fault
    /// again.
    pub fn counts(&mut self, found: Option<&LeadershipViolation>) -> bool {
        self.done += 1;
        self.repeat = self.done == 1 && matches!(found, Some(LeadershipViolation::Election(_)));
        !self.repeat
    }

    /// Returns a remark for the report if the fault had to be injected twice, or else an empty string.
    #[must_use]
    pub fn told(&self) -> &'static str {
        if self.done > 1 { "; on the second try" } else { "" }
    }
}

/// The cluster's recovery from one fault. The recovery starts when a majority of the nodes can reach each other again, and ends when a
/// write is accepted.
#[derive(Clone, Debug)]
pub struct ClusterRecovery {
    /// Description of the fault that ended.
    pub after: String,
    /// Time from the end of the fault until a write was accepted. `None` if no write was accepted.
    pub accepted: Option<Duration>,
}

/// Describes each recovery that took longer than `limit`.
#[must_use]
pub fn late(returns: &[ClusterRecovery], limit: Duration) -> Vec<String> {
    let late = returns.iter().filter(|one| one.accepted.is_none_or(|took| took > limit));
    late.map(|one| match one.accepted {
        Some(took) => format!("after {}: a write is accepted only after {took:?}", one.after),
        None => format!("after {}: no write is accepted", one.after),
    })
    .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODES: [u64; 3] = [1, 2, 3];

    #[test]
    fn expected_partition_outcome_depends_on_the_leader() {
        let alone = NetworkPartition::of_one(2, &NODES, true, true);
        assert_eq!(expected(&alone, &NODES, 1), ExpectedLeadership::Stays);
        assert_eq!(expected(&alone, &NODES, 2), ExpectedLeadership::Fails);
        let deaf = NetworkPartition::of_one(2, &NODES, false, true);
        assert_eq!(expected(&deaf, &NODES, 2), ExpectedLeadership::Fails);
        let all = NetworkPartition::all(&NODES).pop().unwrap();
        assert_eq!(expected(&all, &NODES, 2), ExpectedLeadership::Nothing);
        let whole = NetworkPartition::default();
        assert_eq!(expected(&whole, &NODES, 2), ExpectedLeadership::Stays);
    }

    #[test]
    fn oracle_detects_needless_election_and_long_write_pause() {
        let ms = Duration::from_millis;
        let seen = |after: (u64, u64), accepted: Option<u64>| PartitionObservation {
            before: (1, 4),
            after,
            accepted: accepted.map(ms),
        };
        let is_wrong = |expected, seen: PartitionObservation| wrong(expected, &seen, 1).is_some();
        assert!(!is_wrong(ExpectedLeadership::Stays, seen((1, 4), Some(20))));
        assert!(
            is_wrong(ExpectedLeadership::Stays, seen((1, 6), Some(20))),
            "the same node in a later term"
        );
        assert!(is_wrong(ExpectedLeadership::Stays, seen((2, 5), Some(20))));
        assert!(is_wrong(ExpectedLeadership::Stays, seen((1, 4), Some(2001))));
        assert!(!is_wrong(ExpectedLeadership::Fails, seen((2, 5), Some(1900))));
        assert!(is_wrong(ExpectedLeadership::Fails, seen((2, 5), Some(2100))));
        assert!(is_wrong(ExpectedLeadership::Fails, seen((2, 5), None)));
        assert!(!is_wrong(ExpectedLeadership::Nothing, seen((2, 9), None)));
        assert!(
            is_wrong(ExpectedLeadership::Stays, seen((2, 4), Some(20))),
            "two leaders of one term"
        );
        // The `slack` factor extends time limits, but an unexpected election is still an error.
        let with_slack = |expected, seen: PartitionObservation| wrong(expected, &seen, 3);
        assert_eq!(with_slack(ExpectedLeadership::Stays, seen((1, 4), Some(5_900))), None);
        assert_eq!(with_slack(ExpectedLeadership::Fails, seen((2, 9), Some(5_900))), None);
        assert!(matches!(
            with_slack(ExpectedLeadership::Stays, seen((1, 4), Some(6_100))),
            Some(LeadershipViolation::Late(_))
        ));
        for after in [(1, 5), (2, 5), (2, 6)] {
            assert!(matches!(
                with_slack(ExpectedLeadership::Stays, seen(after, Some(20))),
                Some(LeadershipViolation::Election(_))
            ));
        }
    }

    #[test]
    fn only_a_needless_election_is_retried_once() {
        let counted = |found: &[Option<LeadershipViolation>]| {
            let (mut tries, mut counted) = (FaultInjectionAttempts::default(), Vec::new());
            for one in found {
                if tries.due() {
                    counted.push(tries.counts(one.as_ref()));
                }
            }
            (counted, tries.due())
        };
        let (election, late) = (
            Some(LeadershipViolation::Election(String::new())),
            Some(LeadershipViolation::Late(String::new())),
        );
        assert_eq!(counted(&[None, None]), (vec![true], false));
        assert_eq!(counted(&[late, None]), (vec![true], false));
        assert_eq!(counted(&[election.clone(), None, None]), (vec![false, true], false));
        assert_eq!(counted(&[election.clone(), election, None]), (vec![false, true], false));
    }

    #[test]
    fn oracle_detects_late_or_missing_recovery() {
        let back = |after: &str, accepted: Option<u64>| ClusterRecovery {
            after: after.into(),
            accepted: accepted.map(Duration::from_millis),
        };
        assert_eq!(late(&[back("a", Some(2_000)), back("b", Some(1))], LIMIT), Vec::<String>::new());
        let found = late(&[back("a", Some(2_001)), back("b", Some(1)), back("c", None)], LIMIT);
        assert!(
            found.len() == 2 && found[0].starts_with("after a: ") && found[1].starts_with("after c: no write"),
            "{found:?}"
        );
    }
}
