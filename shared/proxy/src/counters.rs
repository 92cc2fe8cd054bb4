//! Reads Envoy's counters of calls to services from its admin interface. Returns totals per cluster since Envoy's start.
//!
//! Envoy's text format is used, because it is half the size of the JSON. It is read line by line, because it has 1 MB with 1,000 services.
//! Source: <https://www.envoyproxy.io/docs/envoy/latest/operations/admin#get--stats>; Envoy's `source/server/admin/stats_render.cc`
//! (format) and `stats_request.cc` (order).
use std::collections::{BTreeMap, BTreeSet};

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use ursa_traffic::CallCounts;
use ursa_traffic::outcome::{self, CallOutcome, CallsByOutcome, INBOUND, OutcomeCounterName, PASSTHROUGH, TcpConnectionStats};
use ursa_traffic::outside::host_of_cluster;
use ursa_traffic::pool::BRIEF_MS;

use crate::admin::{EnvoyAdminClient, Error};

mod hosts;

/// The two `/stats` queries, one for counters and one for histograms, each with its filter. Envoy iterates over all its metrics once per
/// requested type, whatever the filter is.
const QUESTIONS: [(&str, &str); 2] = [
    (
        "type=Counters",
        concat!(
            r"^http\.self_(inbound|gateway)_dp_.+\.(downstream_rq_total|rq_total|rq_direct_response)$|",
            r"^listener\..+\.ssl\.connection_error$|",
            r"^ursa_|^cluster\.kri_.+\.(upstream_rq_(completed|4xx|5xx|timeout|retry|rx_reset|(pending|active)_overflow)|",
            r"upstream_cx_(total|destroy|destroy_local|overflow|connect_fail|none_healthy|tx_bytes_total|rx_bytes_total)|",
            r"ssl\.(connection_error|fail_verify_error|fail_verify_san)|lua\.diverted\..+)$",
        ),
    ),
    (
        "type=Histograms&histogram_buckets=detailed",
        r"^ursa_|^cluster\.kri_.+\.(upstream_rq_time|upstream_cx_(connect|length)_ms)$",
    ),
];
/// The query for the number of open connections. It adds a third to the time, so it is made only if connections have opened or closed.
const OPEN: (&str, &str) = ("type=Gauges", r"^cluster\.kri_.+\.upstream_cx_active$");
/// Name parts that mark Envoy's breakdowns of a request counter, by origin or for retries. Such metrics repeat calls that the main counter
/// already includes.
const REPEATED: [&str; 4] = [".external", ".internal", ".canary", ".retry"];
/// Maximum number of characters of an unparsable line that an error message quotes.
const QUOTED: usize = 200;

fn path((kind, filter): (&str, &str)) -> String {
    format!("/stats?usedonly&{kind}&filter={}", utf8_percent_encode(filter, NON_ALPHANUMERIC))
}

/// The call counters of one Envoy cluster, cumulative since Envoy's start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterCounters {
    /// Connections that have ended, or that failed. Source: Envoy, `onConnectionEvent` in `source/common/conn_pool/conn_pool_base.cc`.
    pub closed: u64,
    /// Envoy's gauge of open connections.
    pub active: u64,
    pub counts: CallCounts,
    /// Counters per endpoint. `None` unless the cluster is known to span zones.
    pub hosts: Option<hosts::CountersByEndpoint>,
    /// Number of completed calls for each outcome. Empty if the zone control plane has not configured Envoy's outcome counters, or if the
    /// cluster gets only mirrored requests.
    pub outcomes: CallsByOutcome,
    /// Number of upstream connections that this Envoy closed. For TCP, Envoy closes one when the downstream connection ends first, or after
    /// a timeout.
    pub closed_locally: u64,
    /// Number of TCP connections that were already reported as calls, although they have not closed yet and so have no outcome.
    pub counted_ahead: u64,
    /// Number of connections that have ended within [`BRIEF_MS`].
    pub brief: u64,
}

impl ClusterCounters {
    /// Connections that are open now.
    pub fn open(&self) -> u64 {
        self.active.min(self.unclosed())
    }

    /// Whether the cluster carries plain TCP connections.
    pub fn is_tcp(&self) -> bool {
        self.counts.requests == 0 && !outcome::is_http(&self.outcomes)
    }

    /// Connection attempts without a counted end. This is more than [`ClusterCounters::open`] if an endpoint has several addresses, as those behind
    /// an ingress do: Envoy counts an attempt for each address, and one end. Source: Envoy,
    /// `HappyEyeballsConnectionProvider::createNextConnection`.
    fn unclosed(&self) -> u64 {
        self.counts.connections.saturating_sub(self.closed)
    }

