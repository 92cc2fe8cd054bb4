//! Tests the permissions of `ursactl allow` and `deny`, and the warning about a misspelt permission.

use ursa_model::Resource;

use super::*;
use crate::why::{
    MeshDiagnosisState,
    pair::{CallerServicePair, CallerServicePermissions},
};

/// Changes the permissions as a command such as `allow frontend backend` does.
pub(super) fn run(mesh: &mut Mesh, command: &str) -> Result<CallerServicePermissions, String> {
    let words = Vec::from_iter(command.split(' ').filter(|word| !word.starts_with("--")));
    let pair = CallerServicePair {
        caller: words[1].into(),
        service: words.get(2).copied().unwrap_or_default().into(),
        denies: words[0] == "deny",
        lifts: command.contains("--lift"),
        not_running: command.contains("--not-running"),
        ..CallerServicePair::default()
    };
    let found = pair.permissions(&MeshDiagnosisState::new(&mesh.catalog(), "default", None, NOW).with_lost(&mesh.lost))?;
    for name in &found.denial {
        mesh.delete(Kind::MeshTrafficPermission, name);
    }
    found.items.iter().filter(|_| !found.widens).for_each(|policy| apply(mesh, policy));
    Ok(found)
}

pub(super) fn apply(mesh: &mut Mesh, policy: &Value) {
    let spec = Kind::MeshTrafficPermission.written(&policy["spec"]).unwrap().spec;
    let labels = serde_json::from_value(policy["labels"].clone()).unwrap_or_default();
    mesh.store(Kind::MeshTrafficPermission, policy["name"].as_str().unwrap(), labels, spec);
}

/// Returns the SPIFFE IDs in the first policy of a command, without what they all share.
fn ids(mesh: &mut Mesh, command: &str) -> Vec<String> {
    let text = run(mesh, command).unwrap().items[0].to_string().replace(".mesh.local", "");
    text.split('"')
        .filter_map(|word| word.strip_prefix("spiffe://default."))
        .map(str::to_owned)
        .collect()
}

/// Adds a Service of zone west for one of the two ports of its Pod, which has the ServiceAccount `default`.
pub(super) fn deploy(mesh: &mut Mesh, name: &str, namespace: &str) {
    let shared = [
        ("k8s.kuma.io/namespace", namespace),
        ("kuma.io/env", "kubernetes"),
        ("kuma.io/display-name", name),
    ];
    let of_pod = [
        ("app", name),
        ("kuma.io/workload", "default"),
        ("k8s.kuma.io/service-account", "default"),
    ];
    let networking = json!({"address": "10.0.0.2", "inbound": [{"port": 8000, "name": "web"}, {"port": 9000}]});
    let stored = format!("{name}.{namespace}");
    mesh.proxy(&stored, labels("west", &[shared, of_pod].concat()), networking);
    let selector = json!({"dataplaneLabels": {"matchLabels": {"app": name, "k8s.kuma.io/namespace": namespace}}});
    mesh.store(
        Kind::MeshService,
        &stored,
        labels("west", &shared),
        json!({"selector": selector, "ports": [{"port": 80, "targetPort": 8000}]}),
    );
}

#[test]
fn allow_and_deny_undo_each_other_in_all_zones_or_in_one() {
    let mut mesh = Mesh::new();
    mesh.delete(Kind::MeshTrafficPermission, "frontend");
    for (command, works, denials) in [
        ("allow frontend west/backend:http", [false, true], 0),
        ("allow frontend backend", [true, true], 0),
        ("deny frontend backend", [false, false], 0),
        ("allow east/frontend backend", [false, false], 1),
        ("allow frontend backend", [true, true], 0),
    ] {
        let found = run(&mut mesh, command).unwrap();
        assert_eq!(found.denied_by.difference(&found.denial).count(), denials, "{command}");
        let calls = ["backend-east", "backend-west"].map(|service| mesh.why("frontend", service).answer().works);
        assert_eq!(calls, works, "{command}");
    }
}

#[test]
fn allow_covers_zones_where_the_caller_runs_and_deny_all_zones() {
    let mut mesh = Mesh::new();
    let both = ["east/workload/frontend", "west/workload/frontend"];
    assert_eq!(ids(&mut mesh, "deny frontend backend"), both);
    assert_eq!(ids(&mut mesh, "allow frontend backend"), both[..1]);
    assert_eq!(ids(&mut mesh, "allow frontend backend --not-running"), both);
    assert_eq!(
        ids(&mut mesh, "allow frontend backend"),
        both,
        "a zone without a proxy keeps its permission"
    );
    assert_eq!(ids(&mut mesh, "allow west/job.shop backend --not-running"), ["west/ns/shop/sa/job"]);
}

