//! The traffic of a zone: sums of what its proxies report, per edge and time.
//!
//! Input: [`TrafficReport`]s and the time in seconds since 1970. Output: a [`TrafficWindow`] of the last two minutes, and whole minutes for the [`crate::history`].
//! A minute stays here until it is saved, for at most an hour.
//! Memory: some KiB per edge that had calls in the last hour, and at most [`MAX_EDGES`] edges.
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::counts::CallCounts;
use crate::edge::{CalledServicePort, CallingWorkload, TrafficEdge};
use crate::findings::DegradationReport;
use crate::handshakes::FailedHandshakes;
use crate::intercepted::Interceptions;
use crate::outcome::{INBOUND, PASSTHROUGH};
use crate::outside::DetectedPassthroughProtocol;
use crate::report::{OTHERS, TrafficReport};

mod diversions;
mod exact;
#[cfg(test)]
mod tests;
mod totals;

pub use exact::TrafficReportCoverage;
pub use totals::CumulativeEdgeCounts;

/// Maximum number of edges. The calls of further edges are summed per mesh.
pub const MAX_EDGES: usize = 10_000;
/// Maximum number of edges to single hosts outside of the mesh. They serve only alarms, and no window lists them.
const MAX_HOST_EDGES: usize = 1000;
/// Recent counts are summed over intervals of this many seconds.
const STEP: u64 = 2;
/// The counts that are saved to the history are summed over intervals of this many seconds.
const LONG_STEP: u64 = 60;
/// How long recent steps are kept, in seconds. It is the longest window that the ledger can report.
pub const RECENT_SECONDS: u64 = 120;
/// How long idle edges and unsaved minutes are kept, in seconds.
const KEPT: u64 = 3600;
/// The call rate of a new edge is computed over at least this many seconds, so that a single call does not show as a high rate.
const SHORTEST_AGE: u64 = 10;
/// Maximum SPIFFE ids per edge. A workload has one, or two while its MeshIdentity changes.
pub const MAX_IDENTITIES: usize = 16;
/// A proxy reports at least every 10 s. After this many seconds without a report, its connections stop counting as open.
const SILENT: u64 = 30;

/// An edge's counts for one time interval, which starts at `begin`.
#[derive(Debug)]
pub struct EdgeIntervalCounts {
    pub begin: u64,
    pub counts: CallCounts,
}

/// The recent counts of an edge that has had failed or refused calls, for [`crate::outage`].
#[derive(Clone, Copy, Debug)]
pub struct RecentEdgeCounts<'a> {
    /// The steps of the last two minutes that had calls, oldest first.
    pub steps: &'a VecDeque<EdgeIntervalCounts>,
    /// Counts since the edge's first report.
    pub total: &'a CallCounts,
}

/// The counts of one edge over time, newest last.
#[derive(Debug, Default)]
struct Series {
    /// The times of the edge's first and last report.
    first: u64,
    last: u64,
    /// The time of the last report with any counts.
    last_call: Option<u64>,
    /// The time of the last report with a failed or refused call.
    last_bad: u64,
    /// The times of the first and the last report of the newest diversion of calls.
    diverted: Option<RangeInclusive<u64>>,
    /// Counts since the first report.
    total: CallCounts,
    identities: BTreeSet<String>,
    /// The ServiceAccount of the calling Pods, or an empty text. It is `None` until the edge's first report.
    account: Option<String>,
    /// Counts since the last [`TrafficCounters::drain`].
    new: CallCounts,
    recent: VecDeque<EdgeIntervalCounts>,
    unsaved: VecDeque<EdgeIntervalCounts>,
    timing: exact::Timing,
}

/// The state from a proxy's last report.
#[derive(Debug, Default)]
struct Reporter {
    instance: String,
    number: u64,
    at: u64,
    open: Vec<(Arc<TrafficEdge>, u64)>,
    caller: CallingWorkload,
    /// Set if the report had calls of callers without a sidecar.
    outside: Option<CallingWorkload>,
    /// The next report is expected until this time. It is zero if the proxy has reported that its calls have ended.
    expected_until: u64,
    /// Whether the report has announced another one.
    continues: bool,
}

