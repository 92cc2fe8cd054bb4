//! Follows an alarm whose calls do not recover: its callers stop, the process restarts, or a user accepts the calls.
//!
//! Invariant: an alarm about failed or denied calls ends only by good calls, by a user, or after [`UNKNOWN_SECONDS`] without a call.
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{KEPT, MINUTE, TrafficMonitor};
use crate::callers::RETENTION;
use crate::counts::CallCounts;
use crate::deploys::DeployTracker;
use crate::detector::{AlarmKind, AnomalyDetector, AnomalyLevel, EdgeAnomaly};
use crate::edge::{CalledServicePort, TrafficEdge};
use crate::findings::{BaselineAcceptance, EndedAlarm};
use crate::ledger::TrafficCounters;
use crate::outage::EdgeOutage;
use crate::reason::Reason;
use crate::verdict::{HealthEvidence, UNKNOWN_SECONDS};

/// Maximum number of edges in a [`PersistedAlarmState`]. Those with an open alarm come first.
const MAX_REMEMBERED: usize = 1000;
/// Maximum number of acceptances that are reported.
const MAX_ACCEPTED: usize = 100;
/// Seconds for which an outage of all calls to the outside waits for an alarm that names a host.
const HOST_LATER: u64 = 30;
/// After this many calls without a refusal, an edge with [`AcceptedRefusals`] is watched again.
const CALLS_LET_IN: u64 = 5;

/// A user's decision that most calls of an edge may be refused. No baseline can express that, because it holds at most half bad calls.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct AcceptedRefusals {
    /// The time of the last refusal, in seconds since 1970.
    last: u64,
    /// Number of calls that have reached the service since then.
    let_in: u64,
}

impl AcceptedRefusals {
    pub(super) fn has_expired(self, now: u64) -> bool {
        self.last + RETENTION <= now
    }
}

/// Counts the calls that were refused, and the TCP connections that were closed without an answer.
fn refusals(counts: &CallCounts) -> u64 {
    match counts.requests {
        0 => counts.calls_with(|reason| reason == Reason::Closed),
        _ => counts.refused(),
    }
}

/// The end of an edge's alarm.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct End {
    pub(super) at: u64,
    /// The usual share of bad calls before the alarm.
    pub(super) usual: f64,
    pub(super) proof: Option<HealthEvidence>,
}

/// The newest calls of a degraded edge.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct LastCalls {
    pub(super) at: u64,
    /// The counts of the minute before `at`.
    pub(super) counts: CallCounts,
}

impl LastCalls {
    pub(super) fn is_quiet(&self, now: u64) -> bool {
        self.at + MINUTE < now
    }
}

/// The open and recent alarms with their baselines. A zone stores them, because it would learn their failures as usual after a restart.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct PersistedAlarmState {
    edges: Vec<RememberedEdge>,
    accepted: Vec<BaselineAcceptance>,
    #[serde(default)]
    accepted_refusals: Vec<(TrafficEdge, AcceptedRefusals)>,
    deploys: DeployTracker,
    since: Option<u64>,
}

#[derive(Debug, Serialize, Deserialize)]
struct RememberedEdge {
    edge: TrafficEdge,
    watch: AnomalyDetector,
    outages: Vec<EdgeOutage>,
    ends: Vec<(AlarmKind, End)>,
    last_calls: Option<LastCalls>,
}

impl TrafficMonitor {
    /// Returns what must survive a restart. `None` if there was no trouble in the last hour.
    pub fn memory(&self) -> Option<PersistedAlarmState> {
        let ended = self.ends.keys().map(|(edge, _)| edge);
        let ended: HashSet<_> = ended.filter(|edge| !self.last_calls.contains_key(*edge)).collect();
        let remember = |edge: &Arc<TrafficEdge>| {
            let end = |kind| Some((kind, *self.ends.get(&(edge.clone(), kind))?));
            Some(RememberedEdge {
                edge: TrafficEdge::clone(edge),
                watch: self.watches.get(edge)?.clone(),
                outages: self.outages.get(edge).cloned().unwrap_or_default(),
                ends: [AlarmKind::Failed, AlarmKind::Refused, AlarmKind::Slow]
                    .into_iter()
                    .filter_map(end)
                    .collect(),
                last_calls: self.last_calls.get(edge).cloned(),
            })
        };
        let edges = Vec::from_iter(self.last_calls.keys().chain(ended).filter_map(remember).take(MAX_REMEMBERED));
        let refusals = self.accepted_refusals.iter().take(MAX_REMEMBERED);
        let accepted_refusals = Vec::from_iter(refusals.map(|(edge, accepted)| (TrafficEdge::clone(edge), *accepted)));
        (!edges.is_empty() || !accepted_refusals.is_empty()).then(|| PersistedAlarmState {
            edges,
            accepted_refusals,
            accepted: self.accepted.clone(),
            deploys: self.deploys.clone(),
            since: self.since,
        })
    }

