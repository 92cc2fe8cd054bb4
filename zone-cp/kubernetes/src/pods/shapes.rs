//! Tests the resources and events that each shape of Service gives.

use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde_json::{Value, json};
use ursa_model::{
    Resource,
    kind::mesh_service::{MeshService, TargetPort, UnmeshedEndpoints, is_behind},
    service_labels::{NOT_READY, POD_PHASE, excludes_port, second_address, withholds},
};
use ursa_state::{StoreState, WritePrecondition};

use super::{
    objects::{WatchEvent, trim},
    tests::{place, pod, service},
    *,
};
use crate::watch::{Availability, Update};

/// A cluster, and the store of its zone.
pub(super) struct Zone {
    pub(super) cluster: Cluster,
    pub(super) view: StoreView,
}

impl Zone {
    /// Creates a zone whose mesh has strict mutual TLS.
    pub(super) fn new(services: Vec<Service>) -> Self {
        let mut zone = Self {
            cluster: Cluster::default(),
            view: StoreState::default().view().clone(),
        };
        zone.cluster
            .hear(WatchEvent::Services(Update::Listed(services, Availability::Served)));
        zone.write(Kind::MeshIdentity, json!({"selector": {"dataplane": {"matchLabels": {}}}}));
        zone
    }

    fn store(&mut self, mut ops: Vec<WriteOp>) {
        for op in &mut ops {
            if let WriteOp::Put(put) = op {
                put.owner = None;
            }
        }
        if !ops.is_empty() {
            self.view = self.view.preview(ops).unwrap().0;
        }
    }

    fn write(&mut self, kind: Kind, spec: Value) {
        self.store(vec![WriteOp::Put(PutOp {
            key: ResourceKey::new(kind, "default", "only").unwrap(),
            labels: Labels::new(),
            spec,
            status: None,
            owner: None,
            expect: WritePrecondition::Any,
        })]);
    }

    pub(super) fn label_mesh(&mut self, labels: &[(&str, &str)]) {
        self.store(vec![WriteOp::Put(PutOp {
            key: ResourceKey::mesh_itself("default").unwrap(),
            labels: labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect(),
            spec: json!({}),
            status: None,
            owner: None,
            expect: WritePrecondition::Any,
        })]);
    }

    fn tls_mode(&mut self, target: Value, mode: &str) {
        self.write(Kind::MeshTLS, json!({"targetRef": target, "rules": [{"default": {"mode": mode}}]}));
    }

    /// Replaces the Pods, and reconciles. Returns the differences of all Services.
    pub(super) fn with(&mut self, pods: &[&Pod]) -> String {
        let mut pods = Vec::from_iter(pods.iter().copied().cloned());
        pods.iter_mut().for_each(trim);
        self.cluster.hear(WatchEvent::Pods(Update::Listed(pods, Availability::Served)));
        let wanted = self.cluster.wanted("shop", &self.view, &place());
        assert_eq!(wanted.wrong, BTreeMap::new());
        self.store(wanted.ops);
        assert_eq!(
            self.cluster.wanted("shop", &self.view, &place()).ops,
            [],
            "a second pass writes nothing"
        );
        Vec::from_iter(wanted.differences.into_values()).join("\n")
    }

    pub(super) fn get(&self, kind: Kind, name: &str) -> Option<&Resource> {
        let key = ResourceKey::new(kind, "default", &format!("{name}.shop")).unwrap();
        self.view.get(&key).map(AsRef::as_ref)
    }

    pub(super) fn spec(&self, name: &str) -> MeshService {
        self.get(Kind::MeshService, name).unwrap().spec().unwrap()
    }

    /// Returns the addresses that `web:80` calls in plain text, and the number of refused ones.
    fn plain(&self) -> (Vec<String>, u32) {
        let found = UnmeshedEndpoints::of(self.get(Kind::MeshService, "web").unwrap());
        (
            found.at(80).map(|(one, port)| format!("{}:{port}", one.ip)).collect(),
            found.refused,
        )
    }

