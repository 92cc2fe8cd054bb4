//! Finds the instances of a service at which the calls fail.

use std::sync::Arc;

use ursa_model::{
    Kind, Resource, ResourceKey, instances,
    kind::{dataplane::Dataplane, mesh_service::MeshService},
    labels,
    proxy_faults::{InboundPortFault, is_refusing},
};
use ursa_traffic::{detector, reason::Reason};

use super::TrafficIncident;
use crate::{IncidentEvidence, services::ServiceHealth};

/// The Dataplanes behind a MeshService.
pub(super) fn behind(service: &ServiceHealth, evidence: &IncidentEvidence) -> Vec<Arc<Resource>> {
    let key = ResourceKey::new(Kind::MeshService, &service.mesh, &service.name).ok();
    let Some(stored) = key
        .and_then(|key| evidence.catalog.get(&key))
        .filter(|_| !service.workloads.is_empty())
    else {
        return Vec::new();
    };
    let MeshService { selector, .. } = stored.spec().unwrap_or_default();
    let mut proxies = evidence.catalog.list_in(Kind::Dataplane, &service.mesh);
    proxies.retain(|proxy| ursa_model::kind::mesh_service::is_behind(stored, &selector, proxy));
    proxies
}

/// Whether `host` in a caller's statistics refers to this Dataplane. `host` is an address for a proxy in the caller's zone, and an instance id for one in
/// another zone.
pub(super) fn is_host(proxy: &Resource, host: &str) -> bool {
    let Some((address, _port)) = host.rsplit_once(':') else {
        // In its own zone, the name of a Pod's Dataplane ends in the namespace.
        let namespace = proxy.label(labels::K8S_NAMESPACE).map(|namespace| format!(".{namespace}"));
        return instances::id(&(proxy.display_name().to_owned() + &namespace.unwrap_or_default()), 0) == host;
    };
    proxy
        .spec::<Dataplane>()
        .is_ok_and(|spec| spec.networking.address == address.trim_matches(['[', ']']))
}

/// Returns the display name of the instance that has nearly all failures, if the service has other instances too.
pub(super) fn culprit(incident: &TrafficIncident, service: &ServiceHealth, evidence: &IncidentEvidence) -> Option<String> {
    let counts = &incident.alarm.counts;
    let proxies = (incident.alarm.what == detector::AlarmKind::Failed && !counts.instances.is_empty()).then_some(service);
    let proxies = behind(proxies?, evidence);
    let failures = |proxy: &Resource| -> u64 {
        counts
            .instances
            .iter()
            .filter(|(host, _)| is_host(proxy, host))
            .map(|(_, calls)| calls)
            .sum()
    };
    let (own, culprit) = proxies
        .iter()
        .map(|proxy| (failures(proxy), proxy))
        .max_by_key(|(failures, _)| *failures)?;
    // Count only failures that belong to an instance. A failed TCP call to another zone is attributed to that zone's ingress.
    let at_instances: u64 = proxies.iter().map(|proxy| failures(proxy)).sum();
    let is_alone = own * 10 >= at_instances * 9 && own * 4 >= counts.failed() && incident.alarm.share < 0.9;
    (is_alone && own > 0 && proxies.len() > 1).then(|| culprit.display_name().to_owned())
}

/// Says what keeps calls away from one failing instance.
pub(super) fn remedy(incident: &TrafficIncident) -> &'static str {
    if incident.is_mostly(Reason::is_answer) {
        "After some dozens of calls, callers avoid such an instance with adaptive round robin"
    } else if incident.is_mostly(|reason| matches!(reason, Reason::Timeout | Reason::Abandoned)) {
        "If the service has a short `streamIdleTimeout` in a MeshTimeout's `rules`, HTTP callers avoid an instance that hangs with adaptive round robin"
    } else {
        "The `outlierDetection` of a MeshCircuitBreaker can eject it"
    }
}

/// Returns what is wrong with the application and what to do, if the calls cannot connect because each sidecar of the service refuses a port.
pub(super) fn refusal(
    incident: &TrafficIncident,
    service: &ServiceHealth,
    evidence: &IncidentEvidence,
) -> Option<(&'static str, &'static str)> {
    let service = incident.is_mostly(|reason| reason == Reason::Unreachable).then_some(service)?;
    let fault = |proxy: &Arc<Resource>| {
        let inbounds = proxy.spec::<Dataplane>().ok()?.networking.inbound;
        let refused = inbounds
            .iter()
            .find(|inbound| !matches!(inbound.protocol(), "http" | "http2" | "grpc") && is_refusing(proxy, inbound.port))?;
        Some(crate::proxy_faults::describe(proxy, InboundPortFault::of(proxy, refused.port)?))
    };
    let faults: Option<Vec<_>> = behind(service, evidence).iter().map(fault).collect();
    faults?.first().copied()
}
