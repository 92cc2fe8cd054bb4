//! MeshTrace: which requests are traced, where their spans are sent, and which tags the spans have. Source: Kuma, `pkg/plugins/policies/meshtrace`.

use serde::{Deserialize, Serialize};

use super::{
    ResourceSpec,
    common::{TargetKind, TargetRef, validate_len, validate_target_ref},
    mesh_http_route::{IntOrString, validate::validate_header_name},
    telemetry::{CollectorAddress, OtelBackendRef},
};
use crate::validate::FieldViolations;

/// Maximum number of tags.
const MAX_TAGS: usize = 256;

/// Records a span at every proxy that a request passes. The application must forward the trace headers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MeshTrace {
    /// The proxies that the policy applies to; absent means the whole mesh.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target_ref: Option<TargetRef>,
    /// The settings of the selected proxies.
    #[serde(default)]
    pub default: TraceConf,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraceConf {
    /// The tracing backend. The list has at most one item. An empty list disables tracing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backends: Option<Vec<TraceBackend>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sampling: Option<TraceSampling>,
    /// Tags for each span, in addition to `kuma.mesh`, `kuma.zone` and `kuma.workload`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tags: Option<Vec<SpanTag>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TraceBackendType {
    Zipkin,
    Datadog,
    OpenTelemetry,
}

/// A destination for traces. Only the field that corresponds to `type` is set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TraceBackend {
    /// The type of destination.
    #[serde(rename = "type")]
    pub kind: TraceBackendType,
    /// Sends spans to a collector with Zipkin's API, such as Jaeger.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zipkin: Option<ZipkinBackend>,
    /// Sends spans to a Datadog agent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub datadog: Option<DatadogBackend>,
    /// Sends spans to an OpenTelemetry collector.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub open_telemetry: Option<OtelTraceBackend>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ZipkinBackend {
    /// The collector's URL, such as `http://jaeger.example.com:9411/api/v2/spans`.
    pub url: String,
    /// Generates trace IDs of 128 bits instead of 64.
    #[serde(rename = "traceId128bit", default)]
    pub trace_id_128bit: bool,
    /// The encoding of spans. Default: `httpJson`.
    #[serde(default)]
    pub api_version: ZipkinApiVersion,
    /// Whether the client and the server of a call share one span ID.
    #[serde(default = "yes")]
    pub shared_span_context: bool,
}

