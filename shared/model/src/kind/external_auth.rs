//! External authorization: a proxy asks a service whether to allow each request, using the protocols of Envoy's `ext_authz`. MeshTrafficPermission configures
//! it for inbounds and gateway listeners. MeshHTTPRoute configures it for single routes of a gateway.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{
    common::validate_len,
    literal::Patterns,
    mesh_http_route::{BackendRef, validate::validate_header_name},
};
use crate::{duration::GoDuration, validate::FieldViolations};

/// The entry that stands for all headers in a list of header names.
pub const ALL_HEADERS: &str = "*";
/// Default timeout of the check. It is long enough for a new connection to a service in another zone.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_HEADERS: usize = 64;
/// Upper limit of `maxBodyBytes`. The proxy holds a request body in memory until the authorization service has responded.
const MAX_BODY: u32 = 8 * 1024 * 1024;
const MAX_PATH: usize = 1024;

/// The settings of external authorization: which service authorizes requests, and which parts of a request it receives.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ExternalAuth {
    /// The authorization service. The reference must match only one service.
    pub backend_ref: BackendRef,
    /// How the proxy asks the authorization service.
    pub protocol: AuthProtocol,
    /// Timeout for the authorization service's response. Default: 2s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout: Option<GoDuration>,
    /// Allows requests if the authorization service fails or is unreachable. By default they get 503.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fail_open: bool,
    /// A prefix for the request's path in the call to the authorization service. Only for the protocol HTTP.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub path_prefix: String,
    /// The request headers that are sent to the authorization service. Default: all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub request_headers: Vec<String>,
    /// The headers that are copied from the authorization service's response into the request. Any values that the caller sent for these
    /// headers are removed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub response_headers: Vec<String>,
    /// If set, the request body is sent to the authorization service too. A request whose body exceeds this size gets 413.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_body_bytes: Option<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum AuthProtocol {
    /// The proxy calls the gRPC method `envoy.service.auth.v3.Authorization/Check`, which OPA serves, for example.
    Grpc,
    /// The proxy sends a copy of the request without its body. Status 200 allows the request. Any other response is returned to the caller.
    Http,
}

/// Request headers that carry a caller's credentials. The authorization service must read them. So they are never removed before the check,
/// unlike other headers that the service is allowed to overwrite.
const CREDENTIALS: [&str; 2] = ["authorization", "cookie"];

impl ExternalAuth {
    /// Returns the headers that the service sets for the application, and that a caller must therefore not send.
    pub fn written_headers(&self) -> impl Iterator<Item = &str> {
        let is_read = |name: &str| self.is_requested(name) || CREDENTIALS.iter().any(|read| read.eq_ignore_ascii_case(name));
        let written = self.response_headers.iter().map(String::as_str);
        written.filter(move |name| *name != ALL_HEADERS && !is_read(name))
    }

    /// Whether `requestHeaders` lists a header by its name.
    pub fn is_requested(&self, name: &str) -> bool {
        self.request_headers.iter().any(|read| read.eq_ignore_ascii_case(name))
    }

    pub fn timeout(&self) -> Duration {
        self.timeout.map_or(DEFAULT_TIMEOUT, |timeout| timeout.0)
    }

    /// Returns the lists of header names, each with its field name.
    fn header_lists(&self) -> [(&'static str, &[String]); 2] {
        [
            ("requestHeaders", &self.request_headers),
            ("responseHeaders", &self.response_headers),
        ]
    }

    /// Adds the header names that are written as patterns to `found`.
    pub(crate) fn find_patterns(&self, at: &str, found: &mut Patterns) {
        for (field, names) in self.header_lists() {
            for (i, name) in names.iter().enumerate().filter(|(_, name)| *name != ALL_HEADERS) {
                found.header(format!("{at}.{field}[{i}]"), name);
            }
        }
        if let Some(i) = self.response_headers.iter().position(|name| name == ALL_HEADERS) {
            let reason = "would let a caller forge each header that the service does not set: list the headers by name";
            found.refused.add(format!("{at}.responseHeaders[{i}]"), reason);
        }
    }

    /// Validates the settings. Set `at_gateway` for a gateway's route, which may also refer to the gateway's own backends.
    pub(crate) fn validate(&self, at: &str, at_gateway: bool, out: &mut FieldViolations) {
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
        for (field, names) in self.header_lists() {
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
