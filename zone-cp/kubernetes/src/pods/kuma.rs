//! Gives a Pod the tags that Kuma 2 gives it, so that its certificate means the same to Kuma's sidecars. This module does no I/O.
//! Source: Kuma 2.14, `pkg/plugins/runtime/k8s/controllers/{inbound_converter,serviceless_name_extractor}.go`.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Pod, Service};
use kube::ResourceExt;
use ursa_model::{
    Kind, Labels, ResourceKey,
    kind::mesh_identity::MeshIdentity,
    kuma_tags::{self, SERVICE},
    labels,
    port_protocol::TCP,
    service_labels,
};
use ursa_state::StoreView;

use crate::{
    inject::is_gateway,
    services::{NAME, declared_protocol, is_headless, ports, selects, target},
};

/// The label of a Mesh whose policies select Pods by their service tags.
const SERVICE_TAGS: &str = "ursa.io/service-tags";
const PORT: &str = "k8s.kuma.io/service-port";
const PROTOCOL: &str = "kuma.io/protocol";
const INSTANCE: &str = "kuma.io/instance";

/// Whether the policies or the certificates of a mesh need the tags of its Pods.
pub(super) fn needs_tags(view: &StoreView, mesh: &str) -> bool {
    let stored = ResourceKey::mesh_itself(mesh).ok().and_then(|key| view.get(&key));
    let mut identities = view
        .list_in(Kind::MeshIdentity, mesh)
        .filter_map(|one| one.spec::<MeshIdentity>().ok());
    stored.is_some_and(|mesh| mesh.label(SERVICE_TAGS) == Some("true")) || identities.any(|identity| identity.has_kuma_form())
}

/// Returns the name in the service tag of a Pod without a Service. Kuma reads the owners of ReplicaSets and Jobs, which their names tell too.
fn owner_name(pod: &Pod) -> &str {
    let own = pod.metadata.name.as_deref().unwrap_or_default();
    let Some(owner) = pod.owner_references().first() else { return own };
    let (start, end) = owner.name.rsplit_once('-').unwrap_or_default();
    let is_hash = |label: &str| pod.labels().get(label).is_some_and(|hash| hash == end);
    match owner.kind.as_str() {
        "ReplicaSet" if is_hash("pod-template-hash") => start,
        "ReplicaSet" if is_hash("rollouts-pod-template-hash") => own,
        "Job" if end.len() == 8 && end.bytes().all(|byte| byte.is_ascii_digit()) => start,
        _ => &owner.name,
    }
}

/// Returns the tags of each inbound that Kuma makes for a Pod, in Kuma's order. `services` are sorted by name.
fn inbound_tags(pod: &Pod, services: &[&Service]) -> Vec<Labels> {
    let namespace = pod.namespace().unwrap_or_default();
    let inbound = |has_service: bool, more: Vec<(&str, String)>| {
        let mut tags = pod.labels().clone();
        tags.retain(|key, value| !(value.is_empty() || service_labels::is_of_endpoint(key) || (has_service && key.contains("kuma.io/"))));
        tags.insert(labels::K8S_NAMESPACE.to_owned(), namespace.clone());
        tags.extend(more.into_iter().map(|(key, value)| (key.to_owned(), value)));
        tags
    };
    let mut all = Vec::new();
    for service in services.iter().filter(|service| selects(service, pod)) {
        for port in ports(service).filter(|port| target(pod, port).is_some()) {
            let (name, protocol) = (service.name_any(), declared_protocol(service, port).unwrap_or(TCP));
            let mut tags = vec![
                (SERVICE, format!("{name}_{namespace}_svc_{}", port.port)),
                (NAME, name),
                (PORT, port.port.to_string()),
            ];
            tags.extend((!is_gateway(pod) || protocol == TCP).then(|| (PROTOCOL, protocol.to_owned())));
            tags.extend(is_headless(service).then(|| (INSTANCE, pod.name_any())));
            all.push(inbound(true, tags));
        }
    }
    if all.is_empty() {
        let service = format!("{}_{namespace}_svc", owner_name(pod));
        all.push(inbound(
            false,
            vec![(SERVICE, service), (PROTOCOL, TCP.to_owned()), (INSTANCE, pod.name_any())],
        ));
    }
    if is_gateway(pod) {
        all.truncate(1);
    }
    all
}

/// Adds the label with all tags to the labels of a Pod's Dataplane. Only a Pod with one service gets the label [`SERVICE`], so that a permission
/// for one service opens no other. `nodes` has the topology labels of each node.
pub(super) fn add_tags(to: &mut Labels, pod: &Pod, services: &[&Service], nodes: &BTreeMap<String, Labels>, zone: &str) {
    let mut inbounds = inbound_tags(pod, services);
    let of_node = pod.spec.as_ref().and_then(|spec| nodes.get(spec.node_name.as_ref()?));
    for tags in &mut inbounds {
        tags.insert(labels::ZONE.to_owned(), zone.to_owned());
        tags.extend(of_node.cloned().unwrap_or_default());
    }
    let all = kuma_tags::encode(inbounds.iter().flatten().map(|(key, value)| (key.as_str(), value.as_str())));
    to.insert(kuma_tags::LABEL.to_owned(), all);
    // A Service that selects the Pod by its own label of this name must still find it.
    let mut selectors = services
        .iter()
        .filter(|service| selects(service, pod))
        .filter_map(|service| service.spec.as_ref()?.selector.as_ref());
    if selectors.any(|selector| selector.contains_key(SERVICE)) {
        return;
    }
    to.remove(SERVICE);
    if let [only] = inbounds.as_mut_slice() {
        to.extend(only.remove_entry(SERVICE).filter(|(_, service)| labels::is_label_value(service)));
    }
}