/// Sums the reports of a zone's proxies per edge, in memory. Answers queries for the last two minutes, and keeps whole minutes until they are saved.
#[derive(Debug, Default)]
pub struct TrafficCounters {
    edges: HashMap<Arc<TrafficEdge>, Series>,
    /// Number of the `edges` that lead to a [`CalledServicePort::host`].
    host_edges: usize,
    reporters: BTreeMap<(String, String), Reporter>,
    pub(crate) intercepted: Interceptions,
    pub failed_handshakes: FailedHandshakes,
}

/// The traffic of a period, as a zone sends it to the global control plane.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TrafficWindow {
    /// The zone whose proxies made the calls.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// End of the period, in seconds since 1970.
    pub until: u64,
    pub seconds: u64,
    pub flows: Vec<EdgeTraffic>,
    /// The sums of all matching edges, by the start of their step. Replaces `flows` if [`crate::TrafficQuery::step`] is set.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub steps: BTreeMap<u64, CallCounts>,
    /// The degraded edges and recent changes. Replaces `flows` if [`crate::TrafficQuery::alarms`] is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub findings: Option<DegradationReport>,
    /// Whether the zone has applied [`crate::TrafficQuery::exact`]. A zone of an older version has not. It counts each call at the time of its
    /// report, and so does the history.
    #[serde(default, rename = "exact", skip_serializing_if = "std::ops::Not::not")]
    pub is_exact: bool,
    /// The number of failed TLS handshakes at each port ([`crate::handshakes`]). Set only for an exact query of the last two minutes.
    #[serde(default, rename = "failedHandshakes", skip_serializing_if = "Vec::is_empty")]
    pub failed_handshakes: Vec<(TrafficEdge, u64)>,
}

/// The traffic of one edge in a [`TrafficWindow`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EdgeTraffic {
    #[serde(flatten)]
    pub edge: TrafficEdge,
    /// Connections that are open now.
    #[serde(default)]
    pub open: u64,
    #[serde(default)]
    pub counts: CallCounts,
    /// The SPIFFE ids that the caller's proxies had.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub identities: BTreeSet<String>,
    /// The number of seconds that the counts cover. Set only if the edge's first call came after the start of the window.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seconds: Option<u64>,
    /// The part of the window that the caller's proxies have reported. Set only in an exact window that ends now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reported: Option<TrafficReportCoverage>,
}

/// The proxy that sends a report, as the control plane knows it.
#[derive(Clone, Debug, Default)]
pub struct ReportingProxy {
    pub caller: CallingWorkload,
    /// The ServiceAccount of a Pod, for metrics.
    pub account: Option<String>,
    /// The SPIFFE id in its certificate.
    pub identity: Option<String>,
    /// Whether the proxy's Envoy counts the [`crate::outcome`] of each call.
    pub has_outcomes: bool,
}

fn record(steps: &mut VecDeque<EdgeIntervalCounts>, length: u64, kept: u64, now: u64, counts: &CallCounts) {
    let begin = now - now % length;
    // If the clock was set back, add to the newest step instead of creating a duplicate.
    match steps.back_mut().filter(|step| step.begin >= begin) {
        Some(step) => step.counts.add(counts),
        None => steps.push_back(EdgeIntervalCounts {
            begin,
            counts: counts.clone(),
        }),
    }
    while steps.front().is_some_and(|step| step.begin + length + kept <= now) {
        steps.pop_front();
    }
}

impl Series {
    fn record(&mut self, now: u64, identity: Option<&String>, counts: &CallCounts) {
        self.last = now;
        if let Some(identity) = identity.filter(|new| !self.identities.contains(*new) && self.identities.len() < MAX_IDENTITIES) {
            self.identities.insert(identity.clone());
        }
        if counts.is_empty() {
            return;
        }
        self.last_call = Some(now);
        if counts.failures() > 0 || counts.refused() > 0 || counts.stalls() > 0 {
            self.last_bad = now;
        }
        if !counts.diverted.is_empty() {
            self.diverted = Some(diversions::extend(self.diverted.take(), now));
        }
        self.total.add(counts);
        self.new.add(counts);
        record(&mut self.recent, STEP, RECENT_SECONDS, now, counts);
        record(&mut self.unsaved, LONG_STEP, KEPT, now, counts);
    }

