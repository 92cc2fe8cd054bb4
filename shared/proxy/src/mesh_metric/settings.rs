//! A proxy's MeshMetric settings, as the control plane sends them. Lists may be null. Source: Kuma, `pkg/plugins/policies/meshmetric/dpapi/api.go`.
use std::collections::BTreeMap;

use serde::Deserialize;

/// The control plane's response to `POST /meshmetric`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Settings {
    pub observability: Observability,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Observability {
    pub metrics: Metrics,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Metrics {
    pub applications: Option<Vec<Application>>,
    pub backends: Option<Vec<Backend>>,
    pub sidecar: Option<Sidecar>,
    /// Labels that are added to every exported series.
    pub extra_labels: Option<BTreeMap<String, String>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Application {
    pub name: Option<String>,
    pub address: String,
    pub port: u16,
    pub path: String,
}

impl Application {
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
pub struct Source<'a> {
    pub application: &'a Application,
    /// Whether another application to scrape has the same name as this one. Two applications without a name count as having the same name.
    pub has_namesakes: bool,
}

impl Metrics {
    /// Returns the applications to scrape, without duplicate URLs.
    pub fn sources(&self) -> Vec<Source<'_>> {
        let all = self.applications.as_deref().unwrap_or_default();
        let first = |place: &str| all.iter().position(|other| other.place() == place);
        let once: Vec<&Application> = (0..)
            .zip(all)
            .filter(|(i, a)| first(&a.place()) == Some(*i))
            .map(|(_, a)| a)
            .collect();
        let name = |application: &Application| application.name.clone().unwrap_or_default();
        let sources = once.iter().map(|application| Source {
            application,
            has_namesakes: once.iter().filter(|other| name(other) == name(application)).count() > 1,
        });
        sources.collect()
    }
}

impl Source<'_> {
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
pub struct Backend {
    pub name: Option<String>,
    /// Settings of an OpenTelemetry backend. `None` for a Prometheus backend, which scrapes the proxy.
    pub open_telemetry: Option<OpenTelemetry>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct OpenTelemetry {
    /// Path of the unix socket on which Envoy accepts the metrics and forwards them to the OpenTelemetry collector.
    pub endpoint: String,
    /// Interval at which metrics are pushed to the collector.
    pub refresh_interval: String,
    /// The collector's HTTP path, or empty for gRPC. Set by Ursa's control plane.
    pub http_path: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Sidecar {
    pub profiles: Option<Profiles>,
    pub include_unused: Option<bool>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Profiles {
    pub append_profiles: Option<Vec<Named>>,
    pub exclude: Option<Vec<Selector>>,
    pub include: Option<Vec<Selector>>,
}

/// The name of a profile.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Named {
    pub name: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Selector {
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
            let metrics: Metrics = serde_json::from_value(json!({ "applications": applications })).unwrap();
            let sources = metrics.sources();
            sources.iter().map(Source::label).collect::<Vec<_>>()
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
