//! Translates a Kubernetes Service into a MeshService. A headless Service also gets one for each Pod. This module does no I/O. Source: Kuma,
//! `pkg/plugins/runtime/k8s/controllers/meshservice_controller.go`.

use k8s_openapi::{
    api::core::v1::{ContainerPort, Pod, Service, ServicePort},
    apimachinery::pkg::util::intstr::IntOrString,
};
use kube::ResourceExt;
use serde_json::{Value, json};
use ursa_model::{
    Kind, Labels, ResourceKey,
    hash::hashed,
    kind::mesh_service::{MeshService, MeshServiceStatus, PROTOCOLS, Vip},
    labels::{self, WHOLE_HEADLESS},
    service_labels::{self, MULTI_ZONE, MULTI_ZONE_NAMESPACE, TRAFFIC_DISTRIBUTION},
};
use ursa_state::{Expect, Put, View};
use ursa_zone_world::directory::HEADLESS;

use super::{
    export,
    generated::{is_ours, labels_of},
    inject::{MESH, is_gateway, mesh_of},
    objects::Installation,
};

/// Annotation of a Service with the protocol of a port that has no `appProtocol`: `<port>.service.kuma.io/protocol`.
const PROTOCOL: &str = ".service.kuma.io/protocol";
/// The protocol of a port that the mesh forwards without reading it.
pub(super) const TCP: &str = "tcp";
/// A Service with this annotation stays out of the mesh.
const IGNORE: &str = "kuma.io/ignore";
/// Labels of a MeshService that name its Service and, for a headless Service, its Pod. The mesh's host names are built from these labels.
pub(super) const NAME: &str = "k8s.kuma.io/service-name";
const POD_NAME: &str = "statefulset.kubernetes.io/pod-name";
const POD_INDEX: &str = "apps.kubernetes.io/pod-index";
/// Pod labels that identify the release (version) of an application. Argo Rollouts sets `rollouts-pod-template-hash`.
const RELEASE: [&str; 3] = ["rollouts-pod-template-hash", "version", "app.kubernetes.io/version"];

/// A generated resource, or its key and the reason why it is invalid.
pub(super) type Translation = Result<Put, (ResourceKey, String)>;

pub(super) fn is_of_mesh(service: &Service) -> bool {
    let spec = service.spec.as_ref();
    let selects = spec
        .and_then(|spec| spec.selector.as_ref())
        .is_some_and(|selector| !selector.is_empty());
    let is_name = spec.and_then(|spec| spec.type_.as_deref()) == Some("ExternalName");
    selects
        && !is_name
        && !service
            .annotations()
            .get(IGNORE)
            .is_some_and(|value| value == "true" || value == "enabled")
}

pub(super) fn selects(service: &Service, pod: &Pod) -> bool {
    let selector = service.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    selector.is_some_and(|selector| selector.iter().all(|(key, value)| pod.labels().get(key) == Some(value)))
}

/// Whether the Pod matches a Service's selector if the values of the release labels ([`RELEASE`]) are ignored. Such a Pod gets the
/// Service's inbounds in advance, so that no request fails when a rollout tool switches the selector to the Pod's release. Kuma ignores
/// `rollouts-pod-template-hash` in the same way (`ignoredServiceSelectorLabels`).
pub(super) fn may_switch_to(service: &Service, pod: &Pod) -> bool {
    let selector = service.spec.iter().flat_map(|spec| spec.selector.iter().flatten());
    let (of_release, others): (Vec<_>, Vec<_>) = selector.partition(|(key, _)| RELEASE.contains(&key.as_str()));
    let is_of_application = !others.is_empty() && others.iter().all(|(key, value)| pod.labels().get(*key) == Some(value));
    is_of_application && !of_release.is_empty() && of_release.iter().all(|(key, _)| pod.labels().contains_key(*key))
}

/// TCP ports of a Service.
pub(super) fn ports(service: &Service) -> impl Iterator<Item = &ServicePort> {
    let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    ports.filter(|port| is_tcp(port.protocol.as_deref()))
}

fn is_tcp(protocol: Option<&str>) -> bool {
    matches!(protocol, None | Some("TCP" | ""))
}

/// Returns the protocol that a Service names for a port, ignoring case. An unknown protocol is TCP, as in Kuma (`ProtocolTagFor`,
/// `controllers/inbound_converter.go`).
pub(super) fn named_protocol(service: &Service, port: &ServicePort) -> Option<&'static str> {
    let known = |said: &str| match said.to_ascii_lowercase().as_str() {
        "kubernetes.io/h2c" => Some("http2"),
        said => PROTOCOLS.into_iter().find(|protocol| *protocol == said),
    };
    let annotated = service.annotations().get(&format!("{}{PROTOCOL}", port.port));
    let named = || port.app_protocol.iter().chain(annotated).filter(|said| !said.is_empty());
    named().find_map(|said| known(said)).or_else(|| named().next().map(|_| TCP))
}

