//! External authorization: a proxy asks a service whether a request may pass, by the protocols of Envoy's `ext_authz`.
//! MeshTrafficPermission has it for inbounds and gateway listeners, and MeshHTTPRoute for single routes of a gateway.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{
    common::validate_len,
    mesh_http_route::{BackendRef, validate::validate_header_name},
};
use crate::{duration::GoDuration, validate::Violations};

/// The entry that stands for all headers in a list of header names.
pub const ALL_HEADERS: &str = "*";
/// Default timeout of the check. It is long enough for a new connection to a service in another zone.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_HEADERS: usize = 64;
/// Upper limit of `maxBodyBytes`. The proxy holds a body in memory until the service has answered.
const MAX_BODY: u32 = 8 * 1024 * 1024;
const MAX_PATH: usize = 1024;

/// The service that decides about each request, and the parts of the request that it gets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ExternalAuth {
    pub backend_ref: BackendRef,
    pub protocol: AuthProtocol,
    /// The time that the service has for its answer. Default: 2s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout: Option<GoDuration>,
    /// Lets requests pass if the service fails or cannot be reached. Default: they get 503.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fail_open: bool,
    /// With HTTP: the service gets the request's path after this prefix.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub path_prefix: String,
    /// The headers that the service gets. Default: all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub request_headers: Vec<String>,
    /// The headers that the service sets for the application. A caller's own are removed. With HTTP, `*` copies all headers of the answer.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub response_headers: Vec<String>,
    /// The service also gets the body. A request with a larger one gets 413.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_body_bytes: Option<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum AuthProtocol {
    /// The method `envoy.service.auth.v3.Authorization/Check`, as OPA serves it.
    Grpc,
    /// A copy of the request without its body. Status 200 allows it, and any other answer goes to the caller.
    Http,
}

impl ExternalAuth {
    pub fn timeout(&self) -> Duration {
        self.timeout.map_or(DEFAULT_TIMEOUT, |timeout| timeout.0)
    }

    /// Validates the settings. With `at_gateway` they belong to a gateway's route, which may name the gateway's own backends.
    pub(crate) fn validate(&self, at: &str, at_gateway: bool, out: &mut Violations) {
        self.backend_ref.validate(&format!("{at}.backendRef"), at_gateway, out);
        if self.timeout().is_zero() || self.timeout() > MAX_TIMEOUT {
            out.add(format!("{at}.timeout"), "must be more than 0s and at most 60s");
        }
        let prefix = &self.path_prefix;
        let is_path = prefix.starts_with('/') && prefix.len() <= MAX_PATH && prefix.bytes().all(|c| c.is_ascii_graphic() && c != b'#');
        if !prefix.is_empty() && self.protocol == AuthProtocol::Grpc {
            out.add(format!("{at}.pathPrefix"), "is only for protocol HTTP");
        } else if !prefix.is_empty() && !is_path {
            out.add(format!("{at}.pathPrefix"), "must be a path such as /check");
        }
        for (field, names) in [
            ("requestHeaders", &self.request_headers),
            ("responseHeaders", &self.response_headers),
        ] {
            validate_len(&format!("{at}.{field}"), names, MAX_HEADERS, out);
            for (i, name) in names.iter().enumerate() {
                validate_header_name(&format!("{at}.{field}[{i}]"), &name.to_ascii_lowercase(), out);
            }
        }
        if let Some(i) = self.response_headers.iter().position(|name| name.eq_ignore_ascii_case("host")) {
            out.add(format!("{at}.responseHeaders[{i}]"), "must not be host");
        }
        if self.max_body_bytes.is_some_and(|bytes| !(1..=MAX_BODY).contains(&bytes)) {
            out.add(format!("{at}.maxBodyBytes"), format!("must be in the range [1, {MAX_BODY}]"));
        }
    }
}
