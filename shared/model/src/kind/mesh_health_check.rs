//! MeshHealthCheck: callers probe the endpoints of a service periodically and exclude the unhealthy ones.
//! Source: Kuma, `pkg/plugins/policies/meshhealthcheck`.

use base64::{Engine, engine::general_purpose::STANDARD};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{
    ResourceSpec,
    common::{DESTINATIONS, TargetItem, TargetKind, TargetRef, validate_items, validate_len, validate_target_ref},
    mesh_rate_limit::AddedHeaders,
};
use crate::{duration::GoDuration, validate::FieldViolations};

/// Maximum number of items in each list of the configuration.
const MAX_LIST: usize = 64;
/// Maximum length of a string in the configuration, in bytes.
const MAX_TEXT: usize = 1024;

/// Makes callers check the endpoints of a service, and stop calling unhealthy ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MeshHealthCheck {
    /// The proxies whose outbound traffic the policy applies to; absent means the whole mesh.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target_ref: Option<TargetRef>,
    /// The checks, by destination.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub to: Vec<TargetItem<HealthCheckConf>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HealthCheckConf {
    /// The interval between checks. Default 1 min.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interval: Option<GoDuration>,
    /// The timeout of one check. Default 15 s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout: Option<GoDuration>,
    /// Consecutive failures after which an endpoint is excluded. Default 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unhealthy_threshold: Option<i32>,
    /// Consecutive successes after which an endpoint is used again. Default 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub healthy_threshold: Option<i32>,
    /// In Kuma, the maximum random delay before the first check. It has no effect in Ursa.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub initial_jitter: Option<GoDuration>,
    /// Maximum random time added to each interval.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interval_jitter: Option<GoDuration>,
    /// Maximum random time added to each interval, in percent of the interval: 0 to 100.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interval_jitter_percent: Option<u32>,
    /// The behavior when most endpoints are unhealthy (Envoy's panic mode). If true, requests fail. If false, they go to all endpoints,
    /// including the unhealthy ones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fail_traffic_on_panic: Option<bool>,
    /// A file on the caller's machine for health check events.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub event_log_path: Option<String>,
    /// Logs every failed check to `eventLogPath`, not only the first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub always_log_health_check_failures: Option<bool>,
    /// The check interval that is used until the proxy has sent its first request to the service. Default 1 min.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub no_traffic_interval: Option<GoDuration>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tcp: Option<TcpHealthCheck>,
    /// The check of an HTTP port. A MeshTrafficPermission must allow the caller.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http: Option<HttpHealthCheck>,
    /// The check of a gRPC port, by gRPC's health checking protocol.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grpc: Option<GrpcHealthCheck>,
    /// Whether checks reuse their connection. Default true.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reuse_connection: Option<bool>,
}

/// A TCP health check. If `receive` is not set, the check passes as soon as the connection succeeds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TcpHealthCheck {
    /// Turns the TCP check off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disabled: Option<bool>,
    /// The payload to send, in base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub send: Option<String>,
    /// Base64 blocks that the response must contain, in this order.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub receive: Option<Vec<String>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HttpHealthCheck {
    /// Checks the port by `tcp` instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disabled: Option<bool>,
    /// The path to request. Default `/`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// Headers for the check's request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_headers_to_add: Option<AddedHeaders>,
    /// The statuses that count as healthy. Default: only 200.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expected_statuses: Option<Vec<u32>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GrpcHealthCheck {
    /// Checks the port by `tcp` instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disabled: Option<bool>,
    /// The service name to send in `grpc.health.v1.HealthCheckRequest`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_name: Option<String>,
    /// The `:authority` header of the check's request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authority: Option<String>,
}

/// Decodes a base64 payload of a TCP check. Invalid base64 is used unchanged. Such a value can only come from another control plane,
/// because local writes are validated.
pub fn payload(text: &str) -> Vec<u8> {
    STANDARD.decode(text).unwrap_or_else(|_| text.as_bytes().to_vec())
}

