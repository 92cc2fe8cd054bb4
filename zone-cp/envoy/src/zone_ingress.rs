//! Builds the listeners of a zone ingress. It passes TLS through, and routes by SNI to a local service or to this zone's egress. It cannot
//! read the traffic, and needs an identity only for the [`tunnels`] of hidden zones.
//!
//! Each port has two SNIs, one with its name and one with its number. A Kuma 2.14 proxy with an
//! explicit outbound sends the number, because an outbound cannot name a port
//! (docs/guides/migrate-from-kuma-3.md).
//!
//! An HTTP port has a second chain and cluster, for SNIs that name an instance (`endpoints/remote.rs`). In a large zone, a port gets
//! its chains and clusters only once it is called. Until then it is a row in one of the [`tables`].

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use ursa_model::{
    kind::{
        dataplane::{DataplaneListener, ListenerType},
        mesh_external_service::{EGRESS_ZONE, MeshExternalService},
    },
    service_labels,
    sni::sni as sni_of,
};
use ursa_policy::{DestinationPort, ParsedResource, ServiceDestination};
use ursa_zone_world::{phase, services::is_local, world::is_egress};
use ursa_zone_xds::ingress::{self, IngressPorts};

use super::{
    Builder, CONNECT_TIMEOUT, encode,
    endpoints::{Reach, lane_suffix, relayed_sni, reserve::ReserveKind},
    names,
    outbound::EdsCluster,
    plan::{
        ClusterPlan, IpAndPort, ListenerPlan,
        balancer::BalancerPlan,
        cluster::{ClusterDiscovery, CrossZoneHop},
        extension::FilterExtension,
        health_check::HealthCheckPlan,
        listener::{ConnectionHandler, ConnectionSource, FilterChain, ListenerDirection, TcpProxy},
    },
    policy,
};

mod tables;
mod tunnels;

/// Key of the Envoy filter state that selects a service instance. Its value is derived from the connection's SNI, and is a position on the
/// hash ring of the instances.
const LANE: &str = "ursa.lane";
/// Minimum size of the hash ring that maps SNIs to instances. Each instance needs at least one entry, and Envoy's rounding can take
/// one away. So this size, which gives two to each of 255 instances, is enough for that many.
const RING_SIZE: u32 = 256;
/// Connection attempts of an ingress, where it chooses the instance.
const CONNECT_ATTEMPTS: u32 = 3;

/// A port that other zones can call through the ingress.
struct Port<'a> {
    to: DestinationPort<'a>,
    kri: String,
    sni: String,
    /// All SNIs of the port itself.
    server_names: Vec<String>,
    /// The patterns of the SNIs that name an instance.
    lane_names: Vec<String>,
}

/// Builds the listeners. `instance` is the id of the ingress' process.
pub(super) fn build(builder: &mut Builder<'_>, instance: Option<&str>) {
    let listeners = builder.dataplane.spec.networking.listeners.iter();
    let listeners = Vec::from_iter(listeners.filter(|l| l.kind == ListenerType::ZoneIngress));
    for listener in &listeners {
        build_one(builder, listener, instance.unwrap_or_default(), listeners.len() == 1);
    }
}

/// Returns the address of a zone proxy's listener. If the address or port is invalid, adds a
/// warning and returns `None`.
pub(super) fn socket(builder: &mut Builder<'_>, model: &DataplaneListener, name: &str) -> Option<IpAndPort> {
    let networking = &builder.dataplane.spec.networking;
    let address = if model.address.is_empty() {
        &networking.address
    } else {
        &model.address
    };
    // Unlike other sockets, this one may be a wildcard address, because a zone proxy may listen on all addresses.
    match (builder.mesh.ip(address), u16::try_from(model.port)) {
        (Some(ip), Ok(port)) if port != 0 => Some(IpAndPort { ip, port }),
        _ => {
            builder.plan.warn(format!(
                "{name} is left out: {address:?} port {} is not a valid port with an IP address or a name that resolves",
                model.port
            ));
            None
        }
    }
}

