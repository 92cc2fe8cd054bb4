//! Tests on-demand configuration: which services a sidecar gets, which connections wait for the control plane, and which changes affect the
//! sidecar.

use std::net::{IpAddr, Ipv4Addr};

use serde_json::{Value, json};
use ursa_model::{Kind, Kri, labels};
use ursa_state::WriteOp;
use ursa_zone_cp::{derive::called, inspection::redact_keys};
use ursa_zone_envoy::{
    ProxyConfigEncoder,
    snapshot::{ProxySnapshot, XdsType},
};
use ursa_zone_world::{
    called::{CalledDestinations, WorkloadId},
    demand::OnDemandDiscoveryState,
    directory::HEADLESS,
    proxy::{ProxyId, SidecarFiles},
    reads::ConfigDependencies,
    world::ZoneSnapshot,
};
use ursa_zone_xds::ProxyConfigGenerator;

use crate::{
    ads::TestAdsServer,
    envoy::{RunningEnvoy, binary},
    support::{DemoAddresses, MESH, ZoneFixture, east, labels as label_map, spiffe_id},
};

mod permitted;
mod pods;

const OUTBOUND: &str = "self_transparentproxy_passthrough_outbound_ipv4";

fn zone(workdir: &str) -> ZoneFixture {
    let mut zone = east(&DemoAddresses::default());
    zone.put_raw(
        Kind::Mesh,
        "",
        MESH,
        label_map([("ursa.io/destinations", "on-demand")]),
        json!({}),
        None,
    );
    let proxying = json!({"redirectPortOutbound": 15001, "ipFamilyMode": "IPv4"});
    zone.put_dataplane("web-1", "web", json!({"address": "10.244.0.2", "transparentProxying": proxying}));
    zone.issue("web-1", "web");
    let files = SidecarFiles {
        workdir: workdir.into(),
        ..SidecarFiles::default()
    };
    zone.connect("web-1", files);
    zone
}

/// Stores the MeshService of a Kubernetes Service, or of a Pod behind a headless one.
fn put_service(zone: &mut ZoneFixture, name: &str, address: &str, is_pod: bool) {
    put_service_at(zone, name, (address, 80), is_pod);
}

fn put_service_at(zone: &mut ZoneFixture, name: &str, (address, port): (&str, u16), is_pod: bool) {
    let labels = label_map([
        (labels::DISPLAY_NAME, name),
        (labels::ORIGIN, "zone"),
        (labels::ZONE, "east"),
        (labels::MANAGED_BY, labels::K8S_CONTROLLER),
        (HEADLESS, if is_pod { "true" } else { "false" }),
    ]);
    let spec = json!({"ports": [{"port": port, "name": "http", "appProtocol": "http"}], "selector": {}});
    zone.put_raw(
        Kind::MeshService,
        MESH,
        name,
        labels,
        spec,
        Some(json!({"vips": [{"ip": address}]})),
    );
}

fn build(world: &ZoneSnapshot, asked: &[&str]) -> (ProxySnapshot, ConfigDependencies) {
    let asked = asked.iter().map(|address| address.parse().unwrap());
    let demand = OnDemandDiscoveryState {
        asked: asked.clone().collect(),
        released: asked.collect(),
        ..OnDemandDiscoveryState::default()
    };
    let proxy = ProxyId::new(MESH, "web-1");
    ProxyConfigEncoder::default().generate(world, &proxy, Some(&demand), None).unwrap()
}

fn services(snapshot: &ProxySnapshot) -> Vec<String> {
    let listeners = snapshot.of(XdsType::Listener).keys().filter_map(|name| name.parse::<Kri>().ok());
    listeners.map(|kri| kri.name).collect()
}

