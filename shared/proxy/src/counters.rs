//! Reads what Envoy counts of its calls to services. In: its admin interface. Out: totals per cluster, since Envoy's start.
//!
//! Source: <https://www.envoyproxy.io/docs/envoy/latest/operations/admin#get--stats>; the form of the text is Envoy's `source/server/admin/stats_render.cc`, its
//! order is `stats_request.cc`. The text has half the size of the JSON, and is read line by line: with 1,000 services it has 1 MB.
use std::collections::BTreeMap;

use http::StatusCode;
use ursa_traffic::Counts;

use crate::admin::{Admin, Error};

mod hosts;

/// Clusters of services (their names are KRIs), and what is read of each:
/// `^cluster\.kri_.+\.(upstream_rq_(completed|4xx|5xx|timeout|rx_reset|pending_overflow|time)|upstream_cx_(total|active|overflow|connect_fail|connect_ms|none_healthy|tx_bytes_total|rx_bytes_total))$`
const PATH: &str = "/stats?usedonly&histogram_buckets=detailed&filter=%5Ecluster%5C.kri_.%2B%5C.%28upstream_rq_%28completed%7C4xx%7C5xx%7Ctimeout%7Crx_reset%7Cpending_overflow%7Ctime%29%7Cupstream_cx_%28total%7Cactive%7Coverflow%7Cconnect_fail%7Cconnect_ms%7Cnone_healthy%7Ctx_bytes_total%7Crx_bytes_total%29%29%24";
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

/// What Envoy has counted of its calls to services.
///
/// # Errors
/// Envoy does not answer, or answers with an error. Lines that are not understood are left out.
pub async fn read(admin: &Admin) -> Result<Totals, Error> {
    let mut reading = Reading::default();
    admin.lines(PATH, |line| reading.line(line)).await?;
    let mut totals = reading.totals;
    if let Some(path) = hosts::path(totals.keys()) {
        let (status, text) = admin.relay("GET", &path).await?;
        if status != StatusCode::OK {
            let path = "/clusters".to_owned();
            return Err(Error::Status { path, status });
        }
        for (cluster, hosts) in hosts::parse(&String::from_utf8_lossy(&text)) {
            if let Some(total) = totals.get_mut(cluster) {
                total.hosts = hosts;
            }
        }
    }
    Ok(totals)
}

/// What was read of an answer so far. Counters and gauges come before all histograms.
#[derive(Default)]
struct Reading {
    totals: Totals,
    /// The name of the histogram that the next lines belong to.
    histogram: String,
}

impl Reading {
    fn line(&mut self, line: &str) {
        if let Some(buckets) = line.strip_prefix("  totals=") {
            self.buckets(buckets);
        } else if line.starts_with(' ') {
            // The last interval and the quantiles of a histogram.
        } else if let Some(name) = line.strip_suffix(':') {
            name.clone_into(&mut self.histogram);
        } else if let Some((name, Ok(value))) = line.rsplit_once(": ").map(|(name, value)| (name, value.parse())) {
            self.number(name, value);
        }
    }

    fn number(&mut self, name: &str, value: u64) {
        let Some((Total { open, counts, .. }, metric)) = find(&mut self.totals, name) else {
            return;
        };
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
            _ => return,
        };
        *number = number.saturating_add(value);
    }

    /// `LOWER_BOUND,WIDTH:COUNT, …`, since Envoy's start.
    fn buckets(&mut self, buckets: &str) {
        let Some((total, metric)) = find(&mut self.totals, &self.histogram) else {
            return;
        };
        // The time to connect is that of a call only where there are no requests.
        if (metric == "upstream_rq_time") != (total.counts.requests > 0) {
            return;
        }
        let parse = |bucket: &str| Some((bucket.split_once(',')?.0.parse().ok()?, bucket.rsplit_once(':')?.1.parse().ok()?));
        for (milliseconds, calls) in buckets.split(", ").filter_map(parse) {
            total.counts.latency.count(milliseconds, calls);
        }
    }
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
    const ANSWER: &str = "\
cluster.kri_msvc_default_west__backend_http.external.upstream_rq_completed: 7
cluster.kri_msvc_default_west__backend_http.upstream_cx_active: 1
cluster.kri_msvc_default_west__backend_http.upstream_rq_5xx: 2
cluster.kri_msvc_default_west__backend_http.upstream_rq_completed: 7
cluster.kri_msvc_default_west__db_5432.upstream_cx_total: 3
cluster.kri_msvc_default_west__backend_http.external.upstream_rq_time:
  totals=0,0:4, 12,1:3
cluster.kri_msvc_default_west__backend_http.upstream_cx_connect_ms:
  totals=1,0.1:1
cluster.kri_msvc_default_west__backend_http.upstream_rq_time:
  totals=0,0:4, 12,1:3
  intervals=12,1:1
  summary=P0(12,0) P100(13,13)
cluster.kri_msvc_default_west__db_5432.upstream_cx_connect_ms:
  totals=1,0.1:3
  intervals=
";

    fn parse(text: &str) -> Totals {
        let mut reading = Reading::default();
        text.lines().for_each(|line| reading.line(line));
        reading.totals
    }

    #[test]
    fn each_cluster_has_its_counters_and_its_histogram() {
        let totals = parse(ANSWER);
        assert_eq!(totals.len(), 2);
        let http = &totals["kri_msvc_default_west__backend_http"];
        assert_eq!((http.open, http.counts.requests, http.counts.status_5xx), (1, 7, 2));
        assert_eq!((http.counts.latency.calls(), http.counts.latency.quantile(0.99)), (7, Some(12.0)));
        let tcp = &totals["kri_msvc_default_west__db_5432"];
        assert_eq!((tcp.counts.calls(), tcp.counts.latency.calls()), (3, 3));
    }

    #[test]
    fn an_envoy_without_calls_has_no_clusters() {
        assert!(parse("").is_empty());
        assert!(parse("cluster.kri_a.upstream_rq_time: No recorded values").is_empty());
    }
}
