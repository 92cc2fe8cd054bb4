//! Follows a call through the caller's MeshHTTPRoutes and MeshTCPRoutes: their matches, redirects, rewrites and weighted backends.

use std::{sync::Arc, time::Duration};

use regex::Regex;
use ursa_model::{
    Kind, Kri,
    duration::GoDuration,
    kind::mesh_http_route::{HttpRouteMatch, PathMatchType, PathRewriteType, QueryParamMatch, QueryParamMatchType},
};
use ursa_policy::{
    DestinationPort, ProxyPolicies,
    http_route::{self, ResolvedHttpRoute, RouteBackend},
    paths::{self, PathPattern},
    tcp_route,
};

use super::{
    CallFinding, CallStep,
    branches::{self, Trail},
    follow::Call,
    mesh::listed,
    name,
    request::{self, Request},
};

/// Follows the call to the port `to` along every route that it can take.
pub(super) fn follow(call: &Call<'_>, to: &DestinationPort<'_>, request: &Request) -> Trail {
    let (matched, destinations) = (call.state.matched(call.caller), &call.state.picture.destinations);
    if matched.gateway.is_some() {
        return call.reach(to, &Request::default());
    }
    if let Some(split) = tcp_route::split(&matched, to, destinations) {
        let lost = (u64::from(split.nowhere), "closes the connections".to_owned());
        return to_backends(call, &tcp_route_title(&matched, to), &split.backends, lost, request);
    }
    let routes = http_route::routes(matched.outbound.get(&Kind::MeshHTTPRoute).map(Arc::as_ref), to, destinations);
    if routes.is_empty() {
        return call.reach(to, request);
    }
    let normalizes = paths::are_read_by(&routes) || matched.proxy.contains_key(&Kind::MeshProxyPatch);
    let normal = request.path.as_deref().filter(|_| normalizes).map(request::normalize);
    let changed = request.path.as_ref().zip(normal.as_ref()).filter(|(given, normal)| given != normal);
    let changed =
        changed.map(|(given, normal)| CallFinding::ok(CallStep::Route, format!("The caller's proxy normalizes {given} to {normal}")));
    let request = Request {
        path: normal.or_else(|| request.path.clone()),
        ..request.clone()
    };
    let mut possible = Vec::new();
    for route in &routes {
        let is_taken = takes(&route.matching, &request);
        possible.extend((is_taken != Some(false)).then_some(route));
        if is_taken == Some(true) {
            break;
        }
    }
    let branch = |route: &ResolvedHttpRoute| (requests(&route.matching), along(call, &matched, to, route, &request));
    match possible.is_empty() {
        true => Trail::ending(CallFinding::failed(
            CallStep::Route,
            "No route takes the request",
            "Add a rule for its path",
        )),
        false => branches::join(CallStep::Route, possible.into_iter().map(branch)).after(changed),
    }
}

fn tcp_route_title(matched: &ProxyPolicies, to: &DestinationPort<'_>) -> String {
    let rule = matched.outbound.get(&Kind::MeshTCPRoute).and_then(|rules| rules.exactly(&to.kri()));
    let names = rule.iter().flat_map(|rule| &rule.origins).map(|origin| &origin.policy.name);
    format!("MeshTCPRoute {}", listed(names))
}

/// Names the caller's route that sends calls of the port `to` to `backend`, if there is one.
pub(super) fn leading_to(call: &Call<'_>, to: &DestinationPort<'_>, backend: &Kri) -> Option<String> {
    let (matched, destinations) = (call.state.matched(call.caller), &call.state.picture.destinations);
    let has_backend = |backends: &[RouteBackend]| backends.iter().any(|one| one.destination == *backend);
    if let Some(split) = tcp_route::split(&matched, to, destinations) {
        return has_backend(&split.backends).then(|| tcp_route_title(&matched, to));
    }
    let routes = http_route::routes(matched.outbound.get(&Kind::MeshHTTPRoute).map(Arc::as_ref), to, destinations);
    let policy = routes.iter().find(|route| has_backend(&route.backends))?.policy.as_ref()?;
    Some(format!("MeshHTTPRoute {}", policy.name))
}

