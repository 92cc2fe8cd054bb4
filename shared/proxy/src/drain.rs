//! Decides when an Envoy has drained: when it had no connections for the whole quiet period, or when the time limit is reached. This module does no
//! I/O; [`crate::supervisor`] calls it.
//!
//! One sample without connections is not enough. After the drain has begun, other proxies still send requests until they have the new
//! configuration. If Envoy exited between two such requests, the second one would be refused. A connection that opens and closes between
//! two samples is detected through the total connection count.
use std::time::Duration;

use crate::admin::ConnectionCounts;

/// Whether the drain goes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DrainDecision {
    /// Keep draining: a client is connected, or the last one disconnected only recently.
    Wait,
    /// The drain is complete: no client has been connected for the configured quiet period.
    Quiet,
    /// The drain time is over. Connections that are still open will be closed.
    TimeUp,
}

/// Decides from samples of Envoy's connection counters when a drain is complete.
#[derive(Clone, Debug)]
pub struct DrainWatch {
    limit: Duration,
    quiet: Duration,
    /// The time since which no connection has been open, and the total number of connections at that time.
    silent_since: Option<(Duration, u64)>,
}

impl DrainWatch {
    /// Starts to watch a drain that lasts at most `limit`. It ends earlier when nobody has been connected for `quiet`.
    pub fn new(limit: Duration, quiet: Duration) -> Self {
        Self {
            limit,
            quiet,
            silent_since: None,
        }
    }

    /// Evaluates one sample of the connection counters. `elapsed` is the time since the drain began, and never decreases. Pass `None` if Envoy did
    /// not respond, which restarts the quiet period.
    pub fn observe(&mut self, elapsed: Duration, sample: Option<ConnectionCounts>) -> DrainDecision {
        self.silent_since = match (sample, self.silent_since) {
            (Some(ConnectionCounts { active: 0, total, .. }), Some((since, before))) if total == before => Some((since, before)),
            (Some(ConnectionCounts { active: 0, total, .. }), _) => Some((elapsed, total)),
            _ => None,
        };
        match self.silent_since {
            Some((since, _)) if elapsed.saturating_sub(since) >= self.quiet => DrainDecision::Quiet,
            _ if elapsed >= self.limit => DrainDecision::TimeUp,
            _ => DrainDecision::Wait,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const LIMIT: Duration = Duration::from_secs(30);
    const QUIET: Duration = Duration::from_secs(2);

    fn at(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn connections(active: u64, total: u64) -> Option<ConnectionCounts> {
        Some(ConnectionCounts { active, total, idle: 0 })
    }

    #[test]
    fn drain_ends_after_a_quiet_period_without_connections() {
        let mut watch = DrainWatch::new(LIMIT, QUIET);
        assert_eq!(watch.observe(at(0), connections(1, 9)), DrainDecision::Wait);
        assert_eq!(watch.observe(at(100), connections(0, 9)), DrainDecision::Wait);
        assert_eq!(watch.observe(at(2000), connections(0, 9)), DrainDecision::Wait);
        assert_eq!(watch.observe(at(2100), connections(0, 9)), DrainDecision::Quiet);
    }

    #[test]
    fn connection_between_two_samples_restarts_the_quiet_period() {
        let mut watch = DrainWatch::new(LIMIT, QUIET);
        assert_eq!(watch.observe(at(0), connections(0, 9)), DrainDecision::Wait);
        assert_eq!(watch.observe(at(1900), connections(0, 10)), DrainDecision::Wait);
        assert_eq!(watch.observe(at(2100), connections(0, 10)), DrainDecision::Wait);
        assert_eq!(watch.observe(at(3900), connections(0, 10)), DrainDecision::Quiet);
    }

    #[test]
    fn envoy_that_does_not_answer_is_not_quiet() {
        let mut watch = DrainWatch::new(LIMIT, QUIET);
        assert_eq!(watch.observe(at(0), connections(0, 9)), DrainDecision::Wait);
        assert_eq!(watch.observe(at(2500), None), DrainDecision::Wait);
        assert_eq!(watch.observe(LIMIT, None), DrainDecision::TimeUp);
    }

    proptest! {
        #[test]
        fn drain_ends_neither_early_nor_after_its_limit(
            steps in proptest::collection::vec((1_u64..3000, proptest::option::of((0_u64..3, 0_u64..2))), 1..200),
        ) {
            let mut watch = DrainWatch::new(LIMIT, QUIET);
            let (mut now, mut total) = (0, 0);
            let mut busy_at = Some(0_u64); // last time that a client was, or may have been, connected
            for (advance, sample) in steps {
                now += advance;
                let sample = sample.map(|(active, new)| { total += new; (active, new, total) });
                if sample.is_none_or(|(active, new, _)| active > 0 || new > 0) { busy_at = Some(now); }
                match watch.observe(at(now), sample.and_then(|(active, _, total)| connections(active, total))) {
                    DrainDecision::Wait => prop_assert!(at(now) < LIMIT),
                    DrainDecision::Quiet => {
                        prop_assert!(at(now - busy_at.unwrap_or(0)) >= QUIET);
                        return Ok(());
                    }
                    DrainDecision::TimeUp => { prop_assert!(at(now) >= LIMIT); return Ok(()); }
                }
            }
        }
    }
}
