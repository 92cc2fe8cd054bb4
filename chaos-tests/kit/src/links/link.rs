//! The settings of a link, and the logic that decides whether and when a packet arrives. This module reads no clock: the caller passes in
//! the current time.
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Duration, Instant};

/// The settings of a link between two hosts. They apply to each direction separately. The default has no delay, no loss and no rate limit.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct NetworkLinkProfile {
    round_trip: Duration,
    loss: f64,
    megabits: Option<u32>,
    queue: Duration,
}

impl Default for NetworkLinkProfile {
    fn default() -> Self {
        Self::new(Duration::ZERO)
    }
}

impl NetworkLinkProfile {
    /// Describes a link that delays each packet by half of `round_trip`. Tokio's timers add about a millisecond in each direction.
    pub fn new(round_trip: Duration) -> Self {
        Self {
            round_trip,
            loss: 0.0,
            megabits: None,
            queue: Duration::from_millis(250),
        }
    }

    /// Sets the share of packets that the link loses, from 0 to 1.
    pub fn loss(self, loss: f64) -> Self {
        assert!((0.0..=1.0).contains(&loss), "loss is a share from 0 to 1, not {loss}");
        Self { loss, ..self }
    }

    /// Limits the rate, in Mbit/s. Packets that come faster wait in the link's [queue](NetworkLinkProfile::queue).
    pub fn megabits(self, megabits: u32) -> Self {
        assert!(megabits > 0, "a rate is at least 1 Mbit/s; cut the link to stop all packets");
        let megabits = Some(megabits);
        Self { megabits, ..self }
    }

    /// Sets how long a packet may wait in the queue of a rate-limited link. The link drops a packet that would wait longer. Default: 250
    /// ms.
    pub fn queue(self, queue: Duration) -> Self {
        Self { queue, ..self }
    }
}

/// The state of one direction of a link.
pub(super) struct Path {
    pub(super) link: NetworkLinkProfile,
    pub(super) is_cut: bool,
    /// The time at which the queue becomes empty.
    busy_until: Option<Instant>,
    random: StdRng,
}

impl Path {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            link: NetworkLinkProfile::default(),
            is_cut: false,
            busy_until: None,
            random: StdRng::seed_from_u64(seed),
        }
    }

    /// Takes a packet of `size` bytes. Returns its arrival time, or `None` if the link drops it.
    pub(super) fn admit(&mut self, now: Instant, size: usize) -> Option<Instant> {
        let is_lost = self.random.random::<f64>() < self.link.loss;
        let turn = self.busy_until.map_or(now, |busy_until| busy_until.max(now));
        if self.is_cut || is_lost || turn - now > self.link.queue {
            return None;
        }
        // One Mbit/s is one bit in 1,000 ns.
        let nanos = self.link.megabits.map_or(0, |megabits| size as u64 * 8_000 / u64::from(megabits));
        let sent = turn + Duration::from_nanos(nanos);
        self.busy_until = Some(sent);
        Some(sent + self.link.round_trip / 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn path(seed: u64, link: NetworkLinkProfile) -> Path {
        Path { link, ..Path::new(seed) }
    }

    #[test]
    fn without_a_rate_every_packet_takes_half_the_round_trip() {
        let (mut path, now) = (path(1, NetworkLinkProfile::new(80 * MS)), Instant::now());
        for _ in 0..1000 {
            assert_eq!(path.admit(now, 8000), Some(now + 40 * MS));
        }
    }

    #[test]
    fn packets_wait_for_the_rate_and_a_full_queue_drops_them() {
        // 1,000 bytes take 1 ms at 8 Mbit/s.
        let (mut path, now) = (path(1, NetworkLinkProfile::new(20 * MS).megabits(8).queue(2 * MS)), Instant::now());
        let mut arrival = |sent: u32| path.admit(now + sent * MS, 1000).map(|at| (at - now).as_micros());
        assert_eq!([0; 5].map(&mut arrival), [Some(11_000), Some(12_000), Some(13_000), None, None]);
        assert_eq!([1; 2].map(&mut arrival), [Some(14_000), None], "dropped packets take no room");
        assert_eq!(
            [100; 2].map(&mut arrival),
            [Some(111_000), Some(112_000)],
            "an idle link saves no credit"
        );
    }

    #[test]
    fn seed_decides_which_packets_are_lost() {
        let lost = |seed| {
            let (mut path, now) = (path(seed, NetworkLinkProfile::default().loss(0.02)), Instant::now());
            (0..10_000).filter(|_| path.admit(now, 100).is_none()).collect::<Vec<_>>()
        };
        assert_eq!(lost(1), lost(1));
        assert_ne!(lost(1), lost(2));
        assert!((150..250).contains(&lost(1).len()), "{} of 10,000", lost(1).len());
    }
}
