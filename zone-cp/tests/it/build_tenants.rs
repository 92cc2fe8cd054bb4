//! Tests that whatever one Kubernetes namespace may write changes no call between two other namespaces.
//!
//! The namespaces `shop`, `bank` and `tenant` have services of the same names, in this zone and in another. The test compares the proxies
//! of `shop` and `bank` with and without the resources of `tenant`.

use proptest::{prelude::*, strategy::ValueTree, test_runner::TestRunner};
use serde_json::{Value, json};
use ursa_model::{Kind, Labels, labels, role};
use ursa_zone_envoy::ProxyConfigPlan;

use crate::{
    hostile::{HostilePolicy, arb_policy},
    support::{DemoAddresses, MESH, ZoneFixture, east, labels as label_map, spiffe_id},
};

const PORTS: [(&str, u16); 3] = [("http", 80), ("grpc", 81), ("tcp", 82)];
const ZONES: [&str; 2] = ["east", "west"];

/// Stores a resource of a namespace, as the zone east has it.
fn put(zone: &mut ZoneFixture, kind: Kind, [name, namespace, of_zone]: [&str; 3], more: Labels, spec: Value) {
    let mut all = label_map([
        (labels::DISPLAY_NAME, name),
        (labels::K8S_NAMESPACE, namespace),
        (labels::ZONE, of_zone),
        (labels::ORIGIN, if of_zone == "east" { "zone" } else { "global" }),
    ]);
    all.extend(more);
    let status = (kind == Kind::MeshService).then(|| json!({"tls": {"status": "Ready"}}));
    zone.put_at(kind, MESH, &format!("{name}.{namespace}.{of_zone}"), all, spec, status);
}

fn put_services(zone: &mut ZoneFixture, namespace: &str) {
    let ports = PORTS.map(|(name, port)| json!({"name": name, "port": port, "appProtocol": name}));
    for (name, of_zone) in ["backend", "canary", "opa"]
        .into_iter()
        .flat_map(|name| ZONES.map(|zone| (name, zone)))
    {
        let selector = json!({"dataplaneLabels": {"matchLabels": {labels::K8S_NAMESPACE: namespace, labels::WORKLOAD: name}}});
        let identities = json!([{"type": "SpiffeID", "value": spiffe_id(of_zone, namespace)}]);
        let spec = json!({"selector": selector, "ports": ports, "identities": identities});
        put(zone, Kind::MeshService, [name, namespace, of_zone], Labels::new(), spec);
    }
    let collector = json!({"endpoint": {"address": format!("otel.{namespace}"), "port": 4317}});
    put(
        zone,
        Kind::MeshOpenTelemetryBackend,
        ["otel", namespace, "east"],
        Labels::new(),
        collector,
    );
}

