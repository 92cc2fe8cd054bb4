//! A proxy's MeshMetric settings, as the control plane sends them. Lists may be null. Source: Kuma, `pkg/plugins/policies/meshmetric/dpapi/api.go`.
use std::collections::BTreeMap;

use serde::Deserialize;

/// The control plane's response to `POST /meshmetric`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct MeshMetricSettings {
    pub observability: ObservabilitySettings,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct ObservabilitySettings {
    pub metrics: ScrapeSettings,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ScrapeSettings {
    pub applications: Option<Vec<ScrapedApplication>>,
    pub backends: Option<Vec<MetricBackendSettings>>,
    pub sidecar: Option<SidecarMetricSettings>,
    /// Labels that are added to every exported series.
    pub extra_labels: Option<BTreeMap<String, String>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct ScrapedApplication {
    pub name: Option<String>,
    pub address: String,
    pub port: u16,
    pub path: String,
}

impl ScrapedApplication {
    /// The display name: the configured name, or `address:port`.
    pub fn title(&self) -> String {
        match &self.name {
            Some(name) if !name.is_empty() => name.clone(),
            _ => format!("{}:{}", self.address, self.port),
        }
    }

    fn place(&self) -> String {
        format!("{}:{}{}", self.address, self.port, self.path)
    }
}

/// An application to scrape.
#[derive(Clone, Copy, Debug)]
pub struct ScrapeTarget<'a> {
    pub application: &'a ScrapedApplication,
    /// Whether another application to scrape has the same name as this one. Two applications without a name count as having the same name.
    pub has_namesakes: bool,
}

impl ScrapeSettings {
    /// Returns the applications to scrape, without duplicate URLs.
    pub fn sources(&self) -> Vec<ScrapeTarget<'_>> {
        let all = self.applications.as_deref().unwrap_or_default();
        let first = |place: &str| all.iter().position(|other| other.place() == place);
        let once: Vec<&ScrapedApplication> = (0..)
            .zip(all)
            .filter(|(i, a)| first(&a.place()) == Some(*i))
            .map(|(_, a)| a)
            .collect();
        let name = |application: &ScrapedApplication| application.name.clone().unwrap_or_default();
        let sources = once.iter().map(|application| ScrapeTarget {
            application,
            has_namesakes: once.iter().filter(|other| name(other) == name(application)).count() > 1,
        });
        sources.collect()
    }
}

impl ScrapeTarget<'_> {
    /// Returns a unique name of this application, for the log and for [`super::collect`].
    pub fn title(&self) -> String {
        match (&self.application.name, self.has_namesakes) {
            (_, false) => self.application.title(),
            (Some(name), true) if !name.is_empty() => format!("{name} {}", self.application.place()),
            (_, true) => self.application.place(),
        }
    }

    /// The value of the label `application`, which tells the series of different sources apart.
    pub fn label(&self) -> Option<String> {
        let is_named = self.application.name.as_deref().is_some_and(|name| !name.is_empty());
        (is_named || self.has_namesakes).then(|| self.title())
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct MetricBackendSettings {
    pub name: Option<String>,
    /// Settings of an OpenTelemetry backend. `None` for a Prometheus backend, which scrapes the proxy.
    pub open_telemetry: Option<OtelPushSettings>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct OtelPushSettings {
    /// Path of the unix socket on which Envoy accepts the metrics and forwards them to the OpenTelemetry collector.
    pub endpoint: String,
    /// Interval at which metrics are pushed to the collector.
    pub refresh_interval: String,
    /// The collector's HTTP path, or empty for gRPC. Set by Ursa's control plane.
    pub http_path: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SidecarMetricSettings {
    pub profiles: Option<MetricProfileSettings>,
    pub include_unused: Option<bool>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct MetricProfileSettings {
    pub append_profiles: Option<Vec<NamedMetricProfile>>,
    pub exclude: Option<Vec<MetricNameSelector>>,
    pub include: Option<Vec<MetricNameSelector>>,
}

/// The name of a profile.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct NamedMetricProfile {
    pub name: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct MetricNameSelector {
    #[serde(rename = "type")]
    pub kind: String,
    #[serde(rename = "match")]
    pub matching: String,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn scraped_applications_always_get_distinct_labels() {
        let labels = |applications: serde_json::Value| {
            let metrics: ScrapeSettings = serde_json::from_value(json!({ "applications": applications })).unwrap();
            let sources = metrics.sources();
            sources.iter().map(ScrapeTarget::label).collect::<Vec<_>>()
        };
        let at = |name: &str, port: u16, path: &str| json!({"name": name, "address": "10.0.0.1", "port": port, "path": path});
        let some = |label: &str| Some(label.to_owned());
        assert_eq!(labels(json!([at("", 1, "/m")])), [None]);
        assert_eq!(labels(json!([at("", 1, "/m"), at("shop", 2, "/m")])), [None, some("shop")]);
        assert_eq!(
            labels(json!([at("", 1, "/m"), at("", 2, "/m"), at("", 2, "/n")])),
            [some("10.0.0.1:1/m"), some("10.0.0.1:2/m"), some("10.0.0.1:2/n")]
        );
        assert_eq!(
            labels(json!([at("a", 1, "/m"), at("a", 2, "/m")])),
            [some("a 10.0.0.1:1/m"), some("a 10.0.0.1:2/m")]
        );
        assert_eq!(labels(json!([at("", 1, "/m"), at("", 1, "/m")])), [None], "it is asked once");
    }
}