    fn recent(&self) -> RecentEdgeCounts<'_> {
        RecentEdgeCounts {
            steps: &self.recent,
            total: &self.total,
        }
    }

    /// The sum of the steps that begin within `begins`.
    fn sum(&self, begins: Range<u64>) -> CallCounts {
        let mut sum = CallCounts::default();
        let recent = self.recent.iter().rev().take_while(|step| step.begin >= begins.start);
        for step in recent.filter(|step| step.begin < begins.end) {
            sum.add(&step.counts);
        }
        sum
    }
}

impl TrafficCounters {
    /// Adds a proxy's report. `service` maps an Envoy cluster to its service; unmapped clusters are skipped. Returns `false` for a duplicate report.
    pub fn take(
        &mut self,
        now: u64,
        from: &ReportingProxy,
        report: &TrafficReport,
        service: impl Fn(&str) -> Option<CalledServicePort>,
    ) -> bool {
        let key = (report.mesh.clone(), report.name.clone());
        let last = self.reporters.get(&key);
        if last.is_some_and(|last| last.instance == report.instance && last.number >= report.number) {
            return false;
        }
        let began = exact::period_start(now, report, last);
        self.intercepted.add(now, &report.mesh, &from.caller, report.intercepted);
        let (mut open, mut outside) = (Vec::new(), None);
        for cluster in &report.clusters {
            let to = match cluster.name.as_str() {
                OTHERS => Some(CalledServicePort::others()),
                PASSTHROUGH => Some(CalledServicePort::passthrough()),
                name => service(name),
            };
            let Some(to) = to else { continue };
            let (caller, identity) = match cluster.name.starts_with(INBOUND) {
                true => (outside.insert(CallingWorkload::outside(&from.caller.zone)).clone(), None),
                false => (from.caller.clone(), from.identity.as_ref()),
            };
            let edge_to = |to| TrafficEdge {
                mesh: report.mesh.clone(),
                from: caller.clone(),
                to,
            };
            if to.is_host() {
                self.count_host(now, edge_to(to), &cluster.counts);
                continue;
            }
            // The requests to an HTTP host come as a cluster of their own.
            for host in cluster
                .counts
                .hosts
                .iter()
                .filter(|host| host.protocol != DetectedPassthroughProtocol::Http && !host.is_others())
            {
                self.count_host(now, edge_to(CalledServicePort::host(host.to_string())), &host.into());
            }
            let counts = CallCounts {
                classified: if from.has_outcomes { cluster.counts.calls() } else { 0 },
                ..cluster.counts.clone()
            };
            let (edge, series) = self.count(now, edge_to(to), identity, &counts);
            // The first report of a busy proxy covers more than one step.
            if series.total == counts {
                series.first = series.first.min((now + STEP).saturating_sub(report.seconds));
            }
            series.timing.note(now, began, cluster);
            let account = from.account.as_ref().filter(|_| edge.from == from.caller);
            account
                .map_or("", String::as_str)
                .clone_into(series.account.get_or_insert_default());
            if cluster.open > 0 {
                open.push((edge, cluster.open));
            }
        }
        let reporter = Reporter {
            instance: report.instance.clone(),
            number: report.number,
            at: now,
            open,
            caller: from.caller.clone(),
            outside,
            expected_until: exact::expected_until(now, report),
            continues: report.continues,
        };
        self.reporters.insert(key, reporter);
        true
    }

    fn count_host(&mut self, now: u64, edge: TrafficEdge, counts: &CallCounts) {
        if self.edges.contains_key(&edge) || (self.host_edges < MAX_HOST_EDGES && counts.calls() > counts.failed()) {
            let (_, series) = self.series(now, Arc::new(edge));
            series.record(now, None, counts);
            series.unsaved.clear();
        }
    }

    fn count(&mut self, now: u64, edge: TrafficEdge, identity: Option<&String>, counts: &CallCounts) -> (Arc<TrafficEdge>, &mut Series) {
        let (edge, identity) = match self.edges.len() < MAX_EDGES + self.host_edges || self.edges.contains_key(&edge) {
            true => (edge, identity),
            false => (edge.into_others(), None),
        };
        let (edge, series) = self.series(now, Arc::new(edge));
        series.record(now, identity, counts);
        (edge, series)
    }