/// Returns the address ranges whose connections wait for the control plane, and the ranges that are excluded.
fn waiting(snapshot: &ProxySnapshot) -> [Vec<String>; 2] {
    let listener = redact_keys(XdsType::Listener, &snapshot.of(XdsType::Listener)[OUTBOUND]).unwrap();
    let condition = &listener["filterChainMatcher"]["matcherList"]["matchers"][0]["predicate"];
    let both = &condition["andMatcher"]["predicate"];
    let within = if both.is_null() { condition } else { &both[0] };
    [within, &both[1]["notMatcher"]].map(|condition: &Value| {
        let ranges = condition["singlePredicate"]["customMatch"]["typedConfig"]["cidrRanges"].as_array();
        let text = |range: &Value| format!("{}/{}", range["addressPrefix"].as_str().unwrap(), range["prefixLen"]);
        ranges
            .into_iter()
            .flatten()
            .map(text)
            .filter(|range| !range.starts_with("24"))
            .collect()
    })
}

#[test]
fn only_mesh_addresses_are_on_demand_and_many_become_ranges() {
    let mut zone = zone("/run/web");
    put_service(&mut zone, "cart", "10.96.3.7", false);
    put_service(&mut zone, "db-0", "10.244.1.5", true);
    put_service(&mut zone, "web-1", "10.244.0.2", true);
    let (snapshot, _) = build(&zone.world(), &[]);
    assert_eq!(
        waiting(&snapshot),
        [vec!["10.96.3.7/32", "10.244.0.2/32", "10.244.1.5/32"], vec!["10.244.0.2/32"]]
    );
    assert!(services(&snapshot).is_empty());

    for number in 0..300 {
        put_service(
            &mut zone,
            &format!("s{number}"),
            &Ipv4Addr::from_bits(0x0a60_0100 + number).to_string(),
            false,
        );
    }
    let (snapshot, _) = build(&zone.world(), &["10.96.3.7", "10.244.1.5", "10.96.0.1"]);
    let [ranges, excepted] = waiting(&snapshot);
    assert_eq!(ranges, ["10.96.0.0/22", "10.244.0.2/32", "10.244.1.5/32"]);
    assert_eq!(excepted, ["10.96.0.1/32", "10.244.0.2/32"]);
    assert_eq!(services(&snapshot), ["cart", "db-0"]);
    assert_eq!(Vec::from_iter(&snapshot.chosen.unwrap().pods), [&IpAddr::from([10, 244, 1, 5])]);
}

#[test]
fn pod_address_serves_all_its_headless_services() {
    let mut zone = zone("/run/web");
    for (name, port) in [("a", 80), ("b", 9090), ("c", 80)] {
        put_service_at(&mut zone, name, ("10.244.1.5", port), true);
    }
    let called = |zone: &mut ZoneFixture| {
        let (snapshot, _) = build(&zone.world(), &["10.244.1.5"]);
        assert_eq!(snapshot.warnings, Vec::<String>::new());
        services(&snapshot)
    };
    assert_eq!(called(&mut zone), ["a", "b"]);
    // The clock of this zone counts one millisecond for each write.
    (0..1000).for_each(|_| put_service_at(&mut zone, "c", ("10.244.1.5", 80), true));
    put_service_at(&mut zone, "a-newer", ("10.244.1.5", 9090), true);
    assert_eq!(called(&mut zone), ["a", "b"], "a new Service must not replace a listener");
    zone.delete(Kind::MeshService, "a-newer");
    zone.delete(Kind::MeshService, "a");
    assert_eq!(called(&mut zone), ["b", "c"]);
    put_service_at(&mut zone, "b", ("10.244.1.6", 9090), true);
    assert_eq!(called(&mut zone), ["c"], "b has moved");
}

