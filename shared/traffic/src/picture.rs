//! The response of `GET /traffic`, built from the [`TrafficWindow`]s of one zone or of all zones.
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::counts::{AttemptCounts, CallCounts};
use crate::edge::{CalledServicePort, CallingWorkload, TrafficEdge};
use crate::ledger::{EdgeTraffic, RECENT_SECONDS, TrafficWindow};
use crate::outcome::PASSTHROUGH;
use crate::outside::PassthroughHostTraffic;
use crate::reason::{self, ReasonCount};

/// Default number of edges in a response.
const SIZE: usize = 100;
/// Default window, in seconds.
const WINDOW: u64 = 60;

/// A query for traffic statistics: the filters and the time window. Control planes also send such queries to each other.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct TrafficQuery {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mesh: Option<String>,
    /// Matches the zone of the caller or of the service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// A service, or a workload that calls, as `[ZONE/]NAME[.NAMESPACE][:PORT]`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// Name of the workload that calls.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// The called service. The name must match; the other parts must match only if they are not empty.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to: Option<Box<CalledServicePort>>,
    /// Length of the window, in seconds.
    pub window: u64,
    /// The window ends this many seconds before now.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ago: Option<u64>,
    /// If set, the result is a time series with one sum for each interval of this many seconds, instead of a list of edges.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub step: Option<u64>,
    /// Asks for degraded edges and their causes, instead of counts.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub alarms: bool,
    /// Asks only for calls that were made within the window, and for the time that the proxies have reported: see [`TrafficWindow::is_exact`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub exact: bool,
    /// Also asks for the edges that the zone remembers without counts ([`crate::callers`]). [`TrafficWindow::seconds`] is then the time in which
    /// the zone has counted calls, and no basis for rates.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub remembered: bool,
    /// With `remembered`: asks only who has called whom, so that the zone need not read its history. The counts are then incomplete.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub only_edges: bool,
    /// The ServiceAccounts of callers, which `service` and `from` match too. Each control plane fills them in for itself.
    #[serde(skip)]
    pub accounts: std::sync::Arc<BTreeMap<crate::CallingWorkload, String>>,
    /// With `alarms`, `mesh` and `to`: first ends the alarms of that service, and takes its present calls as usual.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub accept: bool,
}

impl Default for TrafficQuery {
    fn default() -> Self {
        Self {
            mesh: None,
            zone: None,
            service: None,
            from: None,
            to: None,
            window: WINDOW,
            ago: None,
            step: None,
            alarms: false,
            exact: false,
            remembered: false,
            only_edges: false,
            accounts: Default::default(),
            accept: false,
        }
    }
}

impl TrafficQuery {
    /// The longest window: a week.
    pub const MAX_WINDOW: u64 = 7 * 24 * 3600;

    /// Whether the query needs the history on the zone's disk.
    pub fn needs_history(&self) -> bool {
        !self.alarms && !self.only_edges && (self.step.is_some() || self.window.saturating_add(self.ago.unwrap_or(0)) > RECENT_SECONDS)
    }

    pub fn wants(&self, edge: &TrafficEdge) -> bool {
        let TrafficEdge { mesh, from, to } = edge;
        let is = |wanted: &Option<String>, found: [&String; 2]| wanted.as_ref().is_none_or(|wanted| found.contains(&wanted));
        let is_callee = |wanted: &CalledServicePort| {
            let parts = [
                (&wanted.kind, &to.kind),
                (&wanted.zone, &to.zone),
                (&wanted.namespace, &to.namespace),
                (&wanted.port, &to.port),
            ];
            wanted.name == to.name && parts.iter().all(|(wanted, found)| wanted.is_empty() || wanted == found)
        };
        let account = self.accounts.get(from).unwrap_or(&from.workload);
        let is_either_end = |name: &str| from.is_named(name, account) || to.is_named(name) || to.is_host() && name == PASSTHROUGH;
        is(&self.mesh, [mesh, mesh])
            && is(&self.zone, [&from.zone, &to.zone])
            && self.service.as_deref().is_none_or(is_either_end)
            && self.from.as_deref().is_none_or(|name| from.is_named(name, account))
            && self.to.as_deref().is_none_or(is_callee)
    }
}