/// Whether a route takes the request. `None` if that depends on something that is not known.
fn takes(matching: &HttpRouteMatch, request: &Request) -> Option<bool> {
    let patterns = paths::patterns(matching);
    let by_path = match &request.path {
        _ if patterns == [PathPattern::Prefix("/".into())] => Some(true),
        Some(path) if patterns.iter().any(|pattern| covers(pattern, path) == Some(true)) => Some(true),
        Some(path) => patterns.iter().all(|pattern| covers(pattern, path).is_some()).then_some(false),
        None => None,
    };
    let by_query = |wanted| request.path.as_ref().and_then(|_| has_parameter(&request.query, wanted));
    let needs_more = matching.method.is_some() || matching.headers.as_ref().is_some_and(|headers| !headers.is_empty());
    let mut tests = Vec::from_iter(matching.query_params.iter().flatten().map(by_query));
    tests.extend([by_path, (!needs_more).then_some(true)]);
    match tests.contains(&Some(false)) {
        true => Some(false),
        false => (!tests.contains(&None)).then_some(true),
    }
}

fn covers(pattern: &PathPattern, path: &str) -> Option<bool> {
    match pattern {
        PathPattern::Exact(wanted) => Some(path == wanted),
        PathPattern::Prefix(prefix) => Some(path.starts_with(prefix)),
        PathPattern::Regex(regex) => matches_whole(regex, path),
    }
}

/// Whether a regular expression matches all of `text`. `None` if it uses a part of RE2's syntax that the crate `regex` lacks.
fn matches_whole(regex: &str, text: &str) -> Option<bool> {
    Some(Regex::new(&format!("^(?:{regex})$")).ok()?.is_match(text))
}

/// Whether the first value of a query parameter matches. Source: Envoy, `config.route.v3.QueryParameterMatcher`.
fn has_parameter(query: &str, wanted: &QueryParamMatch) -> Option<bool> {
    let mut pairs = query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    match (pairs.find(|(name, _)| *name == wanted.name), wanted.kind) {
        (None, _) => Some(false),
        (Some((_, value)), QueryParamMatchType::Exact) => Some(value == wanted.value),
        (Some((_, value)), QueryParamMatchType::RegularExpression) => matches_whole(&wanted.value, value),
    }
}

/// Names the requests of a route, as in `GET requests for /api with the header x-canary`.
fn requests(matching: &HttpRouteMatch) -> String {
    let path = matching.path.as_ref();
    let path = path.filter(|path| path.kind != PathMatchType::PathPrefix || path.value != "/");
    let mut words = Vec::from_iter(path.map(|path| format!("for {}", path.value)));
    let headers = matching.headers.iter().flatten();
    words.extend(headers.map(|header| format!("that match on the header {}", header.name)));
    let parameters = matching.query_params.iter().flatten();
    words.extend(parameters.map(|parameter| format!("with the parameter {}", parameter.name)));
    let subject = match matching.method {
        Some(method) => format!("{} requests", method.as_str()),
        None if words.is_empty() => "Requests that match no other rule".to_owned(),
        None => "Requests".to_owned(),
    };
    [vec![subject], words].concat().join(" ")
}

