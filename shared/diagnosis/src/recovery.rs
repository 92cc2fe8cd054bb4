//! Decides whether an alarm that no zone reports any more is over.
//!
//! A zone forgets its alarms with its data folder. So the global control plane keeps
//! each alarm's [`AlarmBaseline`], and needs good calls as well.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use ursa_rollout::refusals::{DenialClassifier, IntendedDenialReason};
use ursa_traffic::{
    CallCounts, CalledServicePort, CallingWorkload, TrafficEdge, TrafficWindow,
    alarms::{self, TrafficAlarm, percent},
    detector::AlarmKind,
    ledger::EdgeTraffic,
    outage::RECOVERED_RISE,
    verdict::{Assessment, HealthEvidence},
};

use crate::IncidentEvidence;

/// Minimum number of calls in a minute that can show the end of a total outage without a zone's own test.
const MIN_CALLS: u64 = 5;
/// Maximum number of callers in a baseline, and of its ports.
const MAX_KEPT: usize = 10;
/// The least rise of the share of bad calls that a baseline assumes. It limits the number of calls that a recovery needs.
const MIN_RISE: f64 = 0.1;
/// A zone that started at most this many seconds after an alarm's first bad call has raised that alarm itself.
const RAISED_AFTER: u64 = 10;

/// How the calls from one zone to one service were before an alarm.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AlarmBaseline {
    mesh: String,
    service: CalledServicePort,
    what: AlarmKind,
    /// The zone of the callers.
    zone: String,
    callers: BTreeSet<CallingWorkload>,
    #[serde(default)]
    ports: BTreeSet<String>,
    /// The share of bad calls when the alarm opened.
    #[serde(default)]
    share: f64,
    /// Whether a pool of TCP connections has stalled. It opens no connections when it recovers.
    #[serde(default)]
    is_pool: bool,
    /// The start of the alarm, in seconds since 1970.
    since: u64,
    usual_share: f64,
    usual_p95: Option<f64>,
}

impl AlarmBaseline {
    /// Returns the baselines of an alarm, one for each pair of calling zone and service.
    pub fn of(alarm: &TrafficAlarm) -> Vec<Self> {
        let mut all = BTreeMap::<_, Self>::new();
        for TrafficEdge { from, to, .. } in &alarm.edges {
            let own = Self {
                mesh: alarm.mesh.clone(),
                service: to.without_port(),
                what: alarm.what,
                zone: from.zone.clone(),
                callers: [from.clone()].into(),
                ports: [to.port.clone()].into(),
                share: (alarm.share * 100.0).round() / 100.0,
                is_pool: alarm.counts.stalls() > 0 && alarm.edges.iter().all(|edge| edge.to == *to),
                since: alarm.since,
                usual_share: (alarm.expected_share * 1e4).round() / 1e4,
                usual_p95: alarm.usual_p95,
            };
            all.entry((&from.zone, to.without_port()))
                .and_modify(|known| known.widen(&own))
                .or_insert(own);
        }
        all.into_values().collect()
    }

    /// Adds the callers and ports of a baseline that [is the same](Self::is_same).
    pub fn widen(&mut self, other: &Self) {
        fn add<T: Clone + Ord>(own: &mut BTreeSet<T>, more: &BTreeSet<T>) {
            let added = Vec::from_iter(more.difference(own).take(MAX_KEPT.saturating_sub(own.len())).cloned());
            own.extend(added);
        }
        add(&mut self.callers, &other.callers);
        add(&mut self.ports, &other.ports);
    }

    /// Whether both are about the same calls and the same kind of trouble.
    pub fn is_same(&self, other: &Self) -> bool {
        (&self.mesh, &self.service, self.what, &self.zone) == (&other.mesh, &other.service, other.what, &other.zone)
    }

    fn is_called_by(&self, edge: &TrafficEdge) -> bool {
        edge.mesh == self.mesh && edge.to.name == self.service.name && edge.to.without_port() == self.service
    }

    /// Returns the baseline without the callers that are `denied`, and without the ports that they call. `None` if no caller is left.
    fn without(&self, denied: &[(TrafficEdge, AlarmKind)]) -> Option<Self> {
        let mut rest = self.clone();
        for (edge, kind) in denied {
            if *kind == self.what && self.is_called_by(edge) && self.ports.contains(&edge.to.port) && self.callers.contains(&edge.from) {
                rest.callers.remove(&edge.from);
                rest.ports.remove(&edge.to.port);
            }
        }
        if rest.ports.is_empty() {
            rest.ports.clone_from(&self.ports);
        }
        (!rest.callers.is_empty()).then_some(rest)
    }

    /// Returns the number of bad calls, and what happens to them.
    fn bad(&self, counts: &CallCounts) -> (u64, &'static str) {
        match self.what {
            AlarmKind::Failed => (counts.failed().saturating_add(counts.stalls()), "fail"),
            AlarmKind::Refused => (counts.refused().saturating_add(counts.failed()), "are refused or fail"),
            AlarmKind::Slow => {
                let limit = alarms::slow_limit(self.usual_p95.unwrap_or(0.0));
                (counts.latency.slower(limit).saturating_add(counts.failed()), "are slow or fail")
            }
        }
    }

