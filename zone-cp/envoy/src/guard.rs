//! Puts the guards in front of a port: permissions, login, MeshJWT and external authorization. Sidecars, egresses and gateways all use [`protect`].
//!
//! Invariants, which `zone-cp/tests/it/{build_guards,envoy_fail_closed,envoy_open_connections}.rs` check:
//! - A guard is either built or it refuses ([`Built`]).
//! - A guard that Envoy rejects closes what it guards (`closed.rs`).
//! - A route never runs without its guards, even on a connection that is older than the route. So guards travel in the route
//!   configuration. If they must be in the listener, the name of the route configuration depends on them, and a replaced listener keeps
//!   its old routes. Source: Envoy, `intro/arch_overview/operations/draining`.

use serde::Serialize;
use ursa_model::{
    Kind, Kri,
    kind::{
        dataplane::DataplaneInbound,
        mesh_gateway::{GatewayListener, MeshGateway},
    },
};
use ursa_policy::{InboundRules, ParsedResource, access, policy::GUARD_KINDS};

use crate::{
    Builder, CONNECT_TIMEOUT, encode, names,
    plan::{
        ClusterPlan, FilterExtension, ProxyConfigPlan, WeightedTarget,
        cluster::{ClusterDiscovery, HttpVersion, UpstreamHttp},
        listener::ConnectionHandler,
        permission::AmbiguousRequestCheck,
    },
    policy::{
        Inbound, external_auth,
        guard::{Built, Guard, Refusal},
        jwt, permission,
    },
};

pub(crate) mod authorization;
mod login;

