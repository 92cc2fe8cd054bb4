//! Keeps the watched Pods, Services and nodes of a cluster in memory, and says which namespaces a change affects.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::{
    core::v1::{Container, Node, Pod, PodSpec, PodStatus, Service},
    discovery::v1::EndpointSlice,
};
use kube::{
    ResourceExt,
    api::{DynamicObject, ObjectMeta},
    core::PartialObjectMeta,
};
use ursa_model::{Labels, service_labels};

use crate::{
    inject::{self, INJECTED, MESH},
    watch::Update,
};

/// Topology labels that are copied from a node to the Dataplanes of its Pods, for `affinityTags`. They equal Kuma's `nodeLabelsToCopy`.
const WHERE: [&str; 3] = [
    "topology.kubernetes.io/zone",
    "topology.kubernetes.io/region",
    "kubernetes.io/hostname",
];

type Name = (String, String);

/// The Pods and Services of a cluster, by namespace and name, and the topology labels of its nodes.
#[derive(Default)]
pub(super) struct Cluster {
    /// All Pods that have not ended, as [`trim`] leaves them.
    pub(super) pods: BTreeMap<Name, Pod>,
    pub(super) services: BTreeMap<Name, Service>,
    /// The EndpointSlices of the Services that have no selector.
    pub(super) slices: BTreeMap<Name, EndpointSlice>,
    pub(super) exports: BTreeMap<Name, DynamicObject>,
    /// The [`WHERE`] labels of each node.
    pub(super) nodes: BTreeMap<String, Labels>,
    /// The addresses at which sidecars can reach this control plane.
    pub(super) addresses: Vec<String>,
}

pub(super) enum WatchEvent {
    Pods(Update<Pod>),
    Services(Update<Service>),
    Slices(Update<EndpointSlice>),
    Exports(Update<DynamicObject>),
    Nodes(Update<PartialObjectMeta<Node>>),
}

/// Prepares a watched Pod for memory. It loses the labels that only the zone may give a Dataplane. A Pod outside of the mesh keeps only the
/// fields that make it an endpoint of a Service, because a cluster may have many such Pods.
pub(super) fn trim(pod: &mut Pod) {
    pod.metadata.managed_fields = None;
    inject::recognise_copy(pod);
    pod.labels_mut().retain(|key, _| !service_labels::is_of_endpoint(key));
    if pod.labels().contains_key(MESH) {
        return;
    }
    let Pod { metadata, spec, status } = std::mem::take(pod);
    let ports = |container: Container| Container {
        ports: container.ports,
        restart_policy: container.restart_policy,
        ..Container::default()
    };
    pod.metadata = ObjectMeta {
        name: metadata.name,
        namespace: metadata.namespace,
        labels: metadata.labels,
        owner_references: metadata.owner_references,
        annotations: metadata
            .annotations
            .map(|all| all.into_iter().filter(|(key, _)| key == INJECTED).collect()),
        deletion_timestamp: metadata.deletion_timestamp,
        // kube's watcher has read the version already.
        ..ObjectMeta::default()
    };
    pod.spec = spec.map(|spec| PodSpec {
        containers: spec.containers.into_iter().map(ports).collect(),
        init_containers: spec.init_containers.map(|all| all.into_iter().map(ports).collect()),
        node_name: spec.node_name,
        service_account_name: spec.service_account_name,
        ..PodSpec::default()
    });
    pod.status = status.map(|status| PodStatus {
        phase: status.phase,
        pod_ip: status.pod_ip,
        pod_ips: status.pod_ips.filter(|all| all.len() > 1),
        conditions: status
            .conditions
            .map(|all| all.into_iter().filter(|one| one.type_ == "Ready").collect()),
        ..PodStatus::default()
    });
}

/// Applies a watch event. Returns the affected namespaces.
fn hear<K: ResourceExt>(all: &mut BTreeMap<Name, K>, told: Update<K>) -> BTreeSet<String> {
    let name = |object: &K| (object.namespace().unwrap_or_default(), object.name_any());
    match told {
        Update::Listed(objects, _) => {
            let before = std::mem::take(all);
            all.extend(objects.into_iter().map(|object| (name(&object), object)));
            before
                .into_keys()
                .chain(all.keys().cloned())
                .map(|(namespace, _)| namespace)
                .collect()
        }
        Update::Applied(object) => {
            let key = name(&object);
            all.insert(key.clone(), *object);
            [key.0].into()
        }
        Update::Deleted(object) => {
            let key = name(&object);
            all.remove(&key);
            [key.0].into()
        }
    }
}

pub(super) fn of_namespace<'a, K>(all: &'a BTreeMap<Name, K>, namespace: &str) -> impl Iterator<Item = &'a K> {
    let first = (namespace.to_owned(), String::new());
    let namespace = namespace.to_owned();
    all.range(first..)
        .take_while(move |((of, _), _)| *of == namespace)
        .map(|(_, object)| object)
}

impl Cluster {
    pub(super) fn hear(&mut self, heard: WatchEvent) -> BTreeSet<String> {
        match heard {
            WatchEvent::Pods(told) => hear(&mut self.pods, told),
            WatchEvent::Services(told) => hear(&mut self.services, told),
            WatchEvent::Slices(told) => hear(&mut self.slices, told),
            WatchEvent::Exports(told) => hear(&mut self.exports, told),
            WatchEvent::Nodes(told) => self.hear_of_nodes(told),
        }
    }

    /// Applies a node's watch event. Nodes report their status often, but their topology labels rarely change.
    fn hear_of_nodes(&mut self, told: Update<PartialObjectMeta<Node>>) -> BTreeSet<String> {
        let is_where = |label: &String| WHERE.contains(&label.as_str());
        let read = |node: &PartialObjectMeta<Node>| {
            let labels = node.labels().clone().into_iter().filter(|(label, _)| is_where(label));
            (node.name_any(), labels.collect::<Labels>())
        };
        let (name, labels) = match told {
            Update::Listed(nodes, _) => {
                let before = std::mem::replace(&mut self.nodes, nodes.iter().map(read).collect());
                return self.namespaces_on(|node| before.get(node) != self.nodes.get(node));
            }
            Update::Applied(node) => read(&node),
            // Keep a deleted node's labels. Its Pods need them until they are deleted too.
            Update::Deleted(_) => return BTreeSet::new(),
        };
        match self.nodes.insert(name.clone(), labels.clone()) == Some(labels) {
            true => BTreeSet::new(),
            false => self.namespaces_on(|node| node == name),
        }
    }

    /// Returns the namespaces that have a Pod on a changed node.
    fn namespaces_on(&self, has_changed: impl Fn(&str) -> bool) -> BTreeSet<String> {
        let is_affected = |pod: &&Pod| {
            pod.spec
                .as_ref()
                .and_then(|spec| spec.node_name.as_deref())
                .is_some_and(&has_changed)
        };
        self.pods.values().filter(is_affected).filter_map(ResourceExt::namespace).collect()
    }
}
