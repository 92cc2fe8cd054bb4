//! Whether this proxy is ready for traffic: `GET /ready` for load balancers, systemd and kubelets, as on kuma-dp's port 9902. Answers 200 `READY`, or
//! 503 with `NOT_READY: …` or `TERMINATING`.
//!
//! Nothing else of Envoy's admin interface is reachable here, because this port may be public.
use axum::Router;
use axum::extract::State;
use axum::http::{HeaderName, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use tokio::sync::watch;
use ursa_runtime::Readiness;

use crate::admin::Admin;

/// Phase of the supervisor.
#[derive(Clone, Debug)]
pub enum Phase {
    /// No Envoy yet.
    Starting,
    /// Envoy is running. Its admin interface tells whether it is serving.
    Running(Admin),
    /// Draining: requests that still arrive are served, but clients should send no new ones.
    Terminating,
}

/// Returns the route `/ready`. `beside` holds the conditions for readiness other than Envoy's.
pub fn router(phase: watch::Receiver<Phase>, beside: Readiness) -> Router {
    Router::new().route("/ready", get(ready)).with_state((phase, beside))
}

async fn ready(State((phase, beside)): State<(watch::Receiver<Phase>, Readiness)>) -> Response {
    let phase = phase.borrow().clone();
    let missing = beside.unready();
    let (status, text) = match phase {
        Phase::Starting => (StatusCode::SERVICE_UNAVAILABLE, "NOT_READY: starting".to_owned()),
        Phase::Terminating => (StatusCode::SERVICE_UNAVAILABLE, "TERMINATING".to_owned()),
        Phase::Running(_) if !missing.is_empty() => (
            StatusCode::SERVICE_UNAVAILABLE,
            format!("NOT_READY: waiting for {}", missing.join(", ")),
        ),
        Phase::Running(admin) => match admin.ready().await {
            Ok(state) if state.live => (StatusCode::OK, "READY".to_owned()),
            Ok(state) => (StatusCode::SERVICE_UNAVAILABLE, format!("NOT_READY: Envoy is {}", state.text)),
            // Do not send the error to the client, because it contains a local path.
            Err(_) => (StatusCode::SERVICE_UNAVAILABLE, "NOT_READY: Envoy does not answer".to_owned()),
        },
    };
    (status, NO_CACHE, text).into_response()
}

const NO_CACHE: [(HeaderName, &str); 1] = [(header::CACHE_CONTROL, "no-cache, max-age=0")];
