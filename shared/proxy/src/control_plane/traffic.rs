//! Reports Envoy's call counters to the zone control plane: `POST /traffic`, an extension of Ursa. The format is in [`ursa_traffic::report`].
//!
//! Only changes are sent. While the control plane is unreachable, nothing is lost or queued: the next report covers the longer period.
//! A report with calls is always followed by another one, so that the control plane can tell a late report from a time without calls.
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::StatusCode;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::{debug, warn};
use ursa_runtime::lease::{Deadline, within};
use ursa_runtime::{Backoff, CancellationToken};
use ursa_traffic::outcome::{CallOutcome, PASSTHROUGH};
use ursa_traffic::pool::{TcpActivitySample, TcpPoolDetector};
use ursa_traffic::report::{ClusterTraffic, MAX_INTERVAL_SECONDS, TrafficReport, TrafficReportAck, limit};

use super::client::{ControlPlaneClient, RetryableFailure, Session, reason};
use super::exchange::{self, Exchange};
use super::sockets;
use crate::admin::EnvoyAdminClient;
use crate::call_log::OutsideHosts;
use crate::counters::{self, ClusterCounters, CountersByCluster};
use crate::readiness::SupervisorPhase;
use crate::token::DataplaneToken;

const PATH: &str = "/traffic";
/// Interval between reports, unless the control plane asks for a longer one.
const INTERVAL: Duration = Duration::from_secs(2);
/// Seconds after which a proxy reports its open connections again, even if nothing changed.
const REPEAT_SECONDS: u64 = 10;
/// Maximum interval between reports.
const MAX_INTERVAL: Duration = Duration::from_secs(MAX_INTERVAL_SECONDS);
/// Limits the cost of reporting: the interval between reports is at least this many times as long as one read of Envoy's counters. A read
/// mostly occupies Envoy's main thread, for 0.08 ms per cluster. A larger factor saves CPU time but delays reports: see "Counting calls" in
/// `docs/reference/benchmarks.md`.
const READ_TIME_FACTOR: u32 = 180;
/// Number of failed or refused calls to one service, in one report, from which the service counts as failing.
const FAILING: u64 = 5;
/// Interval at which the hosts with open connections to the outside are listed.
const OPEN_HOSTS: Duration = Duration::from_secs(20);
/// Timeout of a report request.
const DEADLINE: Duration = Duration::from_secs(10);
/// Maximum response size.
const MAX_ANSWER: usize = 64 * 1024;