    /// Returns the edge's shared key and its series. Creates the series if the edge is new.
    fn series(&mut self, now: u64, edge: Arc<TrafficEdge>) -> (Arc<TrafficEdge>, &mut Series) {
        self.host_edges += usize::from(edge.to.is_host() && !self.edges.contains_key(&edge));
        let entry = self.edges.entry(edge);
        let edge = entry.key().clone();
        let new = || Series {
            first: now,
            last: now,
            ..Series::default()
        };
        (edge, entry.or_insert_with(new))
    }

    /// Registers an edge that had calls before this process started, so that [`TrafficCounters::drain`] includes it.
    pub fn recall(&mut self, now: u64, edge: Arc<TrafficEdge>) {
        if self.edges.len() < MAX_EDGES {
            self.series(now, edge);
        }
    }

    /// Returns the per-minute counts that are not yet saved to the history, each with its start time. Only minutes that start within
    /// `begins` are included. The ledger keeps them until [`TrafficCounters::saved`] is called.
    pub fn unsaved(&self, begins: Range<u64>, wanted: impl Fn(&TrafficEdge) -> bool) -> Vec<(u64, EdgeTraffic)> {
        let mut minutes = Vec::new();
        for (edge, series) in self.edges.iter().filter(|(edge, _)| wanted(edge)) {
            for step in series.unsaved.iter().filter(|step| begins.contains(&step.begin)) {
                let flow = EdgeTraffic {
                    edge: TrafficEdge::clone(edge),
                    counts: step.counts.clone(),
                    identities: series.identities.clone(),
                    ..EdgeTraffic::default()
                };
                minutes.push((step.begin, flow));
            }
        }
        minutes
    }

    /// Drops the minutes that begin before this time.
    pub fn saved(&mut self, before: u64) {
        for series in self.edges.values_mut() {
            series.unsaved.retain(|step| step.begin >= before);
        }
    }

    /// Drops data that is too old for any window. Call it periodically.
    pub fn forget(&mut self, now: u64) {
        self.edges.retain(|_, series| series.last + KEPT > now);
        self.intercepted.forget(now);
        self.failed_handshakes.forget(now.saturating_sub(RECENT_SECONDS));
        self.host_edges = self.edges.keys().filter(|edge| edge.to.is_host()).count();
        self.reporters
            .retain(|_, reporter| reporter.expected_until.max(reporter.at + SILENT) > now);
    }

    /// Returns and resets each edge's counts since the previous call. Supports only one consumer.
    pub fn drain(&mut self) -> Vec<(Arc<TrafficEdge>, CallCounts)> {
        let take = |(edge, series): (&Arc<TrafficEdge>, &mut Series)| (edge.clone(), std::mem::take(&mut series.new));
        self.edges.iter_mut().map(take).collect()
    }

    fn listed(&self) -> impl Iterator<Item = (&Arc<TrafficEdge>, &Series)> {
        self.edges.iter().filter(|(edge, _)| !edge.to.is_host())
    }

    /// Open connections by edge.
    fn open(&self, now: u64) -> HashMap<&TrafficEdge, u64> {
        let mut open: HashMap<&TrafficEdge, u64> = HashMap::new();
        for reporter in self.reporters.values().filter(|reporter| reporter.at + SILENT > now) {
            for (edge, connections) in &reporter.open {
                let sum = open.entry(edge).or_default();
                *sum = sum.saturating_add(*connections);
            }
        }
        open
    }

    /// The counts of one edge in the last `seconds`, at most [`RECENT_SECONDS`].
    pub fn counts(&self, edge: &TrafficEdge, now: u64, seconds: u64) -> CallCounts {
        self.edges
            .get(edge)
            .map_or_else(CallCounts::default, |series| series.sum(now.saturating_sub(seconds)..u64::MAX))
    }

