//! Kubernetes objects that are not Kuma's: the proxies and services that Kuma made of them, and the changes that they need.
//! Source: Kuma 2.14, `pkg/plugins/runtime/k8s/controllers/inbound_converter.go`.
use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use ursa_model::{
    Labels,
    labels::{
        K8S_NAMESPACE, K8S_SERVICE_ACCOUNT, MESH,
        table::{self, LabelOrAnnotation},
    },
};

use crate::{
    fields::{has_all, labels_of, list, pairs, port, scalar, set, text},
    mesh::{KumaDataplane, KumaInbound, KumaService, KumaServicePort, PROTOCOL, SERVICE, SERVICE_NAME, SERVICE_PORT},
    model::{ConversionOutput, ConversionStatus, DocumentId, ManifestFile},
    read::{Content, Document},
};

/// The port of the only inbound of a Pod without a Service.
pub(crate) const NO_SERVICE_PORT: u16 = 49_151;
const INJECTION: &str = "kuma.io/sidecar-injection";
/// The JSON pointers at which workloads have the template of their Pods.
const TEMPLATES: [&str; 2] = ["/spec/template", "/spec/jobTemplate/spec/template"];

/// The workloads and Services of the input.
#[derive(Debug, Default)]
pub(crate) struct Cluster {
    /// The proxies of each mesh. They have no labels for Ursa yet.
    pub proxies: BTreeMap<String, Vec<KumaDataplane>>,
    /// The services by their tags.
    pub services: BTreeMap<String, KumaService>,
    /// The ports of the listeners of each Gateway.
    pub gateway_ports: BTreeMap<DocumentId, Vec<u16>>,
    /// The names in the input that end with `.mesh`, without that ending.
    pub mesh_names: BTreeSet<String>,
    /// The mesh of each namespace that names one.
    pub meshes: BTreeMap<String, String>,
    /// Kuma's GatewayClasses by name, each with the spec of its MeshGatewayConfig. The spec is `None` if the input lacks it.
    classes: BTreeMap<String, Option<Value>>,
}

/// Returns a label of an object, or else its annotation.
fn setting(object: &Value, key: &str) -> Option<String> {
    scalar(&object["metadata"]["labels"][key]).or_else(|| scalar(&object["metadata"]["annotations"][key]))
}

fn is_on(value: Option<String>) -> Option<bool> {
    value.map(|value| value == "enabled" || value == "true")
}

fn is_kumas_class(object: &Value) -> bool {
    object["spec"]["controllerName"] == "gateways.kuma.io/controller"
}

/// Returns the spec of the MeshGatewayConfig that a GatewayClass names, or null if it names none.
fn class_config(class: &Value, documents: &[Document]) -> Option<Value> {
    let Some(name) = class["spec"]["parametersRef"]["name"].as_str() else {
        return Some(Value::Null);
    };
    let mut all = documents.iter().filter_map(Document::old);
    all.find(|old| old.kind == "MeshGatewayConfig" && old.name == name)
        .map(|old| old.spec.clone())
}

/// Keeps a Gateway as private as the MeshGatewayConfig of its class made it.
fn keep_exposure(id: DocumentId, gateway: &mut Value, config: Option<&Value>, out: &mut ConversionOutput) {
    let Some(config) = config else {
        return out.note(
            id,
            ConversionStatus::Unsafe,
            "The input lacks the MeshGatewayConfig of its class, which may keep it private: add that.",
        );
    };
    if config["crossMesh"] == true {
        out.note(
            id,
            ConversionStatus::Unsafe,
            "Its class has `crossMesh`, but Ursa's gateway would let everybody in: protect it with a MeshJWT, then remove that field.",
        );
    }
    if let Some(service_type) = scalar(&config["serviceType"]) {
        let mut annotations = labels_of(&gateway["metadata"]["annotations"]);
        annotations.entry("ursa.io/service-type".into()).or_insert(service_type);
        set(gateway, "metadata.annotations", json!(annotations));
    }
    // An annotation of the Service can make a load balancer internal.
    let mut annotations = labels_of(&config["serviceTemplate"]["metadata"]["annotations"]);
    if !annotations.is_empty() {
        annotations.extend(labels_of(&gateway["spec"]["infrastructure"]["annotations"]));
        set(gateway, "spec.infrastructure.annotations", json!(annotations));
    }
}