/// The part of a proxy that receives the calls to check.
#[derive(Clone, Copy)]
pub(crate) enum Entrance<'a> {
    Inbound(&'a DataplaneInbound),
    /// An egress' filter chain for this external service.
    Egress(&'a Kri),
    Gateway(&'a ParsedResource<MeshGateway>, &'a GatewayListener),
}

/// Adds the guards that policies ask for at the section named `section`. Call it after the upstream of `inbound` is set. The routes of
/// `inbound` must go into the plan under the name that its handler has afterwards. Returns the request headers that the guards set.
pub(crate) fn protect(builder: &mut Builder<'_>, section: &str, entrance: Entrance<'_>, inbound: &mut Inbound) -> Vec<String> {
    let title = match entrance {
        Entrance::Inbound(_) => format!("inbound {section}"),
        Entrance::Egress(to) => to.to_string(),
        Entrance::Gateway(..) => format!("listener {section}"),
    };
    let guards = build(builder, section, entrance, &title, inbound);
    match &mut inbound.chain.handler {
        ConnectionHandler::Tcp(tcp) => {
            let mut is_closed = false;
            if matches!(entrance, Entrance::Inbound(port) if builder.is_unlisted(port)) {
                is_closed = guards
                    .iter()
                    .any(|guard| !guard.as_ref().is_ok_and(|guard| guard.filters.is_empty()))
                    && inbound.chain.tls.is_some()
                    && access::do_guards_close_unlisted(builder.matched, builder.dataplane, section);
            } else {
                for guard in guards {
                    is_closed |= closes_connections(builder, &title, guard);
                }
            }
            if is_closed {
                let cluster = refusing_cluster(&mut builder.plan);
                tcp.targets = vec![WeightedTarget::only(cluster)];
            }
            Vec::new()
        }
        ConnectionHandler::Http(_) => {
            let guard = enforce(&mut builder.plan, &title, guards);
            let written = guard.written_headers.clone();
            install(builder, guard, inbound);
            written
        }
    }
}

/// Adds only the denials of requests to the plain-text paths of a Pod's port without a Service. No other guard has checked its scrapes
/// while the port was `Permissive`, so a lock must not add one.
pub(crate) fn protect_unlisted(builder: &mut Builder<'_>, section: &str, inbound: &mut Inbound) {
    let title = format!("inbound {section}");
    let guard = enforce(&mut builder.plan, &title, vec![permission::guard(&title, inbound)]);
    install(builder, guard, inbound);
}

/// Builds the guards of a port, in the order in which they run.
fn build(builder: &mut Builder<'_>, section: &str, entrance: Entrance<'_>, title: &str, inbound: &Inbound) -> Vec<Built> {
    let (kinds, none) = (builder.matched.inbound.get(section), InboundRules::default());
    let rules = |kind| kinds.and_then(|kinds| kinds.get(&kind)).map_or(&none, |rules| rules);
    // The callers of an egress are workloads, so it asks for no token of an end user.
    let applies = |kind: &Kind| *kind != Kind::MeshJWT || !matches!(entrance, Entrance::Egress(_));
    let unreadable = GUARD_KINDS.into_iter().filter(applies).filter_map(|kind| rules(kind).unreadable());
    let mut guards: Vec<Built> = unreadable
        .map(|policy| Err(Refusal::Broken(format!("{policy} cannot be read"))))
        .collect();
    let (permissions, is_http) = (rules(Kind::MeshTrafficPermission), inbound.protocol.is_some());
    guards.push(permission::guard(title, inbound));
    if let Some(conf) = rules(Kind::MeshJWT).for_all().filter(|_| applies(&Kind::MeshJWT)) {
        guards.push(match entrance {
            Entrance::Gateway(gateway, listener) if is_http => login::guard(builder, gateway, listener, conf, title),
            _ => jwt::guard(conf, &builder.mesh.key_sets, title, is_http),
        });
    }
    guards.extend(authorization::guards(builder, permissions, entrance, is_http));
    guards
}

/// Joins the guards of HTTP requests into one. A guard that could not be built becomes a filter that answers 503. Adds the warnings to the
/// plan, in which `title` names what is guarded.
pub(crate) fn enforce(plan: &mut ProxyConfigPlan, title: &str, guards: Vec<Built>) -> Guard {
    let mut all = Guard::default();
    for built in guards {
        let guard = built.unwrap_or_else(|refusal| Guard {
            filters: vec![external_auth::refusal(refusing_cluster(plan))],
            // An authorization check needs normalized paths. Keep them, so that the listener stays the same when its service comes or goes.
            reads_paths: true,
            warnings: vec![format!("{title}: {refusal}, so requests get 503")],
            ..Guard::default()
        });
        guard.warnings.into_iter().for_each(|warning| plan.warn(warning));
        all.filters.extend(guard.filters);
        all.written_headers.extend(guard.written_headers);
        all.reads_paths |= guard.reads_paths;
        all.needs_listener |= guard.needs_listener;
    }
    all
}

/// Whether a guard makes a TCP port refuse every connection. Adds the guard's warnings to the plan.
fn closes_connections(builder: &mut Builder<'_>, title: &str, guard: Built) -> bool {
    let (is_closed, warnings) = match guard {
        Ok(guard) => (!guard.filters.is_empty(), guard.warnings),
        Err(refusal) => (true, vec![format!("{title} refuses every connection: {refusal}")]),
    };
    warnings.into_iter().for_each(|warning| builder.plan.warn(warning));
    is_closed
}

/// Adds the filters of a guard to the routes of an HTTP port, or to its listener if the routes cannot carry them.
fn install(builder: &Builder<'_>, guard: Guard, inbound: &mut Inbound) {
    let (ConnectionHandler::Http(http), Some(routes)) = (&mut inbound.chain.handler, &mut inbound.routes) else {
        return;
    };
    if guard.reads_paths {
        http.protect_paths();
    }
    let permissions = routes.routes.first().and_then(|route| route.permissions.as_ref());
    let checks_requests = !guard.filters.is_empty() || permissions.is_some_and(|all| all.look_at_requests());
    let is_http2 = inbound.cluster.http.as_ref().is_some_and(|http| http.version == HttpVersion::Http2);
    let check = request_check(AmbiguousRequestCheck {
        paths: http.clear_paths_only,
        upgrades: checks_requests && is_http2,
    });
    let filters: Vec<FilterExtension> = check.into_iter().chain(guard.filters).collect();
    http.has_guard_slot = inbound.at_gateway || !builder.lacks_route_filters;
    // A MeshProxyPatch finds filters by their names in the listener.
    let is_patched = builder.matched.proxy.contains_key(&Kind::MeshProxyPatch);
    if http.has_guard_slot && !guard.needs_listener && !is_patched {
        routes.guards = filters;
    } else {
        http.routes = routes_name(&http.routes, &filters);
        http.guards = filters;
    }
}

/// Returns the filter for a [`AmbiguousRequestCheck`], or `None` if it refuses nothing.
pub(crate) fn request_check(check: AmbiguousRequestCheck) -> Option<FilterExtension> {
    (check != AmbiguousRequestCheck::default()).then(|| FilterExtension::new("ursa.request_check", check, encode::request_check))
}

/// Returns the name of the route configuration for a listener that contains these guards. Each set of guards has its own name.
pub(crate) fn routes_name<T: Serialize>(name: &str, guards: &[T]) -> String {
    match guards {
        [] => name.to_owned(),
        guards => names::variant(name, &encode::fingerprint(&guards)),
    }
}

/// Adds the cluster without hosts to the plan, and returns its name.
fn refusing_cluster(plan: &mut ProxyConfigPlan) -> String {
    let nobody = ClusterPlan {
        http: Some(UpstreamHttp::plain(HttpVersion::Http2)),
        ..ClusterPlan::new(ClusterDiscovery::Nobody, CONNECT_TIMEOUT)
    };
    plan.clusters.insert(names::GUARD_REFUSAL.into(), nobody);
    names::GUARD_REFUSAL.into()
}
