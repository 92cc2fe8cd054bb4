//! The calls of a mesh during one period, as its zones report them.

use std::collections::{BTreeMap, BTreeSet};

use ursa_model::Timestamp;
use ursa_questions::question::{DiagnosticQueryHandler, ZoneTrafficFuture};
use ursa_state::ResourceCatalog;
use ursa_traffic::{
    CallCounts, TrafficEdge, TrafficQuery, TrafficWindow,
    ledger::{RECENT_SECONDS, TrafficReportCoverage},
    picture::MissingZone,
};

use crate::{ActiveRollout, RolloutScope};

/// Length of the baseline before a wave, in seconds, if the zones still have that period in memory.
const BASELINE: u64 = 90;
/// Seconds after which the zones that have not sent a baseline are asked again.
const BASELINE_AGAIN: u64 = 30;
/// Minimum number of calls in a baseline.
pub(crate) const MIN_BASELINE_CALLS: u64 = 10;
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
pub struct TrafficSample {
    pub(crate) edges: BTreeMap<TrafficEdge, CallCounts>,
    /// The length in seconds of the period that each zone has reported. A zone counts the calls that its own proxies make.
    pub(crate) seconds: BTreeMap<String, u64>,
    pub(crate) missing: Vec<MissingZone>,
    /// The edges that have open connections.
    pub(crate) open: BTreeSet<TrafficEdge>,
    /// How much of the period the callers have reported.
    pub(crate) reported: BTreeMap<TrafficEdge, TrafficReportCoverage>,
    /// The failed TLS handshakes at each port. Kuma's sidecars do not count them.
    pub(crate) failed_handshakes: BTreeMap<TrafficEdge, u64>,
}

/// The earlier calls with which a wave's calls are compared.
#[derive(Clone, Debug, Default)]
pub struct WaveBaseline {
    /// The calls before the wave.
    pub(crate) wave: TrafficSample,
    /// The calls of the last seconds before the wave.
    pub(crate) last_seconds: TrafficSample,
    /// The calls before the first wave.
    pub(crate) start: TrafficSample,
    /// The proxies and calls that already had the rollout's changes in the previous wave.
    earlier: RolloutScope,
    asked: Option<Timestamp>,
}

impl WaveBaseline {
    /// Fetches the calls before a step that `began` then, unless they are complete or were requested lately. Returns whether it asked.
    pub(crate) async fn fetch(&mut self, statistics: Statistics<'_>, began: Timestamp, now: Timestamp) -> bool {
        let is_recent = |asked| self.wave.missing.is_empty() || seconds(asked, now) < BASELINE_AGAIN;
        if self.asked.is_some_and(is_recent) {
            return false;
        }
        self.asked = Some(now);
        self.wave.add(statistics.before(began, now).await);
        true
    }

    /// Returns the initial baseline for the next wave of the same rollout. Only `start`, the calls before the first wave, is kept.
    pub(crate) fn next_wave(self) -> Self {
        Self {
            start: self.start,
            ..Self::default()
        }
    }

    /// Queries the zones, and adds the counts that the baseline still lacks.
    pub(crate) async fn complete(
        &mut self,
        rollout: &ActiveRollout,
        catalog: &ResourceCatalog,
        zones: &dyn DiagnosticQueryHandler,
        now: Timestamp,
    ) {
        let (statistics, began) = (Statistics::of(rollout, zones), rollout.status.wave_started());
        if !self.fetch(statistics, began, now).await {
            return;
        }
        let ago = seconds(began, now) + 1;
        if ago + LAST_SECONDS <= RECENT_SECONDS {
            self.last_seconds.add(statistics.ask(LAST_SECONDS, Some(ago), true).await);
        }
        if rollout.status.wave <= 1 {
            return self.start.clone_from(&self.wave);
        }
        self.earlier = RolloutScope::in_wave(rollout, rollout.status.wave - 1, catalog);
        self.earlier.follow(&self.wave);
        if self.start.seconds.is_empty() || !self.start.missing.is_empty() {
            self.start.add(statistics.before(rollout.resource.created, now).await);
        }
    }

    /// Returns the call counts of `edge` from before any proxy on that edge got the rollout's changes. Later counts would hide the harm
    /// that an earlier wave has done.
    pub(crate) fn of(&self, edge: &TrafficEdge) -> Option<&CallCounts> {
        let at_start = self.start.edges.get(edge).filter(|_| self.earlier.has_changes(edge));
        at_start.or_else(|| self.wave.edges.get(edge))
    }

    /// Whether the caller of `edge` used a pool before the wave: TCP connections that stayed open and worked, with too few new ones to
    /// compare with. The last seconds count on their own, because an outage before them has made the pool connect again and again.
    pub(crate) fn had_pool(&self, edge: &TrafficEdge) -> bool {
        [(&self.wave, MIN_BASELINE_CALLS), (&self.last_seconds, 1)]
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

/// The source of samples: the zones' statistics of one mesh, or of all meshes.
#[derive(Clone, Copy)]
pub(crate) struct Statistics<'a> {
    pub(crate) zones: &'a dyn DiagnosticQueryHandler,
    pub(crate) mesh: Option<&'a str>,
}

impl<'a> Statistics<'a> {
    pub(crate) fn of(rollout: &'a ActiveRollout, zones: &'a dyn DiagnosticQueryHandler) -> Self {
        let mesh = Some(rollout.resource.mesh());
        Self { zones, mesh }
    }