/// Why a report did not arrive.
#[derive(Debug, thiserror::Error)]
pub(super) enum Interruption {
    #[error(transparent)]
    Failure(#[from] RetryableFailure),
    #[error("it refuses this proxy's report, or takes none ({0}): {1}")]
    Refused(StatusCode, String),
    #[error(transparent)]
    Envoy(#[from] crate::admin::Error),
}

/// Reports the calls of one proxy.
pub struct TrafficReporter {
    client: ControlPlaneClient,
    report: TrafficReport,
    token: DataplaneToken,
    state: State,
    /// Whether the warning about unreadable statistics has been logged.
    has_warned: bool,
}

/// The state of traffic reporting: the counter totals that were already reported, and the report that is not yet acknowledged.
#[derive(Default)]
struct State {
    /// The sum of all reports so far.
    known: CountersByCluster,
    since: Option<Instant>,
    /// When the counters were last read.
    read: Option<Instant>,
    /// The start of the period of the newest report.
    began: Option<Instant>,
    /// Whether the newest report has announced another one.
    continues: bool,
    /// The clusters that were failing in the newest report.
    failing: BTreeSet<String>,
    /// Whether a cluster has just begun to fail. The next report then follows after [`INTERVAL`], whatever it costs. A rollout does not
    /// count the report during which its change arrived, so its rollback waits for the next one.
    is_urgent: bool,
    /// A report that may or may not have arrived. It is resent with the same counts and number, so that nothing is counted twice.
    unconfirmed: Option<TrafficReport>,
    number: u64,
    /// The new Envoy clusters that were left out of the last report, because Envoy had no latency data for their calls yet.
    postponed: BTreeSet<String>,
    /// Names of the Envoy clusters whose MeshServices fail over to other zones. The control plane provides this list.
    joined: BTreeSet<String>,
    /// The test for a hung service, for each cluster of a TCP port.
    pools: BTreeMap<String, TcpPoolDetector>,
    outside: OutsideHosts,
    /// The number of requests that Envoy has answered itself, at the previous reading and at the newest one.
    intercepted: (u64, u64),
}

impl State {
    /// Leaves a new Envoy cluster out of this report, by removing it from `now`, if its calls succeeded but have no latency data yet.
    /// Otherwise the traffic graph would show the calls without a latency. Latency data can lag, because Envoy merges its histograms only
    /// at each `stats_flush_interval`. A cluster is postponed only once, and never if it has failed calls.
    fn postpone_calls_without_latency(&mut self, now: &mut CountersByCluster) {
        let postponed = std::mem::take(&mut self.postponed);
        now.retain(|name, ClusterCounters { counts, outcomes, .. }| {
            let has_bad_calls =
                counts.failed() > 0 || counts.refused() > 0 || outcomes.keys().any(|one| matches!(one, CallOutcome::BadRequest(_)));
            let lacks_latency = counts.requests > 0 && !has_bad_calls && counts.latency.is_empty();
            let waits = lacks_latency && !self.known.contains_key(name) && !postponed.contains(name);
            if waits {
                self.postponed.insert(name.clone());
            }
            !waits
        });
    }

    /// Tells the pools that need it on how many connections their application waits. A listener has the name of its port's cluster.
    async fn read_sockets(&mut self, admin: &EnvoyAdminClient) -> Result<(), crate::admin::Error> {
        if !self.pools.values().any(TcpPoolDetector::needs_sockets) {
            return Ok(());
        }
        let listeners = admin.get("/listeners").await?;
        let listeners = String::from_utf8_lossy(&listeners);
        for (name, pool) in self.pools.iter_mut().filter(|(_, pool)| pool.needs_sockets()) {
            let own = listeners
                .lines()
                .filter(|line| line.split(['@', ':']).next() == Some(name.as_str()));
            // Both a listener's name and an IPv6 address can contain `::`.
            let addresses = own.filter_map(|line| line.get(line.rfind("::[").or_else(|| line.rfind("::"))? + 2..)?.parse().ok());
            let clients: std::io::Result<Vec<_>> = addresses.map(sockets::clients_of).collect();
            let clients = clients.inspect_err(|error| debug!(%error, "the sockets of a pool cannot be read"));
            let clients = clients.unwrap_or_default().into_iter().flatten();
            let (open, waiting) = clients.fold((0, 0), |(open, waiting), waits| (open + 1, waiting + u32::from(waits)));
            pool.take_sockets(open, waiting);
        }
        Ok(())
    }

    /// Builds the next report, if there is something new. The previous report must have been confirmed.
    fn next(&mut self, mut now: CountersByCluster, at: Instant) {
        let seconds = self.since.map_or(0, |since| at.duration_since(since).as_secs());
        // Report open connections periodically, even without changes. Otherwise the control plane stops counting them as open.
        let mut is_due = seconds >= REPEAT_SECONDS;
        let began = self.read.replace(at);
        let period = began.map_or(INTERVAL, |began| at.duration_since(began));
        let mut hosts = self.outside.take();
        if !hosts.is_empty() {
            now.entry(PASSTHROUGH.to_owned()).or_default();
        }
        self.pools.retain(|name, _| now.contains_key(name));
        let clusters = now.iter_mut().filter_map(|(name, total)| {
            let before = self.known.get(name);
            let mut counts = total.since(before.unwrap_or(&ClusterCounters::default()), name);
            if name == PASSTHROUGH {
                counts.hosts = std::mem::take(&mut hosts);
            } else if total.is_tcp() {
                let reading = TcpActivitySample {
                    seconds: period.as_secs_f64(),
                    open: total.open(),
                    brief: total.brief.saturating_sub(before.map_or(0, |before| before.brief)),
                };
                self.pools.entry(name.clone()).or_default().judge(&mut counts, reading);
            }
            is_due |= !counts.is_empty() || before.is_some_and(|before| before.open() != total.open());
            (!counts.is_empty() || total.open() > 0).then(|| ClusterTraffic {
                name: name.clone(),
                open: total.open(),
                counts,
            })
        });
        let clusters = limit(clusters.collect());
        let is_idle = !is_due || clusters.is_empty() && self.known.values().all(|total| total.open() == 0);
        let intercepted = self.intercepted.1.saturating_sub(self.intercepted.0);
        if is_idle && !self.continues && intercepted == 0 {
            return;
        }
        self.number += 1;
        let failing = clusters
            .iter()
            .filter(|one| one.counts.failed().saturating_add(one.counts.refused()) >= FAILING);
        let failing: BTreeSet<String> = failing.map(|cluster| cluster.name.clone()).collect();
        (self.is_urgent, self.failing) = (!failing.is_subset(&self.failing), failing);
        (self.began, self.continues) = (began, clusters.iter().any(|cluster| !cluster.counts.is_empty()));
        self.unconfirmed = Some(TrafficReport {
            number: self.number,
            continues: self.continues,
            clusters,
            intercepted,
            ..TrafficReport::default()
        });
        (self.known, self.since) = (now, Some(at));
    }
}

impl TrafficReporter {
    /// Creates the traffic reporter for the proxy `name`. `instance` identifies this proxy process, and changes with every restart.
    pub fn new(client: ControlPlaneClient, mesh: &str, name: &str, token: DataplaneToken, instance: &str, outside: OutsideHosts) -> Self {
        let report = TrafficReport {
            mesh: mesh.to_owned(),
            name: name.to_owned(),
            instance: instance.to_owned(),
            ..TrafficReport::default()
        };
        Self {
            client,
            report,
            token,
            state: State {
                outside,
                ..State::default()
            },
            has_warned: false,
        }
    }

    /// Sends traffic reports from the time that Envoy starts until `cancel` fires. Reconnects whenever the connection to the control plane
    /// is lost.
    pub fn run(self, phases: watch::Receiver<SupervisorPhase>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        let client = self.client.clone();
        Box::pin(exchange::run(self, client, phases, cancel))
    }

    /// Serializes the report that is not yet acknowledged, with the current dataplane token. Returns `None` if there is no such report.
    fn body(&mut self) -> Option<Bytes> {
        let report = self.state.unconfirmed.as_mut()?;
        report.seconds = self.state.began.map_or(0, |began| began.elapsed().as_secs());
        report.mesh.clone_from(&self.report.mesh);
        report.name.clone_from(&self.report.name);
        report.instance.clone_from(&self.report.instance);
        report.dataplane_token = self.token.get();
        Some(serde_json::to_vec(report).expect("texts and numbers are always JSON").into())
    }

    async fn send(session: &mut Session, body: Bytes) -> Result<TrafficReportAck, Interruption> {
        let answer = within(DEADLINE, session.post(PATH, body, MAX_ANSWER)).await;
        match answer.unwrap_or(Err(RetryableFailure::Timeout(DEADLINE)))? {
            (StatusCode::OK, body) => Ok(serde_json::from_slice(&body).unwrap_or_default()),
            (status, body) if status.is_client_error() => Err(Interruption::Refused(status, reason(&body))),
            (status, body) => Err(RetryableFailure::Status(status, reason(&body)).into()),
        }
    }
}

impl Exchange for TrafficReporter {
    type Interruption = Interruption;
    const NAME: &'static str = "traffic";
    const PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(10));

    fn is_refusal(interruption: &Interruption) -> bool {
        matches!(interruption, Interruption::Refused(..))
    }

    async fn talk(&mut self, mut session: Session, admin: &EnvoyAdminClient, pause: &mut Backoff) -> Interruption {
        let (mut read_before, mut open_hosts) = (Duration::ZERO, Deadline::after(OPEN_HOSTS));
        loop {
            if open_hosts.has_passed() && self.state.outside.add_open(admin).await.is_ok() {
                open_hosts.renew(OPEN_HOSTS);
            }
            let begun = Instant::now();
            if self.state.unconfirmed.is_none() {
                match counters::read(admin, &self.state.joined, &self.state.known).await {
                    Ok((mut totals, intercepted)) => {
                        self.state.intercepted = (self.state.intercepted.1, intercepted);
                        self.state.postpone_calls_without_latency(&mut totals);
                        self.state.next(totals, begun);
                    }
                    Err(error) => {
                        if matches!(error, crate::admin::Error::Line { .. }) && !std::mem::replace(&mut self.has_warned, true) {
                            warn!(%error, "calls are not counted: use the Envoy of this release");
                        }
                        return error.into();
                    }
                }
            }
            // Measure how long reading the counters took. Use the shorter of the last two measurements, because other work in Envoy may
            // have delayed one read. So the first read never lengthens the interval.
            let took = begun.elapsed();
            let read = took.min(std::mem::replace(&mut read_before, took));
            let next = match self.body() {
                None => INTERVAL,
                Some(body) => match Self::send(&mut session, body).await {
                    Ok(TrafficReportAck { next, joined }) => {
                        self.state.joined.retain(|name| self.state.known.contains_key(name));
                        self.state.joined.extend(joined);
                        self.state.unconfirmed = None;
                        pause.reset();
                        Duration::from_secs(next)
                    }
                    Err(why) => return why,
                },
            };
            if let Err(error) = self.state.read_sockets(admin).await {
                return error.into();
            }
            let next = next
                .clamp(INTERVAL, MAX_INTERVAL)
                .max(read.saturating_mul(READ_TIME_FACTOR).min(MAX_INTERVAL));
            let next = if std::mem::take(&mut self.state.is_urgent) {
                INTERVAL
            } else {
                next
            };
            // Sleeps for `next`: the future never completes, so the timeout always fires.
            let _time_is_over = within(next, std::future::pending::<()>()).await.is_err();
        }
    }
}

#[cfg(test)]
mod tests {
    use ursa_traffic::CallCounts;