#[test]
fn in_a_closed_mesh_a_sidecar_calls_only_what_it_lists() {
    let mut zone = zone("/run/web");
    put_service(&mut zone, "cart", "10.96.3.7", false);
    let reaches = |world: &ZoneSnapshot| {
        let (snapshot, _) = build(world, &["10.96.3.7"]);
        let mut filters = snapshot.of(XdsType::Filter).values();
        let passes = filters.any(|filter| redact_keys(XdsType::Filter, filter).unwrap()["typedConfig"]["cluster"] == OUTBOUND);
        (services(&snapshot).join(" "), passes)
    };
    let open = zone.world();
    assert_eq!(reaches(&open), ("cart".into(), true));
    let labels = label_map([("ursa.io/destinations", "on-demand"), ("ursa.io/outbound", "closed")]);
    zone.put_raw(Kind::Mesh, "", MESH, labels, json!({}), None);
    let closed = zone.next_world(&open);
    assert!(build(&open, &[]).1.is_affected_by(&closed.changes[MESH]));
    assert_eq!(reaches(&closed), (String::new(), false));
    let listed = json!({"refs": [{"kind": "MeshService", "name": "cart"}]});
    let proxying = json!({"redirectPortOutbound": 15001, "ipFamilyMode": "IPv4", "reachableBackends": listed});
    zone.put_dataplane("web-1", "web", json!({"address": "10.244.0.2", "transparentProxying": proxying}));
    assert_eq!(reaches(&zone.world()), ("cart".into(), false));
}

#[test]
fn change_rebuilds_only_sidecars_that_hold_the_changed_service() {
    let mut zone = zone("/run/web");
    for number in 0..300 {
        put_service(
            &mut zone,
            &format!("s{number}"),
            &Ipv4Addr::from_bits(0x0a60_0100 + 2 * number).to_string(),
            false,
        );
    }
    let (first, asked) = (zone.world(), ["10.96.1.0", "10.96.1.1"]);
    let (before, reads) = build(&first, &asked);
    let concerns = |change: &dyn Fn(&mut ZoneFixture)| {
        let mut zone = zone.clone();
        change(&mut zone);
        let second = zone.next_world(&first);
        let versions = |snapshot: &ProxySnapshot| {
            let resources = snapshot.resources.values().flat_map(|resources| resources.values());
            (
                Vec::from_iter(resources.map(|resource| resource.version.clone())),
                snapshot.names.clone(),
            )
        };
        let is_concerned = second.changes.get(MESH).is_some_and(|changes| reads.is_affected_by(changes));
        assert_eq!(is_concerned, versions(&before) != versions(&build(&second, &asked).0));
        is_concerned
    };
    let permit = |zone: &mut ZoneFixture, caller: &str| {
        let allow = json!([{"spiffeID": {"type": "Exact", "value": spiffe_id("east", caller)}}]);
        let target = json!({"kind": "Dataplane", "labels": {labels::WORKLOAD: "s9"}});
        zone.put_policy(
            Kind::MeshTrafficPermission,
            "s9",
            json!({"targetRef": target, "rules": [{"default": {"allow": allow}}]}),
        );
    };
    assert!(!concerns(&|zone| put_service(zone, "new", "10.96.1.3", false)));
    assert!(!concerns(&|zone| zone.delete(Kind::MeshService, "s7")));
    assert!(!concerns(&|zone| permit(zone, "other")));
    assert!(!concerns(&|zone| remember(zone, "other", "s9", 100)));
    assert!(
        concerns(&|zone| put_service(zone, "new", "10.96.1.1", false)),
        "at an address that was asked for"
    );
    assert!(
        concerns(&|zone| put_service(zone, "new", "10.96.9.1", false)),
        "outside of the range"
    );
    assert!(concerns(&|zone| put_service(zone, "db-0", "10.244.1.5", true)));
    assert!(concerns(&|zone| zone.delete(Kind::MeshService, "s0")));
    assert!(concerns(&|zone| permit(zone, "web")));
    assert!(concerns(&|zone| remember(zone, "web", "s9", 100)));
}

fn remember(zone: &mut ZoneFixture, workload: &str, service: &str, day: u64) {
    let calls = CalledDestinations {
        workload: WorkloadId {
            mesh: MESH.into(),
            name: workload.into(),
            ..WorkloadId::default()
        },
        services: [(format!("kri_msvc_{MESH}_east__{service}_").parse().unwrap(), day)].into(),
        ..CalledDestinations::default()
    };
    store(called::ops(&zone.world(), &[calls], day, false), zone);
}

fn store(ops: Vec<WriteOp>, zone: &mut ZoneFixture) {
    ops.into_iter().for_each(|op| zone.apply(op));
}