/// Returns the ports that other zones may call: those of this zone's services, and of the external services that must be called through
/// this zone's egress.
fn ports<'a>(builder: &mut Builder<'a>) -> Vec<Port<'a>> {
    builder.reads.record_lookup(None);
    let (mesh, mut ports, mut taken) = (builder.mesh, Vec::new(), BTreeSet::new());
    let is_pinned_here = |service: &Arc<ParsedResource<MeshExternalService>>| service.resource.label(EGRESS_ZONE) == Some(&*mesh.zone);
    let is_here = |destination: &&ServiceDestination| {
        destination.members().iter().any(|service| is_local(&service.resource)) || destination.outside().is_some_and(is_pinned_here)
    };
    for destination in builder.destinations.iter().filter(is_here) {
        if destination.outside().is_some() {
            builder.reads.egresses();
        }
        for port in destination.ports() {
            let to = DestinationPort { destination, port };
            let kri = to.kri().to_string();
            let Some(sni) = to.sni() else {
                builder
                    .plan
                    .warn(format!("{kri} cannot be reached from other zones: its name cannot be an SNI"));
                continue;
            };
            if !taken.insert(sni.clone()) {
                builder.plan.warn(format!(
                    "several services or ports have the name {kri}; only the oldest is reachable"
                ));
                continue;
            }
            let server_names = Vec::from_iter([sni.clone()].into_iter().chain(relayed_sni(mesh, &to, &mesh.zone, &sni)));
            let has_lanes = lane_suffix(mesh, &to).is_some();
            let lane_names = server_names.iter().filter(|_| has_lanes).map(|sni| format!("*.{sni}")).collect();
            ports.push(Port {
                to,
                kri,
                sni,
                server_names,
                lane_names,
            });
        }
    }
    // Also accept SNIs that identify a port by its number. Skip such an SNI if another port has that number as its name, because the name
    // takes precedence.
    for port in &mut ports {
        let by_number = sni_of(port.to.destination.resource(), &port.to.port.port.to_string());
        port.server_names.extend(by_number.filter(|sni| taken.insert(sni.clone())));
    }
    ports
}

fn build_one(builder: &mut Builder<'_>, model: &DataplaneListener, instance: &str, is_only: bool) {
    let section = model.section();
    let name = names::zone_ingress(&section);
    let Some(socket) = socket(builder, model, &name) else {
        return;
    };
    let ports = ports(builder);
    let wanted = builder.demand.and_then(|demand| demand.ingress.as_ref()).filter(|_| is_only);
    let (mut chains, mut rows, mut built) = (BTreeMap::new(), Vec::new(), IngressPorts::default());
    built.own.has_tables = wanted.is_some_and(|wanted| wanted.has_tables || ports.len() > tables::FEW_PORTS);
    for port in &ports {
        let wanted = wanted.filter(|_| built.own.has_tables && tables::can_hold(builder.matched, &section, port));
        let has_chains = wanted.is_none_or(|wanted| wanted.chains.contains(&port.kri));
        if has_chains || wanted.is_some_and(|wanted| wanted.clusters.contains(&port.kri)) {
            chains.extend(build_port(builder, &section, port).filter(|_| has_chains));
            built.own.clusters.insert(port.kri.clone());
            built.own.chains.extend(has_chains.then(|| port.kri.clone()));
        }
        rows.extend(wanted.map(|_| port));
    }
    let mut chains = Vec::from_iter(chains.into_values().chain(tunnels::build(builder, &section, &socket)));
    if built.own.has_tables {
        chains.extend(tables::build(builder, &section, instance, &rows, &mut built));
    }
    builder.plan.ingress = wanted.map(|_| Arc::new(built));
    if chains.is_empty() {
        return;
    }
    let listener = ListenerPlan {
        socket,
        source: ConnectionSource::OwnSocket,
        direction: ListenerDirection::Unspecified,
        tls_inspector: true,
        crosses_zones: true,
        has_short_queue: false,
        closes_stalled_readers: false,
        logs_outside: false,
        first_bytes: None,
        pipe: None,
        public: None,
        chains,
        tags: phase::shown(&builder.dataplane.resource),
    };
    builder.listen(&name, listener);
}

