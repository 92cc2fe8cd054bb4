//! Checks the heartbeat and the election timeouts of a cluster, puts them into the store's configuration, and compares them between two nodes.
//!
//! If the values pass [`check`], the store uses them unchanged.

use std::time::Duration;

use ursa_runtime::config::ConfigProblems;
use ursa_store::StoreConfig;

use super::ClusterSettings;

/// Allowed range of the Raft heartbeat interval. A busy machine cannot send heartbeats more often than the minimum. Above the maximum,
/// replacing a lost leader takes so long that it causes an outage.
const HEARTBEAT: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(2));
/// Minimum election timeout, as a number of heartbeat intervals. With three, no election starts if one heartbeat is lost and the next one
/// is late.
const HEARTBEATS: u32 = 3;
/// Maximum election timeout. A fail-over takes up to twice as long, and clients wait for it.
const LONGEST: Duration = Duration::from_secs(10);
/// The minimum timeout of reads and writes, as a multiple of the election timeout. It must outlast a fail-over, which takes two election
/// timeouts, a vote and the commit of one log entry.
const REQUEST_TIMEOUT_IN_ELECTIONS: u32 = 4;

/// A node's heartbeat interval and election timeouts, as it reports them to the other nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Timing {
    pub(crate) heartbeat: Duration,
    pub(crate) election_min: Duration,
    pub(crate) election_max: Duration,
}

