//! Tests the errors for kumactl requests that this control plane does not support. Each error says where to find the feature. Source of the statuses and
//! titles: Kuma, `pkg/api-server/{resource_endpoints,resource_crud_endpoints}.go`, `pkg/core/rest/errors`.

use super::*;

#[tokio::test]
async fn zone_redirects_global_only_requests_in_its_error() {
    let server = Server::zone().await;
    let mesh = json!({"type": "Mesh", "name": "shop"});
    let got = server.put("/meshes/shop", mesh).await.is(405).json();
    assert_eq!(got["title"], "Method not allowed");
    assert!(got["detail"].as_str().unwrap().contains("global control plane"), "{got}");

    let path = "/meshes/default/meshtrafficpermissions/p";
    server.put(path, a_permission("default", "p")).await.is(201);
    assert_eq!(server.get(path).await.is(200).json()["labels"]["kuma.io/origin"], "zone");

    for (path, body, says) in [
        ("zone", json!({"zone": "west"}), "issued by the global control plane: ask there"),
        ("dataplane", json!({"mesh": "none"}), "there is no such mesh"),
    ] {
        let got = server.post(&format!("/tokens/{path}"), body).await.is(404).json();
        assert_eq!(got["title"], "Signing Key not found");
        assert!(got["detail"].as_str().unwrap().contains(says), "{got}");
    }
    server.store(Kind::Mesh, "", "young", &[("kuma.io/origin", "global")], json!({}));
    let got = server.post("/tokens/dataplane", json!({"mesh": "young"})).await.is(404);
    assert!(got.text().contains("comes from the global control plane"), "{}", got.text());
}

/// The kumactl of Kuma 2.14 offers proxy types for tokens that Kuma 3.0 rejects.
#[tokio::test]
async fn token_request_rejects_kuma_2_proxy_types() {
    let server = Server::global().await;
    let ask = async |kind: &str| {
        server
            .post("/tokens/dataplane", json!({"mesh": "default", "type": kind, "validFor": "1h"}))
            .await
    };
    ask("").await.is(200);
    ask("dataplane").await.is(200);
    for (kind, says) in [
        ("ingress", "kuma.io/listener-zoneingress=enabled"),
        ("egress", "leave the type out"),
        ("Dataplane", "leave it out"),
    ] {
        let got = ask(kind).await.is(400).json();
        let reason = got["invalid_parameters"][0]["reason"].as_str().unwrap();
        assert!(
            reason.starts_with(&format!("{kind} is not a valid proxy type: ")) && reason.contains(says),
            "{reason}"
        );
    }
}

/// If a restriction with a mistyped name were ignored, the token would be valid for every workload of the mesh.
#[tokio::test]
async fn token_request_rejects_unknown_fields() {
    let server = Server::global().await;
    for (path, body, says) in [
        (
            "dataplane",
            json!({"mesh": "default", "workloads": "till", "tags": {"a": "b"}}),
            "tags: must be an object of lists of texts; workloads: is not known; the fields are name, mesh, tags, type, workload, validFor",
        ),
        ("dataplane", json!({"mesh": ["default"]}), "mesh: must be a text"),
        ("zone", json!({"zone": "west", "scope": "cp"}), "scope: must be a list of texts"),
        (
            "user",
            json!({"name": "jane", "group": ["admins"], "validFor": "1h"}),
            "group: is not known",
        ),
        ("user", json!(["jane"]), "expected an object"),
    ] {
        let got = server.post(&format!("/tokens/{path}"), body).await.is(400);
        assert!(got.text().contains(says), "{}", got.text());
    }
}
