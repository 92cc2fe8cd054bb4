//! The HTTP routes of one of a gateway's listeners, by host name.
//! Source: Gateway API, `HTTPRouteSpec.hostnames`, `HTTPRouteRule.matches` and `HTTPRequestRedirectFilter` in `apis/v1/httproute_types.go`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, de::DeserializeOwned};
use ursa_model::{
    Kind, hostname,
    kind::{
        external_auth::ExternalAuth,
        mesh_gateway::{GatewayListener, GatewayProtocol},
        mesh_http_route::HttpRouteRule,
    },
};
use ursa_policy::{ProxyPolicies, RuleOrigin};

use super::{
    Port,
    backends::Backends,
    filters,
    guarded::{self, HostRoutes, MatchRoutes},
};
use crate::{
    Builder,
    guard::{self, authorization},
    plan::route::{RedirectPlan, RouteActionPlan},
    policy::http_route::{self, MatchPrecedence},
    routes,
};

/// A route rule, with the host names of the `to` item that contains it.
#[derive(Clone, Deserialize)]
pub(super) struct HostRule<R> {
    #[serde(default)]
    hostnames: Vec<String>,
    #[serde(flatten)]
    pub(super) rule: R,
}

#[derive(Clone, Deserialize)]
struct Rules<R> {
    rules: Vec<HostRule<R>>,
}

impl<R> HostRule<R> {
    /// Returns a pair for each host name of the rule: that name, and the host name that both it and the listener's host name match. Hosts
    /// that belong to a more specific listener are left out.
    pub(super) fn hosts<'a>(&'a self, port: &Port<'_>, listener: &'a GatewayListener) -> Vec<(&'a str, &'a str)> {
        let any = self.hostnames.is_empty().then_some(hostname::ANY);
        let own = self.hostnames.iter().map(String::as_str).chain(any);
        let common = own.filter_map(|own| Some((own, hostname::intersection(own, listener.host())?)));
        common.filter(|(_, host)| port.belongs_to(host, listener)).collect()
    }
}

/// Returns a listener's rules for one route kind, highest precedence first.
pub(super) fn rules<'a, R>(
    matched: &'a ProxyPolicies,
    kind: Kind,
    port: &Port<'_>,
    listener: &GatewayListener,
) -> Vec<(HostRule<R>, &'a RuleOrigin)>
where
    R: Clone + DeserializeOwned + Send + Sync + 'static,
{
    let section = port.gateway.kri().with_section(&listener.name);
    let Some(merged) = matched.outbound.get(&kind).and_then(|rules| rules.exactly(&section)) else {
        return Vec::new();
    };
    let rules = merged.conf::<Rules<R>>().map(|conf| conf.rules).unwrap_or_default();
    rules.into_iter().zip(&merged.of_rules).collect()
}

/// Returns the routes of each host name in the order in which Envoy tries them: most specific host
/// name first, then by match precedence, then by policy precedence.
///
/// The listener's own host name is always included, so that its requests never take the routes of another listener.
/// `written` has the request headers that the listener's guards set.
pub(super) fn by_host(
    builder: &mut Builder<'_>,
    backends: &mut Backends<'_>,
    port: &Port<'_>,
    listener: &GatewayListener,
    written: &[String],
) -> BTreeMap<String, HostRoutes> {
    let rules = rules::<HttpRouteRule>(builder.matched, Kind::MeshHTTPRoute, port, listener);
    let mut hosts = BTreeSet::from([listener.host()]);
    let mut all: Vec<MatchRoutes> = Vec::new();
    // Indexes into `all`, by the route's host name.
    let mut named: BTreeMap<&str, Vec<(MatchPrecedence, usize)>> = BTreeMap::new();
    for (rule, origin) in &rules {
        let own = rule.hosts(port, listener);
        if own.is_empty() {
            continue;
        }
        hosts.extend(own.iter().map(|(_, host)| host));
        for (precedence, routes) in of_rule(builder, backends, listener, &rule.rule, origin) {
            own.iter()
                .for_each(|(name, _)| named.entry(name).or_default().push((precedence, all.len())));
            all.push(routes);
        }
    }
    named.values_mut().for_each(|places| places.sort_unstable());
    let of_host = |host: &str| {
        let mut seen = BTreeSet::new();
        let places = hostname::covering(host)
            .into_iter()
            .filter_map(|name| named.get(name.as_str()))
            .flatten();
        let parts = places
            .filter(|(_, place)| seen.insert(*place))
            .filter_map(|(_, place)| all.get(*place));
        (host.to_owned(), guarded::join(&Vec::from_iter(parts), written, &mut builder.plan))
    };
    hosts.into_iter().map(of_host).collect()
}

/// Builds Envoy's routes for each match of a rule, and adds their clusters to the plan.
fn of_rule(
    builder: &mut Builder<'_>,
    backends: &mut Backends<'_>,
    listener: &GatewayListener,
    rule: &HttpRouteRule,
    origin: &RuleOrigin,
) -> Vec<(MatchPrecedence, MatchRoutes)> {
    let conf = &rule.default;
    let matches = http_route::routes_of(rule, origin, |backend| backends.cluster(builder, backend, &origin.policy));
    let policy = &origin.policy;
    let check = |auth| authorization::guard(auth, policy, backends.authorization_cluster(builder, auth, policy), true);
    let checks = conf.external_auth().map(check).collect();
    let checks = guard::enforce(&mut builder.plan, &format!("route {}", policy.name), checks);
    let of_match = |mut route: http_route::ResolvedHttpRoute| {
        // Answer 500 for a rule without backends, because a gateway has no default destination.
        if conf.backend_refs.as_ref().is_none_or(Vec::is_empty) {
            route.error_status = 500;
        }
        let first = route.backends.first();
        let to = first.and_then(|first| backends.destination(builder.destinations, &first.destination));
        let mut routes = routes::of_policy(builder, to.as_ref(), &route);
        for route in &mut routes {
            route.filters.extend(filters::of_rule(conf));
            if let RouteActionPlan::Redirect(redirect) = &mut route.action {
                redirect.port = redirect_port(redirect, listener);
                route
                    .filters
                    .extend(matches!(redirect.port, Some(80 | 443)).then(filters::without_usual_port));
            }
        }
        let routes = MatchRoutes {
            policy: policy.name.clone(),
            matching: route.matching.clone(),
            routes,
            checks: conf.external_auth().next().map(|_| checks.filters.clone()),
            written_headers: conf
                .external_auth()
                .flat_map(ExternalAuth::written_headers)
                .map(str::to_owned)
                .collect(),
        };
        (http_route::precedence(&route.matching), routes)
    };
    matches.into_iter().map(of_match).collect()
}

/// Returns the port that Envoy must write into `location`. If it is `None`, Envoy writes no port
/// when the redirect sets a host name, and otherwise keeps the request's port.
fn redirect_port(redirect: &RedirectPlan, listener: &GatewayListener) -> Option<u32> {
    let is_https = redirect
        .scheme
        .as_deref()
        .map_or(listener.protocol == GatewayProtocol::Https, |scheme| scheme == "https");
    let usual = if is_https { 443 } else { 80 };
    let port = match (redirect.port, &redirect.scheme, &redirect.host) {
        (Some(port), ..) => port,
        (None, Some(_), _) => usual,
        (None, None, Some(_)) => listener.port,
        (None, None, None) => return None,
    };
    let is_left_out = redirect.host.is_some() || matches!(listener.port, 80 | 443);
    (port != usual || !is_left_out).then_some(port)
}
