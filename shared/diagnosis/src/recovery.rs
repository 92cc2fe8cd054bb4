//! Decides whether an alarm that no zone reports any more is over.
//!
//! A zone forgets its alarms with its data folder, and a zone before 0.6 ends them when the calls stop. So the global control plane keeps
//! each alarm's [`Baseline`], and needs good calls as well.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use ursa_traffic::{
    Callee, Caller, Counts, Edge, Window,
    alarms::{self, Alarm, percent},
    detector::Kind,
    outage::RECOVERED_RISE,
    verdict::{Assessment, Proof},
};

use crate::Evidence;

/// Minimum number of calls in a minute that can show a recovery without a zone's own test.
const MIN_CALLS: u64 = 5;
/// Maximum number of callers in a baseline.
const MAX_CALLERS: usize = 10;

/// How the calls from one zone to one service were before an alarm.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Baseline {
    mesh: String,
    service: Callee,
    what: Kind,
    /// The zone of the callers.
    zone: String,
    callers: Vec<Caller>,
    /// The start of the alarm, in seconds since 1970.
    since: u64,
    usual_share: f64,
    usual_p95: Option<f64>,
}

impl Baseline {
    /// Returns the baselines of an alarm, one for each pair of calling zone and service.
    pub fn of(alarm: &Alarm) -> Vec<Self> {
        let mut groups = BTreeMap::<_, Vec<Caller>>::new();
        for Edge { from, to, .. } in &alarm.edges {
            let callers = groups.entry((from.zone.clone(), to.without_port())).or_default();
            if callers.len() < MAX_CALLERS && !callers.contains(from) {
                callers.push(from.clone());
            }
        }
        let baseline = |((zone, service), callers)| Self {
            mesh: alarm.mesh.clone(),
            service,
            what: alarm.what,
            zone,
            callers,
            since: alarm.since,
            usual_share: (alarm.usual_share * 1e4).round() / 1e4,
            usual_p95: alarm.usual_p95,
        };
        groups.into_iter().map(baseline).collect()
    }

    /// Whether both are about the same calls and the same kind of trouble.
    pub fn is_same(&self, other: &Self) -> bool {
        (&self.mesh, &self.service, self.what, &self.zone) == (&other.mesh, &other.service, other.what, &other.zone)
    }

    fn is_called_by(&self, edge: &Edge) -> bool {
        edge.mesh == self.mesh && edge.to.name == self.service.name && edge.to.without_port() == self.service
    }

    /// Compares a minute's calls with the baseline.
    #[expect(clippy::cast_precision_loss, reason = "counts of a minute are far below 2^52")]
    fn judge(&self, counts: &Counts) -> Assessment {
        let calls = counts.calls();
        if calls < MIN_CALLS {
            return Assessment::unknown(format!("{} has too few calls to show whether it works", self.service));
        }
        let (bad, verb) = match self.what {
            Kind::Failed => (counts.failed(), "fail"),
            Kind::Refused => (counts.refused().saturating_add(counts.failed()), "are refused or fail"),
            Kind::Slow => {
                let limit = alarms::slow_limit(self.usual_p95.unwrap_or(0.0));
                (counts.latency.slower(limit).saturating_add(counts.failed()), "are slow or fail")
            }
        };
        match (bad as f64 / calls as f64).min(1.0) {
            share if share > self.usual_share + RECOVERED_RISE => {
                Assessment::bad(format!("{} of the calls to {} still {verb}", percent(share), self.service))
            }
            _ => Assessment::of(Proof::Calls(calls.saturating_sub(bad))),
        }
    }
}

/// The zones' reports on the calls of the last minute, and on the alarms that have ended.
#[derive(Clone, Debug, Default)]
pub struct Recovery {
    findings: Vec<Window>,
    calls: Vec<Window>,
}

impl Recovery {
    pub fn of(evidence: &Evidence) -> Self {
        Self {
            findings: evidence.findings.clone(),
            calls: evidence.calls.clone(),
        }
    }

    /// Says whether the calls are as good as their baseline again.
    pub fn assess(&self, baseline: &Baseline) -> Assessment {
        let Baseline {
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
        if let Some(lasting) = lasting.reduce(Assessment::and).filter(|_| *what != Kind::Slow) {
            return lasting;
        }
        let mut ended = own.iter().flat_map(|own| &own.ended);
        let ended = ended.find(|end| (&end.mesh, &end.service, end.kind) == (mesh, service, *what) && end.at > *since);
        if let Some(proof) = ended.and_then(|end| end.proof).or(is_accepted.then_some(Proof::Accepted)) {
            return Assessment::of(proof);
        }
        if own.is_none() {
            return Assessment::unknown(format!("the calls from zone {zone} are not known"));
        }
        let mut sum = Counts::default();
        let flows = self
            .calls
            .iter()
            .filter(|window| window.zone == *zone)
            .flat_map(|window| &window.flows);
        for flow in flows.filter(|flow| flow.edge.mesh == *mesh && baseline.callers.contains(&flow.edge.from)) {
            if baseline.is_called_by(&flow.edge) {
                sum.add_calls(&flow.counts);
            }
            sum.add_calls(&flow.counts.of_host(&service.name));
        }
        baseline.judge(&sum)
    }
}
