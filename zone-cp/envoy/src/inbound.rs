//! Builds a sidecar's inbounds: mutual TLS and policies in front of the application. Settings go into routes where possible, because a route change
//! closes no connection.

use std::{
    borrow::Cow,
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
};

use ursa_model::kind::{
    caller::CallerMatch,
    dataplane::{Dataplane, DataplaneInbound, NO_SERVICE_PORT},
};
use ursa_model::service_labels::second_address;
use ursa_policy::{
    ParsedResource, ProxyPolicies,
    access::{AcceptedCallers, PortAccess},
    callers,
};
use ursa_zone_world::phase;

use super::{
    Builder, CONNECT_TIMEOUT, encode, endpoints,
    guard::{self, Entrance},
    names,
    plan::{
        ClusterPlan, FilterExtension, IpAndPort, ListenerPlan, RouteConfig, WeightedTarget,
        cluster::{ClusterDiscovery, CrossZoneHop, HttpVersion, UpstreamHttp},
        listener::{
            ConnectionHandler, ConnectionSource, DownstreamTls, FilterChain, HttpConnectionManagerPlan, ListenerDirection, TcpProxy,
        },
        permission::RbacPlan,
        route::{ForwardAction, HeaderEdits, PathMatchPlan, RouteActionPlan, RouteMatch, RoutePlan},
    },
    policy,
    tls::Security,
    transparent::Redirected,
};
use crate::plan::protocol::HttpProtocol;

mod plain_text;

/// Matches each SNI by which a zone's ingress passes a connection on to a sidecar.
const MESH_SNI: &str = r"(?i)(\C*\.)?sni\.mz?svc\.\C*";
/// Kuma's header with the caller's labels. It is removed before a request reaches the application.
pub(super) const TAGS_HEADER: &str = "x-kuma-tags";

/// Name of the inbound's catch-all route.
const ROUTE: &str = "inbound";

pub(super) fn build(builder: &mut Builder<'_>) {
    let inbounds = &builder.dataplane.spec.networking.inbound;
    if inbounds.is_empty() {
        return;
    }
    if let Security::Broken(reason) = &builder.security {
        let warning = format!("its inbounds are closed: {reason}");
        builder.plan.warn(warning);
        return;
    }
    for inbound in inbounds.iter().filter(|i| i.port != NO_SERVICE_PORT) {
        build_one(builder, inbound);
    }
}

