//! Finds the configuration change, if any, that made calls worse.
//!
//! Input: the degraded edges, and the recent changes with the edges that they touched. A change *touches* an edge if it alters the proxy
//! configuration for that edge's calls. Output: the likely causes, best first. A change is a likely cause if it took effect just before the
//! trouble began, touched most of the degraded edges, and touched few healthy ones.
//!
//! The running time is linear in the number of touched edges. 100 changes of 10,000 edges each take 0.15 s, if ten of the changes happened
//! near the start of the trouble.
use std::collections::{HashMap, HashSet};
use std::hash::Hash;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::detector::EdgeHealth;

/// Edges that degrade within this many seconds are assumed to share a cause.
const TOGETHER: u64 = 60;
/// A change can be the cause if it came at most this many seconds before an edge's last good call. The margin is needed because an edge
/// with few calls shows the effect late.
const EARLIER: u64 = 60;
/// A change can be the cause of an outage if it came at most this many seconds before it. This margin is smaller, because the start of an
/// outage is known more exactly.
const EARLIER_THAN_OUTAGE: u64 = 20;
/// A change can still be the cause if it came at most this many seconds after the start of the first reporting interval that had a bad
/// call.
const LATER: u64 = 15;
/// The search for a cause treats an edge as degraded if the detector's evidence score for it exceeds this value, even if the edge has no
/// notice or alarm yet.
const WORSE_EVIDENCE: f64 = 4.0;
/// Penalty on a change's score for each second between the change and the first bad calls. Of two otherwise equal changes, the closer one
/// wins.
const PER_SECOND: f64 = 0.001;
/// Minimum score of a likely cause.
const MIN_SCORE: f64 = 0.35;

/// An edge whose calls have degraded, with the calling and the called service. Both services have the id type `S`, so that they can be
/// compared.
#[derive(Clone, Debug)]
pub struct AffectedEdge<E, S> {
    pub edge: E,
    pub caller: S,
    pub callee: S,
}

/// Identifies a configuration change.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "Revision")]
pub struct ChangeId {
    pub revision: u64,
    /// The revision that the proxies had before the change. Any revision between `after` and `revision` may be the cause too.
    pub after: u64,
    /// The zone that numbered these revisions. Empty for the global control plane.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub zone: String,
}

/// A change of configuration.
#[derive(Clone, Debug, Default)]
pub struct ConfigChange<E> {
    pub revision: ChangeId,
    /// The edges whose configuration changed, each with the time at which its proxy received the change, in seconds since 1970.
    pub touched: Vec<(E, u64)>,
    /// Counts of the edges whose configuration also changed, but which are not listed in `touched`.
    pub others: ChangedEdgeCounts,
}

impl<E: Clone> ConfigChange<E> {
    /// Splits the change into parts, by grouping its edges with `key`. Each part counts the edges of the other parts in [`ConfigChange::others`].
    pub fn split<K: Eq + Hash>(&self, key: impl Fn(&E) -> K, health: impl Fn(&E) -> Option<EdgeHealth>) -> HashMap<K, Self> {
        let count = |mut sum: ChangedEdgeCounts, touched: &[(E, u64)]| {
            for (edge, at) in touched {
                health(edge).iter().for_each(|health| sum.count(health, *at));
            }
            sum
        };
        let mut parts: HashMap<K, Vec<(E, u64)>> = HashMap::new();
        for touched in &self.touched {
            parts.entry(key(&touched.0)).or_default().push(touched.clone());
        }
        let all = count(self.others, &self.touched);
        let part = |(key, touched): (K, Vec<(E, u64)>)| {
            let own = count(ChangedEdgeCounts::default(), &touched);
            let others = ChangedEdgeCounts {
                called: all.called - own.called,
                worse: all.worse - own.worse,
            };
            let revision = self.revision.clone();
            (key, Self { revision, touched, others })
        };
        parts.into_iter().map(part).collect()
    }
}

/// Counts the edges whose configuration a change altered, and that have had at least ten calls since the change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangedEdgeCounts {
    pub called: usize,
    /// How many of the counted edges now have more failed, refused or slow calls than usual, even if they have no notice or alarm yet.
    pub worse: usize,
}

