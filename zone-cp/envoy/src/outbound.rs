//! Builds a sidecar's outbounds. Each outbound gets a listener for its destination, and clusters
//! for the backends of its routes. Outbounds listed in the Dataplane open their own sockets.
//! Outbounds for redirected connections are built in [`virtual_ips`].

use std::{
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
};

use ursa_model::{
    Kind, Kri,
    kind::{
        dataplane::{DataplaneOutbound, ListenerType},
        mesh_service::{MeshService, ServiceState},
    },
    labels, service_labels,
};
use ursa_policy::{DestinationPort, ParsedResource, name_of_outbound, resolve_outbound};
use ursa_zone_world::{demand::OnDemandServices, services::scales_from_zero, world::egress_zone};

use super::{
    Builder, CONNECT_TIMEOUT, ProxyConfigPlan,
    endpoints::Reach,
    names,
    plan::{
        ClusterPlan, IpAndPort, ListenerPlan, RouteConfig, WeightedTarget,
        balancer::BalancerPlan,
        cluster::{ClusterDiscovery, HttpVersion, UpstreamHttp},
        listener::{ConnectionHandler, ConnectionSource, FilterChain, HttpConnectionManagerPlan, ListenerDirection, TcpProxy},
    },
    policy::{self, holds, load_balancing::locality::Order, tcp_route::TcpTrafficSplit},
    routes,
    tls::{self, Upstream},
};

mod all;
mod cross_zone;
mod eds;
mod followed;
mod of_service;
mod pings;
mod pods;
mod ports;
mod shared;
mod virtual_ips;

pub(super) use eds::EdsCluster;
pub(super) use followed::Followed;
pub use ports::OutboundPortPlan;
pub(super) use ports::Ports;
pub(super) use shared::MeshCache;
pub use shared::SharedProxyConfig;
pub(super) use virtual_ips::own_addresses;

/// Builds all outbounds. If the proxy loads its outbounds on demand, `chosen` lists the services to build them for.
pub(super) fn build(builder: &mut Builder<'_>, chosen: Option<OnDemandServices>) {
    let networking = &builder.dataplane.spec.networking;
    if networking.outbound.is_empty() && builder.outbounds.is_none() {
        return;
    }
    // A zone proxy cannot have outbounds. Its clusters have the same names as outbound clusters,
    // but pass TLS through instead of originating it.
    let is_zone_listener = |kind| matches!(kind, ListenerType::ZoneIngress | ListenerType::ZoneEgress);
    if networking.listeners.iter().any(|l| is_zone_listener(l.kind)) {
        builder
            .plan
            .warn("its outbounds are left out: a zone ingress or egress has none".into());
        return;
    }
    // A gateway cannot have outbounds. Its clusters have the same names as outbound clusters, but
    // may use another HTTP version.
    if builder.matched.gateway.is_some() {
        builder
            .plan
            .warn("its outbounds are left out: the proxy of a MeshGateway has none".into());
        return;
    }
    // A proxy with a MeshProxyPatch cannot share its outbounds.
    if !builder.matched.proxy.contains_key(&Kind::MeshProxyPatch) {
        builder.ports = Some(builder.for_all.ports.of(builder));
    }
    for outbound in &networking.outbound {
        build_one(builder, outbound);
    }
    builder.plan.names = match chosen {
        Some(chosen) => Some(virtual_ips::build_chosen(builder, chosen)),
        None => virtual_ips::build(builder),
    };
    pods::build(builder);
    // Outbounds that are shared with other proxies already contain their endpoints.
    if builder.shared.outbounds.is_none() {
        let clusters = std::mem::take(&mut builder.eds_clusters);
        builder.add_endpoints(clusters);
    }
}

fn build_one(builder: &mut Builder<'_>, outbound: &DataplaneOutbound) {
    let Some(reference) = &outbound.backend_ref else {
        builder
            .plan
            .warn(format!("outbound {} is left out: it names no destination", outbound.port));
        return;
    };
    let Some(socket) = socket(outbound) else {
        builder.plan.warn(format!(
            "outbound {}:{} is left out: no IP address and port",
            outbound.address, outbound.port
        ));
        return;
    };
    let namespace = builder.dataplane.resource.label(labels::K8S_NAMESPACE).unwrap_or_default();
    let destinations = builder.destinations;
    builder.reads.record_lookup(name_of_outbound(reference).as_deref());
    let Some(backend) = resolve_outbound(reference, namespace, destinations) else {
        builder.plan.warn(format!("outbound {socket} is left out: there is no {reference}"));
        return;
    };
    build_to(builder, &backend, socket, None, ConnectionSource::OwnSocket);
}

