//! Refines the health of each service with its call statistics and alarms.

use std::collections::BTreeMap;

use ursa_model::Kind;
use ursa_traffic::{TrafficSummary, alarms::percent, detector, picture::ListOptions};

use crate::{
    Evidence,
    health::{Health, State},
    incident::{Blame, Incident},
    services::{ServiceHealth, Services, by_proxies},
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
fn add_calls(service: &mut ServiceHealth, incident: Option<&Incident>) {
    let (state, calls) = match (incident, bad_calls(service)) {
        (Some(incident), _) if incident.blame == Blame::Denial => (State::Degraded, format!("{}. {}", incident.summary, incident.reason)),
        (Some(incident), _) => {
            let alarm = &incident.alarm;
            let is_failing = incident.is_acute() && alarm.what != detector::Kind::Slow;
            let state = match (&alarm.unknown, is_failing) {
                (Some(_), _) => State::Unknown,
                (_, true) => State::Failing,
                _ => State::Degraded,
            };
            (state, format!("calls {}: {}. {}", alarm.verb(), alarm.extent(), incident.reason))
        }
        (None, Some(calls)) => (State::Degraded, calls),
        (None, None) => return,
    };
    let Health { state: own, reason, .. } = &service.health;
    service.health = match own {
        State::Idle if service.proxies.is_some() => Health::new(State::Offline, format!("{reason}; {calls}")),
        State::Offline => Health::new(State::Offline, format!("{reason}; {calls}")),
        State::Degraded => Health::new(state, format!("{reason}; {calls}")),
        _ => Health::new(state, calls),
    };
}

/// Determines the health of all services, from their proxies, calls and incidents.
pub fn of(evidence: &Evidence, incidents: &[Incident]) -> Services {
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
            service.health = Health::new(State::Online, "");
        }
        add_calls(service, by_service.get(&key).copied());
    }
    let missing = evidence.missing.clone();
    Services { items, missing }
}