/// Adds the clusters of a port. Returns its filter chains, each with its first SNI.
fn build_port(builder: &mut Builder<'_>, section: &str, port: &Port<'_>) -> impl Iterator<Item = (String, FilterChain)> + use<> {
    let name = match port.to.destination.outside().is_some() && is_egress(builder.dataplane) {
        true => names::to_egresses(&port.kri),
        false => port.kri.clone(),
    };
    let mut chain = FilterChain {
        name: Some(port.kri.clone()),
        server_names: port.server_names.clone(),
        ..FilterChain::new(ConnectionHandler::Tcp(TcpProxy::to(&name)))
    };
    let mut cluster = ClusterPlan::new(ClusterDiscovery::Eds, CONNECT_TIMEOUT);
    cluster.leg = Some(CrossZoneHop::FromIngress);
    cluster.slow_start = service_labels::slow_start(port.to.destination.service_labels());
    policy::ingress(builder.matched, section, &port.sni, &mut chain, &mut cluster);
    let lanes = port
        .lane_names
        .first()
        .map(|sni| (sni.clone(), build_lanes(builder, port, chain.clone(), cluster.clone())));
    let reserve = avoid_dead_instances(builder, port, &mut chain, &mut cluster);
    builder.add_endpoints([EdsCluster::of_ingress(name.clone(), &port.to, Reach::Zone, reserve)]);
    builder.plan.clusters.insert(name, cluster);
    lanes.into_iter().chain([(port.sni.clone(), chain)])
}

/// Lets the ingress try another instance, and eject a dead one. Returns how the cluster holds sick instances. Lanes get none of this: their
/// caller tries another lane, and a lane that led elsewhere would stay there after the recovery.
fn avoid_dead_instances(builder: &Builder<'_>, port: &Port<'_>, chain: &mut FilterChain, cluster: &mut ClusterPlan) -> ReserveKind {
    if let (ConnectionHandler::Tcp(tcp), true) = (&mut chain.handler, builder.updates_filters_in_place()) {
        tcp.max_connect_attempts = Some(CONNECT_ATTEMPTS);
        policy::failover::pause_between_attempts(tcp);
    }
    cluster
        .breaker
        .outliers
        .get_or_insert(policy::ejection::of_unreachable_hosts(false));
    if port.to.port.is_http_like() || port.to.destination.outside().is_some() {
        return ReserveKind::Draining;
    }
    cluster.check = Some(HealthCheckPlan::of_refusing_sidecars());
    ReserveKind::Checked
}

/// Builds the filter chain and cluster for connections whose SNI names a single instance of a port. They are copies of the port's own chain
/// and cluster, so they keep its policies and count in its statistics.
fn build_lanes(builder: &mut Builder<'_>, port: &Port<'_>, mut chain: FilterChain, mut cluster: ClusterPlan) -> FilterChain {
    let name = ingress::lanes(&port.kri);
    chain.name = Some(name.clone());
    chain.server_names.clone_from(&port.lane_names);
    hash_by_sni(&mut chain, &name);
    cluster.stat_name = Some(port.kri.clone());
    cluster.balancer = Some(BalancerPlan::RingHash {
        is_murmur: false,
        smallest: Some(RING_SIZE),
        largest: None,
    });
    builder.add_endpoints([EdsCluster::of_ingress(name.clone(), &port.to, Reach::Lanes, ReserveKind::Empty)]);
    builder.plan.clusters.insert(name, cluster);
    chain
}

/// Leads a chain to `cluster`, and gives each connection the position of its SNI on a hash ring.
fn hash_by_sni(chain: &mut FilterChain, cluster: &str) {
    let position = FilterExtension::new("envoy.filters.network.set_filter_state", LANE, encode::crossing::ring_position);
    chain.filters.push(position);
    if let ConnectionHandler::Tcp(tcp) = &mut chain.handler {
        tcp.targets = TcpProxy::to(cluster).targets;
        tcp.hashed_state = Some(LANE);
    }
}
