//! Configuration of openraft, derived from [`RaftTimings`], with the reason for each value that is not its default. The options are documented
//! in `openraft::Config`. Measured values are from openraft 0.10.0-alpha.37.
use std::time::Duration;

use openraft::{Config, SnapshotPolicy};

/// Minimum number of heartbeats in the shortest election timeout. One heartbeat may be lost and one may be late without causing an
/// election.
const MIN_HEARTBEATS: u32 = 3;
/// Minimum heartbeat period. Shorter periods are not reliable, because the thread has other work as well.
const MIN_HEARTBEAT: Duration = Duration::from_millis(10);

/// Time intervals of the group. They must be the same on all nodes.
///
/// A fail-over takes the sum of the leader's lease (`election_max`), an election timeout (`election_min..election_max`), one vote and the
/// commit of one entry. That is 0.7 to 0.95 s with the defaults. No node starts an election before the lease has expired, so a pause of
/// half a second (a slow sync, a busy machine) has no effect. A slow disk triggers no election, because heartbeats and their responses do
/// not wait for the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftTimings {
    /// The leader's heartbeat period. The default is 80 ms. The leader sends a member the next heartbeat only after the member has
    /// responded.
    pub heartbeat: Duration,
    /// The minimum election timeout: how long a follower waits without a leader before it starts an election. The default is 240 ms. It is
    /// at least three heartbeat periods.
    pub election_min: Duration,
    /// The maximum election timeout, which is also the duration of the leader's lease. The default is 450 ms. A node also waits this long
    /// for the response to a heartbeat, a vote or a small append.
    ///
    /// Two followers rarely start an election at the same time, because each draws its timeout from the 210 ms between minimum and
    /// maximum. A split vote costs one more timeout.
    pub election_max: Duration,
    /// Whether `heartbeat`, `election_min` and `election_max` grow with the round-trip times between the members (`net::round_trips`). The
    /// default is true.
    pub adaptive: bool,
    /// Number of log entries between two snapshots. The default is 20,000. At 1 KiB each, that is about 20 MiB of log, which takes a second
    /// to replay at startup. Large snapshots are written less often: the next snapshot is postponed while the last one is larger than half
    /// of the log that was written after it. The interval can grow to at most five times this value.
    pub snapshot_every: u64,
}

impl Default for RaftTimings {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(80),
            election_min: Duration::from_millis(240),
            election_max: Duration::from_millis(450),
            adaptive: true,
            snapshot_every: 20_000,
        }
    }
}

impl RaftTimings {
    /// Returns these timings with each invalid value replaced by the nearest valid one.
    pub(crate) fn sane(self) -> Self {
        let heartbeat = self.heartbeat.max(MIN_HEARTBEAT);
        let election_min = self.election_min.max(heartbeat * MIN_HEARTBEATS);
        // The range must not be empty. Otherwise nodes that start together would always start their elections at the same time.
        let election_max = self.election_max.max(election_min + heartbeat);
        Self {
            heartbeat,
            election_min,
            election_max,
            adaptive: self.adaptive,
            snapshot_every: self.snapshot_every.max(1),
        }
    }

    /// Returns these timings with all periods multiplied by `scale`.
    pub(crate) fn times(self, scale: u32) -> Self {
        Self {
            heartbeat: self.heartbeat * scale,
            election_min: self.election_min * scale,
            election_max: self.election_max * scale,
            ..self
        }
    }
}

fn ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Builds openraft's configuration. Invalid timings are corrected first, so the result is always valid.
pub(crate) fn config(timings: &RaftTimings) -> Config {
    let timings = timings.sane();
    let config = Config {
        cluster_name: "ursa".to_owned(),
        heartbeat_interval: ms(timings.heartbeat),
        election_timeout_min: ms(timings.election_min),
        election_timeout_max: ms(timings.election_max),
        // Without pre-vote, a partitioned node deposes a healthy leader when it reconnects. That happened in 24 of 24 measured cases without
        // pre-vote, and in 0 of 54 with it.
        enable_pre_vote: Some(true),
        // A restarted leader would campaign at once, without a pre-vote, and its higher term would depose the leader that has replaced it.
        // A single-node group starts its election at once (see `store`).
        enable_leader_restore: Some(false),
        // This timeout counts from the last byte that was sent (`net::snapshot`). The default of 200 ms is only suitable for tests.
        install_snapshot_timeout: 120_000,
        max_payload_entries: 300,
        // Keep the backoff short and constant. A longer one delays recovery by up to 1.7 s after a network partition ends.
        backoff: Some("100ms 100ms 100ms".to_owned()),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(timings.snapshot_every),
        // A new member counts as caught up when it lags by at most this many entries.
        replication_lag_threshold: timings.snapshot_every.saturating_mul(2),
        // Disable openraft's own log purging, which would purge up to the newest snapshot. The store purges the log itself, and only up to
        // the second-newest snapshot (see `background`).
        max_in_snapshot_log_to_keep: u64::MAX,
        purge_batch_size: 1024,
        // Limit the number of proposals that are queued in the Raft core. Further proposals wait in the calling task, where they have a
        // deadline.
        api_channel_size: Some(4096),
        ..Config::default()
    };
    config.validate().expect("`sane` leaves nothing to object to")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_timings_give_valid_settings() {
        config(&RaftTimings::default());
        for (heartbeat, min, max) in [(0, 0, 0), (1000, 1, 1), (50, 5000, 10), (10_000, 10_000, 10_000)] {
            let timings = RaftTimings {
                heartbeat: Duration::from_millis(heartbeat),
                election_min: Duration::from_millis(min),
                election_max: Duration::from_millis(max),
                adaptive: true,
                snapshot_every: 0,
            };
            let config = config(&timings);
            assert!(config.election_timeout_min >= 3 * config.heartbeat_interval);
            assert!(config.election_timeout_max > config.election_timeout_min);
        }
    }
}