/// Builds the listener for one port of a destination, and the clusters of its routes. `second` is the destination's IPv6 address.
fn build_to(builder: &mut Builder<'_>, backend: &DestinationPort<'_>, socket: IpAndPort, second: Option<IpAddr>, source: ConnectionSource) {
    let port = match &builder.ports {
        Some(ports) => ports.get(builder, backend),
        None => Arc::new(OutboundPortPlan::new(builder, backend)),
    };
    port.topics().for_each(|topic| builder.reads.add(topic));
    let listener = listener(builder, &port.name, socket, source, port.handler.clone());
    let is_second = builder.plan.listeners.contains_key(&port.name);
    let name = names::outbound(&port.name, is_second.then_some(&listener.socket));
    if !builder.listen_twice(&name, listener, second) {
        return;
    }
    port.warnings.iter().for_each(|warning| builder.plan.warn(warning.clone()));
    builder.eds_clusters.extend(port.eds_clusters.iter().cloned());
    match builder.ports {
        Some(_) => builder.shared.ports.push(port),
        None => port.copy_into(&mut builder.plan),
    }
}

/// Builds a listener whose calls count for the port with the KRI `called`.
fn listener(builder: &Builder<'_>, called: &str, socket: IpAndPort, source: ConnectionSource, handler: ConnectionHandler) -> ListenerPlan {
    let mut chains = vec![FilterChain::new(handler)];
    builder.count_calls(called, &mut chains);
    ListenerPlan {
        socket,
        source,
        direction: ListenerDirection::Outbound,
        tls_inspector: false,
        crosses_zones: false,
        has_short_queue: false,
        closes_stalled_readers: false,
        logs_outside: false,
        first_bytes: None,
        pipe: None,
        public: None,
        chains,
        tags: names::unified(called),
    }
}

/// Builds the handler for one port of a destination, and its routes if it speaks HTTP. Adds the clusters to the plan.
fn handler_to(builder: &mut Builder<'_>, backend: &DestinationPort<'_>, kri: &Kri, name: &str) -> (ConnectionHandler, Option<RouteConfig>) {
    let (destinations, matched) = (builder.destinations, builder.matched);
    let rules = |kind| matched.outbound.get(&kind).map(Arc::as_ref);
    for kind in [Kind::MeshHTTPRoute, Kind::MeshTCPRoute] {
        for looked_for in policy::http_route::names_of_backends(rules(kind), kri) {
            builder.reads.record_lookup(looked_for);
        }
    }
    let split = policy::tcp_route::split(matched, backend, destinations);
    let http = match split {
        Some(_) => Vec::new(),
        None => policy::http_route::routes(rules(Kind::MeshHTTPRoute), backend, destinations),
    };
    let (mut handler, routes) = if http.is_empty() {
        (ConnectionHandler::Tcp(tcp_proxy(builder, backend, name, split)), None)
    } else {
        let mut may_hold = false;
        for used in policy::http_route::clusters(&http) {
            if let Some(backend) = destinations.port(&used) {
                build_cluster(builder, &backend);
                may_hold |= scales_from_zero(backend.destination);
            }
        }
        // A MeshProxyPatch may add routes or filters that look at paths, and finds routes by their index.
        let is_patched = matched.proxy.contains_key(&Kind::MeshProxyPatch);
        let reads_paths = ursa_policy::paths::are_read_by(&http);
        let manager = HttpConnectionManagerPlan {
            normalize_path: reads_paths || is_patched,
            filters: may_hold.then(holds::of_listener).into_iter().collect(),
            grpc_stats: backend.port.app_protocol == "grpc",
            ..HttpConnectionManagerPlan::new(name)
        };
        let routes = RouteConfig {
            needs_normalized_paths: reads_paths && !is_patched,
            ..routes::build(builder, backend, &http)
        };
        (ConnectionHandler::Http(manager), Some(routes))
    };
    policy::outbound(matched, kri, &mut handler);
    if let ConnectionHandler::Tcp(tcp) = &mut handler {
        tcp.hashes_source = policy::load_balancing::has_affinity(backend);
        if backend.destination.is_joined() {
            policy::failover::connect(tcp);
        } else if builder.updates_filters_in_place() {
            policy::failover::pause_between_attempts(tcp);
        }
    }
    (handler, routes)
}

/// Builds the TCP proxy to a destination, or to the backends of a `split`. Adds the clusters to the plan.
fn tcp_proxy(builder: &mut Builder<'_>, to: &DestinationPort<'_>, name: &str, split: Option<TcpTrafficSplit>) -> TcpProxy {
    let Some(split) = split else {
        build_cluster(builder, to);
        return TcpProxy::to(name);
    };
    let destinations = builder.destinations;
    for backend in split.backends.iter().filter_map(|backend| destinations.port(&backend.destination)) {
        build_cluster(builder, &backend);
    }
    TcpProxy {
        targets: tcp_targets(&mut builder.plan, &split),
        ..TcpProxy::to(name)
    }
}

/// Returns the weighted clusters of a split. The backends' clusters must already be in the plan.
pub(super) fn tcp_targets(plan: &mut ProxyConfigPlan, split: &TcpTrafficSplit) -> Vec<WeightedTarget> {
    if split.nowhere > 0 {
        let nobody = ClusterPlan::new(ClusterDiscovery::Nobody, CONNECT_TIMEOUT);
        plan.clusters.entry(names::NO_DESTINATION.into()).or_insert(nobody);
    }
    routes::targets(&split.backends, split.nowhere, &plan.clusters)
}

