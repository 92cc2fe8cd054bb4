//! The outbounds to Pods at their own addresses, as ingress controllers and Prometheus call them. A sidecar gets them on demand.
//!
//! Invariant: such a call reaches the Pod that has the address, ready or not. So no route, balancer or failover applies. Otherwise it is a
//! call to the Pod's service, with that service's timeouts, retries, limits and logs.
//!
//! Each port of a Pod has a listener. The Pods of one service share a cluster, which connects to the original destination. That cluster
//! writes its statistics under the name of the service's own cluster, so Envoy adds up the counters of both.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use ursa_model::{
    Kind, Resource, ResourceKey,
    kind::{
        dataplane::{Dataplane, DataplaneInbound, NO_SERVICE_PORT},
        mesh_service::{MeshService, MeshServicePort},
    },
    labels,
    service_labels::excludes_port,
};
use ursa_policy::{DestinationPort, ParsedResource, ServiceDestination, callable};
use ursa_zone_world::{changes::ConfigDependencyKey, directory::HEADLESS, world::MeshSnapshot};

use super::{listener, pings};
use crate::{
    Builder, CONNECT_TIMEOUT, capacity, names,
    plan::{
        ClusterPlan, IpAndPort, RouteConfig, WeightedTarget,
        cluster::{ClusterDiscovery, HttpVersion, UpstreamHttp},
        listener::{ConnectionHandler, ConnectionSource, HttpConnectionManagerPlan, TcpProxy},
        route::{ForwardAction, HeaderEdits, PathMatchPlan, RouteActionPlan, RouteMatch, RoutePlan},
    },
    policy,
    tls::{self, Security},
};

/// Builds the outbounds to the Pods whose addresses the proxy has called. Call it after all other listeners are built.
pub(super) fn build(builder: &mut Builder<'_>) {
    let Some(demand) = builder.demand.filter(|demand| demand.calls_pods) else {
        return;
    };
    let (mesh, own) = (builder.mesh, builder.dataplane);
    let proxying = own.spec.networking.transparent_proxying.as_ref();
    let listed = match proxying.is_some_and(|proxying| proxying.reachable_backends.is_some()) {
        true => Some(callable(own, builder.destinations)),
        false => mesh.is_closed.then(BTreeMap::new),
    };
    let may_call = |to: &DestinationPort<'_>| listed.as_ref().is_none_or(|listed| listed.contains_key(&to.kri()));
    // Envoy never asks for a Pod that it has got through a headless Service.
    let of_headless = builder.plan.chosen.iter().flat_map(|chosen| &chosen.pods);
    let addresses = demand
        .asked
        .iter()
        .chain(of_headless)
        .filter(|ip| ip.is_ipv4() || builder.redirected.ipv6);
    let addresses: BTreeSet<IpAddr> = addresses.copied().collect();
    for ip in addresses {
        builder.reads.add(&ConfigDependencyKey::Pod(ip));
        let Some(pod) = mesh.pods.at(ip).filter(|pod| pod.resource.key != own.resource.key) else {
            continue;
        };
        let (services, ids) = (services(mesh, pod), tls::ids_of(mesh, pod));
        services.iter().for_each(|service| builder.reads.destination(service.resource()));
        let inbounds = pod.spec.networking.inbound.iter();
        for inbound in inbounds.filter(|inbound| inbound.port != NO_SERVICE_PORT && !excludes_port(&pod.resource, inbound.port)) {
            let Some(port) = u16::try_from(inbound.port).ok().filter(|port| !is_served(builder, ip, *port)) else {
                continue;
            };
            let all = services
                .iter()
                .flat_map(|destination| destination.ports().iter().map(move |port| DestinationPort { destination, port }));
            let own_port = port_of(inbound);
            let unlisted = services.first().filter(|_| listed.is_none()).map(|destination| DestinationPort {
                destination,
                port: &own_port,
            });
            if let Some(to) = all.filter(|to| inbound.serves(&to.port.target())).find(may_call).or(unlisted) {
                build_port(builder, &to, IpAndPort { ip, port }, &ids);
            }
        }
    }
}

/// Whether the outbound of a headless Service listens at this port of a Pod.
fn is_served(builder: &Builder<'_>, ip: IpAddr, port: u16) -> bool {
    let headless = builder.mesh.directory.all_at(ip).filter_map(|kri| builder.destinations.get(kri));
    let is_shared =
        builder.shared.outbounds.is_some() && headless.flat_map(ServiceDestination::ports).any(|own| own.port == u32::from(port));
    is_shared || builder.has_listener_at(ip, port)
}