    fn list(&mut self, slices: &[(&str, u16)]) {
        let slice = |(ip, port): &(&str, u16)| -> EndpointSlice {
            let metadata = json!({"name": ip, "namespace": "shop", "labels": {"kubernetes.io/service-name": "web"}});
            let endpoints = json!([{"addresses": [ip]}, {"addresses": ["10.9.9.9"], "conditions": {"ready": false}}]);
            serde_json::from_value(json!({"metadata": metadata, "addressType": "IPv4", "ports": [{"port": port}], "endpoints": endpoints}))
                .unwrap()
        };
        self.cluster.hear(WatchEvent::Slices(Update::Listed(
            slices.iter().map(slice).collect(),
            Availability::Served,
        )));
    }
}

pub(super) fn shaped(name: &str, spec: Value) -> Service {
    let mut all = json!(service());
    all["metadata"]["name"] = name.into();
    json_patch::merge(&mut all["spec"], &spec);
    serde_json::from_value(all).unwrap()
}

fn at(ip: &str, mut pod: Pod) -> Pod {
    pod.status.as_mut().unwrap().pod_ip = Some(ip.into());
    pod
}

fn bare(name: &str, ip: &str, ready: bool) -> Pod {
    let mut pod = at(ip, pod(name, ready));
    pod.labels_mut().remove(MESH);
    pod.annotations_mut().clear();
    pod
}

#[test]
fn pod_without_a_sidecar_gets_calls_only_where_plain_text_is_allowed() {
    let (own, left, starting) = (
        pod("web-1", true),
        bare("web-2", "10.0.0.8", true),
        bare("web-3", "10.0.0.9", false),
    );
    let mut zone = Zone::new(vec![service()]);
    assert_eq!(zone.with(&[&own, &starting]), "");
    let called = (vec!["10.0.0.8:8080".to_owned()], 0);
    let of_app = |app: &str, section: &str| json!({"kind": "Dataplane", "labels": {"app": app}, "sectionName": section});
    for (target, mode, is_called) in [
        (json!({"kind": "Mesh"}), "Strict", false),
        (json!({"kind": "Mesh"}), "Permissive", true),
        (of_app("db", "http"), "Permissive", false),
        (of_app("web", "admin"), "Permissive", false),
        (of_app("web", "http"), "Permissive", true),
    ] {
        zone.tls_mode(target.clone(), mode);
        for pods in [&[&own, &left, &starting][..], &[&left]] {
            let told = zone.with(pods);
            assert_eq!(zone.plain(), if is_called { called.clone() } else { (Vec::new(), 1) }, "{target}");
            assert!(told.contains(if is_called { "plain text" } else { "get no calls" }), "{told}");
        }
    }
    zone.tls_mode(json!({"kind": "Mesh"}), "Strict");
    zone.write(
        Kind::MeshIdentity,
        json!({"selector": {"dataplane": {"matchLabels": {"app": "db"}}}}),
    );
    zone.with(&[&left]);
    assert_eq!(zone.plain(), called, "no identity selects it");
}

#[test]
fn service_enters_a_strict_mesh_only_when_a_sidecar_can_take_its_calls() {
    let (old, mut zone) = (bare("web-0", "10.0.0.8", true), Zone::new(vec![service()]));
    assert_eq!(zone.with(&[&old, &pod("web-1", false)]), "");
    assert!(zone.get(Kind::MeshService, "web").is_none() && zone.get(Kind::Dataplane, "web-1").is_some());
    zone.with(&[&old, &pod("web-1", true)]);
    assert_eq!(zone.plain(), (Vec::new(), 1));
}

