//! Translates a Kubernetes Service into a MeshService. This module does no I/O. Source: Kuma,
//! `pkg/plugins/runtime/k8s/controllers/meshservice_controller.go`.
//!
//! - [`headless`] adds a MeshService for each Pod of a headless Service.
//! - [`listed`] reads the EndpointSlices of a Service without a selector.
//! - [`membership`] labels each Dataplane with its Services.
//! - [`plain`] decides which endpoints without a sidecar get calls.
//! - [`switch`] prepares the Pods that a Service may select later.
//! - [`terminating`] decides when terminating Pods still get calls.
//! - [`differences`] tells users where calls behave differently than without the mesh.
//!
//! `chaos-tests/cluster/tests/it/services.rs` calls each shape of Service with and without a sidecar.

use std::collections::BTreeMap;

use k8s_openapi::{
    api::core::v1::{ContainerPort, Pod, Service, ServicePort},
    apimachinery::pkg::util::intstr::IntOrString,
};
use kube::ResourceExt;
use ursa_model::{
    Kind, Labels, ResourceKey,
    kind::dataplane::DataplaneInbound,
    kind::mesh_service::{
        LabelSelector, MeshService, MeshServicePort, MeshServiceStatus, ServiceSelector, TargetPort, UnmeshedEndpoints, VirtualIp,
    },
    labels::{self, WHOLE_HEADLESS},
    port_protocol::{self, ANNOTATION, PortProtocolFields, TCP},
    service_labels::{self, CALLS_NOT_READY, MULTI_ZONE, MULTI_ZONE_NAMESPACE, SESSION_AFFINITY, TRAFFIC_DISTRIBUTION},
};
use ursa_state::StoreView;
use ursa_zone_world::{directory::HEADLESS, services::SCALE_FROM_ZERO};

use self::{differences::Difference, listed::Listed, plain::Strictness};
use super::{
    generated::{self, Translation, labels_of},
    inject::{MESH, is_gateway, mesh_of},
    objects::Installation,
    pod_state::is_ready,
};

pub(super) mod differences;
mod headless;
pub(super) mod listed;
pub(super) mod membership;
mod plain;
pub(super) mod switch;
pub(super) mod terminating;

/// A Service with this annotation stays out of the mesh.
const IGNORE: &str = "kuma.io/ignore";
/// The label of a MeshService that names its Service. The mesh's host names are built from it.
pub(super) const NAME: &str = "k8s.kuma.io/service-name";

/// The inbounds of one Pod, by port.
pub(super) type Inbounds = BTreeMap<u16, DataplaneInbound>;

/// Whether the Service has a selector, and may be in the mesh.
pub(super) fn is_of_mesh(service: &Service) -> bool {
    has_selector(service) && !stays_outside(service)
}

fn has_selector(service: &Service) -> bool {
    service
        .spec
        .iter()
        .flat_map(|spec| &spec.selector)
        .any(|selector| !selector.is_empty())
}

fn stays_outside(service: &Service) -> bool {
    let is_name = service.spec.as_ref().and_then(|spec| spec.type_.as_deref()) == Some("ExternalName");
    is_name
        || service
            .annotations()
            .get(IGNORE)
            .is_some_and(|value| value == "true" || value == "enabled")
}

pub(super) fn is_headless(service: &Service) -> bool {
    cluster_ips(service).any(|ip| ip == "None")
}

/// Returns the Service's cluster IPs, the primary one first. That one may be listed twice.
pub(super) fn cluster_ips(service: &Service) -> impl Iterator<Item = &str> {
    let all = service
        .spec
        .iter()
        .flat_map(|spec| spec.cluster_ip.iter().chain(spec.cluster_ips.iter().flatten()));
    all.map(String::as_str).filter(|ip| !ip.is_empty())
}

fn calls_not_ready(service: &Service) -> bool {
    service.spec.as_ref().and_then(|spec| spec.publish_not_ready_addresses) == Some(true)
}

fn is_node_local(service: &Service) -> bool {
    service.spec.as_ref().and_then(|spec| spec.internal_traffic_policy.as_deref()) == Some("Local")
}

/// Whether the Service sends new calls to the Pod. With `publishNotReadyAddresses`, the members of a database cluster call each other before
/// they are ready.
pub(super) fn is_endpoint(service: &Service, pod: &Pod) -> bool {
    selects(service, pod) && (is_ready(pod) || calls_not_ready(service) && pod.metadata.deletion_timestamp.is_none())
}

