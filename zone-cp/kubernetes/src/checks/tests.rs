//! Tests the checks of a cluster with prepared objects and a mock API server.

use serde_json::{Value, json};
use ursa_runtime::tls::ServerTls;

use super::*;
use crate::watch::{Availability, tests::client};

fn object<K: serde::de::DeserializeOwned>(namespace: &str, name: &str, labels: Value) -> K {
    serde_json::from_value(json!({"metadata": {"namespace": namespace, "name": name, "labels": labels}})).unwrap()
}

/// Returns the checks of a cluster that has been read. The Pods of the namespaces `shop` and `kube-system` are to get a sidecar.
fn read(pods: Vec<Pod>) -> Checks {
    let checks = Checks::default();
    let namespaces = ["shop", "kube-system"].map(|name| object("", name, json!({})));
    checks.note_namespaces(Update::Listed(namespaces.into(), Availability::Served));
    for namespace in ["shop", "kube-system", "other"] {
        checks.note_pods(namespace, pods.iter().filter(|pod| pod.namespace().unwrap() == namespace));
    }
    checks
}

/// Returns the verdict of each finding, and the end of its message.
fn found(checks: &Checks) -> Vec<(CheckStatus, String)> {
    let end = |finding: CheckFinding| (finding.verdict, finding.message.rsplit(": ").next().unwrap().to_owned());
    checks.findings().into_iter().map(end).collect()
}

#[test]
fn pod_that_should_have_a_sidecar_is_named() {
    assert_eq!(found(&Checks::default())[0].0, CheckStatus::Unknown);
    let bare: Pod = object("shop", "bare", json!({}));
    let (mut ended, mut injected) = (bare.clone(), bare.clone());
    ended.status = serde_json::from_value(json!({"phase": "Succeeded"})).unwrap();
    injected.annotations_mut().insert(INJECTED.into(), "true".into());
    let checks = read(vec![
        bare,
        ended,
        injected,
        object("shop", "opted-out", json!({INJECTION: "disabled"})),
        object("shop", "build", json!({"openshift.io/build.name": "x"})),
        object("kube-system", "dns", json!({})),
        object("other", "outside", json!({})),
        object("other", "opted-in", json!({INJECTION: "enabled"})),
    ]);
    assert_eq!(found(&checks), [(CheckStatus::Warning, "other/opted-in, shop/bare".into())]);
    checks.note_pods("other", std::iter::empty());
    checks.note_pods("shop", [object("shop", "bare", json!({INJECTION: "disabled"}))].iter());
    assert_eq!(found(&checks), []);
}

#[test]
fn locked_namespace_fails_when_it_loses_its_label_and_sidecars() {
    let checks = read(vec![object("other", "web", json!({})), object("shop", "broken", json!({}))]);
    for (namespace, zone, state, fails) in [
        ("other", "east", LOCKED, true),
        ("other", "west", LOCKED, false),
        ("other", "east", "recording", false),
        ("shop", "east", LOCKED, false),
        ("deleted", "east", LOCKED, false),
    ] {
        let key = ursa_model::ResourceKey::new(Kind::MeshTLS, "default", "locked").unwrap();
        let spec = json!({"targetRef": {"kind": "Dataplane", "labels": {K8S_NAMESPACE: namespace, ZONE: zone}}});
        let mark = Resource::unstored(key, [(UNLOCKED.to_owned(), state.to_owned())].into(), spec);
        let found = checks.0.lock().lost_lock(&mark, "east");
        let found = found.map(|finding| (finding.verdict, finding.message.ends_with("other/web")));
        assert_eq!(found, fails.then_some((CheckStatus::Failed, true)), "{namespace} {zone} {state}");
    }
}

#[test]
fn sidecar_that_trusts_only_another_ca_fails() {
    let [old, new] = [(); 2].map(|()| {
        let folder = tempfile::tempdir().unwrap();
        ServerTls::load_or_create(folder.path(), &["localhost".into()])
            .unwrap()
            .ca_pem()
            .to_owned()
    });
    let pod = |(name, ca): (&str, String)| -> Pod {
        let sidecar = json!({"name": inject::SIDECAR, "env": [{"name": "KUMA_CONTROL_PLANE_CA_CERT", "value": ca}]});
        let metadata = json!({"name": name, "annotations": {INJECTED: "true"}});
        serde_json::from_value(json!({"metadata": metadata, "spec": {"containers": [], "initContainers": [sidecar]}})).unwrap()
    };
    let checks = read(Vec::new());
    checks.0.lock().ca_pem = new.clone();
    let pods = [("both", format!("{old}{new}")), ("old", old), ("new", new)].map(pod);
    checks.note_pods("shop", pods.iter());
    assert_eq!(found(&checks), [(CheckStatus::Failed, "shop/old".into())]);
}

#[tokio::test(start_paused = true)]
async fn frozen_api_server_fails_until_it_responds() {
    let checks = read(Vec::new());
    checks.0.lock().own_namespace = "ursa-system".into();
    let frozen = Api::all(client(Vec::new()));
    checks.probe(&frozen).await;
    assert_eq!(found(&checks), [], "one slow request is no outage");
    for _ in 0..3 {
        checks.probe(&frozen).await;
    }
    assert_eq!(found(&checks), [(CheckStatus::Failed, "requests time out".into())]);
    let namespace = json!({"metadata": {"name": "ursa-system"}}).to_string();
    checks.probe(&Api::all(client(vec![(200, namespace)]))).await;
    assert_eq!(found(&checks), []);
}

#[test]
fn cluster_address_inside_the_virtual_ip_range_fails_the_check() {
    let checks = Checks::default();
    let pod: Pod = serde_json::from_value(json!({"metadata": {"name": "db"}, "status": {"podIP": "241.10.0.5"}})).unwrap();
    let service: Service = serde_json::from_value(json!({"metadata": {"name": "db"}, "spec": {"clusterIP": "10.96.0.9"}})).unwrap();
    let failures = || {
        checks.note_addresses("shop", [&pod].into_iter(), [&service].into_iter());
        let failed = checks
            .findings()
            .into_iter()
            .filter(|finding| finding.verdict == CheckStatus::Failed);
        String::from_iter(failed.map(|finding| finding.message))
    };
    assert!(failures().ends_with(": 241.10.0.5 of Pod shop/db"));
    checks.0.lock().virtual_ips.mesh_service = "10.96.0.0/16".to_owned().try_into().unwrap();
    assert!(failures().ends_with(": 10.96.0.9 of Service shop/db"));
    checks.0.lock().virtual_ips.mesh_service = "198.18.0.0/16".to_owned().try_into().unwrap();
    assert_eq!(failures(), "");
}