    /// Compares a minute's calls of the baseline's callers with it.
    #[expect(clippy::cast_precision_loss, reason = "counts of a minute are far below 2^52")]
    fn judge(&self, flows: &[&EdgeTraffic]) -> Assessment {
        let sum = |is_wanted: &dyn Fn(&TrafficEdge) -> bool| {
            let mut sum = CallCounts::default();
            for EdgeTraffic { edge, counts, .. } in flows {
                if self.is_called_by(edge) && self.ports.contains(&edge.to.port) && is_wanted(edge) {
                    sum.add_calls(counts);
                }
                sum.add_calls(&counts.of_host(&self.service.name));
            }
            sum
        };
        let counts = sum(&|_| true);
        let ((bad, verb), calls) = (self.bad(&counts), counts.calls());
        if self.is_pool && self.ports.len() == 1 && calls == 0 && bad == 0 && counts.received_bytes > 0 {
            return Assessment::of(HealthEvidence::Calls(1));
        }
        let rise = if self.what == AlarmKind::Slow {
            1.0
        } else {
            (self.share - self.usual_share).max(MIN_RISE)
        };
        let share = (bad as f64 / calls.max(1) as f64).min(1.0);
        if calls >= MIN_CALLS && share > self.usual_share + RECOVERED_RISE.min(rise / 4.0) {
            return Assessment::bad(format!("{} of the calls to {} still {verb}", percent(share), self.service));
        }
        // One port does not speak for another. Nor does one caller, if the calls were denied.
        let works = |part: CallCounts| part.calls() > self.bad(&part).0.saturating_mul(2);
        let is_complete = self.ports.iter().all(|port| works(sum(&|edge| edge.to.port == *port)))
            && (self.what != AlarmKind::Refused || self.callers.iter().all(|caller| works(sum(&|edge| edge.from == *caller))));
        // In a partial outage, a few calls succeed by chance.
        match is_complete && (calls as f64 * rise).round() >= MIN_CALLS as f64 {
            true => Assessment::of(HealthEvidence::Calls(calls.saturating_sub(bad))),
            false => Assessment::unknown(format!("{} has too few calls to show whether it works", self.service)),
        }
    }
}

/// The zones' reports on the calls of the last minute, and on the alarms that have ended.
#[derive(Clone, Debug, Default)]
pub struct AlarmRecoveryEvidence {
    findings: Vec<TrafficWindow>,
    calls: Vec<TrafficWindow>,
    /// The edges whose calls a denial refuses. No alarm waits for them.
    denied: Vec<(TrafficEdge, AlarmKind)>,
}

impl AlarmRecoveryEvidence {
    pub fn of(evidence: &IncidentEvidence) -> Self {
        let mut findings = evidence.findings.clone();
        let mut intended = DenialClassifier::new(&evidence.catalog).take_intended(&mut findings);
        // A zone that has lost its records takes a former caller for a stranger, so that proves nothing about an open alarm.
        intended.retain(|reason, _| matches!(reason, IntendedDenialReason::Denial { .. }));
        let denied = intended.into_values().flatten();
        Self {
            findings,
            denied: denied.filter_map(|one| Some((one.edge, one.troubles.first()?.kind))).collect(),
            calls: evidence.calls.clone(),
        }
    }

    /// Says whether the calls are as good as their baseline again.
    pub fn assess(&self, baseline: &AlarmBaseline) -> Assessment {
        let AlarmBaseline {
            mesh,
            service,
            what,
            zone,
            since,
            ..
        } = baseline;
        let mut accepted = self
            .findings
            .iter()
            .flat_map(|window| &window.findings)
            .flat_map(|zone| &zone.accepted);
        let is_accepted = accepted.any(|one| one.at > *since && one.covers(mesh, service));
        let own = self
            .findings
            .iter()
            .find(|window| window.zone == *zone)
            .and_then(|window| window.findings.as_ref());
        let degraded = own.iter().flat_map(|own| &own.edges).filter(|one| baseline.is_called_by(&one.edge));
        let degraded = degraded.filter(|one| one.troubles.iter().any(|trouble| trouble.kind == *what));
        let lasting = degraded.map(|one| match one.quiet_since {
            Some(at) => Assessment::unknown(alarms::describe_silence(at, *what, &one.counts)),
            None => Assessment::bad(format!("the calls to {service} have not recovered yet")),
        });
        // A small rise of the latency stays a notice for an hour, so the calls decide about a slow service.
        if let Some(lasting) = lasting.reduce(Assessment::and).filter(|_| *what != AlarmKind::Slow) {
            return lasting;
        }
        // A zone that has forgotten the alarm may have learnt its failures as usual. Its ends are those of other alarms.
        let remembering = own.filter(|own| own.remembers_since <= since.saturating_add(RAISED_AFTER));
        let mut ended = remembering.iter().flat_map(|own| &own.ended);
        let ended = ended.find(|end| (&end.mesh, &end.service, end.kind) == (mesh, service, *what) && end.at > *since);
        if let Some(proof) = ended.and_then(|end| end.proof).or(is_accepted.then_some(HealthEvidence::Accepted)) {
            return Assessment::of(proof);
        }
        if own.is_none() {
            return Assessment::unknown(format!("the calls from zone {zone} are not known"));
        }
        let Some(baseline) = baseline.without(&self.denied) else {
            return Assessment::of(HealthEvidence::Accepted);
        };
        let flows = self
            .calls
            .iter()
            .filter(|window| window.zone == *zone)
            .flat_map(|window| &window.flows);
        baseline.judge(&Vec::from_iter(
            flows.filter(|flow| flow.edge.mesh == *mesh && baseline.callers.contains(&flow.edge.from)),
        ))
    }
}
