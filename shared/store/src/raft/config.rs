//! Configuration of openraft, derived from [`Timings`], with the reason for each value that is not its default. The options are documented
//! in `openraft::Config`. Measured values are from the pinned version.
use std::time::Duration;

use openraft::{Config, SnapshotPolicy};

/// Least number of heartbeats in the shortest election timeout. One may be lost and one late without causing an election.
const MIN_HEARTBEATS: u32 = 3;
/// Shortest heartbeat period. The thread has other work as well.
const MIN_HEARTBEAT: Duration = Duration::from_millis(10);

/// Time intervals of the group. They must be the same on all nodes.
///
/// A fail-over takes the leader's lease (`election_max`), an election timeout (`election_min..election_max`), a vote and an entry: 0.7 to
/// 0.95 s with the defaults. No node stands for election before the lease has expired, so a pause of half a second (a slow sync, a busy
/// machine) has no effect. A slow disk triggers no election, because heartbeats are sent and answered without waiting for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timings {
    /// Heartbeat period of the leader. Default 80 ms. The leader sends the next heartbeat to a member only after its answer.
    pub heartbeat: Duration,
    /// Shortest time without a leader after which a follower stands for election. Default 240 ms, at least three heartbeats.
    pub election_min: Duration,
    /// Longest such time, and the duration of the leader's lease. Default 450 ms. Two followers rarely stand at the same time, because the
    /// range of 210 ms has many of openraft's ticks. A tie costs one more timeout. A node also waits this long for the answer to a
    /// heartbeat, a vote or a small append.
    pub election_max: Duration,
    /// Whether the three periods above grow with the round trips between the members (`net::round_trips`). Default true.
    pub adaptive: bool,
    /// Entries between two snapshots. Default 20,000: with 1 KiB each that is about 20 MiB of log, which are applied in a second at start.
    /// Up to five times as many if the last snapshot was more than half as long as the log after it.
    pub snapshot_every: u64,
}

impl Default for Timings {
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

impl Timings {
    /// Returns these timings with each invalid value replaced by the nearest valid one.
    pub(crate) fn sane(self) -> Self {
        let heartbeat = self.heartbeat.max(MIN_HEARTBEAT);
        let election_min = self.election_min.max(heartbeat * MIN_HEARTBEATS);
        // The range must not be empty. Otherwise nodes that start together would always stand for election at the same time.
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

/// The configuration of openraft. It is always valid.
pub(crate) fn config(timings: &Timings) -> Config {
    let timings = timings.sane();
    let config = Config {
        cluster_name: "ursa".to_owned(),
        heartbeat_interval: ms(timings.heartbeat),
        election_timeout_min: ms(timings.election_min),
        election_timeout_max: ms(timings.election_max),
        // Without pre-vote, a node that was cut off deposes a healthy leader when it returns: in 24 of 24 measured cases, and in none of 54 with it.
        enable_pre_vote: Some(true),
        // A leader may count an entry as committed when two followers have it, before its own disk has. If it lost that entry in a power
        // loss and continued to lead in the same term, it would write another entry at its index. A new term costs one vote. A group of one
        // takes it at once (see `store`).
        enable_leader_restore: Some(false),
        // Counted from the last byte that was sent (`net::snapshot`). The default of 200 ms suits only tests.
        install_snapshot_timeout: 120_000,
        max_payload_entries: 300,
        // Short and constant. A longer backoff costs up to 1.7 s after a network heals.
        backoff: "100ms 100ms 100ms".to_owned(),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(timings.snapshot_every),
        // Lag up to which a new member counts as caught up.
        replication_lag_threshold: timings.snapshot_every.saturating_mul(2),
        // openraft would purge up to the newest snapshot. The store purges up to the previous one itself (see `background`).
        max_in_snapshot_log_to_keep: u64::MAX,
        purge_batch_size: 1024,
        // Limits the proposals in the core. Further ones wait in their callers, where they have a deadline.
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
        config(&Timings::default());
        for (heartbeat, min, max) in [(0, 0, 0), (1000, 1, 1), (50, 5000, 10), (10_000, 10_000, 10_000)] {
            let timings = Timings {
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