    /// Returns the number of open TCP connections, without those that are still connecting. Envoy continues to connect even after the caller has disconnected.
    fn established(&self) -> u64 {
        let ended_attempts = self.counts.latency.calls().saturating_add(self.counts.connect_failures);
        ended_attempts.saturating_sub(self.closed).min(self.unclosed())
    }

    /// Returns the counts since `before`, an earlier reading of the same Envoy cluster. Also updates `self`, which the caller passes as
    /// `before` next time.
    pub fn since(&mut self, before: &Self, name: &str) -> CallCounts {
        let mut counts = self.counts.since(&before.counts);
        // Count attempts per zone only if the previous reading `before` has per-endpoint counters to subtract, or has no calls at all.
        // Otherwise attempts that were already reported would be counted twice.
        let none = hosts::CountersByEndpoint::new();
        if let (Some(now), Some(then)) = (&self.hosts, before.hosts.as_ref().or(before.counts.is_empty().then_some(&none))) {
            hosts::add_since(&mut counts, now, then, self.counts.requests > 0);
        }
        let since = |now: u64, then: u64| now.checked_sub(then).unwrap_or(now);
        let new = |(outcome, now): (&CallOutcome, &u64)| (outcome.clone(), since(*now, before.outcomes.get(outcome).copied().unwrap_or(0)));
        let outcomes: CallsByOutcome = self.outcomes.iter().map(new).collect();
        let mut connections = TcpConnectionStats {
            opened: outcome::ended_connections(&outcomes),
            ended_by_service: since(self.closed_locally, before.closed_locally),
            has_answered: self.counts.received_bytes > 0 || self.outcomes.contains_key(&CallOutcome::AnsweredConnection),
        };
        if name == PASSTHROUGH {
            // Passthrough calls have no cluster counters, and may be HTTP requests or TCP connections.
            let mut requests = CallCounts::default();
            outcome::count_requests(&mut requests, &outcomes);
            outcome::count_connections(&mut counts, &outcomes, connections);
            counts.add_calls(&requests);
        } else if outcome::is_http(&self.outcomes) {
            outcome::count_requests(&mut counts, &outcomes);
        } else if name.starts_with(INBOUND) {
            connections.opened = counts.connections;
            outcome::count_connections(&mut counts, &outcomes, connections);
        } else if self.outcomes.is_empty() {
            // No connection has closed with an outcome yet, so `counts` has one call per connect attempt. Remember the open connections in
            // `counted_ahead`, so that they are not counted again when they close. Add the failed connect attempts, because these may be
            // earlier attempts of a connection that is open now, or that waits for its next attempt.
            self.counted_ahead = self.unclosed().saturating_add(counts.connect_failures);
        } else {
            // Count each connection exactly once: the first time that a poll sees it open, or when it closes if no poll saw it open.
            self.counted_ahead = self.established().max(before.counted_ahead.saturating_sub(connections.opened));
            connections.opened = connections.opened.saturating_add(self.counted_ahead) - before.counted_ahead;
            outcome::count_connections(&mut counts, &outcomes, connections);
        }
        counts
    }
}

/// Totals by cluster name.
pub type CountersByCluster = BTreeMap<String, ClusterCounters>;

/// Reads Envoy's call counters. `joined` names the clusters of MeshServices that fail over to other zones. For these clusters, attempts are
/// also counted per destination zone. `before` is an earlier reading. Also returns the number of incoming requests that Envoy has
/// answered itself since its start.
///
/// # Errors
/// Envoy does not answer, answers with an error, or writes a line in an unknown form.
pub async fn read(
    admin: &EnvoyAdminClient,
    joined: &BTreeSet<String>,
    before: &CountersByCluster,
) -> Result<(CountersByCluster, u64), Error> {
    let mut reading = Reading::default();
    for question in QUESTIONS {
        admin.lines(&path(question), |line| reading.line(line)).await?;
    }
    if !reading.keep_open_connections(before) {
        admin.lines(&path(OPEN), |line| reading.line(line)).await?;
    }
    let (intercepted, mut totals) = (reading.intercepted(), reading.finish()?);
    let spans_zones = |name: &String| name.starts_with(hosts::MULTI_ZONE) || joined.contains(name);
    if let Some(path) = hosts::path(totals.keys().filter(|name| spans_zones(name))) {
        let text = admin.get(&path).await?;
        let text = String::from_utf8_lossy(&text);
        let mut clusters = hosts::parse(&text);
        for (name, total) in totals.iter_mut().filter(|(name, _)| spans_zones(name)) {
            total.hosts = Some(clusters.remove(name.as_str()).unwrap_or_default());
        }
    }
    Ok((totals, intercepted))
}