#[test]
fn ignored_service_gets_an_event_if_its_pods_reject_its_calls() {
    let mut ignored = service();
    ignored.annotations_mut().insert("kuma.io/ignore".into(), "true".into());
    let mut zone = Zone::new(vec![ignored]);
    assert_eq!(zone.with(&[&bare("web-0", "10.0.0.8", true)]), "");
    assert!(zone.with(&[&pod("web-1", true)]).contains("remove the annotation"));
    zone.tls_mode(json!({"kind": "Mesh"}), "Permissive");
    assert_eq!(zone.with(&[&pod("web-1", true)]), "");
}

#[test]
fn past_the_limit_a_service_says_that_it_leaves_endpoints_out() {
    let mut zone = Zone::new(vec![service()]);
    zone.tls_mode(json!({"kind": "Mesh"}), "Permissive");
    let many = Vec::from_iter((0..2001).map(|n| bare(&format!("old-{n}"), &format!("10.1.{}.{}", n / 250, n % 250), true)));
    let own = pod("web-1", true);
    assert!(zone.with(&Vec::from_iter(many.iter().chain([&own]))).contains("only 2000"));
    assert_eq!(zone.plain().0.len(), 2000);
}

#[test]
fn service_without_a_selector_calls_the_pods_that_its_slices_list() {
    let mut zone = Zone::new(vec![shaped("web", json!({"selector": null}))]);
    let (listed, other) = (pod("web-1", false), at("10.0.0.8", pod("web-2", true)));
    zone.list(&[("192.0.2.1", 5432)]);
    assert_eq!(zone.with(&[&listed, &other]), "");
    assert!(zone.get(Kind::MeshService, "web").is_none(), "it lists no Pod of the mesh");

    zone.list(&[("10.0.0.7", 9000), ("192.0.2.1", 5432)]);
    zone.tls_mode(json!({"kind": "Mesh"}), "Permissive");
    zone.with(&[&listed, &other]);
    let (stored, spec) = (zone.get(Kind::MeshService, "web").unwrap(), zone.spec("web"));
    let [first, second] = ["web-1", "web-2"].map(|name| zone.get(Kind::Dataplane, name).unwrap());
    assert!(is_behind(stored, &spec.selector, first) && !withholds(stored, first) && !is_behind(stored, &spec.selector, second));
    assert_eq!(first.spec["networking"]["inbound"][0], json!({"port": 9000, "protocol": "http"}));
    assert_eq!(
        (spec.ports[0].target(), zone.plain()),
        (TargetPort::Number(9000), (vec!["192.0.2.1:5432".into()], 0))
    );

    let mut forger = other.clone();
    forger
        .labels_mut()
        .extend(spec.selector.dataplane_labels.clone().unwrap().match_labels);
    zone.with(&[&listed, &forger]);
    assert_eq!(
        zone.get(Kind::Dataplane, "web-2").unwrap().spec["networking"]["inbound"]
            .to_string()
            .matches("9000")
            .count(),
        0
    );

    zone.list(&[("10.0.0.7", 9000), ("10.0.0.8", 9001)]);
    assert!(zone.with(&[&listed, &other]).contains("different ports"));
    forger.metadata.namespace = Some("bank".into());
    assert!(zone.with(&[&listed, &forger]).contains("another namespace"));
}

#[test]
fn port_with_two_names_is_reached_by_both() {
    let with_ports = |name: &str, ip: &str, number: u16| {
        let mut pod = at(ip, pod(name, true));
        let ports = json!([{"name": "http", "containerPort": number}, {"name": "metrics", "containerPort": number}]);
        pod.spec.as_mut().unwrap().containers[0].ports = serde_json::from_value(ports).unwrap();
        pod
    };
    let mut zone = Zone::new(vec![
        service(),
        shaped("web-metrics", json!({"ports": [{"port": 90, "targetPort": "metrics"}]})),
    ]);
    let first = with_ports("web-1", "10.0.0.7", 8080);
    assert_eq!(zone.with(&[&first]), "");
    let targets = ["web", "web-metrics"].map(|name| zone.spec(name).ports[0].target());
    assert_eq!(targets, [TargetPort::Name("http".into()), TargetPort::Number(8080)]);
    assert!(
        zone.with(&[&first, &with_ports("web-2", "10.0.0.8", 8081)])
            .contains("give the port one name")
    );
}