    /// Takes over the alarms of an earlier process. Their baselines replace those from [`TrafficMonitor::recall`].
    pub fn restore(&mut self, now: u64, ledger: &mut TrafficCounters, memory: PersistedAlarmState) {
        (self.accepted, self.deploys, self.since) = (memory.accepted, memory.deploys, memory.since);
        let refusals = memory.accepted_refusals.into_iter();
        self.accepted_refusals = refusals.map(|(edge, accepted)| (Arc::new(edge), accepted)).collect();
        for one in memory.edges {
            let edge = Arc::new(one.edge);
            ledger.recall(now, edge.clone());
            self.ends
                .extend(one.ends.into_iter().map(|(kind, end)| ((edge.clone(), kind), end)));
            self.last_calls.extend(one.last_calls.map(|last| (edge.clone(), last)));
            if !one.outages.is_empty() {
                self.outages.insert(edge.clone(), one.outages);
            }
            self.watches.insert(edge, one.watch);
        }
    }

    /// Ends the alarms of a service, and takes its calls of the last minute as usual.
    pub fn accept(&mut self, acceptance: BaselineAcceptance) {
        let own = self.last_calls.iter().filter(|(edge, _)| acceptance.covers(&edge.mesh, &edge.to));
        let own = own.map(|(edge, last)| (edge.clone(), refusals(&last.counts).saturating_mul(2) > last.counts.calls()));
        for (edge, is_mostly_refused) in Vec::from_iter(own) {
            self.learn_as_usual(acceptance.at, &edge, Some(HealthEvidence::Accepted));
            if is_mostly_refused {
                let last = acceptance.at;
                self.accepted_refusals.insert(edge, AcceptedRefusals { last, let_in: 0 });
            }
        }
        self.accepted.insert(0, acceptance);
        self.accepted.truncate(MAX_ACCEPTED);
    }

    /// The edges whose refusals a user has accepted.
    pub fn accepted_refusals(&self) -> impl Iterator<Item = &TrafficEdge> {
        self.accepted_refusals.keys().map(|edge| &**edge)
    }

    /// Takes an edge's newest counts. Returns whether the monitor must ignore them, because a user has accepted the edge's refusals.
    pub(super) fn follow_accepted_refusals(&mut self, now: u64, edge: &Arc<TrafficEdge>, counts: &CallCounts) -> bool {
        let Some(accepted) = self.accepted_refusals.get_mut(edge) else {
            return false;
        };
        let delivered = counts.calls().saturating_sub(counts.calls_with(Reason::is_undelivered));
        match refusals(counts) {
            0 => accepted.let_in = accepted.let_in.saturating_add(delivered),
            _ => *accepted = AcceptedRefusals { last: now, let_in: 0 },
        }
        if accepted.let_in >= CALLS_LET_IN {
            self.accepted_refusals.remove(edge);
            // The ledger still has the accepted refusals. They must not start an outage.
            let (usual, proof) = (0.0, Some(HealthEvidence::Accepted));
            self.ends
                .extend([AlarmKind::Failed, AlarmKind::Refused].map(|kind| ((edge.clone(), kind), End { at: now, usual, proof })));
        }
        true
    }

    fn learn_as_usual(&mut self, now: u64, edge: &Arc<TrafficEdge>, proof: Option<HealthEvidence>) {
        for trouble in self.troubles_of(edge) {
            self.end(now, edge, &trouble, proof);
        }
        if let Some(last) = self.last_calls.remove(edge).filter(|last| !last.is_quiet(now)) {
            self.watches.insert(edge.clone(), AnomalyDetector::used_to(&last.counts));
        }
    }

    fn troubles_of(&self, edge: &TrafficEdge) -> Vec<EdgeAnomaly> {
        self.watches.get(edge).map(|watch| self.troubles(edge, watch)).unwrap_or_default()
    }

    fn end(&mut self, at: u64, edge: &Arc<TrafficEdge>, trouble: &EdgeAnomaly, proof: Option<HealthEvidence>) {
        let EdgeAnomaly { kind, usual, .. } = *trouble;
        self.discard(edge, kind);
        self.ends.insert((edge.clone(), kind), End { at, usual, proof });
    }

    fn discard(&mut self, edge: &Arc<TrafficEdge>, kind: AlarmKind) {
        let mut outages = self.outages.remove(edge).unwrap_or_default();
        outages.retain(|outage| outage.trouble.kind != kind);
        if !outages.is_empty() {
            self.outages.insert(edge.clone(), outages);
        }
        if let Some(watch) = self.watches.get_mut(edge) {
            watch.forget_newest(kind);
        }
    }

