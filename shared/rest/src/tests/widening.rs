//! Tests the writes that look limited and are not: empty fields and the label `kuma.io/zone`. Also tests the number of labels.

use super::*;

const ROLE: &str = "/access-roles/shop";
const ZONE: &str = "kuma.io/zone";

fn role(rule: Value) -> Value {
    json!({"type": "AccessRole", "name": "shop", "rules": [rule]})
}

fn resource(kind: &str, spec: &Value) -> Value {
    json!({"type": kind, "mesh": "default", "name": "a", "spec": spec})
}

fn labelled(mut document: Value, labels: Value) -> Value {
    document["labels"] = labels;
    document
}

impl Server {
    /// Tries a document in a changeset, and returns whether it is accepted, with the text of the warnings or of the refusal.
    async fn try_out(&self, document: &Value) -> (bool, String) {
        let got = self.post("/changesets?dryRun=true", json!({"put": [document]})).await;
        match got.status.as_u16() {
            200 => (true, got.json()["warnings"].to_string()),
            _ => (false, got.is(400).text()),
        }
    }

    /// Returns the messages of an administrator's findings with this code.
    async fn findings_of(&self, code: &str) -> Vec<String> {
        let report = self.admin_get("/_health").await.is(200).json();
        let found = report["checks"].as_array().unwrap().iter().filter(|one| one["code"] == code);
        found.map(|one| one["message"].as_str().unwrap().to_owned()).collect()
    }
}

#[tokio::test]
async fn role_with_an_empty_limit_is_refused() {
    let server = Server::global().await;
    let team = json!({"kind": "Dataplane", "labels": {"team": "shop"}});
    let to = json!({"targetRef": {"kind": "MeshService", "labels": {"team": "shop"}}});
    let good = json!({
        "access": ["CREATE"], "mesh": "shop", "types": ["MeshTimeout"], "names": ["a"], "when": [{"targetRef": team, "to": to}],
    });
    for (pointer, field, empty) in [
        ("/types", "types", json!([])),
        ("/names", "names", json!([])),
        ("/mesh", "mesh", json!("")),
        ("/when", "when", json!([])),
        ("/when/0/to", "when[0].to", Value::Null),
        ("/when/0/targetRef", "when[0].targetRef", Value::Null),
        ("/when/0/targetRef/labels", "when[0].targetRef.labels", json!({})),
    ] {
        for empty in [empty, Value::Null] {
            let mut rule = good.clone();
            *rule.pointer_mut(pointer).unwrap() = empty;
            let refusal = server.put(ROLE, role(rule.clone())).await.is(400).json();
            assert_eq!(refusal["invalid_parameters"][0]["field"], format!("rules[0].{field}"), "{rule}");
            assert!(!server.try_out(&role(rule)).await.0, "{field}");
        }
    }
    let of_protobuf = json!({"access": [0], "when": [{"target_ref": {"kind": "Dataplane", "labels": null}}]});
    assert!(server.put(ROLE, role(of_protobuf)).await.is(400).text().contains("is empty"));
    server.put(ROLE, role(good)).await.is(201);
}

#[tokio::test]
async fn role_with_an_empty_field_that_limits_nothing_is_accepted() {
    let server = Server::global().await;
    for rule in [
        json!({"access": ["GENERATE_ZONE_TOKEN"], "types": [], "names": null, "mesh": "", "when": []}),
        json!({"access": ["CREATE"], "types": ["Mesh"], "mesh": ""}),
        json!({"access": ["CREATE"], "when": [{"targetRef": {"kind": "Mesh", "labels": {}}}]}),
        json!({"access": ["CREATE"]}),
    ] {
        let (is_accepted, text) = server.try_out(&role(rule)).await;
        assert!(is_accepted && !text.contains("is empty"), "{text}");
    }
}

#[tokio::test]
async fn stored_role_without_limits_keeps_its_meaning_and_is_reported() {
    let when = json!([{"targetRef": {"kind": "Dataplane"}}]);
    let (server, jane) = roles::with_rules(json!([{"access": ["CREATE"], "when": when}])).await;
    let before = server.admin_get(ROLE).await.revision();
    let again = role(json!({"access": ["CREATE"], "types": null, "mesh": "", "when": when}));
    assert!(server.put(ROLE, again).await.is(200).text().contains("it was stored before"));
    assert_eq!(server.admin_get(ROLE).await.revision(), before);
    let changed = role(json!({"access": ["CREATE", "DELETE"], "types": null, "when": when}));
    server.put(ROLE, changed).await.is(400);
    let timeout = roles::timeout("default", "a", "other");
    jane.call(&server, Method::PUT, "/meshes/default/meshtimeouts/a", &timeout)
        .await
        .is(201);

    let found = server.findings_of("roles").await;
    for gap in ["`types`", "`mesh`", "`labels`"] {
        assert!(found.iter().any(|one| one.contains(gap) && one.contains("shop")), "{found:?}");
    }
    let public = server.get("/_health").await.is(200).text();
    assert!(public.contains("1 protected resource") && !public.contains("shop"), "{public}");

    server.put(ROLE, role(json!({"access": ["CREATE"], "types": ["*"]}))).await.is(200);
    assert_eq!(server.findings_of("roles").await, Vec::<String>::new());
    let permission = a_permission("default", "p");
    let path = "/meshes/default/meshtrafficpermissions/p";
    jane.call(&server, Method::PUT, path, &permission).await.is(201);
    let secret = json!({"type": "Secret", "mesh": "default", "name": "s", "data": "YQ=="});
    jane.call(&server, Method::PUT, "/meshes/default/secrets/s", &secret).await.is(403);
}

