//! Watches the applications behind a sidecar's inbounds, and reports their faults to the zone control plane: `POST /faults`, an extension of
//! Ursa. The zone then sends calls to other instances. The server side is `dp/faults.rs` in the zone control plane.
//! The report also names a lost address of the machine, failing TLS handshakes, and failing exports to collectors. It says
//! whether the machine redirects all outbound connections.
//!
//! The addresses of the applications come from Envoy's inbound clusters. Source of the format: Envoy,
//! `source/server/admin/clusters_handler.cc`.
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use http::StatusCode;
use serde_json::json;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tracing::{debug, info, warn};
use ursa_runtime::lease::{Deadline, within};
use ursa_runtime::{CancellationToken, heartbeat};

use self::address::OwnAddress;
use self::application::{Application, Fault};
use super::client::ControlPlaneClient;
use super::sockets;
use crate::admin::{self, EnvoyAdminClient};
use crate::readiness::SupervisorPhase;
use crate::token::DataplaneToken;

mod address;
mod application;

const PATH: &str = "/faults";
/// Name prefix of an inbound's cluster. The section name of the inbound follows.
const INBOUND: &str = "self_inbound_dp_";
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
/// Interval between checks, and timeout of a connection to an application.
const INTERVAL: Duration = Duration::from_secs(1);
/// Envoy's clusters and counters are read at every tenth check, unless an application needs them more often.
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
    /// The ports with failing handshakes.
    handshakes: Vec<u16>,
    address_lost: bool,
    collector_failing: bool,
    latency_unmeasured: bool,
    captures_all: bool,
}

/// Watches and reports the faults of one sidecar.
pub(crate) struct Faults {
    client: ControlPlaneClient,
    token: DataplaneToken,
    /// The fields of a report that identify the sidecar.
    sender: serde_json::Value,
    is_redirected: bool,
    /// The applications, by the section name of the inbound.
    applications: BTreeMap<String, Application>,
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
    /// Creates the watcher for the proxy `name`. `instance` identifies this process. `is_redirected` says that it is a transparent proxy.
    pub(crate) fn new(
        client: ControlPlaneClient,
        [mesh, name, instance]: [&str; 3],
        dataplane: Option<&str>,
        token: DataplaneToken,
        is_redirected: bool,
    ) -> Self {
        Self {
            client,
            token,
            sender: json!({"mesh": mesh, "name": name, "instance": instance}),
            is_redirected,
            address: dataplane.and_then(OwnAddress::of),
            uptimes: [None; 2],
            exports: [BTreeMap::new()].into(),
            applications: BTreeMap::new(),
            handshakes: [BTreeMap::new()].into(),
            read_capture: || false,
            captures_all: false,
        }
    }

    /// Also reports whether the machine redirects all outbound connections, which `read_capture` finds out.
    pub(crate) fn with_capture(self, read_capture: fn() -> bool) -> Self {
        Self { read_capture, ..self }
    }