    /// Records the newest calls of the degraded edges, and ends the troubles that need no good call of their own.
    pub(super) fn follow_callers(&mut self, now: u64, ledger: &TrafficCounters) {
        let noticed = self.watches.iter().filter(|(_, watch)| watch.troubles().next().is_some());
        let degraded: HashSet<Arc<TrafficEdge>> = noticed.map(|(edge, _)| edge).chain(self.outages.keys()).cloned().collect();
        self.last_calls.retain(|edge, _| degraded.contains(edge));
        if degraded.is_empty() {
            return;
        }
        let mut recovered = Vec::from_iter(
            self.ends
                .iter()
                .filter(|(_, end)| matches!(end.proof, Some(HealthEvidence::Calls(_)))),
        );
        recovered.sort_by_key(|(_, end)| end.at);
        let port = |edge: &TrafficEdge, kind: AlarmKind| (edge.mesh.clone(), edge.to.clone(), kind);
        let recovered: HashMap<_, End> = recovered.into_iter().map(|((edge, kind), end)| (port(edge, *kind), *end)).collect();
        for edge in degraded {
            let troubles = self.troubles_of(&edge);
            let last = self.last_calls.entry(edge.clone()).or_default();
            let newest = ledger.recent(&edge).and_then(|recent| {
                recent
                    .steps
                    .iter()
                    .rfind(|step| step.counts.has_news(last.counts.requests > 0 || recent.total.requests > 0))
            });
            if let Some(at) = newest.map(|step| step.begin).filter(|at| *at > last.at) {
                let since = troubles.iter().map(|trouble| trouble.since).min().unwrap_or(0);
                (last.at, last.counts) = (at, ledger.counts(&edge, at, at.saturating_sub(since).min(MINUTE)));
            }
            let (last_at, is_quiet, has_denials) = (last.at, last.is_quiet(now), last.counts.has_denials());
            for trouble in troubles.iter().filter(|trouble| trouble.level == AnomalyLevel::Alarm) {
                // Answers such as 404 are only a notice.
                let is_harmless = trouble.kind == AlarmKind::Refused && !has_denials;
                // Another caller's recovery speaks for one that has stopped, except for denials, which differ between callers.
                let by_others = recovered.get(&port(&edge, trouble.kind));
                match by_others.filter(|end| is_quiet && end.at > last_at && trouble.kind != AlarmKind::Refused) {
                    Some(end) => self.end(now, &edge, trouble, end.proof),
                    None if last_at + UNKNOWN_SECONDS <= now || (is_harmless && is_quiet) => self.end(now, &edge, trouble, None),
                    None if is_harmless && troubles.len() == 1 && trouble.since + KEPT <= now => self.learn_as_usual(now, &edge, None),
                    None => {}
                }
            }
        }
    }

    /// Drops the trouble of a caller's sum of outside calls, if one host has an alarm for the same failures or is about to get one.
    pub(super) fn leave_to_hosts(&mut self, now: u64, ledger: &TrafficCounters) {
        for (host, _) in ledger.with_bad_calls(now).filter(|(edge, _)| edge.to.is_host()) {
            let sum = Arc::new(TrafficEdge {
                to: CalledServicePort::passthrough(),
                ..TrafficEdge::clone(host)
            });
            let (own, all) = (ledger.counts(host, now, MINUTE), ledger.counts(&sum, now, MINUTE));
            // Blocked calls stay with the sum, whose alarm names the MeshPassthrough that has changed.
            if own.failed() + own.refused() == 0 || all.calls_with(|reason| reason == Reason::NoRoute) > own.failed() {
                continue;
            }
            let of_host = self.troubles_of(host);
            for trouble in of_host.iter().filter(|trouble| trouble.level == AnomalyLevel::Alarm) {
                self.end(now, &sum, trouble, None);
            }
            for trouble in self.troubles_of(&sum).iter().filter(|trouble| now < trouble.since + HOST_LATER) {
                self.discard(&sum, trouble.kind);
            }
        }
    }

    /// Returns the newest end of each kind for each service.
    pub(super) fn ended(&self, wanted: impl Fn(&TrafficEdge) -> bool) -> Vec<EndedAlarm> {
        let mut ends = Vec::from_iter(self.ends.iter().filter(|((edge, _), _)| wanted(edge)));
        ends.sort_by_key(|(_, end)| end.at);
        let newest = ends
            .into_iter()
            .map(|((edge, kind), end)| ((edge.mesh.clone(), edge.to.without_port(), *kind), *end));
        let newest = BTreeMap::from_iter(newest).into_iter();
        newest
            .map(|((mesh, service, kind), End { at, proof, .. })| EndedAlarm {
                mesh,
                service,
                kind,
                at,
                proof,
            })
            .collect()
    }
}
