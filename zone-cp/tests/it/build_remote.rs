//! Tests the endpoints and clusters that a sidecar gets for other zones, without Envoy. `chaos-tests/tests/it/clouds` tests real calls.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde_json::json;
use ursa_model::{Kind, Labels, hash::hashed, instances, labels, service_labels::MultiZoneServiceKey};
use ursa_zone_envoy::plan::ProxyConfigPlan;

use crate::{
    demo::{BACKEND_EAST, BACKEND_WEST},
    support::{DemoAddresses, MESH, ZoneFixture, east, labels as label_map, spiffe_id},
};

const ALL_ZONES: &str = "kri_mzsvc_default___backend_http";

/// Adds labels to a stored resource.
pub fn add_labels(zone: &mut ZoneFixture, kind: Kind, name: &str, more: Labels) {
    let stored = zone
        .view()
        .iter()
        .find(|resource| resource.key.kind() == kind && resource.name() == name);
    let stored = stored.unwrap().clone();
    let all = stored.labels.clone().into_iter().chain(more).collect();
    zone.put_raw(kind, MESH, name, all, stored.spec.to_value(), stored.status_value());
}

/// Stores the backend of another zone with these instance ids, and ingresses at these addresses.
fn put_zone(zone: &mut ZoneFixture, name: &str, ids: Option<&str>, ingresses: &[&str]) {
    let ports = json!([{"name": "http", "port": 8080, "appProtocol": "http"}]);
    zone.put_service("backend", name, ports, &[spiffe_id(name, "backend")], true);
    if let Some(ids) = ids {
        add_labels(
            zone,
            Kind::MeshService,
            &hashed(MESH, "backend", &[name]),
            label_map([("ursa.io/instances", ids)]),
        );
    }
    for address in ingresses {
        let labels = label_map([(labels::ORIGIN, "global"), (labels::ZONE, name)]);
        zone.put(
            Kind::MeshZoneAddress,
            &format!("at-{address}"),
            labels,
            json!({"address": address, "port": 10001}),
        );
    }
}

/// Sums the weights of a cluster's endpoints in other zones, by zone and instance.
fn weights(plan: &ProxyConfigPlan, cluster: &str) -> BTreeMap<String, u32> {
    let mut sums = BTreeMap::new();
    for host in plan.endpoints[cluster].groups.iter().flat_map(|group| &group.endpoints) {
        let instance = host.lane.as_deref().and_then(|lane| lane.split('.').next()).unwrap_or("any");
        *sums.entry(format!("{} {instance}", host.tags[labels::ZONE])).or_default() += host.weight;
    }
    sums.retain(|name, _| !name.starts_with("east"));
    sums
}

#[test]
fn every_instance_gets_the_same_share_whatever_the_number_of_ingresses() {
    let mut zone = east(&DemoAddresses::default());
    put_zone(&mut zone, "west", Some("aaabbbccc"), &[]);
    put_zone(&mut zone, "north", Some("aaaddd"), &["127.0.3.1", "127.0.3.2"]);
    // Like a Kuma zone, this one lists no instances.
    put_zone(&mut zone, "south", None, &["127.0.4.1", "127.0.4.2", "127.0.4.3"]);
    let selector = json!({"meshService": {"matchLabels": {labels::DISPLAY_NAME: "backend"}}});
    let service = json!({"selector": selector, "ports": [{"name": "http", "port": 8080, "appProtocol": "http"}]});
    zone.put_policy(Kind::MeshMultiZoneService, "backend", service);
    let outbound = json!([{"port": 20002, "backendRef": {"kind": "MeshMultiZoneService", "name": "backend", "port": 8080}}]);
    zone.put_dataplane("frontend-1", "frontend", json!({"address": "127.0.1.10", "outbound": outbound}));

    let instances = ["north aaa", "north ddd", "south any", "west aaa", "west bbb", "west ccc"];
    assert_eq!(
        weights(&zone.plan("frontend-1"), ALL_ZONES),
        instances.map(|name| (name.to_owned(), 6)).into()
    );

    let count = label_map([(instances::COUNT, "1000")]);
    add_labels(&mut zone, Kind::MeshService, &hashed(MESH, "backend", &["north"]), count);
    let sums = weights(&zone.plan("frontend-1"), ALL_ZONES);
    let north = sums.iter().filter(|(name, _)| name.starts_with("north"));
    assert_eq!(north.map(|(_, weight)| weight).sum::<u32>(), 1000 * sums["west aaa"]);
}

