//! Turns the cluster's Pods and Services into mesh resources. A Pod with a sidecar becomes a Dataplane, and a Service in front of such Pods becomes a
//! MeshService ([`super::services`]). The address of the ingresses' Service is published to other zones.
//! [`Cluster::wanted`] is pure. The task around it reconciles each namespace in which something changed.
//! Source: Kuma, `pkg/plugins/runtime/k8s/controllers/{pod_converter,inbound_converter}.go`.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use kube::{Api, Client, ResourceExt, api::DynamicObject, core::PartialObjectMeta};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tracing::warn;
use ursa_model::{
    Kind, Labels, ResourceKey,
    kind::{
        dataplane::{NO_SERVICE_PORT, ReachableBackends},
        mesh_zone_address::DERIVED_LABELS,
    },
    labels,
    relay::INGRESS_IDS,
};
use ursa_plane::{Host, Plane};
use ursa_runtime::{Backoff, CancellationToken, tasks::OnExit};
use ursa_state::{
    Expect, Op, Put, View,
    events::{Reason, Recorder, Report, Subject},
};
use ursa_zone_world::phase::{self, Phase};

use super::{
    checks::Checks,
    export::{self, Export},
    generated::{self, is_ours, labels_of},
    inject::{self, INJECTED, MESH, is_gateway, mesh_of},
    objects::Installation,
    protocols::{self, PodProtocols},
    reachable,
    services::{self, TCP, Translation, is_of_mesh, ports, selects, target},
    watch::{Access, Update, Watch},
};

/// Ports of the sidecar, to which the Pod's connections are redirected.
const INBOUND: u16 = 15006;
const OUTBOUND: u16 = 15001;
/// Label of the Service in front of the zone's ingresses. Its value is [`INGRESS`].
const ZONE_PROXY: &str = "k8s.kuma.io/zone-proxy-type";
const INGRESS: &str = "ingress";
/// Annotation of the ingresses' Service: the `host:port` that other zones call. The default is its load balancer's address.
const ADDRESS: &str = "ursa.io/advertised-address";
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
    pods: BTreeMap<Name, Pod>,
    services: BTreeMap<Name, Service>,
    exports: BTreeMap<Name, DynamicObject>,
    /// The [`WHERE`] labels of each node.
    nodes: BTreeMap<String, Labels>,
    /// The addresses at which sidecars can reach this control plane.
    addresses: Vec<String>,
}

/// The result of reconciling one namespace.
#[derive(Debug, Default)]
struct NamespaceChanges {
    ops: Vec<Op>,
    /// The Pods and Services that could not be added to the mesh or are misconfigured, each with the reason.
    wrong: BTreeMap<ResourceKey, (Reason, String)>,
}

enum WatchEvent {
    Pods(Update<Pod>),
    Services(Update<Service>),
    Exports(Update<DynamicObject>),
    Nodes(Update<PartialObjectMeta<Node>>),
}

/// Tracks which kinds have received their first list. Until all have received it, objects that are not loaded yet would look deleted.
#[derive(Default)]
struct Complete {
    pods: bool,
    services: bool,
    exports: bool,
    nodes: bool,
}

impl Complete {
    fn note(&mut self, heard: &WatchEvent) {
        match heard {
            WatchEvent::Pods(told) => self.pods |= matches!(told, Update::Listed(..)),
            WatchEvent::Services(told) => self.services |= matches!(told, Update::Listed(..)),
            WatchEvent::Exports(told) => self.exports |= matches!(told, Update::Listed(..)),
            WatchEvent::Nodes(told) => self.nodes |= matches!(told, Update::Listed(..)),
        }
    }

    fn is_all(&self) -> bool {
        self.pods && self.services && self.exports && self.nodes
    }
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

fn of_namespace<'a, K>(all: &'a BTreeMap<Name, K>, namespace: &str) -> impl Iterator<Item = &'a K> {
    let first = (namespace.to_owned(), String::new());
    let namespace = namespace.to_owned();
    all.range(first..)
        .take_while(move |((of, _), _)| *of == namespace)
        .map(|(_, object)| object)
}

