//! Serves Kuma's Monitoring Assignment Discovery Service (MADS), from which Prometheus'
//! `kuma_sd_configs` discovers this zone's proxies.
//!
//! A long poll returns the proxies that a MeshMetric exposes to the client as soon as they change,
//! or 304 after `fetch-timeout`. Disconnected proxies are listed too, so that Prometheus sees them
//! fail. Sources: Kuma, `pkg/mads/v1`; Prometheus, `discovery/xds/kuma.go`.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use axum::{
    Extension, Json, Router,
    body::Bytes,
    extract::{DefaultBodyLimit, Query, State},
    http::StatusCode,
    response::{IntoResponse, Response},
    routing::post,
};
use serde::Deserialize;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::sync::watch;
use ursa_model::{
    Kind,
    duration::GoDuration,
    kind::mesh_metric::{MetricConf, PrometheusBackend, TlsMode},
    labels,
};
use ursa_policy::PolicyMatchingContext;
use ursa_runtime::{
    lease::{Deadline, within},
    serve::ShutdownSignal,
};
use ursa_zone_world::world::ZoneSnapshot;

const PATH: &str = "/v3/discovery:monitoringassignments";
const TYPE_URL: &str = "type.googleapis.com/kuma.observability.v1.MonitoringAssignment";
/// Maximum size of the request body, in bytes. The body holds only a version and a client name.
const MAX_BODY: usize = 64 * 1024;
/// Default and maximum duration of a long poll. The default is Kuma's.
const USUAL_WAIT: Duration = Duration::from_secs(30);
const LONGEST_WAIT: Duration = Duration::from_secs(300);
/// Minimum interval between full scans of the proxies.
const PAUSE: Duration = Duration::from_secs(1);

/// Builds the router of the discovery service.
pub fn router(worlds: watch::Receiver<Arc<ZoneSnapshot>>) -> Router {
    Router::new()
        .route(PATH, post(handle))
        .layer(DefaultBodyLimit::max(MAX_BODY))
        .with_state(worlds)
}

/// The fields of an xDS `DiscoveryRequest` that are used here. Both snake_case and camelCase names are accepted.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Request {
    #[serde(alias = "versionInfo")]
    version_info: String,
    node: Node,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Node {
    id: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct Wait {
    fetch_timeout: Option<String>,
}

async fn handle(
    State(worlds): State<watch::Receiver<Arc<ZoneSnapshot>>>,
    Query(wait): Query<Wait>,
    Extension(ShutdownSignal(ending)): Extension<ShutdownSignal>,
    body: Bytes,
) -> Response {
    let request: Request = match serde_json::from_slice(&body) {
        Ok(request) => request,
        Err(why) => return (StatusCode::BAD_REQUEST, format!("the request is not a DiscoveryRequest: {why}")).into_response(),
    };
    let wait = match wait.fetch_timeout.as_deref().map(str::parse::<GoDuration>) {
        None => USUAL_WAIT,
        Some(Ok(said)) => said.0.min(LONGEST_WAIT),
        Some(Err(why)) => return (StatusCode::BAD_REQUEST, format!("fetch-timeout: {why}")).into_response(),
    };
    let found = tokio::select! {
        () = ending.cancelled() => None,
        found = within(wait, other_than(worlds, &request)) => found.ok(),
    };
    match found {
        Some(answer) => Json(answer).into_response(),
        None => StatusCode::NOT_MODIFIED.into_response(),
    }
}

/// Waits until the assignments differ from the client's version, and returns them.
async fn other_than(mut worlds: watch::Receiver<Arc<ZoneSnapshot>>, request: &Request) -> Value {
    loop {
        let next = Deadline::after(PAUSE);
        let world = worlds.borrow_and_update().clone();
        let assignments = assignments(&world, &request.node.id);
        let hash = Sha256::digest(Value::from(assignments.clone()).to_string());
        let version: String = hash.iter().take(8).map(|byte| format!("{byte:02x}")).collect();
        if version != request.version_info {
            return json!({"version_info": version, "resources": assignments, "type_url": TYPE_URL, "nonce": version});
        }
        next.passed().await;
        // Ignore the error, because the channel's sender lives as long as the program serves requests.
        let _changed = worlds.changed().await.is_ok();
    }
}

/// A scrape target, and the Prometheus client that it is for.
struct Found {
    client: Option<String>,
    assignment: Value,
}

/// Returns the scrape targets for a Prometheus client. If no policy names this client, it gets the targets whose policy names no client.
fn assignments(world: &ZoneSnapshot, client: &str) -> Vec<Value> {
    let mut found = Vec::new();
    let mut named = BTreeSet::new();
    for mesh in world.meshes.values() {
        let rules = PolicyMatchingContext {
            name: &mesh.mesh,
            policies: &mesh.policies,
            destinations: &mesh.destinations,
            shared: &mesh.rules,
        };
        for dataplane in mesh.dataplanes.values() {
            let conf = rules
                .of_proxy(Kind::MeshMetric, dataplane)
                .and_then(|rule| rule.conf::<MetricConf>());
            let backends = conf.and_then(|conf| conf.backends).unwrap_or_default();
            for PrometheusBackend {
                client_id,
                port,
                path,
                tls,
            } in backends.into_iter().filter_map(|backend| backend.prometheus)
            {
                let (resource, address) = (&dataplane.resource, &dataplane.spec.networking.address);
                let is_tls = tls.is_some_and(|tls| tls.mode != TlsMode::Disabled);
                let target = json!({
                    "name": resource.name(),
                    "scheme": if is_tls { "https" } else { "http" },
                    "address": if address.contains(':') { format!("[{address}]:{port}") } else { format!("{address}:{port}") },
                    "metrics_path": path,
                });
                named.extend(client_id.clone());
                found.push(Found {
                    client: client_id,
                    assignment: json!({
                        "@type": TYPE_URL,
                        "mesh": &*mesh.mesh,
                        "service": resource.label(labels::WORKLOAD).unwrap_or("unknown"),
                        "targets": [target],
                    }),
                });
            }
        }
    }
    let wanted = named.get(client);
    let is_for = |found: &Found| found.client.as_ref() == wanted;
    found.into_iter().filter(is_for).map(|found| found.assignment).collect()
}