/// The sort order of edges and services.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TrafficSortOrder {
    /// The highest share of failed calls first, then the highest share of refused calls.
    #[default]
    Worst,
    Calls,
    /// The highest p99 latency first.
    Slowest,
}

/// The order and length of the lists in a [`TrafficSummary`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListOptions {
    pub sort: TrafficSortOrder,
    /// Maximum number of edges, and of services.
    pub size: usize,
}

impl Default for ListOptions {
    fn default() -> Self {
        Self {
            sort: TrafficSortOrder::default(),
            size: SIZE,
        }
    }
}

/// The response of `GET /traffic`: figures in total, and per edge, service and pair of zones.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct TrafficSummary {
    /// Seconds that the numbers cover.
    pub seconds: u64,
    /// The sum of all traffic that matches the query.
    pub total: TrafficStats,
    /// Number of matching edges. `edges` lists only the first ones.
    pub edge_count: usize,
    pub edges: Vec<EdgeTrafficStats>,
    pub service_count: usize,
    pub services: Vec<ServiceTrafficStats>,
    /// Traffic per pair of source and destination zone.
    pub zones: Vec<ZoneTrafficStats>,
    /// Zones whose traffic is missing here, with the reason.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<MissingZone>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct MissingZone {
    pub zone: String,
    pub reason: String,
    #[serde(skip)]
    pub cause: MissingZoneCause,
}

/// Why a zone gave no answer, as far as a decision depends on it. Only the control plane that asked knows the cause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MissingZoneCause {
    /// The zone is connected to no node, so it did not get the question.
    Offline,
    /// The zone can answer, but not now.
    Busy,
    #[default]
    Other,
}

impl MissingZone {
    /// Creates an entry with the cause [`MissingZoneCause::Other`].
    pub fn new(zone: impl Into<String>, reason: impl Into<String>) -> Self {
        let (zone, reason, cause) = (zone.into(), reason.into(), MissingZoneCause::Other);
        Self { zone, reason, cause }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "EdgeFigures")]
pub struct EdgeTrafficStats {
    #[serde(flatten)]
    pub edge: TrafficEdge,
    #[serde(flatten)]
    pub figures: TrafficStats,
    /// Attempts by destination zone. Set only for a service of several zones.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub zones: BTreeMap<String, AttemptCounts>,
    /// The called hosts, if the edge leads to `passthrough`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<PassthroughHostTraffic>,
}

/// The response to a request that accepts the calls to a service as usual.
#[derive(Clone, Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
#[schemars(rename = "AcceptedCalls")]
pub struct BaselineAcceptanceResponse {
    /// The zones that have ended their alarms about the service.
    pub zones: Vec<String>,
    pub missing: Vec<MissingZone>,
}

/// The calls to a service from all callers.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "ServiceFigures")]
pub struct ServiceTrafficStats {
    pub mesh: String,
    /// The service, without a port.
    #[serde(flatten)]
    pub service: CalledServicePort,
    /// Workloads that call it.
    pub callers: usize,
    #[serde(flatten)]
    pub figures: TrafficStats,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "ZoneFigures")]
pub struct ZoneTrafficStats {
    pub from: String,
    /// The destination zone, or empty for servers outside the mesh. Calls to a multi-zone service are counted for the zone that served
    /// them, but without their latency. Their bytes are split over the zones in proportion to the attempts, because Envoy does not count
    /// bytes per endpoint.
    pub to: String,
    #[serde(flatten)]
    pub figures: TrafficStats,
}

/// Traffic figures for display. Shares are between 0 and 1.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "Figures")]
pub struct TrafficStats {
    /// Number of HTTP requests, or of connections for other protocols.
    pub calls: u64,
    pub calls_per_second: f64,
    /// Calls that got a server error or no complete response.
    pub failed: u64,
    pub failed_share: f64,
    /// Calls that got status 400 to 499, or a gRPC status that blames the caller.
    pub refused: u64,
    pub refused_share: f64,
    /// Further attempts that the callers' proxies made. They are not part of `calls`.
    pub retries: u64,
    /// Failed and refused calls by their reason, the most frequent first. Empty for proxies that count no outcomes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub reasons: Vec<ReasonCount>,
    /// Envoy's counters of failed attempts, by cause.
    #[serde(skip_serializing_if = "FailureCauses::is_empty")]
    pub causes: FailureCauses,
    /// Latency percentiles. `None` if no call has a measured time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub latency: Option<LatencyPercentiles>,
    /// Whether the calls are TCP connections. `latency` is then the time to connect, and says nothing about the queries inside.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub connect_time: bool,
    /// Connections that are open now.
    pub open: u64,
    pub sent_bytes: u64,
    pub received_bytes: u64,
}