impl Timing {
    /// Reads the timings from the store's configuration. They are truncated to milliseconds, as they are on the wire.
    pub(crate) fn of(store: &StoreConfig) -> Self {
        let whole = |time: Duration| Duration::from_millis(u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
        Self {
            heartbeat: whole(store.timings.heartbeat),
            election_min: whole(store.timings.election_min),
            election_max: whole(store.timings.election_max),
        }
    }

    /// Describes how this node's timings differ from a peer's. Returns `None` if they are equal.
    pub(crate) fn differs(&self, theirs: &Self) -> Option<String> {
        let describe = |t: &Self| format!("{:?}, {:?}, {:?}", t.heartbeat, t.election_min, t.election_max);
        (self != theirs).then(|| {
            format!(
                "cluster.heartbeat, election_timeout_min and election_timeout_max are {} there and {} here: give all nodes the same",
                describe(theirs),
                describe(self)
            )
        })
    }
}

/// Validates the heartbeat and election timeouts, and adds each problem with advice.
pub(super) fn check(cluster: &ClusterSettings, problems: &mut ConfigProblems) {
    let ClusterSettings {
        heartbeat,
        election_timeout_min: min,
        election_timeout_max: max,
        ..
    } = cluster;
    problems.check((HEARTBEAT.0..=HEARTBEAT.1).contains(heartbeat), || {
        format!(
            "cluster.heartbeat {heartbeat:?} is not between {:?} and {:?}: leave it out, and it follows the round trips between the nodes",
            HEARTBEAT.0, HEARTBEAT.1
        )
    });
    let least = heartbeat.saturating_mul(HEARTBEATS);
    problems.check(*min >= least, || {
        format!(
            "cluster.election_timeout_min {min:?} is less than {HEARTBEATS} heartbeats, so that a late one would cause an election: \
             set it to {least:?} or more, or cluster.heartbeat to {:?} or less",
            *min / HEARTBEATS
        )
    });
    let least = min.saturating_add(*heartbeat);
    problems.check(*max >= least, || {
        format!(
            "cluster.election_timeout_max {max:?} is not a heartbeat more than cluster.election_timeout_min ({min:?}), so that nodes \
             would stand for election at once: set it to {least:?} or more, better to twice the shortest"
        )
    });
    problems.check(*max <= LONGEST, || {
        format!("cluster.election_timeout_max {max:?} is more than {LONGEST:?}: a fail-over would take twice as long; lower it")
    });
}

/// Whether the heartbeat and both election timeouts have their defaults. Only then does the store adapt them to the round-trip times.
fn has_default_timings(cluster: &ClusterSettings) -> bool {
    let periods = |cluster: &ClusterSettings| (cluster.heartbeat, cluster.election_timeout_min, cluster.election_timeout_max);
    periods(cluster) == periods(&ClusterSettings::default())
}

/// Copies the timings into the store's configuration. Also raises the read and write timeouts so that they outlast a fail-over.
pub(crate) fn apply(cluster: &ClusterSettings, store: &mut StoreConfig) {
    store.timings.heartbeat = cluster.heartbeat;
    store.timings.election_min = cluster.election_timeout_min;
    store.timings.election_max = cluster.election_timeout_max;
    store.timings.adaptive = has_default_timings(cluster);
    let held = cluster.election_timeout_max * REQUEST_TIMEOUT_IN_ELECTIONS;
    store.read_timeout = store.read_timeout.max(held);
    store.propose_timeout = store.propose_timeout.max(held);
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: fn(u64) -> Duration = Duration::from_millis;

    fn with(heartbeat: u64, min: u64, max: u64) -> ClusterSettings {
        ClusterSettings {
            heartbeat: MS(heartbeat),
            election_timeout_min: MS(min),
            election_timeout_max: MS(max),
            ..ClusterSettings::default()
        }
    }

    fn problems(heartbeat: u64, min: u64, max: u64) -> String {
        let mut problems = ConfigProblems::new();
        check(&with(heartbeat, min, max), &mut problems);
        problems.into_result().err().map(|e| e.to_string()).unwrap_or_default()
    }

    #[test]
    fn invalid_timings_are_rejected_with_a_suggested_value() {
        let default = ClusterSettings::default();
        let mut none = ConfigProblems::new();
        check(&default, &mut none);
        assert!(none.into_result().is_ok());
        // Valid timings: those for a round trip of 150 ms, the smallest allowed, and the largest allowed.
        for good in [(320, 960, 1800), (20, 60, 80), (2000, 6000, 10_000)] {
            assert_eq!(problems(good.0, good.1, good.2), "", "{good:?}");
        }
        for (bad, wanted) in [
            ((0, 240, 450), "heartbeat 0ns is not between 20ms and 2s"),
            ((2001, 6003, 9000), "heartbeat 2.001s is not between"),
            ((100, 240, 450), "set it to 300ms or more, or cluster.heartbeat to 80ms or less"),
            ((80, 240, 240), "set it to 320ms or more"),
            ((80, 240, 10_001), "is more than 10s"),
        ] {
            let text = problems(bad.0, bad.1, bad.2);
            assert!(text.contains(wanted), "{bad:?}: {text}");
        }
    }

    #[test]
    fn timings_and_derived_timeouts_reach_the_store_config() {
        let of = |cluster: &ClusterSettings| {
            let mut store = StoreConfig::new("/nowhere", 1);
            apply(cluster, &mut store);
            store
        };
        let defaults = StoreConfig::new("/nowhere", 1);
        let same = of(&ClusterSettings::default());
        assert_eq!(same.timings, defaults.timings, "the defaults are the store's");
        assert_eq!(
            (same.read_timeout, same.propose_timeout),
            (defaults.read_timeout, defaults.propose_timeout)
        );

        let slow = of(&with(700, 2100, 4000));
        let timings = slow.timings;
        assert_eq!(
            (timings.heartbeat, timings.election_min, timings.election_max),
            (MS(700), MS(2100), MS(4000))
        );
        assert!(
            same.timings.adaptive && !timings.adaptive,
            "periods that a user has set do not change"
        );
        assert_eq!(timings.snapshot_every, defaults.timings.snapshot_every);
        assert_eq!((slow.read_timeout, slow.propose_timeout), (MS(16_000), MS(16_000)));
        assert_eq!(Timing::of(&slow).differs(&Timing::of(&slow)), None);
        let text = Timing::of(&slow).differs(&Timing::of(&same)).unwrap();
        assert!(text.contains("are 80ms, 240ms, 450ms there and 700ms, 2.1s, 4s here"), "{text}");
    }
}
