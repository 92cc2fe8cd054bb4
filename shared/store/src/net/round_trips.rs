//! Measures the round-trip times between the members, and computes the factor by which the Raft timings must be scaled. This module reads
//! no clock: the caller passes the current time.
//!
//! Each node reports its longest round trip in every message. So all nodes choose the same scale without a leader, and without an entry in the log.
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

/// Number of consecutive calls from which the round-trip time is estimated. The shortest call counts. This filters out short disturbances,
/// such as a lost packet, a new connection or a paused process.
const SAMPLES: usize = 3;
/// By how much a call may exceed the round-trip time without counting as delayed. The default timings allow a round trip of this length.
const JITTER: Duration = Duration::from_millis(40);
/// How long a measured round-trip time stays valid. After the round-trip times have dropped, the Raft timings also stay scaled up for this
/// long. Members measure the round-trip time at least every 2 s, with `Hello` messages.
const MEMORY: Duration = Duration::from_secs(10);
/// Number of round trips that the leader's lease must cover. The last acknowledged heartbeat is up to two round trips old, and a lost
/// packet adds one more. A follower learns of the acknowledgement another two round trips later.
const ROUND_TRIPS_PER_LEASE: u32 = 5;
/// The fixed part of the minimum leader lease, which is added to the part that depends on the round-trip time. It covers one TCP
/// retransmission: Linux waits at least 200 ms before it resends a lost packet (`TCP_RTO_MIN`).
const RETRANSMISSION: Duration = Duration::from_millis(250);
/// The maximum factor by which the timings are scaled. With the default timings, it is enough for a round trip of 850 ms.
const MAX_SCALE: u32 = 10;

#[derive(Debug, Default)]
struct Member {
    /// Durations of the latest calls to the member.
    samples: VecDeque<Duration>,
    sampled: Option<Instant>,
    /// The longest round trip that the member itself has measured, and when it reported that.
    reported: Option<(Duration, Instant)>,
}

/// The round trips of a group, as one node knows them.
#[derive(Debug, Default)]
pub(crate) struct RoundTrips {
    members: BTreeMap<u64, Member>,
    /// The current factor for the Raft timings, and the last time at which the round-trip times required a factor this high.
    scale: Option<(u32, Instant)>,
}

fn is_recent(at: Instant, now: Instant) -> bool {
    now.saturating_duration_since(at) < MEMORY
}

impl RoundTrips {
    /// Records the duration of a call that `node` answers without waiting for its disk.
    ///
    /// Ignores a call that overlaps the last recorded one, because one short outage delays all open calls.
    pub(crate) fn measured(&mut self, node: u64, took: Duration, now: Instant) {
        let member = self.members.entry(node).or_default();
        if member.sampled.is_some_and(|at| now.saturating_duration_since(at) < took) {
            return;
        }
        member.samples.push_front(took);
        member.samples.truncate(SAMPLES);
        member.sampled = Some(now);
    }

    /// Whether the last recorded call to `node` took clearly longer than an earlier one.
    pub(crate) fn was_delayed(&self, node: u64) -> bool {
        let mut samples = self.members.get(&node).into_iter().flat_map(|member| &member.samples);
        let latest = samples.next().copied().unwrap_or_default();
        samples.any(|earlier| latest > *earlier + JITTER)
    }

    /// Records the longest round trip that `node` has measured.
    pub(crate) fn reported(&mut self, node: u64, longest: Duration, now: Instant) {
        self.members.entry(node).or_default().reported = Some((longest, now));
    }

    pub(crate) fn forget(&mut self, node: u64) {
        self.members.remove(&node);
    }

    /// The round trip between this node and `node`, if it was measured recently.
    pub(crate) fn to(&self, node: u64, now: Instant) -> Option<Duration> {
        let member = self.members.get(&node)?;
        let is_known = member.samples.len() == SAMPLES && is_recent(member.sampled?, now);
        member.samples.iter().min().copied().filter(|_| is_known)
    }

    /// The longest round trip that this node has measured.
    pub(crate) fn own_longest(&self, now: Instant) -> Duration {
        let all = self.members.keys().filter_map(|node| self.to(*node, now));
        all.max().unwrap_or_default()
    }

