//! The filter chain for a gateway's listeners of HTTP or HTTPS, and its virtual hosts.

use ursa_model::kind::mesh_gateway::{AddressSource, GatewayListener, PathHandling};

use super::{Port, backends::Backends, filters, guarded::HostRoutes, routes, upgrades, with_policies};
use crate::{
    Builder,
    encode::{UNCLEAR_PATH, guard_slot},
    guard::{self, Entrance},
    inbound::TAGS_HEADER,
    plan::{
        FilterExtension, RouteConfig,
        gateway::{GatewayHttpPlan, VirtualHost},
        listener::{ConnectionHandler, FilterChain},
        permission::AmbiguousRequestCheck,
        route::{HeaderEdits, PathMatchPlan, RouteActionPlan, RouteMatch, RoutePlan},
    },
    policy::{external_auth, forged_headers, holds},
};

/// Format command for the client's address, which Envoy derives from the sources that it trusts.
const CLIENT: &str = "%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%";
/// Headers that describe the original request. Only a trusted proxy may set them.
const FORWARDED: [&str; 5] = [
    "forwarded",
    "x-forwarded-host",
    "x-forwarded-port",
    "x-forwarded-prefix",
    "x-forwarded-server",
];
/// Headers that describe the original request to an authorization service. Load balancers do not set them, so they are never trusted.
const ORIGINAL_REQUEST: [&str; 5] = [
    "x-forwarded-method",
    "x-forwarded-uri",
    "x-original-method",
    "x-original-uri",
    "x-rewrite-url",
];
/// Headers that describe the original request, and that a trusted proxy may set.
/// Source: <https://learn.microsoft.com/en-us/azure/application-gateway/how-application-gateway-works#modifications-to-the-request>.
const ORIGINAL_BY_PROXY: [&str; 2] = ["x-original-host", "x-original-url"];
/// The protocols to which a client may always upgrade: WebSocket, and those of `kubectl exec`, `docker attach` and Tailscale. Envoy answers 403 to
/// an upgrade that is not listed, and has no wildcard.
const UPGRADES: [&str; 5] = ["websocket", "spdy/3.1", "tcp", "tailscale-control-protocol", "derp"];
/// Seconds for which a browser remembers that the host speaks HTTP/3.
const HTTP3_KNOWN_FOR: u32 = 86_400;

/// Builds one filter chain for `listeners`: either one HTTPS listener, or all HTTP listeners of a
/// port. The access logs and connection limits of the first listener apply. The routes are added to
/// the plan under `name`, or a variant of it.
pub(super) fn chain(
    builder: &mut Builder<'_>,
    backends: &mut Backends<'_>,
    port: &Port<'_>,
    listeners: &[&GatewayListener],
    name: &str,
) -> Option<FilterChain> {
    let address = port.gateway.spec.client_address.unwrap_or_default();
    let (mut hosts, mut guards, mut clear_paths_only, mut matches_paths) = (Vec::new(), Vec::new(), false, false);
    let mut first = None;
    for listener in listeners {
        let mut inbound = with_policies(builder, listener, name);
        let written = guard::protect(builder, &listener.name, Entrance::Gateway(port.gateway, listener), &mut inbound);
        let (ConnectionHandler::Http(http), Some(mut config)) = (&mut inbound.chain.handler, inbound.routes) else {
            continue;
        };
        clear_paths_only |= http.clear_paths_only;
        let has_check = http
            .guards
            .iter()
            .chain(&config.guards)
            .any(|guard| guard.name == external_auth::FILTER);
        let own: Vec<_> = http
            .guards
            .drain(..)
            .map(|guard| (format!("{}.{}", guard.name, listener.name), guard))
            .collect();
        let template = VirtualHost {
            filters: config.routes.pop().map(|route| route.filters).unwrap_or_default(),
            guards: config.guards,
            listener_guards: own.iter().map(|(name, _)| name.clone()).collect(),
            request_headers: request_headers(address.from),
            response_headers: response_headers(listener),
            ..answering("", Vec::new())
        };
        for (domain, of_host) in routes::by_host(builder, backends, port, listener, &written) {
            clear_paths_only |= of_host.has_checks;
            matches_paths |= of_host.routes.iter().any(depends_on_path);
            let mut host = VirtualHost {
                domain,
                ..template.clone()
            };
            if has_check || of_host.has_checks {
                host.guards.splice(0..0, before_checks(&of_host, address.from));
            }
            host.routes = upgrades::refuse_changed_methods(of_host.routes, &builder.plan);
            // Add a final route that returns 404, so that rate limits and authentication also apply to requests that match no other route.
            host.routes.push(respond(404));
            // Reject ambiguous paths. Otherwise a request could match an unprotected route, while
            // the backend reads it as a protected path.
            if of_host.has_checks {
                let matcher = RouteMatch::all(PathMatchPlan::Regex(UNCLEAR_PATH.into()));
                host.routes.insert(0, RoutePlan { matcher, ..respond(400) });
            }
            hosts.push(host);
        }
        guards.extend(own);
        first.get_or_insert(inbound.chain);
    }
    // Answer 421 for the hosts of other listeners. Browsers reuse a connection for every host in
    // its certificate, and 421 makes them open a new one (RFC 9110, 15.5.20).
    let others = port
        .listeners
        .iter()
        .filter(|other| listeners.iter().all(|own| own.name != other.name));
    hosts.extend(others.map(|other| answering(other.host(), vec![respond(421)])));
    let routes_name = guard::routes_name(name, &guards);
    let redirects = hosts.iter().any(|host| uses(&host.routes, filters::USUAL_PORT));
    let of_routes = [guard_slot::empty(guard_slot::AUTHORIZATION)].into_iter();
    let of_routes = of_routes.chain(redirects.then(filters::redirect_script));
    guards.extend(of_routes.map(|filter| (filter.name.to_owned(), filter)));
    let options = port.gateway.spec.http.clone().unwrap_or_default();
    let normalizes_slashes = match options.paths {
        Some(handling) => handling == PathHandling::Normalized,
        None => matches_paths,
    };
    builder.plan.routes.insert(
        routes_name.clone(),
        RouteConfig {
            hosts,
            ..RouteConfig::default()
        },
    );
    let mut chain = first?;
    if let ConnectionHandler::Http(http) = &mut chain.handler {
        http.routes = routes_name;
        http.forward_client_cert = false;
        // Do not mark error responses as undelivered, which would tell the client that its request never reached the application. A gateway
        // retries, so an earlier attempt may have reached the application.
        http.marks_undelivered = false;
        http.clear_paths_only = clear_paths_only;
        http.filters.splice(0..0, filters::of_listener());
        // The scale-from-zero filter comes after authentication, so that an unauthenticated request cannot start a Pod.
        let hold = holds::of_listener();
        guards.push((hold.name.to_owned(), hold));
        http.public = Some(GatewayHttpPlan {
            trusted_hops: address.hops(),
            http3: false,
            guards,
            normalizes_slashes: normalizes_slashes || clear_paths_only,
            keeps_underscores: options.keep_underscore_headers,
            upgrades: UPGRADES
                .into_iter()
                .chain(options.upgrades.iter().map(String::as_str))
                .map(str::to_ascii_lowercase)
                .collect(),
        });
    }
    Some(chain)
}

