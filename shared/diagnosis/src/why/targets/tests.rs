//! Tests the targets of `allow`, `suggest` and `lock` in the namespace `shop` of zone east, where `frontend` calls.

use serde_json::{Value, json};
use ursa_model::{Kind, kind::common::TargetRef};
use ursa_traffic::{CallingWorkload, ledger::EdgeTraffic};

use super::*;
use crate::{
    suggest::{PolicySuggestions, UNLOCKED, for_pair, permissions},
    why::{
        pair::{CallerServicePair, CallerServicePermissions},
        tests::{FRONTEND, Mesh, NOW, labels, permission},
    },
};

const SHOP: (&str, &str) = (K8S_NAMESPACE, "shop");

fn pod(mesh: &Mesh, name: &str, own: &[(&str, &str)]) {
    let shared = [
        SHOP,
        (DISPLAY_NAME, name),
        (ENV, "kubernetes"),
        ("kuma.io/workload", name),
        ("k8s.kuma.io/service-account", name),
    ];
    let inbound = json!([{"port": 8000, "name": "web"}, {"port": 9100, "name": "metrics", "state": "Ignored"}]);
    let networking = json!({"address": "10.0.0.2", "inbound": inbound});
    mesh.proxy(&format!("{name}.shop"), labels("east", &[&shared, own].concat()), networking);
}

/// Stores a Service that selects the label `app`.
fn service(mesh: &mut Mesh, name: &str, app: &str, more: &[(&str, &str)]) {
    let own = labels("east", &[&[SHOP, (DISPLAY_NAME, name), (SERVICE_NAME, name)], more].concat());
    let selector = json!({"dataplaneLabels": {"matchLabels": {"app": app, K8S_NAMESPACE: "shop"}}});
    let ports = json!([{"name": "http", "port": 80, "targetPort": 8000, "appProtocol": "http"}]);
    mesh.store(
        Kind::MeshService,
        &format!("{name}.shop"),
        own,
        json!({"selector": selector, "ports": ports}),
    );
}

/// Stores a Service and its Pod, as a zone of 0.7 does.
fn deploy(mesh: &mut Mesh, name: &str, more: &[(&str, &str)]) {
    let label = behind(name);
    pod(mesh, name, &[("app", name), (&label, "true")]);
    service(mesh, name, name, &[&[(label.as_str(), "true")], more].concat());
}

fn flow(name: &str, port: &str) -> EdgeTraffic {
    let mut flow = EdgeTraffic::default();
    flow.edge.mesh = "default".to_owned();
    flow.edge.from = CallingWorkload {
        zone: "east".to_owned(),
        namespace: "shop".to_owned(),
        workload: "frontend".to_owned(),
    };
    flow.edge.to = CalledServicePort {
        kind: "MeshService".to_owned(),
        zone: "east".to_owned(),
        namespace: "shop".to_owned(),
        name: name.to_owned(),
        port: port.to_owned(),
    };
    flow.identities.extend([FRONTEND.to_owned()]);
    flow
}

fn suggest(mesh: &Mesh, flows: &[EdgeTraffic]) -> PolicySuggestions {
    permissions(&MeshDiagnosisState::new(&mesh.catalog(), "default", None, NOW), flows)
}

fn decide(mesh: &Mesh, command: &str) -> Result<CallerServicePermissions, String> {
    let words = Vec::from_iter(command.split(' '));
    let pair = CallerServicePair {
        caller: words[1].into(),
        service: words[2].into(),
        denies: words[0] == "deny",
        ..CallerServicePair::default()
    };
    for_pair(&pair, &MeshDiagnosisState::new(&mesh.catalog(), "default", None, NOW))
}

fn store(mesh: &mut Mesh, policy: &Value) {
    let kind: Kind = policy["type"].as_str().unwrap().parse().unwrap();
    let own = serde_json::from_value(policy["labels"].clone()).unwrap_or_default();
    mesh.store(
        kind,
        policy["name"].as_str().unwrap(),
        own,
        kind.written(&policy["spec"]).unwrap().spec,
    );
}

