//! Tests the endpoints that query a proxy's Envoy. The test backend responds with the query that it received.

use super::*;

#[tokio::test]
async fn each_admin_path_is_forwarded_with_its_parameters() {
    for server in [demo().await, at_global().await] {
        for (path, kind, question) in [
            ("xds", "application/json", json!({"about": "configDump", "includeEndpoints": false})),
            (
                "xds?include_eds=true",
                "application/json",
                json!({"about": "configDump", "includeEndpoints": true}),
            ),
            ("stats", "text/plain", json!({"about": "stats", "json": false, "usedOnly": true})),
            (
                "stats?format=json&usedonly=false",
                "application/json",
                json!({"about": "stats", "json": true, "usedOnly": false}),
            ),
            ("clusters", "text/plain", json!({"about": "clusters", "json": false})),
            ("certs", "application/json", json!({"about": "certificates"})),
            ("listeners", "text/plain", json!({"about": "listeners", "json": false})),
            ("server_info", "application/json", json!({"about": "serverInfo"})),
            ("logging", "text/plain", json!({"about": "logLevels"})),
            // kumactl sends the query in this form.
            (
                "_config?shadow=false",
                "application/json",
                json!({"about": "config", "shadow": false, "diff": false}),
            ),
            (
                "_config?shadow=true&include=diff",
                "application/json",
                json!({"about": "config", "shadow": true, "diff": true}),
            ),
        ] {
            let got = server.admin_get(&format!("{FRONTEND}/{path}")).await.is(200);
            assert_eq!((got.header("content-type"), got.json()), (kind, question), "{path}");
        }
    }
}

/// A global control plane with the Dataplanes `frontend` and `offline` of zone west.
async fn at_global() -> Server {
    let server = Server::global().await;
    let labels = [("kuma.io/origin", "zone"), ("kuma.io/zone", "west")];
    let spec = json!({"networking": {"address": "127.0.0.1", "inbound": [{"port": 8080}]}});
    let mut observed = Vec::new();
    for name in ["frontend", "offline"] {
        observed.push(ObservedStateChange::Put {
            key: ResourceKey::new(Kind::Dataplane, "default", name).unwrap(),
            labels: labels.iter().map(|(k, v)| ((*k).into(), (*v).into())).collect(),
            spec: spec.clone().into(),
            status: None,
            owner: None,
        });
    }
    server.memory.observe(observed);
    server
}

#[tokio::test]
async fn unauthorized_or_invalid_admin_queries_are_rejected() {
    let server = at_global().await;
    for path in [
        "xds",
        "stats",
        "clusters",
        "certs",
        "listeners",
        "server_info",
        "logging",
        "_config",
    ] {
        server.get(&format!("{FRONTEND}/{path}")).await.is(403);
    }
    server.put(&format!("{FRONTEND}/logging"), json!({"level": "loud"})).await.is(400);
    server
        .put(&format!("{FRONTEND}/logging"), json!({"level": "off", "logger": "a&level"}))
        .await
        .is(400);
    for path in [
        "_config?shadow=maybe",
        "_config?include=all",
        "stats?format=xml",
        "xds?include_eds=2",
    ] {
        let got = server.admin_get(&format!("{FRONTEND}/{path}")).await.is(400);
        assert!(got.text().contains("unsupported value for query parameter"), "{path}");
    }
    server.admin_get("/meshes/default/dataplanes/none/xds").await.is(404);
    let offline = server.admin_get("/meshes/default/dataplanes/offline/stats").await.is(400).json();
    assert_eq!(
        (&offline["title"], &offline["detail"]),
        (&json!("Could not execute admin operation"), &json!("it is offline"))
    );
    let set = server
        .put(&format!("{FRONTEND}/logging"), json!({"level": "debug", "logger": "http"}))
        .await
        .is(200);
    assert_eq!(set.json(), json!({"about": "setLogLevel", "level": "debug", "logger": "http"}));
}