pub(super) fn selects(service: &Service, pod: &Pod) -> bool {
    let selector = service.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    selector.is_some_and(|selector| selector.iter().all(|(key, value)| pod.labels().get(key) == Some(value)))
}

/// TCP ports of a Service.
pub(super) fn ports(service: &Service) -> impl Iterator<Item = &ServicePort> {
    let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    ports.filter(|port| is_tcp(port.protocol.as_deref()))
}

fn is_tcp(protocol: Option<&str>) -> bool {
    matches!(protocol, None | Some("TCP" | ""))
}

/// Returns the protocol that a Service declares for a port, by `appProtocol` or by the annotation.
pub(super) fn declared_protocol(service: &Service, port: &ServicePort) -> Option<&'static str> {
    let annotated = service.annotations().get(&format!("{}{ANNOTATION}", port.port));
    port_protocol::declared(port.app_protocol.as_deref(), annotated.map(String::as_str))
}

pub(super) fn protocol_fields<'a>(service: &Service, port: &'a ServicePort) -> PortProtocolFields<'a> {
    PortProtocolFields {
        number: port.port.unsigned_abs(),
        name: port.name.as_deref().unwrap_or_default(),
        target: wanted_target(port),
        declared: declared_protocol(service, port),
    }
}

/// Returns the protocol that a Service's port has by its name, if its mesh reads names.
pub(super) fn protocol_by_name(service: &Service, port: &ServicePort) -> Option<&'static str> {
    protocol_fields(service, port).by_name(&Vec::from_iter(ports(service).map(|port| protocol_fields(service, port))))
}

/// Returns the TCP ports that a Pod's containers declare, with those of native sidecars last. Kubernetes searches a named port in this order
/// (`FindPort`, `k8s.io/endpointslice`).
pub(super) fn declared(pod: &Pod) -> impl Iterator<Item = &ContainerPort> {
    let spec = pod.spec.iter();
    let before = spec.clone().flat_map(|spec| spec.init_containers.iter().flatten());
    let sidecars = before.filter(|container| container.restart_policy.as_deref() == Some("Always"));
    let ports = spec
        .flat_map(|spec| &spec.containers)
        .chain(sidecars)
        .flat_map(|c| c.ports.iter().flatten());
    ports.filter(|port| is_tcp(port.protocol.as_deref()))
}

/// Resolves a Service's `targetPort` to the number and name of a container port.
pub(super) fn target(pod: &Pod, port: &ServicePort) -> Option<(u16, String)> {
    let mut declared = declared(pod);
    let (number, name) = match wanted_target(port) {
        TargetPort::Name(name) => (
            declared
                .find(|port| port.name.as_ref() == Some(&name))?
                .container_port
                .unsigned_abs(),
            Some(name),
        ),
        TargetPort::Number(number) => {
            let found = declared.find(|port| port.container_port.unsigned_abs() == number);
            (number, found.and_then(|port| port.name.clone()))
        }
    };
    Some((u16::try_from(number).ok()?, name.unwrap_or_default()))
}

/// Returns the Service's `targetPort`: a number or a name.
fn wanted_target(port: &ServicePort) -> TargetPort {
    match &port.target_port {
        Some(IntOrString::String(name)) => TargetPort::Name(name.clone()),
        Some(IntOrString::Int(number)) if *number > 0 => TargetPort::Number(number.unsigned_abs()),
        _ => TargetPort::Number(port.port.unsigned_abs()),
    }
}

fn joins_zones(service: &Service) -> bool {
    service.labels().get(MULTI_ZONE).is_some_and(|value| value == "true")
}

/// Returns the labels to copy from a Kubernetes Service to the MeshServices that are generated from it.
fn copied_labels(service: &Service) -> Labels {
    let mut labels = service.labels().clone();
    labels.retain(|key, _| ![MULTI_ZONE_NAMESPACE, WHOLE_HEADLESS, SESSION_AFFINITY, CALLS_NOT_READY].contains(&key.as_str()));
    if joins_zones(service) {
        labels.insert(MULTI_ZONE_NAMESPACE.to_owned(), service.namespace().unwrap_or_default());
    }
    let spec = service.spec.as_ref();
    let distribution = spec.and_then(|spec| spec.traffic_distribution.as_deref());
    let affinity = spec.and_then(|spec| spec.session_affinity.as_deref());
    let fields = [
        (
            TRAFFIC_DISTRIBUTION,
            is_node_local(service).then_some("PreferSameNode").or(distribution),
        ),
        (SESSION_AFFINITY, affinity.filter(|affinity| *affinity == "ClientIP")),
        (CALLS_NOT_READY, calls_not_ready(service).then_some("true")),
    ];
    labels.extend(
        fields
            .into_iter()
            .filter_map(|(key, value)| Some((key.to_owned(), value?.to_owned()))),
    );
    labels
}