/// Failure events by cause. A retried call may have several.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "Causes")]
pub struct FailureCauses {
    pub timeouts: u64,
    pub resets: u64,
    pub overflows: u64,
    pub connect_failures: u64,
    pub no_endpoint: u64,
}

impl FailureCauses {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Latency percentiles. Envoy counts whole milliseconds, so 0 means under 1 ms. Calls that timed out are not included.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "Milliseconds")]
pub struct LatencyPercentiles {
    pub p50: f64,
    pub p95: f64,
    pub p99: f64,
}

#[expect(clippy::cast_precision_loss, reason = "for people")]
fn ratio(part: u64, whole: u64) -> f64 {
    match whole {
        0 => 0.0,
        _ => part as f64 / whole as f64,
    }
}

impl TrafficStats {
    pub fn of(counts: &CallCounts, open: u64, seconds: u64) -> Self {
        let (calls, failed, refused) = (counts.calls(), counts.failed(), counts.refused());
        let quantile = |share| counts.latency.quantile(share).map(f64::trunc);
        let latency = quantile(0.5).zip(quantile(0.95)).zip(quantile(0.99));
        Self {
            calls,
            calls_per_second: ratio(calls, seconds),
            failed,
            failed_share: ratio(failed, calls),
            refused,
            refused_share: ratio(refused, calls),
            retries: counts.retries,
            reasons: reason::ranked(&counts.reasons),
            causes: FailureCauses {
                timeouts: counts.timeouts,
                resets: counts.resets,
                overflows: counts.overflows,
                connect_failures: counts.connect_failures,
                no_endpoint: counts.no_endpoint,
            },
            latency: latency.map(|((p50, p95), p99)| LatencyPercentiles { p50, p95, p99 }),
            connect_time: counts.has_connect_time(),
            open,
            sent_bytes: counts.sent_bytes,
            received_bytes: counts.received_bytes,
        }
    }

    /// Says why calls failed or were refused, as in `120 got status 500, 3 timed out`. Empty if that is not known.
    pub fn why(&self) -> String {
        if !self.reasons.is_empty() {
            return reason::with_numbers(&self.reasons);
        }
        let causes = &self.causes;
        let tries = [
            (causes.timeouts, "timed out"),
            (causes.resets, "reset"),
            (causes.overflows, "over the caller's limits"),
            (causes.connect_failures, "connections failed"),
            (causes.no_endpoint, "without an endpoint"),
        ];
        let parts = tries.iter().filter(|(count, _)| *count > 0);
        parts.map(|(count, text)| format!("{count} {text}")).collect::<Vec<_>>().join(", ")
    }

    /// The sort key. Larger values come first.
    fn rank(&self, sort: TrafficSortOrder) -> (f64, f64) {
        #[expect(clippy::cast_precision_loss, reason = "only the order counts")]
        let calls = self.calls as f64;
        match sort {
            TrafficSortOrder::Worst => (self.failed_share + self.refused_share / 1000.0, calls),
            TrafficSortOrder::Calls => (calls, 0.0),
            TrafficSortOrder::Slowest => (self.latency.map_or(-1.0, |latency| latency.p99), calls),
        }
    }
}

#[derive(Default)]
struct Sum {
    counts: CallCounts,
    open: u64,
    /// A correction, in calls per second, that is added to the rate computed over the whole window. It is needed because an edge whose
    /// calls began within the window has its rate computed over that shorter time.
    extra_rate: f64,
    /// Whether any of the edges had HTTP requests.
    has_requests: bool,
}

