//! Tests what the conformance suite leaves out: invalid objects, namespaces that the chart does not list, and the last accepted settings.

mod fail_closed;

use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use ursa_model::{Kind, Labels, ResourceKey, Timestamp};
use ursa_pki::node::ClusterCa;
use ursa_state::{Changeset, HistoryId, PutOp, RequestId, StoreCommand, StoreState, WriteOp, WritePrecondition};

use super::{
    CONTROLLER, OWNER,
    inventory::{Inventory, Type},
    status,
    translate::{self, Zone},
    workload,
};
use crate::{inject::Sidecar, objects::Installation, routes::status::year};

/// A cluster with the class `ursa`, and a zone that runs the Gateways of namespace `shop`.
struct Cluster {
    objects: Vec<(Type, Value)>,
    state: StoreState,
    zone: Zone,
}

impl Cluster {
    fn new() -> Self {
        let mut cluster = Self {
            objects: Vec::new(),
            state: StoreState::default(),
            zone: Zone {
                place: Installation {
                    namespace: "ursa-system".into(),
                    zone: "east".into(),
                    group: Default::default(),
                },
                sidecar: Sidecar {
                    zone: "east".into(),
                    image: "proxy".into(),
                    pull_secrets: Vec::new(),
                    user: 5678,
                    control_plane_ip: None,
                    control_plane: "https://zone".into(),
                    ca_pem: String::new(),
                    spire: false,
                    virtual_ips: Default::default(),
                    cni: false,
                    resources: crate::Config::default().sidecar_resources,
                    init_resources: None,
                    store_config: true,
                },
                namespaces: vec!["shop".into()],
            },
        };
        cluster.state.apply(1, &StoreCommand::Init { history: HistoryId(1) });
        let key = ResourceKey::mesh_itself("default").unwrap();
        cluster.store(vec![WriteOp::Put(PutOp {
            key,
            labels: Labels::new(),
            spec: json!({}),
            status: None,
            owner: None,
            expect: WritePrecondition::Any,
        })]);
        cluster.put(Type::Class, "", "ursa", json!({"spec": {"controllerName": CONTROLLER}}));
        cluster
    }

    fn store(&mut self, ops: Vec<WriteOp>) {
        let next = self.state.view().revision() + 2;
        let set = Changeset::atomic(RequestId(next.into()), Timestamp(1), ops);
        assert_eq!(self.state.apply(next, &StoreCommand::Change(set)).rejected, None);
    }

    fn put(&mut self, kind: Type, namespace: &str, name: &str, mut object: Value) {
        (object["metadata"]["namespace"], object["metadata"]["name"]) = (namespace.into(), name.into());
        self.objects
            .retain(|(of, known)| (*of, &known["metadata"]["name"]) != (kind, &json!(name)));
        self.objects.push((kind, object));
    }

    fn put_gateway(&mut self, annotations: Value, listeners: Value) {
        let gateway = json!({"metadata": {"annotations": annotations}, "spec": {"gatewayClassName": "ursa", "listeners": listeners}});
        self.put(Type::Gateway, "shop", "edge", gateway);
    }

    /// Stores the translated resources and writes the statuses. Returns the number of writes.
    fn reconcile(&mut self) -> usize {
        let inventory = self.inventory();
        let translated = translate::all(&inventory, self.state.view(), &self.zone);
        let statuses = status::changed(&translated, &inventory, &year(2030));
        for (kind, object, status) in &statuses {
            let mut same = self
                .objects
                .iter_mut()
                .filter(|(of, known)| of == kind && known["metadata"]["name"] == json!(object.metadata.name));
            same.next().unwrap().1["status"] = status.clone();
        }
        let writes = statuses.len() + translated.ops.len();
        if !translated.ops.is_empty() {
            self.store(translated.ops);
        }
        writes
    }

    fn inventory(&self) -> Inventory {
        Inventory::with(
            self.objects
                .iter()
                .map(|(kind, object)| (*kind, serde_json::from_value(object.clone()).unwrap()))
                .collect(),
        )
    }

