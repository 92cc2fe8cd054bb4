//! Converts metrics to OTLP, the format of OpenTelemetry. This module does no I/O. Source: Kuma,
//! `app/kuma-dp/pkg/dataplane/metrics/metrics_format_mapper.go`; OpenTelemetry, `opentelemetry/proto/metrics/v1/metrics.proto`, and "Prometheus and
//! OpenMetrics Compatibility".
use std::collections::BTreeMap;

use opentelemetry_proto::tonic::collector::metrics::v1::ExportMetricsServiceRequest;
use opentelemetry_proto::tonic::common::v1::{AnyValue, InstrumentationScope, KeyValue, any_value};
use opentelemetry_proto::tonic::metrics::v1::{
    AggregationTemporality, Gauge, Histogram, HistogramDataPoint, Metric, NumberDataPoint, ResourceMetrics, ScopeMetrics, Sum, metric,
    number_data_point,
};
use opentelemetry_proto::tonic::resource::v1::Resource;
use prost::Message;

use super::exposition::{MetricFamily, MetricKind, MetricSample, SourceScrape, unescape};

/// The instrumentation scope that Kuma's proxies use.
const SCOPE: &str = "kuma";
/// Maximum number of data points in one OTLP metric. Larger metrics are split.
const MAX_POINTS: usize = 1000;
/// Size in bytes at which a new request is started. The last metric may exceed this size, which is safe because collectors accept 4 MiB.
const MAX_REQUEST: usize = 1024 * 1024;

/// Builds the export requests for all of `parts`. `now` is in nanoseconds since 1970. `service` becomes `service.name`.
pub fn requests(parts: &[SourceScrape<'_>], now: u64, service: &str) -> Vec<ExportMetricsServiceRequest> {
    let mut requests = Vec::new();
    let (mut metrics, mut size) = (Vec::new(), 0);
    for part in parts {
        let own: Vec<KeyValue> = part.labels.iter().map(|(name, value)| attribute(name, value.clone())).collect();
        for family in &part.families {
            let with = Context { own: &own, part, now };
            for samples in with.pieces(family) {
                for metric in with.metrics(family, &samples) {
                    size += metric.encoded_len();
                    metrics.push(metric);
                    if size >= MAX_REQUEST {
                        requests.push(request(std::mem::take(&mut metrics), service));
                        size = 0;
                    }
                }
            }
        }
    }
    if !metrics.is_empty() {
        requests.push(request(metrics, service));
    }
    requests
}

fn request(metrics: Vec<Metric>, service: &str) -> ExportMetricsServiceRequest {
    let scope = ScopeMetrics {
        scope: Some(InstrumentationScope {
            name: SCOPE.to_owned(),
            version: crate::VERSION.to_owned(),
            ..InstrumentationScope::default()
        }),
        metrics,
        ..ScopeMetrics::default()
    };
    ExportMetricsServiceRequest {
        resource_metrics: vec![ResourceMetrics {
            resource: Some(Resource {
                attributes: vec![attribute("service.name", service.to_owned())],
                ..Resource::default()
            }),
            scope_metrics: vec![scope],
            ..ResourceMetrics::default()
        }],
    }
}

fn attribute(name: &str, value: String) -> KeyValue {
    KeyValue {
        key: name.to_owned(),
        value: Some(AnyValue {
            value: Some(any_value::Value::StringValue(value)),
        }),
        ..KeyValue::default()
    }
}

/// The values that are the same for all OTLP metrics from one scraped source.
struct Context<'a> {
    own: &'a [KeyValue],
    part: &'a SourceScrape<'a>,
    now: u64,
}

/// The histogram buckets of one series. Each has its upper bound and its cumulative count.
#[derive(Default)]
struct Buckets<'a> {
    first: Option<&'a MetricSample<'a>>,
    counts: Vec<(f64, f64)>,
    sum: f64,
    count: f64,
}