    /// The longest round trip between any two members.
    pub(crate) fn longest(&self, now: Instant) -> Duration {
        let reports = self.members.values().filter_map(|member| member.reported);
        let recent = reports.filter(|(_, at)| is_recent(*at, now));
        recent.map(|(longest, _)| longest).fold(self.own_longest(now), Duration::max)
    }

    /// Returns the factor by which the Raft timings must be scaled. `lease` is the leader's lease without scaling. The factor rises at
    /// once, but falls only after [`MEMORY`].
    pub(crate) fn scale(&mut self, lease: Duration, now: Instant) -> u32 {
        let needed = lease_for(self.longest(now));
        let needed = (1..MAX_SCALE).find(|scale| lease * *scale >= needed).unwrap_or(MAX_SCALE);
        let kept = self.scale.filter(|(scale, at)| *scale > needed && is_recent(*at, now));
        self.scale.insert(kept.unwrap_or((needed, now))).0
    }
}

/// Returns the shortest lease (`election_max`) that survives a lost packet at this round-trip time.
pub fn lease_for(round_trip: Duration) -> Duration {
    RETRANSMISSION + round_trip.saturating_mul(ROUND_TRIPS_PER_LEASE)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const LEASE: Duration = Duration::from_millis(450);

    /// Records calls that follow each other. The last one ends at `now`.
    fn after(samples: &[u32], now: Instant) -> RoundTrips {
        let mut trips = RoundTrips::default();
        let mut ended = now - samples.iter().sum::<u32>() * MS;
        for took in samples {
            ended += *took * MS;
            trips.measured(2, *took * MS, ended);
        }
        trips
    }

    #[test]
    fn calls_delayed_by_one_outage_count_as_one_sample() {
        let cut = Instant::now();
        let mut trips = after(&[2, 2, 2], cut);
        let healed = cut + 900 * MS;
        for took in [900, 600, 300] {
            trips.measured(2, took * MS, healed);
        }
        assert_eq!(trips.scale(LEASE, healed), 1);
        for calls in [1, 2] {
            trips.measured(2, 300 * MS, healed + calls * 300 * MS);
        }
        assert_eq!(trips.scale(LEASE, healed + 600 * MS), 4, "a lasting delay counts");
    }

    #[test]
    fn call_is_delayed_only_if_an_earlier_one_was_clearly_faster() {
        for (samples, is_delayed) in [
            (&[][..], false),
            (&[900], false),
            (&[2, 2, 42], false),
            (&[280, 290, 300], false),
            (&[2, 900, 2], false),
            (&[2, 2, 43], true),
            (&[2, 900, 900], true),
        ] {
            assert_eq!(after(samples, Instant::now()).was_delayed(2), is_delayed, "{samples:?}");
        }
    }

    #[test]
    fn timeout_scale_follows_latency_and_ignores_single_slow_calls() {
        let now = Instant::now();
        for (samples, scale) in [
            (&[][..], 1),
            (&[900, 900], 1),
            (&[2, 2, 2, 900, 900], 1),
            (&[40, 40, 40], 1),
            (&[80, 80, 80], 2),
            (&[2, 2, 2, 300, 800, 300], 4),
            (&[5000, 5000, 5000], MAX_SCALE),
        ] {
            assert_eq!(after(samples, now).scale(LEASE, now), scale, "{samples:?}");
        }
    }

    #[test]
    fn timeout_scale_decays_late_and_peer_reports_are_not_relayed() {
        let now = Instant::now();
        let mut trips = after(&[2, 2, 2], now);
        trips.reported(2, 300 * MS, now);
        assert_eq!((trips.scale(LEASE, now), trips.own_longest(now)), (4, 2 * MS));
        trips.reported(2, 2 * MS, now);
        assert_eq!(trips.scale(LEASE, now + MEMORY - MS), 4);
        assert_eq!(trips.scale(LEASE, now + MEMORY), 1);
    }

    #[test]
    fn round_trip_of_a_departed_member_expires() {
        let now = Instant::now();
        let mut trips = after(&[300, 300, 300], now);
        trips.reported(2, 300 * MS, now);
        assert_eq!((trips.to(2, now), trips.to(2, now + MEMORY)), (Some(300 * MS), None));
        assert_eq!(trips.scale(LEASE, now + MEMORY), 1);
    }
}
