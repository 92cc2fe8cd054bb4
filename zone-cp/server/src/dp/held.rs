//! What those requests have in common that the program beside an Envoy keeps open until there is news for it: [`super::names`], [`super::questions`].

use std::time::Duration;

use axum::{
    body::Bytes,
    http::StatusCode,
    response::{IntoResponse, Response},
};
use serde::de::DeserializeOwned;
use tracing::warn;
use ursa_runtime::error::Chain;
use ursa_zone_world::proxy::ProxyId;

use super::auth::Denied;
use crate::connections::Connections;

/// How long a request is held at most. Shorter than a minute, after which firewalls forget a silent connection.
pub(super) const HOLD: Duration = Duration::from_secs(55);

/// Reads a request; the error is the answer.
#[allow(clippy::result_large_err, reason = "it is sent at once")]
pub(super) fn read<T: DeserializeOwned>(body: &Bytes) -> Result<T, Response> {
    serde_json::from_slice(body).map_err(|why| (StatusCode::BAD_REQUEST, format!("the request is no valid JSON: {why}")).into_response())
}

/// Says why a proxy is refused, and logs it once a minute. `what` it asked for.
pub(super) fn refuse(connections: &Connections, what: &str, proxy: &ProxyId, denied: &Denied) -> Response {
    let reason = Chain(denied).to_string();
    if connections.refusals().pass(&format!("{what}\n{proxy}\n{reason}")).is_some() {
        warn!(%proxy, reason, "{what} refused");
    }
    (StatusCode::UNAUTHORIZED, reason).into_response()
}
