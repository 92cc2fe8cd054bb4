//! MeshRetry: when and how often a proxy tries a request or connection again. Every configuration field is optional, so that a merge of policies can tell
//! which fields are unset. Source: Kuma, `pkg/plugins/policies/meshretry`.

use serde::{Deserialize, Serialize};

use super::{
    ResourceSpec,
    common::{DESTINATIONS_AND_ROUTES, TargetItem, TargetKind, TargetRef, validate_items, validate_len, validate_target_ref},
    mesh_http_route::{HeaderMatch, validate::validate_header_name},
};
use crate::{
    duration::GoDuration,
    labels::Labels,
    validate::{FieldViolations, one_of},
};

/// Maximum number of items in each list of the configuration.
const MAX_LIST: usize = 64;

/// Retries failed requests and connection attempts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MeshRetry {
    /// The proxies whose outbound traffic the policy applies to; absent means the whole mesh.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target_ref: Option<TargetRef>,
    /// The retries, by destination.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub to: Vec<TargetItem<RetryConf>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetryConf {
    /// The retries of TCP connection attempts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tcp: Option<TcpRetry>,
    /// The retries of HTTP requests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http: Option<HttpRetry>,
    /// The retries of gRPC calls. With this section, a call can reach the application more than once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grpc: Option<GrpcRetry>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TcpRetry {
    /// Maximum number of connection attempts, including the first. At least 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_connect_attempt: Option<u32>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HttpRetry {
    /// Maximum number of retries. 0 disables retries. If absent, Envoy's default of 1 applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub num_retries: Option<u32>,
    /// The timeout of each attempt. `0s` disables it. If absent, the route's timeout applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub per_try_timeout: Option<GoDuration>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub back_off: Option<RetryBackOff>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rate_limited_back_off: Option<RateLimitedBackOff>,
    /// The conditions for a retry: `5xx`, `GatewayError`, `Reset`, `Retriable4xx`, `ConnectFailure`, `EnvoyRatelimited`, `RefusedStream`,
    /// `Http3PostConnectFailure`, or a status such as `"503"`. Every method is retried, unless the list names methods, as in
    /// `HttpMethodGet`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_on: Option<Vec<String>>,
    /// Also retries responses that have one of these headers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retriable_response_headers: Option<Vec<HeaderMatch>>,
    /// Retries only requests that have one of these headers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retriable_request_headers: Option<Vec<HeaderMatch>>,
    /// Which endpoints a retry avoids. By default it goes to another instance, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_selection: Option<Vec<RetryHostPredicate>>,
    /// Maximum number of attempts to find an endpoint that `hostSelection` accepts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_selection_max_attempts: Option<i64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GrpcRetry {
    /// Maximum number of retries. 0 disables retries. If absent, Envoy's default of 1 applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub num_retries: Option<u32>,
    /// The timeout of each attempt. `0s` disables it. If absent, the route's timeout applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub per_try_timeout: Option<GoDuration>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub back_off: Option<RetryBackOff>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rate_limited_back_off: Option<RateLimitedBackOff>,
    /// The conditions for a retry: `Canceled`, `DeadlineExceeded`, `Internal`, `ResourceExhausted` or `Unavailable`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_on: Option<Vec<String>>,
}

/// Exponential back-off between tries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RetryBackOff {
    /// The base interval of the back-off. Default 25 ms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base_interval: Option<GoDuration>,
    /// The maximum interval between attempts. Default: ten times the base interval.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_interval: Option<GoDuration>,
}

/// A back-off whose interval comes from a response header, such as `Retry-After`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RateLimitedBackOff {
    /// The headers that say when to retry. The list must not be empty. The first header that can be parsed is used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reset_headers: Option<Vec<ResetHeader>>,
    /// The maximum interval between attempts. Default 300 s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_interval: Option<GoDuration>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResetHeader {
    /// The name of the response header, such as `retry-after`.
    pub name: String,
    /// The meaning of the header's value.
    pub format: ResetFormat,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ResetFormat {
    /// Seconds to wait.
    Seconds,
    /// When to retry, in seconds since the Unix epoch.
    UnixTimestamp,
}

