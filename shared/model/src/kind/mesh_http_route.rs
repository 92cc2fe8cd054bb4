//! MeshHTTPRoute: which backends an HTTP request goes to, and how the request is modified. Other policies also use [`HeaderMatch`], [`BackendRef`] and
//! [`IntOrString`].
//!
//! The defaults of Kuma's schema (weight 1, header match `Exact`, redirect 302) are filled in when a route is written. As a result,
//! equivalent matches in two policies are stored in the same form.
//!
//! Source: Kuma, `pkg/plugins/policies/meshhttproute`, `api/common/v1alpha1/{header,targetref}.go`. Validation: [`validate`].

use base64::{Engine, engine::general_purpose::STANDARD};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::{
    common::{TargetKind, TargetRef},
    external_auth::ExternalAuth,
};
use crate::{duration::GoDuration, labels::Labels, validate::FieldViolations};

pub mod cors;
pub mod validate;

#[cfg(test)]
mod tests;

/// Label that a zone adds to a route's backend if the backend does not resolve to a service. The label's value is the reason.
pub const UNRESOLVED: &str = "ursa.io/unresolved";
/// Value of [`UNRESOLVED`] when no rule of an HTTPRoute matches the request.
pub const NO_MATCHING_RULE: &str = "NoMatchingRule";

/// Sends HTTP requests to backends by path, method, headers, query or weight. It can also change, redirect and mirror them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MeshHTTPRoute {
    /// The proxies whose outbound requests the policy applies to; absent means the whole mesh.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target_ref: Option<TargetRef>,
    /// The routes, by the destination that was called.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub to: Vec<HttpRouteTo>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HttpRouteTo {
    /// The services to which the routed requests are addressed, or the gateway at which the requests arrive.
    pub target_ref: TargetRef,
    /// The host names that the rules apply to. Only for gateways. Empty means all hosts of the gateway's listeners.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hostnames: Vec<String>,
    /// The routing rules.
    #[serde(default)]
    pub rules: Vec<HttpRouteRule>,
}

/// A routing rule: `default` applies to each request that meets one of the matches. If rules of several policies have equal `matches`, they are merged into
/// one rule.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HttpRouteRule {
    /// The conditions, of which a request must meet at least one. The list must not be empty.
    #[serde(default)]
    pub matches: Vec<HttpRouteMatch>,
    #[serde(default)]
    pub default: HttpRouteConf,
}

/// Computes the hash by which Kuma identifies a rule's matches: the SHA-256 of their JSON, in base64. Source: Kuma, `HashMatches` in
/// `pkg/plugins/policies/meshhttproute/api/v1alpha1/meshhttproute.go`, `pkg/xds/cache/sha256`.
pub fn hash_matches(matches: &[HttpRouteMatch]) -> String {
    // Characters that Go's encoder escapes and serde_json does not. In JSON they occur only inside strings.
    const ESCAPED: [(char, &str); 5] = [
        ('&', "\\u0026"),
        ('<', "\\u003c"),
        ('>', "\\u003e"),
        ('\u{2028}', "\\u2028"),
        ('\u{2029}', "\\u2029"),
    ];
    let json = serde_json::to_string(matches).expect("matches are texts and enums, which always have a JSON form");
    let json = ESCAPED.iter().fold(json, |json, (raw, escaped)| json.replace(*raw, escaped));
    STANDARD.encode(Sha256::digest(json))
}

/// A condition on a request. All fields that are set must match. If no field is set, every request matches.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HttpRouteMatch {
    /// Matches the path of the request, without its query.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<PathMatch>,
    /// Matches the method of the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub method: Option<HttpMethod>,
    /// Conditions on query parameters. All must match.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub query_params: Option<Vec<QueryParamMatch>>,
    /// Conditions on headers. All must match.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub headers: Option<Vec<HeaderMatch>>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PathMatch {
    /// The path, its prefix, or a regular expression in RE2 syntax.
    pub value: String,
    /// How `value` is compared with the path.
    #[serde(rename = "type")]
    pub kind: PathMatchType,
}

/// How a path is matched. The variants are in the order of route precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum PathMatchType {
    Exact,
    /// Matches whole path segments: `/a` matches `/a` and `/a/b`, not `/ab`.
    PathPrefix,
    RegularExpression,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum HttpMethod {
    Connect,
    Delete,
    Get,
    Head,
    Options,
    Patch,
    Post,
    Put,
    Trace,
}