/// Returns a warning for each of a Service's mesh labels and annotations that has no effect.
pub(super) fn problems(service: &Service) -> Vec<String> {
    let mut all = service_labels::problems(&copied_labels(service));
    if service
        .labels()
        .get(MULTI_ZONE_NAMESPACE)
        .is_some_and(|other| Some(other) != service.metadata.namespace.as_ref())
    {
        all.push(format!(
            "label {MULTI_ZONE_NAMESPACE} has no effect: a Service joins others only in its own namespace"
        ));
    }
    let annotated = service_labels::OF_DATAPLANE
        .into_iter()
        .filter(|key| service.annotations().contains_key(*key));
    all.extend(annotated.map(|key| format!("annotation {key} has no effect: make it a label")));
    all
}

/// The parts of a namespace that the translation of its Services reads.
pub(super) struct Namespace<'a> {
    /// The Pods of the mesh, with their inbounds.
    pub(super) members: Vec<(&'a Pod, Inbounds)>,
    /// The Pods without a sidecar.
    pub(super) others: Vec<&'a Pod>,
    pub(super) headless: Vec<&'a Service>,
    /// The topology labels of each node.
    pub(super) nodes: &'a BTreeMap<String, Labels>,
    pub(super) view: &'a StoreView,
    pub(super) place: &'a Installation,
    pub(super) strictness: Strictness,
}

impl Namespace<'_> {
    /// Returns the difference of a Service that its annotation keeps out of the mesh, if it leads to a Pod that refuses plain text.
    pub(super) fn ignored(&self, service: &Service) -> Option<Difference> {
        let is_ignored = has_selector(service) && service.annotations().contains_key(IGNORE);
        let mut behind = self
            .members
            .iter()
            .filter(|(pod, _)| is_ignored && selects(service, pod) && !is_gateway(pod));
        behind
            .any(|(pod, inbounds)| self.is_strict(pod, inbounds))
            .then_some(Difference::Ignored)
    }

    /// Returns the mesh of a Service. It gets one when it first selects a Pod with a sidecar, and keeps it when the Pods are gone. A multi-zone
    /// Service has one even without a Pod. If the Pods are in several meshes, the oldest Pod decides. `known` is the mesh of the stored
    /// MeshService.
    pub(super) fn mesh<'a>(&'a self, service: &'a Service, known: Option<&'a str>) -> Option<&'a str> {
        let pods = self.members.iter().map(|(pod, _)| *pod);
        let behind = pods.filter(|pod| selects(service, pod) && !is_gateway(pod));
        let oldest = behind.min_by_key(|pod| (pod.creation_timestamp().map(|time| time.0), mesh_of(pod)));
        let joined = joins_zones(service).then(|| service.labels().get(MESH).map_or("default", String::as_str));
        oldest.map(mesh_of).or(known).or(joined)
    }

    /// Builds the MeshServices of a Service that has a [mesh](Self::mesh).
    pub(super) fn translate(&self, service: &Service, known: Option<&str>, listed: &Listed) -> (Vec<Translation>, Vec<Difference>) {
        let mut differences = listed.differences.clone();
        let behind = Vec::from_iter(self.members.iter().filter(|(pod, _)| selects(service, pod) && !is_gateway(pod)));
        let pods = || behind.iter().map(|(pod, _)| *pod);
        let (Some(mesh), Some(_)) = (self.mesh(service, known), cluster_ips(service).next()) else {
            return (Vec::new(), differences);
        };
        let without_sidecar = self.without_sidecar(service, mesh, listed, &mut differences);
        // Callers reach the Pods without a sidecar until the MeshService exists. If it would refuse them, wait for a Pod to replace them.
        let is_early = known.is_none() && without_sidecar.refused > 0 && !pods().any(|pod| is_endpoint(service, pod));
        if is_early && !joins_zones(service) && !is_headless(service) {
            return (Vec::new(), listed.differences.clone());
        }
        let is_strict = || behind.iter().any(|(pod, inbounds)| self.is_strict(pod, inbounds));
        differences.extend(Difference::of_fields(service, is_strict));

        let mut selector: Labels = service.spec.as_ref().and_then(|spec| spec.selector.clone()).unwrap_or_default();
        selector.insert(labels::K8S_NAMESPACE.into(), service.namespace().unwrap_or_default());
        let mut labels = copied_labels(service);
        // Requests must not wait for a Pod with a sidecar while another Pod can take them.
        labels.retain(|key, _| key != SCALE_FROM_ZERO || without_sidecar.called.is_empty());
        let port = |port| mesh_port(service, port, common_target(port, &behind, &mut differences));
        let whole = ServiceParts {
            service,
            name: service.name_any(),
            mesh,
            addresses: cluster_ips(service).filter(|_| !is_headless(service)).collect(),
            ports: ports(service).map(port).collect(),
            selector: ServiceSelector {
                dataplane_ref: None,
                dataplane_labels: Some(LabelSelector { match_labels: selector }),
            },
            labels,
            more: vec![if is_headless(service) {
                (WHOLE_HEADLESS, "true")
            } else {
                (HEADLESS, "false")
            }],
            without_sidecar,
        };
        let whole = Some(whole).filter(|whole| !whole.addresses.is_empty() || !whole.ports.is_empty());
        let of_pods = pods()
            .filter(|_| is_headless(service))
            .filter_map(|pod| headless::of_pod(service, pod, &self.headless));
        let all = of_pods.chain(whole).filter_map(|parts| parts.put(self.view, self.place));
        (all.collect(), differences)
    }
}

