//! Tests how callers follow a Kubernetes Service, without Envoy: endpoints without a sidecar, Pods that are not ready, and affinity.

use envoy_types::pb::envoy::config::cluster::v3::cluster::LbPolicy;
use serde_json::{Value, json};
use ursa_model::{
    Kind,
    kind::mesh::{ADAPTIVE, LOAD_BALANCER},
    labels,
    service_labels::{CALLS_NOT_READY, NOT_READY, SESSION_AFFINITY},
};
use ursa_zone_envoy::plan::{cluster::HttpVersion, endpoint::PLAIN_TEXT};

use crate::{
    build_remote::add_labels,
    build_sick::{ALL_ZONES, WELL, cluster, zone},
    demo::BACKEND_EAST,
    support::{MESH, ZoneFixture, labels as label_map},
};

/// Makes `backend` the MeshService of a Kubernetes Service, which calls these addresses in plain text.
fn set_plain(zone: &mut ZoneFixture, addresses: &[&str]) {
    zone.world();
    let stored = zone.view().list(Kind::MeshService).find(|service| service.name() == "backend");
    let stored = stored.unwrap().clone();
    let (mut labels, mut status) = (stored.labels.clone(), stored.status_value().unwrap());
    labels.insert(labels::MANAGED_BY.into(), labels::K8S_CONTROLLER.into());
    let called = addresses.iter().map(|ip| json!({"ip": ip, "ports": {"8080": 9000}}));
    status["withoutSidecar"] = json!({"called": Value::from_iter(called)});
    zone.put_raw(Kind::MeshService, MESH, "backend", labels, stored.spec.to_value(), Some(status));
}

/// Returns the hosts of zone east in a proxy's clusters, each with whether it is called in plain text.
fn hosts(zone: &mut ZoneFixture, proxy: &str, is_wanted: impl Fn(&str) -> bool) -> Vec<(String, bool)> {
    let plan = zone.plan(proxy);
    let groups = plan
        .endpoints
        .iter()
        .filter(|(name, _)| is_wanted(name))
        .flat_map(|(_, all)| &all.groups);
    let hosts = groups.filter(|group| group.zone == "east").flat_map(|group| &group.endpoints);
    hosts
        .map(|host| (host.socket.to_string(), host.tags.contains_key(PLAIN_TEXT.0)))
        .collect()
}

#[test]
fn only_an_endpoint_without_a_sidecar_is_called_in_plain_text() {
    let mut zone = zone([WELL, WELL]);
    set_plain(&mut zone, &[]);
    let before = cluster(&mut zone);
    assert!(before.transport_socket.is_some() && before.transport_socket_matches.is_empty());

    set_plain(&mut zone, &["10.0.0.9"]);
    let expected = [("10.0.0.1:8080", false), ("10.0.0.2:8080", false), ("10.0.0.9:9000", true)].map(|(at, plain)| (at.to_owned(), plain));
    for name in [BACKEND_EAST, ALL_ZONES] {
        assert_eq!(hosts(&mut zone, "frontend-1", |cluster| cluster == name), expected, "{name}");
        let http = zone.plan("frontend-1").clusters[name].http.clone().unwrap();
        assert_eq!((http.version, http.pings), (HttpVersion::Http1, None), "{name}");
    }
    let mixed = cluster(&mut zone);
    assert_eq!(
        (&mixed.transport_socket, mixed.transport_socket_matches.len()),
        (&before.transport_socket, 1)
    );
    // An ingress passes the caller's TLS through, which only a sidecar understands.
    let listeners = json!([{"type": "ZoneIngress", "port": 10001}]);
    zone.put_dataplane("ingress-1", "ingress", json!({"address": "10.0.0.20", "listeners": listeners}));
    let of_ingress = hosts(&mut zone, "ingress-1", |_| true);
    assert!(
        of_ingress.contains(&expected[0]) && of_ingress.iter().all(|(_, plain)| !plain),
        "{of_ingress:?}"
    );

    set_plain(&mut zone, &[]);
    assert_eq!(cluster(&mut zone), before);
}