fn yes() -> bool {
    true
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ZipkinApiVersion {
    #[default]
    HttpJson,
    HttpProto,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DatadogBackend {
    /// The URL of the Datadog agent, in the form `http://HOST:PORT`.
    pub url: String,
    /// Add the traffic direction and the destination to the service name.
    #[serde(default)]
    pub split_service: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OtelTraceBackend {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backend_ref: Option<OtelBackendRef>,
}

/// The sampling rates, as percentages. An absent rate means 100.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraceSampling {
    /// Upper limit on the percentage of traced requests, applied after the other sampling rules.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overall: Option<IntOrString>,
    /// Percentage of requests that are traced, among the requests that have the header `x-client-trace-id`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client: Option<IntOrString>,
    /// Percentage of requests that are traced, among the requests that did not ask for tracing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub random: Option<IntOrString>,
}

/// A custom tag for spans. Either `literal` or `header` is set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpanTag {
    /// The name of the tag.
    pub name: String,
    /// A fixed value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub literal: Option<String>,
    /// Takes the value from a request header.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub header: Option<HeaderTag>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeaderTag {
    /// The name of the header.
    pub name: String,
    /// The tag's value for a request without the header. If absent, such a request gets no tag.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default: Option<String>,
}

impl TraceBackend {
    fn validate(&self, at: &str, out: &mut FieldViolations) {
        let mut undefined = |field: &str| out.add(format!("{at}.{field}"), "must be defined");
        match self.kind {
            TraceBackendType::Zipkin => {
                let Some(zipkin) = &self.zipkin else { return undefined("zipkin") };
                let at = format!("{at}.zipkin.url");
                match CollectorAddress::parse(&zipkin.url) {
                    _ if zipkin.url.is_empty() => out.add(at, "must not be empty"),
                    None => out.add(at, "must be a valid url"),
                    // Envoy rejects an empty path.
                    Some(address) if address.path.is_empty() => out.add(at, "must have a path, such as /api/v2/spans"),
                    Some(_) => {}
                }
            }
            TraceBackendType::Datadog => {
                let Some(datadog) = &self.datadog else {
                    return undefined("datadog");
                };
                let at = format!("{at}.datadog.url");
                match CollectorAddress::parse(&datadog.url) {
                    None => out.add(at, "must be a valid url, with a port of 1-65535"),
                    Some(address) if address.is_https => out.add(at, "scheme must be http"),
                    Some(address) if !address.path.is_empty() => out.add(at, "path must not be defined"),
                    Some(address) if address.authority == address.host || address.authority.ends_with(']') => {
                        out.add(at, "port must be defined");
                    }
                    Some(_) => {}
                }
            }
            TraceBackendType::OpenTelemetry => {
                let Some(otel) = &self.open_telemetry else {
                    return undefined("openTelemetry");
                };
                OtelBackendRef::validate(otel.backend_ref.as_ref(), &format!("{at}.openTelemetry.backendRef"), out);
            }
        }
    }
}

impl ResourceSpec for MeshTrace {
    fn validate(&self, out: &mut FieldViolations) {
        if let Some(target) = &self.target_ref {
            validate_target_ref("targetRef", target, &[TargetKind::Mesh, TargetKind::Dataplane], false, out);
        }
        let TraceConf { backends, sampling, tags } = &self.default;
        match backends.as_deref() {
            None => out.add("default.backends", "must be defined"),
            Some([]) => {}
            Some([backend]) => backend.validate("default.backends[0]", out),
            Some(_) => out.add("default.backends", "must have zero or one backend defined"),
        }
        let tags = tags.as_deref().unwrap_or_default();
        validate_len("default.tags", tags, MAX_TAGS, out);
        for (i, tag) in tags.iter().enumerate() {
            let at = format!("default.tags[{i}]");
            if tag.name.is_empty() {
                out.add(format!("{at}.name"), "must not be empty");
            }
            if tag.header.is_some() == tag.literal.is_some() {
                out.add(&at, "tag must have only one type defined: header, literal");
            }
            // Envoy rejects an empty literal and an invalid header name.
            if tag.literal.as_deref() == Some("") {
                out.add(format!("{at}.literal"), "must not be empty");
            }
            if let Some(header) = &tag.header {
                validate_header_name(&format!("{at}.header.name"), &header.name.to_ascii_lowercase(), out);
            }
        }
        let Some(TraceSampling { overall, client, random }) = sampling else {
            return;
        };
        for (field, percentage) in [("client", client), ("random", random), ("overall", overall)] {
            if let Some(percentage) = percentage {
                percentage.validate_percentage(&format!("default.sampling.{field}"), out);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::Kind;

    fn canonical(spec: Value) -> Result<Value, Vec<String>> {
        (Kind::MeshTrace.descriptor().canonical)(spec).map_err(|v| v.0.into_iter().map(|v| v.field).collect())
    }

    fn to(backend: Value) -> Value {
        json!({"default": {"backends": [backend]}})
    }

    #[test]
    fn spec_with_every_field_round_trips() {
        let zipkin =
            json!({"url": "http://a.test:9411/api/v2/spans", "traceId128bit": true, "apiVersion": "httpProto", "sharedSpanContext": false});
        let tags = json!([{"name": "a", "literal": "b"}, {"name": "c", "header": {"name": "x-c", "default": "d"}}]);
        let sampling = json!({"overall": 50, "client": "12.5", "random": 0});
        let all = json!({"targetRef": {"kind": "Dataplane", "labels": {"a": "b"}},
            "default": {"backends": [{"type": "Zipkin", "zipkin": zipkin}], "sampling": sampling, "tags": tags}});
        assert_eq!(canonical(all.clone()), Ok(all));
        let datadog = to(json!({"type": "Datadog", "datadog": {"url": "http://a.test:8126", "splitService": true}}));
        assert_eq!(canonical(datadog.clone()), Ok(datadog));
        let backend = json!({"kind": "MeshOpenTelemetryBackend", "labels": {"a": "b"}});
        let otel = to(json!({"type": "OpenTelemetry", "openTelemetry": {"backendRef": backend}}));
        assert_eq!(canonical(otel.clone()), Ok(otel));
    }

    #[test]
    fn invalid_spec_error_names_the_field() {
        let with = |field: &str, value: Value| json!({"default": {"backends": [], field: value}});
        let zipkin = |url: &str| to(json!({"type": "Zipkin", "zipkin": {"url": url}}));
        let datadog = |url: &str| to(json!({"type": "Datadog", "datadog": {"url": url}}));
        let url = |kind: &str| format!("backends[0].{kind}.url");
        for (spec, want) in [
            (json!({}), "backends".to_owned()),
            (
                json!({"default": {"backends": [{"type": "Zipkin"}, {"type": "Zipkin"}]}}),
                "backends".to_owned(),
            ),
            (to(json!({"type": "Zipkin"})), "backends[0].zipkin".to_owned()),
            (zipkin(""), url("zipkin")),
            (zipkin("http://a:1"), url("zipkin")),
            (zipkin("a:1/b"), url("zipkin")),
            (datadog("https://a:1"), url("datadog")),
            (datadog("http://a"), url("datadog")),
            (datadog("http://a:1/b"), url("datadog")),
            (
                to(json!({"type": "OpenTelemetry", "openTelemetry": {}})),
                "backends[0].openTelemetry.backendRef".to_owned(),
            ),
            (with("tags", json!([{"name": "", "literal": "a"}])), "tags[0].name".to_owned()),
            (with("tags", json!([{"name": "a"}])), "tags[0]".to_owned()),
            (with("tags", json!([{"name": "a", "literal": ""}])), "tags[0].literal".to_owned()),
            (
                with("tags", json!([{"name": "a", "header": {"name": "a b"}}])),
                "tags[0].header.name".to_owned(),
            ),
            (with("sampling", json!({"client": 101})), "sampling.client".to_owned()),
            (with("sampling", json!({"random": "a"})), "sampling.random".to_owned()),
        ] {
            assert_eq!(canonical(spec.clone()).unwrap_err(), [format!("default.{want}")], "{spec}");
        }
    }
}
