//! Shared code for the long-poll requests of sidecars: [`super::names`] and [`super::questions`].

use std::time::Duration;

use axum::{
    body::Bytes,
    http::StatusCode,
    response::{IntoResponse, Response},
};
use serde::de::DeserializeOwned;
use tracing::warn;
use ursa_runtime::error::ErrorChain;
use ursa_zone_world::proxy::ProxyId;

use super::auth::ProxyAuthError;
use crate::connections::ProxyRegistry;

/// Maximum duration of a long poll. It is below one minute, after which some firewalls drop an idle connection.
pub(super) const HOLD: Duration = Duration::from_secs(55);

/// Parses a request. The error is the response to send.
#[allow(clippy::result_large_err, reason = "it is sent at once")]
pub(super) fn read<T: DeserializeOwned>(body: &Bytes) -> Result<T, Response> {
    serde_json::from_slice(body).map_err(|why| (StatusCode::BAD_REQUEST, format!("the request is not valid JSON: {why}")).into_response())
}

/// Builds the response for a refused proxy, and logs it once a minute. `what` names the request.
pub(super) fn refuse(connections: &ProxyRegistry, what: &str, proxy: &ProxyId, denied: &ProxyAuthError) -> Response {
    let reason = ErrorChain(denied).to_string();
    if connections.refusals().pass(&format!("{what}\n{proxy}\n{reason}")).is_some() {
        warn!(%proxy, reason, "{what} refused");
    }
    (StatusCode::UNAUTHORIZED, reason).into_response()
}
