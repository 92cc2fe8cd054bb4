//! The calls of a mesh during one period, as its zones report them.

use std::collections::{BTreeMap, BTreeSet};

use ursa_model::Timestamp;
use ursa_questions::question::Respondent;
use ursa_state::Catalog;
use ursa_traffic::{
    Counts, Edge, Query, Window,
    ledger::{RECENT, Reported},
    picture::Missing,
};

use crate::{Active, Scope};

/// Length of the baseline before a wave, in seconds, if the zones still have that period in memory.
const BASELINE: u64 = 90;
/// Minimum number of calls in a baseline.
pub(crate) const LEAST_BASELINE: u64 = 10;
/// Minimum length in seconds of a baseline (the period before a wave) that is read from the zones' recent in-memory statistics.
const SHORTEST_BASELINE: u64 = 30;
/// A caller that made no calls in this many seconds before a wave is assumed to have finished its work.
const LAST_SECONDS: u64 = 12;
/// Length in seconds of the baseline (the period before a wave) when it is read from the zones' saved per-minute statistics.
const SAVED_BASELINE: u64 = 300;
/// Maximum seconds after a bake time for which a gate waits for reports. A sidecar may report only every 30 s, and its first report of a
/// wave does not count.
pub(crate) const REPORTS_WITHIN: u64 = 90;

/// Call counts per edge for one period, merged from the zones' reports.
#[derive(Clone, Debug, Default)]
pub struct Sample {
    pub(crate) edges: BTreeMap<Edge, Counts>,
    /// The length in seconds of the period that each zone has reported. A zone counts the calls that its own proxies make.
    pub(crate) seconds: BTreeMap<String, u64>,
    pub(crate) missing: Vec<Missing>,
    /// The edges that have open connections.
    pub(crate) open: BTreeSet<Edge>,
    /// How much of the period the callers have reported. Zones of an older version do not say it.
    pub(crate) reported: BTreeMap<Edge, Reported>,
}

/// The earlier calls with which a wave's calls are compared.
#[derive(Clone, Debug, Default)]
pub struct Baseline {
    /// The calls before the wave.
    pub(crate) wave: Sample,
    /// The calls of the last seconds before the wave.
    pub(crate) last_seconds: Sample,
    /// The calls before the first wave.
    pub(crate) start: Sample,
    /// The proxies and calls that already had the rollout's changes in the previous wave.
    earlier: Scope,
}

impl Baseline {
    /// Returns the initial baseline for the next wave of the same rollout. Only `start`, the calls before the first wave, is kept.
    pub(crate) fn next_wave(self) -> Self {
        Self {
            start: self.start,
            ..Self::default()
        }
    }

    /// Queries the zones, and adds the counts that the baseline still lacks.
    pub(crate) async fn complete(&mut self, rollout: &Active, catalog: &Catalog, zones: &dyn Respondent, now: Timestamp) {
        let began = rollout.status.wave_started();
        self.wave.add(zones.traffic(before(rollout, began, now)).await);
        let ago = seconds(began, now) + 1;
        if ago + LAST_SECONDS <= RECENT {
            self.last_seconds.add(zones.traffic(query(rollout, LAST_SECONDS, Some(ago))).await);
        }
        if rollout.status.wave <= 1 {
            return self.start.clone_from(&self.wave);
        }
        self.earlier = Scope::in_wave(rollout, rollout.status.wave - 1, catalog);
        self.earlier.follow(&self.wave);
        if self.start.seconds.is_empty() || !self.start.missing.is_empty() {
            self.start.add(zones.traffic(before(rollout, rollout.resource.created, now)).await);
        }
    }

    /// Returns the call counts of `edge` from before any proxy on that edge got the rollout's changes. Later counts would hide the harm
    /// that an earlier wave has done.
    pub(crate) fn of(&self, edge: &Edge) -> Option<&Counts> {
        let at_start = self.start.edges.get(edge).filter(|_| self.earlier.has_changes(edge));
        at_start.or_else(|| self.wave.edges.get(edge))
    }

    /// Whether the caller of `edge` used a pool before the wave: TCP connections that stayed open and worked, with too few new ones to
    /// compare with. The last seconds count on their own, because an outage before them has made the pool connect again and again.
    pub(crate) fn had_pool(&self, edge: &Edge) -> bool {
        [(&self.wave, LEAST_BASELINE), (&self.last_seconds, 1)]
            .into_iter()
            .any(|(sample, calls)| {
                sample.edges.get(edge).is_some_and(|counts| {
                    let has_worked = counts.connect_failures + counts.no_endpoint == 0;
                    let was_open = sample.open.contains(edge) || counts.received_bytes > 0;
                    counts.requests == 0 && counts.calls() < calls && has_worked && was_open
                })
            })
    }
}

