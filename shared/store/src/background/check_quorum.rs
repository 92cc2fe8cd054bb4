//! Check quorum: a leader that no longer gets responses from a majority is *muted*, which means that it stops acting as leader (Raft
//! dissertation, section 6.2). Otherwise its heartbeats would keep the others from electing a leader that can reach them.
//!
//! The rules use no clock and no I/O:
//! - The leader is muted (stops acting as leader) if no majority has responded for 1.5 times the leader lease. The condition must last for
//!   several ticks, so that a pause of this process is not mistaken for unreachable members.
//! - The leader stays muted for as long as the other members need to elect a new leader. This applies even if they respond to its
//!   reachability probes (`hello` requests) in the meantime.
//! - When the leader resumes its role (is unmuted), it gets the same grace period for responses as a newly elected leader.
//!
//! With the default timings, the next write succeeds 0.8 s after the leader has lost its majority. `tests/it/group/faults.rs` tests three
//! cases: the leader gets no responses, gets responses to its `hello` probes but not to Raft messages, or gets late responses.
use std::time::Duration;

use tokio::time::Instant;

use crate::raft::RaftTimings;

/// The leader stops acting as leader only after this many consecutive ticks at which the last response from a majority was older than the
/// lease. A tick is one heartbeat period.
const STALE_TICKS: u32 = 3;
/// Time allowed for the other members to elect a new leader and commit its first entry, in heartbeat periods. It starts when the old
/// leader's lease and their election timeouts have expired.
const VOTES: u32 = 3;

/// Timeouts, derived from [`RaftTimings`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    /// The leader's lease. After this time without a response from a majority, the leader accepts no writes, so nothing is lost if it stops
    /// acting as leader.
    lease: Duration,
    /// After this time without a response from a majority, the leader stops acting as leader (it is muted).
    timeout: Duration,
    /// Minimum time for which a leader that has lost its quorum stops sending heartbeats and other leader messages.
    mute_for: Duration,
}

impl Limits {
    pub(super) fn of(timings: &RaftTimings) -> Self {
        let lease = crate::raft::lease(timings);
        let timings = timings.sane();
        Self {
            lease,
            timeout: lease * 3 / 2,
            mute_for: lease + timings.election_max + timings.heartbeat * VOTES,
        }
    }
}

/// State of the node at a tick.
#[derive(Clone, Copy, Debug)]
pub(super) struct TickState {
    pub(super) now: Instant,
    /// The term in which this node leads, if it does.
    pub(super) leads: Option<u64>,
    /// Time since the last contact with a majority.
    pub(super) age: Duration,
    /// Whether the node has started a leadership transfer. It then accepts no writes, even if a majority responds.
    pub(super) handed_over: bool,
    /// Whether a majority of members responds to reachability probes (`hello` requests). Unlike Raft responses, these do not renew the
    /// leader's lease.
    pub(super) answered: bool,
}

/// What to do after a tick.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Nothing,
    /// Stop sending leader messages, and ask the other members to elect a new leader.
    Mute,
    /// Send a `hello` request to the other members, to test whether they are reachable.
    Probe,
    Unmute,
}

/// State of the check that makes a leader stop leading when a majority no longer responds to it.
#[derive(Clone, Copy, Debug)]
pub(super) enum CheckQuorum {
    Follower,
    Leader { term: u64, since: Instant, stale_ticks: u32 },
    Muted { term: u64, since: Instant },
}

impl CheckQuorum {
    pub(super) fn tick(&mut self, limits: &Limits, seen: TickState) -> Action {
        let now = seen.now;
        if seen.leads != self.term() {
            let was_muted = matches!(self, Self::Muted { .. });
            *self = seen.leads.map_or(Self::Follower, |term| Self::leading(term, now));
            return if was_muted { Action::Unmute } else { Action::Nothing };
        }
        match self {
            Self::Follower => Action::Nothing,
            Self::Leader { term, since, stale_ticks } => {
                let leading = now.saturating_duration_since(*since);
                let unheard = seen.age.min(leading);
                *stale_ticks = if unheard > limits.lease { stale_ticks.saturating_add(1) } else { 0 };
                let timed_out = *stale_ticks >= STALE_TICKS && unheard > limits.timeout;
                if timed_out || seen.handed_over && leading > limits.timeout {
                    *self = Self::Muted { term: *term, since: now };
                    return Action::Mute;
                }
                Action::Nothing
            }
            Self::Muted { since, .. } if now.saturating_duration_since(*since) < limits.mute_for => Action::Nothing,
            Self::Muted { term, .. } if seen.answered => {
                *self = Self::leading(*term, now);
                Action::Unmute
            }
            Self::Muted { .. } => Action::Probe,
        }
    }

    /// The term in which this node led at the last tick.
    fn term(&self) -> Option<u64> {
        match self {
            Self::Follower => None,
            Self::Leader { term, .. } | Self::Muted { term, .. } => Some(*term),
        }
    }

