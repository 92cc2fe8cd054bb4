//! Builds the MeshService for one Pod of a headless Service, with the Pod's addresses. This module does no I/O.

use k8s_openapi::api::core::v1::{Pod, Service};
use kube::ResourceExt;
use ursa_model::{
    hash::hashed,
    kind::mesh_service::{DataplaneRef, MeshServicePort, ServiceSelector, TargetPort, UnmeshedEndpoints},
    service_labels::{MULTI_ZONE, MULTI_ZONE_NAMESPACE},
};
use ursa_zone_world::directory::HEADLESS;

use super::{ServiceParts, copied_labels, declared, mesh_port, ports, selects, target};
use crate::{export, inject::mesh_of, pod_state::addresses};

/// Labels of a MeshService that name its Pod. The mesh's host names are built from them.
pub(super) const POD_NAME: &str = "statefulset.kubernetes.io/pod-name";
const POD_INDEX: &str = "apps.kubernetes.io/pod-index";

/// Returns the Service's ports and the Pod's ports behind them. Without a mesh, clients call the latter. A port of the Service is left out
/// if its number stands for another port at the Pod's address. `all` has the headless Services of the namespace.
fn offered(service: &Service, pod: &Pod, all: &[&Service]) -> Vec<MeshServicePort> {
    // A Pod may lack some of a Service's ports.
    let targets = |service| ports(service).filter_map(|port| Some((port, i32::from(target(pod, port)?.0))));
    let of_services = all.iter().filter(|other| selects(other, pod)).flat_map(|other| targets(other));
    let of_services = of_services.flat_map(|(port, target)| [(port.port, target), (target, target)]);
    let meanings = Vec::from_iter(of_services.chain(declared(pod).map(|port| (port.container_port, port.container_port))));
    let is_clear = |number: i32, target: i32| number == target || meanings.iter().all(|other| other.0 != number || other.1 == target);
    let to = |(port, target): (_, i32)| mesh_port(service, port, TargetPort::Number(target.unsigned_abs()));
    let mut offered: Vec<MeshServicePort> = targets(service)
        .filter(|(port, target)| is_clear(port.port, *target))
        .map(to)
        .collect();
    for (port, target) in targets(service) {
        if offered.iter().all(|known| known.port != target.unsigned_abs()) {
            offered.push(MeshServicePort {
                name: target.to_string(),
                port: target.unsigned_abs(),
                ..to((port, target))
            });
        }
    }
    offered
}

pub(super) fn of_pod<'a>(service: &'a Service, pod: &'a Pod, all: &[&Service]) -> Option<ServiceParts<'a>> {
    let (pod_name, namespace) = (pod.metadata.name.as_deref()?, service.namespace()?);
    let offered = offered(service, pod, all);
    if offered.is_empty() && ports(service).next().is_some() {
        return None;
    }
    let index = pod.labels().get(POD_INDEX).map(|index| (POD_INDEX, index.as_str()));
    // Add a hash of the Service to the name. Several Services may select the Pod, and each of their MeshServices needs a unique name that
    // is a valid DNS label.
    let hash = hashed(&service.name_any(), "", &[&namespace]);
    let short = pod_name.get(..63 - hash.len()).unwrap_or(pod_name).trim_end_matches(['-', '.']);
    // Remove the multi-zone labels. Only the MeshService of the whole Service becomes part of a multi-zone service. The MeshServices of
    // single Pods do not.
    let mut labels = copied_labels(service);
    labels.retain(|key, _| key != MULTI_ZONE && key != MULTI_ZONE_NAMESPACE && !export::is_label(key));
    Some(ServiceParts {
        service,
        labels,
        name: format!("{short}{hash}"),
        mesh: mesh_of(pod),
        addresses: addresses(pod).collect(),
        ports: offered,
        selector: ServiceSelector {
            dataplane_ref: Some(DataplaneRef {
                name: format!("{pod_name}.{namespace}"),
            }),
            dataplane_labels: None,
        },
        more: [(POD_NAME, pod_name), (HEADLESS, "true")].into_iter().chain(index).collect(),
        without_sidecar: UnmeshedEndpoints::default(),
    })
}
