//! Refines the health of each service with its call statistics and alarms.

use std::collections::BTreeMap;

use ursa_model::Kind;
use ursa_traffic::{TrafficSummary, alarms::percent, detector, picture::ListOptions};

use crate::{
    IncidentEvidence,
    health::{HealthState, HealthStatus},
    incident::{IncidentCauseKind, TrafficIncident},
    services::{ServiceHealth, ServiceHealthList, by_proxies},
};

/// The thresholds at which a service without an alarm counts as degraded: the share of failed calls in the last minute, and the minimum number of calls.
const DEGRADED: (f64, u64) = (0.05, 20);

/// Returns a message if so many calls to a service failed or were denied in the last minute that the service counts as degraded, even
/// without an alarm. Denials count only if at least half of the calls were denied, because some denials are normal.
pub(crate) fn bad_calls(service: &ServiceHealth) -> Option<String> {
    let calls = service.traffic.as_ref().filter(|calls| calls.calls >= DEGRADED.1)?;
    let denied: u64 = calls
        .reasons
        .iter()
        .filter(|count| count.reason.is_denial())
        .map(|count| count.calls)
        .sum();
    match calls.failed_share >= DEGRADED.0 {
        true => Some(format!("{} of the calls failed in the last minute", percent(calls.failed_share))),
        false => {
            (denied * 2 >= calls.calls).then(|| format!("{} of the calls were refused in the last minute", percent(calls.refused_share)))
        }
    }
}

/// Updates a service's state from its call statistics. Calls are better evidence than proxy connections, so they also determine the state
/// of a service whose proxies are unknown.
fn add_calls(service: &mut ServiceHealth, incident: Option<&TrafficIncident>) {
    let (state, calls) = match (incident, bad_calls(service)) {
        (Some(incident), _) if incident.blame == IncidentCauseKind::Denial || incident.is_avoidance_notice() => {
            (HealthState::Degraded, format!("{}. {}", incident.summary, incident.reason))
        }
        (Some(incident), _) => {
            let alarm = &incident.alarm;
            let is_failing = incident.is_acute() && alarm.what != detector::AlarmKind::Slow;
            let state = match (&alarm.unknown, is_failing) {
                (Some(_), _) => HealthState::Unknown,
                (_, true) => HealthState::Failing,
                _ => HealthState::Degraded,
            };
            (state, format!("calls {}: {}. {}", alarm.verb(), alarm.extent(), incident.reason))
        }
        (None, Some(calls)) => (HealthState::Degraded, calls),
        (None, None) => return,
    };
    let HealthStatus { state: own, reason, .. } = &service.health;
    service.health = match own {
        HealthState::Idle if service.proxies.is_some() => HealthStatus::new(HealthState::Offline, format!("{reason}; {calls}")),
        HealthState::Offline => HealthStatus::new(HealthState::Offline, format!("{reason}; {calls}")),
        HealthState::Degraded => HealthStatus::new(state, format!("{reason}; {calls}")),
        _ => HealthStatus::new(state, calls),
    };
}

/// Determines the health of all services, from their proxies, calls and incidents.
pub fn of(evidence: &IncidentEvidence, incidents: &[TrafficIncident]) -> ServiceHealthList {
    let all = ListOptions {
        size: usize::MAX,
        ..ListOptions::default()
    };
    let called = TrafficSummary::of(&evidence.calls, Vec::new(), all).services.into_iter();
    let mut traffic: BTreeMap<_, _> = called.map(|one| ((one.mesh, one.service), one.figures)).collect();
    let mut by_service = BTreeMap::new();
    for incident in incidents {
        for service in incident.services() {
            by_service.entry((incident.alarm.mesh.clone(), service.clone())).or_insert(incident);
        }
    }
    let mut items = by_proxies(evidence);
    for service in &mut items {
        let key = (service.mesh.clone(), service.service.clone());
        service.traffic = traffic.remove(&key);
        if service.traffic.is_some() && service.service.kind != Kind::MeshService.name() {
            service.health = HealthStatus::new(HealthState::Online, "");
        }
        add_calls(service, by_service.get(&key).copied());
    }
    let missing = evidence.missing.clone();
    ServiceHealthList { items, missing }
}