/// Validates a value that goes into the request line or a request header.
fn validate_line(at: String, text: Option<&String>, out: &mut FieldViolations) {
    if text.is_some_and(|text| text.len() > MAX_TEXT || text.contains(['\0', '\r', '\n'])) {
        out.add(at, format!("must have at most {MAX_TEXT} bytes, without line breaks or NUL"));
    }
}

impl HealthCheckConf {
    fn validate(&self, at: &str, out: &mut FieldViolations) {
        let positive = "must be greater than zero when defined";
        for (field, duration) in [
            ("interval", self.interval),
            ("timeout", self.timeout),
            ("initialJitter", self.initial_jitter),
            ("intervalJitter", self.interval_jitter),
            ("noTrafficInterval", self.no_traffic_interval),
        ] {
            if duration.is_some_and(|d| d.0.is_zero()) {
                out.add(format!("{at}.{field}"), positive);
            }
        }
        for (field, threshold) in [
            ("unhealthyThreshold", self.unhealthy_threshold),
            ("healthyThreshold", self.healthy_threshold),
        ] {
            if threshold.is_some_and(|n| n <= 0) {
                out.add(format!("{at}.{field}"), positive);
            }
        }
        if self.interval_jitter_percent.is_some_and(|percent| percent > 100) {
            out.add(format!("{at}.intervalJitterPercent"), "must be in inclusive range [0, 100]");
        }
        let is_path = |path: &String| path.starts_with('/') && !path.contains('\0') && path.len() <= MAX_TEXT;
        if self.event_log_path.as_ref().is_some_and(|path| !is_path(path)) {
            out.add(format!("{at}.eventLogPath"), "must be a valid path when defined");
        }
        if self.http.is_none() && self.tcp.is_none() && self.grpc.is_none() {
            out.add(at, "must have at least one defined: http, tcp, grpc");
        }
        if let Some(http) = &self.http {
            http.validate(&format!("{at}.http"), out);
        }
        if let Some(grpc) = &self.grpc {
            validate_line(format!("{at}.grpc.authority"), grpc.authority.as_ref(), out);
        }
    }

    fn validate_written(&self, at: &str, out: &mut FieldViolations) {
        let Some(tcp) = &self.tcp else { return };
        let receive = tcp.receive.as_deref().unwrap_or_default();
        validate_len(&format!("{at}.tcp.receive"), receive, MAX_LIST, out);
        let blocks = receive.iter().enumerate().map(|(i, text)| (format!("receive[{i}]"), text));
        for (field, text) in tcp.send.iter().map(|text| ("send".to_owned(), text)).chain(blocks) {
            if STANDARD.decode(text).is_err() {
                out.add(format!("{at}.tcp.{field}"), "must be base64");
            }
        }
    }
}

impl HttpHealthCheck {
    fn validate(&self, at: &str, out: &mut FieldViolations) {
        let path = format!("{at}.path");
        if self.path.as_ref().is_some_and(String::is_empty) {
            out.add(path, "must be defined");
        } else {
            validate_line(path, self.path.as_ref(), out);
        }
        if let Some(headers) = &self.request_headers_to_add {
            headers.validate(&format!("{at}.requestHeadersToAdd"), out);
        }
        let statuses = self.expected_statuses.as_deref().unwrap_or_default();
        validate_len(&format!("{at}.expectedStatuses"), statuses, MAX_LIST, out);
        for (i, status) in statuses.iter().enumerate() {
            if !(100..600).contains(status) {
                out.add(format!("{at}.expectedStatuses[{i}]"), "must be in inclusive range [100, 599]");
            }
        }
    }
}

impl ResourceSpec for MeshHealthCheck {
    fn validate(&self, out: &mut FieldViolations) {
        if let Some(target) = &self.target_ref {
            validate_target_ref("targetRef", target, &[TargetKind::Mesh, TargetKind::Dataplane], false, out);
        }
        validate_items("to", &self.to, &DESTINATIONS, out, |to, at, out| to.default.validate(at, out));
    }