impl Context<'_> {
    /// Splits a metric's samples into chunks. A histogram stays in one chunk.
    fn pieces<'b>(&self, family: &'b MetricFamily<'b>) -> Vec<Vec<&'b MetricSample<'b>>> {
        let all = || family.samples.iter();
        match family.kind {
            MetricKind::Histogram => vec![all().collect()],
            _ => family.samples.chunks(MAX_POINTS).map(|piece| piece.iter().collect()).collect(),
        }
    }

    fn metrics(&self, family: &MetricFamily<'_>, samples: &[&MetricSample<'_>]) -> Vec<Metric> {
        let of = |name: &str, data: metric::Data| Metric {
            name: name.to_owned(),
            description: unescape(family.help),
            data: Some(data),
            ..Metric::default()
        };
        if family.kind == MetricKind::Histogram {
            let points = self.histogram(samples);
            return points
                .chunks(MAX_POINTS)
                .map(|points| {
                    let histogram = Histogram {
                        data_points: points.to_vec(),
                        aggregation_temporality: AggregationTemporality::Cumulative.into(),
                    };
                    of(family.name, metric::Data::Histogram(histogram))
                })
                .collect();
        }
        // Counters only increase, and so do a summary's `_sum` and `_count` samples. These two are recognised by a name that differs from
        // the summary's name.
        let grows = |name: &str| family.kind == MetricKind::Counter || (family.kind == MetricKind::Summary && name != family.name);
        let mut by_name: BTreeMap<&str, Vec<NumberDataPoint>> = BTreeMap::new();
        for sample in samples {
            let point = self.number(sample, grows(sample.name));
            by_name.entry(sample.name).or_default().push(point);
        }
        let metrics = by_name.into_iter().map(|(name, data_points)| {
            let data = match grows(name) {
                true => metric::Data::Sum(Sum {
                    data_points,
                    aggregation_temporality: AggregationTemporality::Cumulative.into(),
                    is_monotonic: true,
                }),
                false => metric::Data::Gauge(Gauge { data_points }),
            };
            of(name, data)
        });
        metrics.collect()
    }

    fn time(&self, sample: &MetricSample<'_>) -> u64 {
        let reported = sample
            .timestamp
            .and_then(|millis| u64::try_from(millis).ok()?.checked_mul(1_000_000));
        reported.unwrap_or(self.now)
    }

    fn attributes(&self, sample: &MetricSample<'_>, but: Option<&str>) -> Vec<KeyValue> {
        let is_own = |name: &str| self.part.labels.iter().any(|(own, _)| own == name);
        let of_sample = sample.labels().filter(|(name, _)| !is_own(name) && Some(*name) != but);
        let of_sample = of_sample.map(|(name, value)| attribute(name, unescape(value)));
        of_sample.chain(self.own.iter().cloned()).collect()
    }

    fn number(&self, sample: &MetricSample<'_>, grows: bool) -> NumberDataPoint {
        NumberDataPoint {
            attributes: self.attributes(sample, None),
            start_time_unix_nano: if grows { self.part.began } else { 0 },
            time_unix_nano: self.time(sample),
            value: Some(number_data_point::Value::AsDouble(sample.value)),
            ..NumberDataPoint::default()
        }
    }

    fn histogram(&self, samples: &[&MetricSample<'_>]) -> Vec<HistogramDataPoint> {
        let mut series: BTreeMap<Vec<(&str, &str)>, Buckets<'_>> = BTreeMap::new();
        for sample in samples {
            let mut key: Vec<(&str, &str)> = sample.labels().filter(|(name, _)| *name != "le").collect();
            key.sort_unstable();
            let of_series = series.entry(key).or_default();
            of_series.first.get_or_insert(sample);
            let bound = sample.labels().find(|(name, _)| *name == "le");
            match bound.and_then(|(_, bound)| bound.parse::<f64>().ok()) {
                Some(bound) => of_series.counts.push((bound, sample.value)),
                None if sample.name.ends_with("_sum") => of_series.sum = sample.value,
                None => of_series.count = sample.value,
            }
        }
        series.into_values().filter_map(|buckets| self.point(buckets)).collect()
    }

    fn point(&self, mut buckets: Buckets<'_>) -> Option<HistogramDataPoint> {
        let first = buckets.first?;
        buckets.counts.retain(|(bound, _)| !bound.is_nan());
        buckets.counts.sort_by(|(a, _), (b, _)| a.total_cmp(b));
        buckets.counts.dedup_by_key(|(bound, _)| *bound);
        if buckets.counts.last().is_none_or(|(bound, _)| *bound != f64::INFINITY) {
            buckets.counts.push((f64::INFINITY, buckets.count));
        }
        let bounds = buckets.counts.iter().map(|(bound, _)| *bound).filter(|bound| bound.is_finite());
        // Prometheus buckets are cumulative; OTLP buckets are not.
        let mut below = 0;
        let counts = buckets.counts.iter().map(|(_, count)| {
            let up_to = (*count as u64).max(below);
            up_to - std::mem::replace(&mut below, up_to)
        });
        let bucket_counts: Vec<u64> = counts.collect();
        Some(HistogramDataPoint {
            attributes: self.attributes(first, Some("le")),
            start_time_unix_nano: self.part.began,
            time_unix_nano: self.time(first),
            count: below,
            sum: Some(buckets.sum),
            explicit_bounds: bounds.collect(),
            bucket_counts,
            ..HistogramDataPoint::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::exposition::parse;
    use super::*;

    fn told(text: &str) -> Vec<Metric> {
        let parts = [SourceScrape {
            families: parse(text).unwrap(),
            labels: vec![("kuma.workload".to_owned(), "web".to_owned())],
            began: 3,
        }];
        let requests = requests(&parts, 7, "web");
        let scopes = requests
            .into_iter()
            .flat_map(|request| request.resource_metrics)
            .flat_map(|all| all.scope_metrics);
        scopes.flat_map(|scope| scope.metrics).collect()
    }

    #[test]
    fn each_metric_type_converts_to_its_otlp_form() {
        let text = "# TYPE c counter\nc_total{a=\"b\\n\"} 3 5\n# TYPE h histogram\nh_bucket{le=\"+Inf\",x=\"y\"} 5\nh_bucket{le=\"1\",x=\"y\"} 2\n\
            h_sum{x=\"y\"} 9\nh_count{x=\"y\"} 5\n# TYPE s summary\ns{quantile=\"0.5\"} 1\ns_sum 2\ns_count 3\nu 4\n";
        let metrics = told(text);
        let names: Vec<&str> = metrics.iter().map(|metric| metric.name.as_str()).collect();
        assert_eq!(names, ["c_total", "h", "s", "s_count", "s_sum", "u"]);
        let Some(metric::Data::Sum(sum)) = &metrics[0].data else {
            panic!("{:?}", metrics[0])
        };
        let point = &sum.data_points[0];
        assert!(sum.is_monotonic && point.time_unix_nano == 5_000_000 && point.start_time_unix_nano == 3);
        let want = [attribute("a", "b\n".to_owned()), attribute("kuma.workload", "web".to_owned())];
        assert_eq!(point.attributes, want);
        let Some(metric::Data::Histogram(histogram)) = &metrics[1].data else {
            panic!("{:?}", metrics[1])
        };
        let point = &histogram.data_points[0];
        assert_eq!((&point.explicit_bounds, &point.bucket_counts), (&vec![1.0], &vec![2, 3]));
        assert_eq!((point.count, point.sum, point.time_unix_nano), (5, Some(9.0), 7));
        assert_eq!(point.start_time_unix_nano, 3);
        let is_sum = |metric: &Metric| matches!(metric.data, Some(metric::Data::Sum(_)));
        assert_eq!(metrics[2..].iter().map(is_sum).collect::<Vec<_>>(), [false, true, true, false]);
        let Some(metric::Data::Gauge(gauge)) = &metrics[5].data else {
            panic!("{:?}", metrics[5])
        };
        assert_eq!(gauge.data_points[0].start_time_unix_nano, 0, "a gauge counts nothing");
    }

    #[test]
    fn large_export_is_split_into_bounded_requests() {
        let text: String = (0..50_000).map(|n| format!("a{{n=\"{n}\"}} 1\n")).collect();
        let parts = [SourceScrape {
            families: parse(&text).unwrap(),
            ..SourceScrape::default()
        }];
        let requests = requests(&parts, 7, "web");
        assert!(requests.len() > 1 && requests.iter().all(|request| request.encoded_len() < 2 * MAX_REQUEST));
        assert!(requests.len() < 10);
    }

    #[test]
    fn malformed_histogram_buckets_do_not_panic() {
        told(
            "# TYPE h histogram\nh_bucket{le=\"x\"} 5\nh_bucket{le=\"NaN\"} -1\nh_bucket{le=\"2\"} 5\nh_bucket{le=\"3\"} NaN\nh_sum -Inf\n",
        );
    }
}
