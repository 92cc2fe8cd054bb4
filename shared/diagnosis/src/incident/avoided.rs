//! Reports the instances that adaptive round robin avoids. Their callers see few bad calls, so the alarms about calls may stay silent.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use ursa_traffic::{
    CallCounts, CalledServicePort,
    alarms::{TrafficAlarm, percent},
    diverted::{AvoidanceCause, DivertedCalls},
    findings::DivertingEdge,
};

use super::{IncidentCauseKind, TrafficIncident, instances};
use crate::{IncidentEvidence, listed, services::ServiceHealth};

/// The services of all meshes, by mesh and name.
pub(super) type ServicesByName<'a> = BTreeMap<(String, CalledServicePort), &'a ServiceHealth>;

/// An instance that gets fewer calls than its turn would give it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AvoidedInstance {
    /// The name of its proxy. If that proxy is not known, its address or its id.
    pub name: String,
    pub cause: AvoidanceCause,
    /// The calls of the last minute that went to other instances instead.
    pub diverted_calls: u64,
}

/// Returns the edges of all zones whose callers avoid an instance.
pub(super) fn edges(evidence: &IncidentEvidence) -> impl Iterator<Item = &DivertingEdge> {
    let zones = evidence.findings.iter().flat_map(|zone| &zone.findings);
    zones.flat_map(|zone| &zone.diverting)
}

/// Names the avoided instances in the incident of their service. A service without an alarm about such calls gets a notice.
pub(super) fn add(incidents: &mut Vec<TrafficIncident>, services: &ServicesByName<'_>, evidence: &IncidentEvidence) {
    let mut by_service = BTreeMap::<_, Vec<&DivertingEdge>>::new();
    for one in edges(evidence) {
        by_service
            .entry((&one.edge.mesh, one.edge.to.without_port()))
            .or_default()
            .push(one);
    }
    for ((mesh, service), edges) in by_service {
        let Some(alarm) = TrafficAlarm::of_diverted_calls(&edges) else {
            continue;
        };
        let avoided = avoided_instances(mesh, &service, &alarm.counts, services, evidence);
        let names = listed(avoided.iter().map(|one| &one.name));
        let same = incidents.iter().position(|other| other.alarm.key() == alarm.key());
        if let Some(incident) = same.and_then(|index| incidents.get_mut(index)).filter(|other| other.alarm.certain) {
            incident.reason = format!("{}. Callers avoid {names}. {}", incident.reason, reason(&alarm, &avoided));
            if let Some(advice) = advice(&avoided).filter(|_| incident.blame == IncidentCauseKind::Instance) {
                incident.advice = advice;
            }
            incident.avoided = avoided;
            continue;
        }
        // A notice about the few calls that still go wrong says less than this one.
        same.map(|index| incidents.remove(index));
        incidents.push(TrafficIncident {
            summary: format!("Calls to {service} avoid {names}"),
            blame: IncidentCauseKind::Instance,
            reason: reason(&alarm, &avoided),
            advice: advice(&avoided).unwrap_or_default(),
            avoided,
            ..TrafficIncident::new(alarm)
        });
    }
}

/// Returns the instances in `counts`, the one with the most diverted calls first.
fn avoided_instances(
    mesh: &str,
    service: &CalledServicePort,
    counts: &CallCounts,
    services: &ServicesByName<'_>,
    evidence: &IncidentEvidence,
) -> Vec<AvoidedInstance> {
    // The calls to a service of several zones reach the services with its name in those zones.
    let is_member = |other: &CalledServicePort| other == service || (other.name == service.name && counts.zones.contains_key(&other.zone));
    let members = services.iter().filter(|((own, other), _)| own == mesh && is_member(other));
    let proxies = Vec::from_iter(members.flat_map(|(_, member)| instances::behind(member, evidence)));
    let mut by_name = BTreeMap::<&str, DivertedCalls>::new();
    for (host, calls) in &counts.diverted {
        let matching = proxies.iter().filter(|proxy| instances::is_host(proxy, host));
        // Two zones can use the same address.
        let names = BTreeSet::from_iter(matching.map(|proxy| proxy.display_name()));
        let name = names.first().filter(|_| names.len() == 1).map_or(host.as_str(), |name| *name);
        by_name.entry(name).or_default().add(*calls);
    }
    let instance = |(name, calls): (&str, DivertedCalls)| AvoidedInstance {
        name: name.to_owned(),
        cause: calls.cause(),
        diverted_calls: calls.total(),
    };
    let mut all = Vec::from_iter(by_name.into_iter().map(instance));
    all.sort_by_key(|one| std::cmp::Reverse(one.diverted_calls));
    all
}

fn reason(alarm: &TrafficAlarm, avoided: &[AvoidedInstance]) -> String {
    let describe = |one: &AvoidedInstance| match one.cause {
        AvoidanceCause::Failing => format!("{} has failed more often than the others", one.name),
        AvoidanceCause::Slow => format!("{} has been slower than the others", one.name),
    };
    let causes = listed(avoided.iter().map(describe));
    let share = percent(alarm.share);
    format!("The instance {causes}, so {share} of the recent calls went to other instances instead")
}

fn advice(avoided: &[AvoidedInstance]) -> Option<String> {
    let name = &avoided.first()?.name;
    Some(format!(
        "Repair or replace it. This notice ends a minute after it has its calls back; `ursactl describe proxy {name}` shows its state"
    ))
}