impl Cluster {
    fn hear(&mut self, heard: WatchEvent) -> BTreeSet<String> {
        match heard {
            WatchEvent::Pods(told) => hear(&mut self.pods, told),
            WatchEvent::Services(told) => hear(&mut self.services, told),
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
        let before = self.nodes.clone();
        match told {
            Update::Listed(nodes, _) => self.nodes = nodes.iter().map(read).collect(),
            Update::Applied(node) => self.nodes.extend([read(&node)]),
            // Keep a deleted node's labels. Its Pods need them until they are deleted too.
            Update::Deleted(_) => {}
        }
        match before == self.nodes {
            true => BTreeSet::new(),
            false => self.namespaces().collect(),
        }
    }

    fn namespaces(&self) -> impl Iterator<Item = String> {
        self.pods.keys().chain(self.services.keys()).map(|(namespace, _)| namespace.clone())
    }

    /// Returns the store operations that bring the generated resources in line with the Pods and Services of one namespace. There are no
    /// operations if nothing differs.
    fn wanted(&self, namespace: &str, view: &View, place: &Installation) -> NamespaceChanges {
        let services: Vec<&Service> = of_namespace(&self.services, namespace)
            .filter(|service| is_of_mesh(service))
            .collect();
        let pods: Vec<&Pod> = of_namespace(&self.pods, namespace).filter(|pod| is_there(pod)).collect();
        let decided = Vec::from_iter(pods.iter().map(|pod| (*pod, protocols::of_pod(pod, &services))));
        let (mut wanted, mut wrong, mut invalid) = (Vec::new(), BTreeMap::new(), Vec::new());
        for (pod, protocols) in &decided {
            match self.dataplane(pod, &services, protocols, view, place) {
                Some(Ok(put)) => {
                    // Repeat the admission warnings as an event. If a Deployment created the Pod, the warnings went to its controller and
                    // the user never saw them.
                    let ignored = inject::ignored(pod.annotations().iter().map(|(key, value)| (key.as_str(), value.as_str())));
                    if !ignored.is_empty() {
                        wrong.insert(put.key.clone(), (Reason::ConfigIncomplete, ignored.join("; ")));
                    }
                    // The admission webhook validated this annotation when the Pod was created. Check it again, because a user can change
                    // it later.
                    if let Some(Err(why)) = reachable_backends(pod) {
                        wrong.insert(
                            put.key.clone(),
                            (
                                Reason::ConfigIncomplete,
                                format!("its list of services is ignored, and its last valid list stays: {why}"),
                            ),
                        );
                    }
                    if let Some(other) = inject::control_plane(pod).filter(|asked| self.addresses.iter().all(|own| own != asked)) {
                        let why = format!("its sidecar asks {other}, which is not the control plane of this zone: restart the Pod");
                        wrong.insert(put.key.clone(), (Reason::ProxyRefused, why));
                    }
                    wanted.push(put);
                }
                Some(Err((key, why))) => {
                    // A Dataplane with another address belongs to an earlier Pod of this name.
                    let address = pod.status.as_ref().and_then(|status| status.pod_ip.as_deref());
                    let stays = view
                        .get(&key)
                        .is_some_and(|stored| stored.spec.value()["networking"]["address"].as_str() == address);
                    invalid.push((key, why, stays));
                }
                None => {}
            }
        }
        let mut translations = Vec::new();
        for service in &services {
            let mut service = self.with_export(service);
            let problems = [protocols::settle(&mut service, &decided), services::problems(&service)].concat();
            let made = services::of_service(&service, &pods, view, place);
            if let Some(put) = made.iter().flatten().next().filter(|_| !problems.is_empty()) {
                wrong.insert(put.key.clone(), (Reason::ResourceRefused, problems.join("; ")));
            }
            translations.extend(made);
        }
        if namespace == place.namespace {
            let ingresses = of_namespace(&self.services, namespace).filter(|service| is_ingress(service));
            translations.extend(ingresses.filter_map(|service| self.zone_address(service, place)));
        }
        for translation in translations {
            match translation {
                Ok(put) => wanted.push(put),
                Err((key, why)) => invalid.push((key.clone(), why, view.get(&key).is_some())),
            }
        }
        wanted.iter_mut().for_each(|put| keep_derived_labels(put, view));
        let mut is_wanted: BTreeSet<&ResourceKey> = wanted.iter().map(|put| &put.key).collect();
        for (key, why, stays) in &invalid {
            let effect = if *stays {
                "its last valid version stays"
            } else {
                "it is not in the mesh"
            };
            wrong.insert(key.clone(), (Reason::ResourceNotStored, format!("{effect}: {why}")));
            is_wanted.extend(stays.then_some(key));
        }
        let stored = [Kind::Dataplane, Kind::MeshService, Kind::MeshZoneAddress]
            .into_iter()
            .flat_map(|kind| view.list(kind));
        let ours = stored.filter(|resource| is_ours(resource, place) && resource.label(labels::K8S_NAMESPACE) == Some(namespace));
        let gone: Vec<Op> = ours
            .filter(|resource| !is_wanted.contains(&resource.key))
            .map(|r| Op::delete(r.key.clone()))
            .collect();
        let differs = |put: &Put| {
            let stored = view.get(&put.key);
            stored.is_none_or(|r| {
                r.labels != put.labels || r.spec != put.spec || put.status.as_ref().is_some_and(|status| r.status.as_ref() != Some(status))
            })
        };
        NamespaceChanges {
            ops: gone.into_iter().chain(wanted.into_iter().filter(differs).map(Op::Put)).collect(),
            wrong,
        }
    }

    /// Gives a Service the labels of its ServiceExport, if it has one.
    fn with_export<'a>(&self, service: &'a Service) -> Cow<'a, Service> {
        let mut service = Cow::Borrowed(service);
        if service.labels().keys().any(|key| export::is_label(key)) {
            service.to_mut().labels_mut().retain(|key, _| !export::is_label(key));
        }
        let exported = self.exports.get(&(service.namespace().unwrap_or_default(), service.name_any()));
        if let Some(labels) = exported.and_then(|exported| Export::of(&service, exported).to_labels()) {
            service.to_mut().labels_mut().extend(labels);
        }
        service
    }

    /// Builds a Pod's Dataplane, or says why it cannot have one. Returns `None` if the Pod still lacks data, such as its IP address.
    fn dataplane(
        &self,
        pod: &Pod,
        services: &[&Service],
        protocols: &PodProtocols<'_>,
        view: &View,
        place: &Installation,
    ) -> Option<Translation> {
        let (namespace, name, mesh) = (pod.namespace()?, pod.name_any(), mesh_of(pod));
        let address = pod.status.as_ref()?.pod_ip.clone()?;
        let state = if is_ready(pod) { "Ready" } else { "NotReady" };
        let mut inbounds: BTreeMap<i32, Value> = BTreeMap::new();
        let is_ending = pod.metadata.deletion_timestamp.is_some();
        let soon = services.iter().filter(|service| services::may_switch_to(service, pod));
        for service in services.iter().filter(|service| selects(service, pod)).chain(soon) {
            let is_called_early =
                selects(service, pod) && service.spec.as_ref().and_then(|spec| spec.publish_not_ready_addresses) == Some(true);
            for port in ports(service) {
                let Some((number, name)) = target(pod, port) else { continue };
                let protocol = protocols.get(&number).map_or(TCP, |(protocol, _)| protocol);
                let inbound = inbounds
                    .entry(number)
                    .or_insert_with(|| json!({"port": number, "name": name, "protocol": protocol, "state": state}));
                // Honour `publishNotReadyAddresses`. For example, the members of a database cluster call each other before they are ready.
                if is_called_early && !is_ending {
                    inbound["state"] = "Ready".into();
                }
            }
        }
        if inbounds.is_empty() {
            // Add a placeholder inbound if no Service selects the Pod, because a Dataplane needs an inbound to get an identity.
            inbounds.insert(0, json!({"port": NO_SERVICE_PORT, "protocol": "tcp", "state": state}));
        }
        let account = pod.spec.as_ref()?.service_account_name.as_deref().unwrap_or("default");
        let more = [(labels::WORKLOAD, account), (labels::K8S_SERVICE_ACCOUNT, account)];
        let node = pod.spec.as_ref()?.node_name.as_ref().and_then(|node| self.nodes.get(node));
        let own = pod.labels().iter().chain(node.into_iter().flatten());
        let own = own.map(|(label, value)| (label.clone(), value.clone())).collect();
        let mut labels = labels_of(Kind::Dataplane, mesh, &name, &namespace, &own, &more, place);
        let mut networking = json!({
            "address": address,
            "transparentProxying": {"redirectPortOutbound": OUTBOUND, "ipFamilyMode": if address.contains(':') { "DualStack" } else { "IPv4" }},
        });
        let key = ResourceKey::new(Kind::Dataplane, mesh, &format!("{name}.{namespace}")).ok()?;
        let last_valid = || {
            view.get(&key)?
                .spec
                .value()
                .pointer("/networking/transparentProxying/reachableBackends")
                .cloned()
        };
        if let Some(backends) = reachable_backends(pod).and_then(|read| read.map_or_else(|_| last_valid(), |list| Some(json!(list)))) {
            networking["transparentProxying"]["reachableBackends"] = backends;
        }
        if is_gateway(pod) && pod.annotations().contains_key(inject::PROXY_ALONE) {
            networking = json!({"address": address, "gateway": {"type": "DELEGATED"}});
        } else if is_gateway(pod) {
            networking["gateway"] = json!({"type": "DELEGATED"});
        } else {
            networking["inbound"] = inbounds.into_values().collect();
            networking["transparentProxying"]["redirectPortInbound"] = INBOUND.into();
        }
        let mut spec = match (Kind::Dataplane.descriptor().canonical)(json!({"networking": networking})) {
            Ok(spec) => spec,
            Err(found) => return Some(Err((key, found.to_string()))),
        };
        // If the stored Dataplane is draining, keep it in that phase. Only the control plane sets the phase, so it cannot be derived from
        // the Pod.
        if let Some(stored) = view.get(&key).filter(|stored| Phase::of(stored) == Phase::Draining) {
            labels.extend(stored.label(phase::LABEL).map(|label| (phase::LABEL.to_owned(), label.to_owned())));
            spec = Phase::Draining.apply(&spec, true);
        }
        Some(Ok(Put {
            key,
            labels,
            spec,
            status: None,
            owner: ResourceKey::mesh_itself(mesh).ok(),
            expect: Expect::Any,
        }))
    }

    /// Builds the MeshZoneAddress that tells other zones the address of this zone's ingresses. Returns `None` unless an ingress is ready.
    fn zone_address(&self, service: &Service, place: &Installation) -> Option<Translation> {
        let (namespace, name) = (service.namespace()?, service.name_any());
        let mut pods = of_namespace(&self.pods, &namespace).filter(|pod| selects(service, pod));
        if !pods.any(is_ready) {
            return None;
        }
        let mesh = service.labels().get(MESH).map_or("default", String::as_str);
        let key = ResourceKey::new(Kind::MeshZoneAddress, mesh, &format!("{name}.{namespace}")).ok()?;
        let given = service.annotations().get(ADDRESS).and_then(|given| given.rsplit_once(':'));
        let (address, port) = match given {
            Some((host, port)) => match port.parse() {
                Ok(port) => (host.trim_matches(['[', ']']).to_owned(), port),
                Err(_) => return Some(Err((key, format!("annotation {ADDRESS} of Service {name} must be host:port")))),
            },
            None => {
                let balancer = service.status.as_ref()?.load_balancer.as_ref()?.ingress.as_ref()?.first()?;
                (balancer.hostname.clone().or(balancer.ip.clone())?, ports(service).next()?.port)
            }
        };
        Some(
            match (Kind::MeshZoneAddress.descriptor().canonical)(json!({"address": address, "port": port})) {
                Ok(spec) => Ok(Put {
                    key,
                    labels: labels_of(Kind::MeshZoneAddress, mesh, &name, &namespace, &Labels::new(), &[], place),
                    spec,
                    status: None,
                    owner: ResourceKey::mesh_itself(mesh).ok(),
                    expect: Expect::Any,
                }),
                Err(found) => Err((key, found.to_string())),
            },
        )
    }
}