    fn ask(self, window: u64, ago: Option<u64>, exact: bool) -> ZoneTrafficFuture {
        self.zones.traffic(TrafficQuery {
            mesh: self.mesh.map(str::to_owned),
            window,
            ago,
            exact,
            ..TrafficQuery::default()
        })
    }

    /// Asks for the calls of the baseline period that ends at `time`.
    fn before(self, time: Timestamp, now: Timestamp) -> ZoneTrafficFuture {
        // Add one second, so that rounding cannot include a later call.
        let ago = seconds(time, now) + 1;
        let window = match RECENT_SECONDS.saturating_sub(ago) {
            ..SHORTEST_BASELINE => SAVED_BASELINE,
            in_memory => in_memory.min(BASELINE),
        };
        self.ask(window, Some(ago), true)
    }

    /// The calls that were reported in the last `window` seconds.
    pub(crate) async fn last(self, window: u64) -> TrafficSample {
        let mut sample = TrafficSample::default();
        sample.add(self.ask(window.max(1), None, false).await);
        sample
    }

    /// The calls that were made since a time, limited to the last two minutes.
    pub(crate) async fn since(self, time: Timestamp, now: Timestamp) -> TrafficSample {
        let (mut sample, window) = (TrafficSample::default(), seconds(time, now).min(RECENT_SECONDS));
        if window > 0 {
            sample.add(self.ask(window, None, true).await);
        }
        sample
    }

    /// The calls of a step that is `age` seconds old, in at most `longest` seconds. Returns `None` if [`Self::since`] covers as much.
    pub(crate) async fn whole(self, age: u64, longest: u64) -> Option<TrafficSample> {
        // Older statistics have a resolution of one minute. Shorten the window by one minute to exclude calls from before the step.
        let window = Some(age.saturating_sub(60).min(longest)).filter(|window| *window > RECENT_SECONDS)?;
        Some(self.last(window).await)
    }
}

/// Whole seconds from one time to a later one.
pub(crate) fn seconds(from: Timestamp, to: Timestamp) -> u64 {
    to.0.saturating_sub(from.0) / 1000
}

impl TrafficSample {
    /// Adds the zones' responses to the sample. Skips zones that the sample already contains.
    pub fn add(&mut self, answers: Vec<Result<TrafficWindow, MissingZone>>) {
        self.missing.clear();
        for answer in answers {
            match answer {
                Ok(window) if !self.seconds.contains_key(&window.zone) => {
                    self.seconds.insert(window.zone, window.seconds);
                    let open = window.flows.iter().filter(|flow| flow.open > 0);
                    self.open.extend(open.map(|flow| flow.edge.clone()));
                    let reported = window.flows.iter().filter_map(|flow| Some((flow.edge.clone(), flow.reported?)));
                    self.reported.extend(reported);
                    self.failed_handshakes.extend(window.failed_handshakes);
                    let used = window.flows.into_iter().filter(|flow| flow.open > 0 || !flow.counts.is_empty());
                    self.edges.extend(used.map(|flow| (flow.edge, flow.counts)));
                }
                Err(missing) if !self.seconds.contains_key(&missing.zone) => self.missing.push(missing),
                _ => {}
            }
        }
    }

    /// Returns a message if a needed zone gave no statistics.
    pub(crate) fn missing_zone(&self, is_needed: impl Fn(&str) -> bool) -> Option<String> {
        let MissingZone { zone, reason, .. } = self.missing.iter().find(|missing| is_needed(&missing.zone))?;
        Some(format!("zone {zone} reported no traffic statistics: {reason}"))
    }

    /// Returns a message if the caller of a wanted edge has not reported a bake time yet, which ended `overdue` seconds ago. Its reports
    /// must reach that end, and cover `least` seconds or a minute.
    pub(crate) fn unreported(&self, overdue: u64, least: u64, is_wanted: impl Fn(&TrafficEdge) -> bool) -> Option<String> {
        let is_short = |reported: &TrafficReportCoverage| reported.late > overdue || reported.seconds < least.min(RECENT_SECONDS / 2);
        let short = self
            .reported
            .iter()
            .filter(|(edge, reported)| is_short(reported) && is_wanted(edge));
        let (TrafficEdge { from, .. }, TrafficReportCoverage { late, .. }) = short.max_by_key(|(_, reported)| reported.late)?;
        Some(format!(
            "a proxy of {from} in {} has not reported the calls of the bake time; its last report came {late} s ago",
            from.zone
        ))
    }

    /// The seconds at the end of the period that some caller of a wanted edge has not reported yet.
    pub(crate) fn late(&self, is_wanted: impl Fn(&TrafficEdge) -> bool) -> u64 {
        let wanted = self.reported.iter().filter(|(edge, _)| is_wanted(edge));
        wanted.map(|(_, reported)| reported.late).max().unwrap_or(0)
    }

    /// Sums the counts of the edges that `is_wanted` accepts.
    pub(crate) fn sum(&self, is_wanted: impl Fn(&TrafficEdge) -> bool) -> CallCounts {
        let mut sum = CallCounts::default();
        self.edges
            .iter()
            .filter(|(edge, _)| is_wanted(edge))
            .for_each(|(_, counts)| sum.add_calls(counts));
        sum
    }
}
