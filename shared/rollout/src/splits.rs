//! Finds the services to which the routes of a mesh send the calls of another service, such as its canary.

use std::sync::Arc;

use ursa_model::{
    Kind, Resource,
    kind::{
        common::TargetRef,
        mesh_http_route::{self, BackendRef, MeshHTTPRoute, PathMatchType},
        mesh_tcp_route::MeshTCPRoute,
    },
    labels::K8S_NAMESPACE,
};
use ursa_policy::{
    DestinationIndex, DestinationPort, ServiceDestination,
    destinations::resolve_backend_near,
    select::{PolicyRole, is_shadow},
};
use ursa_state::ResourceCatalog;

/// One rule of a route: the service that callers name, and the ports that get their calls.
pub struct RouteSplit<'a> {
    pub route: Arc<Resource>,
    pub parent: &'a ServiceDestination,
    /// The name or number of the parent's port, or `None` for all its ports.
    pub section: Option<String>,
    pub backends: Vec<DestinationPort<'a>>,
    /// Whether the backends are releases of the parent: its owner sends calls with any path to them, within its namespace.
    pub is_release: bool,
}

/// Returns the rules of the mesh's routes that name backends.
pub fn route_splits<'a>(catalog: &ResourceCatalog, mesh: &str, destinations: &'a DestinationIndex) -> Vec<RouteSplit<'a>> {
    let mut found = Vec::new();
    for kind in [Kind::MeshHTTPRoute, Kind::MeshTCPRoute] {
        for route in catalog.list_in(kind, mesh).iter().filter(|route| !is_shadow(route)) {
            let home = route.label(K8S_NAMESPACE).unwrap_or_default();
            let is_owners = matches!(PolicyRole::of(route), PolicyRole::System | PolicyRole::Producer);
            for (target, takes_any_path, references) in rules_of(route) {
                let Some(wanted) = &target.labels else { continue };
                for parent in destinations.with_labels(Kind::MeshService, wanted) {
                    let namespace = parent.resource().label(K8S_NAMESPACE).unwrap_or_default();
                    if PolicyRole::of(route) != PolicyRole::System && !wanted.contains_key(K8S_NAMESPACE) && namespace != home {
                        continue;
                    }
                    let resolve = |reference| resolve_backend_near(reference, home, namespace, destinations);
                    let backends: Vec<DestinationPort<'_>> = references.iter().filter_map(resolve).collect();
                    let is_near =
                        |one: &DestinationPort<'_>| one.destination.resource().label(K8S_NAMESPACE).unwrap_or_default() == namespace;
                    found.push(RouteSplit {
                        route: route.clone(),
                        parent,
                        section: target.section_name.clone(),
                        is_release: is_owners && takes_any_path && backends.iter().all(is_near),
                        backends,
                    });
                }
            }
        }
    }
    found
}

/// Returns each rule of a route: its parent, whether it takes every path and method, and its backends.
fn rules_of(route: &Resource) -> Vec<(TargetRef, bool, Vec<BackendRef>)> {
    let takes_any_path = |matching: &mesh_http_route::HttpRouteMatch| {
        let is_root = |path: &mesh_http_route::PathMatch| path.kind == PathMatchType::PathPrefix && path.value == "/";
        matching.method.is_none() && matching.path.as_ref().is_none_or(is_root)
    };
    let mut rules = Vec::new();
    if route.kind() == Kind::MeshHTTPRoute {
        for to in route.spec::<MeshHTTPRoute>().into_iter().flat_map(|spec| spec.to) {
            let parent = &to.target_ref;
            let read = |rule: mesh_http_route::HttpRouteRule| {
                let backends = rule.default.backend_refs.is_some().then(|| rule.default.references())?;
                Some((parent.clone(), rule.matches.iter().any(takes_any_path), backends))
            };
            rules.extend(to.rules.into_iter().filter_map(read));
        }
    } else {
        for to in route.spec::<MeshTCPRoute>().into_iter().flat_map(|spec| spec.to) {
            let parent = &to.target_ref;
            rules.extend(
                to.rules
                    .into_iter()
                    .filter_map(|rule| Some((parent.clone(), true, rule.default.backend_refs?))),
            );
        }
    }
    rules
}