    use super::*;

    fn totals(requests: u64) -> CountersByCluster {
        let counts = CallCounts {
            requests,
            ..CallCounts::default()
        };
        [(
            "kri".to_owned(),
            ClusterCounters {
                counts,
                ..ClusterCounters::default()
            },
        )]
        .into()
    }

    #[test]
    fn first_report_waits_for_latency_unless_calls_failed() {
        let is_read = |state: &mut State, change: fn(&mut CallCounts)| {
            let mut now = totals(5);
            now.values_mut().for_each(|total| change(&mut total.counts));
            state.postpone_calls_without_latency(&mut now);
            !now.is_empty()
        };
        let mut state = State::default();
        assert!(!is_read(&mut state, |_| ()));
        assert!(is_read(&mut state, |_| ()), "they wait only once");
        state.next(totals(2), Instant::now());
        assert!(is_read(&mut state, |_| ()), "later calls do not wait");
        assert!(is_read(&mut State::default(), |counts| counts.latency.count(3.0, 5)));
        assert!(is_read(&mut State::default(), |counts| counts.status_5xx = 1));
        assert!(is_read(&mut State::default(), |counts| counts.status_4xx = 1));
    }

    #[test]
    fn only_the_first_failure_report_triggers_an_early_follow_up() {
        let mut state = State::default();
        let is_urgent = |(requests, failed)| {
            let mut now = totals(requests);
            now.values_mut().for_each(|total| total.counts.status_5xx = failed);
            state.next(now, Instant::now());
            state.is_urgent
        };
        assert_eq!([(20, 1), (40, 21), (60, 41), (80, 41)].map(is_urgent), [false, true, false, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn report_has_only_the_delta_since_the_last_one() {
        let mut state = State::default();
        let begin = Instant::now();
        let requests = |report: &TrafficReport| report.clusters[0].counts.requests;
        let mut next = |requests, at| {
            state.next(totals(requests), at);
            state.unconfirmed.take()
        };
        let first = next(5, begin).unwrap();
        assert_eq!((first.number, requests(&first)), (1, 5));
        let last = next(5, begin).unwrap();
        assert!(
            first.continues && !last.continues && last.clusters.is_empty(),
            "the calls have ended"
        );
        assert!(next(5, begin).is_none(), "nothing is new");
        let second = next(8, begin + Duration::from_secs(60)).unwrap();
        assert_eq!((second.number, requests(&second)), (3, 3));
        // Envoy has restarted, so its counters begin at zero.
        assert_eq!(requests(&next(1, begin).unwrap()), 1);
        assert_eq!(
            state.began,
            Some(begin + Duration::from_secs(60)),
            "a period begins at the reading before"
        );
    }
}