#[test]
fn shared_service_account_and_other_ports_are_reported() {
    let mut mesh = Mesh::new();
    deploy(&mut mesh, "store", "shop");
    assert!(run(&mut mesh, "deny store backend").unwrap().same_identity.is_empty());
    deploy(&mut mesh, "orders", "shop");
    assert_eq!(ids(&mut mesh, "allow store.shop orders.shop"), ["west/ns/shop/sa/default"]);
    let whole = run(&mut mesh, "allow store orders").unwrap();
    assert!(
        whole.same_identity.len() == 1 && whole.warnings.first().unwrap().contains("9000"),
        "{whole:?}"
    );
    let one = run(&mut mesh, "allow store orders:80").unwrap();
    let target = json!({"kind": "Dataplane", "labels": {"app": "orders", "k8s.kuma.io/namespace": "shop"}, "sectionName": "web"});
    assert_eq!((&one.items[0]["spec"]["targetRef"], one.warnings.len()), (&target, 0));
}

#[test]
fn allowing_an_external_service_opens_only_its_sni_at_the_egress() {
    let mut mesh = Mesh::new();
    let spec = json!({"match": {"type": "HostnameGenerator", "port": 80, "protocol": "http"}, "endpoints": [{"address": "192.0.2.7", "port": 80}]});
    mesh.store(Kind::MeshExternalService, "bank", Labels::new(), spec);
    let policy = run(&mut mesh, "allow frontend bank").unwrap().items.remove(0);
    assert_eq!(
        policy["spec"]["targetRef"]["labels"],
        json!({"kuma.io/listener-zoneegress": "enabled"})
    );
    assert!(
        policy["spec"]["rules"][0]["default"]["allow"][0]["sni"]
            .to_string()
            .contains("bank"),
        "{policy}"
    );
}

#[test]
fn unknown_names_are_rejected_with_advice() {
    let mut mesh = Mesh::new();
    deploy(&mut mesh, "orders", "shop");
    deploy(&mut mesh, "orders", "test");
    for (command, advice) in [
        ("allow fronted backend", "Did you mean frontend?"),
        ("deny frontend ordres.shop", "Did you mean orders.shop?"),
        ("allow frontend wset/backend", "Did you mean west?"),
        ("allow west/frontend backend", "--not-running"),
        ("allow frontend orders", "orders.shop, orders.test"),
        ("allow frontend backend:81", "zones and ports"),
        ("allow frontend orders.shop:", "zones and ports"),
    ] {
        let error = run(&mut mesh, command).unwrap_err();
        assert!(error.contains(advice), "{command}: {error}");
    }
    mesh.delete(Kind::MeshIdentity, "identity");
    assert!(run(&mut mesh, "deny frontend backend").unwrap_err().contains("has no identity"));
}

#[test]
fn permission_with_a_near_miss_spiffe_id_gets_a_suggestion() {
    let mut mesh = Mesh::new();
    deploy(&mut mesh, "orders", "shop-1");
    for (zone, path, workload, meant) in [
        ("east", "workload/frontend", "backend", None),
        ("north", "workload/later", "planned", None),
        ("west", "ns/shop-2/sa/default", "backend", None),
        ("east", "workload/fronted", "backend", Some("frontend")),
        ("eats", "workload/frontend", "backend", Some("east")),
        ("west", "ns/shop-1/sa/defualt", "backend", Some("default")),
        ("east", "workload/frontend", "bakend", Some("backend")),
    ] {
        let mut spec = permission("deny", &format!("spiffe://default.{zone}.mesh.local/{path}"));
        spec["targetRef"] = json!({"kind": "Dataplane", "labels": {"kuma.io/workload": workload}});
        let policy = Resource::unstored(key(Kind::MeshTrafficPermission, "p"), Labels::new(), spec);
        let found = crate::misspelt::names(&policy, &mesh.catalog());
        let guesses = Vec::from_iter(found.iter().filter_map(|warning| warning.rsplit('"').nth(1)));
        assert_eq!(guesses, meant.as_slice(), "{found:?}");
    }
}

#[test]
fn port_may_be_a_service_port_or_a_target_port() {
    let mut mesh = Mesh::new();
    deploy(&mut mesh, "orders", "shop");
    for (port, section) in [("80", "web"), ("8000", "web"), ("web", "web"), ("9000", "9000")] {
        let found = run(&mut mesh, &format!("allow frontend orders.shop:{port}")).unwrap();
        assert_eq!(found.items.len(), 1);
        assert_eq!(found.items[0]["spec"]["targetRef"]["sectionName"], section);
    }
}

#[test]
fn proposed_permission_opens_only_the_called_port() {
    let mut mesh = Mesh::new();
    mesh.delete(Kind::MeshTrafficPermission, "frontend");
    let inbound = json!([{"port": 5432}, {"port": 8080, "name": "http", "protocol": "http"}]);
    let own = super::labels("east", &[("kuma.io/workload", "backend")]);
    mesh.proxy("backend-east", own, json!({"address": "192.0.2.1", "inbound": inbound}));
    let example = super::problems(&mesh.why("frontend", "backend"))[0].example.clone().unwrap();
    assert_eq!(example["spec"]["targetRef"]["sectionName"], "http");
    assert_eq!(example["name"], "frontend-to-backend-8080");
    let written = Kind::MeshTrafficPermission.written(&example["spec"]).unwrap();
    mesh.store(Kind::MeshTrafficPermission, "example", Default::default(), written.spec);
    assert!(super::problems(&mesh.why("frontend", "backend")).is_empty());
}
