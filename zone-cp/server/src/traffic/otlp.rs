//! Exports the call metrics of this zone to an OpenTelemetry collector, as OTLP over HTTP. Each calling workload is one OTLP resource. The
//! sums are cumulative, so a failed request is not retried: the next request includes the same data. Source:
//! <https://opentelemetry.io/docs/specs/otlp/#otlphttp>, and `opentelemetry/proto/metrics/v1/metrics.proto`.

use std::{sync::Arc, time::Duration};

use anyhow::Context as _;
use axum::http::{HeaderMap, HeaderValue, Request, Uri, header};
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use opentelemetry_proto::tonic::{
    collector::metrics::v1::{ExportMetricsServiceRequest, ExportMetricsServiceResponse},
    common::v1::{AnyValue, InstrumentationScope, KeyValue, any_value},
    metrics::v1::{
        AggregationTemporality, Histogram, HistogramDataPoint, Metric, NumberDataPoint, ResourceMetrics, ScopeMetrics, Sum, metric::Data,
        number_data_point,
    },
    resource::v1::Resource,
};
use parking_lot::Mutex;
use prost::Message;
use tracing::{info, warn};
use ursa_model::Timestamp;
use ursa_runtime::{CancellationToken, error::ErrorChain, heartbeat, lease::within, tls, version};
use ursa_traffic::{TrafficCounters, TrafficEdge, ledger::CumulativeEdgeCounts};

use super::{
    TrafficCollector,
    metrics::{BUCKETS, COUNTERS, DURATION_HELP, OPEN_HELP, histogram},
    settings::OtlpSettings,
};

/// Maximum number of edges (pairs of caller and called service) in one export request. An edge takes up to 9 KiB, and collectors accept
/// requests of at least 4 MiB.
const EDGES: usize = 400;
/// Timeout of one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a collector's response, in bytes.
const MAX_ANSWER: usize = 64 * 1024;
/// Two of Ursa's metric names, each with its alias from OpenTelemetry's HTTP conventions. The
/// aliases lack attributes that those conventions require, such as the method. An application's own
/// library may send the same names.
const HTTP_NAMES: [(&str, &str); 2] = [
    ("ursa.client.open_connections", "http.client.open_connections"),
    ("ursa.client.request.duration", "http.client.request.duration"),
];
const NANOS: u64 = 1_000_000_000;

/// The connection to one collector.
pub struct OtlpExporter {
    ledger: Arc<Mutex<TrafficCounters>>,
    client: ursa_runtime::outbound::OutboundHttpClient<Full<Bytes>>,
    url: Uri,
    headers: HeaderMap,
    interval: Duration,
    has_http_names: bool,
}

fn read_ca(settings: &OtlpSettings) -> anyhow::Result<Option<String>> {
    settings.ca_file.as_deref().map(tls::read_pem).transpose().context(CA_FILE)
}

/// The name of the setting, for error messages.
const CA_FILE: &str = "traffic.otlp.ca_file";

impl OtlpExporter {
    /// Reads the file that [`OtlpExporter::new`] would read.
    pub(crate) fn check(settings: &OtlpSettings) -> anyhow::Result<()> {
        if settings.url().map_err(anyhow::Error::msg)?.is_some() {
            tls::public_client_config(read_ca(settings)?.as_ref().map(String::as_bytes)).context(CA_FILE)?;
        }
        Ok(())
    }

    /// Creates the exporter, or returns `None` if the settings name no collector.
    ///
    /// # Errors
    /// The settings or the file with the CA cannot be used.
    pub fn new(traffic: &TrafficCollector, settings: &OtlpSettings) -> anyhow::Result<Option<Self>> {
        let Some(url) = settings.url().map_err(anyhow::Error::msg)? else {
            return Ok(None);
        };
        let trust = tls::public_client_config(read_ca(settings)?.as_ref().map(String::as_bytes)).context(CA_FILE)?;
        let mut headers = settings.header_map().map_err(anyhow::Error::msg)?;
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/x-protobuf"));
        Ok(Some(Self {
            ledger: traffic.ledger.clone(),
            client: ursa_runtime::outbound::client(trust),
            url,
            headers,
            interval: settings.interval,
            has_http_names: settings.http_names,
        }))
    }