/// Returns the label by which each policy selects its Pods, and its port. All must stay within the namespace.
fn targets<'a>(policies: impl IntoIterator<Item = &'a Value>) -> Vec<String> {
    let describe = |policy: &Value| {
        let target: TargetRef = serde_json::from_value(policy["spec"]["targetRef"].clone()).unwrap();
        let mut labels = target.labels.unwrap();
        assert_eq!(labels.remove(K8S_NAMESPACE).as_deref(), Some("shop"));
        labels.remove("kuma.io/zone");
        let labels = Vec::from_iter(labels.iter().map(|(key, value)| format!("{key}={value}")));
        format!("{} {}", labels.join(","), target.section_name.unwrap_or_default())
    };
    let mut all = Vec::from_iter(policies.into_iter().map(describe));
    all.sort();
    all
}

fn suggested(found: &PolicySuggestions) -> Vec<String> {
    targets(found.items.iter().map(|item| &item.resource))
}

#[test]
fn permission_targets_the_service_label_unless_a_pod_lacks_it() {
    let mut mesh = Mesh::new();
    deploy(&mut mesh, "pay", &[]);
    for expected in ["service.ursa.io/pay=true web", "app=pay web"] {
        assert_eq!(targets(&decide(&mesh, "allow frontend pay:80").unwrap().items), [expected]);
        assert_eq!(suggested(&suggest(&mesh, &[flow("pay", "http")])), [expected]);
        pod(&mesh, "second", &[("app", "pay")]);
    }
}

#[test]
fn callers_of_one_pod_are_allowed_at_its_headless_service() {
    let mut mesh = Mesh::new();
    deploy(&mut mesh, "redis", &[(WHOLE_HEADLESS, "true")]);
    let [present, gone] = ["redis-0", "redis-7"].map(|pod| format!("{pod}{}", hashed("redis", "", &["shop"])));
    let own = labels(
        "east",
        &[SHOP, (DISPLAY_NAME, &present), (SERVICE_NAME, "redis"), (&behind("redis"), "true")],
    );
    let spec = json!({"selector": {"dataplaneRef": {"name": "redis.shop"}}, "ports": [{"name": "http", "port": 80, "targetPort": 8000}]});
    mesh.store(Kind::MeshService, &format!("{present}.shop"), own, spec);
    for (pod, port) in [(&present, "http"), (&present, "8000"), (&gone, "http")] {
        let found = suggest(&mesh, &[flow(pod, port)]);
        assert_eq!(suggested(&found), ["service.ursa.io/redis=true web"], "{:?}", found.skipped);
        assert_eq!(found.items[0].notes, ["redis.shop:http in east: calls from frontend.shop in east"]);
    }
    assert_eq!(
        targets(&decide(&mesh, "allow frontend redis").unwrap().items),
        ["service.ursa.io/redis=true "]
    );
}

#[test]
fn permission_covers_a_canary_but_not_the_backend_of_a_path() {
    let mut mesh = Mesh::new();
    for name in ["pay", "primary", "admin"] {
        deploy(&mut mesh, name, &[]);
    }
    service(&mut mesh, "canary", "next", &[(&behind("canary"), "true")]);
    let named = |name: &str| json!({"kind": "MeshService", "labels": {DISPLAY_NAME: name, K8S_NAMESPACE: "shop"}});
    let rule = |path: &str, backends: &[(&str, u32)]| {
        let backend =
            |(name, weight): &(&str, u32)| json!({"kind": "MeshService", "labels": named(name)["labels"], "port": 80, "weight": weight});
        json!({"matches": [{"path": {"type": "PathPrefix", "value": path}}], "default": {"backendRefs": Value::from_iter(backends.iter().map(backend))}})
    };
    let rules = [
        rule("/", &[("primary", 100), ("canary", 0)]),
        rule("/admin", &[("primary", 1), ("admin", 1)]),
    ];
    mesh.store(
        Kind::MeshHTTPRoute,
        "pay",
        Labels::new(),
        json!({"to": [{"targetRef": named("pay"), "rules": rules}]}),
    );
    let [canary, pay, primary] = ["canary", "pay", "primary"].map(|name| format!("{}=true web", behind(name)));
    let found = decide(&mesh, "allow frontend pay:80").unwrap();
    assert_eq!(targets(&found.items), [canary.clone(), pay, primary.clone()]);
    assert!(found.warnings.iter().any(|warning| warning.contains("to admin.shop")), "{found:?}");
    let also = "this also applies to canary.shop, to which a route sends calls of pay.shop";
    assert!(found.warnings.contains(also), "{found:?}");
    assert_eq!(suggested(&suggest(&mesh, &[flow("primary", "http")])), [canary, primary]);
}