#[test]
fn pod_that_is_not_ready_gets_calls_only_from_a_service_that_asks_for_it() {
    let listeners = zone([WELL, WELL]).plan("backend-1").listeners;
    let mut zone = zone([(NOT_READY, "true"), WELL]);
    set_plain(&mut zone, &[]);
    assert_eq!(
        hosts(&mut zone, "frontend-1", |name| name == BACKEND_EAST),
        [("10.0.0.2:8080".into(), false)]
    );
    assert_eq!(
        zone.plan("backend-1").listeners,
        listeners,
        "a changed listener would close connections"
    );
    add_labels(&mut zone, Kind::MeshService, "backend", label_map([(CALLS_NOT_READY, "true")]));
    assert_eq!(hosts(&mut zone, "frontend-1", |name| name == BACKEND_EAST).len(), 2);
}

#[test]
fn affinity_hashes_the_caller_unless_a_policy_chooses_the_algorithm() {
    let mut zone = zone([WELL, WELL]);
    set_plain(&mut zone, &[]);
    add_labels(&mut zone, Kind::MeshService, "backend", label_map([(SESSION_AFFINITY, "ClientIP")]));
    assert_eq!(cluster(&mut zone).lb_policy(), LbPolicy::RingHash);
    assert!(json!(zone.plan("frontend-1").routes[BACKEND_EAST]).to_string().contains("SourceIp"));
    let to = json!([{"targetRef": {"kind": "Mesh"}, "default": {"loadBalancer": {"type": "Random"}}}]);
    zone.put_policy(Kind::MeshLoadBalancingStrategy, "own", json!({"to": to}));
    assert_eq!(cluster(&mut zone).lb_policy(), LbPolicy::Random);
}

#[test]
fn adaptive_default_of_a_mesh_ranks_below_affinity_and_policies() {
    let mut zone = zone([WELL, WELL]);
    set_plain(&mut zone, &[]);
    let is_adaptive = |zone: &mut ZoneFixture| cluster(zone).load_balancing_policy.is_some();
    assert!(!is_adaptive(&mut zone));
    zone.put_at(Kind::Mesh, "", MESH, label_map([(LOAD_BALANCER, ADAPTIVE)]), json!({}), None);
    assert!(is_adaptive(&mut zone));

    let to = json!([{"targetRef": {"kind": "Mesh"}, "default": {"loadBalancer": {"type": "RoundRobin"}}}]);
    zone.put_policy(Kind::MeshLoadBalancingStrategy, "own", json!({"to": to}));
    assert!(!is_adaptive(&mut zone));
    zone.delete_policy(Kind::MeshLoadBalancingStrategy, "own");
    add_labels(&mut zone, Kind::MeshService, "backend", label_map([(SESSION_AFFINITY, "ClientIP")]));
    assert!(!is_adaptive(&mut zone) && cluster(&mut zone).lb_policy() == LbPolicy::RingHash);
}

#[test]
fn patched_balancer_ends_the_adaptive_one() {
    let mut zone = zone([WELL, WELL]);
    set_plain(&mut zone, &[]);
    zone.put_at(Kind::Mesh, "", MESH, label_map([(LOAD_BALANCER, ADAPTIVE)]), json!({}), None);
    for (name, lb_policy, is_adaptive) in [("other", LbPolicy::RoundRobin, true), (BACKEND_EAST, LbPolicy::Random, false)] {
        let patch = json!({"cluster": {"operation": "Patch", "match": {"name": name}, "value": "lbPolicy: RANDOM"}});
        zone.put_policy(Kind::MeshProxyPatch, "own", json!({"default": {"appendModifications": [patch]}}));
        let cluster = cluster(&mut zone);
        assert_eq!(
            (cluster.lb_policy(), cluster.load_balancing_policy.is_some()),
            (lb_policy, is_adaptive)
        );
    }
}