/// Keeps the labels that the zone derives from Dataplanes: copies them from the stored resource into `put`. A Service cannot set these
/// labels.
fn keep_derived_labels(put: &mut Put, view: &View) {
    let is_derived = |key: &str| ursa_model::instances::is_label(key) || DERIVED_LABELS.contains(&key) || key.starts_with(INGRESS_IDS);
    put.labels.retain(|key, _| !is_derived(key));
    let stored = view.get(&put.key).into_iter().flat_map(|stored| &stored.labels);
    put.labels.extend(
        stored
            .filter(|(key, _)| is_derived(key))
            .map(|(key, value)| (key.clone(), value.clone())),
    );
}

fn reachable_backends(pod: &Pod) -> Option<Result<ReachableBackends, String>> {
    pod.annotations().get(reachable::ANNOTATION).map(|text| reachable::parse(text))
}

fn is_ingress(service: &Service) -> bool {
    service.labels().get(ZONE_PROXY).is_some_and(|value| value == INGRESS)
}

/// Whether the Pod has a sidecar and an address, and its containers have not ended.
fn is_there(pod: &Pod) -> bool {
    let status = pod.status.as_ref();
    let has_ended = status
        .and_then(|s| s.phase.as_deref())
        .is_some_and(|phase| matches!(phase, "Succeeded" | "Failed"));
    let is_injected = pod.annotations().get(INJECTED).is_some_and(|value| value == "true");
    is_injected && !has_ended && status.is_some_and(|s| s.pod_ip.as_deref().is_some_and(|ip| !ip.is_empty()))
}

