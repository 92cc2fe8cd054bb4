//! MeshOpenTelemetryBackend: where logs and traces of OpenTelemetry go. Policies refer to it by labels.
//! Source: Kuma, `pkg/core/resources/apis/meshopentelemetrybackend`.

use serde::{Deserialize, Serialize};

use super::{ResourceSpec, common::validate_port};
use crate::{name::is_address, validate::FieldViolations};

/// The default port, for gRPC.
pub const PORT: u32 = 4317;

/// An OpenTelemetry collector to which proxies send logs, traces and metrics. Policies refer to it by its labels.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeshOpenTelemetryBackend {
    /// Where the collector listens.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<OtlpEndpoint>,
    /// The transport of OTLP. Default: `grpc`, which access logs need.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub protocol: Option<OtlpProtocol>,
    /// How the proxy uses its `OTEL_EXPORTER_OTLP_…` environment variables. Only Kuma's `kuma-dp` reads them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub env: Option<OtelEnvPolicy>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OtlpProtocol {
    #[default]
    Grpc,
    Http,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OtlpEndpoint {
    /// The collector's address. If absent, the collector is on the proxy's own machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// The collector's port, such as 4317.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u32>,
    /// Prefix for paths such as `/v1/traces`. HTTP only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OtelEnvPolicy {
    /// Whether the variables are ignored, optional or required.
    #[serde(default)]
    pub mode: OtelEnvMode,
    /// Whether this resource or the variables win.
    #[serde(default)]
    pub precedence: OtelEnvPrecedence,
    /// Allows separate variables for logs, traces and metrics.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allow_signal_overrides: Option<bool>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum OtelEnvMode {
    Disabled,
    #[default]
    Optional,
    Required,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum OtelEnvPrecedence {
    ExplicitFirst,
    #[default]
    EnvFirst,
}

impl ResourceSpec for MeshOpenTelemetryBackend {
    fn validate(&self, out: &mut FieldViolations) {
        let endpoint = self.endpoint.clone().unwrap_or_default();
        match endpoint.address.as_deref() {
            Some("") => out.add("endpoint.address", "must not be empty"),
            Some(address) if !is_address(address) => out.add("endpoint.address", "address has to be a valid IP or hostname"),
            _ => {}
        }
        if let Some(port) = endpoint.port {
            validate_port("endpoint.port", port, out);
        }
        let path = endpoint.path.unwrap_or_default();
        if path.is_empty() {
            return;
        }
        if self.protocol.unwrap_or_default() == OtlpProtocol::Grpc {
            out.add("endpoint.path", "must not be set when protocol is grpc");
        } else if !path.starts_with('/') {
            out.add("endpoint.path", "must start with /");
        } else if !path.bytes().all(|c| c.is_ascii_graphic() && !b"?#".contains(&c)) {
            out.add("endpoint.path", "must not contain query or fragment, nor spaces");
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::Kind;

    fn canonical(spec: Value) -> Result<Value, Vec<String>> {
        (Kind::MeshOpenTelemetryBackend.descriptor().canonical)(spec).map_err(|v| v.0.into_iter().map(|v| v.field).collect())
    }

    #[test]
    fn every_field_round_trips_and_errors_name_the_field() {
        let env = json!({"mode": "Required", "precedence": "ExplicitFirst", "allowSignalOverrides": false});
        let all = json!({"endpoint": {"address": "a.test", "port": 4318, "path": "/otlp"}, "protocol": "http", "env": env});
        assert_eq!(canonical(all.clone()), Ok(all));
        assert_eq!(canonical(json!({})), Ok(json!({})));
        for (endpoint, protocol, want) in [
            (json!({"address": ""}), "grpc", "endpoint.address"),
            (json!({"address": "a b"}), "grpc", "endpoint.address"),
            (json!({"port": 0}), "grpc", "endpoint.port"),
            (json!({"path": "/a"}), "grpc", "endpoint.path"),
            (json!({"path": "a"}), "http", "endpoint.path"),
            (json!({"path": "/a?b"}), "http", "endpoint.path"),
        ] {
            let spec = json!({"endpoint": endpoint, "protocol": protocol});
            assert_eq!(canonical(spec.clone()).unwrap_err(), [want], "{spec}");
        }
    }
}