fn build_one(builder: &mut Builder<'_>, inbound: &DataplaneInbound) {
    let dataplane = builder.dataplane;
    let section = inbound.section();
    let name = names::inbound(&section);
    let Some(socket) = endpoints::inbound_socket(builder.mesh, dataplane, inbound) else {
        builder
            .plan
            .warn(format!("{name} is left out: {}", endpoints::unresolved(dataplane)));
        return;
    };
    let application = match application(inbound, &socket, builder.redirected) {
        Ok(application) => application,
        Err(reason) => {
            builder.plan.warn(format!("{name} is left out: {reason}"));
            return;
        }
    };
    let accepts = AcceptedCallers::at(builder.matched, &section, builder.security.certificate(builder.mesh));
    if accepts == AcceptedCallers::Nobody {
        builder.plan.warn(format!(
            "inbound {section} refuses every connection: a MeshTrafficPermission selects it, and the proxy has no certificate to check its callers"
        ));
        return;
    }
    let tls = match &builder.security {
        Security::Mutual(own) => Some(own.downstream()),
        Security::None | Security::Broken(_) => None,
    };
    let to_application = builder.redirected.to_application(application.ip);
    let mut made = made(
        builder.matched,
        &section,
        HttpProtocol::parse(inbound.protocol()),
        tls,
        accepts,
        application.clone(),
    );
    made.separate_logins(builder.has_peer_defaults);
    made.cluster.source = to_application;
    made.cluster.leg = Some(CrossZoneHop::ToApplication);
    let ports = dataplane
        .spec
        .networking
        .inbound
        .iter()
        .filter(|other| other.protocol() == inbound.protocol());
    crate::capacity::fit_application(builder.capacity, ports.count(), &mut made.cluster);
    guard::protect(builder, &section, Entrance::Inbound(inbound), &mut made);
    let is_open = accepts == AcceptedCallers::CertifiedOrPlainText;
    let tls_inspector = is_open || asks_for_sni(&made);
    let routes = made.take_routes();
    let paths = made.access.plain_text_paths.clone();
    // Without mutual TLS, an inbound cannot tell callers without a sidecar from those that count their own calls.
    let counts_outside = builder.counts_outside && made.chain.tls.is_some();
    let mut chains = chains(made.chain, is_open);
    if let Some(of_mesh) = chains.first_mut().filter(|chain| builder.refuses_calls && chain.tls.is_some()) {
        match &mut of_mesh.handler {
            ConnectionHandler::Http(http) => http.drains_undelivered = true,
            ConnectionHandler::Tcp(_) => of_mesh.filters.insert(0, encode::refusal::close_connections(&section)),
        }
    }
    if let (true, [_, plain @ ..]) = (counts_outside, &mut chains[..]) {
        builder.count_calls(&name, plain);
    }
    let port = plain_text::Port {
        inbound,
        socket: socket.clone(),
        application,
        accepts,
        paths,
    };
    port.add_to(builder, &mut chains);
    let tls_inspector = tls_inspector || chains.len() > 1;
    let listener = ListenerPlan {
        socket,
        source: if builder.redirected.inbound.is_some() {
            ConnectionSource::HandedOver
        } else {
            ConnectionSource::OwnSocket
        },
        direction: ListenerDirection::Inbound,
        tls_inspector,
        crosses_zones: true,
        has_short_queue: false,
        closes_stalled_readers: false,
        logs_outside: false,
        first_bytes: None,
        pipe: None,
        public: None,
        chains,
        tags: tags(dataplane, &name),
    };
    if !builder.listen_twice(&name, listener, second_address(&dataplane.resource)) {
        return;
    }
    builder.plan.routes.extend(routes);
    builder.plan.clusters.insert(name, made.cluster);
}

/// Builds an inbound with its policies. Without `tls`, callers are not authenticated. `application` is where the application listens.
pub(super) fn made(
    matched: &ProxyPolicies,
    section: &str,
    protocol: Option<HttpProtocol>,
    tls: Option<DownstreamTls>,
    accepts: AcceptedCallers,
    application: IpAndPort,
) -> policy::Inbound {
    let way = InboundTarget {
        name: names::inbound(section),
        protocol,
        tls,
        accepts,
        sni: None,
        cluster: ClusterPlan {
            http: protocol.map(|protocol| UpstreamHttp::plain(protocol.version())),
            ..ClusterPlan::new(ClusterDiscovery::Static(application), CONNECT_TIMEOUT)
        },
    };
    made_for(matched, section, way)
}

/// The upstream of an inbound or egress chain, before policies apply.
pub(super) struct InboundTarget {
    /// Name of the cluster, the routes and the statistics.
    pub(super) name: String,
    pub(super) protocol: Option<HttpProtocol>,
    /// The mutual TLS settings. If absent, callers are not authenticated.
    pub(super) tls: Option<DownstreamTls>,
    pub(super) accepts: AcceptedCallers,
    /// The SNI of all connections to an external service. It is `None` if the upstream is an application in the mesh.
    pub(super) sni: Option<String>,
    pub(super) cluster: ClusterPlan,
}