    fn stored(&self, kind: Kind) -> Vec<Value> {
        self.state.view().list(kind).map(|resource| resource.spec.to_value()).collect()
    }

    /// Returns a condition of the first object of a type, as `reason: message`. `part` is the path to the conditions within the status.
    fn condition(&self, kind: Type, part: &str, name: &str) -> String {
        let (_, object) = self.objects.iter().find(|(of, _)| *of == kind).unwrap();
        let mut conditions = object
            .pointer(&format!("/status{part}/conditions"))
            .unwrap()
            .as_array()
            .unwrap()
            .iter();
        let found = conditions.find(|condition| condition["type"] == name).unwrap();
        format!("{}: {}", found["reason"].as_str().unwrap(), found["message"].as_str().unwrap())
    }
}

fn http() -> Value {
    json!([{"name": "http", "port": 80, "protocol": "HTTP"}])
}

/// Builds a Secret with a new certificate and its key.
fn certificate() -> Value {
    let now = time::OffsetDateTime::now_utc();
    let ca = ClusterCa::load(&ClusterCa::generate(&"outside".parse().unwrap(), now).unwrap()).unwrap();
    let issued = ca.issue(1, &["shop.test".into()], time::Duration::HOUR, now).unwrap();
    json!({"data": {"tls.crt": STANDARD.encode(&issued.cert_pem), "tls.key": STANDARD.encode(&issued.key_pem)}})
}

fn route(backend: &str) -> Value {
    json!({"spec": {"parentRefs": [{"name": "edge"}], "rules": [{"backendRefs": [{"name": backend, "port": 80}]}]}})
}

#[test]
fn gateway_with_a_mistake_keeps_its_last_configuration() {
    let mut cluster = Cluster::new();
    cluster.put_gateway(json!({"ursa.io/client-address": "xforwardedfor: 2"}), http());
    cluster.put(
        Type::Service,
        "shop",
        "web",
        json!({"spec": {"clusterIP": "10.0.0.7", "ports": [{"port": 80}]}}),
    );
    cluster.put(Type::HttpRoute, "shop", "all", route("web"));
    assert!(cluster.reconcile() > 0);
    assert_eq!(cluster.reconcile(), 0, "nothing is written twice");
    let made = |cluster: &Cluster| [Kind::MeshGateway, Kind::MeshHTTPRoute].map(|kind| cluster.stored(kind));
    let before = made(&cluster);
    assert_eq!(before[0][0]["clientAddress"], json!({"from": "XForwardedFor", "trustedHops": 2}));
    assert_eq!(
        before[0][0]["backends"][0]["endpoints"],
        json!([{"address": "10.0.0.7", "port": 80}])
    );
    assert_eq!(before[1].len(), 1);

    cluster.put_gateway(json!({"ursa.io/client-address": "Proxy"}), http());
    cluster.reconcile();
    assert!(
        cluster
            .condition(Type::Gateway, "", "Accepted")
            .starts_with("Invalid: annotation ursa.io/client-address must be")
    );
    assert_eq!(made(&cluster), before);
    cluster.objects.retain(|(kind, _)| *kind != Type::Class);
    cluster.reconcile();
    assert_eq!(made(&cluster), before, "the class is missing while the chart is installed anew");
    cluster.objects.retain(|(kind, _)| *kind != Type::Gateway);
    cluster.reconcile();
    assert!(made(&cluster).iter().all(Vec::is_empty));
}