#[test]
fn starting_or_terminating_pod_is_distinguished_from_a_failed_one() {
    let mut zone = Zone::new(vec![service()]);
    let (ready, not_ready) = (pod("web-1", true), pod("web-1", false));
    let mut deleted = ready.clone();
    deleted.metadata.deletion_timestamp = serde_json::from_value(json!("2026-12-01T00:00:00Z")).unwrap();
    let mut pretending = not_ready.clone();
    pretending.labels_mut().insert(POD_PHASE.to_owned(), "starting".to_owned());
    let mut tags = BTreeSet::new();
    for (pod, phase) in [
        (&not_ready, Some("starting")),
        (&ready, None),
        (&not_ready, None),
        (&pretending, None),
        (&deleted, Some("terminating")),
        (&not_ready, Some("starting")),
    ] {
        zone.with(&[pod]);
        let dataplane = zone.get(Kind::Dataplane, "web-1").unwrap();
        assert_eq!(dataplane.label(POD_PHASE), phase);
        tags.insert(ursa_zone_world::phase::shown(dataplane));
    }
    assert_eq!(tags.len(), 1, "other tags would replace the Pod's listeners");
}

#[test]
fn terminating_pod_gets_calls_only_as_a_last_resort() {
    let terminating = |ready| {
        let mut pod = pod("web-1", ready);
        pod.metadata.deletion_timestamp = serde_json::from_value(json!("2026-12-01T00:00:00Z")).unwrap();
        pod
    };
    let is_called = |zone: &mut Zone, pods: &[&Pod]| {
        zone.with(&[&pod("web-1", true)]);
        zone.with(pods);
        let (service, proxy) = (zone.get(Kind::MeshService, "web"), zone.get(Kind::Dataplane, "web-1").unwrap());
        proxy.spec::<Dataplane>().unwrap().networking.inbound[0].is_ready() && !withholds(service.unwrap(), proxy)
    };
    let (last, next) = (terminating(true), |ready| at("10.0.0.8", pod("web-2", ready)));
    let mut zone = Zone::new(vec![service()]);
    assert!(is_called(&mut zone, &[&last]) && is_called(&mut zone, &[&last, &next(false)]));
    assert!(!is_called(&mut zone, &[&terminating(false)]) && !is_called(&mut zone, &[&last, &next(true)]));
    let selector = json!({"meshService": {"matchLabels": {labels::DISPLAY_NAME: "web"}}});
    zone.write(Kind::MeshMultiZoneService, json!({"selector": selector, "ports": [{"port": 80}]}));
    assert!(!is_called(&mut zone, &[&last]), "its calls go to another zone");

    let mut other = next(true);
    other.labels_mut().insert("app".into(), "other".into());
    let wider = shaped("all", json!({"selector": {"app": null, MESH: "default"}}));
    assert!(
        !is_called(&mut Zone::new(vec![service(), wider]), &[&last, &other]),
        "another Service has a ready Pod"
    );
}

#[test]
fn unready_pods_get_calls_only_with_publish_not_ready_addresses() {
    let mut zone = Zone::new(vec![service(), shaped("peers", json!({"publishNotReadyAddresses": true}))]);
    for ready in [false, true] {
        zone.with(&[&pod("web-1", ready)]);
        let dataplane = zone.get(Kind::Dataplane, "web-1").unwrap();
        let is_withheld = ["web", "peers"].map(|name| withholds(zone.get(Kind::MeshService, name).unwrap(), dataplane));
        assert_eq!((is_withheld, dataplane.label(NOT_READY).is_some()), ([!ready, false], !ready));
    }
}

