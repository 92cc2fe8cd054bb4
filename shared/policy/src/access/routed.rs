//! Extends a denial of `ursactl deny` to the backends of the present routes of its service, such as a canary that comes later.
//!
//! Only a route of the service's owner counts, and only its backends in the service's namespace. Otherwise the author of a route could
//! lock a caller out of another team's service. A rule for some paths or methods extends the denial only to those requests, because its
//! backend may be another service that the caller is allowed to call.

use std::sync::Arc;

use serde_json::json;
use ursa_model::{
    Kind, Labels, Resource, ResourceOrigin,
    kind::{
        common::TargetKind,
        dataplane::Dataplane,
        mesh_service::{MeshService, MeshServicePort, TargetPort, is_behind},
        mesh_traffic_permission::{DENIAL, PermissionMatch},
    },
    labels::{DISPLAY_NAME, ENV, K8S_NAMESPACE, WORKLOAD, ZONE},
    service_labels::{behind, port_section},
};

use super::PermissionLists;
use crate::{
    DestinationIndex, ParsedPolicy, ParsedResource, PolicyIndex,
    policy::InboundPolicyItem,
    select::{PolicyRole, is_shadow},
    splits::{RouteSplit, route_splits},
};

/// The label of a MeshService that names its Kubernetes Service.
const SERVICE_NAME: &str = "k8s.kuma.io/service-name";

type Service = Arc<ParsedResource<MeshService>>;

/// A denial at one port of a route's backend.
#[derive(Clone, Debug)]
pub struct RoutedDenial {
    /// The stored denial, with the entries that apply at the backend.
    pub(crate) policy: ParsedPolicy,
    backend: Service,
    port: TargetPort,
    /// The name that the backend's inbound must have. It is set if the denial names an inbound that the service's ports do not.
    section: Option<String>,
}

impl PartialEq for RoutedDenial {
    /// Ignores the parts of the backend that change with its instances.
    fn eq(&self, other: &Self) -> bool {
        (&self.policy, &self.port, &self.section) == (&other.policy, &other.port, &other.section)
            && self.backend.resource.key == other.backend.resource.key
            && self.backend.spec.selector == other.backend.spec.selector
    }
}

impl RoutedDenial {
    /// Returns the workload whose proxies get the denial, if the backend selects exactly one.
    pub fn workload(&self) -> Option<&str> {
        let selector = self.backend.spec.selector.dataplane_labels.as_ref()?;
        selector.match_labels.get(WORKLOAD).map(String::as_str)
    }

    /// Yields the section names of the inbounds of a proxy that get the denial.
    pub(crate) fn sections<'a>(&'a self, proxy: &'a ParsedResource<Dataplane>) -> impl Iterator<Item = String> {
        let service = &self.backend;
        let is_near = service.resource.label(K8S_NAMESPACE) == proxy.resource.label(K8S_NAMESPACE);
        let is_backend = is_near && is_behind(&service.resource, &service.spec.selector, &proxy.resource);
        let inbounds = proxy.spec.networking.inbound.iter();
        let served = inbounds.filter(move |inbound| is_backend && inbound.serves(&self.port));
        served
            .map(|inbound| inbound.section())
            .filter(|section| self.section.as_ref().is_none_or(|named| named == section))
    }
}

/// Returns the denials that the routes of a mesh extend.
pub(crate) fn all(policies: &PolicyIndex, destinations: &DestinationIndex) -> Vec<RoutedDenial> {
    let is_denial = |policy: &&Arc<ParsedPolicy>| policy.resource.label(DENIAL).is_some() && !is_shadow(&policy.resource);
    let denials = Vec::from_iter(policies.of(Kind::MeshTrafficPermission).iter().filter(is_denial));
    if denials.is_empty() {
        return Vec::new();
    }
    let routes = [Kind::MeshHTTPRoute, Kind::MeshTCPRoute]
        .into_iter()
        .flat_map(|kind| policies.of(kind));
    let mut found = Vec::new();
    for split in route_splits(routes.map(|route| &route.resource), destinations) {
        for parent in split.parent.members().iter().filter(|_| split.is_of_owner) {
            let labels = proxy_labels(parent);
            for denial in denials.iter().filter(|denial| selects_all(denial, &labels)) {
                found.extend(extend(denial, parent, &split));
            }
        }
    }
    found.dedup();
    found
}

