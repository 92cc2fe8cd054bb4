//! Tests that writes, reads and `GET /_health` tell the hazards of a mesh. `ursa_diagnosis::hazards` tests each finding.

use ursa_state::observed::ObservedStateChange;

use super::*;

fn document(kind: Kind, name: &str, spec: Value) -> Value {
    json!({"type": kind.name(), "mesh": "default", "name": name, "spec": spec})
}

/// Returns the warnings of a successful write, one on each line.
#[track_caller]
fn warnings(got: &Got) -> String {
    assert!(got.status.is_success(), "{}", got.text());
    let body = got.json();
    Vec::from_iter(body["warnings"].as_array().into_iter().flatten().filter_map(Value::as_str)).join("\n")
}

async fn verdicts(server: &Server, check: &str) -> Vec<Value> {
    let report = server.admin_get("/_health").await.is(200).json();
    let checks = report["checks"].as_array().unwrap().iter();
    checks
        .filter(|one| one["check"] == check)
        .map(|one| one["verdict"].clone())
        .collect()
}

#[tokio::test]
async fn guard_on_a_tcp_port_warns_at_global_and_zone() {
    let labels = [("kuma.io/origin", "zone"), ("kuma.io/zone", "west"), ("kuma.io/workload", "db")];
    let spec = json!({"networking": {"address": "192.0.2.1", "inbound": [{"port": 5432}]}});
    let (global, zone) = (Server::global().await, Server::zone().await);
    global.memory.observe([ObservedStateChange::Put {
        key: ResourceKey::new(Kind::Dataplane, "default", "db-1").unwrap(),
        labels: labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
        spec: spec.clone().into(),
        status: None,
        owner: None,
    }]);
    zone.store(Kind::Dataplane, "default", "db-1", &labels, spec);
    let provider = json!({"name": "a", "issuer": "https://id", "audiences": ["shop"], "jwks": {"uri": "https://id/keys"}});
    let (path, spec) = (
        "/meshes/default/meshjwts/a",
        json!({"rules": [{"default": {"providers": [provider]}}]}),
    );
    // The global's Mesh is new. The zone's Mesh has no label, which changes nothing.
    for (server, origin, told, verdict) in [
        (
            global,
            "global",
            "port 5432 of db in west, which is not HTTP, so it refuses every connection",
            "warning",
        ),
        (
            zone,
            "zone",
            "port 5432 of db, which is not HTTP, so it refuses every connection",
            "warning",
        ),
    ] {
        let mut policy = document(Kind::MeshJWT, "a", spec.clone());
        policy["labels"] = json!({"kuma.io/origin": origin});
        let written = warnings(&server.put(path, policy).await);
        assert!(written.contains(told), "{written}");
        assert_eq!(server.get(path).await.json()["status"]["conditions"][0]["message"], written);
        assert_eq!(verdicts(&server, "guards").await, [verdict]);
    }
}

#[tokio::test]
async fn zone_prefers_its_own_authorization_service_within_one_namespace() {
    let zone = Server::zone().await;
    let add = |of_zone: &str, namespace: &str| {
        let labels = [
            ("kuma.io/display-name", "opa"),
            ("kuma.io/origin", if of_zone == "west" { "zone" } else { "global" }),
            ("kuma.io/zone", of_zone),
            ("k8s.kuma.io/namespace", namespace),
        ];
        let name = format!("opa-{of_zone}-{namespace}");
        zone.store(Kind::MeshService, "default", &name, &labels, json!({"ports": [{"port": 9191}]}));
    };
    let auth = json!({"backendRef": {"kind": "MeshService", "labels": {"kuma.io/display-name": "opa"}}, "protocol": "GRPC"});
    let spec = json!({"rules": [{"default": {"externalAuth": auth}}]});
    zone.store(Kind::MeshTrafficPermission, "default", "a", &[("kuma.io/origin", "global")], spec);
    add("east", "security");
    add("west", "security");
    assert_eq!(verdicts(&zone, "guards").await, [""; 0]);
    add("east", "apps");
    assert_eq!(verdicts(&zone, "guards").await, ["failed"]);
}

