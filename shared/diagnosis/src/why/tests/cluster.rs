//! Tests the diagnosis of calls between the Pods of a Kubernetes cluster.

use super::*;
use crate::why::PredictedCallOutcome;

const SHOP: (&str, &str) = ("k8s.kuma.io/namespace", "shop");

/// Returns a mesh with the Pod `client`, and a service without proxies that has these labels and this status.
fn cluster(more: &[(&str, &str)], status: Value) -> Mesh {
    let mut mesh = Mesh::new();
    let networking = json!({"address": "10.0.0.2", "inbound": [{"port": 80}], "transparentProxying": {"redirectPortOutbound": 15001}});
    mesh.proxy("client", labels("east", &[SHOP, ("kuma.io/workload", "client")]), networking);
    mesh.apply(WriteOp::Put(PutOp {
        key: key(Kind::MeshService, "web.shop"),
        labels: labels("east", &[&[SHOP, ("kuma.io/managed-by", "k8s-controller")], more].concat()),
        spec: json!({"selector": {"dataplaneLabels": {"matchLabels": {"app": "web"}}}, "ports": [{"port": 80}]}),
        status: Some(status),
        owner: None,
        expect: Default::default(),
    }));
    mesh
}

fn step(explanation: &CallExplanation, step: CallStep) -> &CallFinding {
    explanation.steps.iter().find(|finding| finding.step == step).unwrap()
}

#[test]
fn endpoints_without_a_sidecar_are_named() {
    let called = json!({"called": [{"ip": "10.0.0.8", "ports": {"80": 8080}}]});
    for (endpoints, verdict, words) in [
        (called, CheckStatus::Warning, "plain text"),
        (json!({"refused": 1}), CheckStatus::Failed, "strict"),
    ] {
        let mesh = cluster(&[("kuma.io/display-name", "web")], json!({"withoutSidecar": endpoints}));
        let explanation = mesh.why("client", "web");
        let found = step(&explanation, CallStep::Proxies);
        assert!(found.verdict == verdict && found.message.contains(words), "{found:?}");
        assert_eq!(explanation.answer().works, verdict == CheckStatus::Warning);
    }
}

#[test]
fn pod_of_a_headless_service_is_found_by_its_names_and_its_address() {
    let of_pod = [
        ("kuma.io/display-name", "db-0-hash"),
        ("k8s.kuma.io/is-headless-service", "true"),
        ("k8s.kuma.io/service-name", "db"),
        ("statefulset.kubernetes.io/pod-name", "db-0"),
    ];
    let mesh = cluster(&of_pod, json!({"vips": [{"ip": "10.0.0.7"}]}));
    for name in [
        "db-0.db",
        "db-0.db.shop:80",
        "http://db-0.db.shop.svc.cluster.local/",
        "10.0.0.7:80",
    ] {
        assert_eq!(step(&mesh.why("client", name), CallStep::Name).verdict, CheckStatus::Ok, "{name}");
    }
    // A Service outside of the mesh may have this name.
    assert_eq!(mesh.why("client", "db-0.db.bank").answer().outcome, PredictedCallOutcome::Unknown);
}

#[test]
fn service_outside_of_the_mesh_is_not_taken_for_its_namesake_in_another_namespace() {
    let mesh = cluster(&[("kuma.io/display-name", "web")], json!({}));
    let explanation = mesh.why("client", "http://web.bank");
    assert_eq!(explanation.answer().outcome, PredictedCallOutcome::Unknown);
    let advice = &step(&explanation, CallStep::Name).advice;
    assert!(
        advice.starts_with("Did you mean web.shop?") && advice.contains("ServiceDiffers"),
        "{advice}"
    );
}

#[test]
fn pod_is_found_by_either_address() {
    let mesh = cluster(&[("kuma.io/display-name", "web")], json!({}));
    let of_pod = [
        SHOP,
        ("app", "web"),
        ("kuma.io/managed-by", "k8s-controller"),
        ("ursa.io/second-address", "fd00-0-0-0-0-0-0-7"),
    ];
    let networking = json!({"address": "10.0.0.7", "inbound": [{"port": 80}, {"port": 9100, "state": "Ignored"}]});
    mesh.proxy("web-1", labels("east", &of_pod), networking);
    for (address, words) in [
        ("10.0.0.7:80", "of service web"),
        ("[fd00::7]:9100", "as TCP"),
        ("10.0.0.7:81", "plain text"),
    ] {
        let explanation = mesh.why("client", address);
        assert!(
            step(&explanation, CallStep::Name).message.contains(words),
            "{:?}",
            explanation.steps
        );
    }
}

#[test]
fn call_to_the_address_of_a_machine_is_plain_text() {
    let mut mesh = Mesh::new();
    mesh.proxy(
        "books",
        labels("east", &[]),
        json!({"address": "10.0.0.9", "inbound": [{"port": 80}]}),
    );
    let name = |mesh: &Mesh| step(&mesh.why("frontend", "10.0.0.9:80"), CallStep::Name).clone();
    assert!(
        name(&mesh).has_failed() && name(&mesh).message.ends_with("which it refuses"),
        "{:?}",
        name(&mesh)
    );
    mesh.store(
        Kind::MeshTLS,
        "open",
        Labels::new(),
        json!({"rules": [{"default": {"mode": "Permissive"}}]}),
    );
    assert!(
        !name(&mesh).has_failed() && name(&mesh).message.contains("which it accepts"),
        "{:?}",
        name(&mesh)
    );
}