/// Returns the address at which an outbound listens. The default IP is 127.0.0.1.
fn socket(outbound: &DataplaneOutbound) -> Option<IpAndPort> {
    let ip = match outbound.address.as_str() {
        "" => IpAddr::V4(Ipv4Addr::LOCALHOST),
        given => given.parse().ok()?,
    };
    Some(IpAndPort {
        ip,
        port: u16::try_from(outbound.port).ok().filter(|p| *p != 0)?,
    })
}

/// Adds the cluster and endpoints of a destination, unless the plan has them already.
pub(super) fn build_cluster(builder: &mut Builder<'_>, backend: &DestinationPort<'_>) {
    let name = backend.kri().to_string();
    build_cluster_as(builder, backend, name.clone());
    // A route may send requests to a TCP port. The sidecar there only forwards bytes, so the application must get what the caller speaks.
    let http = builder.plan.clusters.get_mut(&name).and_then(|cluster| cluster.http.as_mut());
    if let Some(http) = http.filter(|_| !backend.port.is_http_like()) {
        (http.version, http.pings) = (HttpVersion::OfCaller, None);
    }
}

/// Adds a cluster, with its endpoints, through which the proxy itself calls a destination. Its name differs from that of an outbound's cluster,
/// which may be shared with other proxies or loaded on demand.
pub(super) fn build_system_cluster(builder: &mut Builder<'_>, backend: &DestinationPort<'_>, name: &str) {
    let others = std::mem::take(&mut builder.eds_clusters);
    build_cluster_as(builder, backend, name.to_owned());
    let own = std::mem::replace(&mut builder.eds_clusters, others);
    builder.add_endpoints(own);
}

fn build_cluster_as(builder: &mut Builder<'_>, backend: &DestinationPort<'_>, name: String) {
    if builder.plan.clusters.contains_key(&name) {
        return;
    }
    builder.reads.destination(backend.destination.resource());
    if let Some(service) = backend.destination.outside() {
        match egress_zone(builder.mesh, service) {
            Some(zone) => builder.reads.ingresses(zone),
            None => builder.reads.egresses(),
        }
    }
    for member in backend.destination.members() {
        builder.reads.destination(&member.resource);
    }
    let (tls, reach) = match tls::upstream(&builder.security, builder.mesh, backend) {
        Upstream::Plain => (None, Reach::Plain),
        Upstream::Tls(tls) => (Some(tls), Reach::Tls),
        // The destination cannot be called securely. Keep its cluster without endpoints, so that requests fail at once and are never sent
        // in plaintext.
        Upstream::Closed(reason) => {
            // Do not warn about a new service. It has no identities until its first proxy is ready,
            // and that is not a fault of the caller.
            let members = backend.destination.members();
            let is_new = |service: &Arc<ParsedResource<MeshService>>| {
                service.spec.state == ServiceState::Unavailable && service.spec.identities.is_empty()
            };
            if members.is_empty() || !members.iter().all(is_new) {
                builder.plan.warn(format!("{name} has no endpoints: {reason}"));
            }
            (None, Reach::Nobody)
        }
    };
    let mut cluster = ClusterPlan {
        // Proxies speak HTTP/2 to each other, whatever the application speaks.
        http: Some(UpstreamHttp::plain(HttpVersion::Http2)),
        tls,
        slow_start: service_labels::slow_start(backend.destination.service_labels()),
        ..ClusterPlan::new(ClusterDiscovery::Eds, CONNECT_TIMEOUT)
    };
    cross_zone::set_defaults(builder.mesh, backend, &mut cluster);
    policy::cluster(builder.matched, backend, &mut cluster);
    if builder.mesh.balances_adaptively {
        policy::load_balancing::adapt_by_default(backend, &mut cluster);
    }
    let may_adapt = !builder.lacks_route_filters && !policy::proxy_patch::sets_balancer(builder.matched, &builder.plan, &name);
    policy::load_balancing::drop_unusable_adaptation(&mut cluster, may_adapt);
    pings::set_in_own_zone(&mut cluster);
    cross_zone::leave_draining_ingresses(builder.mesh, backend, &mut cluster);
    of_service::adapt(backend, &mut cluster);
    cluster.breaker.budget = policy::retry::budget::of_cluster(builder.matched, backend, !builder.lacks_route_filters);
    let reserve = policy::ejection::set_default(builder.matched, backend, &mut cluster);
    let reach = match reach {
        Reach::Tls if cluster.balancer.as_ref().is_some_and(BalancerPlan::hashes) => Reach::Hashed,
        other => other,
    };
    if reach == Reach::Tls {
        cross_zone::spread_over_many_instances(backend, &mut cluster);
    }
    let order = Order::of(builder.matched, backend, &builder.dataplane.resource, &builder.mesh.zone);
    let mut endpoints = EdsCluster::new(name.clone(), backend, reach, order, reserve);
    endpoints.is_adaptive = cluster.is_adaptive();
    builder.plan.clusters.insert(name, cluster);
    builder.eds_clusters.push(Arc::new(endpoints));
}
