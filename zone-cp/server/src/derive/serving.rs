//! Marks a proxy as serving once its Envoy has accepted its listeners. The zone may then send traffic to the proxy. If the proxy is a zone
//! ingress, its address may then be published to other zones.

use std::collections::BTreeMap;

use tracing::info;
use ursa_state::Op;
use ursa_zone_world::{
    phase::{self, Phase},
    proxy::{Advertised, GivenSpec, ProxyId},
    world::{MeshWorld, World},
};

use crate::connections::{Connected, Connection};

/// Returns the advertised addresses of the zone ingresses that are connected, have accepted their listeners, and are not draining.
pub(crate) fn advertised<'a>(
    world: &World,
    connected: impl Iterator<Item = (&'a ProxyId, &'a Connection)>,
) -> BTreeMap<ProxyId, Advertised> {
    let ingresses = connected.filter_map(|(proxy, connection)| Some((proxy, connection, connection.new.advertised.clone()?)));
    let serving = ingresses.filter(|(p, c, _)| c.is_serving() && phase_of(world, p) != Some(Phase::Draining));
    serving.map(|(proxy, _, advertised)| (proxy.clone(), advertised)).collect()
}

/// Whether all of a mesh's zone ingresses in the phase Serving are connected and have accepted their listeners. Only then may individual
/// instances of a service be published to other zones, because every ingress must get a filter chain (a "lane") for each instance
/// immediately.
pub(crate) fn routes_lanes(mesh: &MeshWorld, connected: &Connected) -> bool {
    let mut in_use = ingresses(mesh, connected, Phase::Serving).peekable();
    in_use.peek().is_some() && in_use.all(|connection| connection.is_some_and(Connection::is_serving))
}

/// The connections of the ingresses that drain.
pub(super) fn draining_ingresses<'a>(mesh: &'a MeshWorld, connected: &'a Connected) -> impl Iterator<Item = &'a Connection> {
    ingresses(mesh, connected, Phase::Draining).flatten()
}

/// The connection of each ingress in this phase, or `None` if it is not connected.
fn ingresses<'a>(mesh: &'a MeshWorld, connected: &'a Connected, phase: Phase) -> impl Iterator<Item = Option<&'a Connection>> {
    let all = mesh.ingresses.iter().filter_map(|name| mesh.dataplanes.get(name));
    all.filter(move |ingress| Phase::of(&ingress.resource) == phase)
        .map(|ingress| connected.get(&ProxyId::new(&mesh.mesh, ingress.resource.name())))
}

fn phase_of(world: &World, proxy: &ProxyId) -> Option<Phase> {
    let dataplane = world.mesh(&proxy.mesh)?.dataplanes.get(&proxy.name)?;
    Some(Phase::of(&dataplane.resource))
}

/// Returns the ops that move Dataplanes into the phase Serving. A starting proxy moves there once its Envoy has accepted its listeners.
///
/// When a sidecar restarts, the old process' drain request can arrive while the new process connects. The proxy then returns to Serving
/// too. If the new process requested the drain, the proxy stays draining. This function does not end the drain of an unmodified `kuma-dp`:
/// Envoy's health check does that.
pub(crate) fn served<'a>(world: &World, connected: impl Iterator<Item = (&'a ProxyId, &'a Connection)>) -> Vec<Op> {
    let mut ops = Vec::new();
    for (proxy, connection) in connected.filter(|(_, c)| c.is_serving()) {
        let Some(dataplane) = world.mesh(&proxy.mesh).and_then(|mesh| mesh.dataplanes.get(&proxy.name)) else {
            continue;
        };
        let stored = &dataplane.resource;
        let why = match (Phase::of(stored), connection.new.peer.instance.as_deref()) {
            (Phase::Starting, _) => "its Envoy listens",
            (Phase::Draining, Some(run)) if !phase::is_drained_by(stored, run) => "another run of the proxy requested the drain",
            (Phase::Draining | Phase::Serving, _) => continue,
        };
        info!(%proxy, "{why}: traffic may be sent to it");
        let given = connection.new.given.as_ref().and_then(GivenSpec::value);
        ops.push(phase::serve(stored, given.as_ref()));
    }
    ops
}