#[tokio::test]
async fn every_way_to_delete_the_only_identity_warns() {
    let path = "/meshes/default/meshidentities/i";
    let identity = document(Kind::MeshIdentity, "i", json!({"selector": {"dataplane": {"matchLabels": {}}}}));
    let delete = json!({"delete": [{"type": "MeshIdentity", "mesh": "default", "name": "i"}]});
    for way in ["delete", "/changesets", "/changesets?dryRun=true", "rollback", "rollback?dryRun"] {
        let server = Server::global().await;
        let before = server.memory.now().durable.revision();
        assert_eq!(warnings(&server.put(path, identity.clone()).await), "");
        let got = match way {
            "delete" => server.delete(path).await,
            "rollback" => server.post("/_rollback", json!({"to": before})).await,
            "rollback?dryRun" => server.post("/_rollback", json!({"to": before, "dryRun": true})).await,
            route => server.post(route, delete.clone()).await,
        };
        let told = warnings(&got);
        assert!(told.starts_with("this leaves mesh default without a MeshIdentity"), "{way}: {told}");
    }
}

#[tokio::test]
async fn invisible_character_in_a_path_is_rejected_or_flagged_if_stored() {
    let server = Server::global().await;
    let path = "/meshes/default/meshtrafficpermissions/a";
    let spec = json!({"rules": [{"default": {"deny": [{"path": {"type": "Exact", "value": "/a\u{200b}"}}]}}]});
    let field = "spec.rules[0].default.deny[0].path.value";
    let refused = server.put(path, document(Kind::MeshTrafficPermission, "a", spec.clone())).await;
    assert_eq!(refused.is(400).json()["invalid_parameters"][0]["field"], field);
    server.store(Kind::MeshTrafficPermission, "default", "a", &[], spec);
    assert_eq!(
        server.get(path).await.is(200).json()["status"]["conditions"][0]["message"],
        format!("{field}: has the invisible character U+200B: type the path again")
    );
}

#[tokio::test]
async fn target_found_only_in_another_namespace_gets_a_warning() {
    let zone = Server::zone().await;
    let web = |namespace| [("kuma.io/display-name", "web"), ("k8s.kuma.io/namespace", namespace)];
    zone.store(Kind::MeshService, "default", "web-shop", &web("shop"), json!({}));
    let target = json!({"kind": "MeshService", "labels": {"kuma.io/display-name": "web"}});
    let spec = json!({"to": [{"targetRef": target, "default": {"idleTimeout": "1h"}}]});
    let producer = [("k8s.kuma.io/namespace", "other"), ("kuma.io/policy-role", "producer")];
    zone.store(Kind::MeshTimeout, "default", "t", &producer, spec);
    let status = async || zone.get("/meshes/default/meshtimeouts/t").await.is(200).json()["status"].take();
    let told = status().await.to_string();
    assert!(
        told.contains("leads nowhere: there is no MeshService (k8s.kuma.io/namespace: other"),
        "{told}"
    );
    zone.store(Kind::MeshService, "default", "web-other", &web("other"), json!({}));
    assert_eq!(status().await, Value::Null);
}

#[tokio::test]
async fn new_denial_of_a_caller_needs_a_mesh_identity() {
    let global = Server::global().await;
    let caller = |name: &str| json!({"spiffeID": {"type": "Exact", "value": format!("spiffe://a/{name}")}});
    let spec = |deny: Value| json!({"rules": [{"default": {"deny": deny}}]});
    let path = "/meshes/default/meshtrafficpermissions/a";
    let put = async |deny: Value| global.put(path, document(Kind::MeshTrafficPermission, "a", spec(deny))).await;
    assert!(put(json!([caller("kiosk")])).await.is(400).text().contains("has no MeshIdentity"));
    warnings(&put(json!([{"method": "DELETE"}])).await);
    global.store(Kind::MeshTrafficPermission, "default", "a", &[], spec(json!([caller("kiosk")])));
    warnings(&put(json!([caller("kiosk"), {"method": "DELETE"}])).await);
    put(json!([caller("shop")])).await.is(400);
    global.store(Kind::MeshIdentity, "default", "identity", &[], json!({}));
    warnings(&put(json!([caller("shop")])).await);
}