#[tokio::test]
async fn empty_target_is_refused_only_in_a_policy_that_opens() {
    let server = Server::global().await;
    server.store(Kind::MeshIdentity, "default", "for-denials", &[], json!({}));
    let caller = json!([{"spiffeID": {"type": "Exact", "value": "spiffe://default/a"}}]);
    let rules = |conf: Value| json!({"rules": [{"default": conf}]});
    for (kind, mut spec, opens) in [
        ("MeshTrafficPermission", rules(json!({"allow": caller})), true),
        ("MeshTrafficPermission", rules(json!({"deny": caller})), false),
        ("MeshTLS", rules(json!({"mode": "Permissive"})), true),
        ("MeshTLS", rules(json!({"mode": "Strict"})), false),
        ("MeshJWT", rules(json!({"providers": []})), true),
        ("MeshPassthrough", json!({"default": {"passthroughMode": "All"}}), true),
        ("MeshPassthrough", json!({"default": {"passthroughMode": "None"}}), false),
        ("MeshTimeout", rules(json!({"idleTimeout": "20s"})), false),
    ] {
        for (target, expected) in [
            (json!({"kind": "Dataplane", "labels": {}}), (!opens, true)),
            (json!({"kind": "Dataplane", "sectionName": ""}), (!opens, true)),
            (json!({"kind": "Dataplane", "labels": {"app": ""}}), (true, true)),
            (json!({"kind": "Dataplane"}), (true, false)),
            (json!({"kind": "Mesh", "labels": {}}), (true, false)),
        ] {
            spec["targetRef"] = target;
            let (is_accepted, text) = server.try_out(&resource(kind, &spec)).await;
            assert_eq!((is_accepted, text.contains("is empty")), expected, "{kind} {spec}: {text}");
        }
    }
}

#[tokio::test]
async fn jwt_with_an_empty_condition_is_refused_unless_that_is_stricter() {
    let server = Server::global().await;
    let any_value = json!([{"headers": [{"name": "key", "type": "Prefix", "value": ""}]}]);
    let health = json!([{"path": {"type": "Exact", "value": "/health"}}]);
    for (mut provider, requirement, field) in [
        (json!({"audiences": []}), json!({}), Some("providers[0].audiences")),
        (json!({"claims": {}}), json!({}), Some("providers[0].claims")),
        (json!({}), json!({"providers": []}), Some("requirements[0].providers")),
        (json!({}), json!({"token": "Ignored", "matches": []}), Some("matches")),
        (json!({}), json!({"token": "Optional", "matches": [{}]}), Some("matches[0]")),
        (
            json!({}),
            json!({"token": "Ignored", "matches": [{"headers": []}]}),
            Some("headers"),
        ),
        (json!({}), json!({"token": "Ignored", "matches": any_value}), Some("headers[0]")),
        (json!({}), json!({"token": "Ignored", "matches": health, "providers": []}), None),
        (json!({}), json!({"matches": []}), None),
    ] {
        (provider["name"], provider["issuer"]) = ("a".into(), "https://id".into());
        provider.as_object_mut().unwrap().entry("audiences").or_insert(json!(["shop"]));
        provider["jwks"] = json!({"uri": "https://id/keys"});
        let spec = json!({"rules": [{"default": {"providers": [provider], "requirements": [requirement]}}]});
        let (is_accepted, text) = server.try_out(&resource("MeshJWT", &spec)).await;
        assert_eq!(is_accepted, field.is_none(), "{spec}: {text}");
        assert!(
            field.is_none_or(|field| text.contains(field) && text.contains("is empty")),
            "{text}"
        );
    }
}

#[tokio::test]
async fn empty_mesh_and_labels_of_a_document_get_a_warning() {
    let server = Server::global().await;
    for (field, empty) in [("mesh", json!("")), ("mesh", Value::Null), ("labels", Value::Null)] {
        let mut document = a_permission("default", "p");
        document[field] = empty;
        let (is_accepted, text) = server.try_out(&document).await;
        assert!(is_accepted && text.contains(&format!("{field}: is empty")), "{text}");
    }
}

