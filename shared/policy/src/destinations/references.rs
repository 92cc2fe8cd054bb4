//! Resolves the references of routes and Dataplanes to destinations.

use std::{borrow::Cow, collections::BTreeMap};

use ursa_model::{
    Kri, Labels,
    kind::{
        dataplane::{Dataplane, OutboundRef, ReachableBackendRef, ReachableBackends},
        mesh_http_route::BackendRef,
        mesh_service::MeshServicePort,
    },
    labels,
};

use super::{DestinationIndex, DestinationPort, ServiceDestination};
use crate::parsed::ParsedResource;

/// If the label selector `wanted` has a name but no namespace, adds `namespace`, which is the namespace of the referring resource.
fn in_namespace<'a>(wanted: &'a Labels, namespace: &str) -> Cow<'a, Labels> {
    let named = wanted.get(labels::DISPLAY_NAME).is_some_and(|n| !n.is_empty());
    let placed = wanted.get(labels::K8S_NAMESPACE).is_some_and(|n| !n.is_empty());
    if namespace.is_empty() || !named || placed {
        return Cow::Borrowed(wanted);
    }
    let mut wanted = wanted.clone();
    wanted.insert(labels::K8S_NAMESPACE.into(), namespace.into());
    Cow::Owned(wanted)
}

/// Returns the labels that select the destination of a route's backend. `namespace` is the route's namespace, or empty outside Kubernetes.
pub fn labels_of_backend<'b>(backend: &'b BackendRef, namespace: &str, destinations: &DestinationIndex) -> Option<Cow<'b, Labels>> {
    let wanted = backend.labels.as_ref()?;
    let name = wanted.get(labels::DISPLAY_NAME).map_or("", String::as_str);
    Some(in_namespace(
        wanted,
        destinations.namespace_for(backend.kind.kind()?, name, namespace),
    ))
}

/// Resolves a route's backend to a port, or to `None` if there is none. `namespace` is the route's namespace, or empty outside Kubernetes.
pub fn resolve_backend<'a>(backend: &BackendRef, namespace: &str, destinations: &'a DestinationIndex) -> Option<DestinationPort<'a>> {
    resolve_backend_near(backend, namespace, namespace, destinations)
}

/// Like [`resolve_backend`], but if services of several namespaces match, prefers those in the namespace `near`.
pub fn resolve_backend_near<'a>(
    backend: &BackendRef,
    namespace: &str,
    near: &str,
    destinations: &'a DestinationIndex,
) -> Option<DestinationPort<'a>> {
    let wanted = labels_of_backend(backend, namespace, destinations)?;
    destinations.resolve(
        backend.kind.kind()?,
        &wanted,
        backend.section().as_deref().unwrap_or_default(),
        near,
    )
}

/// Returns the display name of an outbound's destination, or `None` if the outbound selects only by other labels.
pub fn name_of_outbound(outbound: &OutboundRef) -> Option<String> {
    let wanted = BackendSelector::new(&outbound.labels, &outbound.name, "", outbound.port, "")?;
    wanted.labels.get(labels::DISPLAY_NAME).cloned()
}

/// Resolves an outbound of a Dataplane to a port, or to `None` if there is none. `namespace` is the Dataplane's namespace.
pub fn resolve_outbound<'a>(outbound: &OutboundRef, namespace: &str, destinations: &'a DestinationIndex) -> Option<DestinationPort<'a>> {
    let kind = outbound.kind.parse().ok()?;
    let home = destinations.namespace_for(kind, &outbound.name, namespace);
    let wanted = BackendSelector::new(&outbound.labels, &outbound.name, "", outbound.port, home)?;
    destinations.resolve(kind, &wanted.labels, &wanted.section, namespace)
}

/// A Dataplane's reference to a backend, normalized to labels and a port. If the reference has labels, its name is ignored. The name may have the form of
/// Kuma's old service tag, `service_namespace_svc_port`.
struct BackendSelector<'a> {
    /// The labels that select the destination. There is at least one.
    labels: Cow<'a, Labels>,
    /// The port number as a string. Empty if the reference names no port.
    section: String,
}

impl<'a> BackendSelector<'a> {
    /// Builds the selector. Returns `None` if the reference has neither labels nor a name. `home` is the Dataplane's namespace, which is
    /// used if the reference has a name but no namespace. Source: Kuma, `pkg/xds/context/backendref_normalization.go`.
    fn new(labels: &'a Labels, name: &'a str, namespace: &'a str, port: u32, home: &'a str) -> Option<Self> {
        let mut section = if port > 0 { port.to_string() } else { String::new() };
        if !labels.is_empty() {
            return Some(Self {
                labels: Cow::Borrowed(labels),
                section,
            });
        }
        let (mut name, mut namespace) = (name, namespace);
        if namespace.is_empty()
            && let [service, ns, "svc", number] = name.split('_').collect::<Vec<_>>().as_slice()
            && let Ok(number) = number.parse::<u32>()
        {
            (name, namespace) = (service, ns);
            if section.is_empty() && number > 0 {
                section = number.to_string();
            }
        }
        if namespace.is_empty() {
            namespace = home;
        }
        if name.is_empty() {
            return None;
        }
        let named = Labels::from([(labels::DISPLAY_NAME.into(), name.into())]);
        Some(Self {
            labels: Cow::Owned(in_namespace(&named, namespace).into_owned()),
            section,
        })
    }
}