/// Returns the `targetPort` that selects the right inbound of each Pod. An inbound has one name, but a container may give its port several.
/// The port's number then stands in for the name.
fn common_target(port: &ServicePort, behind: &[&(&Pod, Inbounds)], differences: &mut Vec<Difference>) -> TargetPort {
    let wanted = wanted_target(port);
    let TargetPort::Name(name) = &wanted else { return wanted };
    let inbounds = || behind.iter().filter_map(|(pod, inbounds)| inbounds.get(&target(pod, port)?.0));
    match inbounds().find(|inbound| inbound.name != *name) {
        Some(other) if inbounds().all(|inbound| inbound.port == other.port) => return TargetPort::Number(other.port),
        Some(other) => differences.push(Difference::PortNames {
            name: name.clone(),
            other: other.name.clone(),
        }),
        None => {}
    }
    wanted
}

fn mesh_port(service: &Service, port: &ServicePort, target: TargetPort) -> MeshServicePort {
    MeshServicePort {
        name: port.name.clone().unwrap_or_else(|| port.port.to_string()),
        port: port.port.unsigned_abs(),
        target_port: Some(target),
        app_protocol: declared_protocol(service, port).unwrap_or(TCP).to_owned(),
    }
}

/// The parts of a MeshService that is generated from a Service.
struct ServiceParts<'a> {
    service: &'a Service,
    name: String,
    mesh: &'a str,
    /// The service's addresses in the cluster. Without an IPv4 address, it also gets a virtual IP.
    addresses: Vec<&'a str>,
    ports: Vec<MeshServicePort>,
    selector: ServiceSelector,
    labels: Labels,
    more: Vec<(&'static str, &'a str)>,
    without_sidecar: UnmeshedEndpoints,
}

impl ServiceParts<'_> {
    fn put(mut self, view: &StoreView, place: &Installation) -> Option<Translation> {
        // IPv4 comes first.
        self.addresses.sort_by_key(|ip| ip.contains(':'));
        self.addresses.dedup();
        let namespace = self.service.namespace()?;
        let key = ResourceKey::new(Kind::MeshService, self.mesh, &format!("{}.{namespace}", self.name)).ok()?;
        let before = view.get(&key);
        // Keep the stored `state` and `identities`. They depend on the proxies, and `zone-cp/server/src/derive/services.rs` updates them.
        let spec = MeshService {
            ports: self.ports,
            selector: self.selector,
            ..before.and_then(|r| r.spec().ok()).unwrap_or_default()
        };
        let status = MeshServiceStatus {
            vips: Vec::from_iter(self.addresses.into_iter().map(|ip| VirtualIp { ip: ip.to_owned() })),
            without_sidecar: self.without_sidecar,
            ..before.and_then(|r| r.status().ok()).unwrap_or_default()
        };
        let service = self.service.name_any();
        let behind = service_labels::behind(&service);
        let more = [&[(NAME, service.as_str()), (behind.as_str(), "true")], self.more.as_slice()].concat();
        let labels = labels_of(Kind::MeshService, self.mesh, &self.name, &namespace, &self.labels, &more, place);
        let mut translation = generated::put(key, labels, &spec);
        if let Ok(put) = &mut translation {
            put.status = serde_json::to_value(status).ok();
        }
        Some(translation)
    }
}

#[cfg(test)]
mod tests;