#[test]
fn unsupported_gateway_features_are_rejected_with_advice() {
    let mut with_client_certificates = json!({"spec": {"gatewayClassName": "ursa", "listeners": http()}});
    let plain = with_client_certificates.clone();
    with_client_certificates["spec"]["tls"] = json!({"frontend": {}});
    let with = |field: &str, value: Value| {
        let mut gateway = plain.clone();
        gateway["spec"][field] = value;
        gateway
    };
    for (namespace, gateway, says) in [
        (
            "shop",
            &with("listeners", json!([{"port": "80"}])),
            "spec.listeners[0] cannot be read: port",
        ),
        ("shop", &with("addresses", json!("10.0.0.1")), "spec cannot be read: addresses"),
        ("bank", &plain, "add namespace bank to gateway.namespaces"),
        ("ursa-system", &plain, "make the Gateway in another one"),
        ("shop", &with_client_certificates, "spec.tls is not supported"),
    ] {
        let mut cluster = Cluster::new();
        cluster.put(Type::Gateway, namespace, "edge", gateway.clone());
        cluster.reconcile();
        assert!(cluster.condition(Type::Gateway, "", "Accepted").contains(says), "{says}");
        assert!(cluster.stored(Kind::MeshGateway).is_empty());
    }
    let mut cluster = Cluster::new();
    cluster.put_gateway(json!({}), http());
    cluster.put(
        Type::Service,
        "shop",
        "name",
        json!({"spec": {"type": "ExternalName", "ports": [{"port": 80}]}}),
    );
    cluster.put(Type::HttpRoute, "shop", "all", route("name"));
    cluster.reconcile();
    assert!(
        cluster
            .condition(Type::HttpRoute, "/parents/0", "ResolvedRefs")
            .contains("ExternalName")
    );
}

#[test]
fn only_the_certificates_of_listeners_are_copied_into_the_zone() {
    let secret = certificate();
    let mut cluster = Cluster::new();
    for (namespace, name) in [("shop", "used"), ("shop", "unused"), ("bank", "foreign")] {
        cluster.put(Type::Secret, namespace, name, secret.clone());
    }
    let listener = |name: &str, namespace: &str| {
        let tls = json!({"certificateRefs": [{"name": name, "namespace": namespace}], "options": {"ursa.io/http3": "true"}});
        json!({"name": name, "port": 443, "protocol": "HTTPS", "hostname": format!("{name}.test"), "tls": tls})
    };
    cluster.put_gateway(json!({}), json!([listener("used", "shop"), listener("foreign", "bank")]));
    cluster.reconcile();
    assert_eq!(cluster.stored(Kind::Secret).len(), 1);
    assert_eq!(cluster.stored(Kind::MeshGateway)[0]["listeners"].as_array().unwrap().len(), 1);
    assert!(
        cluster
            .condition(Type::Gateway, "/listeners/1", "ResolvedRefs")
            .starts_with("RefNotPermitted")
    );
    let inventory = cluster.inventory();
    let translated = translate::all(&inventory, cluster.state.view(), &cluster.zone);
    let (_, service) = &translated.gateways[0].workload[1];
    assert_eq!(
        service["spec"]["ports"][1],
        json!({"name": "udp-443", "port": 443, "protocol": "UDP"})
    );
}

#[test]
fn gateway_that_moves_to_another_controller_loses_its_workload() {
    let mut cluster = Cluster::new();
    cluster.put_gateway(json!({}), http());
    cluster.put(
        Type::Deployment,
        "shop",
        "edge-ursa",
        json!({"metadata": {"labels": {OWNER: "shop.edge"}}}),
    );
    cluster.put(Type::Service, "shop", "edge-ursa", json!({}));
    cluster.put(Type::Class, "", "ursa", json!({"spec": {"controllerName": "example.com/other"}}));
    let inventory = cluster.inventory();
    let abandoned = translate::all(&inventory, cluster.state.view(), &cluster.zone).abandoned;
    assert_eq!(
        abandoned.iter().map(|(kind, _)| *kind).collect::<Vec<_>>(),
        [Type::Deployment],
        "the Service is somebody else's"
    );
}

#[test]
fn every_gateway_has_a_name_that_a_service_can_have() {
    let names = ["edge", "1st", "a.b", "a-b", &"x".repeat(253), &"x".repeat(252)].map(workload::name);
    assert_eq!(names[0], "edge-ursa");
    for (n, name) in names.iter().enumerate() {
        assert!(
            ursa_model::name::is_dns1123_label(name) && name.starts_with(char::is_alphabetic) && !names[..n].contains(name),
            "{name}"
        );
    }
}

