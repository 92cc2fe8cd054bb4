//! Finds the services to which the routes of a mesh send the calls of another service, such as its canary.

use std::sync::Arc;

use ursa_model::{
    Kind, Resource,
    kind::{
        common::TargetRef,
        mesh_http_route::{BackendRef, HttpRouteMatch, HttpRouteRule, MeshHTTPRoute, PathMatchType, PathRewrite},
        mesh_service::MeshServicePort,
        mesh_tcp_route::MeshTCPRoute,
        mesh_traffic_permission::{PermissionMatch, RequestPathMatch, RequestPathType},
    },
    labels::K8S_NAMESPACE,
};

use crate::{
    DestinationIndex, DestinationPort, ServiceDestination,
    destinations::resolve_backend_near,
    paths::rooted,
    select::{PolicyRole, is_shadow},
};

/// One rule of a route: the service that callers name, and the ports that get their calls.
pub struct RouteSplit<'a> {
    pub route: Arc<Resource>,
    pub parent: &'a ServiceDestination,
    /// The name or number of the parent's port, or `None` for all its ports.
    pub section: Option<String>,
    pub backends: Vec<DestinationPort<'a>>,
    /// The methods and paths with which the rule's calls arrive at the backends. An empty entry stands for all.
    pub requests: Vec<PermissionMatch>,
    /// Whether the route belongs to the parent's owner, and not to one of its callers.
    pub is_of_owner: bool,
    /// Whether the backends are releases of the parent: its owner sends calls with any path to them, within its namespace.
    pub is_release: bool,
}

impl RouteSplit<'_> {
    /// Whether the rule takes the calls to this port of the parent.
    pub fn covers(&self, port: &MeshServicePort) -> bool {
        let is_named = |section: &String| *section == port.section() || *section == port.port.to_string();
        self.section.as_ref().is_none_or(is_named)
    }
}

/// One rule of a route, before its references are resolved.
struct RouteRule {
    parent: TargetRef,
    takes_any_path: bool,
    requests: Vec<PermissionMatch>,
    backends: Vec<BackendRef>,
}

/// Returns the rules that name backends, of these MeshHTTPRoutes and MeshTCPRoutes.
pub fn route_splits<'a, 'r>(
    routes: impl IntoIterator<Item = &'r Arc<Resource>>,
    destinations: &'a DestinationIndex,
) -> Vec<RouteSplit<'a>> {
    let mut found = Vec::new();
    for route in routes.into_iter().filter(|route| !is_shadow(route)) {
        let home = route.label(K8S_NAMESPACE).unwrap_or_default();
        let is_of_owner = matches!(PolicyRole::of(route), PolicyRole::System | PolicyRole::Producer);
        for rule in rules_of(route) {
            let Some((kind, wanted)) = rule.parent.kind.kind().zip(rule.parent.labels.as_ref()) else {
                continue;
            };
            for parent in destinations.with_labels(kind, wanted) {
                let namespace = parent.resource().label(K8S_NAMESPACE).unwrap_or_default();
                if PolicyRole::of(route) != PolicyRole::System && !wanted.contains_key(K8S_NAMESPACE) && namespace != home {
                    continue;
                }
                let resolve = |reference| resolve_backend_near(reference, home, namespace, destinations);
                let backends: Vec<DestinationPort<'_>> = rule.backends.iter().filter_map(resolve).collect();
                let is_near = |to: &DestinationPort<'_>| to.destination.resource().label(K8S_NAMESPACE).unwrap_or_default() == namespace;
                found.push(RouteSplit {
                    route: route.clone(),
                    parent,
                    section: rule.parent.section_name.clone(),
                    requests: rule.requests.clone(),
                    is_of_owner,
                    is_release: is_of_owner && rule.takes_any_path && backends.iter().all(is_near),
                    backends,
                });
            }
        }
    }
    found
}

fn rules_of(route: &Resource) -> Vec<RouteRule> {
    let mut rules = Vec::new();
    if route.kind() == Kind::MeshHTTPRoute {
        for to in route.spec::<MeshHTTPRoute>().into_iter().flat_map(|spec| spec.to) {
            let read = |rule: &HttpRouteRule| {
                let mut filters = rule.default.filters.iter().flatten();
                let rewrite = filters.find_map(|filter| filter.url_rewrite.as_ref()?.path.as_ref());
                RouteRule {
                    parent: to.target_ref.clone(),
                    takes_any_path: rule
                        .matches
                        .iter()
                        .any(|matching| arriving(matching, None).is_empty() && !has_regex(matching)),
                    requests: rule.matches.iter().map(|matching| arriving(matching, rewrite)).collect(),
                    backends: rule.default.references(),
                }
            };
            rules.extend(to.rules.iter().filter(|rule| rule.default.backend_refs.is_some()).map(read));
        }
    } else {
        for to in route.spec::<MeshTCPRoute>().into_iter().flat_map(|spec| spec.to) {
            let backends = to.rules.into_iter().filter_map(|rule| rule.default.backend_refs);
            rules.extend(backends.map(|backends| RouteRule {
                parent: to.target_ref.clone(),
                takes_any_path: true,
                requests: vec![PermissionMatch::default()],
                backends,
            }));
        }
    }
    rules
}

fn has_regex(matching: &HttpRouteMatch) -> bool {
    matching
        .path
        .as_ref()
        .is_some_and(|path| path.kind == PathMatchType::RegularExpression)
}

/// Returns the method and the path with which the requests of a match arrive at a backend. A permission cannot express a regular
/// expression, so that stands for all paths.
fn arriving(matching: &HttpRouteMatch, rewrite: Option<&PathRewrite>) -> PermissionMatch {
    let rewritten = rewrite.and_then(|rewrite| match &rewrite.replace_full_path {
        Some(path) => Some((RequestPathType::Exact, rooted(path))),
        None => Some((RequestPathType::Prefix, rooted(rewrite.replace_prefix_match.as_ref()?))),
    });
    let matched = matching.path.as_ref().and_then(|path| match path.kind {
        PathMatchType::Exact => Some((RequestPathType::Exact, path.value.clone())),
        PathMatchType::PathPrefix => Some((RequestPathType::Prefix, path.value.clone())),
        PathMatchType::RegularExpression => None,
    });
    let path = rewritten
        .or(matched)
        .filter(|(kind, value)| *kind == RequestPathType::Exact || value != "/");
    PermissionMatch {
        method: matching.method,
        path: path.map(|(kind, value)| {
            let value = percent_encoding::percent_decode_str(&value).decode_utf8_lossy().into_owned();
            RequestPathMatch { kind, value }
        }),
        ..PermissionMatch::default()
    }
}
