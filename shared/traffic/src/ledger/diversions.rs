//! Lists the edges whose callers avoid an instance.
use std::ops::RangeInclusive;

use super::{STEP, TrafficCounters};
use crate::edge::TrafficEdge;
use crate::findings::DivertingEdge;

/// An edge is listed for this many seconds after its last diverted call. A busy proxy reports only every 30 s.
const LISTED_SECONDS: u64 = 60;
/// Maximum number of listed edges. Those with the most diverted calls are kept.
const MAX_LISTED: usize = 200;

/// Returns the times of the first and the last report of a diversion, after a further report at `now`.
pub(super) fn extend(earlier: Option<RangeInclusive<u64>>, now: u64) -> RangeInclusive<u64> {
    let lasting = earlier.filter(|times| times.end() + LISTED_SECONDS > now);
    lasting.map_or(now, |times| *times.start())..=now
}

impl TrafficCounters {
    /// Returns the `wanted` edges that have had diverted calls in the last minute.
    pub fn diverting(&self, now: u64, wanted: impl Fn(&TrafficEdge) -> bool) -> Vec<DivertingEdge> {
        let edges = self.edges.iter().filter_map(|(edge, series)| {
            let times = series.diverted.as_ref().filter(|times| times.end() + LISTED_SECONDS > now)?;
            let seconds = (now.saturating_sub(*times.start()) + STEP).min(LISTED_SECONDS + STEP);
            wanted(edge).then(|| DivertingEdge {
                edge: TrafficEdge::clone(edge),
                since: *times.start(),
                counts: series.sum(now.saturating_sub(seconds)..u64::MAX),
                seconds,
            })
        });
        let mut edges = Vec::from_iter(edges);
        edges.sort_by_cached_key(|one| (std::cmp::Reverse(one.counts.all_diverted().total()), one.edge.clone()));
        edges.truncate(MAX_LISTED);
        edges
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{NOW, report, take};
    use super::*;
    use crate::diverted::{AvoidanceCause, DivertedCalls};

    #[test]
    fn diverting_edge_keeps_its_start_and_ends_a_minute_after_its_last_diverted_call() {
        let mut ledger = TrafficCounters::default();
        for (number, second, diverted) in [(1, 0, 0), (2, 11, 3), (3, 41, 3), (4, 70, 0)] {
            let mut report = report("web-1", number, 10);
            let calls = DivertedCalls::new(AvoidanceCause::Slow, diverted);
            report.clusters[0].counts.add_diverted("192.0.2.1:80", calls);
            take(&mut ledger, NOW + second, &report);
        }
        let at = |second| {
            let first = ledger.diverting(NOW + second, |_| true).pop();
            first.map(|one| (one.since - NOW, one.counts.all_diverted().slow, one.counts.requests))
        };
        assert_eq!([70, 100, 101].map(at), [Some((11, 6, 30)), Some((11, 3, 20)), None]);
    }
}
