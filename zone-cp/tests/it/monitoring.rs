//! `POST /v3/discovery:monitoringassignments`: where Prometheus finds the proxies of a zone.

use std::sync::Arc;

use axum::{Router, body::Body, http::Request};
use http_body_util::BodyExt;
use serde_json::{Value, json};
use tokio::sync::watch;
use tower::ServiceExt;
use ursa_model::Kind;
use ursa_runtime::serve::ShutdownSignal;
use ursa_zone_cp::monitoring;
use ursa_zone_world::world::ZoneSnapshot;

use crate::support::{DemoAddresses, ZoneFixture, east};

/// Sends a request as Prometheus does.
async fn ask(router: &Router, client: &str, version: &str, wait: &str) -> (u16, Value) {
    let body = json!({"version_info": version, "node": {"id": client}, "resource_names": [], "type_url": "t", "response_nonce": version});
    let request = Request::post(format!("/v3/discovery:monitoringassignments?fetch-timeout={wait}"))
        .extension(ShutdownSignal::default())
        .body(Body::from(body.to_string()))
        .unwrap();
    let answer = router.clone().oneshot(request).await.unwrap();
    let status = answer.status().as_u16();
    let bytes = answer.into_body().collect().await.unwrap().to_bytes();
    (status, serde_json::from_slice(&bytes).unwrap_or_default())
}

/// Returns the target addresses in an answer.
fn targets(answer: &Value) -> Vec<String> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let resources = answer["resources"].as_array().unwrap();
    let targets = resources.iter().flat_map(|resource| resource["targets"].as_array().unwrap());
    let url = |target: &Value| {
        format!(
            "{}://{}{}",
            text(&target["scheme"]),
            text(&target["address"]),
            text(&target["metrics_path"])
        )
    };
    targets.map(url).collect()
}

fn metrics(zone: &mut ZoneFixture, backends: Value) -> Arc<ZoneSnapshot> {
    zone.put_policy(Kind::MeshMetric, "all", json!({"default": {"backends": backends}}));
    Arc::new(zone.world())
}

#[tokio::test(start_paused = true)]
async fn prometheus_discovery_lists_the_proxies_metrics_addresses() {
    let mut zone = east(&DemoAddresses::default());
    let (worlds, views) = watch::channel(Arc::new(zone.world()));
    let router = monitoring::router(views);
    let (status, nothing) = ask(&router, "any", "", "2m").await;
    assert_eq!((status, targets(&nothing)), (200, Vec::new()));
    let version = nothing["version_info"].as_str().unwrap();
    assert_eq!(ask(&router, "any", version, "0s").await.0, 304);
    let all = |scheme: &str, rest: &str| ["127.0.1.20", "127.0.1.10"].map(|ip| format!("{scheme}://{ip}:{rest}")).to_vec();
    // A client that is waiting in a long poll gets the new targets immediately.
    let mine =
        json!({"type": "Prometheus", "prometheus": {"clientId": "mine", "port": 5671, "path": "/p", "tls": {"mode": "ProvidedTLS"}}});
    let (answer, ()) = tokio::join!(ask(&router, "any", version, "2m"), async {
        tokio::task::yield_now().await;
        worlds.send_replace(metrics(&mut zone, json!([{"type": "Prometheus", "prometheus": {}}, mine])));
    });
    assert_eq!((answer.0, targets(&answer.1)), (200, all("http", "5670/metrics")));
    let first = &answer.1["resources"][0];
    assert_eq!(
        (&first["mesh"], &first["service"], &first["targets"][0]["name"]),
        (&json!("default"), &json!("backend"), &json!("backend-1"))
    );
    assert_eq!(first["@type"], answer.1["type_url"]);
    let answer = ask(&router, "mine", "", "2m").await;
    assert_eq!(targets(&answer.1), all("https", "5671/p"));
    assert_eq!(ask(&router, "mine", "", "soon").await.0, 400);
}