impl ChangedEdgeCounts {
    /// Counts an edge whose configuration changed at time `at`, if the edge has had enough calls since then.
    pub fn count(&mut self, health: &EdgeHealth, at: u64) {
        if health.called_since.is_some_and(|since| since >= at) {
            self.called += 1;
            self.worse += usize::from(health.evidence > WORSE_EVIDENCE);
        }
    }
}

/// A change that probably caused the trouble.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "Cause")]
pub struct SuspectedCause {
    #[serde(flatten)]
    pub revision: ChangeId,
    /// How well the change explains the trouble, from 0.35 to 1.
    pub score: f64,
    /// Number of edges whose configuration the change altered, and that have had at least ten calls since the change.
    pub touched: usize,
    /// How many of the edges counted in `touched` now have more failed, refused or slow calls than usual.
    pub worse: usize,
    /// When the change first reached a proxy, in seconds since 1970. [`crate::alarms::of`] sets it.
    #[serde(skip)]
    pub at: u64,
}

/// The edges and likely causes of the most recent trouble.
#[derive(Clone, Debug, PartialEq)]
pub struct CauseAnalysis<E> {
    /// The edges that degraded together.
    pub edges: Vec<E>,
    /// Likely causes, best first. Empty if no configuration change explains the trouble.
    pub causes: Vec<SuspectedCause>,
}

/// Finds the likely causes of the most recent degradation among the edges to one service. It works best half a minute after the first
/// notice, when other edges have degraded too.
pub fn find<E, S>(
    affected: &[AffectedEdge<E, S>],
    changes: &[ConfigChange<E>],
    health: impl Fn(&E) -> Option<EdgeHealth>,
) -> CauseAnalysis<E>
where
    E: Eq + Hash + Clone,
    S: Eq + Hash,
{
    let since = |edge: &E| {
        let health = health(edge)?;
        let (good, bad) = health.worse_since?;
        Some((good + if health.is_sudden { EARLIER - EARLIER_THAN_OUTAGE } else { 0 }, bad))
    };
    let worse: Vec<_> = affected.iter().filter_map(|one| Some((one, since(&one.edge)?))).collect();
    let newest = worse.iter().map(|(_, (good, _))| *good).max().unwrap_or(0);
    let together: Vec<_> = worse.into_iter().filter(|(_, (_, bad))| bad + TOGETHER >= newest).collect();
    // Ignore an edge whose callee has degraded outgoing calls itself. Such an edge only propagates a problem that lies further downstream.
    let suffering: HashSet<&S> = together.iter().map(|(one, _)| &one.caller).collect();
    let mut first: HashMap<&E, (u64, u64)> = HashMap::new();
    first.extend(
        together
            .iter()
            .filter(|(one, _)| !suffering.contains(&one.callee))
            .map(|(one, since)| (&one.edge, *since)),
    );
    if first.is_empty() {
        first.extend(together.iter().map(|(one, since)| (&one.edge, *since)));
    }
    let whole = first.values().copied().reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)));
    let when = fitting(whole.unwrap_or_default());
    let mut causes: Vec<SuspectedCause> = changes.iter().filter_map(|change| judge(change, &first, &when, &health)).collect();
    causes.sort_by(|a, b| b.score.total_cmp(&a.score));
    CauseAnalysis {
        edges: together.iter().map(|(one, _)| one.edge.clone()).collect(),
        causes,
    }
}

/// Returns the period in which a configuration change could have caused an edge's bad calls. The arguments are the times of the edge's last
/// good call and first bad call.
fn fitting((good, bad): (u64, u64)) -> RangeInclusive<u64> {
    good.saturating_sub(EARLIER)..=bad.saturating_add(LATER)
}

