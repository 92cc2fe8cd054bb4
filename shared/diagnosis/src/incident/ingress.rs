//! Finds the incidents that the ingress of a zone causes, and makes one incident of them.

use std::collections::{BTreeMap, BTreeSet};

use ursa_model::Timestamp;
use ursa_traffic::{Reason, detector::AlarmKind};

use super::{IncidentCauseKind, TrafficIncident, instances};
use crate::{IncidentEvidence, health::HealthState, listed, services::ServiceHealth};

/// If the ingress of the service's zone causes the incident, returns a description of the ingress problem.
pub(super) fn problem(
    incident: &TrafficIncident,
    service: Option<&ServiceHealth>,
    known: Option<&String>,
    evidence: &IncidentEvidence,
) -> Option<String> {
    let (alarm, zone) = (&incident.alarm, &incident.alarm.service.zone);
    if zone.is_empty() || alarm.what == AlarmKind::Refused || alarm.edges.iter().any(|edge| edge.from.zone == *zone) {
        return None;
    }
    if incident.is_mostly(Reason::is_answer) {
        return None;
    }
    let is_up = service.is_some_and(|service| service.health.state == HealthState::Online)
        && alarm.cause.is_none()
        && alarm.counts.tls_failures == 0
        && service.is_some_and(|service| instances::refusal(incident, service, evidence).is_none());
    let addresses = || evidence.catalog.list_in(ursa_model::Kind::MeshZoneAddress, &alarm.mesh);
    match known {
        Some(problem) => Some(problem.clone()),
        None if !is_up || !incident.is_mostly(|reason| matches!(reason, Reason::Unreachable | Reason::NoEndpoint)) => None,
        None if addresses().iter().all(|address| address.zone() != Some(zone)) => Some(format!("the ingress of zone {zone} is missing")),
        None => Some(format!("the ingress of zone {zone} does not pass calls on")),
    }
}

/// Joins the incidents of services behind the same ingress.
pub(super) fn join(incidents: Vec<TrafficIncident>) -> Vec<TrafficIncident> {
    let mut joined: Vec<TrafficIncident> = Vec::new();
    let mut places: BTreeMap<(String, String), usize> = BTreeMap::new();
    for mut incident in incidents {
        if incident.blame != IncidentCauseKind::Ingress {
            joined.push(incident);
            continue;
        }
        let service = incident.alarm.service.clone();
        let place = *places
            .entry((incident.alarm.mesh.clone(), service.zone.clone()))
            .or_insert(joined.len());
        match joined.get_mut(place) {
            Some(first) => {
                first.alarm.join(incident.alarm);
                first
                    .services
                    .extend(Some(service).filter(|service| !first.services.contains(service)));
            }
            None => {
                incident.services = vec![service];
                joined.push(incident);
            }
        }
    }
    for index in places.into_values() {
        let TrafficIncident { alarm, summary, since, .. } = &mut joined[index];
        let zones: BTreeSet<&str> = alarm.edges.iter().map(|edge| edge.from.zone.as_str()).collect();
        *summary = format!(
            "Calls from {} to {} {}: {}",
            listed(zones),
            alarm.service.zone,
            alarm.verb(),
            alarm.extent()
        );
        *since = Timestamp(alarm.since.saturating_mul(1000)).rfc3339();
    }
    joined
}
