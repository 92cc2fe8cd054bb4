//! Chooses which address of the global is tried next, and how long to wait first. It is deterministic, except for jitter.
//!
//! A healthy session is never given up for another address. After a failure the next address is tried at once. When all addresses have
//! failed in a row, the waits grow, so that no node is flooded with connections.

use std::time::Duration;

use ursa_runtime::Backoff;

/// Maximum delay before another address is tried. Half of it is jitter, so that the zones of a failed node do not all reach the next node at once.
const SPREAD: Duration = Duration::from_millis(50);
/// Initial and maximum backoff after every address has failed. The maximum is short, so that all zones reconnect within a second or two when the
/// global is back. Refused connections are cheap.
const ALL_FAILED: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(1));

/// Tracks which address of the global to try next, and the backoff after failed connections.
#[derive(Debug)]
pub(super) struct Rotation {
    count: usize,
    at: usize,
    /// Number of failed connection attempts since the last connection that synced successfully.
    failures: usize,
    backoff: Backoff,
}

impl Rotation {
    /// Starts at an address that depends on the zone's name, so that zones with the same configuration spread over the nodes. `count` is at least 1.
    pub(super) fn new(count: usize, zone: &str) -> Self {
        let count = count.max(1);
        // The hash is FNV-1a. Any hash that is stable across restarts would work.
        let hash = zone
            .bytes()
            .fold(0xcbf2_9ce4_8422_2325_u64, |h, b| (h ^ u64::from(b)).wrapping_mul(0x100_0000_01b3));
        Self {
            count,
            at: usize::try_from(hash % count as u64).unwrap_or_default(),
            failures: 0,
            backoff: Backoff::new(ALL_FAILED.0, ALL_FAILED.1),
        }
    }

    /// Index of the address to try.
    pub(super) fn current(&self) -> usize {
        self.at
    }

    /// Returns the number of failed connection attempts since the last connection that synced successfully.
    pub(super) fn failures(&self) -> usize {
        self.failures
    }

    /// Records that the session at [`Rotation::current`] has ended or could not be opened. `healthy` means that it had synced for a while. Moves
    /// on to the next address, and returns the delay before trying it.
    pub(super) fn ended(&mut self, healthy: bool) -> Backoff {
        if healthy {
            self.failures = 0;
            self.backoff.reset();
        }
        self.at = (self.at + 1) % self.count;
        self.failures += 1;
        if self.failures.is_multiple_of(self.count) {
            let wait = self.backoff.clone();
            self.backoff.next_delay();
            wait
        } else {
            Backoff::new(SPREAD, SPREAD)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waits(rotation: &mut Rotation, ends: &[bool]) -> Vec<(usize, bool)> {
        let step = |healthy: &bool| {
            let short = rotation.ended(*healthy).next_delay() <= SPREAD;
            (rotation.current(), short)
        };
        ends.iter().map(step).collect()
    }

    #[test]
    fn failover_to_the_next_address_is_immediate_until_all_have_failed() {
        let mut rotation = Rotation::new(3, "east");
        let first = rotation.current();
        let next = |n: usize| (first + n) % 3;
        // After a healthy session ends, the two other addresses are tried at once. The backoff begins when both have failed too.
        let seen = waits(&mut rotation, &[true, false, false]);
        assert_eq!(seen[0], (next(1), true));
        assert_eq!(seen[1], (next(2), true));
        assert_eq!(seen[2].0, next(3));
        assert_eq!(rotation.failures(), 3);
        let longest = (0..30).map(|_| rotation.ended(false).next_delay()).max().unwrap();
        assert!(
            longest > ALL_FAILED.1 / 2 && longest <= ALL_FAILED.1,
            "waits grow up to the cap: {longest:?}"
        );
        rotation.ended(true);
        assert_eq!(rotation.failures(), 1, "a healthy session makes up for it");
    }

    #[test]
    fn single_address_always_backs_off_between_sessions() {
        let mut rotation = Rotation::new(1, "east");
        let delays: Vec<Duration> = (0..8).map(|_| rotation.ended(false).next_delay()).collect();
        assert!(delays[0] >= ALL_FAILED.0 / 2 && delays[7] >= ALL_FAILED.1 / 2, "{delays:?}");
        assert_eq!(rotation.current(), 0);
    }

    #[test]
    fn zones_spread_over_the_nodes() {
        let starts: std::collections::BTreeSet<usize> = (0..20).map(|n| Rotation::new(3, &format!("zone-{n}")).current()).collect();
        assert_eq!(starts.len(), 3);
    }
}