/// Builds an inbound or an egress filter chain, and applies the policies that select it by its section name.
pub(super) fn made_for(matched: &ProxyPolicies, section: &str, way: InboundTarget) -> policy::Inbound {
    let InboundTarget {
        name,
        protocol,
        tls,
        accepts,
        sni,
        cluster,
    } = way;
    let mut access = PortAccess::new(matched, section, accepts, protocol.is_some());
    if let Some(sni) = &sni {
        access.lists.keep_sni(sni);
    }
    let handler = match protocol {
        Some(protocol) => ConnectionHandler::Http(HttpConnectionManagerPlan {
            forward_client_cert: sni.is_none(),
            deny_by_default: tls.is_some(),
            remember_caller: tls.is_some(),
            grpc_stats: protocol == HttpProtocol::Grpc,
            marks_undelivered: true,
            filters: policy::inbound_filters(),
            ..HttpConnectionManagerPlan::new(&name)
        }),
        None => ConnectionHandler::Tcp(TcpProxy::to(&name)),
    };
    let kinds = matched.inbound.get(section).map(|kinds| match &sni {
        Some(sni) => Cow::Owned(kinds.iter().map(|(kind, rules)| (*kind, rules.for_fixed_sni(sni))).collect()),
        None => Cow::Borrowed(kinds),
    });
    let of_callers = kinds.as_deref().filter(|_| tls.is_some());
    let callers = of_callers.map(|kinds| callers(kinds.values().map(Arc::as_ref))).unwrap_or_default();
    let mut made = policy::Inbound {
        protocol,
        chain: FilterChain {
            tls,
            ..FilterChain::new(handler)
        },
        cluster,
        routes: protocol.map(|protocol| routes(&name, &callers, protocol.version())),
        sni,
        access,
        at_gateway: matched.gateway.is_some(),
    };
    policy::inbound(kinds.as_deref(), &mut made);
    made
}

/// Returns the chain for mesh callers and, if `is_open`, the chains for other callers. These have no identity, so no permission applies to them.
fn chains(chain: FilterChain, is_open: bool) -> Vec<FilterChain> {
    if !is_open {
        return vec![chain];
    }
    let mut others = FilterChain {
        tls: None,
        ..chain.clone()
    };
    match &mut others.handler {
        ConnectionHandler::Http(http) => {
            http.deny_by_default = false;
            http.remember_caller = false;
        }
        ConnectionHandler::Tcp(tcp) => tcp.permissions = None,
    }
    // Envoy never returns to a less specific match, so TLS that the application terminates needs its own chain.
    // Source: Envoy, `FilterChainMatch` in `listener_components.proto`.
    let own_tls = matches!(others.handler, ConnectionHandler::Tcp(_)).then(|| {
        let mut chain = FilterChain {
            only_tls: true,
            ..others.clone()
        };
        // The zone's ingress checks no certificate, so anybody who reaches it could come here.
        chain
            .filters
            .push(FilterExtension::new("envoy.filters.network.rbac", MESH_SNI, |regex| {
                encode::refuse_server_names(regex)
            }));
        chain
    });
    let of_mesh = FilterChain { of_mesh: true, ..chain };
    [of_mesh, others].into_iter().chain(own_tls).collect()
}

/// Whether some policy of the inbound matches on the SNI of a connection.
fn asks_for_sni(inbound: &policy::Inbound) -> bool {
    let of_routes = inbound.routes.iter().flat_map(|config| &config.routes);
    let by_route = of_routes
        .clone()
        .any(|route| route.matcher.caller.as_ref().is_some_and(|caller| caller.sni.is_some()));
    let of_connection = match &inbound.chain.handler {
        ConnectionHandler::Tcp(tcp) => tcp.permissions.as_ref(),
        ConnectionHandler::Http(_) => None,
    };
    let permissions = of_routes.filter_map(|route| route.permissions.as_ref()).chain(of_connection);
    by_route || permissions.take(1).any(RbacPlan::needs_sni) || policy::access_log::asks_for_sni(&inbound.chain.handler)
}

