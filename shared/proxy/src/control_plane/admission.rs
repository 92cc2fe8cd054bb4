//! Finds out whether the control plane refuses a proxy, which must then not start from its stored configuration.
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use serde::{Deserialize, Serialize};
use ursa_runtime::lease::within;

use super::address::ControlPlaneAddress;
use super::client::{ControlPlaneClient, TRY_DEADLINE, judge};
use super::request::BootstrapRequest;

/// Time for a long poll to refuse a token. It holds the request of a valid one.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);

/// The fields of a bootstrap request that a long poll takes too.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Credentials {
    mesh: String,
    name: String,
    dataplane_token: String,
}

impl ControlPlaneClient {
    /// Asks once whether the control plane refuses the proxy. Returns `None` if none says so or gives a bootstrap.
    pub(crate) async fn is_refused(&self, request: &BootstrapRequest) -> Option<bool> {
        let request = Bytes::from(serde_json::to_vec(request).ok()?);
        for control_plane in self.control_planes_of_envoy() {
            if let Ok(Ok((status, body))) = within(TRY_DEADLINE, self.exchange(control_plane, "/bootstrap", request.clone())).await {
                let declined = judge(control_plane, status, &body).status();
                let is_refused = self.means_refusal(control_plane, &request, declined).await;
                return (is_refused || status == StatusCode::OK).then_some(is_refused);
            }
        }
        None
    }

    /// Whether the status with which a control plane has declined `request` says that it refuses the token, or knows no such proxy.
    pub(super) async fn means_refusal(&self, control_plane: &ControlPlaneAddress, request: &[u8], status: Option<StatusCode>) -> bool {
        match status {
            Some(StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::NOT_FOUND) => true,
            // A token whose signing key was removed gets this status too, because a new zone may still be waiting for that key. A long
            // poll answers 401 for both.
            Some(StatusCode::SERVICE_UNAVAILABLE) => {
                let Ok(body) = serde_json::from_slice::<Credentials>(request).and_then(|fields| serde_json::to_vec(&fields)) else {
                    return false;
                };
                let answer = within(REFUSAL_TIMEOUT, self.exchange(control_plane, "/names", body.into())).await;
                matches!(answer, Ok(Ok((StatusCode::UNAUTHORIZED, _))))
            }
            _ => false,
        }
    }
}