impl Cluster {
    pub(crate) fn of(files: &[ManifestFile], documents: &[Document]) -> Self {
        let mut cluster = Self {
            classes: ["kuma", "kong-mesh"].map(|name| (name.to_owned(), Some(Value::Null))).into(),
            ..Self::default()
        };
        let words = files
            .iter()
            .flat_map(|file| file.text.split(|c: char| !c.is_ascii_alphanumeric() && !"._-".contains(c)));
        cluster.mesh_names.extend(
            words
                .filter_map(|word| word.trim_end_matches('.').strip_suffix(".mesh"))
                .map(str::to_owned),
        );
        let mut objects = Vec::new();
        for (id, document) in documents.iter().enumerate() {
            if let Content::Object(namespace) = &document.content {
                objects.push((id, namespace.as_str(), text(&document.value["metadata"]["name"]), &document.value));
            }
        }
        for &(id, namespace, name, object) in &objects {
            match text(&object["kind"]) {
                "Namespace" => cluster.meshes.extend(setting(object, MESH).map(|mesh| (name.to_owned(), mesh))),
                "GatewayClass" if is_kumas_class(object) => cluster.classes.extend([(name.to_owned(), class_config(object, documents))]),
                "Service" if is_on(setting(object, "kuma.io/ignore")) != Some(true) => cluster.add_service(id, namespace, name, object),
                _ => {}
            }
        }
        let by_label = by_rarest_label(&cluster.services);
        let mut seen = BTreeSet::new();
        for (id, namespace, name, object) in objects {
            let pod = TEMPLATES.iter().find_map(|at| object.pointer(at)).unwrap_or(object);
            let class = cluster.classes.get(text(&object["spec"]["gatewayClassName"]));
            let is_gateway = class.is_some();
            // A patch has containers, but usually no labels.
            let is_pod = pod["spec"]["containers"].is_array() && (object["kind"] != "Deployment" || pod["metadata"]["labels"].is_object());
            let mesh = setting(pod, MESH)
                .or_else(|| cluster.meshes.get(namespace).cloned())
                .unwrap_or_else(|| "default".into());
            let is_owned =
                ["Pod", "ReplicaSet", "Job"].contains(&text(&object["kind"])) && object["metadata"]["ownerReferences"].is_array();
            if is_owned
                || !(is_gateway || is_pod)
                || is_on(setting(pod, INJECTION)) == Some(false)
                || !seen.insert((namespace, name, is_gateway, mesh.clone()))
            {
                continue;
            }
            let tags = class.and_then(Option::as_ref).map(|config| labels_of(&config["tags"]));
            let mut proxy = gateway(id, name, namespace, tags.unwrap_or_default());
            if is_gateway {
                cluster.gateway_ports.insert(
                    id,
                    list(&object["spec"]["listeners"])
                        .iter()
                        .filter_map(|listener| port(&listener["port"]))
                        .collect(),
                );
            } else {
                proxy = of_pod(proxy, pod, &cluster.services, &by_label);
            }
            cluster.proxies.entry(mesh).or_default().push(proxy);
        }
        cluster
    }

    fn add_service(&mut self, from: DocumentId, namespace: &str, name: &str, object: &Value) {
        let mut selector = labels_of(&object["spec"]["selector"]);
        if selector.is_empty() {
            return;
        }
        selector.insert(K8S_NAMESPACE.into(), namespace.into());
        for one in list(&object["spec"]["ports"])
            .iter()
            .filter(|one| ["", "TCP"].contains(&text(&one["protocol"])))
        {
            let Some(number) = port(&one["port"]) else { continue };
            let protocol = scalar(&one["appProtocol"]).or_else(|| setting(object, &format!("{number}.service.{PROTOCOL}")));
            self.services
                .entry(format!("{name}_{namespace}_svc_{number}"))
                .or_insert_with(|| KumaService {
                    from,
                    selector: selector.clone(),
                    ports: vec![KumaServicePort {
                        port: number,
                        target: scalar(&one["targetPort"]).unwrap_or_else(|| number.to_string()),
                        protocol: protocol.map_or_else(|| "tcp".into(), |protocol| protocol.to_lowercase()),
                    }],
                    zones: BTreeSet::new(),
                    section: Some(scalar(&one["name"]).unwrap_or_else(|| number.to_string())),
                });
        }
    }

