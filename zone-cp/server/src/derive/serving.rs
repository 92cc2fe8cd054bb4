//! Marks a proxy as serving once its Envoy has accepted its listeners. The zone may then send traffic to the proxy. If the proxy is a zone
//! ingress, its address may then be published to other zones.

use std::collections::BTreeMap;

use tracing::info;
use ursa_state::WriteOp;
use ursa_zone_world::{
    phase::{self, ProxyPhase},
    proxy::{AdvertisedAddress, ProxyId, SubmittedDataplaneSpec},
    world::{MeshSnapshot, ZoneSnapshot},
};

use crate::connections::{ConnectedProxies, ProxyConnection};

/// Returns the advertised addresses of the zone ingresses that are connected, have accepted their listeners, and are not draining.
pub(crate) fn advertised<'a>(
    world: &ZoneSnapshot,
    connected: impl Iterator<Item = (&'a ProxyId, &'a ProxyConnection)>,
) -> BTreeMap<ProxyId, AdvertisedAddress> {
    let ingresses = connected.filter_map(|(proxy, connection)| Some((proxy, connection, connection.new.advertised.clone()?)));
    let serving = ingresses.filter(|(p, c, _)| c.is_serving() && phase_of(world, p) != Some(ProxyPhase::Draining));
    serving.map(|(proxy, _, advertised)| (proxy.clone(), advertised)).collect()
}

/// Whether all of a mesh's zone ingresses in the phase Serving are connected and have accepted their listeners. Only then may individual
/// instances of a service be published to other zones, because every ingress must get a filter chain (a "lane") for each instance
/// immediately.
pub(crate) fn routes_lanes(mesh: &MeshSnapshot, connected: &ConnectedProxies) -> bool {
    let mut in_use = ingresses(mesh, connected, ProxyPhase::Serving).peekable();
    in_use.peek().is_some() && in_use.all(|connection| connection.is_some_and(ProxyConnection::is_serving))
}

/// The connections of the ingresses that drain.
pub(super) fn draining_ingresses<'a>(mesh: &'a MeshSnapshot, connected: &'a ConnectedProxies) -> impl Iterator<Item = &'a ProxyConnection> {
    ingresses(mesh, connected, ProxyPhase::Draining).flatten()
}

/// The connection of each ingress in this phase, or `None` if it is not connected.
fn ingresses<'a>(
    mesh: &'a MeshSnapshot,
    connected: &'a ConnectedProxies,
    phase: ProxyPhase,
) -> impl Iterator<Item = Option<&'a ProxyConnection>> {
    let all = mesh.ingresses.iter().filter_map(|name| mesh.dataplanes.get(name));
    all.filter(move |ingress| ProxyPhase::of(&ingress.resource) == phase)
        .map(|ingress| connected.get(&ProxyId::new(&mesh.mesh, ingress.resource.name())))
}

fn phase_of(world: &ZoneSnapshot, proxy: &ProxyId) -> Option<ProxyPhase> {
    let dataplane = world.mesh(&proxy.mesh)?.dataplanes.get(&proxy.name)?;
    Some(ProxyPhase::of(&dataplane.resource))
}

/// Returns the ops that move Dataplanes into the phase Serving. A starting proxy moves there once its Envoy has accepted its listeners.
///
/// When a sidecar restarts, the old process' drain request can arrive while the new process connects. The proxy then returns to Serving
/// too. If the new process requested the drain, the proxy stays draining. This function does not end the drain of an unmodified `kuma-dp`:
/// Envoy's health check does that.
pub(crate) fn served<'a>(world: &ZoneSnapshot, connected: impl Iterator<Item = (&'a ProxyId, &'a ProxyConnection)>) -> Vec<WriteOp> {
    let mut ops = Vec::new();
    for (proxy, connection) in connected.filter(|(_, c)| c.is_serving()) {
        let Some(dataplane) = world.mesh(&proxy.mesh).and_then(|mesh| mesh.dataplanes.get(&proxy.name)) else {
            continue;
        };
        let stored = &dataplane.resource;
        let why = match (ProxyPhase::of(stored), connection.new.peer.instance.as_deref()) {
            (ProxyPhase::Starting, _) => "its Envoy listens",
            (ProxyPhase::Draining, Some(run)) if !phase::is_drained_by(stored, run) => "another run of the proxy requested the drain",
            (ProxyPhase::Draining | ProxyPhase::Serving, _) => continue,
        };
        info!(%proxy, "{why}: traffic may be sent to it");
        let given = connection.new.given.as_ref().and_then(SubmittedDataplaneSpec::value);
        ops.push(phase::serve(stored, given.as_ref()));
    }
    ops
}
