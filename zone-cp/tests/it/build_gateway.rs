//! Tests a gateway's configuration without Envoy: which proxies get its keys, and which route takes a request.

use std::{path::Path, sync::Arc};

use serde_json::json;
use ursa_model::Kind;
use ursa_zone_envoy::{ProxyConfigEncoder, ProxyConfigPlan, build_tracked, plan::cluster::ClusterDiscovery, snapshot::XdsType};
use ursa_zone_world::proxy::ProxyId;

use crate::{
    demo::{changed, demo},
    gateway::{https, rule, to, to_backend},
    https::PublicCa,
    support::{MESH, ZoneFixture, spiffe_id},
};

const CERTIFICATE: &str = "system_gateway_certificate_shop";

fn zone(ca: &PublicCa) -> ZoneFixture {
    let (mut zone, _) = demo();
    zone.put_gateway_proxy("edge-1", "10.0.0.9");
    zone.put_secret("shop", &ca.issue(&["shop.test"]));
    zone.put_gateway(json!({"listeners": [https("shop", 443, "shop.test"), {"name": "http", "port": 80, "protocol": "HTTP"}]}));
    zone.connect_bound("edge-1", Some("edge"), Path::new("/ca"));
    zone
}

#[test]
fn only_a_proxy_with_a_token_for_the_workload_gets_a_private_key() {
    let mut zone = zone(&PublicCa::new());
    assert!(zone.plan("edge-1").secrets.contains_key(CERTIFICATE));
    for workload in [None, Some("other")] {
        zone.connect_bound("edge-1", workload, Path::new("/ca"));
        let plan = zone.plan("edge-1");
        assert!(!plan.secrets.contains_key(CERTIFICATE));
        assert_eq!(plan.listeners.keys().collect::<Vec<_>>(), ["self_gateway_dp_80"]);
        assert!(plan.warnings[0].contains("--workload edge"), "{:?}", plan.warnings);
    }
}

#[test]
fn new_certificate_wakes_the_gateway_alone_and_changes_only_its_secret() {
    let (ca, encoder) = (PublicCa::new(), ProxyConfigEncoder::default());
    let mut zone = zone(&ca);
    let before = zone.world();
    zone.put_secret("shop", &ca.issue(&["shop.test"]));
    let after = before.next(zone.view(), before.inputs.clone(), Arc::clone(&before.svids), &mut Vec::new());
    let built = |world, proxy| build_tracked(world, &ProxyId::new(MESH, proxy), &encoder).unwrap();
    let is_woken = |proxy| built(&before, proxy).1.is_affected_by(&after.changes[MESH]);
    assert!(is_woken("edge-1") && !is_woken("frontend-1"));
    assert_eq!(
        changed(&built(&before, "edge-1").0, &built(&after, "edge-1").0),
        [(XdsType::Secret, CERTIFICATE.to_owned())]
    );
}

/// Returns the names of the policies whose routes are tried for a host, in order.
fn tried(plan: &ProxyConfigPlan, host: &str) -> Vec<String> {
    let host = plan.routes["self_gateway_dp_80"]
        .hosts
        .iter()
        .find(|known| known.domain == host)
        .unwrap();
    let mut names: Vec<String> = host
        .routes
        .iter()
        .filter_map(|route| Some(route.name.split('_').nth(5)?.to_owned()))
        .collect();
    names.dedup();
    names
}

#[test]
fn more_specific_host_name_counts_then_the_longer_path_then_the_policy() {
    let mut zone = zone(&PublicCa::new());
    let listener = |name, hostname| json!({"name": name, "port": 80, "protocol": "HTTP", "hostname": hostname});
    zone.put_gateway(json!({"listeners": [listener("http", None), listener("own", Some("own.shop.test"))]}));
    for (name, hostnames, prefix) in [
        ("any", &[][..], "/a/b/c"),
        ("wide", &["*.test", "*.shop.test", "own.shop.test"], "/a/b"),
        ("second", &["www.shop.test"], "/"),
        ("first", &["www.shop.test"], "/"),
        ("longer", &["www.shop.test"], "/a"),
    ] {
        zone.put_policy(
            Kind::MeshHTTPRoute,
            name,
            json!({"to": [to("http", hostnames, json!([rule(prefix, to_backend())]))]}),
        );
    }
    let plan = zone.plan("edge-1");
    assert_eq!(tried(&plan, "www.shop.test"), ["longer", "first", "second", "wide", "any"]);
    assert_eq!(tried(&plan, "*"), ["any"]);
    assert_eq!(tried(&plan, "own.shop.test"), Vec::<String>::new(), "its listener has no routes");
}

#[test]
fn ten_times_the_hosts_give_ten_times_the_routes() {
    let routes = |hosts: usize| {
        let mut zone = zone(&PublicCa::new());
        let items: Vec<_> = (0..hosts)
            .map(|n| to("http", &[&format!("h{n}.test")], json!([rule("/", to_backend())])))
            .collect();
        zone.put_policy(Kind::MeshHTTPRoute, "many", json!({"to": items}));
        zone.plan("edge-1").routes["self_gateway_dp_80"]
            .hosts
            .iter()
            .map(|host| host.routes.len())
            .sum::<usize>()
    };
    assert_eq!((routes(100), routes(1000)), (302, 3002));
}

#[test]
fn backend_uses_mtls_only_for_endpoints_with_a_sidecar() {
    let (mut zone, encoder) = (zone(&PublicCa::new()), ProxyConfigEncoder::default());
    let endpoints = json!([{"address": "10.0.0.20", "port": 80, "dataplane": "db-0"}, {"address": "10.0.0.21", "port": 80}]);
    let listeners = json!([{"name": "http", "port": 80, "protocol": "HTTP"}]);
    zone.put_gateway(json!({"listeners": listeners, "backends": [{"name": "db", "endpoints": endpoints}]}));
    let rules = json!([rule("/", json!({"backendRefs": [{"kind": "GatewayBackend", "sectionName": "db"}]}))]);
    zone.put_policy(Kind::MeshHTTPRoute, "db", json!({"to": [to("http", &[], rules)]}));
    let called = |zone: &mut ZoneFixture| {
        let (_, cluster) = zone
            .plan("edge-1")
            .clusters
            .into_iter()
            .find(|(name, _)| name.ends_with("_db"))
            .unwrap();
        let ClusterDiscovery::Outside(servers) = cluster.members else {
            panic!("{cluster:?}")
        };
        (servers.len(), cluster.tls.map(|tls| tls.sans))
    };
    assert_eq!(called(&mut zone), (2, None));
    zone.put_dataplane("db-0", "db", json!({"address": "10.0.0.20", "inbound": [{"port": 81}]}));
    assert_eq!(called(&mut zone), (2, None), "the sidecar is not in front of that port");

    let before = zone.world();
    zone.put_dataplane("db-0", "db", json!({"address": "10.0.0.20", "inbound": [{"port": 80}]}));
    let (_, reads) = build_tracked(&before, &ProxyId::new(MESH, "edge-1"), &encoder).unwrap();
    assert!(reads.is_affected_by(&zone.next_world(&before).changes[MESH]));
    assert_eq!(called(&mut zone), (1, Some(vec![spiffe_id("east", "db")])));
}