/// Returns the services that select a Pod, oldest first. A Pod without any counts as a service with the name of its workload.
fn services(mesh: &MeshSnapshot, pod: &ParsedResource<Dataplane>) -> Vec<ServiceDestination> {
    let stored = mesh.selection.services_of(pod).filter_map(|name| mesh.services.get(name));
    let whole = stored.filter(|service| service.resource.label(HEADLESS) != Some("true"));
    let mut all = Vec::from_iter(
        whole
            .filter_map(|service| mesh.destinations.get(&ursa_model::Kri::of(&service.resource)?))
            .cloned(),
    );
    // Kubernetes stores ages in seconds.
    all.sort_by_cached_key(|service| (service.resource().created.0 / 1000, service.kri()));
    if all.is_empty()
        && let Ok(key) = ResourceKey::new(Kind::MeshService, &mesh.mesh, "pod")
    {
        let mut labels = pod.resource.labels.clone();
        labels.retain(|key, _| key == labels::ZONE || key == labels::K8S_NAMESPACE);
        labels.insert(labels::DISPLAY_NAME.to_owned(), pod.resource.reported_workload().to_owned());
        let resource = Arc::new(Resource::unstored(key, labels, serde_json::Value::Null));
        let spec = MeshService::default();
        all.push(ServiceDestination::Service(Arc::new(ParsedResource { resource, spec }), None));
    }
    all
}

/// Describes an inbound that no service leads to as a port of a service.
fn port_of(inbound: &DataplaneInbound) -> MeshServicePort {
    MeshServicePort {
        name: inbound.section(),
        port: inbound.port,
        target_port: None,
        app_protocol: inbound.protocol().to_owned(),
    }
}

/// Adds the listener, routes and cluster for one port of a Pod that may present the SPIFFE IDs `ids`.
fn build_port(builder: &mut Builder<'_>, to: &DestinationPort<'_>, socket: IpAndPort, ids: &[String]) {
    // The routes are named by the address, so that an open connection follows them when the Pod's service changes.
    let (kri, name) = (to.kri(), format!("{}{socket}", names::POD));
    let called = kri.to_string();
    let targets = vec![WeightedTarget::only(add_cluster(builder, to, &called, ids))];
    let mut handler = if to.port.is_http_like() {
        let routes = routes(builder, to, targets);
        builder.plan.routes.insert(name.clone(), routes);
        ConnectionHandler::Http(HttpConnectionManagerPlan {
            routes: name.clone(),
            grpc_stats: to.port.app_protocol == "grpc",
            normalize_path: builder.matched.proxy.contains_key(&Kind::MeshProxyPatch),
            ..HttpConnectionManagerPlan::new(&called)
        })
    } else {
        ConnectionHandler::Tcp(TcpProxy {
            targets,
            ..TcpProxy::to(&called)
        })
    };
    policy::outbound(builder.matched, &kri, &mut handler);
    let mut listener = listener(builder, &called, socket, ConnectionSource::HandedOver, handler);
    listener.chains.iter_mut().for_each(|chain| chain.handler.count_by_stat_name());
    builder.listen(&name, listener);
}

fn routes(builder: &Builder<'_>, to: &DestinationPort<'_>, targets: Vec<WeightedTarget>) -> RouteConfig {
    let mut forward = ForwardAction {
        targets,
        buffer_limit: (to.port.app_protocol == "http").then_some(capacity::RETRIED_BODY),
        ..ForwardAction::default()
    };
    policy::route(builder.matched, to, None, &mut forward);
    forward.hash.clear();
    let route = RoutePlan {
        name: "pod".into(),
        matcher: RouteMatch::all(PathMatchPlan::Prefix("/".into())),
        action: RouteActionPlan::Forward(Box::new(forward)),
        request_headers: HeaderEdits::default(),
        response_headers: HeaderEdits::default(),
        permissions: None,
        filters: Vec::new(),
    };
    RouteConfig {
        routes: vec![route],
        ..RouteConfig::default()
    }
}

/// Adds the cluster for the Pods behind a port, and makes it accept `ids`. Returns its name.
fn add_cluster(builder: &mut Builder<'_>, to: &DestinationPort<'_>, called: &str, ids: &[String]) -> String {
    let tls = match &builder.security {
        _ if ids.is_empty() => None,
        Security::None => None,
        Security::Mutual(own) => Some(own.upstream(to.sent_sni().unwrap_or_default(), Vec::new())),
        Security::Broken(_) => return names::NO_DESTINATION.into(),
    };
    let name = names::pods(called, tls.is_some());
    let cluster = builder.plan.clusters.entry(name.clone()).or_insert_with(|| {
        let mut of_service = ClusterPlan {
            http: Some(UpstreamHttp::plain(HttpVersion::Http2)),
            ..ClusterPlan::new(ClusterDiscovery::Eds, CONNECT_TIMEOUT)
        };
        policy::cluster(builder.matched, to, &mut of_service);
        let mut cluster = ClusterPlan {
            http: of_service.http,
            breaker: of_service.breaker,
            stat_name: Some(called.to_owned()),
            tls,
            ..ClusterPlan::new(ClusterDiscovery::OriginalDestination, of_service.connect_timeout)
        };
        cluster.breaker.outliers = None;
        cluster.breaker.budget = policy::retry::budget::of_cluster(builder.matched, to, !builder.lacks_route_filters);
        pings::set_in_own_zone(&mut cluster);
        cluster
    });
    if let Some(tls) = &mut cluster.tls {
        tls.sans.extend_from_slice(ids);
        tls.sans.sort_unstable();
        tls.sans.dedup();
    }
    name
}
