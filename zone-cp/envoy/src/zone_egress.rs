//! Builds the listeners of a zone egress. It terminates the sidecars' mutual TLS: the SNI names the external service, and the certificate names the
//! caller. It forwards what a MeshTrafficPermission allows to the external server ([`super::outside`]).
//! Invariant: a caller needs both a mesh certificate and a policy that allows it.
//! Source: Kuma, `pkg/xds/generator/zone_proxy_listener_generator.go`.

use std::collections::BTreeMap;

use ursa_model::{
    kind::{
        dataplane::{DataplaneListener, ListenerType},
        mesh_external_service::MeshExternalService,
    },
    sni::sni as sni_of,
};
use ursa_policy::{DestinationPort, ParsedResource};
use ursa_zone_world::{
    phase,
    world::{egress_zone, is_egress},
};

use super::{
    Builder, CONNECT_TIMEOUT, function,
    guard::{self, Entrance},
    inbound::{self, InboundTarget},
    names, outside,
    plan::{
        ClusterPlan, ListenerPlan,
        cluster::ClusterDiscovery,
        listener::{ConnectionHandler, ConnectionSource, DownstreamTls, FilterChain, ListenerDirection},
        protocol::HttpProtocol,
        route::RouteActionPlan,
    },
    policy,
    tls::Security,
    zone_ingress,
};

/// Maximum connection attempts to a server for TCP traffic.
const MAX_CONNECT_ATTEMPTS: u32 = 5;

pub(super) fn build(builder: &mut Builder<'_>) {
    let listeners = builder.dataplane.spec.networking.listeners.iter();
    let listeners: Vec<&DataplaneListener> = listeners.filter(|l| l.kind == ListenerType::ZoneEgress).collect();
    if listeners.is_empty() {
        return;
    }
    let reason = match &builder.security {
        _ if !is_egress(builder.dataplane) => {
            "its token does not allow that; it needs the tag kuma.io/listener-zoneegress: enabled".to_owned()
        }
        Security::Mutual(own) => {
            let tls = own.downstream();
            for listener in listeners {
                build_one(builder, listener, &tls);
            }
            return;
        }
        Security::None => "no MeshIdentity selects it, and without a certificate it cannot tell who calls".to_owned(),
        Security::Broken(reason) => reason.clone(),
    };
    builder.plan.warn(format!("the proxy cannot act as an egress: {reason}"));
}

fn build_one(builder: &mut Builder<'_>, model: &DataplaneListener, tls: &DownstreamTls) {
    let section = model.section();
    let name = names::zone_egress(&section);
    let Some(socket) = zone_ingress::socket(builder, model, &name) else {
        return;
    };
    builder.reads.record_lookup(None);
    let mut chains = BTreeMap::new();
    for destination in builder.destinations.iter() {
        let (Some(service), [port]) = (destination.outside(), destination.ports()) else {
            continue;
        };
        // Skip an external service that must be called through the egress of another zone.
        if egress_zone(builder.mesh, service).is_some() {
            continue;
        }
        let to = DestinationPort { destination, port };
        let cluster_name = to.kri().to_string();
        let Some(sni) = sni_of(destination.resource(), &port.section()) else {
            builder
                .plan
                .warn(format!("{cluster_name} cannot be reached: its name cannot be an SNI"));
            continue;
        };
        if chains.contains_key(&sni) {
            builder.plan.warn(format!(
                "several services have the name {cluster_name}; only the oldest is reachable"
            ));
            continue;
        }
        let chain = chain(builder, &section, service, &to, &sni, tls);
        chains.insert(sni, chain);
    }
    if chains.is_empty() {
        return;
    }
    let listener = ListenerPlan {
        socket,
        source: ConnectionSource::OwnSocket,
        direction: ListenerDirection::Unspecified,
        tls_inspector: true,
        crosses_zones: builder.has_edge_socket_options,
        has_short_queue: false,
        closes_stalled_readers: false,
        logs_outside: false,
        first_bytes: None,
        pipe: None,
        public: None,
        chains: chains.into_values().collect(),
        tags: phase::shown(&builder.dataplane.resource),
    };
    builder.listen(&name, listener);
}

/// Builds the filter chain for one external service, and adds its cluster and routes to the plan.
/// Several listeners share the cluster.
fn chain(
    builder: &mut Builder<'_>,
    section: &str,
    service: &ParsedResource<MeshExternalService>,
    to: &DestinationPort<'_>,
    sni: &str,
    tls: &DownstreamTls,
) -> FilterChain {
    let name = &to.kri().to_string();
    // If the service has no usable server, use a cluster without hosts, so that calls fail immediately at this egress.
    let cluster = outside::cluster(builder, service, name).unwrap_or_else(|reason| {
        builder.plan.warn(format!("{name} has no endpoints: {reason}"));
        ClusterPlan::new(ClusterDiscovery::Nobody, CONNECT_TIMEOUT)
    });
    let servers = match &cluster.members {
        ClusterDiscovery::Outside(servers) => servers.len(),
        _ => 0,
    };
    let protocol = HttpProtocol::parse(&service.spec.matching.protocol);
    let way = InboundTarget {
        name: name.to_owned(),
        protocol,
        tls: Some(tls.clone()),
        accepts: ursa_policy::access::AcceptedCallers::Certified,
        sni: Some(sni.to_owned()),
        cluster,
    };
    let mut made = inbound::made_for(builder.matched, section, way);
    policy::outside(builder.matched, to, &mut made);
    made.separate_logins(builder.has_peer_defaults);
    // Policies can select one listener of an egress, so each listener needs its own routes.
    let mut listeners = builder.dataplane.spec.networking.listeners.iter();
    let is_first = listeners
        .find(|l| l.kind == ListenerType::ZoneEgress)
        .is_some_and(|first| first.section() == section);
    if let (ConnectionHandler::Http(http), false) = (&mut made.chain.handler, is_first) {
        http.routes = names::variant(name, section);
    }
    guard::protect(builder, section, Entrance::Egress(&to.kri()), &mut made);
    if let Err(reason) = function::authenticate(builder, service, name, &mut made) {
        builder.plan.warn(format!("{name} has no endpoints: {reason}"));
        made.cluster = ClusterPlan::new(ClusterDiscovery::Nobody, CONNECT_TIMEOUT);
    }
    for route in made.routes.iter_mut().flat_map(|config| &mut config.routes) {
        if let RouteActionPlan::Forward(forward) = &mut route.action {
            forward.host_of_server = true;
        }
    }
    if let (ConnectionHandler::Tcp(tcp), 2..) = (&mut made.chain.handler, servers) {
        let tries = u32::try_from(servers).unwrap_or(u32::MAX).min(MAX_CONNECT_ATTEMPTS);
        tcp.max_connect_attempts = Some(tries);
    }
    builder.plan.routes.extend(made.take_routes());
    builder.plan.clusters.insert(name.to_owned(), made.cluster);
    FilterChain {
        name: Some(name.to_owned()),
        server_names: vec![sni.to_owned()],
        ..made.chain
    }
}