/// Builds the zone. The tenant's services are the oldest, so they would win wherever age decides.
fn zone(has_tenant: bool) -> ZoneFixture {
    let mut zone = east(&DemoAddresses::default());
    if has_tenant {
        put_services(&mut zone, "tenant");
    }
    for (namespace, address) in [("shop", "10.0.0.1"), ("bank", "10.0.0.2")] {
        put_services(&mut zone, namespace);
        let inbound = PORTS.map(|(name, port)| json!({"name": name, "port": port, "servicePort": port + 8000, "protocol": name}));
        let called = ["shop", "bank"].into_iter().flat_map(|to| ZONES.map(|zone| (to, zone)));
        let called = called.flat_map(|(to, zone)| PORTS.map(|(_, port)| (to, zone, port)));
        let outbound = called.zip(20000..).map(|((to, zone, port), own)| {
            let wanted = json!({labels::DISPLAY_NAME: "backend", labels::K8S_NAMESPACE: to, labels::ZONE: zone});
            json!({"port": own, "backendRef": {"kind": "MeshService", "labels": wanted, "port": port}})
        });
        let mut outbound = Vec::from_iter(outbound);
        let by_name = json!({"kind": "MeshService", "labels": {labels::DISPLAY_NAME: "opa"}, "port": 80});
        outbound.push(json!({"port": 21000, "backendRef": by_name}));
        let spec = json!({"networking": {"address": address, "inbound": inbound, "outbound": outbound}});
        put(
            &mut zone,
            Kind::Dataplane,
            ["pod", namespace, "east"],
            label_map([(labels::WORKLOAD, "backend")]),
            spec,
        );
        zone.issue(&format!("pod.{namespace}.east"), namespace);
    }
    // The operator's policies select by name alone, as most examples of the manual do.
    let named = |name: &str| json!({"kind": "MeshService", "labels": {labels::DISPLAY_NAME: name}});
    let mut canary = named("canary");
    canary["port"] = 80.into();
    let mut backend = named("backend");
    backend["sectionName"] = "http".into();
    let rules = json!([{"matches": [{"path": {"type": "PathPrefix", "value": "/new"}}], "default": {"backendRefs": [canary]}}]);
    zone.put_policy(
        Kind::MeshHTTPRoute,
        "canary",
        json!({"to": [{"targetRef": backend, "rules": rules}]}),
    );
    let collector = json!({"kind": "MeshOpenTelemetryBackend", "labels": {labels::DISPLAY_NAME: "otel"}});
    let backends = json!([{"type": "OpenTelemetry", "openTelemetry": {"backendRef": collector}}]);
    zone.put_policy(Kind::MeshAccessLog, "log", json!({"rules": [{"default": {"backends": backends}}]}));
    let opa = json!({"kind": "MeshService", "labels": {labels::DISPLAY_NAME: "opa", labels::K8S_NAMESPACE: "bank"}, "port": 81});
    let check = json!({"externalAuth": {"backendRef": opa, "protocol": "GRPC"}});
    zone.put_policy(Kind::MeshTrafficPermission, "check", json!({"rules": [{"default": check}]}));
    zone
}

fn plans(zone: &mut ZoneFixture) -> [ProxyConfigPlan; 2] {
    ["pod.shop.east", "pod.bank.east"].map(|proxy| ProxyConfigPlan {
        // Each test zone issues its own certificates.
        secrets: Default::default(),
        ..zone.plan(proxy)
    })
}

fn targets() -> Vec<Value> {
    vec![
        json!({"kind": "Mesh"}),
        json!({"kind": "MeshService", "labels": {labels::DISPLAY_NAME: "backend"}}),
        json!({"kind": "MeshService", "labels": {labels::DISPLAY_NAME: "backend"}, "sectionName": "http"}),
        json!({"kind": "MeshService", "labels": {labels::DISPLAY_NAME: "opa"}}),
        json!({"kind": "MeshService", "labels": {labels::DISPLAY_NAME: "backend", labels::K8S_NAMESPACE: "bank"}}),
        json!({"kind": "MeshService", "labels": {labels::ZONE: "west"}}),
        json!({"kind": "MeshHTTPRoute", "labels": {labels::DISPLAY_NAME: "canary"}}),
    ]
}

/// Generates any policy, often one that takes over or breaks calls. The test replaces the targets of its `to` items.
fn policy() -> impl Strategy<Value = HostilePolicy> {
    let own = json!([{"kind": "MeshService", "labels": {labels::DISPLAY_NAME: "backend"}, "port": 80}]);
    let rules = json!([{"matches": [{"path": {"type": "PathPrefix", "value": "/"}}], "default": {"backendRefs": own}}]);
    let log = json!([{"type": "File", "file": {"path": "/no/such/folder"}}]);
    let harmful = [
        (Kind::MeshHTTPRoute, json!({"rules": rules})),
        (Kind::MeshTCPRoute, json!({"rules": [{"default": {"backendRefs": own}}]})),
        (Kind::MeshTimeout, json!({"default": {"http": {"requestTimeout": "1s"}}})),
        (Kind::MeshAccessLog, json!({"default": {"backends": log}})),
    ];
    let harmful = harmful.map(|(kind, item)| HostilePolicy {
        kind,
        spec: json!({"to": [item]}),
    });
    prop_oneof![3 => arb_policy(), 1 => prop::sample::select(harmful.to_vec())]
}