    /// Writes an object with the changes that Ursa needs, and reports the annotations that lose their effect.
    pub(crate) fn convert(&self, id: DocumentId, object: &Value, out: &mut ConversionOutput) {
        if is_kumas_class(object) {
            return out.note(
                id,
                ConversionStatus::Changed,
                "It is left out: the chart of a zone installs the GatewayClass `ursa`.",
            );
        }
        let mut object = object.clone();
        let class = self.classes.get(text(&object["spec"]["gatewayClassName"]));
        if let Some(config) = class {
            keep_exposure(id, &mut object, config.as_ref(), out);
            set(&mut object, "spec.gatewayClassName", json!("ursa"));
            out.note(
                id,
                ConversionStatus::Changed,
                "Its class is now `ursa`, so it gets a new address and a new SPIFFE ID.",
            );
        }
        let has_own = class.is_some() || ["Namespace", "Pod", "Service"].contains(&text(&object["kind"]));
        for at in TEMPLATES.into_iter().chain(has_own.then_some("")) {
            if let Some(metadata) = object.pointer_mut(&format!("{at}/metadata")) {
                convert_annotations(id, metadata, out);
            }
        }
        if text(&object["spec"]["externalName"]).ends_with(".mesh") {
            out.note(
                id,
                ConversionStatus::Changed,
                "A Service of type ExternalName is not part of the mesh: let the callers use its `.mesh` name.",
            );
        }
        let content = json!([object["spec"], object["data"], object["objects"]]).to_string();
        if ["kuma-system", "kong-mesh-system", "kuma-control-plane"]
            .iter()
            .any(|name| content.contains(name))
        {
            out.note(
                id,
                ConversionStatus::Changed,
                "It names Kuma's control plane or its namespace: check whether it must name Ursa's.",
            );
        }
        if object["kind"] == "Canary" && object["spec"]["provider"] == "kuma" {
            out.note(
                id,
                ConversionStatus::ByHand,
                "Its provider writes routes of Kuma 2: choose the provider for the Gateway API.",
            );
        }
        if content.contains("kuma.io/v1alpha1") {
            out.note(
                id,
                ConversionStatus::ByHand,
                "This object embeds or names resources of Kuma: convert them in a file of their own.",
            );
        }
        out.objects.push((id, object));
    }
}

fn convert_annotations(id: DocumentId, metadata: &mut Value, out: &mut ConversionOutput) {
    for (key, value) in labels_of(&metadata["annotations"])
        .into_iter()
        .filter(|(key, _)| key.contains("kuma.io/"))
    {
        if key == MESH {
            let mut labels = labels_of(&metadata["labels"]);
            labels.entry(key).or_insert(value);
            set(metadata, "labels", json!(labels));
            if let Some(annotations) = metadata["annotations"].as_object_mut() {
                annotations.remove(MESH);
            }
            out.note(id, ConversionStatus::Same, format!("The annotation `{MESH}` is now a label."));
        } else if table::find(&key).is_none_or(|known| known.form != LabelOrAnnotation::Annotation) && metadata["labels"][&key].is_null() {
            let advice = match key.as_str() {
                INJECTION => ": make it a label",
                key if key.ends_with("reachable-services") => ": list the services in `kuma.io/reachable-backends`",
                key if key.starts_with("prometheus.") => ": write a MeshMetric",
                _ => "",
            };
            out.note(
                id,
                ConversionStatus::Changed,
                format!("The annotation `{key}` has no effect in Ursa{advice}."),
            );
        }
    }
}

/// The tags of services, by the key and the value of one label in their selectors.
type ServicesByLabel = BTreeMap<(String, String), Vec<String>>;