/// Returns the address of the application behind an inbound. `own` is the proxy's address.
///
/// The default is the inbound's address. An application that listens only on loopback is therefore
/// exposed only if `serviceAddress` names loopback. With transparent proxying, the application
/// keeps its port and the proxy opens no socket there.
///
/// If the application has the same port as the inbound and there is no transparent proxying, Ursa uses loopback. The proxy itself listens
/// on that port at the inbound's address, so it would otherwise call itself, as it does in Kuma. Source: Kuma,
/// `api/mesh/v1alpha1/dataplane_helpers.go`, `ToInboundInterface`.
fn application(inbound: &DataplaneInbound, own: &IpAndPort, redirected: Redirected) -> Result<IpAndPort, String> {
    let port = if inbound.service_port == 0 {
        inbound.port
    } else {
        inbound.service_port
    };
    let port = u16::try_from(port).ok().filter(|p| *p != 0);
    let port = port.ok_or_else(|| format!("servicePort {} is not a valid port", inbound.service_port))?;
    let ip = match inbound.service_address.as_str() {
        "" if port == own.port && redirected.inbound.is_none() => IpAddr::V4(Ipv4Addr::LOCALHOST),
        "" => own.ip,
        given => given
            .parse()
            .map_err(|_| format!("serviceAddress {given:?} is not an IP address"))?,
    };
    let application = IpAndPort { ip, port };
    if application == *own && redirected.inbound.is_none() {
        return Err(format!(
            "its application would be at {own}, where the proxy itself listens; give the application another port, and set servicePort to it"
        ));
    }
    Ok(application)
}

/// Returns a warning for each inbound that gets no listener because the address of its application is invalid or is the proxy's own.
/// Inbounds whose address is a DNS name are not checked.
pub fn without_application(dataplane: &Dataplane) -> Vec<String> {
    let networking = &dataplane.networking;
    let reason = |inbound: &DataplaneInbound| {
        let address = if inbound.address.is_empty() {
            &networking.address
        } else {
            &inbound.address
        };
        let own = IpAndPort {
            ip: address.parse().ok()?,
            port: u16::try_from(inbound.port).ok()?,
        };
        let reason = application(inbound, &own, Redirected::of(dataplane)).err()?;
        Some(format!("inbound {} is left out: {reason}", inbound.section()))
    };
    let inbounds = networking.inbound.iter().filter(|i| i.port != NO_SERVICE_PORT);
    inbounds.filter_map(reason).collect()
}

/// Returns a listener's tags. They are the Dataplane's labels, by which Kuma users select
/// listeners. If there are no labels, the listener's name is the only tag.
fn tags(dataplane: &ParsedResource<Dataplane>, name: &str) -> std::collections::BTreeMap<String, String> {
    let labels = phase::shown(&dataplane.resource);
    if labels.is_empty() { names::unified(name) } else { labels }
}

/// Builds one route for each caller that some policy names, followed by one for all other requests.
fn routes(name: &str, callers: &[&CallerMatch], version: HttpVersion) -> RouteConfig {
    let is_http2 = version == HttpVersion::Http2;
    let route = |caller: Option<&CallerMatch>| RoutePlan {
        name: ROUTE.into(),
        matcher: RouteMatch {
            caller: caller.cloned(),
            ..RouteMatch::all(PathMatchPlan::Prefix("/".into()))
        },
        action: RouteActionPlan::Forward(Box::new(ForwardAction {
            targets: vec![WeightedTarget::only(name.into())],
            retry: is_http2.then(encode::defaults::refused_stream_retries),
            buffer_limit: is_http2.then_some(crate::capacity::RETRIED_BODY),
            ..ForwardAction::default()
        })),
        request_headers: HeaderEdits::default(),
        response_headers: HeaderEdits::default(),
        permissions: None,
        filters: Vec::new(),
    };
    let of_callers = callers.iter().map(|caller| route(Some(caller)));
    RouteConfig {
        routes: of_callers.chain([route(None)]).collect(),
        strip_request_headers: vec![TAGS_HEADER.into()],
        ..RouteConfig::default()
    }
}