/// Builds the query for the calls in the rollout's mesh during the baseline period that ends at `time`.
fn before(rollout: &Active, time: Timestamp, now: Timestamp) -> Query {
    Query {
        mesh: Some(rollout.resource.mesh().to_owned()),
        ..period_before(time, now)
    }
}

/// Builds the query for the calls in all meshes during the baseline period that ends at `time`.
pub(crate) fn period_before(time: Timestamp, now: Timestamp) -> Query {
    // Add one second, so that rounding cannot include a later call.
    let ago = seconds(time, now) + 1;
    let window = match RECENT.saturating_sub(ago) {
        ..SHORTEST_BASELINE => SAVED_BASELINE,
        in_memory => in_memory.min(BASELINE),
    };
    Query {
        window,
        ago: Some(ago),
        exact: true,
        ..Query::default()
    }
}

/// Whole seconds from one time to a later one.
pub(crate) fn seconds(from: Timestamp, to: Timestamp) -> u64 {
    to.0.saturating_sub(from.0) / 1000
}

impl Sample {
    /// Adds the zones' responses to the sample. Skips zones that the sample already contains.
    pub fn add(&mut self, answers: Vec<Result<Window, Missing>>) {
        self.missing.clear();
        for answer in answers {
            match answer {
                Ok(window) if !self.seconds.contains_key(&window.zone) => {
                    self.seconds.insert(window.zone, window.seconds);
                    let open = window.flows.iter().filter(|flow| flow.open > 0);
                    self.open.extend(open.map(|flow| flow.edge.clone()));
                    let reported = window.flows.iter().filter_map(|flow| Some((flow.edge.clone(), flow.reported?)));
                    self.reported.extend(reported);
                    let used = window.flows.into_iter().filter(|flow| flow.open > 0 || !flow.counts.is_empty());
                    self.edges.extend(used.map(|flow| (flow.edge, flow.counts)));
                }
                Err(missing) if !self.seconds.contains_key(&missing.zone) => self.missing.push(missing),
                _ => {}
            }
        }
    }

    /// The calls that were reported in the last `window` seconds.
    pub(crate) async fn last(window: u64, rollout: &Active, zones: &dyn Respondent) -> Self {
        let mut sample = Self::default();
        sample.add(zones.traffic(query(rollout, window.max(1), None)).await);
        sample
    }

    /// The calls that were made since a time, limited to the last two minutes. Without `mesh`, those of all meshes.
    pub(crate) async fn since(time: Timestamp, mesh: Option<&str>, zones: &dyn Respondent, now: Timestamp) -> Self {
        let mut sample = Self::default();
        let query = Query {
            mesh: mesh.map(str::to_owned),
            window: seconds(time, now).min(RECENT),
            exact: true,
            ..Query::default()
        };
        if query.window > 0 {
            sample.add(zones.traffic(query).await);
        }
        sample
    }

    /// Returns a message if the caller of a wanted edge has not reported a bake time yet, which ended `overdue` seconds ago. Its reports
    /// must reach that end, and cover `least` seconds or a minute.
    pub(crate) fn unreported(&self, overdue: u64, least: u64, is_wanted: impl Fn(&Edge) -> bool) -> Option<String> {
        let is_short = |reported: &Reported| reported.late > overdue || reported.seconds < least.min(RECENT / 2);
        let short = self
            .reported
            .iter()
            .filter(|(edge, reported)| is_short(reported) && is_wanted(edge));
        let (Edge { from, .. }, Reported { late, .. }) = short.max_by_key(|(_, reported)| reported.late)?;
        Some(format!(
            "a proxy of {from} in {} has not reported the calls of the bake time; its last report came {late} s ago",
            from.zone
        ))
    }

    /// The seconds at the end of the period that some caller of a wanted edge has not reported yet.
    pub(crate) fn late(&self, is_wanted: impl Fn(&Edge) -> bool) -> u64 {
        let wanted = self.reported.iter().filter(|(edge, _)| is_wanted(edge));
        wanted.map(|(_, reported)| reported.late).max().unwrap_or(0)
    }

    /// Sums the counts of the edges that `is_wanted` accepts.
    pub(crate) fn sum(&self, is_wanted: impl Fn(&Edge) -> bool) -> Counts {
        let mut sum = Counts::default();
        self.edges
            .iter()
            .filter(|(edge, _)| is_wanted(edge))
            .for_each(|(_, counts)| sum.add_calls(counts));
        sum
    }
}

fn query(rollout: &Active, window: u64, ago: Option<u64>) -> Query {
    Query {
        mesh: Some(rollout.resource.mesh().to_owned()),
        window,
        ago,
        exact: ago.is_some(),
        ..Query::default()
    }
}