    /// Sends the metrics to the collector at each interval, until cancelled.
    pub async fn run(self, cancel: CancellationToken) {
        let mut ticker = heartbeat::every(self.interval, &cancel);
        let collector = self.url.authority().map(ToString::to_string).unwrap_or_default();
        let mut problem = None;
        while ticker.tick().await {
            let Some(sent) = cancel.run_until_cancelled(self.export()).await else {
                return;
            };
            match &sent {
                Err(reason) if problem.as_ref() != Some(reason) => {
                    warn!(
                        collector,
                        reason, "cannot export traffic metrics to traffic.otlp.endpoint; trying again at each interval"
                    );
                }
                Ok(()) if problem.is_some() => info!(collector, "traffic metrics reach the collector again"),
                _ => {}
            }
            problem = sent.err();
        }
    }

    async fn export(&self) -> Result<(), String> {
        let now = Timestamp::now().0;
        let mut totals = self.ledger.lock().totals(now / 1000);
        totals.sort_by(|a, b| a.edge.cmp(&b.edge));
        let mut first_refusal = None;
        for part in totals.chunks(EDGES) {
            let body = request(part, now.saturating_mul(NANOS / 1000), self.has_http_names).encode_to_vec();
            let answer = within(REQUEST_TIMEOUT, self.post(body)).await;
            let refusal = answer.map_err(|_| "it does not answer in time".to_owned())??;
            first_refusal = first_refusal.or(refusal);
        }
        first_refusal.map_or(Ok(()), Err)
    }

    /// Posts one request. If the collector rejected some data points, returns its reason as
    /// `Ok(Some(_))`, so that the export continues.
    async fn post(&self, body: Vec<u8>) -> Result<Option<String>, String> {
        let mut request = Request::post(&self.url).body(Full::from(body)).map_err(|error| error.to_string())?;
        *request.headers_mut() = self.headers.clone();
        let answer = self.client.request(request).await;
        let answer = answer.map_err(|error| format!("{}; it must take OTLP over HTTP, usually at port 4318", ErrorChain(&error)))?;
        if !answer.status().is_success() {
            return Err(format!("it answers {}", answer.status()));
        }
        let body = Limited::new(answer.into_body(), MAX_ANSWER).collect().await;
        let answer = ExportMetricsServiceResponse::decode(body.map_err(|error| error.to_string())?.to_bytes()).unwrap_or_default();
        let refused = answer.partial_success.filter(|refused| refused.rejected_data_points > 0);
        Ok(refused.map(|refused| format!("the collector rejected some data points: {}", refused.error_message)))
    }
}

/// Builds OTLP attributes, and omits those without a value.
fn attributes<'a>(all: impl IntoIterator<Item = (&'a str, &'a str)>) -> Vec<KeyValue> {
    let attribute = |(key, value): (&str, &str)| KeyValue {
        key: key.to_owned(),
        value: Some(AnyValue {
            value: Some(any_value::Value::StringValue(value.to_owned())),
        }),
        ..KeyValue::default()
    };
    all.into_iter().filter(|(_, value)| !value.is_empty()).map(attribute).collect()
}

/// Returns the attributes for the data points of one edge (a caller and the service that it calls). They repeat the mesh, zone and workload
/// of the OTLP resource, because Prometheus does not turn resource attributes into labels by default.
fn of_callee(total: &CumulativeEdgeCounts, more: Option<(&str, &str)>) -> Vec<KeyValue> {
    let TrafficEdge { mesh, from, to } = &*total.edge;
    let own = [
        ("mesh", mesh.as_str()),
        ("zone", &from.zone),
        ("service.name", &from.workload),
        ("service.namespace", &from.namespace),
        ("service.account", &total.account),
        ("service.peer.name", &to.name),
        ("service.peer.namespace", &to.namespace),
        ("service.peer.zone", &to.zone),
        ("service.peer.type", &to.kind),
        ("service.peer.port", &to.port),
    ];
    attributes(own.into_iter().chain(more))
}

