//! Tests the configuration for calls to the addresses of Pods, in both IP families. `chaos-tests/cluster` makes such calls.

use ursa_model::service_labels::{EXCLUDED_PORT, SECOND_ADDRESS};
use ursa_zone_world::demand::MAX_POD_LOOKUPS;

use super::*;

/// Stores a Pod at 10.244.0.`host` and fd00::`host`. A Service may lead to its ports 8080 and 8081, and the latter bypasses the sidecar.
fn put_pod(zone: &mut ZoneFixture, name: &str, host: u8, reachable: Value) {
    let labels = label_map([
        (labels::DISPLAY_NAME, name),
        (labels::ORIGIN, "zone"),
        (labels::ZONE, "east"),
        (labels::MANAGED_BY, labels::K8S_CONTROLLER),
        (labels::WORKLOAD, name.split('-').next().unwrap()),
        (SECOND_ADDRESS, &format!("fd00-0-0-0-0-0-0-{host}")),
        (&format!("{EXCLUDED_PORT}8081"), "true"),
    ]);
    let mut proxying = json!({"redirectPortInbound": 15006, "redirectPortOutbound": 15001, "ipFamilyMode": "DualStack"});
    if !reachable.is_null() {
        proxying["reachableBackends"] = json!({"refs": reachable});
    }
    let inbound = json!([{"port": 8080, "protocol": "http"}, {"port": 8081}, {"port": 9100, "state": "Ignored"}]);
    let networking = json!({"address": format!("10.244.0.{host}"), "inbound": inbound, "transparentProxying": proxying});
    zone.put(Kind::Dataplane, name, labels, json!({"networking": networking}));
}

fn cluster(workdir: &str) -> ZoneFixture {
    let mut zone = zone(workdir);
    for (name, host) in [("web-1", 2), ("cart-1", 3), ("cart-2", 4)] {
        put_pod(&mut zone, name, host, Value::Null);
    }
    put_front(&mut zone, "cart", &["10.96.0.7", "fd96::7"]);
    zone
}

/// Stores a Service in front of the Pods of `cart`.
fn put_front(zone: &mut ZoneFixture, name: &str, addresses: &[&str]) {
    let labels = label_map([
        (labels::DISPLAY_NAME, name),
        (labels::ORIGIN, "zone"),
        (labels::ZONE, "east"),
        (labels::MANAGED_BY, labels::K8S_CONTROLLER),
    ]);
    let selector = json!({"dataplaneLabels": {"matchLabels": {labels::WORKLOAD: "cart"}}});
    let spec = json!({"ports": [{"port": 80, "targetPort": 8080, "name": "http", "appProtocol": "http"}], "selector": selector});
    let vips = Vec::from_iter(addresses.iter().map(|ip| json!({"ip": ip})));
    zone.put_raw(Kind::MeshService, MESH, name, labels, spec, Some(json!({"vips": vips})));
}

fn demand(asked: &[&str]) -> OnDemandDiscoveryState {
    let asked = asked.iter().map(|address| address.parse().unwrap());
    OnDemandDiscoveryState {
        asked: asked.clone().collect(),
        released: asked.collect(),
        calls_pods: true,
        ..OnDemandDiscoveryState::default()
    }
}

fn generate(world: &ZoneSnapshot, demand: &OnDemandDiscoveryState) -> (ProxySnapshot, ConfigDependencies) {
    ProxyConfigEncoder::default()
        .generate(world, &ProxyId::new(MESH, "web-1"), Some(demand), None)
        .unwrap()
}

fn named(snapshot: &ProxySnapshot, kind: XdsType, prefix: &str) -> Vec<String> {
    snapshot
        .of(kind)
        .keys()
        .filter_map(|name| name.strip_prefix(prefix))
        .map(str::to_owned)
        .collect()
}

#[test]
fn pods_change_concerns_only_the_sidecars_that_called_its_address() {
    let mut zone = cluster("/run/web");
    let first = zone.world();
    let (snapshot, reads) = generate(&first, &demand(&["10.244.0.3", "10.244.0.9"]));
    assert_eq!(
        named(&snapshot, XdsType::Listener, "self_pod_"),
        ["10.244.0.3:8080", "10.244.0.3:9100"]
    );
    assert!(services(&snapshot).is_empty());
    assert!(
        snapshot.calls("kri_msvc_default_east__cart_9100"),
        "the zone must accept its reports"
    );
    let concerns = |change: &dyn Fn(&mut ZoneFixture)| {
        let mut zone = zone.clone();
        change(&mut zone);
        reads.is_affected_by(&zone.next_world(&first).changes[MESH])
    };
    assert!(!concerns(&|zone| put_pod(zone, "cart-3", 5, Value::Null)));
    assert!(!concerns(&|zone| zone.delete(Kind::Dataplane, "cart-2")));
    assert!(concerns(&|zone| zone.delete(Kind::Dataplane, "cart-1")));
    assert!(
        concerns(&|zone| put_pod(zone, "cart-3", 9, Value::Null)),
        "at an address that was asked for"
    );
    assert!(concerns(&|zone| put_front(zone, "second", &[])));
}

/// Stores a permission that denies the caller `web` at the Pods of `cart`, after `edit` has changed its spec.
fn deny(zone: &mut ZoneFixture, edit: fn(&mut Value)) {
    let target = json!({"kind": "Dataplane", "labels": {labels::WORKLOAD: "cart"}});
    let entry = json!({"spiffeID": {"type": "Exact", "value": spiffe_id("east", "web")}});
    let mut spec = json!({"targetRef": target, "rules": [{"default": {"deny": [entry]}}]});
    edit(&mut spec);
    zone.put_policy(Kind::MeshTrafficPermission, "denial", spec);
}