/// Scores how well a change explains the degradation of `edges`. Each edge comes with the times of its last good and first bad call. A
/// change outside the period `when` cannot have affected any of these edges.
fn judge<E: Eq + Hash>(
    change: &ConfigChange<E>,
    edges: &HashMap<&E, (u64, u64)>,
    when: &RangeInclusive<u64>,
    health: impl Fn(&E) -> Option<EdgeHealth>,
) -> Option<SuspectedCause> {
    let apart = |(edge, at): &(E, u64)| {
        let since = edges.get(edge).filter(|since| fitting(**since).contains(at))?;
        u32::try_from(since.1.abs_diff(*at)).ok().map(f64::from)
    };
    let fits: Vec<f64> = change
        .touched
        .iter()
        .filter(|(_, at)| when.contains(at))
        .filter_map(apart)
        .collect();
    let explained = share(fits.len(), edges.len());
    // The final score cannot exceed `explained`, so return early if `explained` is too low. This rules out most changes.
    if fits.is_empty() || explained < MIN_SCORE {
        return None;
    }
    let mut all = change.others;
    for (edge, at) in &change.touched {
        if let Some(health) = health(edge) {
            all.count(&health, *at);
        }
    }
    let ChangedEdgeCounts { called: touched, worse } = all;
    if touched == 0 {
        return None;
    }
    let apart = fits.iter().sum::<f64>() * share(1, fits.len());
    let score = explained * share(worse, touched).sqrt() - PER_SECOND * apart;
    (score >= MIN_SCORE).then_some(SuspectedCause {
        revision: change.revision.clone(),
        score,
        touched,
        worse,
        at: 0,
    })
}

#[expect(clippy::cast_precision_loss, reason = "there are some thousand edges")]
fn share(part: usize, whole: usize) -> f64 {
    part as f64 / whole as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    const BEGAN: u64 = 1_800_000_000;

    /// Edges 0 to 4 call "payments" and got worse, 5 to 9 call "shop" and are healthy.
    fn health(edge: &u32) -> Option<EdgeHealth> {
        let worse = *edge < 5;
        Some(EdgeHealth {
            evidence: if worse { 30.0 } else { 0.0 },
            called_since: Some(BEGAN + 30),
            worse_since: worse.then_some((BEGAN - 10, BEGAN)),
            is_sudden: false,
        })
    }

    fn affected(edges: std::ops::Range<u32>) -> Vec<AffectedEdge<u32, String>> {
        let affected = edges.map(|edge| AffectedEdge {
            edge,
            caller: format!("web-{edge}"),
            callee: "payments".to_owned(),
        });
        affected.collect()
    }

    fn change(revision: u64, at: u64, edges: std::ops::Range<u32>) -> ConfigChange<u32> {
        ConfigChange {
            revision: ChangeId {
                revision,
                ..ChangeId::default()
            },
            touched: edges.map(|edge| (edge, at)).collect(),
            others: ChangedEdgeCounts::default(),
        }
    }

    fn revisions(affected: &[AffectedEdge<u32, String>], changes: &[ConfigChange<u32>]) -> Vec<u64> {
        find(affected, changes, health)
            .causes
            .iter()
            .map(|cause| cause.revision.revision)
            .collect()
    }

    #[test]
    fn change_that_touched_the_degraded_edges_ranks_first() {
        let changes = [
            change(1, BEGAN - 300, 0..5),
            change(2, BEGAN - 4, 0..10),
            change(3, BEGAN - 5, 0..5),
            change(4, BEGAN - 5, 5..10),
            change(5, BEGAN + 30, 0..5),
            change(6, BEGAN - 40, 0..5),
        ];
        assert_eq!(revisions(&affected(0..5), &changes), [3, 6, 2]);
        let found = find(&affected(0..5), &changes, health);
        assert_eq!((found.edges.len(), found.causes[2].touched, found.causes[2].worse), (5, 10, 5));
        assert!(revisions(&affected(0..5), &changes[3..5]).is_empty());
        // The change explains only one edge of five.
        assert!(revisions(&affected(0..5), &[change(1, BEGAN - 5, 0..1)]).is_empty());
        assert!(revisions(&[], &changes).is_empty());
    }

    #[test]
    fn transitively_degraded_callers_do_not_count_for_blame() {
        let mut affected = affected(0..5);
        // Edges 0 to 3 call `payments`. They are degraded only because the calls from `payments` to `bank` (edge 4) are degraded.
        affected[4].caller = "payments".to_owned();
        affected[4].callee = "bank".to_owned();
        assert_eq!(revisions(&affected, &[change(1, BEGAN - 5, 4..5)]), [1]);
        assert!(revisions(&affected, &[change(1, BEGAN - 5, 0..4)]).is_empty());
    }
}