/// Returns the labels that all proxies of a service have. A zone does not know the proxies of other zones.
fn proxy_labels(service: &Service) -> Labels {
    let (resource, selector) = (&service.resource, &service.spec.selector);
    let own = resource.label(SERVICE_NAME).map(behind);
    let mut labels = resource.labels.clone();
    labels.retain(|key, _| [ZONE, K8S_NAMESPACE, ENV].contains(&key.as_str()) || own.as_ref() == Some(key));
    labels.extend(selector.dataplane_labels.iter().flat_map(|wanted| wanted.match_labels.clone()));
    labels.extend(
        selector
            .dataplane_ref
            .iter()
            .map(|proxy| (DISPLAY_NAME.to_owned(), proxy.name.clone())),
    );
    labels
}

/// Whether a denial selects every proxy that has these labels. One for the whole mesh needs no extension.
fn selects_all(denial: &ParsedPolicy, labels: &Labels) -> bool {
    let target = denial.target.as_ref().filter(|target| target.kind == TargetKind::Dataplane);
    let wanted = target.and_then(|target| target.labels.as_ref());
    let home = denial.resource.label(K8S_NAMESPACE);
    let is_near = PolicyRole::of(&denial.resource) == PolicyRole::System || home == labels.get(K8S_NAMESPACE).map(String::as_str);
    is_near
        && is_known_in(&denial.resource, labels.get(ZONE).map(String::as_str))
        && wanted.is_some_and(|wanted| wanted.iter().all(|(key, value)| labels.get(key) == Some(value)))
}

/// Whether a zone has a policy. The global control plane also stores those that belong to one zone.
fn is_known_in(policy: &Resource, zone: Option<&str>) -> bool {
    policy.origin() != Some(ResourceOrigin::Zone) || PolicyRole::of(policy) == PolicyRole::Producer || policy.zone() == zone
}

/// Returns what a denial at `parent` becomes at the other backends of one rule.
fn extend(denial: &ParsedPolicy, parent: &Service, split: &RouteSplit<'_>) -> Vec<RoutedDenial> {
    let named = denial.target.as_ref().and_then(|target| target.section_name.clone());
    let named = named.filter(|section| !section.is_empty());
    let service = parent.resource.label(SERVICE_NAME).unwrap_or_default();
    let is_named = |port: &MeshServicePort, section: &String| match port.target() {
        _ if *section == port_section(service, port.port) => true,
        TargetPort::Number(number) => *section == number.to_string() || *section == port.section(),
        TargetPort::Name(name) => *section == name,
    };
    let is_routed = |port: &MeshServicePort| split.parent.ports().iter().any(|own| own.port == port.port && split.covers(own));
    let section = match named {
        Some(section) => match parent.spec.ports.iter().find(|port| is_named(port, &section)) {
            Some(port) if !is_routed(port) => return Vec::new(),
            Some(_) => None,
            None => Some(section),
        },
        None => None,
    };
    let lists = PermissionLists::denials_of_policy(denial);
    let for_requests = |entry: &PermissionMatch, requests: &PermissionMatch| match entry.names_requests() {
        true => entry.clone(),
        false => PermissionMatch {
            spiffe_id: entry.spiffe_id.clone(),
            workload: entry.workload.clone(),
            sni: entry.sni.clone(),
            ..requests.clone()
        },
    };
    let entries = lists
        .denials()
        .flat_map(|(_, entry)| split.requests.iter().map(move |requests| for_requests(entry, requests)));
    let policy = ParsedPolicy {
        rules: vec![InboundPolicyItem {
            matches: Vec::new(),
            conf: Arc::new(json!({"deny": Vec::from_iter(entries)})),
        }],
        ..denial.clone()
    };
    let mut found = Vec::new();
    for to in &split.backends {
        for backend in to.destination.members() {
            let (own, zone) = (&backend.resource, backend.resource.zone());
            let is_near = own.label(K8S_NAMESPACE) == parent.resource.label(K8S_NAMESPACE);
            // A denial for one zone leaves the same service in other zones alone.
            let is_other = is_near && own.display_name() != parent.resource.display_name();
            let port = backend.spec.ports.iter().find(|port| port.port == to.port.port);
            let port = port.filter(|_| is_other && is_known_in(&split.route, zone) && is_known_in(&denial.resource, zone));
            found.extend(port.map(|port| RoutedDenial {
                policy: policy.clone(),
                backend: backend.clone(),
                port: port.target(),
                section: section.clone(),
            }));
        }
    }
    found
}
