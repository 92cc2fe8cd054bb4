//! Chooses the proxies that a permission for a service selects. `ursactl allow`, `suggest`, `lock` and the examples of `why` all ask here.

use ursa_model::{
    Kind, Labels, Resource,
    hash::hashed,
    kind::{
        common::TargetRef,
        mesh_http_route::{self, BackendRef, MeshHTTPRoute, PathMatchType},
        mesh_service::MeshService,
        mesh_tcp_route::MeshTCPRoute,
    },
    labels::{DISPLAY_NAME, ENV, K8S_NAMESPACE, WHOLE_HEADLESS},
    service_labels::behind,
};
use ursa_policy::{
    DestinationPort, ParsedResource, ServiceDestination,
    destinations::resolve_backend_near,
    select::{PolicyRole, is_shadow},
};
use ursa_traffic::CalledServicePort;

use super::MeshDiagnosisState;

/// The label of a MeshService that names its Kubernetes Service.
pub(crate) const SERVICE_NAME: &str = "k8s.kuma.io/service-name";

/// Returns the labels that select a service's `proxies`, and none of another namespace. Returns `None` if the service selects nothing.
///
/// In a cluster, this is the label that the zone keeps on the Pods of the Service, so it follows a change of the selector. A zone before
/// 0.7 sets no such label.
pub(crate) fn labels_of<'a>(service: &ParsedResource<MeshService>, proxies: impl IntoIterator<Item = &'a Resource>) -> Option<Labels> {
    let key = service.resource.label(SERVICE_NAME).map(behind);
    let key = key.filter(|key| service.resource.labels.contains_key(key));
    match key.filter(|key| proxies.into_iter().all(|proxy| proxy.labels.contains_key(key))) {
        Some(key) => Some(within_namespace(service, [(key, "true".to_owned())].into())),
        None => selector_of(service),
    }
}

/// Returns the present selector of a service, limited to its namespace. Returns `None` if it selects nothing.
pub(crate) fn selector_of(service: &ParsedResource<MeshService>) -> Option<Labels> {
    let (selector, namespace) = (&service.spec.selector, service.resource.label(K8S_NAMESPACE));
    let labels = match &selector.dataplane_ref {
        Some(proxy) => {
            let pod = namespace.and_then(|namespace| proxy.name.strip_suffix(namespace)?.strip_suffix('.'));
            Labels::from([(DISPLAY_NAME.to_owned(), pod.unwrap_or(&proxy.name).to_owned())])
        }
        None => Some(selector.dataplane_labels.as_ref()?.match_labels.clone()).filter(|labels| !labels.is_empty())?,
    };
    Some(within_namespace(service, labels))
}

fn within_namespace(service: &ParsedResource<MeshService>, mut labels: Labels) -> Labels {
    // A Pod's ServiceAccount may have the name of a workload of machines.
    let scope = [K8S_NAMESPACE, ENV]
        .into_iter()
        .find_map(|key| Some((key, service.resource.label(key)?)));
    if let Some((key, value)) = scope {
        labels.entry(key.to_owned()).or_insert_with(|| value.to_owned());
    }
    labels
}

/// Whether a service stands for one Pod of a headless Service.
pub(crate) fn is_one_pod(service: &ParsedResource<MeshService>) -> bool {
    service.spec.selector.dataplane_ref.is_some() && service.resource.labels.contains_key(SERVICE_NAME)
}

/// Whether `callee` is one Pod of the headless Service `whole`, also a Pod that has gone. Source of the name: `of_pod` in
/// `zone-cp/kubernetes/src/services/headless.rs`.
pub(crate) fn is_pod_of(state: &MeshDiagnosisState<'_>, callee: &CalledServicePort, whole: &Resource) -> bool {
    let is_near = state.zone(whole) == callee.zone && whole.label(K8S_NAMESPACE) == Some(callee.namespace.as_str());
    is_near && whole.labels.contains_key(WHOLE_HEADLESS) && callee.name.ends_with(&hashed(whole.display_name(), "", &[&callee.namespace]))
}

/// One rule of a route: the service that callers name, and the ports that get their calls.
pub(crate) struct Split<'a> {
    pub parent: &'a ServiceDestination,
    /// The name or number of the parent's port, or `None` for all its ports.
    pub section: Option<String>,
    pub backends: Vec<DestinationPort<'a>>,
    /// Whether the backends are releases of the parent: its owner sends calls with any path to them, within its namespace.
    pub is_release: bool,
}

/// Returns the rules of the mesh's routes that name backends.
pub(crate) fn splits<'a>(state: &'a MeshDiagnosisState<'_>) -> Vec<Split<'a>> {
    let destinations = &state.picture.destinations;
    let mut found = Vec::new();
    for kind in [Kind::MeshHTTPRoute, Kind::MeshTCPRoute] {
        for route in state.catalog.list_in(kind, state.mesh).iter().filter(|route| !is_shadow(route)) {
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
                    found.push(Split {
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

#[cfg(test)]
mod tests;