    fn leading(term: u64, since: Instant) -> Self {
        Self::Leader {
            term,
            since,
            stale_ticks: 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(80);

    /// A leader with the default timings.
    struct Leader {
        check_quorum: CheckQuorum,
        limits: Limits,
        now: Instant,
        answered: Instant,
        term: u64,
    }

    impl Leader {
        fn elected() -> Self {
            let now = Instant::now();
            let mut leader = Self {
                check_quorum: CheckQuorum::Follower,
                limits: Limits::of(&RaftTimings::default()),
                now,
                answered: now,
                term: 7,
            };
            assert_eq!(leader.tick(true, false), Action::Nothing);
            leader
        }

        fn tick(&mut self, leads: bool, answered: bool) -> Action {
            self.now += TICK;
            let seen = TickState {
                now: self.now,
                leads: leads.then_some(self.term),
                age: self.now - self.answered,
                handed_over: false,
                answered,
            };
            self.check_quorum.tick(&self.limits, seen)
        }

        /// Advances tick by tick, without Raft responses, until the check returns `action`. Returns how long that took.
        fn until(&mut self, action: Action, answered: bool) -> Duration {
            let begin = self.now;
            for _ in 0..1000 {
                match self.tick(true, answered) {
                    Action::Nothing => {}
                    now => {
                        assert_eq!(now, action);
                        return self.now - begin;
                    }
                }
            }
            panic!("never {action:?}");
        }
    }

    #[test]
    fn leader_without_answers_is_muted_after_a_lease_and_a_half() {
        let mut leader = Leader::elected();
        let after = leader.until(Action::Mute, false);
        assert!(
            after > leader.limits.timeout - TICK && after < leader.limits.timeout + 2 * TICK,
            "{after:?}"
        );
    }

    #[test]
    fn pause_of_the_process_does_not_mute_the_leader() {
        let mut leader = Leader::elected();
        for pause in [1, 10, 3600] {
            leader.now += Duration::from_secs(pause);
            for _ in 0..2 {
                assert_eq!(leader.tick(true, false), Action::Nothing, "its calls are on their way");
            }
            leader.answered = leader.now;
            assert_eq!(leader.tick(true, false), Action::Nothing);
        }
        leader.now += Duration::from_secs(10);
        assert_eq!(leader.until(Action::Mute, false), TICK * STALE_TICKS);
    }

    #[test]
    fn leader_stays_muted_until_the_others_could_elect_another() {
        let mut leader = Leader::elected();
        leader.until(Action::Mute, true);
        let timings = RaftTimings::default();
        assert!(leader.until(Action::Unmute, true) > 2 * timings.election_max);
        leader.until(Action::Mute, false);
        leader.until(Action::Probe, false);
        assert_eq!(leader.tick(true, false), Action::Probe, "until they answer");
        assert_eq!(leader.tick(true, true), Action::Unmute);
    }

    /// A leader that resumes its role after losing its quorum gets a grace period. Otherwise, if its responses arrive slightly late, it
    /// would be suspended again at every tick. If that node also has the longest log, no other node could be elected, and the group would
    /// have no working leader.
    #[test]
    fn unmuted_leader_gets_time_for_an_answer() {
        let mut leader = Leader::elected();
        for _ in 0..3 {
            leader.until(Action::Mute, false);
            leader.until(Action::Unmute, true);
            assert_eq!(leader.tick(true, true), Action::Nothing);
            assert_eq!(leader.tick(true, true), Action::Nothing);
        }
        let spoke = leader.now;
        leader.until(Action::Mute, false);
        assert!(leader.now - spoke > leader.limits.lease);
    }

    #[test]
    fn leader_is_unmuted_by_a_new_leader_and_not_muted_while_acknowledged() {
        let mut leader = Leader::elected();
        leader.until(Action::Mute, false);
        assert_eq!(leader.tick(false, false), Action::Unmute);
        assert_eq!(leader.tick(false, false), Action::Nothing);
        // The node is elected again between two ticks, so no member has responded yet.
        leader.until(Action::Mute, false);
        leader.term += 2;
        assert_eq!(leader.tick(true, false), Action::Unmute);
        assert_eq!(leader.tick(true, false), Action::Nothing);
        for _ in 0..100 {
            leader.answered = leader.now;
            assert_eq!(leader.tick(true, false), Action::Nothing);
        }
    }

    #[test]
    fn leader_that_handed_over_is_unmuted_only_now_and_then() {
        let mut leader = Leader::elected();
        let mut silent = 0;
        for _ in 0..200 {
            leader.now += TICK;
            leader.answered = leader.now;
            let seen = TickState {
                now: leader.now,
                leads: Some(1),
                age: Duration::ZERO,
                handed_over: true,
                answered: true,
            };
            silent += u32::from(leader.check_quorum.tick(&leader.limits, seen) == Action::Mute);
        }
        assert!((5..=15).contains(&silent), "{silent}");
    }
}
