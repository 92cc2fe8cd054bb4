//! What follows from a proxy's Envoy having its listeners: the zone may send traffic to it, and tell other zones of an ingress.

use std::collections::BTreeMap;

use tracing::info;
use ursa_state::Op;
use ursa_zone_world::{
    phase::{self, Phase},
    proxy::{Advertised, GivenSpec, ProxyId},
    world::World,
};

use crate::connections::Connection;

/// What connected ingresses publish. One is told to other zones once its Envoy listens, and not any more once it drains.
pub(crate) fn advertised<'a>(
    world: &World,
    connected: impl Iterator<Item = (&'a ProxyId, &'a Connection)>,
) -> BTreeMap<ProxyId, Advertised> {
    let ingresses = connected.filter_map(|(proxy, connection)| Some((proxy, connection, connection.new.advertised.clone()?)));
    let serving = ingresses.filter(|(p, c, _)| c.is_serving() && phase_of(world, p) != Some(Phase::Draining));
    serving.map(|(proxy, _, advertised)| (proxy.clone(), advertised)).collect()
}

fn phase_of(world: &World, proxy: &ProxyId) -> Option<Phase> {
    let dataplane = world.mesh(&proxy.mesh)?.dataplanes.get(&proxy.name)?;
    Some(Phase::of(&dataplane.resource))
}

/// Ops that make Dataplanes ready whose proxies serve: they have taken their listeners, or it was another run that drained. The latter
/// happens when nobody was connected as that one asked: it was late, and this one was on its way back. A run that asked itself stays as
/// it asked; what a stock proxy wants, its Envoy's health tells.
pub(crate) fn served<'a>(world: &World, connected: impl Iterator<Item = (&'a ProxyId, &'a Connection)>) -> Vec<Op> {
    let mut ops = Vec::new();
    for (proxy, connection) in connected.filter(|(_, c)| c.is_serving()) {
        let Some(dataplane) = world.mesh(&proxy.mesh).and_then(|mesh| mesh.dataplanes.get(&proxy.name)) else {
            continue;
        };
        let stored = &dataplane.resource;
        let why = match (Phase::of(stored), connection.new.peer.instance.as_deref()) {
            (Phase::Starting, _) => "its Envoy listens",
            (Phase::Draining, Some(run)) if !phase::is_drained_by(stored, run) => "it was not this run that asked to drain",
            (Phase::Draining | Phase::Serving, _) => continue,
        };
        info!(%proxy, "{why}: traffic may be sent to it");
        let given = connection.new.given.as_ref().and_then(GivenSpec::value);
        ops.push(phase::serve(stored, given.as_ref()));
    }
    ops
}