/// Whether the Pod is ready and not terminating. The condition `Ready` covers all containers including the sidecar, the readiness gates, and whether
/// the node responds. Source: kubelet, `GeneratePodReadyCondition` in `pkg/kubelet/status/generate.go`.
fn is_ready(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    pod.metadata.deletion_timestamp.is_none() && conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// Starts the task that keeps Dataplanes and MeshServices in step with Pods and Services.
pub(super) fn start(client: &Client, access: &Access, place: Installation, addresses: &[String], checks: Checks, host: &Host) {
    let (to, heard) = mpsc::channel(1024);
    let pods = Watch::<Pod> {
        what: "Pod".into(),
        api: Api::all(client.clone()),
        labels: Some(MESH.into()),
        name: None,
        access: access.clone(),
    };
    let services = Watch::<Service> {
        what: "Service".into(),
        api: Api::all(client.clone()),
        labels: None,
        name: None,
        access: access.clone(),
    };
    let nodes = Watch::<PartialObjectMeta<Node>> {
        what: "Node".into(),
        api: Api::all(client.clone()),
        labels: None,
        name: None,
        access: access.clone(),
    };
    let exports = Watch::<DynamicObject> {
        what: "ServiceExport".into(),
        api: Api::all_with(client.clone(), &export::api_resource("ServiceExport")),
        labels: None,
        name: None,
        access: access.clone(),
    };
    let (also, of_nodes, of_exports) = (to.clone(), to.clone(), to.clone());
    host.tasks.spawn("kubernetes-exports", OnExit::Ignore, |cancel| {
        exports.run(of_exports, WatchEvent::Exports, cancel)
    });
    host.tasks.spawn("kubernetes-nodes", OnExit::Ignore, |cancel| {
        nodes.run(of_nodes, WatchEvent::Nodes, cancel)
    });
    host.tasks
        .spawn("kubernetes-pods", OnExit::Ignore, |cancel| pods.run(to, WatchEvent::Pods, cancel));
    host.tasks.spawn("kubernetes-services", OnExit::Ignore, |cancel| {
        services.run(also, WatchEvent::Services, cancel)
    });
    let (plane, events) = (host.plane.clone(), host.events.clone());
    let cluster = Cluster {
        addresses: addresses.to_vec(),
        ..Cluster::default()
    };
    host.tasks.spawn("kubernetes-mesh", OnExit::Shutdown, |cancel| {
        keep(cluster, checks, plane, events, place, heard, cancel)
    });
}

fn keep(
    mut cluster: Cluster,
    checks: Checks,
    plane: Plane,
    events: Recorder,
    place: Installation,
    mut heard: mpsc::Receiver<WatchEvent>,
    cancel: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut stale = BTreeSet::new();
        // The known problems of Pods, by namespace, so that each is reported once.
        let mut known: BTreeMap<String, BTreeMap<ResourceKey, (Reason, String)>> = BTreeMap::new();
        let mut complete = Complete::default();
        let mut views = plane.store.subscribe();
        let mut looked = views.borrow().revision();
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
        loop {
            let view = views.borrow_and_update().clone();
            // Check the store's changes too, because somebody may have changed a generated resource.
            let changes: Vec<_> = view
                .changes_since(looked)
                .into_iter()
                .flatten()
                .flat_map(|changes| &changes.changes)
                .collect();
            // After a Mesh changes, reconcile all namespaces, because Pods may have been waiting for it.
            if changes.iter().any(|change| change.key.kind() == Kind::Mesh) {
                stale.extend(cluster.namespaces());
            }
            let resources = changes.iter().filter_map(|change| change.before.as_ref().or(change.after.as_ref()));
            stale.extend(
                resources
                    .filter(|r| is_ours(r, &place))
                    .filter_map(|r| r.label(labels::K8S_NAMESPACE))
                    .map(str::to_owned),
            );
            looked = view.revision();
            let mut failed = false;
            if complete.is_all() && !stale.is_empty() {
                let mut ops = Vec::new();
                for namespace in &stale {
                    let wanted = cluster.wanted(namespace, &view, &place);
                    checks.note_pods(namespace, of_namespace(&cluster.pods, namespace));
                    ops.extend(wanted.ops);
                    let before = known.remove(namespace).unwrap_or_default();
                    for (key, (reason, why)) in wanted.wrong.iter().filter(|(key, wrong)| before.get(*key) != Some(*wrong)) {
                        warn!(%key, why, "a Pod or Service is not correctly in the mesh");
                        events.record(Report::new(*reason, Subject::from(key), why.clone()));
                    }
                    if !wanted.wrong.is_empty() {
                        known.insert(namespace.clone(), wanted.wrong);
                    }
                }
                failed = !generated::store(&plane, &events, &ops).await;
                if !failed {
                    stale.clear();
                    backoff.reset();
                }
            }
            let next = tokio::select! {
                biased;
                () = cancel.cancelled() => return,
                _ = backoff.wait(&cancel), if failed => continue,
                next = heard.recv() => next,
                changed = views.changed() => if changed.is_err() { return } else { continue },
            };
            let Some(next) = next else { return };
            complete.note(&next);
            stale.extend(cluster.hear(next));
            // Handle all queued events in one pass.
            while let Ok(next) = heard.try_recv() {
                complete.note(&next);
                stale.extend(cluster.hear(next));
            }
        }
    })
}

#[cfg(test)]
mod tests;
