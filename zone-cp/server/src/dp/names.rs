//! `POST /names`: a long poll by which a sidecar's DNS resolver gets the hostnames that its application may call. `POST /meshmetric` works
//! the same way for the sidecar's metrics settings, `POST /tunnels` for an ingress' tunnels, and `POST /acceptance` for readiness. All
//! are Ursa extensions, for which Kuma's control plane returns 404.
//! The request has the proxy's name, its dataplane token, and the version of the hostnames that it
//! has. The response comes as soon as the hostnames differ from that version. Invariant: a hostname is served only while the proxy's Envoy
//! has a listener for it, or can request one on demand.
//!
//! ```text
//! POST /names                                                                           200 {"version": "9f..", "ttl": 30, "records": [
//! {"mesh": "default", "name": "web-1", "dataplaneToken": "ey..", "version": "77.."}           {"name": "backend.svc.mesh.local", "ips": ["241.7.9.4"]}]}
//! ```
//! The answer is 304 if nothing changed for [`HOLD`] or the control plane is stopping. The client
//! then asks again. The answer is 401 if the token is not valid for the proxy.

use axum::{
    Extension, Json, Router,
    body::Bytes,
    extract::{DefaultBodyLimit, State},
    http::StatusCode,
    response::{IntoResponse, Response},
    routing::post,
};
use serde::Deserialize;
use serde_json::Value;
use time::OffsetDateTime;
use ursa_model::{Kind, ResourceKey};
use ursa_runtime::{lease::within, serve::ShutdownSignal};
use ursa_zone_world::proxy::ProxyId;

use super::{
    auth,
    long_poll::{self, HOLD},
    registrar::DataplaneRegistrar,
};
use crate::connections::ProxyRegistry;

/// Maximum size of the request body, in bytes. The body holds only a mesh name, a proxy name, a version and a token.
const MAX_BODY: usize = 64 * 1024;

/// State of the handlers of the long polls.
#[derive(Clone)]
pub struct LongPollHandler {
    pub registrar: DataplaneRegistrar,
    pub connections: ProxyRegistry,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Request {
    mesh: String,
    name: String,
    #[serde(default)]
    dataplane_token: Option<String>,
    /// The version of the last answer that the client got.
    #[serde(default)]
    version: Option<String>,
}

/// Builds the router of the long polls.
pub fn router(names: LongPollHandler) -> Router {
    Router::new()
        .route("/names", post(tell_names))
        .route("/meshmetric", post(tell_metrics))
        .route("/tunnels", post(tell_tunnels))
        .route("/acceptance", post(tell_acceptance))
        .layer(DefaultBodyLimit::max(MAX_BODY))
        .with_state(names)
}

/// The data that a request asks for.
#[derive(Clone, Copy, Debug)]
enum Topic {
    Names,
    Metrics,
    Tunnels,
    Acceptance,
}

async fn tell_names(names: State<LongPollHandler>, ending: Extension<ShutdownSignal>, body: Bytes) -> Response {
    handle(Topic::Names, names, ending, body).await
}

async fn tell_metrics(names: State<LongPollHandler>, ending: Extension<ShutdownSignal>, body: Bytes) -> Response {
    handle(Topic::Metrics, names, ending, body).await
}

async fn tell_tunnels(names: State<LongPollHandler>, ending: Extension<ShutdownSignal>, body: Bytes) -> Response {
    handle(Topic::Tunnels, names, ending, body).await
}

async fn tell_acceptance(names: State<LongPollHandler>, ending: Extension<ShutdownSignal>, body: Bytes) -> Response {
    handle(Topic::Acceptance, names, ending, body).await
}

async fn handle(
    topic: Topic,
    State(names): State<LongPollHandler>,
    Extension(ShutdownSignal(ending)): Extension<ShutdownSignal>,
    body: Bytes,
) -> Response {
    let request: Request = match long_poll::read(&body) {
        Ok(request) => request,
        Err(answer) => return answer,
    };
    let answer = tokio::select! {
        // The control plane is shutting down. The client retries, and reaches the control plane that takes over.
        () = ending.cancelled() => return StatusCode::NOT_MODIFIED.into_response(),
        answer = within(HOLD, names.changed(topic, &request)) => answer,
    };
    match answer {
        Ok(Ok(content)) => Json(content).into_response(),
        Ok(Err(denied)) => {
            let proxy = ProxyId::new(&request.mesh, &request.name);
            long_poll::refuse(&names.connections, &format!("{topic:?}"), &proxy, &denied)
        }
        Err(_) => StatusCode::NOT_MODIFIED.into_response(),
    }
}

impl LongPollHandler {
    /// Waits until the proxy is connected and the data differs from the client's version, and returns the data.
    async fn changed(&self, topic: Topic, request: &Request) -> Result<Value, auth::ProxyAuthError> {
        let proxy = ProxyId::new(&request.mesh, &request.name);
        let token = request.dataplane_token.as_deref();
        self.registrar.tokens.is_of_mesh(&proxy, token, OffsetDateTime::now_utc())?;
        let mut connected = self.connections.subscribe();
        loop {
            let connection = connected.borrow_and_update().get(&proxy).cloned();
            let key = ResourceKey::new(Kind::Dataplane, &proxy.mesh, &proxy.name).ok();
            let Some((connection, stored)) = connection.zip(key.and_then(|key| self.registrar.view().get(&key).cloned())) else {
                // This cannot fail, because `connections` owns the channel's sender.
                let _changed = connected.changed().await.is_ok();
                continue;
            };
            self.registrar
                .tokens
                .may_speak_for(&proxy, &stored, token, OffsetDateTime::now_utc())?;
            let known = request.version.as_deref();
            let content = match topic {
                Topic::Names => connection.names_other_than(known).await.map(|names| names.json()),
                Topic::Metrics => connection.metrics_other_than(known).await.map(|metrics| metrics.json()),
                Topic::Tunnels => connection.tunnels_other_than(known).await.map(|tunnels| tunnels.flat_json()),
                Topic::Acceptance => connection.acceptance_other_than(known).await,
            };
            if let Some(content) = content {
                return Ok(content);
            }
        }
    }
}