/// Builds the export request for `totals`, which must be sorted by edge. `now` is in nanoseconds since the Unix epoch.
fn request(totals: &[CumulativeEdgeCounts], now: u64, has_http_names: bool) -> ExportMetricsServiceRequest {
    let callers = totals.chunk_by(|a, b| (&a.edge.mesh, &a.edge.from) == (&b.edge.mesh, &b.edge.from));
    let resource = |totals: &[CumulativeEdgeCounts]| {
        let TrafficEdge { mesh, from, .. } = &*totals.first()?.edge;
        // Put the mesh and zone into the instance ID. Backends identify a resource only by the
        // three `service.*` attributes, and two zones may have the same workload.
        let instance = format!("{mesh}/{}", from.zone);
        let own = [
            ("service.name", from.workload.as_str()),
            ("service.namespace", &from.namespace),
            ("service.instance.id", &instance),
            ("mesh", mesh),
            ("zone", &from.zone),
        ];
        let scope = InstrumentationScope {
            name: "ursa".to_owned(),
            version: version::TEXT.to_owned(),
            ..InstrumentationScope::default()
        };
        Some(ResourceMetrics {
            resource: Some(Resource {
                attributes: attributes(own),
                ..Resource::default()
            }),
            scope_metrics: vec![ScopeMetrics {
                scope: Some(scope),
                metrics: with_http_names(metrics(totals, now), has_http_names),
                ..ScopeMetrics::default()
            }],
            ..ResourceMetrics::default()
        })
    };
    ExportMetricsServiceRequest {
        resource_metrics: callers.filter_map(resource).collect(),
    }
}

/// If `are_wanted` is set, adds a copy of each metric in [`HTTP_NAMES`] under its alias.
fn with_http_names(mut metrics: Vec<Metric>, are_wanted: bool) -> Vec<Metric> {
    for (own, name) in HTTP_NAMES.into_iter().filter(|_| are_wanted) {
        let copy = metrics.iter().find(|metric| metric.name == own).cloned();
        metrics.extend(copy.map(|copy| Metric {
            name: name.to_owned(),
            ..copy
        }));
    }
    metrics
}

/// The metrics of one caller.
fn metrics(totals: &[CumulativeEdgeCounts], now: u64) -> Vec<Metric> {
    let aggregation_temporality = AggregationTemporality::Cumulative.into();
    let metric = |name: &str, unit: &str, help: &str, data| Metric {
        name: name.to_owned(),
        unit: unit.to_owned(),
        description: help.to_owned(),
        data: Some(data),
        ..Metric::default()
    };
    let point = |total: &CumulativeEdgeCounts, more: Option<(&str, &str)>, value: u64| NumberDataPoint {
        attributes: of_callee(total, more),
        start_time_unix_nano: total.since.saturating_mul(NANOS),
        time_unix_nano: now,
        value: Some(number_data_point::Value::AsInt(i64::try_from(value).unwrap_or(i64::MAX))),
        ..NumberDataPoint::default()
    };
    let sum = |data_points, is_monotonic| {
        Data::Sum(Sum {
            data_points,
            aggregation_temporality,
            is_monotonic,
        })
    };
    let open = totals.iter().map(|total| point(total, None, total.open)).collect();
    let mut metrics = vec![metric(HTTP_NAMES[0].0, "{connection}", OPEN_HELP, sum(open, false))];
    for counter in COUNTERS {
        let mut points = Vec::new();
        for total in totals {
            let values = (counter.values)(&total.counts).into_iter();
            points.extend(values.map(|(value, count)| point(total, Some((counter.attribute, value)), count)));
        }
        metrics.push(metric(counter.name, counter.unit, counter.help, sum(points, true)));
    }
    let times = totals.iter().filter(|total| total.counts.requests > 0).map(|total| {
        let (sum, count, buckets) = histogram(&total.counts.latency);
        HistogramDataPoint {
            attributes: of_callee(total, None),
            start_time_unix_nano: total.since.saturating_mul(NANOS),
            time_unix_nano: now,
            count,
            sum: Some(sum),
            bucket_counts: buckets.into_iter().map(|(_, calls)| calls).collect(),
            explicit_bounds: BUCKETS.to_vec(),
            ..HistogramDataPoint::default()
        }
    });
    let data_points: Vec<_> = times.collect();
    if !data_points.is_empty() {
        let times = Data::Histogram(Histogram {
            data_points,
            aggregation_temporality,
        });
        metrics.push(metric(HTTP_NAMES[1].0, "s", DURATION_HELP, times));
    }
    metrics
}