#[test]
fn headless_pod_address_uses_ports_without_target_port_mapping() {
    let headless = |name, ports| shaped(name, json!({"clusterIP": "None", "ports": ports}));
    let first = headless(
        "a",
        json!([{"name": "x", "port": 9000, "targetPort": 9100}, {"name": "y", "port": 80, "targetPort": 8080}]),
    );
    let mut zone = Zone::new(vec![first, headless("b", json!([{"port": 9000}]))]);
    zone.with(&[&pod("web-1", true)]);
    let of_pod = zone
        .view
        .list(Kind::MeshService)
        .filter(|service| service.name().starts_with("web-1"));
    let ports = of_pod.flat_map(|service| service.spec::<MeshService>().unwrap().ports);
    let mut ports = Vec::from_iter(ports.map(|port| json!([port.port, port.target()]).to_string()));
    ports.sort();
    assert_eq!(ports, ["[80,8080]", "[8080,8080]", "[9000,9000]", "[9100,9100]"]);
}

#[test]
fn service_gets_an_event_for_each_field_that_behaves_differently() {
    let dual = json!({"clusterIP": "fd00::9", "clusterIPs": ["fd00::9", "10.96.0.9"]});
    // The fields, the words of the event, and whether a Permissive MeshTLS ends the difference.
    for (fields, words, needs_strict) in [
        (json!({"type": "NodePort"}), "node ports", true),
        (json!({"externalIPs": ["192.0.2.1"]}), "external IPs", true),
        (json!({"clusterIP": "None", "ports": null}), "lists no ports", true),
        (json!({"internalTrafficPolicy": "Local"}), "only a preference", false),
        (
            json!({"type": "ExternalName", "externalName": "web.shop.svc.west.mesh.local."}),
            "does not resolve",
            false,
        ),
    ] {
        let mut zone = Zone::new(vec![shaped("web", fields.clone())]);
        assert!(zone.with(&[&pod("web-1", true)]).contains(words), "{fields}");
        zone.tls_mode(json!({"kind": "Mesh"}), "Permissive");
        assert_eq!(zone.with(&[&pod("web-1", true)]).is_empty(), needs_strict, "{fields}");
    }
    let mut zone = Zone::new(vec![shaped("web", dual)]);
    zone.with(&[&pod("web-1", true)]);
    assert_eq!(
        zone.get(Kind::MeshService, "web").unwrap().status.as_ref().unwrap()["vips"],
        json!([{"ip": "10.96.0.9"}, {"ip": "fd00::9"}])
    );
}

#[test]
fn pod_takes_calls_at_both_addresses_and_at_the_ports_that_it_declares() {
    let mut zone = Zone::new(vec![service()]);
    zone.write(
        Kind::MeshMetric,
        json!({"default": {"backends": [{"type": "Prometheus", "prometheus": {}}]}}),
    );
    let mut dataplane = |flags: Value| {
        let mut both = json!(pod("web-1", true));
        both["status"]["podIPs"] = json!([{"ip": "10.0.0.7"}, {"ip": "fd00::"}]);
        both["metadata"]["annotations"]["prometheus.io/port"] = "9200".into();
        let ports = json!([{"name": "http", "containerPort": 9100}, {"containerPort": 5670}, {"containerPort": 53, "protocol": "UDP"}]);
        both["spec"]["initContainers"] =
            json!([{"name": inject::INIT, "args": flags}, {"name": "exporter", "restartPolicy": "Always", "ports": ports}]);
        zone.with(&[&serde_json::from_value(both).unwrap()]);
        let stored = zone.get(Kind::Dataplane, "web-1").unwrap();
        let networking = stored.spec::<Dataplane>().unwrap().networking;
        let ignored = Vec::from_iter(networking.inbound.iter().filter(|one| one.is_ignored()).map(|one| one.section()));
        json!([
            second_address(stored),
            networking.transparent_proxying.unwrap().ip_family_mode,
            ignored,
            excludes_port(stored, 8080) && excludes_port(stored, 9100)
        ])
    };
    assert_eq!(dataplane(json!([])), json!(["fd00::", "DualStack", ["9100", "9200"], false]));
    let flags = json!(["--ip-family-mode=ipv4", "--exclude-inbound-ports=8080, 9000-9100"]);
    assert_eq!(dataplane(flags), json!([null, "IPv4", ["9200"], true]));
}

