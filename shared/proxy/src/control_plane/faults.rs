//! Reports the faults of the applications behind a sidecar's inbounds to the zone control plane: `POST /faults`, an extension of
//! Ursa. The zone then prefers other instances, and names the fault in its diagnoses.
//! The server side is `dp/faults.rs` in the zone control plane.
//! The report also names a lost address of the machine, failing TLS handshakes, failing exports to collectors, and a stale stored
//! configuration. It says whether the machine redirects all outbound connections.
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::StatusCode;
use serde_json::json;
use tokio::sync::watch;
use tracing::{debug, warn};
use ursa_runtime::lease::{Deadline, within};
use ursa_runtime::{CancellationToken, heartbeat};

use self::address::OwnAddress;
use self::application::Fault;
pub(crate) use self::watcher::ApplicationWatcher;
use self::watcher::{InboundState, InboundStates};
use super::client::ControlPlaneClient;
use crate::admin::{self, EnvoyAdminClient};
use crate::readiness::SupervisorPhase;
use crate::token::DataplaneToken;

mod address;
mod application;
mod watcher;

const PATH: &str = "/faults";
/// The query for each listener's failed TLS handshakes. Envoy counts a missing or untrusted certificate elsewhere.
const HANDSHAKES: &str = "/stats?usedonly&type=Counters&filter=%5Elistener%5C..%2A%5C.ssl%5C.connection_error%24";
/// The query for the failed requests to the collectors of traces, access logs and metrics. Source: Envoy,
/// `configuration/upstream/cluster_manager/cluster_stats`.
const EXPORTS: &str = "/stats?usedonly&type=Counters&filter=%5Ecluster%5C.system_mesh(trace%7Caccesslog%7Cmetric_otel)_.%2A\
    %5C.upstream_(rq_4xx%7Crq_5xx%7Ccx_none_healthy%7Ccx_connect_fail)%24%7C%5Eaccess_logs%5C..%2A%5C.logs_dropped%24";
/// The query for a gauge that Envoy updates whenever it merges its histograms, at least every 5 s. A new Envoy ends that timer in the old
/// one, even if the hot restart then fails. Source: Envoy, `shutdownAdmin` in `source/server/server.cc`.
const UPTIME: &str = "/stats?type=Gauges&filter=%5Eserver%5C.uptime%24";
/// Name prefixes of the collectors' clusters. A failed gRPC call has the status 200, and only `rq_error` of the host counts it.
const COLLECTORS: [&str; 3] = ["system_meshtrace_", "system_meshaccesslog_", "system_meshmetric_otel_"];
/// Interval between checks.
const INTERVAL: Duration = Duration::from_secs(1);
/// Envoy's counters are read at every tenth check.
const CHECKS_PER_READING: u64 = 10;
/// Handshakes or exports count as failing if some failed before this many of the last [`READINGS`] readings. A single stray caller is no fault.
const FAILING_READINGS: usize = 3;
/// Number of readings of failures that are kept: three minutes.
const READINGS: usize = 18;
/// Timeout of a report, and pause after a report that failed.
const DEADLINE: Duration = Duration::from_secs(3);
/// Interval at which a report with faults is repeated, in case that the Dataplane was replaced.
const REPEAT_FAULTS: Duration = Duration::from_secs(15);
/// Interval at which a report without faults is repeated, in case that the zone was restored from a backup.
const REPEAT_HEALTHY: Duration = Duration::from_secs(300);

/// The faults of a sidecar at one moment.
#[derive(Default, PartialEq)]
struct Report {
    /// The faults of the applications, by the section name of the inbound.
    inbounds: BTreeMap<String, Fault>,
    /// The section names of the inbounds that Envoy was told to close.
    refusing: Vec<String>,
    /// The ports with failing handshakes.
    handshakes: Vec<u16>,
    address_lost: bool,
    collector_failing: bool,
    latency_unmeasured: bool,
    stored_config_stale: bool,
    captures_all: bool,
}

/// Reports the faults of one sidecar.
pub(crate) struct Faults {
    client: ControlPlaneClient,
    token: DataplaneToken,
    /// The fields of a report that identify the sidecar.
    sender: serde_json::Value,
    applications: watch::Receiver<InboundStates>,
    /// The last readings of the failed handshakes, by port. The newest is first.
    handshakes: VecDeque<BTreeMap<u16, u64>>,
    /// The last readings of the failed exports, by the name of Envoy's counter. The newest is first.
    exports: VecDeque<BTreeMap<String, u64>>,
    /// The last two readings of [`UPTIME`] since a hot restart was tried.
    uptimes: [Option<u64>; 2],
    address: Option<OwnAddress>,
    /// Finds out whether the machine redirects all outbound connections.
    read_capture: fn() -> bool,
    captures_all: bool,
}

