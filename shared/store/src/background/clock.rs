//! Decides when openraft's clock runs. It ticks five times in a heartbeat period, and each tick wakes the core: that would be a quarter of an idle
//! node's cost. A tick does two things only (`RaftCore::handle_tick`): a follower whose election timeout has passed stands for election, and a leader
//! sends a heartbeat that is due. So the clock is stopped while neither is needed. [`super::quorum`] asks once in each heartbeat period.
use std::time::Duration;

/// State of the node at one of these periods.
#[derive(Clone, Copy, Debug)]
pub(super) enum Role {
    Leader {
        /// Index of the last entry of the node's log.
        last_entry: Option<u64>,
        /// Time since a majority answered.
        unanswered: Duration,
    },
    Other {
        /// Time since it accepted a message of a leader. `None`: it has accepted none.
        silence: Option<Duration>,
    },
}

/// What to do with the clock for the next period.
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
    /// One and a half periods. Together with the period until the next check, this is less than the shortest election timeout of three periods.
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
            // A requested heartbeat waits in one queue with proposals, and a tick does not. So a leader with work uses the clock.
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
    fn a_follower_has_its_clock_before_its_election_timeout() {
        let next = |silence| Clock::new(PERIOD).next(Role::Other { silence });
        assert_eq!(next(Some(PERIOD)), Action::Stop);
        assert_eq!(next(Some(PERIOD * 2)), Action::Run, "the next look would be at the timeout");
        assert_eq!(next(None), Action::Run);
    }

    #[test]
    fn only_an_idle_leader_that_is_answered_does_without_it() {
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