/// Parser state for Envoy's `/stats` response, with the totals parsed so far. Envoy lists all counters before the histograms.
#[derive(Default)]
struct Reading {
    totals: CountersByCluster,
    /// The name of the histogram that the next lines belong to.
    histogram: String,
    /// The first line that could not be parsed.
    unknown: Option<String>,
    /// The incoming requests, less those that the router has passed on.
    unrouted: i128,
}

impl Reading {
    fn intercepted(&self) -> u64 {
        u64::try_from(self.unrouted).unwrap_or(0)
    }

    fn line(&mut self, line: &str) {
        if self.take(line).is_none() && self.unknown.is_none() {
            self.unknown = Some(line.chars().take(QUOTED).collect());
        }
    }

    /// Takes the numbers of open connections from an earlier reading. Returns `false`, and takes none, if one may have changed.
    fn keep_open_connections(&mut self, before: &CountersByCluster) -> bool {
        let unchanged = |name: &String, now: &ClusterCounters| {
            let then = before.get(name);
            then.filter(|then| (then.counts.connections, then.closed) == (now.counts.connections, now.closed))
        };
        let is_known = self
            .totals
            .iter()
            .all(|(name, now)| now.unclosed() == 0 || name.starts_with(INBOUND) || unchanged(name, now).is_some());
        for (name, now) in self.totals.iter_mut().filter(|_| is_known) {
            now.active = unchanged(name, now).map_or(0, |then| then.active);
        }
        is_known
    }

    fn finish(mut self) -> Result<CountersByCluster, Error> {
        // An inbound shares its cluster with the callers of the mesh, so only its loggers count.
        for (_, total) in self.totals.iter_mut().filter(|(name, _)| name.starts_with(INBOUND)) {
            total.closed = outcome::ended_connections(&total.outcomes);
            total.active = total.unclosed();
        }
        self.unknown.map_or(Ok(self.totals), |line| Err(Error::Line { line }))
    }

    /// Parses one line. Returns `None` if it has an unknown form.
    fn take(&mut self, line: &str) -> Option<()> {
        if let Some(buckets) = line.strip_prefix("  totals=") {
            self.buckets(buckets)?;
        } else if line.starts_with(' ') || line.is_empty() || line.ends_with(": No recorded values") {
            // Skip the lines with a histogram's latest interval or its quantiles. Also skip histograms that have no recorded values yet.
        } else if let Some(name) = line.strip_suffix(':') {
            name.clone_into(&mut self.histogram);
        } else {
            let (name, value) = line.rsplit_once(": ")?;
            self.number(name, value.parse().ok()?);
        }
        Some(())
    }

    fn number(&mut self, name: &str, value: u64) {
        // The router's `rq_total` lacks the requests that an earlier filter has answered, and includes its own direct responses.
        // Source: Envoy, `Filter::decodeHeaders` in `source/common/router/router.cc`.
        match name.strip_prefix("http.").and_then(|name| name.rsplit('.').next()) {
            Some("downstream_rq_total" | "rq_direct_response") => self.unrouted += i128::from(value),
            Some("rq_total") => self.unrouted -= i128::from(value),
            _ => {}
        }
        if let Some(OutcomeCounterName { called, cluster, outcome }) = OutcomeCounterName::parse(name) {
            // A request to a host outside of the mesh also counts for that host.
            for name in host_of_cluster(cluster).map(|_| cluster).into_iter().chain([called]) {
                let total = self.totals.entry(name.to_owned()).or_default();
                let calls = total.outcomes.entry(outcome.clone()).or_default();
                *calls = calls.saturating_add(value);
            }
            return;
        }
        if let Some(port) = ursa_traffic::handshakes::name_in_report(name) {
            let failures = &mut self.totals.entry(port).or_default().counts.tls_failures;
            *failures = failures.saturating_add(value);
            return;
        }
        if let Some(inbound) = outcome::inbound_of(name, outcome::OPENED) {
            self.totals.entry(inbound.to_owned()).or_default().counts.connections = value;
            return;
        }
        let Some((
            ClusterCounters {
                closed,
                active,
                closed_locally,
                counts,
                ..
            },
            metric,
        )) = find(&mut self.totals, name)
        else {
            return;
        };
        let number = match metric {
            "upstream_rq_completed" => &mut counts.requests,
            "upstream_rq_4xx" => &mut counts.status_4xx,
            "upstream_rq_5xx" => &mut counts.status_5xx,
            "upstream_rq_timeout" => &mut counts.timeouts,
            "upstream_rq_retry" => &mut counts.retries,
            "upstream_rq_rx_reset" => &mut counts.resets,
            "upstream_rq_pending_overflow" | "upstream_rq_active_overflow" | "upstream_cx_overflow" => &mut counts.overflows,
            "upstream_cx_total" => &mut counts.connections,
            "upstream_cx_connect_fail" => &mut counts.connect_failures,
            "upstream_cx_none_healthy" => &mut counts.no_endpoint,
            "upstream_cx_tx_bytes_total" => &mut counts.sent_bytes,
            "upstream_cx_rx_bytes_total" => &mut counts.received_bytes,
            "upstream_cx_destroy" => closed,
            "upstream_cx_active" => active,
            "upstream_cx_destroy_local" => closed_locally,
            "connection_error" | "fail_verify_error" | "fail_verify_san" => &mut counts.tls_failures,
            _ => return,
        };
        *number = number.saturating_add(value);
    }