#[test]
fn endpoints_name_the_dataplanes_of_pods_in_their_own_namespace() {
    let endpoints = |cluster_ip: &str, targets: [Value; 2]| {
        let mut cluster = Cluster::new();
        cluster.put_gateway(json!({}), http());
        let service = json!({"spec": {"clusterIP": cluster_ip, "ports": [{"port": 80}]}});
        cluster.put(Type::Service, "shop", "db", service);
        let listed = ["10.1.0.1", "10.1.0.2"].into_iter().zip(targets);
        let listed: Value = listed.map(|(ip, target)| json!({"addresses": [ip], "targetRef": target})).collect();
        let metadata = json!({"labels": {"kubernetes.io/service-name": "db"}});
        let slice = json!({"metadata": metadata, "addressType": "IPv4", "ports": [{"port": 8080}], "endpoints": listed});
        cluster.put(Type::EndpointSlice, "shop", "db-1", slice);
        cluster.put(Type::HttpRoute, "shop", "to-db", route("db"));
        cluster.reconcile();
        cluster.stored(Kind::MeshGateway)[0]["backends"][0]["endpoints"].clone()
    };
    let pod = |namespace| json!({"kind": "Pod", "name": "db-0", "namespace": namespace});
    for cluster_ip in ["None", "10.96.0.7"] {
        assert_eq!(
            endpoints(cluster_ip, [pod("shop"), pod("bank")]),
            json!([{"address": "10.1.0.1", "port": 8080, "dataplane": "db-0.shop"}, {"address": "10.1.0.2", "port": 8080}])
        );
    }
    assert_eq!(
        endpoints("10.96.0.7", [pod("bank"), Value::Null]),
        json!([{"address": "10.96.0.7", "port": 80}])
    );
}

#[test]
fn mesh_or_an_option_that_would_be_ignored_is_refused_and_the_gateway_keeps_serving() {
    for (annotations, options, told) in [
        (json!({"kuma.io/mesh": "bank"}), json!({}), Some("make the annotation a label")),
        (json!({"ursa.io/http3": "true"}), json!({}), Some("move it to tls.options")),
        (json!({}), json!({"ursa.io/http3": "yes"}), Some("must be true or false")),
        (json!({}), json!({"ursa.io/http3": "true"}), Some("needs the protocol HTTPS")),
        (json!({}), json!({"ursa.io/paths": "Unchanged"}), Some("is unknown")),
        (
            json!({"kuma.io/mesh": "default"}),
            json!({"ursa.io/http3": "false", "example.com/a": "b"}),
            None,
        ),
    ] {
        let mut cluster = Cluster::new();
        cluster.put_gateway(json!({}), http());
        cluster.reconcile();
        let (before, mut listeners) = (cluster.stored(Kind::MeshGateway), http());
        listeners[0]["tls"] = json!({"options": options});
        cluster.put_gateway(annotations, listeners);
        cluster.reconcile();
        let accepted = cluster.condition(Type::Gateway, "", "Accepted");
        assert!(accepted.contains(told.unwrap_or("Accepted: ")), "{accepted}");
        assert_eq!((before.len(), cluster.stored(Kind::MeshGateway)), (1, before));
    }
}

#[test]
fn gateway_has_exactly_one_disruption_budget() {
    for (namespace, gateway, has_own) in [("shop", "edge", false), ("shop", "other", true), ("bank", "edge", true)] {
        let mut cluster = Cluster::new();
        cluster.put_gateway(json!({}), http());
        let selector = json!({"matchLabels": {"gateway.networking.k8s.io/gateway-name": gateway}});
        cluster.put(Type::Budget, namespace, "users", json!({"spec": {"selector": selector}}));
        cluster.put(
            Type::Budget,
            "shop",
            "edge-ursa",
            json!({"metadata": {"labels": {OWNER: "edge.shop"}}}),
        );
        let inventory = cluster.inventory();
        let translated = translate::all(&inventory, cluster.state.view(), &cluster.zone);
        let is_written = translated.gateways[0].workload.iter().any(|(kind, _)| *kind == Type::Budget);
        assert_eq!(
            (is_written, translated.abandoned.is_empty()),
            (has_own, has_own),
            "{namespace} {gateway}"
        );
    }
}
