//! Warnings about unreachable backends in a MeshHTTPRoute. The policy is still accepted. Backends are resolved by the same code that zones use
//! ([`resolve_backend`]). Not here: authorization services ([`ursa_diagnosis::hazards`]).

use std::{collections::BTreeSet, sync::Arc};

use ursa_model::{
    Kind, Resource, ResourceSpec,
    kind::{
        common::{TargetKind, selected},
        mesh_external_service::MeshExternalService,
        mesh_http_route::{BackendRef, FilterType, HttpRouteConf, MeshHTTPRoute},
        mesh_multi_zone_service::MeshMultiZoneService,
        mesh_service::{MeshService, MeshServicePort},
    },
    labels,
};
use ursa_policy::{DestinationIndex, ParsedResource, ServiceDestination, labels_of_backend, resolve_backend};
use ursa_state::ResourceCatalog;

use crate::base::MAX_VIOLATIONS;

/// Returns the warnings about a route's backends. Each warning names its field.
pub(super) fn about(resource: &Resource, catalog: &ResourceCatalog) -> Vec<String> {
    let Ok(route) = resource.spec::<MeshHTTPRoute>() else {
        return Vec::new();
    };
    let items = route.to.iter().enumerate();
    let rules = items.flat_map(|(i, to)| to.rules.iter().enumerate().map(move |(j, rule)| (i, j, &rule.default)));
    let rules: Vec<(usize, usize, &HttpRouteConf)> = rules.collect();
    let backends = Vec::from_iter(rules.iter().flat_map(|(.., conf)| backends_of(conf)));
    if backends.is_empty() {
        return Vec::new();
    }
    let services = Services::of(resource, backends.iter(), catalog);
    let found = rules
        .iter()
        .flat_map(|(i, j, conf)| services.about_rule(&format!("spec.to[{i}].rules[{j}].default"), conf));
    found.take(MAX_VIOLATIONS).collect()
}

/// Returns all backends of a rule, including mirror targets.
fn backends_of(conf: &HttpRouteConf) -> impl Iterator<Item = BackendRef> {
    let mirrors = conf.filters.iter().flatten().filter_map(|filter| filter.request_mirror.as_ref());
    conf.references()
        .into_iter()
        .chain(mirrors.map(|mirror| mirror.backend_ref.clone()))
}

/// Returns the resources of `kind` whose display name is in `names`. If `names` is `None`, returns all resources of that kind in the mesh.
fn called<T: ResourceSpec>(
    catalog: &ResourceCatalog,
    kind: Kind,
    mesh: &str,
    names: Option<&BTreeSet<String>>,
) -> Vec<Arc<ParsedResource<T>>> {
    let all = catalog.list_in(kind, mesh).into_iter();
    let called = all.filter(|resource| names.is_none_or(|names| names.contains(resource.display_name())));
    called
        .filter_map(|resource| ParsedResource::parse(resource).ok())
        .map(Arc::new)
        .collect()
}

/// The services that a route may lead to.
struct Services<'a> {
    destinations: DestinationIndex,
    /// The route's namespace.
    namespace: &'a str,
}

