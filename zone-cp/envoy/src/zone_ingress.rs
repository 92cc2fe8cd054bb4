//! Builds the listeners of a zone ingress. It passes TLS through, and routes by SNI to a local service or to this zone's egress. It has no TLS
//! context, so it needs no identity and cannot read the traffic.
//!
//! A port is known by the SNI with its name, and also by the one with its number: a Kuma 2.14 proxy with an explicit outbound writes
//! the section as the outbound does, and an outbound can only say a number (docs/guides/migrate-from-kuma.md).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use ursa_model::{
    kind::{
        dataplane::{Listener as ModelListener, ListenerType},
        mesh_external_service::{EGRESS_ZONE, MeshExternalService},
    },
    sni::sni as sni_of,
};
use ursa_policy::{Backend, Destination, Parsed};
use ursa_zone_world::{phase, services::is_local};

use super::{
    Builder, CONNECT_TIMEOUT,
    endpoints::Reach,
    names,
    plan::{
        Cluster, Listener, Socket,
        cluster::Members,
        listener::{Direction, FilterChain, Handler, Source, TcpProxy},
    },
    policy,
};

pub(super) fn build(builder: &mut Builder<'_>) {
    let listeners = builder
        .dataplane
        .spec
        .networking
        .listeners
        .iter()
        .filter(|l| l.kind == ListenerType::ZoneIngress);
    for listener in listeners {
        build_one(builder, listener);
    }
}

/// Where a listener of a zone proxy listens. `None`, with a warning, if that cannot be told.
pub(super) fn socket(builder: &mut Builder<'_>, model: &ModelListener, name: &str) -> Option<Socket> {
    let networking = &builder.dataplane.spec.networking;
    let address = if model.address.is_empty() {
        &networking.address
    } else {
        &model.address
    };
    // Without the wildcard check of other sockets: a zone proxy may listen on all addresses.
    match (builder.mesh.ip(address), u16::try_from(model.port)) {
        (Some(ip), Ok(port)) if port != 0 => Some(Socket { ip, port }),
        _ => {
            builder.plan.warn(format!(
                "{name} is left out: {address:?} port {} is not a valid port with an IP address or a name that resolves",
                model.port
            ));
            None
        }
    }
}

fn build_one(builder: &mut Builder<'_>, model: &ModelListener) {
    let section = model.section();
    let name = names::zone_ingress(&section);
    let Some(socket) = socket(builder, model, &name) else {
        return;
    };
    builder.reads.looked_for(None);
    let mut chains = BTreeMap::new();
    let mut by_number = Vec::new();
    let mesh = builder.mesh;
    // Other zones call the services of this one, and servers outside that are called through its egress alone.
    let is_pinned_here = |service: &Arc<Parsed<MeshExternalService>>| service.resource.label(EGRESS_ZONE) == Some(&*mesh.zone);
    let is_here = |destination: &&Destination| {
        destination.members().iter().any(|service| is_local(&service.resource)) || destination.outside().is_some_and(is_pinned_here)
    };
    for destination in builder.destinations.iter().filter(is_here) {
        if destination.outside().is_some() {
            builder.reads.egresses();
        }
        let resource = destination.resource();
        for port in destination.ports() {
            let to = Backend { destination, port };
            let cluster_name = to.kri().to_string();
            let Some(sni) = sni_of(resource, &port.section()) else {
                builder.plan.warn(format!(
                    "{cluster_name} cannot be reached from other zones: its name cannot be an SNI"
                ));
                continue;
            };
            if chains.contains_key(&sni) {
                builder
                    .plan
                    .warn(format!("{cluster_name} stands for the oldest of several services or ports"));
                continue;
            }
            let mut chain = FilterChain {
                name: Some(cluster_name.clone()),
                server_names: vec![sni.clone()],
                ..FilterChain::new(Handler::Tcp(TcpProxy::to(&cluster_name)))
            };
            let mut cluster = Cluster::new(Members::Eds, CONNECT_TIMEOUT);
            policy::ingress(builder.matched, &section, &sni, &mut chain, &mut cluster);
            by_number.extend(sni_of(resource, &port.port.to_string()).map(|number| (number, sni.clone())));
            chains.insert(sni, chain);
            let endpoints = builder
                .for_all
                .endpoints
                .of_port(mesh, &to, Reach::Zone, &mut builder.plan, &mut builder.reads);
            builder.plan.endpoints.insert(cluster_name.clone(), endpoints);
            builder.plan.clusters.insert(cluster_name, cluster);
        }
    }
    if chains.is_empty() {
        return;
    }
    // A name always wins over a number: another port may have this port's number as its name.
    let mut numbers = BTreeSet::new();
    for (number, sni) in by_number {
        if !chains.contains_key(&number)
            && numbers.insert(number.clone())
            && let Some(chain) = chains.get_mut(&sni)
        {
            chain.server_names.push(number);
        }
    }
    let listener = Listener {
        socket,
        source: Source::OwnSocket,
        direction: Direction::Unspecified,
        tls_inspector: true,
        first_bytes: None,
        public: None,
        chains: chains.into_values().collect(),
        tags: phase::shown(&builder.dataplane.resource),
    };
    builder.listen(&name, listener);
}
