//! Finds calls that a rollout may break without any sign in the traffic statistics. Such a rollout pauses, and tells the user what Ursa cannot see.

use std::collections::BTreeMap;

use ursa_model::{Kind, Resource, kind::mesh_service::MeshServicePort};
use ursa_state::ResourceCatalog;
use ursa_traffic::{CalledServicePort, TrafficEdge};

use crate::{
    ActiveRollout, RolloutScope, TrafficSample,
    scope::{Exposure, callee},
};

/// The policy kinds that affect a TCP connection only at the moment when it is opened.
const ON_CONNECT: [Kind; 5] = [
    Kind::MeshTrafficPermission,
    Kind::MeshTLS,
    Kind::MeshTCPRoute,
    Kind::MeshRateLimit,
    Kind::MeshProxyPatch,
];

/// The protocol of each port of the mesh's services.
fn protocols(catalog: &ResourceCatalog, mesh: &str) -> BTreeMap<CalledServicePort, String> {
    let mut protocols = BTreeMap::new();
    let mut add = |service: &Resource| {
        let spec = service.spec.value();
        let ports: Vec<MeshServicePort> = serde_json::from_value(spec["ports"].clone()).unwrap_or_default();
        for port in ports {
            let callee = CalledServicePort {
                port: port.section(),
                ..callee(service)
            };
            protocols.insert(callee, port.app_protocol);
        }
    };
    for kind in [Kind::MeshService, Kind::MeshMultiZoneService] {
        catalog.list_in(kind, mesh).iter().for_each(|service| add(service));
    }
    protocols
}

/// Looks for calls that the rollout's current wave may break without any sign in the traffic statistics. Returns a sentence for the user
/// about the first such case.
pub(crate) fn find(rollout: &ActiveRollout, scope: &RolloutScope, sample: &TrafficSample, catalog: &ResourceCatalog) -> Option<String> {
    let changes = |kinds: &[Kind]| rollout.spec.changes.iter().any(|change| kinds.contains(&change.kind));
    let edges = || sample.edges.iter().filter(|(edge, _)| scope.of_edge(edge) == Exposure::Now);
    if changes(&[Kind::MeshPassthrough]) && !edges().any(|(edge, counts)| edge.to.is_passthrough() && counts.calls() > 0) {
        return Some(
            "Ursa cannot see what the MeshPassthrough does: no call to an address outside of the mesh has ended in this wave".to_owned(),
        );
    }
    // An open TCP connection also keeps its idle timeout.
    let mut timeouts = rollout.spec.changes.iter().filter(|change| change.kind == Kind::MeshTimeout);
    let sets_idle_timeout = timeouts.any(|change| {
        change
            .spec
            .as_ref()
            .is_some_and(|spec| spec.to_string().contains("\"idleTimeout\""))
    });
    let needs_new_connections = changes(&ON_CONNECT) || sets_idle_timeout;
    let protocols = protocols(catalog, rollout.resource.mesh());
    let title = |edge: &TrafficEdge| format!("from {} in {} to {}", edge.from, edge.from.zone, edge.to);
    edges().find_map(|(edge, counts)| match protocols.get(&edge.to)?.as_str() {
        "http" => None,
        protocol if counts.classified * 2 < counts.calls() => Some(format!(
            "Ursa cannot see whether {protocol} calls {} fail: their sidecar is kuma-dp",
            title(edge)
        )),
        "http2" | "grpc" => None,
        _ => (counts.calls() == 0 && sample.open.contains(edge) && needs_new_connections).then(|| {
            format!(
                "Ursa cannot see whether new connections {} work: only earlier ones are open; restart one caller",
                title(edge)
            )
        }),
    })
}
