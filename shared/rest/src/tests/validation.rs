//! Sends the table of bad documents that all ways of writing share ([`ursa_backend::validation`]) through the REST API. Also tests
//! mistaken labels, fields of Kuma 2, and resources that an earlier release stored.

use super::*;

#[tokio::test]
async fn every_bad_document_is_refused() {
    let table: Vec<Value> = serde_json::from_str(include_str!("../../../backend/src/validation/bad_documents.json")).unwrap();
    let server = Server::global().await;
    server.store(Kind::MeshIdentity, "default", "for-denials", &[], json!({}));
    for row in table {
        let (kind, name): (Kind, _) = (row["kind"].as_str().unwrap().parse().unwrap(), row["name"].as_str().unwrap());
        let put = async |version: &Value| {
            let mut document = json!({"type": kind.name(), "name": name, "labels": version["labels"]});
            if kind == Kind::Mesh {
                return server.put(&format!("/meshes/{name}"), document).await;
            }
            document["spec"] = version["spec"].clone();
            let path = format!("/meshes/default/{}/{name}", kind.descriptor().path);
            server.put(&path, document).await
        };
        let good = put(&row["good"]).await;
        assert!(good.status.is_success() || row["field"] == "name", "{}", good.text());
        let refusal = put(&row["bad"]).await.is(400).json();
        let field = refusal["invalid_parameters"][0]["field"].as_str().unwrap();
        assert!(field.starts_with(row["field"].as_str().unwrap()), "{}: {refusal}", row["why"]);
    }
}

#[tokio::test]
async fn mistaken_label_is_refused_if_it_loses_a_protection_and_gets_a_warning_otherwise() {
    let server = Server::global().await;
    let mesh = ("/meshes/default", json!({"type": "Mesh", "name": "default"}));
    let policy = ("/meshes/default/meshtrafficpermissions/p", a_permission("default", "p"));
    server.put(policy.0, policy.1.clone()).await.is(201);
    for ((path, document), key, value, status, says) in [
        (&policy, "ursa.io/effect", "shadow", 400, "the label kuma.io/effect?"),
        (&policy, "kuma.io/efect", "shadow", 400, "the label kuma.io/effect?"),
        (&policy, "kuma.oi/effect", "shadow", 400, "the label kuma.io/effect?"),
        (&policy, "kuma.io/mesh-name", "shop", 400, "the label kuma.io/mesh?"),
        (&policy, "ursa.io/rollout", "rest", 400, "the annotation ursa.io/rollout?"),
        (&policy, "kuma.io/kds-sync", "false", 400, "must be enabled or disabled"),
        (&policy, "ursa.io/outbound", "closed", 200, "only among the labels of a Mesh"),
        (&policy, "kuma.io/team", "a", 200, "is unknown to Ursa"),
        (&mesh, "kuma.io/outbound", "closed", 400, "the label ursa.io/outbound?"),
        (&mesh, "ursa.io/guard", "closed", 400, "the label ursa.io/guards?"),
        (&mesh, "ursa.io/destination", "all", 200, "the label ursa.io/destinations?"),
        (&mesh, "example.com/outbound", "closed", 200, "{}"),
        (&mesh, "ursa.io/outbound", "closed", 200, "{}"),
        (&mesh, "ursa.io/guards", "open", 400, "must be closed"),
        (&mesh, "ursa.io/token-binding", "lenient", 400, "must be strict"),
    ] {
        let mut document = document.clone();
        document["labels"] = json!({key: value});
        let got = server.put(path, document).await;
        assert!(got.status == status && got.text().contains(says), "{key}: {}", got.text());
    }
    let report = server.admin_get("/_health").await.is(200).text();
    assert!(report.contains("kuma.io/team") && !report.contains("example.com"), "{report}");
}

#[tokio::test]
async fn resources_stored_by_an_earlier_release_can_be_rewritten_and_restored() {
    let server = Server::global().await;
    let jwt = |path: &str| json!({"rules": [{"default": {"requirements": [{"matches": [{"path": {"type": "Exact", "value": path}}], "token": "Required"}]}}]});
    let tls = |max: &str| json!({"rules": [{"default": {"tlsVersion": {"max": max}}}]});
    let warns = |got: Got| assert_eq!(got.is(200).text().matches("it was stored before").count(), 2);
    for (kind, spec, changed) in [
        (Kind::MeshJWT, jwt("/api/*"), jwt("/admin/*")),
        (Kind::MeshTLS, tls("TLS11"), tls("TLS10")),
    ] {
        let path = format!("/meshes/default/{}/old", kind.descriptor().path);
        let document = json!({"type": kind.name(), "name": "old", "labels": {"kuma.io/efect": "shadow"}, "spec": spec});
        server.put(&path, document.clone()).await.is(400);
        server.store(kind, "default", "old", &[("kuma.io/efect", "shadow")], spec);
        let stored = server.get(&path).await.revision();
        warns(server.put(&path, document.clone()).await);
        warns(server.post("/changesets", json!([document])).await);
        let with = |field: &str, value: Value| {
            let mut document = document.clone();
            document[field] = value;
            document
        };
        warns(
            server
                .put(&path, with("labels", json!({"kuma.io/efect": "shadow", "team": "a"})))
                .await,
        );
        for new in [
            with("spec", changed),
            with("labels", json!({"kuma.io/efect": "on"})),
            with("lables", json!({})),
        ] {
            server.put(&path, new).await.is(400);
        }
        server.delete(&path).await.is(200);
        for is_dry in [true, false] {
            warns(server.post("/_rollback", json!({"to": stored, "dryRun": is_dry})).await);
        }
        assert_eq!(server.get(&path).await.json()["spec"], document["spec"]);
    }
}