#[test]
fn namespace_changes_no_call_between_other_namespaces() {
    let (alone, with_tenant) = (plans(&mut zone(false)), zone(true));
    let policies = prop::collection::vec((policy(), prop::sample::select(targets()), prop::sample::select(&ZONES[..])), 8);
    let (mut runner, mut producers) = (TestRunner::deterministic(), 0);
    for _ in 0..100 {
        let (mut zone, mut written) = (with_tenant.clone(), Vec::new());
        for (HostilePolicy { kind, mut spec }, target, of_zone) in policies.new_tree(&mut runner).unwrap().current() {
            spec.as_object_mut().unwrap().remove("targetRef");
            if let Some(items) = spec.get_mut("to").and_then(Value::as_array_mut) {
                items.iter_mut().for_each(|item| item["targetRef"] = target.clone());
            }
            // The webhook refuses a policy that is invalid or that has no role.
            let Ok(valid) = (kind.descriptor().canonical)(spec.clone()) else {
                continue;
            };
            let Ok(role) = role::in_namespace(&valid, "tenant") else { continue };
            producers += usize::from(role == role::PRODUCER);
            let name = format!("p{}", written.len());
            written.push((kind, of_zone, valid));
            put(
                &mut zone,
                kind,
                [&name, "tenant", of_zone],
                label_map([(labels::POLICY_ROLE, role)]),
                spec,
            );
        }
        for (mut plan, alone) in plans(&mut zone).into_iter().zip(&alone) {
            // The callers of the tenant's own services need its collectors, so every proxy gets their clusters.
            plan.clusters
                .retain(|name, _| alone.clusters.contains_key(name) || !name.starts_with("system_meshaccesslog_"));
            plan.warnings.clone_from(&alone.warnings);
            // A retry that reads labels gives them to all endpoints of a proxy. Only the routes with that retry use them.
            plan.has_endpoint_labels = alone.has_endpoint_labels;
            assert!(
                plan == *alone,
                "{}",
                json!(
                    written
                        .iter()
                        .map(|(kind, zone, spec)| (kind.name(), zone, spec))
                        .collect::<Vec<_>>()
                )
            );
        }
    }
    assert!(producers > 80, "only {producers} policies applied to other namespaces");
}

#[test]
fn namespace_configures_the_calls_to_its_own_service_from_everywhere() {
    let mut zone = zone(true);
    let timeout = json!({"to": [{"targetRef": targets()[1], "default": {"connectionTimeout": "77s"}}]});
    let producer = label_map([(labels::POLICY_ROLE, role::PRODUCER)]);
    put(&mut zone, Kind::MeshTimeout, ["slow", "bank", "west"], producer, timeout);
    let [of_shop, _] = plans(&mut zone);
    let slow = of_shop
        .clusters
        .iter()
        .filter(|(_, cluster)| cluster.connect_timeout.as_secs() == 77);
    let slow: Vec<&String> = slow.map(|(name, _)| name).collect();
    assert!(
        slow.len() == ZONES.len() * PORTS.len() && slow.iter().all(|name| name.contains("_bank_backend_")),
        "{slow:?}"
    );
}

#[test]
fn namespace_creates_log_files_only_in_its_own_pods() {
    for (path, expected) in [("/tmp/access.log", [false, true]), ("/dev/stdout", [true, true])] {
        let mut zone = zone(false);
        let before = plans(&mut zone);
        let log = json!({"to": [{"targetRef": targets()[1], "default": {"backends": [{"type": "File", "file": {"path": path}}]}}]});
        let producer = label_map([(labels::POLICY_ROLE, role::PRODUCER)]);
        put(&mut zone, Kind::MeshAccessLog, ["calls", "bank", "east"], producer, log);
        let after = plans(&mut zone);
        assert_eq!([0, 1].map(|proxy| before[proxy] != after[proxy]), expected, "{path}");
    }
}
