//! Tests what the map draws on a call's way, and which changes a service's charts mark.

use ursa_model::{Resource, relay::RELAY};
use ursa_traffic::picture::EdgeTrafficStats;

use super::*;
use crate::{
    touching::ServiceWithProxies,
    why::{MeshDiagnosisState, ways},
};

const WEST: &str = "kri_msvc_default_west__backend_";

fn way(mesh: &Mesh, service: &str) -> Value {
    let edge = EdgeTrafficStats {
        edge: mesh.why("frontend", service).ends.unwrap().edge,
        ..EdgeTrafficStats::default()
    };
    let way = ways::of(&MeshDiagnosisState::new(&mesh.catalog(), "default", None, NOW), [&edge].into_iter()).remove(0);
    json!([
        way.protocol,
        way.mutual_tls,
        way.relays,
        way.egresses,
        Vec::from_iter(way.authorizers.iter().map(ToString::to_string))
    ])
}

#[test]
fn call_path_names_relay_egress_authorizer_and_plain_text() {
    let mut mesh = Mesh::new();
    mesh.add_authorizer(true);
    let address = json!({"address": "192.0.2.9", "port": 10001});
    mesh.store(Kind::MeshZoneAddress, "ingress-west", labels("west", &[(RELAY, "east")]), address);
    assert_eq!(way(&mesh, WEST), json!(["http", true, ["east"], [], ["opa in east"]]));
    let db = json!({"match": {"port": 5432, "protocol": "tcp"}, "endpoints": [{"address": "db.example.com", "port": 5432}]});
    mesh.store(Kind::MeshExternalService, "db", Labels::new(), db);
    assert_eq!(way(&mesh, "db"), json!(["tcp", null, [], ["east"], []]));
    mesh.delete(Kind::MeshIdentity, "identity");
    mesh.observe(
        Kind::DataplaneInsight,
        "frontend-1",
        labels("east", &[]),
        json!({"subscriptions": [{"connectTime": EARLIER}]}),
    );
    assert_eq!(way(&mesh, "backend")[1], false);
}

#[test]
fn policy_for_another_service_does_not_affect_this_one() {
    let service = ServiceWithProxies::find(&Mesh::new().catalog(), &WEST.parse().unwrap()).unwrap();
    let touches = |kind, spec: Value| service.is_touched_by(&Resource::unstored(key(kind, "x"), Labels::new(), spec));
    let named = |name| json!({"kind": "MeshService", "labels": {"kuma.io/display-name": name}});
    for (name, expected) in [("backend", true), ("cart", false)] {
        assert_eq!(touches(Kind::MeshTimeout, json!({"to": [{"targetRef": named(name)}]})), expected);
        let by_name = json!({"to": [{"targetRef": {"kind": "MeshService", "name": name}}]});
        assert_eq!(touches(Kind::MeshTimeout, by_name), expected);
        let route = json!({"to": [{"targetRef": named("old"), "rules": [{"default": {"backendRefs": [named(name)]}}]}]});
        assert_eq!(touches(Kind::MeshHTTPRoute, route), expected);
        let permission = json!({"targetRef": {"kind": "Dataplane", "labels": {"kuma.io/workload": name}}, "rules": []});
        assert_eq!(touches(Kind::MeshTrafficPermission, permission), expected);
    }
    assert!(touches(Kind::MeshTimeout, json!({"to": [{"targetRef": {"kind": "Mesh"}}]})));
}