/// A rule for choosing the upstream host to which a retry is sent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RetryHostPredicate {
    /// Which endpoints to avoid.
    #[serde(rename = "predicate")]
    pub kind: RetryPredicateType,
    /// For `OmitHostsWithTags`: the tags of the endpoints to avoid.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tags: Option<Labels>,
    /// For `OmitPreviousPriorities`: the number of attempts after which Envoy recomputes which priorities to skip. It must be greater than
    /// 0.
    #[serde(default = "two")]
    pub update_frequency: i32,
}

fn two() -> i32 {
    2
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RetryPredicateType {
    OmitPreviousHosts,
    OmitHostsWithTags,
    OmitPreviousPriorities,
}

/// One condition of `http.retryOn`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HttpRetryOn {
    /// Retries on the Envoy condition with this name.
    Condition(&'static str),
    /// Retries only requests with this method.
    Method(&'static str),
    /// Retries responses with this status.
    Status(u32),
}

/// The named conditions of `http.retryOn`, in Kuma's spelling.
const HTTP_RETRY_ON: [(&str, HttpRetryOn); 17] = [
    ("5xx", HttpRetryOn::Condition("5xx")),
    ("GatewayError", HttpRetryOn::Condition("gateway-error")),
    ("Reset", HttpRetryOn::Condition("reset")),
    ("Retriable4xx", HttpRetryOn::Condition("retriable-4xx")),
    ("ConnectFailure", HttpRetryOn::Condition("connect-failure")),
    ("EnvoyRatelimited", HttpRetryOn::Condition("envoy-ratelimited")),
    ("RefusedStream", HttpRetryOn::Condition("refused-stream")),
    ("Http3PostConnectFailure", HttpRetryOn::Condition("http3-post-connect-failure")),
    ("HttpMethodConnect", HttpRetryOn::Method("CONNECT")),
    ("HttpMethodDelete", HttpRetryOn::Method("DELETE")),
    ("HttpMethodGet", HttpRetryOn::Method("GET")),
    ("HttpMethodHead", HttpRetryOn::Method("HEAD")),
    ("HttpMethodOptions", HttpRetryOn::Method("OPTIONS")),
    ("HttpMethodPatch", HttpRetryOn::Method("PATCH")),
    ("HttpMethodPost", HttpRetryOn::Method("POST")),
    ("HttpMethodPut", HttpRetryOn::Method("PUT")),
    ("HttpMethodTrace", HttpRetryOn::Method("TRACE")),
];

/// The conditions of `grpc.retryOn`, and Envoy's names for them. Kuma sends `canceled`, which Envoy ignores as unknown. Ursa sends Envoy's spelling, so that
/// the condition works.
const GRPC_RETRY_ON: [(&str, &str); 5] = [
    ("Canceled", "cancelled"),
    ("DeadlineExceeded", "deadline-exceeded"),
    ("Internal", "internal"),
    ("ResourceExhausted", "resource-exhausted"),
    ("Unavailable", "unavailable"),
];

/// Looks up a name in a table.
fn named<T: Copy>(table: &[(&str, T)], name: &str) -> Option<T> {
    table.iter().find(|(known, _)| *known == name).map(|(_, value)| *value)
}

impl HttpRetryOn {
    /// Parses a retry condition, which is either a name or a known HTTP status code.
    pub fn parse(text: &str) -> Option<Self> {
        let status = || text.parse().ok().filter(|code| text.len() == 3 && is_known_status(*code));
        named(&HTTP_RETRY_ON, text).or_else(|| status().map(Self::Status))
    }
}

/// Whether Go's `http.StatusText` knows the status code. Kuma accepts exactly these codes.
fn is_known_status(code: u32) -> bool {
    matches!(code, 100..=103 | 200..=208 | 226 | 300..=305 | 307 | 308 | 400..=418 | 421..=426 | 428 | 429 | 431 | 451 | 500..=508 | 510 | 511)
}

/// Envoy's name of a condition of `grpc.retryOn`.
pub fn grpc_retry_on(text: &str) -> Option<&'static str> {
    named(&GRPC_RETRY_ON, text)
}

impl RetryBackOff {
    fn validate(&self, at: &str, out: &mut FieldViolations) {
        if self.base_interval.is_none() && self.max_interval.is_none() {
            out.add(at, "must not be empty");
        }
        // Envoy refuses an interval of zero, so refuse it here, before it reaches every proxy.
        for (field, interval) in [("baseInterval", self.base_interval), ("maxInterval", self.max_interval)] {
            if interval.is_some_and(|d| d.0.is_zero()) {
                out.add(format!("{at}.{field}"), "must be greater than zero when defined");
            }
        }
    }
}

impl RateLimitedBackOff {
    fn validate(&self, at: &str, out: &mut FieldViolations) {
        if self.max_interval.is_some_and(|d| d.0.is_zero()) {
            out.add(format!("{at}.maxInterval"), "must be defined and greater than zero");
        }
        let headers = self.reset_headers.as_deref().unwrap_or_default();
        if headers.is_empty() {
            out.add(format!("{at}.resetHeaders"), "must be defined");
        }
        validate_len(&format!("{at}.resetHeaders"), headers, MAX_LIST, out);
        for (i, header) in headers.iter().enumerate() {
            validate_header_name(&format!("{at}.resetHeaders[{i}].name"), &header.name, out);
        }
    }
}

impl HttpRetry {
    fn validate(&self, at: &str, out: &mut FieldViolations) {
        // As in Kuma, a section with only hostSelectionMaxAttempts counts as empty.
        if *self
            == (Self {
                host_selection_max_attempts: self.host_selection_max_attempts,
                ..Self::default()
            })
        {
            out.add(at, "must not be empty");
        }
        if let Some(back_off) = &self.back_off {
            back_off.validate(&format!("{at}.backOff"), out);
        }
        if let Some(back_off) = &self.rate_limited_back_off {
            back_off.validate(&format!("{at}.rateLimitedBackOff"), out);
        }
        let retry_on = self.retry_on.as_deref().unwrap_or_default();
        validate_len(&format!("{at}.retryOn"), retry_on, MAX_LIST, out);
        for (i, condition) in retry_on.iter().enumerate() {
            if HttpRetryOn::parse(condition).is_none() {
                let names = one_of(HTTP_RETRY_ON.map(|(name, _)| name));
                out.add(format!("{at}.retryOn[{i}]"), format!("{names}, or a status code such as 503"));
            }
        }
        for (field, headers) in [
            ("retriableResponseHeaders", &self.retriable_response_headers),
            ("retriableRequestHeaders", &self.retriable_request_headers),
        ] {
            let headers = headers.as_deref().unwrap_or_default();
            validate_len(&format!("{at}.{field}"), headers, MAX_LIST, out);
            for (i, header) in headers.iter().enumerate() {
                header.validate(&format!("{at}.{field}[{i}]"), out);
            }
        }
        let predicates = self.host_selection.as_deref().unwrap_or_default();
        validate_len(&format!("{at}.hostSelection"), predicates, MAX_LIST, out);
        let mut priorities = false;
        for (i, predicate) in predicates.iter().enumerate() {
            let at = format!("{at}.hostSelection[{i}]");
            match predicate.kind {
                RetryPredicateType::OmitPreviousHosts => {}
                RetryPredicateType::OmitHostsWithTags => match &predicate.tags {
                    None => out.add(format!("{at}.tags"), "must be defined"),
                    Some(tags) if tags.len() > MAX_LIST => out.add(format!("{at}.tags"), format!("must have at most {MAX_LIST} items")),
                    Some(_) => {}
                },
                RetryPredicateType::OmitPreviousPriorities => {
                    if std::mem::replace(&mut priorities, true) {
                        out.add(format!("{at}.predicate"), "OmitPreviousPriorities must only be specified once");
                    }
                    if predicate.update_frequency <= 0 {
                        out.add(format!("{at}.updateFrequency"), "must be defined and greater than zero");
                    }
                }
            }
        }
        if self.host_selection_max_attempts.is_some_and(|n| n < 0) {
            out.add(format!("{at}.hostSelectionMaxAttempts"), "must not be negative when defined");
        }
    }
}

impl GrpcRetry {
    fn validate(&self, at: &str, out: &mut FieldViolations) {
        if *self == Self::default() {
            out.add(at, "must not be empty");
        }
        if let Some(back_off) = &self.back_off {
            back_off.validate(&format!("{at}.backOff"), out);
        }
        if let Some(back_off) = &self.rate_limited_back_off {
            back_off.validate(&format!("{at}.rateLimitedBackOff"), out);
        }
        let retry_on = self.retry_on.as_deref().unwrap_or_default();
        validate_len(&format!("{at}.retryOn"), retry_on, MAX_LIST, out);
        for (i, condition) in retry_on.iter().enumerate() {
            if grpc_retry_on(condition).is_none() {
                out.add(format!("{at}.retryOn[{i}]"), one_of(GRPC_RETRY_ON.map(|(name, _)| name)));
            }
        }
    }
}

impl RetryConf {
    fn validate(&self, at: &str, out: &mut FieldViolations) {
        if *self == Self::default() {
            out.add(at, "at least one of the 'tcp', 'http', 'grpc' must be specified");
        }
        match self.tcp.as_ref().map(|tcp| tcp.max_connect_attempt) {
            Some(None) => out.add(format!("{at}.tcp"), "must not be empty"),
            Some(Some(0)) => out.add(format!("{at}.tcp.maxConnectAttempt"), "must be greater than 0"),
            _ => {}
        }
        if let Some(http) = &self.http {
            http.validate(&format!("{at}.http"), out);
        }
        if let Some(grpc) = &self.grpc {
            grpc.validate(&format!("{at}.grpc"), out);
        }
    }
}

impl ResourceSpec for MeshRetry {
    fn validate(&self, out: &mut FieldViolations) {
        if let Some(target) = &self.target_ref {
            validate_target_ref("targetRef", target, &[TargetKind::Mesh, TargetKind::Dataplane], false, out);
        }
        validate_items("to", &self.to, &DESTINATIONS_AND_ROUTES, out, |to, at, out| {
            to.default.validate(at, out)
        });
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::Kind;

    fn canonical(spec: Value) -> Result<Value, Vec<String>> {
        (Kind::MeshRetry.descriptor().canonical)(spec).map_err(|v| v.0.into_iter().map(|v| v.field).collect())
    }

    fn to_mesh(conf: Value) -> Value {
        json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": conf}]})
    }

    #[test]
    fn spec_with_every_field_round_trips() {
        let limited = json!({"resetHeaders": [{"name": "retry-after", "format": "Seconds"}, {"name": "x", "format": "UnixTimestamp"}], "maxInterval": "5m0s"});
        let spec = to_mesh(json!({
            "tcp": {"maxConnectAttempt": 5},
            "http": {
                "numRetries": 0, "perTryTimeout": "16s", "backOff": {"baseInterval": "25ms", "maxInterval": "250ms"}, "rateLimitedBackOff": limited,
                "retryOn": ["5xx", "HttpMethodGet", "503"],
                "retriableResponseHeaders": [{"type": "Present", "name": "a"}], "retriableRequestHeaders": [{"type": "Exact", "name": "b", "value": "c"}],
                "hostSelection": [{"predicate": "OmitPreviousHosts", "updateFrequency": 2},
                                  {"predicate": "OmitHostsWithTags", "tags": {"a": "b"}, "updateFrequency": 2},
                                  {"predicate": "OmitPreviousPriorities", "updateFrequency": 3}],
                "hostSelectionMaxAttempts": 2
            },
            "grpc": {"numRetries": 1, "perTryTimeout": "0s", "backOff": {"maxInterval": "1s"}, "rateLimitedBackOff": limited,
                     "retryOn": ["Canceled", "DeadlineExceeded", "Internal", "ResourceExhausted", "Unavailable"]}
        }));
        assert_eq!(canonical(spec.clone()), Ok(spec));
        assert_eq!(canonical(json!({})), Ok(json!({})));
    }

    #[test]
    fn retry_on_conditions_parse_and_invalid_ones_fail() {
        assert_eq!(HttpRetryOn::parse("GatewayError"), Some(HttpRetryOn::Condition("gateway-error")));
        assert_eq!(HttpRetryOn::parse("HttpMethodPut"), Some(HttpRetryOn::Method("PUT")));
        assert_eq!(HttpRetryOn::parse("429"), Some(HttpRetryOn::Status(429)));
        for bad in ["5XX", "306", "599", "+50", "0500", "", "Get", "gateway-error"] {
            assert_eq!(HttpRetryOn::parse(bad), None, "{bad}");
        }
        assert_eq!(grpc_retry_on("Unavailable"), Some("unavailable"));
        assert_eq!(grpc_retry_on("unavailable"), None);
    }

    #[test]
    fn invalid_spec_error_names_the_field() {
        let at = |rest: &str| vec![format!("to[0].default{rest}")];
        for (spec, want) in [
            (to_mesh(json!({})), at("")),
            (to_mesh(json!({"tcp": {}})), at(".tcp")),
            (to_mesh(json!({"tcp": {"maxConnectAttempt": 0}})), at(".tcp.maxConnectAttempt")),
            (to_mesh(json!({"http": {}})), at(".http")),
            (to_mesh(json!({"http": {"hostSelectionMaxAttempts": 2}})), at(".http")),
            (to_mesh(json!({"grpc": {}})), at(".grpc")),
            (to_mesh(json!({"http": {"backOff": {}}})), at(".http.backOff")),
            (
                to_mesh(json!({"grpc": {"backOff": {"baseInterval": "0s"}}})),
                at(".grpc.backOff.baseInterval"),
            ),
            (
                to_mesh(json!({"http": {"rateLimitedBackOff": {}}})),
                at(".http.rateLimitedBackOff.resetHeaders"),
            ),
            (
                to_mesh(json!({"http": {"rateLimitedBackOff": {"resetHeaders": []}}})),
                at(".http.rateLimitedBackOff.resetHeaders"),
            ),
            (
                to_mesh(json!({"http": {"rateLimitedBackOff": {"resetHeaders": [{"name": "", "format": "Seconds"}]}}})),
                at(".http.rateLimitedBackOff.resetHeaders[0].name"),
            ),
            (
                to_mesh(
                    json!({"http": {"rateLimitedBackOff": {"resetHeaders": [{"name": "a", "format": "Seconds"}], "maxInterval": "0s"}}}),
                ),
                at(".http.rateLimitedBackOff.maxInterval"),
            ),
            (to_mesh(json!({"http": {"retryOn": ["5xx", "5XX"]}})), at(".http.retryOn[1]")),
            (to_mesh(json!({"grpc": {"retryOn": ["Cancelled"]}})), at(".grpc.retryOn[0]")),
            (
                to_mesh(json!({"http": {"retriableRequestHeaders": [{"name": "A"}]}})),
                at(".http.retriableRequestHeaders[0].name"),
            ),
            (
                to_mesh(json!({"http": {"hostSelection": [{"predicate": "OmitHostsWithTags"}]}})),
                at(".http.hostSelection[0].tags"),
            ),
            (
                to_mesh(json!({"http": {"hostSelection": [{"predicate": "OmitPreviousPriorities", "updateFrequency": 0}]}})),
                at(".http.hostSelection[0].updateFrequency"),
            ),
            (
                to_mesh(
                    json!({"http": {"hostSelection": [{"predicate": "OmitPreviousPriorities"}, {"predicate": "OmitPreviousPriorities"}]}}),
                ),
                at(".http.hostSelection[1].predicate"),
            ),
            (
                to_mesh(json!({"http": {"hostSelection": [{"predicate": "Other"}]}})),
                at(".http.hostSelection[0].predicate"),
            ),
            (
                json!({"to": [{"targetRef": {"kind": "Dataplane"}, "default": {"tcp": {"maxConnectAttempt": 1}}}]}),
                vec!["to[0].targetRef.kind".into()],
            ),
        ] {
            assert_eq!(canonical(spec.clone()).unwrap_err(), want, "{spec}");
        }
    }
}
