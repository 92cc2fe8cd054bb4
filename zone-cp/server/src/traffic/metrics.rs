//! Exports the calls of this zone's proxies as Prometheus metrics. [`super::otlp`] sends the same
//! metrics. Names follow <https://opentelemetry.io/docs/specs/semconv/http/http-metrics/>. Metrics
//! without a convention begin with `ursa`.
use std::{collections::BTreeSet, fmt, sync::Arc};

use parking_lot::Mutex;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric, NoLabelSet},
    metrics::{MetricType, counter::ConstCounter, gauge::ConstGauge},
    registry::Unit,
};
use ursa_traffic::{CallCounts, LatencyHistogram, TrafficCounters, TrafficEdge};

use super::seconds;

/// Upper bounds of the histogram buckets, in seconds, as the OpenTelemetry conventions recommend.
pub(super) const BUCKETS: [f64; 14] = [0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 7.5, 10.0];

/// The Prometheus collector that exports the zone's call counts.
#[derive(Debug)]
pub(super) struct Calls(pub(super) Arc<Mutex<TrafficCounters>>);

/// Returns the metric labels of an edge (a calling workload and a called service), plus the optional label `more` for the outcome. The
/// caller's zone is left out, because every series of this program already has a zone label.
fn labels<'a>(edge: &'a TrafficEdge, account: &'a str, more: Option<(&'static str, &'a str)>) -> Vec<(&'static str, &'a str)> {
    let own = [
        ("mesh", edge.mesh.as_str()),
        ("service_name", &edge.from.workload),
        ("service_namespace", &edge.from.namespace),
        ("service_peer_name", &edge.to.name),
        ("service_peer_zone", &edge.to.zone),
        // These three labels keep the series of different services with the same name apart.
        ("service_peer_type", &edge.to.kind),
        ("service_peer_namespace", &edge.to.namespace),
        ("service_peer_port", &edge.to.port),
    ];
    let account = (!account.is_empty()).then_some(("service_account", account));
    own.into_iter().chain(account).chain(more).collect()
}

/// Returns the sum, count and buckets of a latency histogram. The sum is estimated from the
/// buckets, and is accurate to 5 %.
pub(super) fn histogram(latency: &LatencyHistogram) -> (f64, u64, Vec<(f64, u64)>) {
    let mut buckets: Vec<(f64, u64)> = BUCKETS.into_iter().chain([f64::INFINITY]).map(|end| (end, 0)).collect();
    let mut sum = 0.0;
    for (milliseconds, calls) in latency.iter() {
        // Use the midpoint of Envoy's latency bucket for all calls in it. This is exact for the bucket counts, because no Envoy bucket
        // spans a boundary of `BUCKETS`.
        let seconds = milliseconds.start.midpoint(milliseconds.end) / 1000.0;
        #[expect(clippy::cast_precision_loss, reason = "for a graph")]
        let calls_there = calls as f64;
        sum += seconds * calls_there;
        if let Some((_, counted)) = buckets.iter_mut().find(|(end, _)| seconds <= *end) {
            *counted += calls;
        }
    }
    (sum, latency.calls(), buckets)
}

/// A counter metric for the calls from one workload to one service (an edge), split by one attribute.
pub(super) struct Counter {
    /// The OpenTelemetry name, its unit, and the Prometheus name.
    pub name: &'static str,
    pub unit: &'static str,
    prometheus: &'static str,
    pub help: &'static str,
    pub attribute: &'static str,
    pub values: fn(&CallCounts) -> Vec<(&'static str, u64)>,
}

pub(super) const DURATION_HELP: &str = "How long the answers to HTTP requests took, as the caller's proxy saw it";
pub(super) const OPEN_HELP: &str = "Connections to the called service that are open now";

pub(super) const COUNTERS: [Counter; 3] = [
    Counter {
        name: "ursa.client.requests",
        unit: "{request}",
        prometheus: "ursa_client_requests",
        help: "HTTP requests and gRPC calls that ended, by outcome",
        attribute: "outcome",
        values: |counts| {
            let answered = counts.requests.saturating_sub(counts.status_4xx).saturating_sub(counts.status_5xx);
            vec![
                ("answered", answered),
                ("refused", counts.status_4xx),
                ("failed", counts.status_5xx),
            ]
        },
    },
    Counter {
        name: "ursa.client.connections",
        unit: "{connection}",
        prometheus: "ursa_client_connections",
        help: "Connections that were begun, by outcome",
        attribute: "outcome",
        values: |counts| {
            let established = counts.connections.saturating_sub(counts.connect_failures);
            vec![
                ("established", established),
                ("failed", counts.connect_failures),
                ("no_endpoint", counts.no_endpoint),
            ]
        },
    },
    Counter {
        name: "ursa.client.io",
        unit: "By",
        prometheus: "ursa_client_io_bytes",
        help: "Bytes to and from the called service",
        attribute: "direction",
        values: |counts| vec![("sent", counts.sent_bytes), ("received", counts.received_bytes)],
    },
];

impl Collector for Calls {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        // Copy the totals and release the lock, so that incoming traffic reports do not wait while the metrics are encoded.
        let totals = self.0.lock().totals(seconds());
        let mut times = encoder.encode_descriptor(
            "http_client_request_duration",
            DURATION_HELP,
            Some(&Unit::Seconds),
            MetricType::Histogram,
        )?;
        for total in totals.iter().filter(|total| total.counts.requests > 0) {
            let (sum, count, buckets) = histogram(&total.counts.latency);
            times
                .encode_family(&labels(&total.edge, &total.account, None))?
                .encode_histogram::<NoLabelSet>(sum, count, &buckets, None)?;
        }
        for counter in COUNTERS {
            let mut counters = encoder.encode_descriptor(counter.prometheus, counter.help, None, MetricType::Counter)?;
            for total in &totals {
                for (value, count) in (counter.values)(&total.counts) {
                    ConstCounter::new(count).encode(counters.encode_family(&labels(
                        &total.edge,
                        &total.account,
                        Some((counter.attribute, value)),
                    ))?)?;
                }
            }
        }
        let mut open = encoder.encode_descriptor("http_client_open_connections", OPEN_HELP, None, MetricType::Gauge)?;
        for total in &totals {
            ConstGauge::new(i64::try_from(total.open).unwrap_or(i64::MAX)).encode(open.encode_family(&labels(
                &total.edge,
                &total.account,
                None,
            ))?)?;
        }
        Ok(())
    }
}