/// Returns the ports that a proxy may call, by KRI. These are the ports that the Dataplane's outbounds refer to. If no outbound resolves to
/// a port, this function returns the result of [`callable`]. Source: Kuma, `GetReachableBackends` in
/// `pkg/xds/context/destination_index.go`.
pub fn reachable<'a>(dataplane: &ParsedResource<Dataplane>, destinations: &'a DestinationIndex) -> BTreeMap<Kri, DestinationPort<'a>> {
    let net = &dataplane.spec.networking;
    let home = dataplane.resource.label(labels::K8S_NAMESPACE).unwrap_or_default();
    let named: BTreeMap<Kri, DestinationPort<'a>> = net
        .outbound
        .iter()
        .filter_map(|o| resolve_outbound(o.backend_ref.as_ref()?, home, destinations))
        .map(|backend| (backend.kri(), backend))
        .collect();
    if named.is_empty() {
        callable(dataplane, destinations)
    } else {
        named
    }
}

/// Returns the ports that an application may call by name. The map's keys are KRIs. The ports are those in the Dataplane's
/// `reachableBackends`, or all ports of the mesh if the Dataplane has no such list.
pub fn callable<'a>(dataplane: &ParsedResource<Dataplane>, destinations: &'a DestinationIndex) -> BTreeMap<Kri, DestinationPort<'a>> {
    let home = dataplane.resource.label(labels::K8S_NAMESPACE).unwrap_or_default();
    let backends: Vec<DestinationPort<'a>> = match listed(dataplane) {
        Some(listed) => listed.refs.iter().flat_map(|r| listed_ports(r, home, destinations)).collect(),
        None => destinations.iter().flat_map(|d| ports(d, "")).collect(),
    };
    backends.into_iter().map(|backend| (backend.kri(), backend)).collect()
}

/// Returns the entries of a Dataplane's `reachableBackends` that select no port.
pub fn unmatched_backends<'a>(dataplane: &'a ParsedResource<Dataplane>, destinations: &DestinationIndex) -> Vec<&'a ReachableBackendRef> {
    let home = dataplane.resource.label(labels::K8S_NAMESPACE).unwrap_or_default();
    let entries = listed(dataplane).into_iter().flat_map(|listed| &listed.refs);
    entries.filter(|entry| listed_ports(entry, home, destinations).is_empty()).collect()
}

fn listed(dataplane: &ParsedResource<Dataplane>) -> Option<&ReachableBackends> {
    dataplane.spec.networking.transparent_proxying.as_ref()?.reachable_backends.as_ref()
}

/// Returns the display name that [`callable`] looks up for each entry of the Dataplane's `reachableBackends`. An element is `None` if its
/// entry selects only by other labels. The whole result is `None` if the Dataplane has no `reachableBackends`, which means that the proxy
/// may call every service.
pub fn names_of_callable(dataplane: &ParsedResource<Dataplane>) -> Option<Vec<Option<String>>> {
    let name = |listed: &ReachableBackendRef| {
        let wanted = BackendSelector::new(&listed.labels, &listed.name, &listed.namespace, 0, "")?;
        wanted.labels.get(labels::DISPLAY_NAME).cloned()
    };
    Some(listed(dataplane)?.refs.iter().map(name).collect())
}

/// Resolves one of a proxy's `reachableBackends` to ports. It covers every destination that the entry selects, not only the oldest.
fn listed_ports<'a>(listed: &ReachableBackendRef, home: &str, destinations: &'a DestinationIndex) -> Vec<DestinationPort<'a>> {
    let Ok(kind) = listed.kind.parse() else {
        return Vec::new();
    };
    let (port, home) = (
        listed.port.unwrap_or_default(),
        destinations.namespace_for(kind, &listed.name, home),
    );
    let Some(wanted) = BackendSelector::new(&listed.labels, &listed.name, &listed.namespace, port, home) else {
        return Vec::new();
    };
    let selected = destinations.with_labels(kind, &wanted.labels);
    selected.flat_map(|d| ports(d, &wanted.section)).collect()
}

/// Returns the destination's ports whose name or number is `section`. Returns all ports if `section` is empty.
fn ports<'a>(destination: &'a ServiceDestination, section: &str) -> Vec<DestinationPort<'a>> {
    let wanted = |port: &&MeshServicePort| destination.is_called(port, section);
    let found = destination.ports().iter().filter(wanted);
    found.map(|port| DestinationPort { destination, port }).collect()
}
