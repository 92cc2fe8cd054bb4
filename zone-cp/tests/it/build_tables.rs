//! Tests which ports an ingress keeps in tables, and what a changed instance sends. `chaos-tests/tests/it/streams/large_zone.rs` tests real calls.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use serde_json::json;
use ursa_model::Kind;
use ursa_proto::discovery::DeltaDiscoveryRequest;
use ursa_zone_envoy::ProxyConfigEncoder;
use ursa_zone_world::{
    demand::{DedicatedIngressPorts, OnDemandDiscoveryState},
    proxy::{ProxyId, SidecarFiles},
    world::ZoneSnapshot,
};
use ursa_zone_xds::{
    ProxyConfigGenerator,
    machine::{AdsAction, AdsEvent, AdsStateMachine},
    snapshot::{ProxySnapshot, XdsName, XdsType},
};

use crate::support::{MESH, ZoneFixture, spiffe_id};

fn kri(service: usize) -> String {
    format!("kri_msvc_default_east__svc-{service}_http")
}

fn put_instance(zone: &mut ZoneFixture, service: usize, number: usize) {
    let inbound = json!([{"port": 80, "servicePort": 8080, "name": "http", "protocol": "http"}]);
    let networking = json!({"address": format!("10.1.{service}.{number}"), "inbound": inbound});
    zone.put_dataplane(&format!("svc-{service}-{number}"), &format!("svc-{service}"), networking);
}

fn zone(services: usize) -> ZoneFixture {
    let mut zone = ZoneFixture::new("east");
    let listener = json!({"type": "ZoneIngress", "address": "10.0.0.1", "port": 10001, "name": "ingress"});
    zone.put_dataplane("ingress", "zone-ingress", json!({"address": "10.0.0.1", "listeners": [listener]}));
    zone.connect("ingress", SidecarFiles::default());
    for service in 0..services {
        let (name, ports) = (
            format!("svc-{service}"),
            json!([{"name": "http", "port": 80, "targetPort": 80, "appProtocol": "http"}]),
        );
        zone.put_service(&name, "east", ports, &[spiffe_id("east", &name)], true);
        put_instance(&mut zone, service, 1);
    }
    zone
}

fn build(world: &ZoneSnapshot, ingress: Option<DedicatedIngressPorts>) -> ProxySnapshot {
    let demand = OnDemandDiscoveryState {
        has_all: true,
        ingress,
        ..OnDemandDiscoveryState::default()
    };
    ProxyConfigEncoder::default()
        .generate(world, &ProxyId::new(MESH, "ingress"), Some(&demand), None)
        .unwrap()
        .0
}

fn called(services: usize) -> Option<DedicatedIngressPorts> {
    let ports = || (0..services).map(kri).collect();
    Some(DedicatedIngressPorts {
        clusters: ports(),
        chains: ports(),
        has_tables: false,
    })
}

fn versions(snapshot: &ProxySnapshot) -> BTreeMap<(XdsType, XdsName), Arc<str>> {
    let of = |kind| {
        snapshot
            .of(kind)
            .values()
            .map(move |one| ((kind, one.name.clone()), one.version.clone()))
    };
    XdsType::ALL.into_iter().flat_map(of).collect()
}

#[test]
fn large_zone_ingress_omits_clusters_only_for_uncalled_ports_without_policies() {
    let small = zone(100).world();
    assert_eq!(versions(&build(&small, called(0))), versions(&build(&small, None)));
    let mut zone = zone(101);
    let ports = build(&zone.world(), called(1)).ingress.unwrap();
    assert_eq!(Vec::from_iter(&ports.own.clusters), [&kri(0)]);
    let cluster = |sni| ports.find(sni).map(|(_, cluster)| cluster);
    assert_eq!(
        cluster("sni.msvc.default.east.svc-7.80"),
        Some(kri(7)),
        "Kuma names a port by its number"
    );
    assert_eq!(cluster("abc.sni.msvc.default.east.svc-7.http"), Some(kri(7) + "_lanes"));
    assert_eq!(cluster("sni.msvc.default.east.svc-7.81"), None);
    assert!(
        build(&small, Some(ports.own.clone())).ingress.unwrap().own.has_tables,
        "they stay when the zone shrinks"
    );

    let mut with_policy = |kind, spec| {
        zone.put_policy(kind, "one", spec);
        Vec::from_iter(build(&zone.world(), called(0)).ingress.unwrap().own.chains.clone())
    };
    let matches = json!([{"sni": {"type": "Exact", "value": "sni.msvc.default.east.svc-7.http"}}]);
    assert_eq!(
        with_policy(
            Kind::MeshTimeout,
            json!({"rules": [{"matches": matches, "default": {"idleTimeout": "5s"}}]})
        ),
        [kri(7)]
    );
    let patch = json!([{"cluster": {"operation": "Patch", "value": "connectTimeout: 1s"}}]);
    assert_eq!(
        with_policy(Kind::MeshProxyPatch, json!({"default": {"appendModifications": patch}})).len(),
        101
    );
}

/// Accepts every response that follows from an event. Returns the number of resources in them.
fn accept_all(machine: &mut AdsStateMachine, event: AdsEvent) -> usize {
    let (mut events, mut count) = (VecDeque::from([event]), 0);
    while let Some(event) = events.pop_front() {
        for action in machine.handle(event) {
            let AdsAction::Send { kind, response, .. } = action else { continue };
            count += response.sent.iter().count();
            events.push_back(AdsEvent::Request(DeltaDiscoveryRequest {
                type_url: kind.type_url().into(),
                response_nonce: response.head.nonce,
                ..DeltaDiscoveryRequest::default()
            }));
        }
    }
    count
}

#[test]
fn new_instance_sends_its_table_and_the_endpoints_of_a_called_port() {
    let (mut zone, mut machine) = (zone(101), AdsStateMachine::new());
    let mut world = zone.world();
    let mut snapshot = Arc::new(build(&world, called(70)));
    accept_all(&mut machine, AdsEvent::Snapshot(snapshot.clone()));
    for kind in XdsType::ALL {
        let request = DeltaDiscoveryRequest {
            type_url: kind.type_url().into(),
            resource_names_subscribe: snapshot
                .of(kind)
                .keys()
                .filter(|_| !kind.is_wildcard())
                .map(ToString::to_string)
                .collect(),
            ..DeltaDiscoveryRequest::default()
        };
        accept_all(&mut machine, AdsEvent::Request(request));
    }
    for service in 0..101 {
        put_instance(&mut zone, service, 2);
        world = zone.next_world(&world);
        snapshot = Arc::new(snapshot.with_endpoints_of(&world, world.mesh(MESH).unwrap()).unwrap());
        let sent = accept_all(&mut machine, AdsEvent::Snapshot(snapshot.clone()));
        assert_eq!(
            (sent, machine.runs_all()),
            (if service < 70 { 3 } else { 1 }, true),
            "service {service}"
        );
    }
    let (whole, changes) = (build(&world, called(70)), machine.changes());
    assert_eq!(versions(&snapshot), versions(&whole));
    assert_eq!(
        (accept_all(&mut machine, AdsEvent::Snapshot(whole.into())), machine.changes()),
        (0, changes)
    );

    put_instance(&mut zone, 0, 3);
    let actions = machine.handle(AdsEvent::Snapshot(build(&zone.next_world(&world), called(70)).into()));
    let sends_table = actions
        .iter()
        .any(|action| matches!(action, AdsAction::Send { kind: XdsType::Filter, .. }));
    assert!(
        sends_table && machine.awaits_only_endpoints(),
        "a table does not wait for endpoints, which may never pause"
    );
}