    /// The edges that had a failed or refused call in the last [`RECENT_SECONDS`] seconds.
    pub fn with_bad_calls(&self, now: u64) -> impl Iterator<Item = (&Arc<TrafficEdge>, RecentEdgeCounts<'_>)> {
        let edges = self.edges.iter().filter(move |(_, series)| series.last_bad + RECENT_SECONDS > now);
        edges.map(|(edge, series)| (edge, series.recent()))
    }

    /// The edges whose newest step has a call of at least `milliseconds`.
    pub fn with_slow_calls(&self, milliseconds: f64) -> impl Iterator<Item = (&Arc<TrafficEdge>, RecentEdgeCounts<'_>)> {
        let is_slow = move |series: &Series| {
            series
                .recent
                .back()
                .is_some_and(|step| step.counts.latency.slower(milliseconds) > 0)
        };
        let edges = self.edges.iter().filter(move |(_, series)| is_slow(series));
        edges.map(|(edge, series)| (edge, series.recent()))
    }

    /// The time of an edge's last report with a bad call.
    pub fn last_bad(&self, edge: &TrafficEdge) -> Option<u64> {
        self.edges.get(edge).map(|series| series.last_bad).filter(|at| *at > 0)
    }

    /// All edges that had calls in the last hour.
    pub fn edges(&self) -> impl Iterator<Item = &Arc<TrafficEdge>> {
        self.edges.keys()
    }

    /// The edges that had calls at or after a time, each with its identities and the time of its last call.
    pub(crate) fn last_calls(&self, since: u64) -> impl Iterator<Item = (&TrafficEdge, &BTreeSet<String>, u64)> {
        let all = self
            .listed()
            .filter_map(|(edge, series)| Some((&**edge, &series.identities, series.last_call?)));
        all.filter(move |(.., time)| *time >= since)
    }

    /// The recent counts of one edge.
    pub fn recent(&self, edge: &TrafficEdge) -> Option<RecentEdgeCounts<'_>> {
        self.edges.get(edge).map(Series::recent)
    }

    /// The number of proxies that report.
    pub fn reporters(&self) -> usize {
        self.reporters.len()
    }

    /// The traffic of the `wanted` edges in the last `seconds`, at most [`RECENT_SECONDS`].
    pub fn window(&self, now: u64, seconds: u64, wanted: impl Fn(&TrafficEdge) -> bool) -> TrafficWindow {
        let seconds = seconds.clamp(STEP, RECENT_SECONDS);
        let mut flows = self.flows(now.saturating_sub(seconds)..u64::MAX, &self.open(now), wanted);
        for flow in &mut flows {
            let age = self.edges.get(&flow.edge).map(|series| now.saturating_sub(series.first) + STEP);
            flow.seconds = age.map(|age| age.max(SHORTEST_AGE)).filter(|age| *age < seconds);
        }
        TrafficWindow {
            until: now,
            seconds,
            flows,
            ..TrafficWindow::default()
        }
    }

    /// The traffic of the `seconds` before `until`, as far as it lies within [`RECENT_SECONDS`]. Excludes calls reported after `until`.
    pub fn window_until(&self, until: u64, seconds: u64, wanted: impl Fn(&TrafficEdge) -> bool) -> TrafficWindow {
        let until = until - until % STEP;
        TrafficWindow {
            until,
            seconds,
            flows: self.flows(until.saturating_sub(seconds)..until, &HashMap::new(), wanted),
            ..TrafficWindow::default()
        }
    }

    fn flows(&self, begins: Range<u64>, open: &HashMap<&TrafficEdge, u64>, wanted: impl Fn(&TrafficEdge) -> bool) -> Vec<EdgeTraffic> {
        let flows = self.listed().filter(|(edge, _)| wanted(edge)).map(|(edge, series)| EdgeTraffic {
            edge: TrafficEdge::clone(edge),
            open: open.get(edge.as_ref()).copied().unwrap_or(0),
            counts: series.sum(begins.clone()),
            identities: series.identities.clone(),
            ..EdgeTraffic::default()
        });
        let mut flows: Vec<EdgeTraffic> = flows.filter(|flow| flow.open > 0 || !flow.counts.is_empty()).collect();
        flows.sort_by(|a, b| a.edge.cmp(&b.edge));
        flows
    }
}