fn by_rarest_label(services: &BTreeMap<String, KumaService>) -> ServicesByLabel {
    let mut all = ServicesByLabel::new();
    for (tag, service) in services {
        if let Some(label) = service
            .selector
            .clone()
            .into_iter()
            .min_by_key(|label| all.get(label).map(Vec::len))
        {
            all.entry(label).or_default().push(tag.clone());
        }
    }
    all
}

/// Returns the proxy of a built-in gateway in Kubernetes.
pub(crate) fn gateway(from: DocumentId, name: &str, namespace: &str, mut tags: Labels) -> KumaDataplane {
    tags.entry(SERVICE.into()).or_insert_with(|| format!("{name}_{namespace}_svc"));
    tags.insert(K8S_NAMESPACE.into(), namespace.into());
    KumaDataplane {
        from,
        name: name.into(),
        namespace: Some(namespace.into()),
        old_labels: pairs(&[(K8S_NAMESPACE, namespace)]),
        gateway: Some(tags),
        is_builtin_gateway: true,
        ..KumaDataplane::default()
    }
}

/// Returns the TCP ports of a Pod's containers, and then those of its native sidecars.
fn declared_ports(pod: &Value) -> impl Iterator<Item = &Value> {
    let sidecars = list(&pod["spec"]["initContainers"])
        .iter()
        .filter(|one| one["restartPolicy"] == "Always");
    let containers = list(&pod["spec"]["containers"]).iter().chain(sidecars);
    containers
        .flat_map(|one| list(&one["ports"]))
        .filter(|one| ["", "TCP"].contains(&text(&one["protocol"])))
}

/// Gives `proxy` the labels and the inbounds of a Pod. A Pod without a Service has the same service tag as a gateway of its name.
fn of_pod(mut proxy: KumaDataplane, pod: &Value, services: &BTreeMap<String, KumaService>, by_label: &ServicesByLabel) -> KumaDataplane {
    let mut tags = labels_of(&pod["metadata"]["labels"]);
    proxy.old_labels.extend(tags.clone());
    proxy.old_labels.insert(
        K8S_SERVICE_ACCOUNT.into(),
        pod["spec"]["serviceAccountName"].as_str().unwrap_or("default").into(),
    );
    proxy.is_builtin_gateway = false;
    tags.retain(|key, value| !key.contains("kuma.io/") && !value.is_empty());
    tags.extend(proxy.gateway.take().unwrap_or_default());
    let candidates: BTreeSet<&String> = proxy
        .old_labels
        .clone()
        .into_iter()
        .filter_map(|label| by_label.get(&label))
        .flatten()
        .collect();
    for (tag, service) in candidates.into_iter().filter_map(|tag| services.get_key_value(tag)) {
        let Some(own) = service.ports.first().filter(|_| has_all(&proxy.old_labels, &service.selector)) else {
            continue;
        };
        let declared =
            declared_ports(pod).find(|one| one["name"] == own.target || scalar(&one["containerPort"]).as_ref() == Some(&own.target));
        let Some(number) = own.target.parse::<u16>().ok().or_else(|| port(&declared?["containerPort"])) else {
            continue;
        };
        let mut tags = tags.clone();
        let name = tag.split('_').next().unwrap_or_default();
        tags.extend(pairs(&[
            (SERVICE, tag),
            (SERVICE_NAME, name),
            (SERVICE_PORT, &own.port.to_string()),
            (PROTOCOL, &own.protocol),
        ]));
        let section = declared.and_then(|one| scalar(&one["name"])).unwrap_or_else(|| number.to_string());
        proxy.inbounds.push(KumaInbound {
            port: number,
            section,
            tags,
        });
    }
    if proxy.inbounds.is_empty() {
        proxy.inbounds.push(KumaInbound {
            port: 0,
            section: NO_SERVICE_PORT.to_string(),
            tags,
        });
    }
    if is_on(setting(pod, "kuma.io/gateway")) == Some(true) {
        proxy
            .inbounds
            .sort_by_key(|inbound| (inbound.tags.get(SERVICE_NAME).cloned(), inbound.port));
        proxy.gateway = std::mem::take(&mut proxy.inbounds).into_iter().next().map(|inbound| inbound.tags);
    }
    proxy
}