/// Follows the request along one route.
fn along(call: &Call<'_>, matched: &ProxyPolicies, to: &DestinationPort<'_>, route: &ResolvedHttpRoute, request: &Request) -> Trail {
    let mut request = Request {
        timeout: timeout(matched, to, route),
        ..request.clone()
    };
    let Some(policy) = &route.policy else {
        return call.reach(to, &request);
    };
    let title = format!("MeshHTTPRoute {}", policy.name);
    if let Some(redirect) = route.filters.iter().rev().find_map(|filter| filter.request_redirect.as_ref()) {
        let (calls, status) = (requests(&route.matching), redirect.status_code);
        let message = format!("{calls} do not reach the service: {title} answers them with a redirect ({status})");
        return Trail::ending(CallFinding::may_fail(
            CallStep::Route,
            message,
            "Ask about the address of the redirect",
        ));
    }
    let exact = route.matching.path.as_ref().filter(|path| path.kind == PathMatchType::Exact);
    request.path = request.path.or_else(|| exact.map(|path| path.value.clone()));
    let rewritten = rewrite(route, request.path.as_deref());
    let note = rewritten.as_ref().map(|new| {
        let old = request.path.as_deref().unwrap_or("the path");
        CallFinding::ok(CallStep::Route, format!("{title} rewrites {old} to {new}"))
    });
    request.path = rewritten.or(request.path);
    let lost_weight = route.unresolved_weight.max(route.all_unresolved.into());
    let lost = (lost_weight, format!("answers with status {}", route.error_status));
    to_backends(call, &title, &route.backends, lost, &request).after(note)
}

/// Returns the path after a route's rewrite. `None` if the route rewrites nothing, or if the result depends on a path that is not known.
fn rewrite(route: &ResolvedHttpRoute, path: Option<&str>) -> Option<String> {
    let mut filters = route.filters.iter().rev();
    let rewrite = filters.find_map(|filter| filter.url_rewrite.as_ref()?.path.as_ref())?;
    if rewrite.kind == PathRewriteType::ReplaceFullPath {
        return rewrite.replace_full_path.as_deref().map(paths::rooted);
    }
    let path = path?;
    let mut patterns = paths::patterns(&route.matching).into_iter();
    let pattern = patterns.find(|pattern| covers(pattern, path) == Some(true))?;
    let rest = match &pattern {
        PathPattern::Prefix(prefix) => path.strip_prefix(prefix)?,
        PathPattern::Exact(_) | PathPattern::Regex(_) => "",
    };
    Some(paths::replaced_prefix(rewrite, pattern.part())? + rest)
}

fn timeout(matched: &ProxyPolicies, to: &DestinationPort<'_>, route: &ResolvedHttpRoute) -> Option<Duration> {
    let of_policy = || {
        let (rules, port) = (matched.outbound.get(&Kind::MeshTimeout)?, to.kri());
        let rule = rules.get_for_route(route.policy.as_ref().unwrap_or(&port), &port)?;
        let time: GoDuration = rule.conf.pointer("/http/requestTimeout")?.as_str()?.parse().ok()?;
        Some(time.0)
    };
    route.timeout.or_else(of_policy).filter(|time| !time.is_zero())
}

/// Follows the call to each backend of the route `title`. `lost` is the weight of the backends that do not exist, and what the proxy does
/// with their calls.
fn to_backends(call: &Call<'_>, title: &str, backends: &[RouteBackend], (lost, effect): (u64, String), request: &Request) -> Trail {
    let total = lost + backends.iter().map(|backend| u64::from(backend.weight)).sum::<u64>();
    let share = |weight: u64| match weight == total {
        true => "the calls".to_owned(),
        false => format!("{}% of the calls", (weight * 100 / total.max(1)).clamp(1, 99)),
    };
    let nowhere = (lost > 0).then(|| {
        let message = format!("{title} has no backend for {}, and {effect}", share(lost));
        let advice = "Start the service that `backendRefs` names, or correct its labels, port and weight";
        (share(lost), Trail::ending(CallFinding::failed(CallStep::Route, message, advice)))
    });
    let branch = |backend: &RouteBackend| {
        let to = call.state.picture.destinations.port(&backend.destination)?;
        let (calls, service) = (share(backend.weight.into()), name::title(call.state, to.destination));
        let sent = format!("{title} sends {calls} to {service}, port {}", to.port.port);
        let mut trail = call.reach(&to, request);
        if let Some(failed) = trail.findings.iter_mut().find(|finding| finding.has_failed()) {
            failed.message += &format!(" ({title} leads there)");
        }
        Some((calls, trail.after([CallFinding::ok(CallStep::Route, sent)])))
    };
    branches::join(CallStep::Route, nowhere.into_iter().chain(backends.iter().filter_map(branch)))
}