impl Faults {
    /// Creates the reporter for the proxy `name`. `instance` identifies this process.
    pub(crate) fn new(
        client: ControlPlaneClient,
        [mesh, name, instance]: [&str; 3],
        dataplane: Option<&str>,
        token: DataplaneToken,
        watcher: &ApplicationWatcher,
    ) -> Self {
        Self {
            client,
            token,
            sender: json!({"mesh": mesh, "name": name, "instance": instance}),
            address: dataplane.and_then(OwnAddress::of),
            uptimes: [None; 2],
            exports: [BTreeMap::new()].into(),
            applications: watcher.subscribe(),
            handshakes: [BTreeMap::new()].into(),
            read_capture: || false,
            captures_all: false,
        }
    }

    /// Also reports whether the machine redirects all outbound connections, which `read_capture` finds out.
    pub(crate) fn with_capture(self, read_capture: fn() -> bool) -> Self {
        Self { read_capture, ..self }
    }

    /// Reports while Envoy runs and does not drain, until `cancel` fires.
    pub(crate) fn run(mut self, phases: watch::Receiver<SupervisorPhase>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut ticker = heartbeat::every(INTERVAL, &cancel);
            let (mut checks, mut confirmed) = (0_u64, Some(Report::default()));
            let (mut retry, mut repeat) = (Deadline::after(Duration::ZERO), Deadline::after(REPEAT_HEALTHY));
            let mut changes = self.applications.clone();
            loop {
                let is_tick = tokio::select! {
                    is_running = ticker.tick() => if is_running { true } else { return },
                    Ok(()) = changes.changed() => false,
                };
                let SupervisorPhase::Running(admin) = phases.borrow().clone() else {
                    continue;
                };
                checks += u64::from(is_tick);
                let step = async {
                    if is_tick && let Err(error) = self.read_envoy(&admin, checks).await {
                        debug!(%error, "Envoy's counters cannot be read");
                    }
                    let is_starting = checks < CHECKS_PER_READING;
                    // The zone takes a start from the stored configuration for a reconnect, and keeps the faults of the last run.
                    if checks == 1 && self.client.store().has_started() {
                        confirmed = None;
                    }
                    if is_starting || checks.is_multiple_of(CHECKS_PER_READING) {
                        self.captures_all = (self.read_capture)();
                    }
                    let report = self.check();
                    // The zone drops a report that arrives before Envoy's first connection.
                    let is_new = confirmed.as_ref() != Some(&report) || (is_starting && report.captures_all);
                    if (is_new && retry.has_passed())
                        || (repeat.has_passed() && (!self.applications.borrow().is_empty() || report != Report::default()))
                    {
                        repeat.renew(if report == Report::default() {
                            REPEAT_HEALTHY
                        } else {
                            REPEAT_FAULTS
                        });
                        if self.send(&report).await {
                            confirmed = Some(report);
                        } else if is_new {
                            // The report may have arrived, so the zone's state is unknown.
                            confirmed = None;
                            retry.renew(DEADLINE);
                        }
                    }
                };
                cancel.run_until_cancelled(step).await;
            }
        })
    }

    /// Updates the failed handshakes and exports from Envoy, if that is due at the check with this number.
    async fn read_envoy(&mut self, admin: &EnvoyAdminClient, check: u64) -> Result<(), admin::Error> {
        let is_due = check.is_multiple_of(CHECKS_PER_READING);
        if is_due && !self.applications.borrow().is_empty() {
            let mut reading = BTreeMap::new();
            admin.lines(HANDSHAKES, |line| reading.extend(failed_handshakes(line))).await?;
            self.handshakes.truncate(READINGS);
            self.handshakes.push_front(reading);
        }
        if is_due && admin.is_pinned() {
            let mut uptime = None;
            admin
                .lines(UPTIME, |line| uptime = counter(line).map(|(_, seconds)| seconds))
                .await?;
            self.uptimes = [uptime, self.uptimes[0]];
        }
        if is_due {
            let (mut reading, before) = (BTreeMap::new(), failing(&self.exports));
            admin.lines(EXPORTS, |line| reading.extend(counter(line))).await?;
            admin
                .lines("/clusters?filter=%5Esystem_mesh", |line| reading.extend(failed_exports(line)))
                .await?;
            self.exports.truncate(READINGS);
            self.exports.push_front(reading);
            if let Some(counter) = failing(&self.exports).first().filter(|_| before.is_empty()) {
                warn!(counter, "spans, access logs or metrics do not reach their collector");
            }
        }
        Ok(())
    }

    fn check(&mut self) -> Report {
        let address_lost = self.address.as_mut().is_some_and(OwnAddress::check);
        let applications = self.applications.borrow();
        // Zones of every version send calls elsewhere for `NotListening`.
        let fault = |(inbound, state): (&String, &InboundState)| {
            Some((inbound.clone(), if address_lost { Fault::NotListening } else { state.fault? }))
        };
        let refusing = applications.iter().filter(|(_, state)| state.is_refusing && state.fault.is_some());
        Report {
            inbounds: applications.iter().filter_map(fault).collect(),
            refusing: refusing.map(|(inbound, _)| inbound.clone()).collect(),
            handshakes: if applications.is_empty() {
                Vec::new()
            } else {
                failing(&self.handshakes)
            },
            address_lost,
            collector_failing: !failing(&self.exports).is_empty(),
            latency_unmeasured: matches!(self.uptimes, [Some(now), Some(before)] if now == before),
            stored_config_stale: self.client.store().is_stale(),
            captures_all: self.captures_all,
        }
    }

    /// Sends a report, and returns whether it needs no retry. Kuma lacks the route, and answers 404.
    async fn send(&self, report: &Report) -> bool {
        let mut body = self.sender.clone();
        (body["inbounds"], body["handshakes"]) = (json!(report.inbounds), json!(report.handshakes));
        (body["addressLost"], body["collectorFailing"]) = (json!(report.address_lost), json!(report.collector_failing));
        body["refusing"] = json!(report.refusing);
        body["latencyUnmeasured"] = json!(report.latency_unmeasured);
        body["storedConfigStale"] = json!(report.stored_config_stale);
        body["capturesAll"] = json!(report.captures_all);
        body["dataplaneToken"] = json!(self.token.get());
        let body = Bytes::from(body.to_string());
        for control_plane in self.client.control_planes_of_envoy() {
            let answer = within(DEADLINE, self.client.exchange(control_plane, PATH, body.clone())).await;
            match answer.ok().and_then(Result::ok).map(|(status, _)| status) {
                Some(status) if status.is_success() || status == StatusCode::NOT_FOUND => return true,
                status => debug!(%control_plane, ?status, "the report of faults was not accepted"),
            }
        }
        false
    }
}