impl HttpMethod {
    /// Returns the method's name as it appears in an HTTP request, such as `GET`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Connect => "CONNECT",
            Self::Delete => "DELETE",
            Self::Get => "GET",
            Self::Head => "HEAD",
            Self::Options => "OPTIONS",
            Self::Patch => "PATCH",
            Self::Post => "POST",
            Self::Put => "PUT",
            Self::Trace => "TRACE",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct QueryParamMatch {
    /// How `value` is compared with the parameter.
    #[serde(rename = "type")]
    pub kind: QueryParamMatchType,
    /// The name of the query parameter.
    pub name: String,
    /// The value, or a regular expression in RE2 syntax.
    pub value: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum QueryParamMatchType {
    Exact,
    RegularExpression,
}

/// A condition on one header. The name is in lower case. If several conditions name the same header, only the first applies.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct HeaderMatch {
    /// How the header is matched. Default: `Exact`.
    #[serde(rename = "type", default)]
    pub kind: HeaderMatchType,
    /// The name of the header, in lower case.
    pub name: String,
    /// The value, its prefix, or a regular expression in RE2 syntax. Omit it for `Present` and `Absent`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub value: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum HeaderMatchType {
    #[default]
    Exact,
    Present,
    RegularExpression,
    Absent,
    /// Matches a prefix of the header's value. An empty prefix has the same effect as `Present`.
    Prefix,
}

/// The action of a rule. Absent fields are taken from policies of lower precedence.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HttpRouteConf {
    /// Changes to the matching requests and their responses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub filters: Option<Vec<HttpRouteFilter>>,
    /// Where the requests go. If absent or empty, they go to the service that was called.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backend_refs: Option<Vec<HttpBackendRef>>,
    /// Maximum size of a request body. A larger request gets 413. Only for gateways.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_request_bytes: Option<u64>,
    /// The timeout for the whole response. It overrides the request timeout of a MeshTimeout. Zero means no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_timeout: Option<GoDuration>,
}

impl HttpRouteConf {
    /// Returns the services and weights of the rule's backends, in order.
    pub fn references(&self) -> Vec<BackendRef> {
        self.backend_refs.iter().flatten().map(HttpBackendRef::reference).collect()
    }

    /// Returns the rule's external authorization filters, in order. Each filter calls a service that must allow the request.
    pub fn external_auth(&self) -> impl Iterator<Item = &ExternalAuth> {
        self.filters.iter().flatten().filter_map(|filter| filter.external_auth.as_ref())
    }
}

/// A filter that changes requests or responses. Only the field that corresponds to `type` is set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HttpRouteFilter {
    /// The type of filter.
    #[serde(rename = "type")]
    pub kind: FilterType,
    /// Changes the headers of the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_header_modifier: Option<HeaderModifier>,
    /// Changes the headers of the response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub response_header_modifier: Option<HeaderModifier>,
    /// Responds with a redirect, instead of calling a backend.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_redirect: Option<RequestRedirect>,
    /// Changes the host or path that the backend gets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url_rewrite: Option<UrlRewrite>,
    /// Sends a copy of the request to another service, and ignores its response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_mirror: Option<RequestMirror>,
    /// Allows browsers to call from other origins (CORS). Only for gateways.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cors: Option<cors::CorsConf>,
    /// Asks a service whether each request may pass. Only for gateways.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub external_auth: Option<ExternalAuth>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FilterType {
    RequestHeaderModifier,
    ResponseHeaderModifier,
    RequestRedirect,
    #[serde(rename = "URLRewrite")]
    UrlRewrite,
    RequestMirror,
    /// Answers CORS requests. Only the routes of a gateway can have this filter.
    #[serde(rename = "CORS")]
    Cors,
    /// Asks a service whether each request may pass. Only the routes of a gateway can have this filter.
    ExternalAuth,
}

/// Changes to the headers of a request or response. A header name may appear only once across `set`, `add` and `remove`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeaderModifier {
    /// Headers that replace those of the same name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub set: Option<Vec<HeaderValue>>,
    /// Headers that are added beside those of the same name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub add: Option<Vec<HeaderValue>>,
    /// The names of the headers to remove.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remove: Option<Vec<String>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeaderValue {
    /// The name of the header.
    pub name: String,
    /// The value of the header.
    pub value: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RequestRedirect {
    /// The scheme of the new URL. Default: that of the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scheme: Option<RedirectScheme>,
    /// The host of the new URL. Default: that of the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
    /// The path of the new URL. Default: that of the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<PathRewrite>,
    /// The port of the new URL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u32>,
    /// The status of the redirect: 301, 302, 303, 307 or 308.
    #[serde(default = "found")]
    pub status_code: u32,
}

fn found() -> u32 {
    302
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RedirectScheme {
    Http,
    Https,
}

impl RedirectScheme {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Https => "https",
        }
    }
}

/// A rewrite of the request path. Only the field that corresponds to `type` is set. `ReplacePrefixMatch` requires that all matches of the
/// rule are `PathPrefix`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PathRewrite {
    /// Which part of the path is replaced.
    #[serde(rename = "type")]
    pub kind: PathRewriteType,
    /// The new path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replace_full_path: Option<String>,
    /// The text that replaces the matched prefix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replace_prefix_match: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PathRewriteType {
    ReplaceFullPath,
    ReplacePrefixMatch,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UrlRewrite {
    /// New Host header.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<PathRewrite>,
    /// Must not be true. Kuma has this field, but does not support it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_to_backend_hostname: Option<bool>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RequestMirror {
    /// The percentage of requests to mirror. If absent, all requests are mirrored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub percentage: Option<IntOrString>,
    /// The service that gets the copies.
    pub backend_ref: BackendRef,
}

