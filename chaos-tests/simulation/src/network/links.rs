//! The link faults that are active, per direction. A fault removes only its own effects. If several affect the same direction, the worst
//! value of each kind applies. A direction without faults behaves as at the start of the run.
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

/// How messages travel in one direction of a link.
#[derive(Clone, Debug, PartialEq)]
pub struct SimulatedLink {
    /// No message gets through.
    pub cut: bool,
    pub delay: Range<Duration>,
    /// Share of messages that are lost.
    pub loss: f64,
    /// Share of messages that arrive twice.
    pub twice: f64,
}

/// Effect of one fault on one direction. Default: none.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct LinkFault {
    pub cut: bool,
    /// The maximum delay of a message. A value below the normal delay has no effect.
    pub delay: Duration,
    /// Fixed latency that is added to the random delay of every message.
    pub distance: Duration,
    pub loss: f64,
    pub twice: f64,
}

impl LinkFault {
    /// No message gets through.
    pub fn cut() -> Self {
        Self {
            cut: true,
            ..Self::default()
        }
    }
}

/// All active link faults.
#[derive(Debug)]
pub(super) struct Links {
    usual: SimulatedLink,
    /// The active faults by direction, then by fault number. No inner map is empty.
    put: BTreeMap<(u64, u64), BTreeMap<u64, LinkFault>>,
    last: u64,
}

impl Links {
    pub(super) fn new(usual: SimulatedLink) -> Self {
        Self {
            usual,
            put: BTreeMap::new(),
            last: 0,
        }
    }

    /// Adds a fault to the one-way links in `ways`. Returns the fault's number, which `take_away` needs to remove it.
    pub(super) fn put(&mut self, ways: &[(u64, u64)], fault: LinkFault) -> u64 {
        self.last += 1;
        for way in ways {
            self.put.entry(*way).or_default().insert(self.last, fault);
        }
        self.last
    }

    pub(super) fn take_away(&mut self, number: u64) {
        self.put.retain(|_, burdens| {
            burdens.remove(&number);
            !burdens.is_empty()
        });
    }

    /// The current behaviour of one direction.
    pub(super) fn now(&self, from: u64, to: u64) -> SimulatedLink {
        let (mut link, mut distance) = (self.usual.clone(), Duration::ZERO);
        for fault in self.put.get(&(from, to)).into_iter().flat_map(BTreeMap::values) {
            link.cut |= fault.cut;
            link.loss = link.loss.max(fault.loss);
            link.twice = link.twice.max(fault.twice);
            distance = distance.max(fault.distance);
            link.delay.end = link.delay.end.max(fault.delay);
        }
        link.delay = link.delay.start + distance..link.delay.end + distance;
        link
    }

    /// Longest delay of a message without faults.
    pub(super) fn usual_delay(&self) -> Duration {
        self.usual.delay.end
    }

    /// Whether neither direction has a fault.
    pub(super) fn are_usual(&self, a: u64, b: u64) -> bool {
        !self.put.contains_key(&(a, b)) && !self.put.contains_key(&(b, a))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ms;

    fn links() -> Links {
        Links::new(SimulatedLink {
            cut: false,
            delay: ms(1)..ms(3),
            loss: 0.0,
            twice: 0.0,
        })
    }

    #[test]
    fn ending_one_cut_leaves_an_overlapping_cut() {
        let mut links = links();
        let usual = links.now(1, 2);
        let one = links.put(&[(1, 2), (2, 1)], LinkFault::cut());
        let other = links.put(&[(1, 2), (1, 3)], LinkFault::cut());
        links.take_away(one);
        assert!(links.now(1, 2).cut && !links.now(2, 1).cut && links.now(1, 3).cut);
        assert!(!links.are_usual(1, 2) && !links.are_usual(2, 1), "one direction is enough");
        links.take_away(one);
        assert!(links.now(1, 2).cut, "it was taken away already");
        links.take_away(other);
        assert!(links.are_usual(1, 2) && links.are_usual(1, 3));
        assert_eq!(links.now(1, 2), usual);
    }

    #[test]
    fn overlapping_link_faults_combine_to_the_worst_values() {
        let mut links = links();
        let bad = |delay, loss, twice| LinkFault {
            cut: false,
            delay: ms(delay),
            distance: Duration::ZERO,
            loss,
            twice,
        };
        let slow = links.put(&[(1, 2)], bad(90, 0.1, 0.0));
        let lossy = links.put(&[(1, 2)], bad(20, 0.3, 0.2));
        let cut = links.put(&[(1, 2)], LinkFault::cut());
        let now = links.now(1, 2);
        assert_eq!((now.cut, now.delay, now.loss, now.twice), (true, ms(1)..ms(90), 0.3, 0.2));
        links.take_away(cut);
        links.take_away(slow);
        let now = links.now(1, 2);
        assert_eq!((now.cut, now.delay, now.loss, now.twice), (false, ms(1)..ms(20), 0.3, 0.2));
        // A link with an active fault counts as faulty, even if the fault changes nothing.
        links.take_away(lossy);
        links.put(&[(1, 2)], LinkFault::default());
        assert!(!links.are_usual(1, 2));
        assert_eq!(links.now(1, 2).delay, ms(1)..ms(3));
    }
}