/// Returns the TCP ports that a Pod's containers declare, with those of native sidecars last. Kubernetes searches a named port in this order
/// (`FindPort`, `k8s.io/endpointslice`).
fn declared(pod: &Pod) -> impl Iterator<Item = &ContainerPort> {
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
pub(super) fn target(pod: &Pod, port: &ServicePort) -> Option<(i32, String)> {
    let mut declared = declared(pod);
    match port.target_port.as_ref() {
        Some(IntOrString::String(name)) => {
            let found = declared.find(|port| port.name.as_ref() == Some(name))?;
            Some((found.container_port, name.clone()))
        }
        number => {
            let number = match number {
                Some(IntOrString::Int(number)) if *number > 0 => *number,
                _ => port.port,
            };
            let name = declared
                .find(|port| port.container_port == number)
                .and_then(|port| port.name.clone());
            Some((number, name.unwrap_or_default()))
        }
    }
}

fn joins_zones(service: &Service) -> bool {
    service.labels().get(MULTI_ZONE).is_some_and(|value| value == "true")
}

/// Returns the labels to copy from a Kubernetes Service to the MeshServices that are generated from it.
fn copied_labels(service: &Service) -> Labels {
    let mut labels = service.labels().clone();
    labels.remove(MULTI_ZONE_NAMESPACE);
    labels.remove(WHOLE_HEADLESS);
    if joins_zones(service) {
        labels.insert(MULTI_ZONE_NAMESPACE.to_owned(), service.namespace().unwrap_or_default());
    }
    let distribution = service.spec.as_ref().and_then(|spec| spec.traffic_distribution.clone());
    labels.extend(distribution.map(|value| (TRAFFIC_DISTRIBUTION.to_owned(), value)));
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

/// Builds the MeshServices of a Service. The MeshService is created when the Service first selects a Pod with a sidecar, and it stays when
/// the Pods are gone. A multi-zone Service gets its MeshService even without a Pod. If the Pods are in several meshes, the oldest Pod
/// decides the mesh.
pub(super) fn of_service(service: &Service, pods: &[&Pod], view: &View, place: &Installation) -> Vec<Translation> {
    let behind = || pods.iter().copied().filter(|pod| selects(service, pod) && !is_gateway(pod));
    let spec = service.spec.as_ref();
    let address = match spec.and_then(|spec| spec.cluster_ip.as_deref()).unwrap_or_default() {
        // The Service has no cluster IP yet.
        "" => return Vec::new(),
        "None" => None,
        address => Some(address),
    };
    let name = service.name_any();
    let full = format!("{name}.{}", service.namespace().unwrap_or_default());
    let known = || view.list(Kind::MeshService).find(|r| r.name() == full && is_ours(r, place));
    let mesh = behind()
        .min_by_key(|pod| (pod.creation_timestamp().map(|time| time.0), mesh_of(pod)))
        .map(|pod| mesh_of(pod).to_owned())
        .or_else(|| Some(known()?.key.mesh().to_owned()))
        .or_else(|| joins_zones(service).then(|| service.labels().get(MESH).map_or("default", String::as_str).to_owned()));
    let Some(mesh) = mesh else { return Vec::new() };
    let mut selector: Labels = spec.and_then(|spec| spec.selector.clone()).unwrap_or_default();
    selector.insert(labels::K8S_NAMESPACE.into(), service.namespace().unwrap_or_default());
    let whole = ServiceParts {
        service,
        name: &name,
        mesh: &mesh,
        address,
        ports: ports(service)
            .map(|port| shown(service, port, port.port, wanted_target(port)))
            .collect(),
        selector: json!({"dataplaneLabels": {"matchLabels": selector}}),
        labels: copied_labels(service),
        more: vec![if address.is_some() {
            (HEADLESS, "false".to_owned())
        } else {
            (WHOLE_HEADLESS, "true".to_owned())
        }],
    };
    let whole = Some(whole).filter(|whole| address.is_some() || !whole.ports.is_empty());
    let of_pods = behind()
        .filter(|_| address.is_none())
        .filter_map(|pod| of_headless(service, pod, view, place));
    of_pods.chain(whole.and_then(|whole| whole.put(view, place))).collect()
}

/// Builds the MeshService for one Pod of a headless Service, with the Pod's IP as its address. The MeshService has the Service's ports and
/// also the containers' ports, because clients can reach both without a mesh.
fn of_headless(service: &Service, pod: &Pod, view: &View, place: &Installation) -> Option<Translation> {
    let (service_name, pod_name, namespace) = (service.name_any(), pod.name_any(), service.namespace()?);
    let address = pod.status.as_ref()?.pod_ip.clone()?;
    let mut offered: Vec<Value> = Vec::new();
    let known = |offered: &[Value], number: i32| offered.iter().any(|port| port["port"] == number);
    let all: Vec<&ServicePort> = ports(service).collect();
    // A Pod may lack some of the Service's ports.
    let there = || all.iter().filter_map(|port| Some((*port, target(pod, port)?.0)));
    for (port, target) in there() {
        if !known(&offered, port.port) {
            offered.push(shown(service, port, port.port, json!(target)));
        }
    }
    for (port, target) in there() {
        if !known(&offered, target) {
            let mut direct = shown(service, port, target, json!(target));
            direct["name"] = target.to_string().into();
            offered.push(direct);
        }
    }
    if offered.is_empty() && !all.is_empty() {
        return None;
    }
    let more = [(POD_NAME, Some(&pod_name)), (POD_INDEX, pod.labels().get(POD_INDEX))];
    let more = more.into_iter().filter_map(|(key, value)| Some((key, value?.clone())));
    // Add a hash of the Service to the name. Several Services may select the Pod, and each of their MeshServices needs a unique name that
    // is a valid DNS label.
    let hash = hashed(&service_name, "", &[&namespace]);
    // Remove the multi-zone labels. Only the MeshService of the whole Service becomes part of a multi-zone service. The MeshServices of
    // single Pods do not.
    let mut labels = copied_labels(service);
    labels.retain(|key, _| key != MULTI_ZONE && key != MULTI_ZONE_NAMESPACE && !export::is_label(key));
    let made = ServiceParts {
        service,
        labels,
        name: &format!(
            "{}{hash}",
            pod_name.get(..63 - hash.len()).unwrap_or(&pod_name).trim_end_matches(['-', '.'])
        ),
        mesh: mesh_of(pod),
        address: Some(&address),
        ports: offered,
        selector: json!({"dataplaneRef": {"name": format!("{pod_name}.{namespace}")}}),
        more: more.chain([(HEADLESS, "true".to_owned())]).collect(),
    };
    made.put(view, place)
}

/// Returns the Service's `targetPort`: a number or a name.
fn wanted_target(port: &ServicePort) -> Value {
    match &port.target_port {
        Some(IntOrString::String(name)) => json!(name),
        Some(IntOrString::Int(number)) if *number > 0 => json!(number),
        _ => json!(port.port),
    }
}

fn shown(service: &Service, port: &ServicePort, number: i32, target: Value) -> Value {
    let name = port.name.clone().unwrap_or_else(|| port.port.to_string());
    json!({"name": name, "port": number, "targetPort": target, "appProtocol": named_protocol(service, port).unwrap_or(TCP)})
}

/// The parts of a MeshService that is generated from a Service.
struct ServiceParts<'a> {
    service: &'a Service,
    name: &'a str,
    mesh: &'a str,
    /// The service's address. With `None`, the zone assigns a virtual IP.
    address: Option<&'a str>,
    ports: Vec<Value>,
    selector: Value,
    labels: Labels,
    more: Vec<(&'static str, String)>,
}

impl ServiceParts<'_> {
    fn put(self, view: &View, place: &Installation) -> Option<Translation> {
        let namespace = self.service.namespace()?;
        let key = ResourceKey::new(Kind::MeshService, self.mesh, &format!("{}.{namespace}", self.name)).ok()?;
        let before = view.get(&key);
        // Keep the stored `state` and `identities`. They depend on the proxies, and `derive/services.rs` updates them.
        let known: MeshService = before.and_then(|r| r.spec().ok()).unwrap_or_default();
        let spec = json!({"state": known.state, "identities": known.identities, "ports": self.ports, "selector": self.selector});
        let mut status: MeshServiceStatus = before.and_then(|r| r.status().ok()).unwrap_or_default();
        status.vips = Vec::from_iter(self.address.map(|ip| Vip { ip: ip.to_owned() }));
        let service = self.service.name_any();
        let mut more = vec![(NAME, service.as_str())];
        more.extend(self.more.iter().map(|(key, value)| (*key, value.as_str())));
        let spec = match (Kind::MeshService.descriptor().canonical)(spec) {
            Ok(spec) => spec,
            Err(found) => return Some(Err((key, found.to_string()))),
        };
        Some(Ok(Put {
            labels: labels_of(Kind::MeshService, self.mesh, self.name, &namespace, &self.labels, &more, place),
            spec,
            status: serde_json::to_value(status).ok(),
            owner: ResourceKey::mesh_itself(self.mesh).ok(),
            expect: Expect::Any,
            key,
        }))
    }
}

#[cfg(test)]
mod tests {
    use ursa_state::State;

    use super::*;

    #[test]
    fn a_service_joins_other_zones_only_in_its_own_namespace() {
        let place = Installation {
            namespace: "ursa-system".into(),
            zone: "east".into(),
        };
        let service = |address: &str| -> Service {
            let metadata = json!({"name": "web", "namespace": "shop", "labels": {MULTI_ZONE: "true", MULTI_ZONE_NAMESPACE: "bank"}});
            let spec =
                json!({"clusterIP": address, "selector": {"app": "web"}, "ports": [{"port": 80}], "trafficDistribution": "PreferClose"});
            serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
        };
        let made = of_service(&service("10.96.0.9"), &[], State::default().view(), &place);
        let made = Vec::from_iter(made.into_iter().map(Result::unwrap));
        let label = |key: &str| made[0].labels[key].as_str();
        assert_eq!((label(MULTI_ZONE_NAMESPACE), label(TRAFFIC_DISTRIBUTION)), ("shop", "PreferClose"));
        assert_eq!(problems(&service("10.96.0.9")).len(), 1);
    }

    #[test]
    fn a_pod_listens_for_the_service_of_another_release_of_its_application() {
        let pod: Pod =
            serde_json::from_value(json!({"metadata": {"labels": {"app": "web", "rollouts-pod-template-hash": "new"}}})).unwrap();
        let may = |selector: Value| may_switch_to(&serde_json::from_value(json!({"spec": {"selector": selector}})).unwrap(), &pod);
        assert!(may(json!({"app": "web", "rollouts-pod-template-hash": "old"})));
        assert!(!may(json!({"app": "db", "rollouts-pod-template-hash": "old"})));
        assert!(!may(json!({"rollouts-pod-template-hash": "old"})) && !may(json!({"app": "web", "version": "v1"})));
    }

    #[test]
    fn a_pod_behind_a_headless_service_is_called_at_its_own_address() {
        let place = Installation {
            namespace: "ursa-system".into(),
            zone: "east".into(),
        };
        let service: Service = serde_json::from_value(json!({
            "metadata": {"name": "db", "namespace": "shop", "labels": {MULTI_ZONE: "true"}},
            "spec": {"clusterIP": "None", "selector": {"app": "db"}, "ports": [
                {"port": 80, "targetPort": "sql"}, {"port": 9000}, {"port": 91, "targetPort": "metrics"}, {"port": 92, "targetPort": "missing"},
            ]},
        }))
        .unwrap();
        let pod = |name: &str, address: &str| -> Pod {
            serde_json::from_value(json!({
                "metadata": {"name": name, "namespace": "shop", "labels": {"app": "db", "kuma.io/mesh": "default"}},
                "spec": {
                    "containers": [{"name": "db", "ports": [{"name": "metrics", "containerPort": 9, "protocol": "UDP"}, {"name": "sql", "containerPort": 5432}]}],
                    "initContainers": [
                        {"name": "migrate", "ports": [{"name": "metrics", "containerPort": 1}]},
                        {"name": "exporter", "restartPolicy": "Always", "ports": [{"name": "metrics", "containerPort": 9187}]},
                    ],
                },
                "status": {"podIP": address},
            }))
            .unwrap()
        };
        let (first, second) = (pod("db-0", "10.0.0.7"), pod(&"d".repeat(63), "10.0.0.8"));
        let made = of_service(&service, &[&first, &second], State::default().view(), &place);
        let made = Vec::from_iter(made.into_iter().map(Result::unwrap));
        let joins = made.iter().map(|put| put.labels.contains_key(MULTI_ZONE));
        assert_eq!(Vec::from_iter(joins), [false, false, true], "the last one is the whole Service");
        assert_eq!((made[2].key.name(), made[2].labels[WHOLE_HEADLESS].as_str()), ("db.shop", "true"));
        let ports: Vec<_> = made[0].spec["ports"]
            .as_array()
            .unwrap()
            .iter()
            .map(|port| (&port["port"], &port["targetPort"]))
            .collect();
        // A Service port that the Pod does not have is left out. One of the expected ports belongs to a native sidecar container.
        let expected =
            [(80, 5432), (9000, 9000), (91, 9187), (5432, 5432), (9187, 9187)].map(|(port, target)| (json!(port), json!(target)));
        assert_eq!(ports, expected.iter().map(|(port, target)| (port, target)).collect::<Vec<_>>());
        assert_eq!(made[0].spec["selector"], json!({"dataplaneRef": {"name": "db-0.shop"}}));
        assert_eq!(made[0].status.as_ref().unwrap()["vips"], json!([{"ip": "10.0.0.7"}]));
        assert_eq!(
            (made[0].labels[POD_NAME].as_str(), made[0].labels[HEADLESS].as_str()),
            ("db-0", "true")
        );
        let name = made[1].key.name().strip_suffix(".shop").unwrap();
        assert_eq!(name.len(), 63, "a DNS label: {name}");
    }
}
