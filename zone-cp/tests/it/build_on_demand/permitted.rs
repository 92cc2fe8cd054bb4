//! Tests which services a sidecar gets in advance because permissions allow it.

use ursa_policy::permitted::MAX_WIDELY_PERMITTED;

use super::*;

const EAST: &str = "spiffe://default.east.";

fn put_in(zone: &mut ZoneFixture, namespace: &str, name: &str) {
    let own = [
        (labels::DISPLAY_NAME, name),
        (labels::ORIGIN, "zone"),
        (labels::ZONE, "east"),
        (labels::K8S_NAMESPACE, namespace),
        (labels::MANAGED_BY, labels::K8S_CONTROLLER),
    ];
    let spec = json!({"ports": [{"port": 80}], "selector": {"dataplaneLabels": {"matchLabels": {"app": format!("{name}-app")}}}});
    let [.., high, low] = name.bytes().fold(0_u32, |sum, byte| sum * 31 + u32::from(byte)).to_be_bytes();
    let status = json!({"vips": [{"ip": format!("10.96.{high}.{low}")}]});
    zone.put_raw(
        Kind::MeshService,
        MESH,
        &format!("{name}.{namespace}"),
        label_map(own),
        spec,
        Some(status),
    );
}

/// Returns a zone with the services `a` and `b` in the namespace `shop`, and `many` services in `big`.
fn shop(many: usize) -> ZoneFixture {
    let mut zone = zone("/run/web");
    put_in(&mut zone, "shop", "a");
    put_in(&mut zone, "shop", "b");
    (0..many).for_each(|number| put_in(&mut zone, "big", &format!("s{number}")));
    zone
}

fn prefix(value: &str) -> Value {
    json!({"spiffeID": {"type": "Prefix", "value": value}})
}

fn allow(zone: &mut ZoneFixture, name: &str, selected: &Value, entry: &Value) {
    let spec = json!({"targetRef": {"kind": "Dataplane", "labels": selected}, "rules": [{"default": {"allow": [entry]}}]});
    zone.put_policy(Kind::MeshTrafficPermission, name, spec);
}

fn in_advance(world: &ZoneSnapshot) -> Vec<String> {
    let chosen = build(world, &[]).0.chosen.unwrap();
    chosen.services.keys().map(|kri| kri.name.clone()).collect()
}

#[test]
fn wide_permissions_load_the_services_that_they_select() {
    let exact = json!({"spiffeID": {"type": "Exact", "value": spiffe_id("east", "web")}});
    let shop_only = json!({labels::K8S_NAMESPACE: "shop"});
    for (selected, entry, expected) in [
        (json!({labels::WORKLOAD: "a"}), prefix(EAST), "a"),
        (json!({labels::WORKLOAD: "a"}), prefix("spiffe://default.west."), ""),
        (json!({labels::WORKLOAD: "a"}), json!({"method": "GET"}), "a"),
        (json!({labels::K8S_NAMESPACE: "shop", "app": "b-app"}), prefix(EAST), "b"),
        (
            json!({labels::K8S_NAMESPACE: "big", "service.ursa.io/s7": "true"}),
            exact.clone(),
            "s7",
        ),
        (shop_only.clone(), prefix(EAST), "a b"),
        (shop_only, exact, "a b"),
        (json!({}), prefix(EAST), ""),
    ] {
        let mut zone = shop(30);
        allow(&mut zone, "wide", &selected, &entry);
        assert_eq!(in_advance(&zone.world()).join(" "), expected, "{selected} {entry}");
    }
}

#[test]
fn wide_permission_beyond_the_limit_takes_nothing_from_a_running_sidecar_or_a_narrower_permission() {
    let mut zone = shop(MAX_WIDELY_PERMITTED);
    allow(&mut zone, "big", &json!({labels::K8S_NAMESPACE: "big"}), &prefix(EAST));
    let (running, _) = build(&zone.world(), &[]);
    assert_eq!(services(&running).len(), MAX_WIDELY_PERMITTED);

    put_in(&mut zone, "big", "more");
    let demand = OnDemandDiscoveryState {
        kept: running.chosen.as_ref().unwrap().services.keys().cloned().collect(),
        ..OnDemandDiscoveryState::default()
    };
    let built = ProxyConfigEncoder::default().generate(&zone.world(), &ProxyId::new(MESH, "web-1"), Some(&demand), None);
    assert_eq!(services(&built.unwrap().0), services(&running));
    assert!(in_advance(&zone.world()).is_empty(), "a new sidecar loads them on demand");
    allow(
        &mut zone,
        "shop",
        &json!({labels::K8S_NAMESPACE: "shop"}),
        &prefix("spiffe://default.east.mesh.local/"),
    );
    assert_eq!(in_advance(&zone.world()), ["a", "b"]);
}

#[test]
fn wide_permissions_rebuild_a_sidecar_only_if_its_services_change() {
    let mut zone = shop(MAX_WIDELY_PERMITTED + 1);
    let (big, small) = (json!({labels::K8S_NAMESPACE: "big"}), json!({labels::K8S_NAMESPACE: "shop"}));
    put_in(&mut zone, "other", "c");
    allow(&mut zone, "big", &big, &prefix(EAST));
    allow(&mut zone, "shop", &small, &prefix("spiffe://default.east.mesh.local/"));
    // With this many cluster IPs, sidecars know only their ranges.
    (0..300).for_each(|number| put_in(&mut zone, "filler", &format!("f{number}")));
    let first = zone.world();
    let concerns = |change: &dyn Fn(&mut ZoneFixture)| {
        let mut zone = zone.clone();
        change(&mut zone);
        let second = zone.next_world(&first);
        let mut changes = second.changes[MESH].clone();
        changes.topics.remove(&ursa_zone_world::changes::ConfigDependencyKey::Ranges);
        let is_concerned = build(&first, &[]).1.is_affected_by(&changes);
        assert_eq!(is_concerned, in_advance(&first) != in_advance(&second));
        is_concerned
    };
    let of_c = json!({labels::WORKLOAD: "c"});
    assert!(!concerns(&|zone| put_in(zone, "big", "new")));
    assert!(!concerns(&|zone| put_in(zone, "other", "new")));
    assert!(!concerns(&|zone| allow(
        zone,
        "c",
        &of_c,
        &prefix("spiffe://default.east.mesh.local/ns/other/")
    )));
    assert!(concerns(&|zone| allow(
        zone,
        "c",
        &of_c,
        &prefix("spiffe://default.east.mesh.local/work")
    )));
    assert!(concerns(&|zone| put_in(zone, "shop", "new")));
    assert!(concerns(&|zone| zone.delete(Kind::MeshService, "a.shop")));
}
