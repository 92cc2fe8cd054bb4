//! Stops openraft's tick timer (its "clock") while it is not needed, to save CPU. The timer fires five times per heartbeat period, and each
//! tick wakes the Raft core. These wake-ups would be a quarter of an idle node's CPU use.
//!
//! A tick does only two things (`RaftCore::handle_tick`): a follower starts an election if its election timeout has passed, and a leader sends a
//! heartbeat if one is due. Once per heartbeat period, [`super::quorum`] asks this module whether the clock must run.
use std::time::Duration;

/// The node's Raft role in the current heartbeat period.
#[derive(Clone, Copy, Debug)]
pub(super) enum Role {
    Leader {
        /// Index of the last entry of the node's log.
        last_entry: Option<u64>,
        /// Time since a majority answered.
        unanswered: Duration,
    },
    Other {
        /// Time since this node last accepted a message from a leader, or `None` if it never has.
        silence: Option<Duration>,
    },
}

/// Whether openraft's tick timer runs or is stopped during the next heartbeat period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Run,
    Stop,
    /// Stop the clock, and send one heartbeat.
    Heartbeat,
}

/// Decides, once per heartbeat period, whether openraft's clock must run or can be stopped.
#[derive(Debug)]
pub(super) struct Clock {
    /// openraft's tick timer is restarted after this long without contact with the leader or, on the leader, with a majority. The value is
    /// 1.5 heartbeat periods. The check may run up to one period later, which is still within the shortest election timeout of three
    /// periods.
    late: Duration,
    last_entry: Option<u64>,
}

impl Clock {
    pub(super) fn new(heartbeat: Duration) -> Self {
        Self {
            late: heartbeat * 3 / 2,
            last_entry: None,
        }
    }

    pub(super) fn next(&mut self, role: Role) -> Action {
        match role {
            // Keep openraft's tick timer running on a busy leader. An explicitly requested heartbeat would wait in a queue behind
            // proposals, whereas a timer tick bypasses that queue.
            Role::Leader { last_entry, unanswered } => {
                let is_idle = std::mem::replace(&mut self.last_entry, last_entry) == last_entry;
                if is_idle && unanswered < self.late {
                    Action::Heartbeat
                } else {
                    Action::Run
                }
            }
            Role::Other { silence } if silence.is_some_and(|silence| silence < self.late) => Action::Stop,
            Role::Other { .. } => Action::Run,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PERIOD: Duration = Duration::from_millis(80);

    #[test]
    fn follower_clock_resumes_before_its_election_timeout() {
        let next = |silence| Clock::new(PERIOD).next(Role::Other { silence });
        assert_eq!(next(Some(PERIOD)), Action::Stop);
        assert_eq!(next(Some(PERIOD * 2)), Action::Run, "the next look would be at the timeout");
        assert_eq!(next(None), Action::Run);
    }

    #[test]
    fn only_an_idle_acknowledged_leader_stops_its_clock() {
        let mut clock = Clock::new(PERIOD);
        let mut next = |last_entry, unanswered| {
            let last_entry = Some(last_entry);
            clock.next(Role::Leader { last_entry, unanswered })
        };
        assert_eq!(next(7, PERIOD), Action::Run);
        assert_eq!(next(7, PERIOD), Action::Heartbeat);
        assert_eq!(next(8, PERIOD), Action::Run);
        assert_eq!(next(8, PERIOD * 2), Action::Run);
        assert_eq!(next(8, PERIOD), Action::Heartbeat);
    }
}
