//! The section `traffic` of the zone's configuration.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use axum::http::{HeaderMap, Uri};
use serde::{Deserialize, Serialize};
use ursa_plane::MetricsReaders;
use ursa_runtime::{RedactedValue, config::ConfigProblems, outbound};

/// Minimum value of `max_bytes`. This size holds about a week of history for a few pairs of caller and service.
const MIN_BYTES: u64 = 1 << 20;
/// The default path at which a collector receives metrics. Source:
/// <https://opentelemetry.io/docs/specs/otlp/#otlphttp-request>.
const METRICS_PATH: &str = "/v1/metrics";

/// Settings for the call counts that the zone's proxies report.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CallStatisticsConfig {
    /// Whether proxies report their calls.
    pub enabled: bool,
    /// Maximum size of the call history on disk, in bytes. Above this size, the oldest per-minute or per-hour records are deleted,
    /// whichever kind uses more space. With 0, only the last hour is kept, in memory.
    pub max_bytes: u64,
    /// Whether `/metrics` includes the calls. Each pair of caller and service adds 26 series.
    pub prometheus: bool,
    /// File with the Bearer token that a scraper must send to get the calls.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prometheus_token_file: Option<PathBuf>,
    /// Whether everybody who reaches the diagnostics port gets the calls. Default: only if that port listens on loopback, and there is no
    /// `prometheus_token_file`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prometheus_without_token: Option<bool>,
    pub otlp: OtlpSettings,
}

/// A collector of OpenTelemetry that gets the calls as metrics.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct OtlpSettings {
    /// URL of the collector's receiver for OTLP over HTTP. Without a path, `/v1/metrics` is used. Empty: nothing is sent.
    pub endpoint: String,
    #[serde(with = "humantime_serde")]
    pub interval: Duration,
    /// The CA of the collector's certificate, as PEM. Default: the authorities that this machine trusts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<PathBuf>,
    /// HTTP headers to send with each request, such as `authorization`.
    pub headers: BTreeMap<String, RedactedValue<String>>,
    /// Whether two of the metrics are also sent under their OpenTelemetry names `http.client.*`. They then mix with the metrics of
    /// these names that applications send. Default false.
    pub http_names: bool,
}

impl Default for CallStatisticsConfig {
    fn default() -> Self {
        Self {
            enabled: true,
            max_bytes: 128 << 20,
            prometheus: true,
            prometheus_token_file: None,
            prometheus_without_token: None,
            otlp: OtlpSettings::default(),
        }
    }
}

impl Default for OtlpSettings {
    fn default() -> Self {
        Self {
            endpoint: String::new(),
            interval: Duration::from_secs(60),
            ca_file: None,
            headers: BTreeMap::new(),
            http_names: false,
        }
    }
}

impl CallStatisticsConfig {
    /// Returns who gets the calls from `/metrics` at the address `diagnostics`, or `None` if nobody does.
    pub(crate) fn prometheus_readers(&self, diagnostics: std::net::SocketAddr) -> Option<MetricsReaders> {
        let is_local = diagnostics.ip().is_loopback() && self.prometheus_token_file.is_none();
        let readers = match self.prometheus_without_token.unwrap_or(is_local) {
            true => Some(MetricsReaders::Everybody),
            false => self.prometheus_token_file.clone().map(MetricsReaders::WithToken),
        };
        readers.filter(|_| self.prometheus)
    }

    pub fn validate(&self, problems: &mut ConfigProblems) {
        problems.check(self.max_bytes == 0 || self.max_bytes >= MIN_BYTES, || {
            format!("traffic.max_bytes must be {MIN_BYTES} or more, or 0 to keep no history on disk")
        });
        problems.check((1..=3600).contains(&self.otlp.interval.as_secs()), || {
            "traffic.otlp.interval must be from 1s to 1h".to_owned()
        });
        for problem in [self.otlp.url().err(), self.otlp.header_map().err()].into_iter().flatten() {
            problems.check(false, || problem);
        }
    }
}

impl OtlpSettings {
    /// Returns the URL to which metrics are posted, or `None` if the export is off.
    pub(super) fn url(&self) -> Result<Option<Uri>, String> {
        if self.endpoint.is_empty() {
            return Ok(None);
        }
        let wrong = || "traffic.otlp.endpoint must be the URL of a receiver for OTLP over HTTP, such as http://collector:4318".to_owned();
        let url: Uri = self.endpoint.parse().map_err(|_| wrong())?;
        let (Some(scheme @ ("http" | "https")), Some(authority)) = (url.scheme_str(), url.authority()) else {
            return Err(wrong());
        };
        if authority.as_str().contains('@') {
            return Err("traffic.otlp.endpoint must have no user name: set traffic.otlp.headers.authorization".to_owned());
        }
        if url.path() != "/" || url.query().is_some() {
            return Ok(Some(url));
        }
        format!("{scheme}://{authority}{METRICS_PATH}")
            .parse()
            .map(Some)
            .map_err(|_| wrong())
    }

    pub(super) fn header_map(&self) -> Result<HeaderMap, String> {
        outbound::headers(&self.headers).map_err(|why| format!("traffic.otlp.headers: {why}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn otlp_endpoint_without_a_path_gets_v1_metrics() {
        let url = |endpoint: &str| {
            let otlp = OtlpSettings {
                endpoint: endpoint.to_owned(),
                ..OtlpSettings::default()
            };
            otlp.url().map(|url| url.map(|url| url.to_string()).unwrap_or_default())
        };
        for endpoint in ["http://collector:4318", "http://collector:4318/", "HTTP://collector:4318"] {
            assert_eq!(url(endpoint).unwrap(), "http://collector:4318/v1/metrics");
        }
        assert_eq!(url("https://a/api/v1/otlp/v1/metrics").unwrap(), "https://a/api/v1/otlp/v1/metrics");
        assert_eq!(url("").unwrap(), "");
        for wrong in [
            "collector:4317",
            "grpc://collector:4317",
            "http://",
            "http://a b",
            "https://user:secret@a",
        ] {
            let told = url(wrong).unwrap_err();
            assert!(told.starts_with("traffic.otlp.endpoint must") && !told.contains("secret"), "{told}");
        }
    }

    #[test]
    fn call_metrics_need_a_token_unless_the_port_is_local_or_opened() {
        let readers = |settings: serde_json::Value, address: &str| {
            let settings: CallStatisticsConfig = serde_json::from_value(settings).unwrap();
            match settings.prometheus_readers(address.parse().unwrap()) {
                None => "nobody",
                Some(MetricsReaders::Everybody) => "everybody",
                Some(MetricsReaders::WithToken(_)) => "token",
            }
        };
        for (settings, expected) in [
            (serde_json::json!({}), ["nobody", "nobody", "everybody"]),
            (serde_json::json!({"prometheus_token_file": "t"}), ["token"; 3]),
            (serde_json::json!({"prometheus_without_token": true}), ["everybody"; 3]),
            (serde_json::json!({"prometheus_without_token": false}), ["nobody"; 3]),
            (
                serde_json::json!({"prometheus": false, "prometheus_token_file": "t"}),
                ["nobody"; 3],
            ),
        ] {
            let found = ["0.0.0.0:5680", "[::]:5680", "127.0.0.1:5680"].map(|address| readers(settings.clone(), address));
            assert_eq!(found, expected, "{settings}");
        }
    }
}