#[tokio::test]
async fn zone_label_is_refused_at_the_global_unless_it_loses_no_protection() {
    let server = Server::global().await;
    let secret = json!({"type": "Secret", "mesh": "default", "name": "s", "data": "YQ=="});
    let identity = resource("MeshIdentity", &json!({"selector": {"dataplane": {"matchLabels": {}}}}));
    for (document, advice, is_refused) in [
        (a_permission("default", "p"), "spec.targetRef", true),
        (secret, "ursa.io/zones", true),
        (identity, "matchLabels", true),
        (json!({"type": "Mesh", "name": "default"}), "a label of your own", false),
    ] {
        let (is_accepted, text) = server.try_out(&labelled(document.clone(), json!({ZONE: "east"}))).await;
        assert!(is_accepted != is_refused && text.contains(advice), "{text}");
        let exported = json!({ZONE: "east", "kuma.io/env": "universal"});
        let (is_accepted, text) = server.try_out(&labelled(document, exported)).await;
        assert!(is_accepted && text.contains("does not limit"), "{text}");
    }
    let own = labelled(a_permission("default", "p"), json!({ZONE: "west"}));
    let (is_accepted, text) = Server::zone().await.try_out(&own).await;
    assert!(is_accepted && !text.contains("does not limit"), "{text}");
}

#[tokio::test]
async fn stored_zone_label_is_reported_and_can_be_kept_removed_and_rolled_back() {
    let server = Server::global().await;
    let (path, plain) = ("/meshes/default/meshtrafficpermissions/p", a_permission("default", "p"));
    let labels = [("kuma.io/origin", "global"), (ZONE, "east")];
    server.store(Kind::MeshTrafficPermission, "default", "p", &labels, plain["spec"].clone());
    assert!(server.findings_of("labels").await[0].contains("limits nothing"));
    let stored = server.get(path).await;
    assert!(
        server
            .put(path, stored.json())
            .await
            .is(200)
            .text()
            .contains("it was stored before")
    );
    server.put(path, labelled(plain.clone(), json!({ZONE: "west"}))).await.is(400);

    server.put(path, plain).await.is(200);
    assert_eq!(server.get(path).await.json()["labels"].get(ZONE), None);
    assert_eq!(server.findings_of("labels").await, Vec::<String>::new());
    server.post("/_rollback", json!({"to": stored.revision()})).await.is(200);
    assert_eq!(server.get(path).await.json()["labels"][ZONE], "east");

    server.store(Kind::MeshIdentity, "default", "a", &labels, json!({}));
    let identity = resource("MeshIdentity", &json!({}));
    let refusal = server.put("/meshes/default/meshidentities/a", identity).await.is(400);
    assert!(refusal.text().contains("is immutable"), "{refusal:?}");
}

#[tokio::test]
async fn label_limit_counts_the_computed_labels_as_zone_sync_does() {
    let path = "/meshes/default/meshtrafficpermissions/p";
    let with = |count: usize| {
        let labels = (0..count).map(|n| (format!("l{n}"), json!("a")));
        labelled(a_permission("default", "p"), Value::Object(labels.collect()))
    };
    for (server, most) in [(Server::global().await, 253), (Server::zone().await, 251)] {
        assert!(server.put(path, with(most + 1)).await.is(400).text().contains("has 257"));
        server.put(path, with(most)).await.is(201);
        let stored = server.get(path).await.json();
        assert_eq!(stored["labels"].as_object().unwrap().len(), ursa_model::labels::MAX_LABELS);
        server.put(path, stored).await.is(200);
    }
    let server = Server::global().await;
    let keys = Vec::from_iter((0..257).map(|n| format!("l{n}")));
    let labels = Vec::from_iter(keys.iter().map(|key| (key.as_str(), "a")));
    server.store(Kind::MeshTrafficPermission, "default", "p", &labels, with(0)["spec"].clone());
    assert!(server.put(path, with(254)).await.is(200).text().contains("zone sync refuses"));
}

#[tokio::test]
async fn allow_entries_for_a_gateway_are_refused_if_new() {
    let server = Server::global().await;
    let target = |workload: &str| json!({"kind": "Dataplane", "labels": {"kuma.io/workload": workload}});
    let permission = |workload: &str, list: &str, path: &str| {
        let conf = json!({list: [{"path": {"type": "Prefix", "value": path}}]});
        resource(
            "MeshTrafficPermission",
            &json!({"targetRef": target(workload), "rules": [{"default": conf}]}),
        )
    };
    let stored = permission("edge", "allow", "/public");
    let listeners = json!([{"name": "http", "port": 80, "protocol": "HTTP"}]);
    let gateway = resource("MeshGateway", &json!({"targetRef": target("edge"), "listeners": listeners}));
    for document in [&stored, &gateway] {
        server.post("/changesets", json!({"put": [document]})).await.is(200);
    }
    for (document, is_accepted, is_named) in [
        (permission("edge", "allow", "/other"), false, true),
        (stored, true, true),
        (permission("edge", "deny", "/other"), true, false),
        (permission("shop", "allow", "/other"), true, false),
    ] {
        let (got, text) = server.try_out(&document).await;
        assert_eq!(
            (got, text.contains("do not restrict")),
            (is_accepted, is_named),
            "{document}: {text}"
        );
    }
}