    /// Checks the applications while Envoy runs and does not drain, until `cancel` fires.
    pub(crate) fn run(mut self, phases: watch::Receiver<SupervisorPhase>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut ticker = heartbeat::every(INTERVAL, &cancel);
            let (mut checks, mut confirmed) = (0_u64, Some(Report::default()));
            let (mut retry, mut repeat) = (Deadline::after(Duration::ZERO), Deadline::after(REPEAT_HEALTHY));
            while ticker.tick().await {
                let SupervisorPhase::Running(admin) = phases.borrow().clone() else {
                    continue;
                };
                checks += 1;
                let step = async {
                    if let Err(error) = self.read_envoy(&admin, checks).await {
                        debug!(%error, "Envoy's inbounds cannot be read");
                    }
                    let is_starting = checks < CHECKS_PER_READING;
                    if is_starting || checks.is_multiple_of(CHECKS_PER_READING) {
                        self.captures_all = (self.read_capture)();
                    }
                    let report = self.check().await;
                    // The zone drops a report that arrives before Envoy's first connection.
                    let is_new = confirmed.as_ref() != Some(&report) || (is_starting && report.captures_all);
                    if (is_new && retry.has_passed())
                        || (repeat.has_passed() && (!self.applications.is_empty() || report != Report::default()))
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

    /// Updates the applications and the failed handshakes from Envoy, if that is due at the check with this number.
    async fn read_envoy(&mut self, admin: &EnvoyAdminClient, check: u64) -> Result<(), admin::Error> {
        let is_due = check.is_multiple_of(CHECKS_PER_READING);
        let is_starting = check < CHECKS_PER_READING && self.applications.is_empty();
        if is_due || is_starting || self.applications.values().any(Application::is_unseen) {
            let (path, mut found) = (format!("/clusters?filter=%5E{INBOUND}"), Vec::new());
            admin.lines(&path, |line| found.extend(failed_connections(line))).await?;
            let mut known = std::mem::take(&mut self.applications);
            for (section, address, failures) in found {
                let same = known.remove(&section).filter(|application| application.address == address);
                let mut application = same.unwrap_or_else(|| Application::new(address));
                application.count_failures(failures);
                self.applications.insert(section, application);
            }
        }
        if is_due && !self.applications.is_empty() {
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

    async fn check(&mut self) -> Report {
        let address_lost = self.address.as_mut().is_some_and(OwnAddress::check);
        let inbounds = match address_lost {
            // Zones of every version send calls elsewhere for this fault.
            true => self
                .applications
                .keys()
                .map(|inbound| (inbound.clone(), Fault::NotListening))
                .collect(),
            false => self.check_applications().await,
        };
        Report {
            inbounds,
            handshakes: if self.applications.is_empty() {
                Vec::new()
            } else {
                failing(&self.handshakes)
            },
            address_lost,
            collector_failing: !failing(&self.exports).is_empty(),
            latency_unmeasured: matches!(self.uptimes, [Some(now), Some(before)] if now == before),
            captures_all: self.captures_all,
        }
    }

    async fn check_applications(&mut self) -> BTreeMap<String, Fault> {
        if self.applications.is_empty() {
            return BTreeMap::new();
        }
        // Without the list, Envoy's failed connections still reveal a stopped application.
        let listeners = sockets::listeners().inspect_err(|error| debug!(%error, "the listening sockets cannot be read"));
        let (listeners, is_redirected) = (&listeners.unwrap_or_default(), self.is_redirected);
        let checks = self.applications.iter_mut().map(|(inbound, application)| async move {
            let (before, address) = (application.fault, application.address);
            if let Some(suspected) = application.check(listeners) {
                application.fault = is_closed(address, is_redirected).await.then_some(suspected);
            }
            match application.fault {
                same if same == before => {}
                Some(fault) => info!(inbound, %address, ?fault, "the application accepts no connections"),
                None => info!(inbound, %address, "the application accepts connections again"),
            }
            Some((inbound.clone(), application.fault?))
        });
        join_all(checks).await.into_iter().flatten().collect()
    }

    /// Sends a report, and returns whether it needs no retry. Kuma and earlier versions lack the route, and answer 404.
    async fn send(&self, report: &Report) -> bool {
        let mut body = self.sender.clone();
        (body["inbounds"], body["handshakes"]) = (json!(report.inbounds), json!(report.handshakes));
        (body["addressLost"], body["collectorFailing"]) = (json!(report.address_lost), json!(report.collector_failing));
        body["latencyUnmeasured"] = json!(report.latency_unmeasured);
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

/// Whether a connection to the application fails. An error of this process, such as a lack of file descriptors, does not count.
async fn is_closed(address: SocketAddr, is_redirected: bool) -> bool {
    let connect = async {
        match is_redirected {
            true => crate::app_probes::connect(address.ip(), address.port()).await,
            false => TcpStream::connect(address).await,
        }
    };
    let is_of_peer = |error: io::Error| matches!(error.kind(), ErrorKind::ConnectionRefused | ErrorKind::HostUnreachable);
    within(INTERVAL, connect).await.map_or(true, |result| result.is_err_and(is_of_peer))
}

/// Parses the line `CLUSTER::ADDRESS::cx_connect_fail::COUNT` of an inbound.
fn failed_connections(line: &str) -> Option<(String, SocketAddr, u64)> {
    let (section, rest) = line.strip_prefix(INBOUND)?.split_once("::")?;
    let (address, count) = rest.split_once("::cx_connect_fail::")?;
    Some((section.to_owned(), address.parse().ok()?, count.parse().ok()?))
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
        assert_eq!(
            failed_connections("self_inbound_dp_sql::[::1]:5432::cx_connect_fail::7"),
            Some(("sql".to_owned(), "[::1]:5432".parse().unwrap(), 7))
        );
        let host = "system_meshtrace_otel_a::[::1]:4317";
        assert_eq!(failed_exports(&format!("{host}::rq_error::3")), Some((host.to_owned(), 3)));
        assert_eq!(failed_exports("kri_msvc_a::192.0.2.1:80::rq_error::3"), None);
        assert_eq!(failed_connections("kri_msvc_a::192.0.2.1:80::cx_connect_fail::7"), None);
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
