//! The report that a node sends to the other nodes about itself: its configured Raft timings once per connection, and its state every second. Both come from
//! the store's status. A field that a peer leaves out is unknown, not zero.

use std::{fmt, sync::Arc, time::Duration};

use ursa_proto::peer;
use ursa_store::{RaftRole, StoreStatus};

use crate::config::Timing;

/// State of a node, as it reports itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeSelfReport {
    pub role: Option<RaftRole>,
    pub term: u64,
    pub last_log: Option<u64>,
    pub applied: Option<u64>,
    pub snapshot: Option<u64>,
    /// Whether the node can answer linearizable reads.
    pub ready: bool,
    pub revision: u64,
    /// If the node is the leader, how long it has been waiting to commit its pending entries.
    pub commit_wait: Duration,
    /// How far the reporting node's clock is ahead of the receiving node's clock, in milliseconds. The value is too low by the time that
    /// the report took to arrive.
    pub clock_ahead_ms: Option<i64>,
}

impl NodeSelfReport {
    pub(crate) fn of(store: &StoreStatus, ready: bool) -> Self {
        Self {
            role: Some(store.role),
            term: store.term,
            last_log: store.last_log,
            applied: store.applied,
            snapshot: store.snapshot,
            ready,
            revision: store.revision,
            commit_wait: store.commit_wait,
            clock_ahead_ms: None,
        }
    }
}

/// Source of the state that this node reports.
#[derive(Clone)]
pub(crate) struct About {
    pub(crate) timing: Timing,
    /// Returns this node's status. It is called every second for each peer, so it must be fast and do no I/O.
    pub(crate) status: Arc<dyn Fn() -> NodeSelfReport + Send + Sync>,
}

impl fmt::Debug for About {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("About").field("timing", &self.timing).finish_non_exhaustive()
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn clock_ms() -> i64 {
    i64::try_from(ursa_runtime::clock::now_ms()).unwrap_or(i64::MAX)
}

pub(super) fn timing_to(timing: Timing) -> peer::Timing {
    peer::Timing {
        heartbeat_ms: millis(timing.heartbeat),
        election_min_ms: millis(timing.election_min),
        election_max_ms: millis(timing.election_max),
    }
}

pub(super) fn timing_of(timing: peer::Timing) -> Timing {
    Timing {
        heartbeat: Duration::from_millis(timing.heartbeat_ms),
        election_min: Duration::from_millis(timing.election_min_ms),
        election_max: Duration::from_millis(timing.election_max_ms),
    }
}

pub(super) fn status_to(status: &NodeSelfReport) -> peer::NodeStatus {
    peer::NodeStatus {
        role: match status.role {
            None => 0,
            Some(RaftRole::Leader) => 1,
            Some(RaftRole::Follower) => 2,
            Some(RaftRole::Candidate) => 3,
            Some(RaftRole::Learner) => 4,
            Some(RaftRole::Stopped) => 5,
        },
        term: status.term,
        last_log: status.last_log,
        applied: status.applied,
        snapshot: status.snapshot,
        ready: status.ready,
        revision: status.revision,
        commit_wait_ms: millis(status.commit_wait),
        clock_ms: Some(clock_ms()),
    }
}

pub(super) fn status_of(status: peer::NodeStatus) -> NodeSelfReport {
    NodeSelfReport {
        role: match status.role {
            1 => Some(RaftRole::Leader),
            2 => Some(RaftRole::Follower),
            3 => Some(RaftRole::Candidate),
            4 => Some(RaftRole::Learner),
            5 => Some(RaftRole::Stopped),
            _ => None,
        },
        term: status.term,
        last_log: status.last_log,
        applied: status.applied,
        snapshot: status.snapshot,
        ready: status.ready,
        revision: status.revision,
        commit_wait: Duration::from_millis(status.commit_wait_ms),
        clock_ahead_ms: status.clock_ms.map(|theirs| theirs.saturating_sub(clock_ms())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_status_round_trips_through_protobuf() {
        for role in [
            RaftRole::Leader,
            RaftRole::Follower,
            RaftRole::Candidate,
            RaftRole::Learner,
            RaftRole::Stopped,
        ] {
            let status = NodeSelfReport {
                role: Some(role),
                term: 3,
                last_log: Some(9),
                applied: None,
                snapshot: Some(0),
                ready: true,
                revision: 7,
                commit_wait: Duration::from_secs(2),
                clock_ahead_ms: None,
            };
            let mut sent = status_to(&status);
            sent.clock_ms = sent.clock_ms.map(|now| now + 3_600_000);
            let mut received = status_of(sent);
            let minutes = received.clock_ahead_ms.take().map(|ahead| (ahead + 30_000) / 60_000);
            assert_eq!((received, minutes), (status, Some(60)));
        }
        assert_eq!(status_of(peer::NodeStatus::default()), NodeSelfReport::default());
        let timing = Timing {
            heartbeat: Duration::from_millis(80),
            election_min: Duration::from_millis(240),
            election_max: Duration::from_millis(450),
        };
        assert_eq!(timing_of(timing_to(timing)), timing);
    }
}
