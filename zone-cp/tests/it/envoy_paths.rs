//! Tests the first route that looks at paths, through two sidecars and an ingress with the policies of a new mesh. Needs Envoy.

use axum::Router;
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use ursa_model::Kind;

use crate::{
    envoy::{EnvoyHttpConnection, binary, wait_answer},
    new_mesh::{EAST, NewMeshFixture, WEST},
};

/// New connections normalize paths. An older one refuses those that it would have to change.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn path_route_gets_only_normalized_paths() {
    let Some(binary) = binary() else { return };
    let mut it = NewMeshFixture::start(&binary, &["http"]).await;
    let (application, outbounds) = (it.add_instance(WEST, "backend-1"), it.add_outbounds(Some("west")));
    let listener = TcpListener::bind(&application[0]).await.unwrap();
    tokio::spawn(axum::serve(listener, Router::new().fallback(async || "ok")).into_future());
    it.push().await;
    let address = &outbounds[0];
    wait_answer("the mesh works", address, "/", &[], |answer| answer.status == 200).await;

    let mut old = EnvoyHttpConnection::new(TcpStream::connect(address).await.unwrap());
    assert_eq!(old.get("/a/../admin", &[]).await.unwrap().status, 200);
    let redirect = json!({"type": "RequestRedirect", "requestRedirect": {"hostname": "elsewhere"}});
    let rules = json!([{"matches": [{"path": {"type": "PathPrefix", "value": "/admin"}}], "default": {"filters": [redirect]}}]);
    let backend = json!({"kind": "MeshService", "labels": {"kuma.io/display-name": "backend"}, "sectionName": "http"});
    it.zones[EAST].0.put_policy(
        Kind::MeshHTTPRoute,
        "admin",
        json!({"to": [{"targetRef": backend, "rules": rules}]}),
    );
    it.push().await;
    for path in [
        "/a/../admin",
        "/./admin",
        "/%61dmin",
        "/a/%2E%2e/admin",
        "/a\\..\\admin",
        "/a/..;/admin",
    ] {
        wait_answer(path, address, path, &[], |answer| answer.status == 302).await;
        // An Envoy that replaces the listener closes the old connection instead.
        if let Ok(answer) = old.get(path, &[]).await {
            assert_eq!(answer.status, 400, "{path}");
        }
    }
    for path in ["/a//b%2Fc%5Cd?e=/../%61", "/a/.;/%252e/..b"] {
        wait_answer(path, address, path, &[], |answer| answer.status == 200).await;
    }
}
