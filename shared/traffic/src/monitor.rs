//! Watches a zone's traffic for edges (pairs of caller and service) that degrade, and records which edges each configuration change affected.
//!
//! Input: each edge's counts since the last pass, and the changes sent to proxies. Output: [`DegradationReport`], from which [`crate::alarms`] are built.
//! Memory: see [`crate::detector`] for the cost per edge. A touch records that one change affected one edge or workload. At most [`MAX_TOUCHES`]
//! touches of the last hour are kept. Each takes about 50 bytes, because edge names are shared.
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use crate::cause::{ChangeId, ChangedEdgeCounts};
use crate::counts::CallCounts;
use crate::deploys::DeployTracker;
use crate::detector::{AlarmKind, AnomalyDetector, AnomalyLevel, EdgeAnomaly, EdgeHealth, MeanBadCallRatios};
use crate::edge::{CalledServicePort, CallingWorkload, TrafficEdge};
use crate::findings::{BaselineAcceptance, CallerRecord, ChangeImpact, DegradationReport, DegradedEdge, FailingEdge};
use crate::ledger::TrafficCounters;
use crate::outage::{self, EdgeOutage, OutageBaseline};
use crate::reason::Reason;
use crate::verdict::HealthEvidence;

mod endings;
#[cfg(test)]
mod tests;

pub use endings::PersistedAlarmState;
use endings::{AcceptedRefusals, End, LastCalls};

/// Seconds between two calls of `TrafficMonitor::observe`.
pub const STEP: u64 = 10;
/// How long changes are kept, in seconds. An alarm names its cause for that long.
const KEPT: u64 = 3600;
/// Maximum number of changes that are kept.
const MAX_CHANGES: usize = 600;
/// Maximum number of affected edges and workloads that are recorded over all changes. Above it, the oldest changes are dropped.
pub const MAX_TOUCHES: usize = 200_000;
/// A report of a degraded edge includes the edge's call counts for at most this many seconds.
pub const MINUTE: u64 = 60;
/// The period for which [`DegradationReport::failing`] counts calls, in seconds.
pub const FAILING_SECONDS: u64 = 20;
/// Minimum number of bad calls of an edge in [`DegradationReport::failing`]. They must also be a fifth of its calls.
const MIN_FAILING_CALLS: u64 = 3;
/// Maximum number of edges in [`DegradationReport::failing`]. Those with the most bad calls are kept.
const MAX_FAILING: usize = 200;
/// How often the mean share of bad calls in each mesh is recomputed, in seconds.
const MEAN: u64 = 300;

/// Tests each edge of a zone for degradation and remembers recent configuration changes. Call [`TrafficMonitor::observe`] every [`STEP`] seconds,
/// and [`TrafficMonitor::check_outages`] every [`outage::STEP`] seconds.
#[derive(Debug, Default)]
pub struct TrafficMonitor {
    watches: HashMap<Arc<TrafficEdge>, AnomalyDetector>,
    outages: HashMap<Arc<TrafficEdge>, Vec<EdgeOutage>>,
    /// The alarms that ended in the last hour.
    ends: HashMap<(Arc<TrafficEdge>, AlarmKind), End>,
    /// The newest calls of each degraded edge.
    last_calls: HashMap<Arc<TrafficEdge>, LastCalls>,
    accepted: Vec<BaselineAcceptance>,
    /// The edges that are not watched, because a user has accepted that their calls are refused.
    accepted_refusals: HashMap<Arc<TrafficEdge>, AcceptedRefusals>,
    pub deploys: DeployTracker,
    means: HashMap<String, MeanBadCallRatios>,
    means_at: u64,
    changes: VecDeque<Change>,
    touches: usize,
    looked: u64,
    /// The time of the first check, also of an earlier process whose [`PersistedAlarmState`] was restored.
    since: Option<u64>,
}

#[derive(Debug)]
struct Change {
    revision: ChangeId,
    began: u64,
    /// Edges whose caller received new configuration, and when.
    edges: HashMap<Arc<TrafficEdge>, u64>,
    /// The time at which each workload received new inbound configuration. The key is the mesh and the name of the workload.
    workloads: BTreeMap<(String, String), u64>,
}

impl Change {
    fn touches(&self) -> usize {
        self.edges.len() + self.workloads.len()
    }
}

/// The parts of one proxy's configuration that an update changed.
#[derive(Clone, Debug, Default)]
pub struct ChangedConfigParts {
    pub mesh: String,
    pub workload: CallingWorkload,
    /// The services whose outbound configuration changed.
    pub services: Vec<CalledServicePort>,
    /// Whether the inbound configuration changed.
    pub inbound: bool,
}

