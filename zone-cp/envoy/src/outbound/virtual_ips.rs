//! The outbounds that applications call by name: a listener at the virtual IP of each destination.

use std::{collections::BTreeSet, net::Ipv4Addr, sync::Arc};

use ursa_model::{Kind, Kri};
use ursa_policy::{Backend, callable, names_of_callable};
use ursa_zone_world::{directory::Records, world::MeshWorld};

use super::{all, build_to};
use crate::{
    Builder,
    plan::{Socket, listener::Source},
};

/// Where a port of a destination is called by name. `None`: it has no virtual IP.
pub(super) fn virtual_socket(mesh: &MeshWorld, kri: &Kri, backend: &Backend<'_>) -> Option<Socket> {
    Some(Socket {
        ip: mesh.directory.address(kri)?.into(),
        port: u16::try_from(backend.port.port).ok()?,
    })
}

/// A listener at the virtual IP of every destination that the proxy may call, and the names of these.
pub(super) fn build(builder: &mut Builder<'_>) -> Option<Arc<Records>> {
    let source = builder.outbounds?;
    let (mesh, destinations) = (builder.mesh, builder.destinations);
    let listed = names_of_callable(builder.dataplane);
    match &listed {
        None => builder.reads.everything(),
        Some(names) => names.iter().for_each(|name| builder.reads.looked_for(name.as_deref())),
    }
    let networking = &builder.dataplane.spec.networking;
    // A Pod behind a headless Service is a destination at its own address. There it has its inbounds, and Envoy takes no second listener.
    let own = networking
        .address
        .parse::<Ipv4Addr>()
        .ok()
        .filter(|own| mesh.directory.is_taken(*own));
    // A proxy with a MeshProxyPatch cannot share its outbounds.
    let is_patched = builder.matched.proxy.contains_key(&Kind::MeshProxyPatch);
    if listed.is_none() && networking.outbound.is_empty() && own.is_none() && !is_patched && source == Source::HandedOver {
        let outbounds = all::of(builder);
        builder.reads.all_of(outbounds.reads());
        builder.endpoint_source = Some(outbounds.endpoint_source(builder.for_all));
        builder.shared.outbounds = Some(outbounds);
        return Some(mesh.directory.all());
    }
    let mut called = BTreeSet::new();
    for (kri, backend) in callable(builder.dataplane, destinations) {
        let socket = virtual_socket(mesh, &kri, &backend).filter(|socket| own.is_none_or(|own| socket.ip != own));
        if let Some(socket) = socket {
            build_to(builder, &backend, socket, source);
            called.insert(kri.with_section(""));
        }
    }
    Some(match listed {
        None => mesh.directory.all(),
        Some(_) => Arc::new(mesh.directory.records(|kri| called.contains(kri))),
    })
}