#[test]
fn pod_has_kumas_tags_only_in_a_mesh_that_came_from_kuma() {
    use ursa_model::kuma_tags::{LABEL, PATH, SERVICE};

    let mut zone = Zone::new(vec![service(), shaped("admin", json!({"ports": [{"port": 90}]}))]);
    let mut moved = pod("web-1", true);
    let forged = [(SERVICE, "bank"), (LABEL, "bank"), (labels::STAND_IN, "true")];
    moved
        .labels_mut()
        .extend(forged.map(|(key, value)| (key.to_owned(), value.to_owned())));
    let mut old = json!(at("10.0.0.8", pod("backup-29123456-x2k4q", true)));
    old["metadata"]["labels"]["app"] = "backup".into();
    old["metadata"]["annotations"]["kuma.io/virtual-probes"] = "disabled".into();
    old["metadata"]["ownerReferences"] = json!([{"apiVersion": "batch/v1", "kind": "Job", "name": "backup-29123456", "uid": "1"}]);
    old["spec"]["initContainers"] =
        json!([{"name": inject::SIDECAR, "env": [{"name": "KUMA_CONTROL_PLANE_URL", "value": "https://kuma"}]}]);
    let old: Pod = serde_json::from_value(old).unwrap();
    zone.with(&[&moved, &old]);
    assert_eq!(zone.get(Kind::Dataplane, "web-1").unwrap().label(LABEL), None);

    zone.write(Kind::MeshIdentity, json!({"spiffeID": {"path": PATH}}));
    zone.with(&[&moved, &old]);
    let [moved, old] = [moved, old].map(|pod| zone.get(Kind::Dataplane, &pod.name_any()).unwrap());
    let tags = "app=web k8s.kuma.io/namespace=shop k8s.kuma.io/service-name=admin k8s.kuma.io/service-name=web k8s.kuma.io/service-port=80 \
        k8s.kuma.io/service-port=90 kuma.io/protocol=http kuma.io/protocol=tcp kuma.io/service=admin_shop_svc_90 kuma.io/service=web_shop_svc_80 \
        kuma.io/zone=east ursa.io/kuma-tags=bank ursa.io/stand-in=true";
    assert_eq!([moved.label(LABEL), moved.label(SERVICE)], [Some(tags), None]);
    assert_eq!(old.label(SERVICE), Some("backup_shop_svc"));
    assert_eq!([moved, old].map(|one| labels::is_stand_in(&one.labels)), [false, true]);
    let object = crate::objects::object(moved, &place());
    let read = crate::objects::read(Kind::Dataplane, &object, &place()).unwrap().unwrap();
    assert_eq!(read.put.labels, moved.labels, "the tags outlive the control plane's Pod");
}

#[test]
fn mesh_can_keep_the_ports_without_a_service_closed() {
    let (mut zone, mut web) = (Zone::new(vec![service()]), pod("web-1", true));
    web.annotations_mut().insert("prometheus.io/port".into(), "9200".into());
    for (value, wanted) in [("declared", &[8080, 9200][..]), ("services", &[8080]), ("unknown", &[8080])] {
        zone.label_mesh(&[(ursa_model::kind::mesh::POD_PORTS, value)]);
        zone.with(&[&web]);
        let stored = zone.get(Kind::Dataplane, "web-1").unwrap().spec::<Dataplane>().unwrap();
        assert_eq!(
            Vec::from_iter(stored.networking.inbound.iter().map(|one| one.port)),
            wanted,
            "{value}"
        );
    }
}
