//! Reads what Envoy counts of its calls to services. In: its admin interface. Out: totals per cluster, since Envoy's start.
//!
//! Source: <https://www.envoyproxy.io/docs/envoy/latest/operations/admin#get--stats>; the form of the JSON is Envoy's `source/server/admin/stats_render.cc`.
use std::borrow::Cow;
use std::collections::BTreeMap;

use bytes::Bytes;
use http::StatusCode;
use serde::Deserialize;
use ursa_traffic::Counts;

use crate::admin::{Admin, Error};

mod hosts;

/// Clusters of services (their names are KRIs), and what is read of each:
/// `^cluster\.kri_.+\.(upstream_rq_(completed|4xx|5xx|timeout|rx_reset|pending_overflow|time)|upstream_cx_(total|active|overflow|connect_fail|connect_ms|none_healthy|tx_bytes_total|rx_bytes_total))$`
const PATH: &str = "/stats?usedonly&format=json&histogram_buckets=detailed&filter=%5Ecluster%5C.kri_.%2B%5C.%28upstream_rq_%28completed%7C4xx%7C5xx%7Ctimeout%7Crx_reset%7Cpending_overflow%7Ctime%29%7Cupstream_cx_%28total%7Cactive%7Coverflow%7Cconnect_fail%7Cconnect_ms%7Cnone_healthy%7Ctx_bytes_total%7Crx_bytes_total%29%29%24";
/// Envoy counts calls again by where they came from, and each further try of a call.
const REPEATED: [&str; 4] = [".external", ".internal", ".canary", ".retry"];

/// Totals of one cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Total {
    /// Connections that are open now.
    pub open: u64,
    pub counts: Counts,
    /// Only of a MeshMultiZoneService.
    pub hosts: hosts::Hosts,
}

impl Total {
    /// What was counted since an earlier state of the same cluster.
    pub fn since(&self, before: &Self) -> Counts {
        let mut counts = self.counts.since(&before.counts);
        hosts::add_since(&mut counts, &self.hosts, &before.hosts, self.counts.requests > 0);
        counts
    }
}

/// By the cluster's name.
pub type Totals = BTreeMap<String, Total>;

#[derive(Deserialize)]
struct Answer<'a> {
    #[serde(borrow)]
    stats: Vec<Entry<'a>>,
}

/// A counter or a gauge, or all the histograms.
#[derive(Deserialize)]
struct Entry<'a> {
    #[serde(borrow, default)]
    name: Cow<'a, str>,
    #[serde(default)]
    value: u64,
    #[serde(borrow, default)]
    histograms: Histograms<'a>,
}

#[derive(Default, Deserialize)]
struct Histograms<'a> {
    #[serde(borrow, default)]
    details: Vec<Histogram<'a>>,
}

#[derive(Deserialize)]
struct Histogram<'a> {
    #[serde(borrow)]
    name: Cow<'a, str>,
    /// Since Envoy's start.
    #[serde(default)]
    totals: Vec<Bucket>,
}

#[derive(Deserialize)]
struct Bucket {
    lower_bound: f64,
    count: u64,
}

/// What Envoy has counted of its calls to services.
///
/// # Errors
/// No answer, or not understood.
pub async fn read(admin: &Admin) -> Result<Totals, Error> {
    let mut totals = parse(&get(admin, PATH).await?).map_err(|source| Error::Answer {
        path: "/stats".to_owned(),
        source,
    })?;
    if let Some(path) = hosts::path(totals.keys()) {
        for (cluster, hosts) in hosts::parse(&String::from_utf8_lossy(&get(admin, &path).await?)) {
            if let Some(total) = totals.get_mut(cluster) {
                total.hosts = hosts;
            }
        }
    }
    Ok(totals)
}

async fn get(admin: &Admin, path: &str) -> Result<Bytes, Error> {
    match admin.relay("GET", path).await? {
        (StatusCode::OK, body) => Ok(body),
        (status, _) => Err(Error::Status {
            path: path.split('?').next().unwrap_or_default().to_owned(),
            status,
        }),
    }
}