impl Sum {
    /// Adds the traffic of one edge. `seconds` is the length of the queried window.
    fn add(&mut self, flow: &EdgeTraffic, seconds: u64) {
        let rate = |seconds| ratio(flow.counts.calls(), seconds);
        self.extra_rate += rate(flow.seconds.unwrap_or(seconds).min(seconds)) - rate(seconds);
        self.counts.add_calls(&flow.counts);
        self.has_requests |= flow.counts.requests > 0;
        self.open = self.open.saturating_add(flow.open);
    }

    /// Adds the request attempts that went to one destination zone. `whole` holds the counts for all destination zones, and this zone gets
    /// a part of its bytes in proportion to the attempts.
    fn add_tries(&mut self, tries: AttemptCounts, whole: &CallCounts) {
        let all: u128 = whole.zones.values().map(|tries| u128::from(tries.calls)).sum();
        let share = |bytes: u64| u64::try_from(u128::from(bytes) * u128::from(tries.calls) / all.max(1)).unwrap_or(u64::MAX);
        self.counts.add(&CallCounts {
            requests: tries.calls,
            status_5xx: tries.failed,
            sent_bytes: share(whole.sent_bytes),
            received_bytes: share(whole.received_bytes),
            ..CallCounts::default()
        });
    }

    fn figures(&self, seconds: u64) -> TrafficStats {
        let mut figures = TrafficStats::of(&self.counts, self.open, seconds);
        figures.calls_per_second += self.extra_rate;
        figures.connect_time = !self.has_requests && self.counts.connections > 0;
        figures
    }
}

pub(crate) fn sorted<T>(mut all: Vec<T>, options: ListOptions, figures: impl Fn(&T) -> &TrafficStats) -> Vec<T> {
    all.sort_by(|a, b| {
        let (a, b) = (figures(a).rank(options.sort), figures(b).rank(options.sort));
        b.0.total_cmp(&a.0).then(b.1.total_cmp(&a.1))
    });
    all.truncate(options.size);
    all
}

impl TrafficSummary {
    pub fn of(windows: &[TrafficWindow], missing: Vec<MissingZone>, options: ListOptions) -> Self {
        let seconds = windows.iter().map(|window| window.seconds).max().unwrap_or(0);
        let flows = || windows.iter().flat_map(|window| &window.flows);
        let mut total = Sum::default();
        let mut services: BTreeMap<(&str, CalledServicePort), (BTreeSet<&CallingWorkload>, Sum)> = BTreeMap::new();
        let mut zones: BTreeMap<(&str, &str), Sum> = BTreeMap::new();
        for flow in flows() {
            let TrafficEdge { mesh, from, to } = &flow.edge;
            total.add(flow, seconds);
            let (callers, sum) = services.entry((mesh, to.without_port())).or_default();
            callers.insert(from);
            sum.add(flow, seconds);
            if flow.counts.zones.is_empty() {
                zones.entry((&from.zone, &to.zone)).or_default().add(flow, seconds);
            }
            for (zone, tries) in &flow.counts.zones {
                zones.entry((&from.zone, zone)).or_default().add_tries(*tries, &flow.counts);
            }
        }
        let edges: Vec<EdgeTrafficStats> = flows()
            .map(|flow| EdgeTrafficStats {
                edge: flow.edge.clone(),
                figures: TrafficStats::of(&flow.counts, flow.open, flow.seconds.unwrap_or(seconds).min(seconds)),
                zones: flow.counts.zones.clone(),
                hosts: flow.counts.hosts.clone(),
            })
            .collect();
        let services: Vec<ServiceTrafficStats> = services
            .into_iter()
            .map(|((mesh, service), (callers, sum))| ServiceTrafficStats {
                mesh: mesh.to_owned(),
                service,
                callers: callers.len(),
                figures: sum.figures(seconds),
            })
            .collect();
        let zones = zones.into_iter().map(|((from, to), sum)| ZoneTrafficStats {
            from: from.to_owned(),
            to: to.to_owned(),
            figures: sum.figures(seconds),
        });
        Self {
            seconds,
            total: total.figures(seconds),
            edge_count: edges.len(),
            edges: sorted(edges, options, |edge| &edge.figures),
            service_count: services.len(),
            services: sorted(services, options, |service| &service.figures),
            zones: zones.collect(),
            missing,
        }
    }
}

#[cfg(test)]
mod tests;