/// A reference to the service that receives a request. `labels` select the service; if several match, the oldest is used. `sectionName` or else `port` selects
/// the port. If both are absent, the service must have exactly one port.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackendRef {
    /// The kind of service, such as `MeshService`.
    pub kind: TargetKind,
    /// Selects the service by its labels, such as `kuma.io/display-name` and `kuma.io/zone`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub labels: Option<Labels>,
    /// The name of the service's port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub section_name: Option<String>,
    /// The number of the service's port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u32>,
    /// The backend's share of the requests, relative to the sum of all weights. A backend with weight 0 gets no requests.
    #[serde(default = "one")]
    pub weight: u32,
}

/// A service that receives requests of a rule. `labels` select the service; if several match, the oldest is used. `sectionName` or else `port` selects
/// the port. If both are absent, the service must have exactly one port.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HttpBackendRef {
    /// The kind of service, such as `MeshService`.
    pub kind: TargetKind,
    /// Selects the service by its labels, such as `kuma.io/display-name` and `kuma.io/zone`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub labels: Option<Labels>,
    /// The name of the service's port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub section_name: Option<String>,
    /// The number of the service's port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u32>,
    /// The backend's share of the requests, relative to the sum of all weights. A backend with weight 0 gets no requests.
    #[serde(default = "one")]
    pub weight: u32,
    /// Changes the headers of the requests to this backend. The rule's filters apply afterwards.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_header_modifier: Option<HeaderModifier>,
    /// Changes the headers of this backend's responses. The rule's filters apply afterwards.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub response_header_modifier: Option<HeaderModifier>,
}

impl HttpBackendRef {
    /// Returns the service and the weight, without the header modifiers.
    pub fn reference(&self) -> BackendRef {
        BackendRef {
            kind: self.kind,
            labels: self.labels.clone(),
            section_name: self.section_name.clone(),
            port: self.port,
            weight: self.weight,
        }
    }
}

impl From<BackendRef> for HttpBackendRef {
    fn from(backend: BackendRef) -> Self {
        Self {
            kind: backend.kind,
            labels: backend.labels,
            section_name: backend.section_name,
            port: backend.port,
            weight: backend.weight,
            request_header_modifier: None,
            response_header_modifier: None,
        }
    }
}

fn one() -> u32 {
    1
}

impl BackendRef {
    /// Returns the name of the referenced port: `sectionName` or else the port number. Returns `None` if neither is set.
    pub fn section(&self) -> Option<String> {
        match (&self.section_name, self.port) {
            (Some(name), _) if !name.is_empty() => Some(name.clone()),
            (_, Some(port)) if port > 0 => Some(port.to_string()),
            _ => None,
        }
    }
}

/// A number in a Kubernetes resource. Users write it as an integer (`10`) or, if it has decimals, as a string (`"10.5"`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged, expecting = "must be a whole number, or a text with a decimal number")]
pub enum IntOrString {
    Int(i32),
    String(String),
}

/// Maximum length of a number that is written as a string, in bytes.
const MAX_NUMBER: usize = 32;

impl IntOrString {
    /// Returns the value in millionths, truncated. Returns `None` if the string is not a decimal number, or is too large. It avoids floats, so that every
    /// replica computes the same result.
    pub fn millionths(&self) -> Option<i64> {
        const SCALE: i64 = 1_000_000;
        let text = match self {
            Self::Int(n) => return i64::from(*n).checked_mul(SCALE),
            Self::String(s) => s.as_str(),
        };
        if text.len() > MAX_NUMBER {
            return None;
        }
        let (negative, digits) = match text.as_bytes().first()? {
            b'-' => (true, &text[1..]),
            b'+' => (false, &text[1..]),
            _ => (false, text),
        };
        let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
        if whole.is_empty() && fraction.is_empty() || !whole.bytes().chain(fraction.bytes()).all(|c| c.is_ascii_digit()) {
            return None;
        }
        let whole: i64 = if whole.is_empty() { 0 } else { whole.parse().ok()? };
        let mut place = SCALE;
        let mut part = 0;
        for digit in fraction.bytes().take(6) {
            place /= 10;
            part += i64::from(digit - b'0') * place;
        }
        let value = whole.checked_mul(SCALE)?.checked_add(part)?;
        Some(if negative { -value } else { value })
    }

    /// Checks that the value is a percentage from 0 to 100.
    pub fn validate_percentage(&self, at: &str, out: &mut FieldViolations) {
        match self.millionths() {
            None => out.add(at, "string must be a valid number"),
            Some(0..=100_000_000) => {}
            Some(_) => out.add(at, "must be in inclusive range [0.0, 100.0]"),
        }
    }
}