#[test]
fn only_a_denial_of_all_calls_closes_the_undeclared_ports_of_a_pod() {
    let mut zone = cluster("/run/web");
    let backend = json!({"type": "Prometheus", "prometheus": {"port": 5670, "path": "/metrics"}});
    zone.put_policy(Kind::MeshMetric, "metrics", json!({"default": {"backends": [backend]}}));
    let (first, demand) = (zone.world(), demand(&["10.244.0.3", "10.244.0.9"]));
    // Returns the addresses that a listener refuses, and the ports that it spares.
    let refused = |world: &ZoneSnapshot, name: &str| {
        let listener = redact_keys(XdsType::Listener, &generate(world, &demand).0.of(XdsType::Listener)[name]).unwrap();
        let matchers = listener["filterChainMatcher"]["matcherList"]["matchers"].as_array().unwrap();
        let text = String::from_iter(matchers.iter().map(Value::to_string).filter(|one| one.contains("denied-pods")));
        Vec::from_iter(text.split('"').filter(|word| word.starts_with(char::is_numeric))).join(" ")
    };
    deny(&mut zone, |_| {});
    let denied = zone.next_world(&first);
    assert!(generate(&first, &demand).1.is_affected_by(&denied.changes[MESH]));
    for listener in [OUTBOUND, "self_on_demand"] {
        assert_eq!(refused(&denied, listener), "10.244.0.3 8081 5670");
    }
    let narrower: [fn(&mut Value); 4] = [
        |spec| spec["targetRef"]["sectionName"] = json!("8080"),
        |spec| spec["targetRef"]["labels"][labels::WORKLOAD] = json!("bank"),
        |spec| spec["rules"][0]["default"]["deny"][0]["method"] = json!("POST"),
        |spec| spec["rules"][0]["default"]["deny"][0]["spiffeID"]["value"] = json!(spiffe_id("west", "web")),
    ];
    for edit in narrower {
        deny(&mut zone, edit);
        assert_eq!(refused(&zone.world(), OUTBOUND), "");
    }
}

#[test]
fn sidecar_with_a_list_calls_only_the_pods_of_its_services() {
    let mut zone = cluster("/run/web");
    for (service, expected) in [("cart", &["10.244.0.3:8080"][..]), ("backend", &[])] {
        put_pod(&mut zone, "web-1", 2, json!([{"kind": "MeshService", "name": service}]));
        let (snapshot, _) = generate(&zone.world(), &demand(&["10.244.0.3"]));
        assert_eq!(named(&snapshot, XdsType::Listener, "self_pod_"), expected);
    }
}

#[test]
fn on_demand_address_is_held_until_envoy_has_its_listeners() {
    let world = cluster("/run/web").world();
    let waits = |demand: &OnDemandDiscoveryState| {
        let listener = redact_keys(XdsType::Listener, &generate(&world, demand).0.of(XdsType::Listener)[OUTBOUND]).unwrap();
        let condition = listener["filterChainMatcher"]["matcherList"]["matchers"][1].to_string();
        Vec::from_iter(condition.split('"').filter(|word| word.starts_with("10."))).join(" ")
    };
    let mut demand = demand(&["10.244.0.3", "10.244.0.4"]);
    demand.waiting.insert([10, 244, 0, 4].into());
    assert_eq!(
        waits(&demand),
        "10.244.0.0 10.244.0.3",
        "the range, except for the answered address"
    );
    demand.asked.extend(
        (0x0af4_0100_u32..)
            .take(MAX_POD_LOOKUPS)
            .map(|number| IpAddr::from(number.to_be_bytes())),
    );
    assert_eq!(waits(&demand), "10.244.0.2 10.244.0.4");
}

#[test]
fn service_with_only_ipv6_keeps_a_virtual_ip_from_the_zones_range() {
    let mut zone = cluster("/run/web");
    put_front(&mut zone, "cart", &["fd96::7"]);
    let mut empty = ZoneSnapshot::empty("east".parse().unwrap());
    empty.virtual_ips.mesh_service = "198.18.0.0/16".to_owned().try_into().unwrap();
    let world = zone.next_world(&empty);
    let directory = &world.mesh(MESH).unwrap().directory;
    let cart = directory.at("fd96::7".parse().unwrap()).unwrap();
    assert_eq!(directory.address(cart).unwrap().octets()[..2], [198, 18]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn envoy_accepts_pods_and_services_in_both_address_families() {
    let Some(binary) = binary() else { return };
    let (dir, ads) = (tempfile::tempdir().unwrap(), TestAdsServer::start().await);
    let mut zone = cluster(dir.path().to_str().unwrap());
    deny(&mut zone, |_| {});
    let world = zone.world();
    let (snapshot, _) = generate(&world, &demand(&["10.244.0.3", "fd00::4", "fd96::7"]));
    let cart = "kri_msvc_default_east__cart_";
    assert_eq!(named(&snapshot, XdsType::Listener, cart), ["http", "http@second-address"]);
    assert_eq!(named(&snapshot, XdsType::Listener, "self_inbound_dp_8080"), ["", "@second-address"]);
    assert_eq!(named(&snapshot, XdsType::Listener, "self_pod_").len(), 4);
    assert_eq!(
        named(&snapshot, XdsType::Cluster, "self_pods_").len(),
        2,
        "the Pods of a port share a cluster"
    );
    ads.serve("default.web-1", snapshot);
    let envoy = RunningEnvoy::start(&binary, "default.web-1", &ads);
    assert_eq!(ads.settled("default.web-1").await, Vec::<String>::new());
    assert_eq!(envoy.complaints().await, Vec::<String>::new());
}
