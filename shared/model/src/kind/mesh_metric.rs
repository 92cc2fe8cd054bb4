//! MeshMetric: which metrics of proxies and their applications are exported, and to which backends. Source: Kuma, `pkg/plugins/policies/meshmetric`;
//! violations have the same field paths as in its `validator.go`.

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use super::{
    ResourceSpec,
    common::{TargetKind, TargetRef, validate_len, validate_target_ref},
    telemetry::OtelBackendRef,
};
use crate::{duration::GoDuration, name::is_address, re2, validate::FieldViolations};

/// Maximum number of applications that one proxy scrapes.
const MAX_APPLICATIONS: usize = 64;
/// Maximum number of backends. Each is a listener in every selected proxy.
const MAX_BACKENDS: usize = 16;
/// Maximum number of selectors of one list.
const MAX_SELECTORS: usize = 256;

/// Exports the metrics of proxies and their applications to Prometheus or an OpenTelemetry collector.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MeshMetric {
    /// The proxies that the policy applies to; absent means the whole mesh.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target_ref: Option<TargetRef>,
    /// The settings of the selected proxies.
    #[serde(default)]
    pub default: MetricConf,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetricConf {
    /// Which of the proxy's own metrics are exported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sidecar: Option<SidecarMetrics>,
    /// The applications that run beside the proxy. The proxy scrapes their metrics.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub applications: Option<Vec<ApplicationMetrics>>,
    /// Where the metrics go. Without a backend, none are exported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backends: Option<Vec<MetricBackend>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SidecarMetrics {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub profiles: Option<MetricProfiles>,
    /// Also export metrics that never changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub include_unused: Option<bool>,
}

/// Selects the metrics to export: the metrics of the listed profiles, minus the excluded metrics, plus the included metrics.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MetricProfiles {
    /// The profiles to export. Absent or empty means `Basic`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub append_profiles: Option<Vec<MetricProfile>>,
    /// Metrics to remove from the profiles.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exclude: Option<Vec<MetricSelector>>,
    /// Metrics to add to the profiles. It wins over `exclude`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub include: Option<Vec<MetricSelector>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetricProfile {
    /// The set of Envoy's metrics.
    pub name: ProfileName,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProfileName {
    All,
    /// The metrics that dashboards and alerts need.
    Basic,
    None,
}

/// Selects metrics by their names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetricSelector {
    /// How `match` is compared with a metric's name.
    #[serde(rename = "type")]
    pub kind: MetricSelectorType,
    /// The name, a part of it, or a regular expression.
    #[serde(rename = "match", default)]
    pub matching: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MetricSelectorType {
    Prefix,
    /// Matches anywhere in the name, unless the expression is anchored.
    Regex,
    Exact,
    Contains,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApplicationMetrics {
    /// The value of the label `application` in its series. Default: its address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The path to scrape. Default `/metrics`.
    #[serde(default = "metrics", deserialize_with = "path")]
    pub path: String,
    /// The address to scrape. Defaults to the Dataplane's address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// The port to scrape.
    #[serde(default)]
    pub port: u32,
}

fn metrics() -> String {
    "/metrics".into()
}

/// Deserializes a URL path, and adds the leading slash if it is missing, as Kuma does.
fn path<'de, D: Deserializer<'de>>(written: D) -> Result<String, D::Error> {
    let path = String::deserialize(written)?;
    Ok(match path.starts_with('/') {
        true => path,
        false => format!("/{path}"),
    })
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MetricBackendType {
    Prometheus,
    OpenTelemetry,
}

/// A destination for metrics. Only the field that corresponds to `type` is set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MetricBackend {
    /// The type of destination.
    #[serde(rename = "type")]
    pub kind: MetricBackendType,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prometheus: Option<PrometheusBackend>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub open_telemetry: Option<OtelMetricBackend>,
}

/// An endpoint of the proxy that Prometheus scrapes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PrometheusBackend {
    /// Identifies the Prometheus server that discovers these proxies through the control plane.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_id: Option<String>,
    /// The port at which the proxy serves the metrics. Default 5670.
    #[serde(default = "port")]
    pub port: u32,
    /// The path at which the proxy serves the metrics. Default `/metrics`.
    #[serde(default = "metrics", deserialize_with = "path")]
    pub path: String,
    /// The TLS settings of the port. Without them, everybody who reaches the port can read the metrics.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<PrometheusTls>,
}