impl TrafficMonitor {
    /// Records which parts of one proxy's configuration the change `revision` altered.
    pub fn touch(&mut self, now: u64, revision: &ChangeId, touch: ChangedConfigParts) {
        if !self.changes.iter().any(|change| change.revision == *revision) {
            self.changes.push_back(Change {
                revision: revision.clone(),
                began: now,
                edges: HashMap::new(),
                workloads: BTreeMap::new(),
            });
        }
        let Some(change) = self.changes.iter_mut().rev().find(|change| change.revision == *revision) else {
            return;
        };
        let before = change.touches();
        if touch.inbound {
            change
                .workloads
                .entry((touch.mesh.clone(), touch.workload.workload.clone()))
                .or_insert(now);
        }
        for to in touch.services {
            let edge = TrafficEdge {
                mesh: touch.mesh.clone(),
                from: touch.workload.clone(),
                to,
            };
            // Skip edges that have had no calls, because they have no baseline to compare with.
            if let Some((known, _)) = self.watches.get_key_value(&edge) {
                change.edges.entry(known.clone()).or_insert(now);
            }
        }
        self.touches += change.touches() - before;
        while let Some(oldest) = self
            .changes
            .front()
            .filter(|oldest| self.touches > MAX_TOUCHES || self.changes.len() > MAX_CHANGES || oldest.began + KEPT < now)
        {
            self.touches -= oldest.touches();
            self.changes.pop_front();
        }
    }

    /// Adds each edge's counts since the previous call of this method. The monitor forgets healthy edges that are missing from `counted`.
    pub fn observe(&mut self, now: u64, counted: Vec<(Arc<TrafficEdge>, CallCounts)>) {
        let seconds = now.saturating_sub(std::mem::replace(&mut self.looked, now));
        if now >= self.means_at + MEAN {
            self.means_at = now;
            let mut meshes: HashMap<&str, Vec<&AnomalyDetector>> = HashMap::new();
            for (edge, watch) in &self.watches {
                meshes.entry(&edge.mesh).or_default().push(watch);
            }
            self.means = meshes
                .into_iter()
                .map(|(mesh, watches)| (mesh.to_owned(), MeanBadCallRatios::of(watches)))
                .collect();
        }
        let mut before = std::mem::take(&mut self.watches);
        for (edge, counts) in counted {
            if self.follow_accepted_refusals(now, &edge, &counts) {
                continue;
            }
            let mut watch = before.remove(&edge).unwrap_or_default();
            let mean = self.means.get(&edge.mesh).copied().unwrap_or_default();
            match self.outages.get_mut(&edge) {
                Some(outages) => outages.iter_mut().for_each(|outage| outage.count(&counts)),
                None => {
                    let failing = |watch: &AnomalyDetector| {
                        watch
                            .troubles()
                            .find(|one| (one.kind, one.level) == (AlarmKind::Failed, AnomalyLevel::Alarm))
                    };
                    let alarm = failing(&watch);
                    watch.count(now, seconds, &counts, &mean);
                    if let Some(EdgeAnomaly { kind, usual, .. }) = alarm.filter(|_| failing(&watch).is_none()) {
                        let minute = self.last_calls.get(&edge).map_or(&counts, |last| &last.counts);
                        let proof = Some(HealthEvidence::Calls(minute.calls() - minute.failed()));
                        self.ends.insert((edge.clone(), kind), End { at: now, usual, proof });
                    }
                }
            }
            self.watches.insert(edge, watch);
        }
        self.watches
            .extend(before.into_iter().filter(|(edge, _)| self.last_calls.contains_key(edge)));
    }

