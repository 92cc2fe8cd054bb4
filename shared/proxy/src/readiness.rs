//! Serves `GET /ready` for load balancers, systemd and kubelets, as kuma-dp does on port 9902. The response is 200 `READY`, or 503 with
//! `NOT_READY: …` or `TERMINATING`. A gateway in a drained zone is not ready. `/ready?ignore-zone-drain` skips the zone drain check, for
//! clients that only wait for the proxy to start.
//!
//! Nothing else of Envoy's admin interface is reachable here, because this port may be public.
use axum::Router;
use axum::extract::State;
use axum::http::{HeaderName, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use tokio::sync::watch;
use ursa_runtime::Readiness;

use crate::admin::EnvoyAdminClient;

/// The Envoy cluster that a control plane gives to a gateway whose zone is drained. It is `NOT_READY_CLUSTER` of `ursa_model::drain`.
const ZONE_DRAINED: &str = "system_zone_drained";
/// Query parameter of `/ready` that skips the check for a drained zone.
const IGNORE_ZONE_DRAIN: &str = "ignore-zone-drain";

/// Phase of the supervisor.
#[derive(Clone, Debug)]
pub enum SupervisorPhase {
    /// No Envoy yet.
    Starting,
    /// Envoy is running. Its admin interface tells whether it is serving.
    Running(EnvoyAdminClient),
    /// Draining: requests that still arrive are served, but clients should send no new ones.
    Terminating,
}

/// Builds the router for `/ready`. The proxy is ready only if Envoy is ready and all the conditions in `beside` are met.
pub fn router(phase: watch::Receiver<SupervisorPhase>, beside: Readiness) -> Router {
    Router::new().route("/ready", get(ready)).with_state((phase, beside))
}

async fn ready(State((phase, beside)): State<(watch::Receiver<SupervisorPhase>, Readiness)>, uri: Uri) -> Response {
    let phase = phase.borrow().clone();
    let missing = beside.unready();
    let (status, text) = match phase {
        SupervisorPhase::Starting => (StatusCode::SERVICE_UNAVAILABLE, "NOT_READY: starting".to_owned()),
        SupervisorPhase::Terminating => (StatusCode::SERVICE_UNAVAILABLE, "TERMINATING".to_owned()),
        SupervisorPhase::Running(_) if !missing.is_empty() => (
            StatusCode::SERVICE_UNAVAILABLE,
            format!("NOT_READY: waiting for {}", missing.join(", ")),
        ),
        SupervisorPhase::Running(admin) => match admin.ready().await {
            Ok(state) if state.live && uri.query() != Some(IGNORE_ZONE_DRAIN) && is_zone_drained(&admin).await => {
                (StatusCode::SERVICE_UNAVAILABLE, "NOT_READY: the zone is drained".to_owned())
            }
            Ok(state) if state.live => (StatusCode::OK, "READY".to_owned()),
            Ok(state) => (StatusCode::SERVICE_UNAVAILABLE, format!("NOT_READY: Envoy is {}", state.text)),
            // Do not send the error to the client, because it contains a local path.
            Err(_) => (StatusCode::SERVICE_UNAVAILABLE, "NOT_READY: Envoy does not answer".to_owned()),
        },
    };
    (status, NO_CACHE, text).into_response()
}

/// Whether Envoy has the cluster [`ZONE_DRAINED`], which means that this gateway's zone is drained. Each line of Envoy's response begins
/// with a cluster name.
async fn is_zone_drained(admin: &EnvoyAdminClient) -> bool {
    let (path, mut found) = (format!("/clusters?filter=%5E{ZONE_DRAINED}%24"), false);
    let read = admin.lines(&path, |line| found |= line.split("::").next() == Some(ZONE_DRAINED));
    read.await.is_ok() && found
}

const NO_CACHE: [(HeaderName, &str); 1] = [(header::CACHE_CONTROL, "no-cache, max-age=0")];