#[tokio::test]
async fn protecting_field_of_kuma_2_is_refused_until_its_successor_applies() {
    let server = Server::global().await;
    let put = async |field: &str, value: &Value| {
        let mesh = json!({"type": "Mesh", "name": "default", "logging": {}, "metrics": {}, field: value});
        server.put("/meshes/default", mesh).await
    };
    let (mtls, closed) = (json!({"enabledBackend": "ca"}), json!({"outbound": {"passthrough": false}}));
    let constraints = json!({"dataplaneProxy": {"requirements": [{"tags": {"team": "*"}}]}});
    for (field, protecting, harmless) in [
        ("mtls", &mtls, json!({"enabledBackend": ""})),
        ("networking", &closed, json!({"outbound": {"passthrough": true}})),
        ("constraints", &constraints, json!({"dataplaneProxy": {}})),
    ] {
        assert_eq!(put(field, protecting).await.is(400).json()["invalid_parameters"][0]["field"], field);
        assert_eq!(put(field, &harmless).await.is(200).text().matches("has no effect").count(), 3);
    }
    for (origin, selected, status) in [
        ("global", json!({"app": "a"}), 400),
        ("zone", json!({}), 400),
        ("global", json!({}), 200),
    ] {
        let spec = json!({"selector": {"dataplane": {"matchLabels": selected}}, "provider": {"type": "Spire", "spire": {}}});
        server.store(Kind::MeshIdentity, "default", "a", &[("kuma.io/origin", origin)], spec);
        put("mtls", &mtls).await.is(status);
    }
    for (mode, status) in [("All", 400), ("None", 200)] {
        server.store(
            Kind::MeshPassthrough,
            "default",
            "a",
            &[],
            json!({"default": {"passthroughMode": mode}}),
        );
        put("networking", &closed).await.is(status);
    }
}

#[tokio::test]
async fn zones_of_a_secret_stay_if_a_write_or_a_rollback_omits_them() {
    let (server, path) = (Server::global().await, "/meshes/default/secrets/s");
    let secret = |data: &str, labels: Value| json!({"type": "Secret", "mesh": "default", "name": "s", "labels": labels, "data": data});
    let first = server.put(path, secret("QQ==", json!({}))).await.is(201).revision();
    server.put(path, secret("Qg==", json!({"ursa.io/zone": "east"}))).await.is(400);
    server.put(path, secret("Qg==", json!({"ursa.io/zones": "east"}))).await.is(200);
    server.put(path, secret("Qw==", json!({}))).await.is(200);
    server.post("/_rollback", json!({"to": first})).await.is(200);
    let stored = server.admin_get(path).await.json();
    assert!(stored["data"] == "QQ==" && stored["labels"]["ursa.io/zones"] == "east", "{stored}");
}

#[tokio::test]
async fn converted_files_are_refused_once_the_mesh_has_new_ids() {
    const OLD: &str = "spiffe://default/web";
    const NEW: &str = "spiffe://default.east.mesh.local/workload/web";
    let server = Server::global().await;
    let allow = async |ids: &[&str]| {
        let callers = Vec::from_iter(ids.iter().map(|id| json!({"spiffeID": {"type": "Exact", "value": id}})));
        let policy = json!({"type": "MeshTrafficPermission", "name": "a", "spec": {"rules": [{"default": {"allow": callers}}]}});
        server.put("/meshes/default/meshtrafficpermissions/a", policy).await
    };
    let identity = async |name: &str, selected: Value, id: Value| {
        let provider = json!({"type": "Bundled", "bundled": {"insecureAllowSelfSigned": true, "autogenerate": {"enabled": true}}});
        let spec = json!({"selector": {"dataplane": {"matchLabels": selected}}, "spiffeID": id, "provider": provider});
        let path = format!("/meshes/default/meshidentities/{name}");
        server.put(&path, json!({"type": "MeshIdentity", "name": name, "spec": spec})).await
    };
    let of_kuma = json!({"trustDomain": "default", "path": ursa_model::kuma_tags::PATH});
    identity("ursa", json!({}), json!({})).await.is(201);
    identity("kuma-2", json!({}), of_kuma.clone()).await.is(201);
    allow(&[OLD, NEW]).await.is(201);
    allow(&[OLD]).await.is(200);

    identity("ursa", json!({"kuma.io/mesh": "default"}), json!({})).await.is(200);
    identity("kuma-2", json!({}), of_kuma.clone()).await.is(200);
    allow(&[OLD]).await.is(200);
    allow(&[OLD, NEW]).await.is(200);
    assert!(allow(&[OLD]).await.is(400).text().contains("stored resources"));
    allow(&["spiffe://other/web"]).await.is(200);

    server.delete("/meshes/default/meshidentities/kuma-2").await.is(200);
    assert!(identity("kuma-2", json!({}), of_kuma).await.is(400).text().contains("Kuma's CA"));
}

#[tokio::test]
async fn mesh_keeps_its_restrictions_until_a_write_names_another_value() {
    let (server, path) = (Server::global().await, "/meshes/default");
    let write = async |labels: Value| {
        server
            .put(path, json!({"type": "Mesh", "name": "default", "labels": labels}))
            .await
            .is(200);
        let stored = server.get(path).await.json();
        ["ursa.io/outbound", "ursa.io/pod-ports"].map(|key| stored["labels"][key].clone())
    };
    let closed = write(json!({"ursa.io/outbound": "closed", "ursa.io/pod-ports": "services"})).await;
    assert_eq!(closed, ["closed", "services"]);
    assert_eq!(write(json!({"team": "a"})).await, closed);
    assert_eq!(write(json!({"ursa.io/outbound": "open"})).await, ["open", "services"]);
}