    fn validate_written(&self, _: &Value, out: &mut FieldViolations) {
        for (i, to) in self.to.iter().enumerate() {
            to.default.validate_written(&format!("to[{i}].default"), out);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::Kind;

    fn canonical(spec: Value) -> Result<Value, Vec<String>> {
        (Kind::MeshHealthCheck.descriptor().canonical)(spec).map_err(|v| v.0.into_iter().map(|v| v.field).collect())
    }

    fn to_mesh(conf: Value) -> Value {
        json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": conf}]})
    }

    #[test]
    fn spec_with_every_field_round_trips() {
        let spec = to_mesh(json!({
            "interval": "10s", "timeout": "2s", "unhealthyThreshold": 3, "healthyThreshold": 1, "initialJitter": "5s", "intervalJitter": "6s",
            "intervalJitterPercent": 10, "failTrafficOnPanic": true, "eventLogPath": "/tmp/health.log", "alwaysLogHealthCheckFailures": true,
            "noTrafficInterval": "10s", "reuseConnection": true,
            "tcp": {"disabled": true, "send": "Zm9v", "receive": ["YmFy", "YmF6"]},
            "http": {"disabled": false, "path": "/health", "expectedStatuses": [200, 201],
                "requestHeadersToAdd": {"set": [{"name": "x-a", "value": "1"}], "add": [{"name": "x-b", "value": "2"}]}},
            "grpc": {"disabled": false, "serviceName": "backend", "authority": "backend.test"}
        }));
        assert_eq!(canonical(spec.clone()), Ok(spec));
    }

    #[test]
    fn invalid_spec_error_names_the_field() {
        let with = |field: &str, value: Value| {
            let mut conf = json!({"tcp": {}});
            conf[field] = value;
            to_mesh(conf)
        };
        for (spec, want) in [
            (to_mesh(json!({"interval": "1s"})), "to[0].default"),
            (with("interval", json!("0s")), "to[0].default.interval"),
            (with("timeout", json!("0s")), "to[0].default.timeout"),
            (with("unhealthyThreshold", json!(0)), "to[0].default.unhealthyThreshold"),
            (with("healthyThreshold", json!(-1)), "to[0].default.healthyThreshold"),
            (with("intervalJitterPercent", json!(101)), "to[0].default.intervalJitterPercent"),
            (with("noTrafficInterval", json!("0s")), "to[0].default.noTrafficInterval"),
            (with("eventLogPath", json!("#not_valid_path")), "to[0].default.eventLogPath"),
            (with("http", json!({"path": ""})), "to[0].default.http.path"),
            (with("http", json!({"path": "/a\n"})), "to[0].default.http.path"),
            (
                with("http", json!({"expectedStatuses": [200, 99]})),
                "to[0].default.http.expectedStatuses[1]",
            ),
            (
                with("http", json!({"requestHeadersToAdd": {"set": [{"name": "a b", "value": ""}]}})),
                "to[0].default.http.requestHeadersToAdd.set[0].name",
            ),
            (with("grpc", json!({"authority": "a\r"})), "to[0].default.grpc.authority"),
            (
                json!({"to": [{"targetRef": {"kind": "MeshHTTPRoute", "labels": {"a": "b"}}, "default": {"tcp": {}}}]}),
                "to[0].targetRef.kind",
            ),
        ] {
            assert_eq!(canonical(spec.clone()).unwrap_err(), [want], "{spec}");
        }
        let ping = to_mesh(json!({"tcp": {"send": "ping!", "receive": ["YQ==", "b"]}}));
        assert!(canonical(ping.clone()).is_ok(), "a peer may have it");
        let refused = Kind::MeshHealthCheck.written(&ping).map(drop).unwrap_err();
        let fields: Vec<&str> = refused.0.iter().map(|v| v.field.as_str()).collect();
        assert_eq!(fields, ["to[0].default.tcp.send", "to[0].default.tcp.receive[1]"]);
    }
}
