//! Builds the listeners of a zone ingress. It passes TLS through, and routes by SNI to a local service or to this zone's egress. It cannot
//! read the traffic, and needs an identity only for the [`tunnels`] of hidden zones.
//!
//! Each port has two SNIs, one with its name and one with its number. A Kuma 2.14 proxy with an
//! explicit outbound sends the number, because an outbound cannot name a port
//! (docs/guides/migrate-from-kuma.md).
//!
//! An HTTP port has a second chain and cluster, for SNIs that name an instance (`endpoints/remote.rs`).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use ursa_model::{
    kind::{
        dataplane::{Listener as ModelListener, ListenerType},
        mesh_external_service::{EGRESS_ZONE, MeshExternalService},
    },
    service_labels,
    sni::sni as sni_of,
};
use ursa_policy::{Backend, Destination, Parsed};
use ursa_zone_world::{phase, services::is_local, world::is_egress};

use super::{
    Builder, CONNECT_TIMEOUT, encode,
    endpoints::{Reach, lane_suffix, relayed_sni},
    names,
    plan::{
        Cluster, Listener, Socket,
        balancer::Balancer,
        cluster::{Leg, Members},
        extension::Extension,
        listener::{Direction, FilterChain, Handler, Source, TcpProxy},
    },
    policy,
};

mod tunnels;

/// Key of the Envoy filter state that selects a service instance. Its value is derived from the connection's SNI, and is a position on the
/// hash ring of the instances.
const LANE: &str = "ursa.lane";
/// Minimum size of the hash ring that maps SNIs to instances. Each instance needs at least one entry, and Envoy's rounding can take
/// one away. So this size, which gives two to each of 255 instances, is enough for that many.
const RING_SIZE: u32 = 256;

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

/// Returns the address of a zone proxy's listener. If the address or port is invalid, adds a
/// warning and returns `None`.
pub(super) fn socket(builder: &mut Builder<'_>, model: &ModelListener, name: &str) -> Option<Socket> {
    let networking = &builder.dataplane.spec.networking;
    let address = if model.address.is_empty() {
        &networking.address
    } else {
        &model.address
    };
    // Unlike other sockets, this one may be a wildcard address, because a zone proxy may listen on all addresses.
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
    // Other zones may call two kinds of destination through this ingress: this zone's services, and the external services that must be
    // called through this zone's egress.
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
            let Some(sni) = to.sni() else {
                builder.plan.warn(format!(
                    "{cluster_name} cannot be reached from other zones: its name cannot be an SNI"
                ));
                continue;
            };
            if chains.contains_key(&sni) {
                builder.plan.warn(format!(
                    "several services or ports have the name {cluster_name}; only the oldest is reachable"
                ));
                continue;
            }
            let chain_name = Some(cluster_name.clone());
            let cluster_name = match destination.outside().is_some() && is_egress(builder.dataplane) {
                true => names::to_egresses(&cluster_name),
                false => cluster_name,
            };
            let mut chain = FilterChain {
                name: chain_name,
                server_names: vec![sni.clone()],
                ..FilterChain::new(Handler::Tcp(TcpProxy::to(&cluster_name)))
            };
            let mut cluster = Cluster::new(Members::Eds, CONNECT_TIMEOUT);
            cluster.leg = Some(Leg::FromIngress);
            cluster.slow_start = service_labels::slow_start(destination.service_labels());
            policy::ingress(builder.matched, &section, &sni, &mut chain, &mut cluster);
            by_number.extend(sni_of(resource, &port.port.to_string()).map(|number| (number, sni.clone())));
            chain.server_names.extend(relayed_sni(mesh, &to, &mesh.zone, &sni));
            if lane_suffix(mesh, &to).is_some() {
                let lanes = build_lanes(builder, &to, chain.clone(), cluster.clone());
                chains.insert(format!("*.{sni}"), lanes);
            }
            chains.insert(sni, chain);
            let endpoints = builder
                .for_all
                .endpoints
                .of_port(mesh, &to, Reach::Zone, &mut builder.plan, &mut builder.reads);
            builder.plan.endpoints.insert(cluster_name.clone(), endpoints);
            builder.plan.clusters.insert(cluster_name, cluster);
        }
    }
    let of_tunnels = tunnels::build(builder, &section, &socket);
    if chains.is_empty() && of_tunnels.is_empty() {
        return;
    }
    // Also accept SNIs that identify a port by its number. Skip such an SNI if another port has that number as its name, because the name
    // takes precedence.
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
        crosses_zones: true,
        has_short_queue: false,
        logs_outside: false,
        first_bytes: None,
        pipe: None,
        public: None,
        chains: chains.into_values().chain(of_tunnels).collect(),
        tags: phase::shown(&builder.dataplane.resource),
    };
    builder.listen(&name, listener);
}

/// Builds the filter chain and cluster for connections whose SNI names a single instance of a port. They are copies of the port's own chain
/// and cluster, so they keep its policies and count in its statistics.
fn build_lanes(builder: &mut Builder<'_>, to: &Backend<'_>, mut chain: FilterChain, mut cluster: Cluster) -> FilterChain {
    let port = to.kri().to_string();
    let name = format!("{port}_lanes");
    chain.name = Some(name.clone());
    chain.server_names.iter_mut().for_each(|sni| sni.insert_str(0, "*."));
    let position = Extension::new("envoy.filters.network.set_filter_state", LANE, encode::crossing::ring_position);
    chain.filters.push(position);
    if let Handler::Tcp(tcp) = &mut chain.handler {
        tcp.targets = TcpProxy::to(&name).targets;
        tcp.hashed_state = Some(LANE);
    }
    cluster.stat_name = Some(port);
    cluster.balancer = Some(Balancer::RingHash {
        is_murmur: false,
        smallest: Some(RING_SIZE),
        largest: None,
    });
    let shared = &builder.for_all.endpoints;
    let endpoints = shared.of_port(builder.mesh, to, Reach::Lanes, &mut builder.plan, &mut builder.reads);
    builder.plan.endpoints.insert(name.clone(), endpoints);
    builder.plan.clusters.insert(name, cluster);
    chain
}