#[test]
fn instances_of_a_large_service_take_turns_unless_requests_are_hashed() {
    let mut zone = east(&DemoAddresses::default());
    let ids = Vec::from_iter((0..1000).map(|n| format!("{n:03}")));
    let mut lanes = |count: usize, balancer: &str| {
        put_zone(&mut zone, "west", None, &[]);
        let name = hashed(MESH, "backend", &["west"]);
        add_labels(&mut zone, Kind::MeshService, &name, instances::to_labels(&ids[..count]).collect());
        let to = json!({"targetRef": {"kind": "Mesh"}, "default": {"loadBalancer": {"type": balancer}}});
        zone.put_policy(Kind::MeshLoadBalancingStrategy, "balancer", json!({"to": [to]}));
        let plan = zone.plan("frontend-1");
        let hosts = &plan.endpoints[BACKEND_WEST].groups[0].endpoints;
        let names = BTreeSet::from_iter(hosts.iter().map(|host| &host.lane));
        let age = plan.clusters[BACKEND_WEST].http.as_ref().unwrap().max_connection_duration;
        (hosts.len(), names.len(), age)
    };
    assert_eq!(lanes(100, "RoundRobin"), (100, 100, None));
    assert_eq!(lanes(101, "RoundRobin"), (100, 1, Some(Duration::from_secs(30))));
    assert_eq!(lanes(1000, "LeastRequest"), (100, 1, Some(Duration::from_secs(30))));
    assert_eq!(lanes(1000, "RingHash"), (100, 100, None));
}

#[test]
fn ordinary_name_of_a_joined_service_never_fails_over_to_an_excluded_zone() {
    let mut zone = east(&DemoAddresses::default());
    put_zone(&mut zone, "west", None, &[]);
    put_zone(&mut zone, "lab", None, &["127.0.3.1"]);
    let group = MultiZoneServiceKey {
        name: "backend",
        namespace: "default",
    };
    for name in [
        "backend".to_owned(),
        hashed(MESH, "backend", &["west"]),
        hashed(MESH, "backend", &["lab"]),
    ] {
        add_labels(&mut zone, Kind::MeshService, &name, group.selector());
    }
    let generated = label_map([
        (labels::MANAGED_BY, labels::MULTI_ZONE_GENERATOR),
        (labels::MULTI_ZONE_SERVICE, group.name),
        (labels::MULTI_ZONE_NAMESPACE, group.namespace),
    ]);
    let ports = json!([{"name": "web", "port": 8080, "appProtocol": "http"}]);
    let service = json!({"selector": {"meshService": {"matchLabels": group.selector()}}, "ports": ports});
    zone.put(Kind::MeshMultiZoneService, &group.resource_name(), generated, service);
    let own = json!({"kind": "MeshService", "labels": {labels::DISPLAY_NAME: "backend", labels::ZONE: "east"}, "port": 8080});
    let networking = json!({"address": "127.0.1.10", "outbound": [{"port": 20002, "backendRef": own}]});
    zone.put_dataplane("frontend-1", "frontend", networking);
    let others = |zone: &mut ZoneFixture| Vec::from_iter(weights(&zone.plan("frontend-1"), BACKEND_EAST).into_keys());
    assert_eq!(others(&mut zone), ["lab any", "west any"]);

    let target = json!({"kind": "MeshMultiZoneService", "labels": {labels::MULTI_ZONE_SERVICE: "backend"}});
    let conf = json!({"localityAwareness": {"crossZone": {"failover": [{"to": {"type": "AnyExcept", "zones": ["lab"]}}]}}});
    zone.put_policy(
        Kind::MeshLoadBalancingStrategy,
        "no-lab",
        json!({"to": [{"targetRef": target, "default": conf}]}),
    );
    assert_eq!(others(&mut zone), ["west any"]);
}

#[test]
fn list_of_instances_that_cannot_be_read_leaves_the_zone_callable() {
    for ids in ["aaab", "AAABBB", "a.abbb"] {
        let mut zone = east(&DemoAddresses::default());
        put_zone(&mut zone, "west", Some(ids), &[]);
        assert_eq!(
            weights(&zone.plan("frontend-1"), BACKEND_WEST),
            [("west any".to_owned(), 1)].into(),
            "{ids}"
        );
    }
}

#[test]
fn kubernetes_egress_is_verified_by_its_pods_spiffe_id() {
    let mut zone = east(&DemoAddresses::default());
    // The MeshIdentity sets no `spiffeID`, so the path of a Pod's SPIFFE ID consists of its namespace and ServiceAccount.
    let bundled = json!({"insecureAllowSelfSigned": true, "autogenerate": {"enabled": true}});
    let identity = json!({"selector": {"dataplane": {"matchLabels": {}}}, "provider": {"type": "Bundled", "bundled": bundled}});
    zone.put_policy(Kind::MeshIdentity, "identity", identity);
    let service = json!({"match": {"port": 443, "protocol": "tcp"}, "endpoints": [{"address": "192.0.2.1", "port": 443}]});
    zone.put_pinned("bank", "west", service);
    zone.put_zone_address_with_egress("west", "127.0.2.2", 10001);
    let pod = label_map([
        ("ursa.io/egress-namespace", "ursa-zone"),
        ("ursa.io/egress-service-account", "ingress"),
    ]);
    add_labels(&mut zone, Kind::MeshZoneAddress, &hashed(MESH, "zone-ingress", &["west"]), pod);
    let outbound = json!([{"port": 20002, "backendRef": {"kind": "MeshExternalService", "name": "bank"}}]);
    zone.put_dataplane("frontend-1", "frontend", json!({"address": "127.0.1.10", "outbound": outbound}));

    let plan = zone.plan("frontend-1");
    let expected = &plan.clusters["kri_extsvc_default___bank_443"].tls.as_ref().unwrap().sans;
    assert_eq!(expected, &["spiffe://default.west.mesh.local/ns/ursa-zone/sa/ingress"]);
}