/// Kuma's default port.
fn port() -> u32 {
    5670
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrometheusTls {
    /// Which certificate the port uses. Default: `Disabled`, which is plain text.
    #[serde(default)]
    pub mode: TlsMode,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum TlsMode {
    #[default]
    Disabled,
    /// Serve metrics with the certificate that was given to the proxy's process.
    ProvidedTLS,
    /// Serve metrics with the proxy's mesh identity, for scrapers inside the mesh.
    ActiveMTLSBackend,
}

/// A collector to which the proxy pushes its metrics.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OtelMetricBackend {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backend_ref: Option<OtelBackendRef>,
    /// The interval between pushes. Default 1 min.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refresh_interval: Option<GoDuration>,
}

const BAD_PORT: &str = "port must be a valid (1-65535)";

fn is_port(port: u32) -> bool {
    (1..=65_535).contains(&port)
}

/// Whether `path` is a valid request path without a query or fragment.
fn is_path(path: &str) -> bool {
    path.bytes().all(|byte| byte.is_ascii_graphic() && !b"?#".contains(&byte))
}

impl ResourceSpec for MeshMetric {
    fn validate(&self, out: &mut FieldViolations) {
        if let Some(target) = &self.target_ref {
            validate_target_ref("targetRef", target, &[TargetKind::Mesh, TargetKind::Dataplane], false, out);
        }
        let profiles = self.default.sidecar.as_ref().and_then(|sidecar| sidecar.profiles.as_ref());
        for (list, selectors) in profiles
            .into_iter()
            .flat_map(|p| [("exclude", &p.exclude), ("include", &p.include)])
        {
            let at = format!("default.sidecar.profiles.{list}");
            let selectors = selectors.as_deref().unwrap_or_default();
            validate_len(&at, selectors, MAX_SELECTORS, out);
            for (i, selector) in selectors.iter().enumerate() {
                if selector.kind == MetricSelectorType::Regex && re2::check(&selector.matching).is_err() {
                    out.add(format!("{at}[{i}].match"), "invalid regex");
                }
            }
        }
        let applications = self.default.applications.as_deref().unwrap_or_default();
        validate_len("default.applications", applications, MAX_APPLICATIONS, out);
        for (i, application) in applications.iter().enumerate() {
            if !is_port(application.port) {
                out.add(format!("default.applications.application[{i}]"), BAD_PORT);
            }
        }
        let backends = self.default.backends.as_deref().unwrap_or_default();
        validate_len("default.backends", backends, MAX_BACKENDS, out);
        for (i, backend) in backends.iter().enumerate() {
            let at = format!("default.backends.backend[{i}]");
            match (backend.kind, &backend.prometheus, &backend.open_telemetry) {
                (MetricBackendType::Prometheus, None, _) => out.add(format!("{at}.prometheus"), "must be defined"),
                (MetricBackendType::Prometheus, Some(prometheus), _) if !is_port(prometheus.port) => {
                    out.add(format!("{at}.port"), BAD_PORT)
                }
                (MetricBackendType::Prometheus, Some(_), _) => {}
                (MetricBackendType::OpenTelemetry, _, None) => out.add(format!("{at}.openTelemetry"), "must be defined"),
                (MetricBackendType::OpenTelemetry, _, Some(otel)) => {
                    OtelBackendRef::validate(otel.backend_ref.as_ref(), &format!("{at}.openTelemetry.backendRef"), out);
                }
            }
        }
    }

    /// Rejects paths and addresses that Kuma accepts but that cannot work.
    fn validate_written(&self, _written: &Value, out: &mut FieldViolations) {
        let mut path = |at: String, path: &str| {
            if !is_path(path) {
                out.add(at, "must not contain a query, a fragment or spaces");
            }
        };
        for (i, application) in self.default.applications.iter().flatten().enumerate() {
            path(format!("default.applications[{i}].path"), &application.path);
        }
        for (i, backend) in self.default.backends.iter().flatten().enumerate() {
            if let Some(prometheus) = &backend.prometheus {
                path(format!("default.backends[{i}].prometheus.path"), &prometheus.path);
            }
        }
        for (i, application) in self.default.applications.iter().flatten().enumerate() {
            if application.address.as_deref().is_some_and(|address| !is_address(address)) {
                out.add(
                    format!("default.applications[{i}].address"),
                    "must be an IP address or a DNS name, and no wildcard address",
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::{Kind, validate::FieldViolations};

    fn fields(found: FieldViolations) -> Vec<String> {
        found.0.into_iter().map(|violation| violation.field).collect()
    }

    fn canonical(spec: Value) -> Result<Value, Vec<String>> {
        (Kind::MeshMetric.descriptor().canonical)(spec).map_err(fields)
    }

    #[test]
    fn every_field_round_trips_and_defaults_match_kuma() {
        let profiles = json!({"appendProfiles": [{"name": "Basic"}, {"name": "None"}],
            "exclude": [{"type": "Regex", "match": "envoy_.*ssl"}], "include": [{"type": "Exact", "match": "a"}]});
        let reference = json!({"kind": "MeshOpenTelemetryBackend", "labels": {"a": "b"}});
        let all = json!({"targetRef": {"kind": "Dataplane", "labels": {"a": "b"}}, "default": {
        "sidecar": {"profiles": profiles, "includeUnused": true},
        "applications": [{"name": "web", "path": "/m", "address": "127.0.0.1", "port": 8080}],
        "backends": [
            {"type": "Prometheus", "prometheus": {"clientId": "main", "port": 1, "path": "/p", "tls": {"mode": "ProvidedTLS"}}},
            {"type": "OpenTelemetry", "openTelemetry": {"backendRef": reference, "refreshInterval": "30s"}}
        ]}});
        assert_eq!(canonical(all.clone()), Ok(all));
        let short = json!({"default": {"applications": [{"port": 1}], "backends": [{"type": "Prometheus", "prometheus": {"tls": {}}}]}});
        let whole = json!({"default": {"applications": [{"path": "/metrics", "port": 1}],
            "backends": [{"type": "Prometheus", "prometheus": {"port": 5670, "path": "/metrics", "tls": {"mode": "Disabled"}}}]}});
        assert_eq!(canonical(short), Ok(whole));
        let without_slash = json!({"default": {"applications": [{"path": "stats", "port": 1}]}});
        let with_slash = json!({"default": {"applications": [{"path": "/stats", "port": 1}]}});
        assert_eq!(Kind::MeshMetric.written(&without_slash).unwrap().spec, with_slash);
        assert_eq!(canonical(json!({})), Ok(json!({"default": {}})));
    }

    #[test]
    fn invalid_spec_error_names_the_field() {
        let backend = |backend: Value| json!({"backends": [backend]});
        let profiles = |field: &str, value: Value| json!({"sidecar": {"profiles": {field: [value]}}});
        for (conf, want) in [
            (
                profiles("exclude", json!({"type": "Regex", "match": "("})),
                "sidecar.profiles.exclude[0].match",
            ),
            (profiles("include", json!({"type": "Regex", "match": "a{2"})), ""),
            (
                profiles("include", json!({"type": "Suffix", "match": "a"})),
                "sidecar.profiles.include[0].type",
            ),
            (
                profiles("appendProfiles", json!({"name": "Most"})),
                "sidecar.profiles.appendProfiles[0].name",
            ),
            (json!({"applications": [{"port": 0}]}), "applications.application[0]"),
            (json!({"applications": [{"port": 65_536}]}), "applications.application[0]"),
            (backend(json!({"type": "Prometheus"})), "backends.backend[0].prometheus"),
            (
                backend(json!({"type": "Prometheus", "prometheus": {"port": 0}})),
                "backends.backend[0].port",
            ),
            (backend(json!({"type": "OpenTelemetry"})), "backends.backend[0].openTelemetry"),
            (
                backend(json!({"type": "OpenTelemetry", "openTelemetry": {}})),
                "backends.backend[0].openTelemetry.backendRef",
            ),
        ] {
            let found = canonical(json!({"default": conf})).err().unwrap_or_default();
            let wanted: Vec<String> = [want]
                .iter()
                .filter(|want| !want.is_empty())
                .map(|want| format!("default.{want}"))
                .collect();
            assert_eq!(found, wanted, "{conf}");
        }
        let many = json!({"default": {"applications": vec![json!({"port": 1}); 65]}});
        assert_eq!(canonical(many).unwrap_err(), ["default.applications"]);
    }

    #[test]
    fn unusable_paths_and_addresses_are_rejected_on_write() {
        let spec = json!({"default": {"applications": [{"port": 1, "path": "/a b"}, {"port": 1, "address": "0.0.0.0"}],
            "backends": [{"type": "Prometheus", "prometheus": {"path": "/a?b"}}]}});
        assert!(canonical(spec.clone()).is_ok());
        assert_eq!(
            fields(Kind::MeshMetric.written(&spec).err().unwrap()),
            [
                "default.applications[0].path",
                "default.backends[0].prometheus.path",
                "default.applications[1].address"
            ]
        );
    }
}