/// Parses the line `listener.IP_PORT.ssl.connection_error: COUNT`.
fn failed_handshakes(line: &str) -> Option<(u16, u64)> {
    let (listener, count) = line.split_once(".ssl.connection_error: ")?;
    Some((listener.rsplit_once('_')?.1.parse().ok()?, count.parse().ok()?))
}

/// Parses the line `CLUSTER::ADDRESS::rq_error::COUNT` of a collector.
fn failed_exports(line: &str) -> Option<(String, u64)> {
    let (host, count) = line.split_once("::rq_error::")?;
    let count = count.parse().ok().filter(|count| *count > 0)?;
    COLLECTORS
        .iter()
        .any(|prefix| host.starts_with(prefix))
        .then(|| (host.to_owned(), count))
}

/// Parses the line `NAME: COUNT`.
fn counter(line: &str) -> Option<(String, u64)> {
    let (name, count) = line.split_once(": ")?;
    Some((name.to_owned(), count.parse().ok()?))
}

/// Returns the keys whose count of failures has grown between enough readings. `readings` has the newest first.
fn failing<K: Clone + Ord>(readings: &VecDeque<BTreeMap<K, u64>>) -> Vec<K> {
    let is_failing = |key: &&K| {
        let pairs = readings.iter().zip(readings.iter().skip(1));
        pairs.filter(|(now, before)| now.get(key) > before.get(key)).count() >= FAILING_READINGS
    };
    readings
        .front()
        .into_iter()
        .flat_map(BTreeMap::keys)
        .filter(is_failing)
        .cloned()
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_counters_are_parsed_from_envoy_stats() {
        let host = "system_meshtrace_otel_a::[::1]:4317";
        assert_eq!(failed_exports(&format!("{host}::rq_error::3")), Some((host.to_owned(), 3)));
        assert_eq!(failed_exports("kri_msvc_a::192.0.2.1:80::rq_error::3"), None);
        assert_eq!(
            failed_handshakes("listener.192.0.2.1_6379.ssl.connection_error: 4"),
            Some((6379, 4))
        );
    }

    #[test]
    fn handshake_failures_are_reported_only_if_persistent() {
        let readings = [(90, 3), (90, 2), (0, 1), (0, 0)].map(|(burst, steady)| BTreeMap::from([(80, burst), (81, steady)]));
        assert_eq!(failing(&readings.into()), [81]);
    }
}