    /// Parses the buckets of a histogram, `LOWER_BOUND,WIDTH:COUNT, …`. They count since Envoy's start.
    fn buckets(&mut self, buckets: &str) -> Option<()> {
        let Some((total, metric)) = find(&mut self.totals, &self.histogram) else {
            return Some(());
        };
        // Connect time counts as latency only for clusters without HTTP requests.
        if metric != outcome::DURATION_HISTOGRAM && (metric == "upstream_rq_time") != (total.counts.requests > 0) {
            return Some(());
        }
        for bucket in buckets.split(", ").filter(|bucket| !bucket.is_empty()) {
            let milliseconds = bucket.split_once(',')?.0.parse().ok()?;
            let count = bucket.rsplit_once(':')?.1.parse().ok()?;
            match metric {
                "upstream_cx_length_ms" if milliseconds < BRIEF_MS => total.brief = total.brief.saturating_add(count),
                "upstream_cx_length_ms" => {}
                _ => total.counts.latency.count(milliseconds, count),
            }
        }
        Some(())
    }
}

/// The cluster that a metric belongs to, and the metric's own name.
fn find<'a, 'b>(totals: &'a mut CountersByCluster, name: &'b str) -> Option<(&'a mut ClusterCounters, &'b str)> {
    if let Some(inbound) = outcome::inbound_of(name, outcome::DURATION_HISTOGRAM) {
        return Some((totals.get_mut(inbound)?, outcome::DURATION_HISTOGRAM));
    }
    let (cluster, metric) = name.strip_prefix("cluster.")?.rsplit_once('.')?;
    let cluster = cluster.strip_suffix(".ssl").unwrap_or(cluster);
    let is_repeated = REPEATED.iter().any(|suffix| cluster.ends_with(suffix));
    if is_repeated {
        return None;
    }
    if !totals.contains_key(cluster) {
        totals.insert(cluster.to_owned(), ClusterCounters::default());
    }
    totals.get_mut(cluster).map(|total| (total, metric))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An answer in the format of Envoy 1.40.
    const ANSWER: &str = "\
cluster.kri_msvc_default_west__backend_http.external.upstream_rq_completed: 7
cluster.kri_msvc_default_west__backend_http.upstream_cx_destroy: 2
cluster.kri_msvc_default_west__backend_http.upstream_cx_total: 3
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
cluster.kri_msvc_default_west__backend_http.upstream_cx_active: 1
";

    fn try_parse(text: &str) -> Result<CountersByCluster, Error> {
        let mut reading = Reading::default();
        text.lines().for_each(|line| reading.line(line));
        reading.finish()
    }

    fn parse(text: &str) -> CountersByCluster {
        try_parse(text).unwrap()
    }

    #[test]
    fn line_in_an_unknown_form_is_an_error_that_quotes_it() {
        for line in [r#"{"stats":[]}"#, "cluster.kri_a.upstream_cx_total: many", "  totals=1..2=3"] {
            let text = format!("cluster.kri_a.upstream_cx_connect_ms:\n{line}\n");
            let error = try_parse(&text).unwrap_err().to_string();
            assert!(error.contains(&format!("{line:?}")), "{error}");
        }
    }

    #[test]
    fn each_cluster_has_its_counters_and_its_histogram() {
        let totals = parse(ANSWER);
        assert_eq!(totals.len(), 2);
        let http = &totals["kri_msvc_default_west__backend_http"];
        assert_eq!((http.open(), http.counts.requests, http.counts.status_5xx), (1, 7, 2));
        assert_eq!((http.counts.latency.calls(), http.counts.latency.quantile(0.99)), (7, Some(12.0)));
        let tcp = &totals["kri_msvc_default_west__db_5432"];
        assert_eq!((tcp.counts.calls(), tcp.counts.latency.calls()), (3, 3));
    }

    #[test]
    fn tcp_connection_counts_once_however_often_envoy_tries() {
        let reading = |tries: u64, failed_tries: u64, given_up: u64| {
            let outcome = "ursa_calls.tcp.call.UF,URX tcp_initializion_failure:0 kri_a kri_a.answer.silent";
            let text = format!(
                "cluster.kri_a.upstream_cx_total: {tries}\ncluster.kri_a.upstream_cx_destroy: {failed_tries}\n{outcome}: {given_up}"
            );
            parse(&text).remove("kri_a").unwrap()
        };
        let (mut before, mut sum) = (ClusterCounters::default(), CallCounts::default());
        // The counters are read three times during the second connection: in its first connect attempt, between two attempts, and after the
        // third attempt.
        for mut now in [reading(3, 3, 1), reading(4, 3, 1), reading(4, 4, 1), reading(6, 6, 2)] {
            sum.add(&now.since(&before, "kri_a"));
            before = now;
        }
        assert_eq!((sum.calls(), sum.failed()), (2, 2));
        assert_eq!(
            reading(7, 6, 2).since(&before, "kri_a").calls(),
            0,
            "an attempt whose caller has left"
        );
    }

    #[test]
    fn connect_retries_are_not_counted_as_calls() {
        let reading = |tries: u64, failed: u64, outcome: &str| {
            let counters = [("total", tries), ("destroy", failed), ("connect_fail", failed)];
            let counters = counters.map(|(name, value)| format!("cluster.kri_a.upstream_cx_{name}: {value}\n"));
            parse(&(counters.concat() + outcome)).remove("kri_a").unwrap()
        };
        let given_up = "ursa_calls.tcp.call.UF,URX tcp_initializion_failure:0 kri_a kri_a.answer.silent: 20";
        // The first reading falls into an attempt, or between two attempts.
        for mut first in [reading(8, 6, ""), reading(4, 4, "")] {
            let mut sum = first.since(&ClusterCounters::default(), "kri_a");
            sum.add(&reading(100, 100, given_up).since(&first, "kri_a"));
            assert_eq!((sum.calls(), sum.failed()), (20, 20));
        }
    }

    #[test]
    fn happy_eyeballs_attempt_does_not_count_as_an_open_connection() {
        let reading = |total: u64, closed: u64| {
            let mut reading = Reading::default();
            reading.line(&format!("cluster.kri_a.upstream_cx_total: {total}"));
            reading.line(&format!("cluster.kri_a.upstream_cx_destroy: {closed}"));
            reading
        };
        let mut first = reading(85, 59);
        assert!(!first.keep_open_connections(&CountersByCluster::new()));
        first.line("cluster.kri_a.upstream_cx_active: 2");
        let (first, mut same) = (first.finish().unwrap(), reading(85, 59));
        assert!(same.keep_open_connections(&first) && !reading(85, 61).keep_open_connections(&first));
        assert_eq!([first["kri_a"].open(), same.totals["kri_a"].open()], [2, 2]);
    }

    #[test]
    fn request_to_the_outside_also_counts_for_its_host() {
        let host = "meshpassthrough_http_api.example.com_80";
        let totals = parse(&format!("ursa_calls.http.call.-  500 {host} passthrough: 3"));
        let failed = totals
            .into_iter()
            .map(|(name, mut total)| (total.since(&ClusterCounters::default(), &name).failed(), name));
        assert_eq!(Vec::from_iter(failed), [host, PASSTHROUGH].map(|name| (3, name.to_owned())));
        assert_eq!(host_of_cluster(host).unwrap(), "api.example.com:80");
    }

    #[test]
    fn locally_answered_requests_count_as_intercepted() {
        let mut reading = Reading::default();
        for counter in ["downstream_rq_total: 100", "rq_direct_response: 2", "rq_total: 70"] {
            reading.line(&format!("http.self_inbound_dp_80.{counter}"));
        }
        assert_eq!((reading.intercepted(), reading.totals.len()), (32, 0));
    }

    #[test]
    fn envoy_without_calls_has_no_clusters() {
        assert!(parse("").is_empty());
        assert!(parse("cluster.kri_a.upstream_rq_time: No recorded values").is_empty());
    }
}