    /// Starts and ends outages based on the ledger's newest counts. Returns whether a new outage began.
    pub fn check_outages(&mut self, now: u64, ledger: &TrafficCounters) -> bool {
        self.since.get_or_insert(now);
        let mut has_begun = false;
        let watches = &mut self.watches;
        // Register new edges now, because configuration changes are recorded only for known edges. A change may arrive before `observe`
        // first sees the edge.
        for edge in ledger.edges() {
            if !watches.contains_key(edge) {
                watches.insert(edge.clone(), AnomalyDetector::default());
            }
        }
        self.ends.retain(|_, end| end.at + KEPT > now);
        self.accepted.retain(|accepted| accepted.at + KEPT > now);
        self.accepted_refusals.retain(|_, accepted| !accepted.has_expired(now));
        let ends = &mut self.ends;
        let baseline = |watch: Option<&AnomalyDetector>, edge: &TrafficEdge, kind, last: Option<End>| OutageBaseline {
            // An edge without a history keeps the share from before its last outage, because the totals include that outage.
            usual: watch.and_then(|watch| watch.usual(kind)).or(last.map(|end| end.usual)),
            usual_p95: watch.and_then(AnomalyDetector::usual_p95),
            needs_good_past: edge.to.is_passthrough(),
            last_end: last.map_or(0, |end| end.at),
        };
        self.outages.retain(|edge, outages| {
            outages.retain(|outage| {
                let EdgeAnomaly { kind, usual, .. } = outage.trouble;
                let proof = ledger
                    .recent(edge)
                    .and_then(|recent| outage.proof_of_end(recent, now))
                    .map(HealthEvidence::Calls);
                ends.extend(proof.map(|_| ((edge.clone(), kind), End { at: now, usual, proof })));
                proof.is_none()
            });
            !outages.is_empty()
        });
        let bad = ledger
            .with_bad_calls(now)
            .map(|edge| (edge, &[AlarmKind::Failed, AlarmKind::Refused][..]));
        let slow = ledger.with_slow_calls(outage::SLOW_RISE).map(|edge| (edge, &[AlarmKind::Slow][..]));
        for ((edge, recent), kinds) in bad.chain(slow) {
            if self.accepted_refusals.contains_key(edge) {
                continue;
            }
            for &kind in kinds {
                let known = self
                    .outages
                    .get(edge)
                    .into_iter()
                    .flatten()
                    .find(|outage| outage.trouble.kind == kind);
                let last = ends.get(&(edge.clone(), kind)).copied();
                // Keep testing an edge that has a partial outage. If the outage becomes total, a second change may have caused that.
                let new = match known {
                    Some(known) if known.is_total() => None,
                    _ => EdgeOutage::begin(kind, recent, baseline(watches.get(edge), edge, kind, last), now),
                };
                if let Some(mut new) = new.filter(|new| known.is_none() || new.is_total()) {
                    let noticed = || {
                        watches
                            .get(edge)?
                            .troubles()
                            .find(|one| (one.kind, one.level) == (kind, AnomalyLevel::Alarm))
                    };
                    // The totals can include an earlier outage, and the history can include the first seconds of this one.
                    let measured = [new.trouble.measured, watches.get(edge).and_then(|watch| watch.measured(kind))];
                    new.trouble.measured = measured.into_iter().flatten().reduce(f64::min);
                    if let Some(first) = known.map(|known| known.trouble).or_else(noticed) {
                        (new.trouble.since, new.trouble.usual, new.trouble.measured) = (first.since, first.usual, first.measured);
                    }
                    let outages = self.outages.entry(edge.clone()).or_default();
                    outages.retain(|outage| outage.trouble.kind != kind);
                    outages.push(new);
                    watches.get_mut(edge).into_iter().for_each(|watch| watch.forget_newest(kind));
                    has_begun = true;
                }
            }
        }
        self.leave_to_hosts(now, ledger);
        self.follow_callers(now, ledger);
        has_begun
    }

    /// Returns the troubles of an edge, at most one of each kind. If both tests report the same kind, the outage is returned instead of the
    /// detector's result.
    fn troubles(&self, edge: &TrafficEdge, watch: &AnomalyDetector) -> Vec<EdgeAnomaly> {
        let mut troubles: Vec<EdgeAnomaly> = self.outages.get(edge).into_iter().flatten().map(|outage| outage.trouble).collect();
        let others: Vec<EdgeAnomaly> = watch
            .troubles()
            .filter(|other| troubles.iter().all(|own| own.kind != other.kind))
            .collect();
        troubles.extend(others);
        troubles
    }

    fn describe(&self, now: u64, ledger: &TrafficCounters, edge: &TrafficEdge, watch: &AnomalyDetector) -> DegradedEdge {
        let mut troubles = self.troubles(edge, watch);
        let is_http = self.last_calls.get(edge).is_some_and(|last| last.counts.requests > 0);
        for trouble in &mut troubles {
            trouble.recovering = ledger
                .recent(edge)
                .and_then(|recent| outage::recovering(trouble, recent, is_http, now));
        }
        let outages = || self.outages.get(edge).into_iter().flatten();
        let outage_since = outages().map(|outage| outage.trouble.since).min();
        let worst_since = outages().map(|outage| outage.worst_since).max().unwrap_or(0);
        // The calls before the newest turn for the worse would dilute its share.
        let seconds = now.saturating_sub(worst_since + 2 * outage::STEP).clamp(1, MINUTE);
        let (counts, last) = (ledger.counts(edge, now, seconds), self.last_calls.get(edge));
        DegradedEdge {
            edge: edge.clone(),
            troubles,
            health: outage_since.map_or_else(|| watch.health(), |since| EdgeHealth::of_outage(since, worst_since, now)),
            usual_p95: outages().find_map(|outage| outage.usual_p95).or_else(|| watch.usual_p95()),
            last_bad: ledger.last_bad(edge),
            quiet_since: last.filter(|last| last.is_quiet(now)).map(|last| last.at),
            counts: last
                .filter(|_| !counts.has_news(is_http))
                .map_or(counts, |last| last.counts.clone()),
            seconds: Some(seconds),
            caller: CallerRecord::default(),
        }
    }

