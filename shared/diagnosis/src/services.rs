//! Determines the health of each service from its proxies. [`crate::service_calls`] then refines it with call statistics. The `status` of a
//! service is not enough, because it also counts the Dataplanes of dead proxies.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use ursa_model::{
    Kind, Kri, Resource,
    kind::mesh_service::{MeshService, ServiceState, UnmeshedEndpoints},
    labels,
};
use ursa_traffic::{CalledServicePort, picture::TrafficStats};

use crate::{
    IncidentEvidence,
    connected::ServiceProxyIndex,
    evidence::callee,
    health::{self, HealthState, HealthStatus},
};

/// The response of `GET /_health/services`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "Services")]
pub struct ServiceHealthList {
    pub items: Vec<ServiceHealth>,
    /// The zones whose calls are not known.
    pub missing: Vec<ursa_traffic::picture::MissingZone>,
}

/// The state of a MeshService, MeshMultiZoneService or MeshExternalService.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct ServiceHealth {
    pub mesh: String,
    /// The name under which this control plane stores the service.
    pub name: String,
    /// The service's name in traffic statistics.
    pub service: CalledServicePort,
    #[serde(flatten)]
    pub health: HealthStatus,
    /// The counts of the service's proxies. `None` if this control plane does not know its proxies.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proxies: Option<ReadyProxies>,
    /// The workloads behind the service. Traffic statistics list the service's outgoing calls under these names.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub workloads: BTreeSet<String>,
    /// The calls to the service in the last minute. `None` if there were none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub traffic: Option<TrafficStats>,
}

/// The number of a service's proxies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct ReadyProxies {
    /// Proxies that are connected and have a ready inbound.
    pub ready: usize,
    pub total: usize,
}

/// Determines a service's health from the state that its zone has published.
pub fn by_published_state(state: ServiceState) -> HealthStatus {
    match state {
        ServiceState::Available => HealthStatus::new(HealthState::Online, ""),
        ServiceState::Unavailable => HealthStatus::new(HealthState::Offline, "its zone says that none of its proxies is ready"),
    }
}

/// Sets the state of a MeshService from its proxies.
fn add_proxies(service: &mut ServiceHealth, resource: &Resource, evidence: &IncidentEvidence, connections: &ServiceProxyIndex<'_>) {
    let IncidentEvidence { catalog, here, now, .. } = evidence;
    let (spec, zone): (MeshService, _) = (resource.spec().unwrap_or_default(), &service.service.zone);
    if here.as_ref().is_some_and(|here| here != zone) {
        service.health = by_published_state(spec.state);
        return;
    }
    let behind: Vec<&Resource> = connections.behind(resource, &spec).collect();
    service.workloads = behind.iter().map(|proxy| proxy.reported_workload().to_owned()).collect();
    if health::is_zone_offline(catalog, here.as_deref(), zone) {
        service.health = HealthStatus::in_disconnected_zone(zone);
        return;
    }
    let is_ready = |proxy: &&&Resource| !health::of_proxy(catalog, here.as_deref(), proxy, *now).takes_no_calls();
    let (ready, total) = (behind.iter().filter(is_ready).count(), behind.len());
    let others = UnmeshedEndpoints::of(resource);
    if ready == 0 && !others.is_empty() {
        service.health = match others.called.is_empty() {
            true => HealthStatus::new(HealthState::Offline, "its ready Pods have no sidecar, and mutual TLS is strict"),
            false => HealthStatus::new(HealthState::Online, "its ready Pods have no sidecar, and are called in plain text"),
        };
        return;
    }
    let selected = spec.selector.dataplane_labels.as_ref();
    let workload = selected.and_then(|selected| selected.match_labels.get(labels::WORKLOAD));
    let is_own =
        |lost: &crate::LostProxy| lost.mesh == service.mesh && lost.zone == *zone && lost.workload == workload.map_or("", String::as_str);
    let reason = format!("{ready} of its {total} proxies are connected and ready");
    service.proxies = Some(ReadyProxies { ready, total });
    service.health = match (ready, total) {
        (_, 0) if evidence.lost.iter().any(is_own) => HealthStatus::new(HealthState::Offline, "its last proxy was lost"),
        (_, 0) => HealthStatus::new(HealthState::Idle, "it has no proxy"),
        (0, _) => HealthStatus::new(HealthState::Offline, reason),
        _ if ready < total => HealthStatus::new(HealthState::Degraded, reason),
        _ => HealthStatus::new(HealthState::Online, ""),
    };
}

/// Determines the health of all services from their proxies only.
pub(crate) fn by_proxies(evidence: &IncidentEvidence) -> Vec<ServiceHealth> {
    let kinds = [Kind::MeshService, Kind::MeshMultiZoneService, Kind::MeshExternalService];
    let resources: Vec<_> = kinds.into_iter().flat_map(|kind| evidence.list(kind)).collect();
    let connections = ServiceProxyIndex::of(resources.iter().map(AsRef::as_ref), &evidence.catalog, evidence.here.as_deref());
    let judge = |resource: &std::sync::Arc<Resource>| {
        let mut service = ServiceHealth {
            mesh: resource.mesh().to_owned(),
            name: resource.name().to_owned(),
            service: callee(Kri::of(resource)?),
            health: HealthStatus::new(HealthState::Idle, "it had no calls in the last minute"),
            ..ServiceHealth::default()
        };
        if resource.kind() == Kind::MeshService {
            add_proxies(&mut service, resource, evidence, &connections);
        }
        Some(service)
    };
    resources.iter().filter_map(judge).collect()
}