/// The Prometheus collector that marks the edges whose calls are refused on purpose, so that alert rules can leave them out.
#[derive(Debug)]
pub(super) struct IntendedRefusals(pub(super) Arc<Mutex<BTreeSet<TrafficEdge>>>, pub(super) Arc<Mutex<TrafficCounters>>);

impl Collector for IntendedRefusals {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let (edges, help) = (self.0.lock().clone(), "1 while the calls are refused on purpose");
        let mut gauges = encoder.encode_descriptor("ursa_client_refused_on_purpose", help, None, MetricType::Gauge)?;
        edges.iter().try_for_each(|edge| {
            let account = self.1.lock().account(edge);
            ConstGauge::new(1_i64).encode(gauges.encode_family(&labels(edge, &account, None))?)
        })
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::{encoding::text::encode, registry::Registry};
    use ursa_traffic::{CalledServicePort, CallingWorkload, TrafficReport, ledger::ReportingProxy, report::ClusterTraffic};

    use super::*;

    #[test]
    fn call_metrics_are_labelled_by_edge_and_outcome() {
        let mut counts = CallCounts {
            requests: 10,
            status_5xx: 2,
            sent_bytes: 7,
            ..CallCounts::default()
        };
        counts.latency.count(4.0, 5);
        counts.latency.count(1080.0, 1);
        counts.latency.count(20_000.0, 1);
        let report = TrafficReport {
            mesh: "m".to_owned(),
            name: "web-1".to_owned(),
            number: 1,
            clusters: vec![ClusterTraffic {
                name: "backend".to_owned(),
                open: 3,
                counts,
            }],
            ..TrafficReport::default()
        };
        let web = CallingWorkload {
            zone: "east".to_owned(),
            namespace: String::new(),
            workload: "we\"b".to_owned(),
        };
        let ledger = Arc::new(Mutex::new(TrafficCounters::default()));
        let web = ReportingProxy {
            caller: web,
            ..ReportingProxy::default()
        };
        ledger.lock().take(seconds(), &web, &report, |name| {
            Some(CalledServicePort {
                name: name.to_owned(),
                ..CalledServicePort::default()
            })
        });
        let mut registry = Registry::default();
        registry.register_collector(Box::new(Calls(ledger)));
        let mut text = String::new();
        encode(&mut text, &registry).unwrap();
        let edge = r#"mesh="m",service_name="we\"b",service_namespace="",service_peer_name="backend",service_peer_zone="",service_peer_type="",service_peer_namespace="",service_peer_port="""#;
        for line in [
            format!("http_client_request_duration_seconds_count{{{edge}}} 7"),
            format!("http_client_request_duration_seconds_bucket{{le=\"0.005\",{edge}}} 5"),
            format!("http_client_request_duration_seconds_bucket{{le=\"1.0\",{edge}}} 5"),
            format!("http_client_request_duration_seconds_bucket{{le=\"10.0\",{edge}}} 6"),
            format!("http_client_request_duration_seconds_bucket{{le=\"+Inf\",{edge}}} 7"),
            format!("ursa_client_requests_total{{{edge},outcome=\"answered\"}} 8"),
            format!("ursa_client_requests_total{{{edge},outcome=\"failed\"}} 2"),
            format!("ursa_client_io_bytes_total{{{edge},direction=\"sent\"}} 7"),
            format!("http_client_open_connections{{{edge}}} 3"),
        ] {
            assert!(text.lines().any(|found| found == line), "{line} is missing in:\n{text}");
        }
    }
}
