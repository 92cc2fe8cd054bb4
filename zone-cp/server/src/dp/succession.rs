//! Decides whether another proxy can take over the traffic of a proxy that is about to shut down. The last proxy of a service is not
//! drained, because calls would then fail during the whole drain, not only during the restart. This module does no I/O. [`super::drain`]
//! uses it.

use ursa_model::{
    Kind, Labels, Resource, ResourceKey, ResourceOrigin,
    kind::{dataplane::Dataplane, mesh_multi_zone_service::MeshMultiZoneService},
    proxy_faults::InboundPortFault,
};
use ursa_state::StoreView;
use ursa_zone_world::{phase::ProxyPhase, proxy::ProxyId, world::MeshSnapshot};

use crate::connections::{ConnectedProxies, ProxyRegistry};

/// Whether a proxy can be drained without failing calls. That is true if another connected proxy serves the same service, if one of the
/// proxy's services can fail over to another zone, or if the proxy has no callers.
pub(super) fn has_other(view: &StoreView, connections: &ProxyRegistry, proxy: &ProxyId, stored: &Resource) -> bool {
    let (mesh, connected) = (proxy.mesh.as_ref(), connections.now());
    let others = connected
        .iter()
        .map(|(other, _)| other)
        .filter(|other| other.mesh == proxy.mesh && other.name != proxy.name);
    let others = others.filter_map(|other| view.get(&ResourceKey::new(Kind::Dataplane, &other.mesh, &other.name).ok()?));
    let mut others = others.filter(|other| ProxyPhase::of(other) == ProxyPhase::Serving);
    if is_zone_proxy(stored) {
        let listeners = |resource: &Resource| {
            resource
                .spec::<Dataplane>()
                .map(|dataplane| dataplane.zone_listeners())
                .unwrap_or_default()
        };
        let (ingress, egress) = listeners(stored);
        return others.filter(|other| is_zone_proxy(other)).any(|other| {
            let has = listeners(other);
            (has.0 || !ingress) && (has.1 || !egress)
        });
    }
    if connections
        .mesh(mesh)
        .is_some_and(|indexed| has_sibling(view, &connected, &indexed, stored))
    {
        return true;
    }
    let of_mesh = || view.list_in(Kind::MeshService, mesh);
    let is_ours = |service: &&std::sync::Arc<Resource>| !matches!(service.origin(), Some(ResourceOrigin::Global));
    let services: Vec<_> = of_mesh().filter(is_ours).filter(|service| selects(service, stored)).collect();
    // A proxy without a service, such as a gateway or a job, has no callers in the mesh.
    if services.is_empty() {
        return true;
    }
    if others.any(|other| services.iter().any(|service| selects(service, other)) && !has_stopped(other)) {
        return true;
    }
    let stand_ins = view
        .list_in(Kind::MeshMultiZoneService, mesh)
        .filter_map(|shared| shared.spec::<MeshMultiZoneService>().ok());
    let mut stand_ins = stand_ins.map(|shared| shared.selector.mesh_service.match_labels);
    stand_ins.any(|wanted| {
        services.iter().any(|service| service.matches_labels(&wanted))
            && of_mesh().any(|service| !is_ours(&service) && service.matches_labels(&wanted) && service.spec["state"] == "Available")
    })
}

/// Looks for another instance in the mesh's index, so that a usual deploy does not go through the whole zone. The index may be older than
/// `view`, so it only proposes candidates.
fn has_sibling(view: &StoreView, connected: &ConnectedProxies, mesh: &MeshSnapshot, stored: &Resource) -> bool {
    let names = mesh
        .dataplanes
        .get(stored.name())
        .into_iter()
        .flat_map(|own| mesh.selection.services_of(own));
    let services = names.filter_map(|name| Some((view.get(&mesh.services.get(name)?.resource.key)?, mesh.selection.behind(name)?)));
    services.filter(|(service, _)| selects(service, stored)).any(|(service, proxies)| {
        proxies.iter().filter_map(|other| view.get(&other.resource.key)).any(|other| {
            let is_other = other.key != stored.key && connected.contains_key(&ProxyId::new(other.mesh(), other.name()));
            is_other && ProxyPhase::of(other) == ProxyPhase::Serving && selects(service, other) && !has_stopped(other)
        })
    })
}

/// Whether the sidecar reports a fault of the application at every inbound.
fn has_stopped(dataplane: &Resource) -> bool {
    let inbounds = dataplane
        .spec::<Dataplane>()
        .map(|spec| spec.networking.inbound)
        .unwrap_or_default();
    !inbounds.is_empty()
        && inbounds
            .iter()
            .all(|inbound| InboundPortFault::of(dataplane, inbound.port).is_some())
}

/// Like [`Dataplane::is_zone_proxy`], but quick for the many Dataplanes that are not zone proxies.
fn is_zone_proxy(dataplane: &Resource) -> bool {
    let listeners = dataplane
        .spec
        .pointer("/networking/listeners")
        .and_then(serde_json::Value::as_array);
    listeners.is_some_and(|listeners| !listeners.is_empty())
}

/// Like [`ursa_zone_world::services::selects`], but for stored resources.
fn selects(service: &Resource, dataplane: &Resource) -> bool {
    let selector = &service.spec["selector"];
    if let Some(name) = selector["dataplaneRef"]["name"].as_str() {
        return !name.is_empty() && (name == dataplane.name() || name == dataplane.display_name());
    }
    let wanted = selector["dataplaneLabels"]["matchLabels"].as_object();
    let wanted: Labels = wanted
        .into_iter()
        .flatten()
        .filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned())))
        .collect();
    !wanted.is_empty() && dataplane.matches_labels(&wanted)
}