    /// Restores an edge's baseline from before this process started (see [`AnomalyDetector::recall`]).
    pub fn recall(&mut self, edge: Arc<TrafficEdge>, watch: AnomalyDetector) {
        self.watches.insert(edge, watch);
    }

    /// Whether any edge is degraded.
    pub fn is_troubled(&self) -> bool {
        !self.outages.is_empty() || self.watches.values().any(|watch| watch.troubles().next().is_some())
    }

    /// Returns the edges whose newest calls often fail or are denied, except those that `is_left_out` accepts.
    fn failing(now: u64, ledger: &TrafficCounters, is_left_out: impl Fn(&TrafficEdge) -> bool) -> Vec<FailingEdge> {
        let edges = ledger.with_bad_calls(now).filter(|(edge, _)| !is_left_out(edge));
        let failing = edges.filter_map(|(edge, _)| {
            let counts = ledger.counts(edge, now, FAILING_SECONDS);
            let bad = counts.failed() + counts.calls_with(Reason::is_denial);
            let edge = TrafficEdge::clone(edge);
            (bad >= MIN_FAILING_CALLS && bad * 5 >= counts.calls()).then_some(FailingEdge { edge, bad })
        });
        let mut failing: Vec<FailingEdge> = failing.collect();
        failing.sort_by(|a, b| b.bad.cmp(&a.bad).then_with(|| a.edge.cmp(&b.edge)));
        failing.truncate(MAX_FAILING);
        failing
    }

    /// Builds the zone's findings. `services` returns the services of a workload in a mesh.
    pub fn findings(
        &self,
        now: u64,
        ledger: &TrafficCounters,
        wanted: impl Fn(&TrafficEdge) -> bool,
        services: impl Fn(&str, &str) -> Vec<CalledServicePort>,
    ) -> DegradationReport {
        let troubled = self.watches.iter().filter(|(edge, watch)| !self.troubles(edge, watch).is_empty());
        let mut troubled: Vec<_> = troubled.filter(|(edge, _)| wanted(edge)).collect();
        troubled.sort_by(|a, b| a.0.cmp(b.0));
        let places: HashMap<&TrafficEdge, usize> = troubled.iter().enumerate().map(|(at, (edge, _))| (edge.as_ref(), at)).collect();
        let changes = self.changes.iter().map(|change| {
            let mut touched = ChangeImpact {
                revision: change.revision.clone(),
                edges: Vec::new(),
                others: ChangedEdgeCounts::default(),
                services: Vec::new(),
            };
            // If this zone has no degraded edges, report only the changed services. Their callers in other zones may be affected.
            for (edge, at) in change.edges.iter().filter(|_| !places.is_empty()) {
                match places.get(edge.as_ref()) {
                    Some(place) => touched.edges.push((*place, *at)),
                    None => self
                        .watches
                        .get(edge)
                        .into_iter()
                        .for_each(|watch| touched.others.count(&watch.health(), *at)),
                }
            }
            touched.edges.sort_unstable();
            for ((mesh, workload), at) in &change.workloads {
                touched
                    .services
                    .extend(services(mesh, workload).into_iter().map(|service| (mesh.clone(), service, *at)));
            }
            touched
        });
        let changes = changes
            .filter(|change| !change.edges.is_empty() || !change.services.is_empty())
            .collect();
        let is_left_out = |edge: &TrafficEdge| places.contains_key(edge) || self.accepted_refusals.contains_key(edge) || !wanted(edge);
        let failing = Self::failing(now, ledger, is_left_out);
        let edges = troubled.into_iter().map(|(edge, watch)| self.describe(now, ledger, edge, watch));
        DegradationReport {
            edges: edges.collect(),
            changes,
            failing,
            diverting: ledger.diverting(now, &wanted),
            new_edges: self
                .watches
                .iter()
                .filter(|(edge, watch)| watch.is_new() && !edge.to.is_host() && wanted(edge))
                .count(),
            unreachable_zones: Vec::new(),
            remembers_since: self.since.unwrap_or(now),
            ended: self.ended(&wanted),
            accepted: self.accepted.clone(),
            deploys: self.deploys.recent(now).cloned().collect(),
            intercepted: ledger.intercepted.list(now),
        }
    }
}