/// Returns the filters that run first at a host that asks an authorization service. They run on the host's open routes too, so that a
/// client cannot send the application a header that only such a service may set.
fn before_checks(host: &HostRoutes, source: AddressSource) -> impl Iterator<Item = FilterExtension> {
    let check = guard::request_check(AmbiguousRequestCheck {
        paths: host.has_checks,
        upgrades: false,
    });
    let of_proxies = FORWARDED.into_iter().chain(ORIGINAL_BY_PROXY);
    let untrusted = of_proxies.filter(|_| source != AddressSource::XForwardedFor);
    let written = host.written_headers.iter().map(String::as_str);
    check
        .into_iter()
        .chain(forged_headers::remove(written.chain(untrusted).chain(ORIGINAL_REQUEST)))
}

/// Whether one of the routes switches this filter on.
fn uses(routes: &[RoutePlan], filter: &str) -> bool {
    routes.iter().flat_map(|route| &route.filters).any(|used| used.name == filter)
}

/// Whether a route matches or rewrites paths. For such a route, `..%2F` could make a backend serve
/// a path that the route does not cover.
fn depends_on_path(route: &RoutePlan) -> bool {
    route.matcher.looks_at_path() || matches!(&route.action, RouteActionPlan::Forward(forward) if forward.path_rewrite.is_some())
}

fn answering(domain: &str, routes: Vec<RoutePlan>) -> VirtualHost {
    VirtualHost {
        domain: domain.to_owned(),
        routes,
        filters: Vec::new(),
        guards: Vec::new(),
        listener_guards: Vec::new(),
        request_headers: HeaderEdits::default(),
        response_headers: HeaderEdits::default(),
    }
}

fn respond(status: u32) -> RoutePlan {
    RoutePlan::responding("no_route", RouteMatch::all(PathMatchPlan::Prefix("/".into())), status, "")
}

/// Makes sure that a service gets exactly one client address, which the client cannot forge.
fn request_headers(source: AddressSource) -> HeaderEdits {
    let untrusted = FORWARDED.into_iter().filter(|_| source != AddressSource::XForwardedFor);
    HeaderEdits {
        set: ["x-forwarded-for", "x-real-ip"]
            .map(|name| (name.to_owned(), CLIENT.to_owned()))
            .into(),
        add: Vec::new(),
        remove: untrusted.chain([TAGS_HEADER]).map(str::to_owned).collect(),
    }
}

fn response_headers(listener: &GatewayListener) -> HeaderEdits {
    let offer = || ("alt-svc".to_owned(), format!("h3=\":{}\"; ma={HTTP3_KNOWN_FOR}", listener.port));
    HeaderEdits {
        set: listener.http3.then(offer).into_iter().collect(),
        ..HeaderEdits::default()
    }
}