#[test]
fn survey_has_every_port_of_an_unlocked_namespace() {
    let mut mesh = Mesh::new();
    mesh.delete(Kind::MeshTrafficPermission, "frontend");
    for name in ["pay", "hook"] {
        deploy(&mut mesh, name, &[]);
    }
    assert!(suggest(&mesh, &[]).namespaces.unwrap().is_empty());
    let target = json!({"kind": "Dataplane", "labels": {K8S_NAMESPACE: "shop", "kuma.io/zone": "east"}});
    let permissive = json!({"rules": [{"default": {"mode": "Permissive"}}]});
    for (kind, mut spec) in [("MeshTLS", permissive), ("MeshTrafficPermission", permission("allow", FRONTEND))] {
        spec["targetRef"] = target.clone();
        store(
            &mut mesh,
            &json!({"type": kind, "name": "added", "labels": {UNLOCKED: "recording"}, "spec": spec}),
        );
    }
    let states = |mesh: &Mesh| {
        let survey = suggest(mesh, &[flow("pay", "http")]).namespaces.unwrap().remove(0);
        assert_eq!(Vec::from_iter(&survey.callers), ["frontend"]);
        let ports = survey.ports.iter();
        let mut all = Vec::from_iter(ports.map(|port| {
            (
                format!("{}:{}", port.workload, port.port.port),
                [port.is_allowed, port.is_open, port.is_strict].map(u8::from),
            )
        }));
        all.sort();
        all
    };
    let expected = |hook: [u8; 3]| {
        let all = [
            ("hook:metrics", [0; 3]),
            ("hook:http", hook),
            ("pay:metrics", [0; 3]),
            ("pay:http", [1, 0, 0]),
        ];
        let mut all = all.map(|(port, state)| (port.to_owned(), state));
        all.sort();
        all
    };
    assert_eq!(states(&mesh), expected([0, 0, 0]));

    let CallerServicePermissions {
        items: mut open, warnings, ..
    } = decide(&mesh, "allow outside hook.shop").unwrap();
    assert!(
        warnings.iter().any(|warning| warning.contains("other ports too: 9100")),
        "{warnings:?}"
    );
    assert_eq!(targets(&open), ["service.ursa.io/hook=true web"]);
    store(&mut mesh, &open[0]);
    assert_eq!(states(&mesh), expected([0, 1, 0]));
    let refusal = decide(&mesh, "deny outside hook.shop").unwrap_err();
    assert!(
        refusal.contains(&format!("delete meshtls {}", open[0]["name"].as_str().unwrap())),
        "{refusal}"
    );

    open[0]["spec"]["rules"][0]["default"]["mode"] = json!("Strict");
    store(&mut mesh, &open[0]);
    assert_eq!(states(&mesh), expected([0, 0, 1]));

    let own = labels("east", &[SHOP, ("kuma.io/workload", "next"), (&behind("pay"), "true")]);
    mesh.proxy(
        "next.shop",
        own,
        json!({"address": "10.0.0.3", "inbound": [{"port": 8000, "name": "web", "state": "Ignored"}]}),
    );
    let ports = suggest(&mesh, &[flow("pay", "http")]).namespaces.unwrap().remove(0).ports;
    let find = |workload: &str, port: &str| ports.iter().find(|one| one.workload == workload && one.port.port == port).unwrap();
    let (next, metrics, pay) = (find("next", "web"), find("pay", "metrics"), [flow("pay", "http").edge.to]);
    assert!(next.is_allowed && next.follows == pay, "{next:?}");
    assert!(metrics.follows.is_empty(), "{metrics:?}");
}