fn parse(body: &[u8]) -> Result<Totals, serde_json::Error> {
    let answer: Answer<'_> = serde_json::from_slice(body)?;
    let mut totals = Totals::new();
    let mut histograms = Vec::new();
    for entry in answer.stats {
        if let Some((total, metric)) = find(&mut totals, &entry.name) {
            let Total { open, counts, .. } = total;
            let number = match metric {
                "upstream_rq_completed" => &mut counts.requests,
                "upstream_rq_4xx" => &mut counts.status_4xx,
                "upstream_rq_5xx" => &mut counts.status_5xx,
                "upstream_rq_timeout" => &mut counts.timeouts,
                "upstream_rq_rx_reset" => &mut counts.resets,
                "upstream_rq_pending_overflow" | "upstream_cx_overflow" => &mut counts.overflows,
                "upstream_cx_total" => &mut counts.connections,
                "upstream_cx_connect_fail" => &mut counts.connect_failures,
                "upstream_cx_none_healthy" => &mut counts.no_endpoint,
                "upstream_cx_tx_bytes_total" => &mut counts.sent_bytes,
                "upstream_cx_rx_bytes_total" => &mut counts.received_bytes,
                "upstream_cx_active" => open,
                _ => continue,
            };
            *number = number.saturating_add(entry.value);
        }
        histograms.extend(entry.histograms.details);
    }
    for histogram in histograms {
        let Some((total, metric)) = find(&mut totals, &histogram.name) else {
            continue;
        };
        let is_http = total.counts.requests > 0;
        // The time to connect is that of a call only where there are no requests.
        if (metric == "upstream_rq_time") == is_http {
            for bucket in histogram.totals {
                total.counts.latency.count(bucket.lower_bound, bucket.count);
            }
        }
    }
    Ok(totals)
}

/// The cluster that a metric belongs to, and the metric's own name.
fn find<'a, 'b>(totals: &'a mut Totals, name: &'b str) -> Option<(&'a mut Total, &'b str)> {
    let (cluster, metric) = name.strip_prefix("cluster.")?.rsplit_once('.')?;
    let is_repeated = REPEATED.iter().any(|suffix| cluster.ends_with(suffix));
    if is_repeated {
        return None;
    }
    if !totals.contains_key(cluster) {
        totals.insert(cluster.to_owned(), Total::default());
    }
    totals.get_mut(cluster).map(|total| (total, metric))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As Envoy 1.40 answers.
    const ANSWER: &str = r#"{"stats":[
        {"name":"cluster.kri_msvc_default_west__backend_http.upstream_cx_active","value":1},
        {"name":"cluster.kri_msvc_default_west__backend_http.upstream_rq_completed","value":7},
        {"name":"cluster.kri_msvc_default_west__backend_http.external.upstream_rq_completed","value":7},
        {"name":"cluster.kri_msvc_default_west__backend_http.upstream_rq_5xx","value":2},
        {"name":"cluster.kri_msvc_default_west__db_5432.upstream_cx_total","value":3},
        {"histograms":{"supported_percentiles":[50],"details":[
            {"name":"cluster.kri_msvc_default_west__backend_http.upstream_cx_connect_ms","totals":[{"lower_bound":1,"width":0.1,"count":1}]},
            {"name":"cluster.kri_msvc_default_west__backend_http.upstream_rq_time",
             "percentiles":[],"totals":[{"lower_bound":0,"width":0,"count":4},{"lower_bound":12,"width":1,"count":3}],"intervals":[]},
            {"name":"cluster.kri_msvc_default_west__db_5432.upstream_cx_connect_ms","totals":[{"lower_bound":1,"width":0.1,"count":3}]}]}}]}"#;

    #[test]
    fn each_cluster_has_its_counters_and_its_histogram() {
        let totals = parse(ANSWER.as_bytes()).unwrap();
        assert_eq!(totals.len(), 2);
        let http = &totals["kri_msvc_default_west__backend_http"];
        assert_eq!((http.open, http.counts.requests, http.counts.status_5xx), (1, 7, 2));
        assert_eq!((http.counts.latency.calls(), http.counts.latency.quantile(0.99)), (7, Some(12.0)));
        let tcp = &totals["kri_msvc_default_west__db_5432"];
        assert_eq!((tcp.counts.calls(), tcp.counts.latency.calls()), (3, 3));
    }

    #[test]
    fn an_envoy_without_calls_has_no_clusters() {
        assert!(parse(br#"{"stats":[]}"#).unwrap().is_empty());
        assert!(parse(b"no").is_err());
    }
}
