//! Tests the configuration and addresses of relays and of hidden zones, which are reached only through a relay. No Envoy runs here.
//! `chaos-tests/tests/it/clouds/hidden.rs` tests real calls.

use serde_json::{Value, json};
use ursa_model::{Kind, Labels, Timestamp, labels, relay};
use ursa_state::WriteOp;
use ursa_zone_cp::{connections::ConnectedProxies, derive::derive};
use ursa_zone_envoy::plan::ProxyConfigPlan;
use ursa_zone_world::proxy::{ProxyId, SidecarFiles};

use crate::support::{MESH, ZoneFixture, labels as label_map, spiffe_id};

/// Stores a zone ingress whose sidecar process supports relay tunnels, and marks it as connected.
fn put_ingress(zone: &mut ZoneFixture, name: &str, address: &str, relay: Option<&str>) {
    let mut own = label_map([(labels::WORKLOAD, "zone-ingress"), (relay::TUNNELS, "direct")]);
    own.extend(relay.map(|relay| (relay::RELAY.to_owned(), relay.to_owned())));
    let listener = json!({"type": "ZoneIngress", "address": address, "port": 10001, "name": "ingress"});
    zone.put(
        Kind::Dataplane,
        name,
        own,
        json!({"networking": {"address": address, "listeners": [listener]}}),
    );
    zone.issue(name, "zone-ingress");
    let files = SidecarFiles {
        workdir: "/run/ursa".into(),
        ..SidecarFiles::default()
    };
    zone.connect(name, files);
}

fn zone(name: &str, relay: Option<&str>) -> ZoneFixture {
    let mut zone = ZoneFixture::new(name);
    zone.put_identity();
    zone.put_trust_of_identity();
    put_ingress(&mut zone, "ingress", "10.0.0.1", relay);
    zone
}

/// Stores the address of another zone, with the identity of its ingress.
fn put_address(zone: &mut ZoneFixture, of_zone: &str, relay: Option<&str>) {
    let mut published = label_map([(labels::ORIGIN, "global"), (labels::ZONE, of_zone)]);
    published.extend(relay.map(|relay| (relay::RELAY.to_owned(), relay.to_owned())));
    published.extend(relay::id_labels(&[spiffe_id(of_zone, "zone-ingress")]));
    let spec = json!({"address": "hub.example", "port": 443});
    zone.put(Kind::MeshZoneAddress, &format!("of-{of_zone}"), published, spec);
}

fn settings(plan: &ProxyConfigPlan) -> Value {
    plan.tunnels.as_ref().unwrap().flat_json()
}

#[test]
fn relay_has_one_chain_for_each_of_100_hidden_zones_and_none_for_their_services() {
    let mut hub = zone("hub", None);
    assert!(hub.plan("ingress").listeners.is_empty(), "without hidden zones it relays nothing");
    let names: Vec<String> = (0..100).map(|number| format!("shop-{number}")).collect();
    names.iter().for_each(|name| put_address(&mut hub, name, Some("hub")));
    put_address(&mut hub, "elsewhere", Some("other"));
    let before = hub.plan("ingress");
    let chains = &before.listeners["self_zoneingress_dp_ingress"].chains;
    assert_eq!(chains.len(), 101);
    let chain = chains.iter().find(|chain| chain.server_names == ["shop-7.tunnel"]).unwrap();
    assert_eq!(chain.tls.as_ref().unwrap().prefixes, [spiffe_id("shop-7", "zone-ingress")]);

    let ports = json!([{"name": "http", "port": 80, "appProtocol": "http"}]);
    for name in ["shop-1", "shop-2", "elsewhere"] {
        hub.put_service("web", name, ports.clone(), &[spiffe_id(name, "web")], true);
    }
    let spec = json!({"selector": {"meshService": {"matchLabels": {labels::DISPLAY_NAME: "web"}}}, "ports": ports});
    hub.put(Kind::MeshMultiZoneService, "web", Labels::new(), spec);
    put_ingress(&mut hub, "sibling", "10.0.0.2", None);
    put_ingress(&mut hub, "ingress", "10.0.0.1", None);
    let after = hub.plan("ingress");
    assert_eq!(after.listeners, before.listeners, "no connection is drained");
    let zones = json!(["shop-1", "shop-2"]);
    let shared = json!({"sni.mzsvc.default.web.http": zones, "sni.mzsvc.default.web.80": zones});
    assert_eq!(settings(&after)["sharedNames"], shared);
    assert_eq!(settings(&after)["siblings"], json!(["10.0.0.2:10001"]));

    // Only a hidden service that gets its first instance or loses its last one needs a whole build.
    let first = hub.world();
    let built = ursa_zone_envoy::build(&first, &ProxyId::new(MESH, "ingress"), &Default::default()).unwrap();
    let web = hub
        .view()
        .list(Kind::MeshService)
        .find(|service| service.zone() == Some("shop-1"))
        .unwrap()
        .clone();
    let is_enough = ["Available", "Unavailable"].map(|state| {
        let (mut spec, mut own) = (web.spec.to_value(), web.labels.clone());
        spec["state"] = json!(state);
        own.insert("ursa.io/instances".into(), "abcdef".into());
        hub.put_raw(Kind::MeshService, MESH, web.name(), own, spec, web.status_value());
        let next = hub.next_world(&first);
        built.with_endpoints_of(&next, next.mesh(MESH).unwrap()).is_some()
    });
    assert_eq!(is_enough, [true, false]);
}

/// Derives and stores the MeshZoneAddress resources. Returns the relays that the labels of this zone's addresses name.
fn published_relays(zone: &mut ZoneFixture) -> Vec<String> {
    let world = zone.world();
    for op in derive(&world, zone.view(), &ConnectedProxies::default(), Timestamp(1), &mut Vec::new()) {
        if !matches!(&op, WriteOp::Put(put) if put.key.kind() != Kind::MeshZoneAddress) {
            zone.apply(op);
        }
    }
    let addresses = zone.view().list(Kind::MeshZoneAddress);
    let own = addresses.filter(|address| address.zone() == Some(&zone.name));
    own.filter_map(|address| address.label(relay::RELAY).map(str::to_owned)).collect()
}

#[test]
fn hidden_zone_publishes_and_dials_only_a_usable_relay() {
    let mut shop = zone("shop", Some("hub"));
    let problem = |shop: &mut ZoneFixture| settings(&shop.plan("ingress"))["problem"].as_str().unwrap_or_default().to_owned();
    assert!(problem(&mut shop).contains("is no zone with an ingress address"));
    assert!(published_relays(&mut shop).is_empty());

    put_address(&mut shop, "hub", None);
    assert_eq!(published_relays(&mut shop), ["hub"]);
    let plan = shop.plan("ingress");
    assert_eq!(settings(&plan)["relayAddresses"], json!(["hub.example:443"]));
    let tls = plan.clusters["self_zoneingress_dial"].tls.as_ref().unwrap();
    assert_eq!(tls.sans, [spiffe_id("hub", "zone-ingress")]);

    put_address(&mut shop, "hub", Some("other"));
    assert!(problem(&mut shop).contains("is a hidden zone itself"));
    assert!(published_relays(&mut shop).is_empty());

    put_address(&mut shop, "hub", None);
    assert_eq!(published_relays(&mut shop), ["hub"]);
    put_ingress(&mut shop, "ingress", "10.0.0.1", None);
    assert!(published_relays(&mut shop).is_empty(), "the zone is not hidden any more");
}