impl<'a> Services<'a> {
    /// Collects the services that these backends of a policy may refer to.
    fn of<'b>(policy: &'a Resource, backends: impl Iterator<Item = &'b BackendRef>, catalog: &ResourceCatalog) -> Self {
        // If a backend has no display name label, it may select any service. `names` is then `None`, and all services are read.
        let name = |backend: &BackendRef| backend.labels.as_ref()?.get(labels::DISPLAY_NAME).cloned();
        let names: Option<BTreeSet<String>> = backends.map(name).collect();
        let (mesh, names) = (policy.mesh(), names.as_ref());
        let destinations = DestinationIndex::new(
            called::<MeshService>(catalog, Kind::MeshService, mesh, names),
            called::<MeshMultiZoneService>(catalog, Kind::MeshMultiZoneService, mesh, names),
        );
        Self {
            destinations: destinations.with_external(called::<MeshExternalService>(catalog, Kind::MeshExternalService, mesh, names)),
            namespace: policy.label(labels::K8S_NAMESPACE).unwrap_or_default(),
        }
    }

    fn about_rule(&self, at: &str, conf: &HttpRouteConf) -> Vec<String> {
        let filters = conf.filters.as_deref().unwrap_or_default();
        let mut found = Vec::new();
        for (k, filter) in filters.iter().enumerate() {
            let Some(mirror) = &filter.request_mirror else { continue };
            let at = format!("{at}.filters[{k}].requestMirror.backendRef");
            found.extend(self.about_backend(&at, &mirror.backend_ref, "no request is mirrored"));
        }
        let backends = conf.references();
        // Skip a rule that has no backends or that redirects, because such a rule calls no backend.
        if backends.is_empty() || filters.iter().any(|filter| filter.kind == FilterType::RequestRedirect) {
            return found;
        }
        if backends.iter().all(|backend| backend.weight == 0) {
            found.push(format!(
                "{at}.backendRefs leads nowhere: every weight is 0; requests get 500 until a backend has a larger one"
            ));
            return found;
        }
        let used = || backends.iter().enumerate().filter(|(_, backend)| backend.weight > 0);
        let effect = if used().any(|(_, backend)| self.unreachable(backend).is_none()) {
            "its share of the requests gets 500"
        } else {
            "requests get 500"
        };
        found.extend(used().filter_map(|(k, backend)| self.about_backend(&format!("{at}.backendRefs[{k}]"), backend, effect)));
        found
    }

    fn about_backend(&self, at: &str, backend: &BackendRef, effect: &str) -> Option<String> {
        let Unreachable { field, reason } = self.unreachable(backend)?;
        Some(format!("{at}{field} leads nowhere: {reason}; {effect} until such a service exists"))
    }

    /// Returns why requests cannot reach a backend, or `None` if they can.
    fn unreachable(&self, backend: &BackendRef) -> Option<Unreachable> {
        // Do not check a GatewayBackend here. The gateway's proxies report a warning if it is missing.
        if backend.kind == TargetKind::GatewayBackend {
            return None;
        }
        let wanted = labels_of_backend(backend, self.namespace, &self.destinations).unwrap_or_default();
        let service = selected(backend.kind.as_str(), &wanted);
        let Some(kind) = backend.kind.kind() else {
            let reason = format!("{}s are not supported here", backend.kind.as_str());
            return Some(Unreachable { field: "", reason });
        };
        let port_field = match &backend.section_name {
            Some(name) if !name.is_empty() => ".sectionName",
            _ => ".port",
        };
        if resolve_backend(backend, self.namespace, &self.destinations).is_some() {
            return None;
        }
        let Some(destination) = self.destinations.with_labels(kind, &wanted).next().filter(|_| !wanted.is_empty()) else {
            let reason = format!("there is no {service}");
            return Some(Unreachable { field: "", reason });
        };
        Some(match backend.section() {
            Some(port) => Unreachable {
                field: port_field,
                reason: format!("{service} has no port {port}, only {}", ports(destination, port_field == ".port")),
            },
            None => Unreachable {
                field: "",
                reason: format!("it names no port, and {service} has {}", ports(destination, true)),
            },
        })
    }
}

/// The reason why requests cannot reach a backend.
struct Unreachable {
    /// The faulty field of the backend, with a leading dot. Empty for the backend as a whole.
    field: &'static str,
    reason: String,
}

/// Lists the ports of a service as the field `port` takes them, or else as `sectionName` does.
fn ports(destination: &ServiceDestination, by_number: bool) -> String {
    let name = |port: &MeshServicePort| if by_number { port.port.to_string() } else { port.section() };
    let all: Vec<String> = destination.ports().iter().map(name).collect();
    if all.is_empty() { "none".to_owned() } else { all.join(", ") }
}