#[test]
fn unreadable_record_of_calls_stays_until_it_has_expired() {
    let (mut zone, name) = (zone("/run/web"), "ursa-called-9d7c4d446fc58294");
    let stored = |zone: &ZoneFixture| ursa_state::records::get(zone.view(), name).cloned();
    remember(&mut zone, "web", "cart", 100);
    let text = r#"{"services":{"kri_msvc_default_east__cart_":100},"workload":{"mesh":"default","name":"web","namespace":""}}"#;
    assert_eq!(stored(&zone).unwrap().spec, json!({"config": text}));

    zone.put_raw(Kind::Config, "", name, label_map([]), json!({"config": "{"}), None);
    let today = ursa_zone_world::called::day(stored(&zone).unwrap().modified);
    remember(&mut zone, "web", "stock", today);
    remember(&mut zone, "other", "stock", today + 10);
    for (days, spec) in [(30, Some(json!({"config": "{"}))), (31, None)] {
        store(called::ops(&zone.world(), &[], today + days, true), &mut zone);
        assert_eq!(stored(&zone).map(|record| record.spec.to_value()), spec);
        assert_eq!(zone.world().memory.iter().count(), 1, "the other workload's calls are remembered");
    }
}

#[test]
fn service_is_forgotten_thirty_days_after_its_last_call() {
    let mut zone = zone("/run/web");
    put_service(&mut zone, "cart", "10.96.3.7", false);
    put_service(&mut zone, "stock", "10.96.3.8", false);
    remember(&mut zone, "web", "cart", 100);
    remember(&mut zone, "web", "stock", 100);
    remember(&mut zone, "web", "cart", 110);
    for (day, expected) in [(130, &["cart", "stock"][..]), (131, &["cart"]), (141, &[])] {
        store(called::ops(&zone.world(), &[], day, true), &mut zone);
        assert_eq!(services(&build(&zone.world(), &[]).0), expected, "day {day}");
    }
    assert_eq!(zone.view().list(Kind::Config).count(), 0);
}

#[test]
fn sidecar_with_a_patch_or_a_list_gets_all_that_it_may_call() {
    let mut patched = zone("/run/web");
    let remove = json!([{"cluster": {"operation": "Remove", "match": {"name": "nothing"}}}]);
    patched.put_policy(Kind::MeshProxyPatch, "patch", json!({"default": {"appendModifications": remove}}));
    let mut listed = zone("/run/web");
    let proxying = json!({"redirectPortOutbound": 15001, "reachableBackends": {"refs": [{"kind": "MeshService", "name": "backend"}]}});
    listed.put_dataplane("web-1", "web", json!({"address": "10.244.0.2", "transparentProxying": proxying}));
    for mut zone in [patched, listed] {
        let (snapshot, _) = build(&zone.world(), &[]);
        assert_eq!((services(&snapshot).len(), snapshot.chosen), (2, None));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn envoy_accepts_the_on_demand_chain_with_each_passthrough_mode() {
    let Some(binary) = binary() else { return };
    let (dir, ads) = (tempfile::tempdir().unwrap(), TestAdsServer::start().await);
    let mut zone = zone(dir.path().to_str().unwrap());
    put_service(&mut zone, "cart", "10.96.3.7", false);
    let matched = json!([{"type": "Domain", "value": "example.com", "port": 443, "protocol": "tls"}]);
    for conf in [
        json!({"passthroughMode": "All"}),
        json!({"passthroughMode": "None"}),
        json!({"passthroughMode": "Matched", "appendMatch": matched}),
    ] {
        zone.put_policy(Kind::MeshPassthrough, "out", json!({"default": conf}));
        let node = format!("default.{}", conf["passthroughMode"].as_str().unwrap());
        ads.serve(&node, build(&zone.world(), &["10.96.3.7", "241.0.1.1"]).0);
        let envoy = RunningEnvoy::start(&binary, &node, &ads);
        assert_eq!(ads.settled(&node).await, Vec::<String>::new());
        assert_eq!(envoy.complaints().await, Vec::<String>::new());
    }
}
