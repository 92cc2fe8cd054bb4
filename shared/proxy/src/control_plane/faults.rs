//! Watches the applications behind a sidecar's inbounds, and reports their faults to the zone control plane: `POST /faults`, an extension of
//! Ursa. The zone then sends calls to other instances. The server side is `dp/faults.rs` in the zone control plane.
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
use tracing::{debug, info};
use ursa_runtime::lease::{Deadline, within};
use ursa_runtime::{CancellationToken, heartbeat};

use self::application::{Application, Fault};
use super::client::Client;
use crate::admin::{self, Admin};
use crate::readiness::Phase;
use crate::token::Token;

mod application;
mod sockets;

const PATH: &str = "/faults";
/// Name prefix of an inbound's cluster. The section name of the inbound follows.
const INBOUND: &str = "self_inbound_dp_";
/// The query for each listener's failed TLS handshakes. Envoy counts a missing or untrusted certificate elsewhere.
const HANDSHAKES: &str = "/stats?usedonly&type=Counters&filter=%5Elistener%5C..%2A%5C.ssl%5C.connection_error%24";
/// Interval between checks, and timeout of a connection to an application.
const INTERVAL: Duration = Duration::from_secs(1);
/// Envoy's clusters and counters are read at every tenth check, unless an application needs them more often.
const CHECKS_PER_READING: u64 = 10;
/// Handshakes count as failing if some failed before this many of the last [`READINGS`] readings. A single stray caller is no fault.
const FAILING_READINGS: usize = 3;
/// Number of readings of failed handshakes that are kept: three minutes.
const READINGS: usize = 18;
/// Timeout of a report, and pause after a report that failed.
const DEADLINE: Duration = Duration::from_secs(3);
/// Interval at which a report with faults is repeated, in case that the Dataplane was replaced.
const REPEAT_FAULTS: Duration = Duration::from_secs(15);
/// Interval at which a report without faults is repeated, in case that the zone was restored from a backup.
const REPEAT_HEALTHY: Duration = Duration::from_secs(300);

/// The faults by the section name of the inbound, and the ports with failing handshakes.
type Report = (BTreeMap<String, Fault>, Vec<u16>);

/// Watches and reports the faults of one sidecar.
pub(crate) struct Faults {
    client: Client,
    token: Token,
    /// The fields of a report that identify the sidecar.
    sender: serde_json::Value,
    is_redirected: bool,
    /// The applications, by the section name of the inbound.
    applications: BTreeMap<String, Application>,
    /// The last readings of the failed handshakes, by port. The newest is first.
    handshakes: VecDeque<BTreeMap<u16, u64>>,
}

impl Faults {
    /// Creates the watcher for the proxy `name`. `instance` identifies this process. `is_redirected` says that it is a transparent proxy.
    pub(crate) fn new(client: Client, [mesh, name, instance]: [&str; 3], token: Token, is_redirected: bool) -> Self {
        Self {
            client,
            token,
            sender: json!({"mesh": mesh, "name": name, "instance": instance}),
            is_redirected,
            applications: BTreeMap::new(),
            handshakes: [BTreeMap::new()].into(),
        }
    }

    /// Checks the applications while Envoy runs and does not drain, until `cancel` fires.
    pub(crate) fn run(mut self, phases: watch::Receiver<Phase>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut ticker = heartbeat::every(INTERVAL, &cancel);
            let (mut checks, mut confirmed) = (0_u64, Some(Report::default()));
            let (mut retry, mut repeat) = (Deadline::after(Duration::ZERO), Deadline::after(REPEAT_HEALTHY));
            while ticker.tick().await {
                let Phase::Running(admin) = phases.borrow().clone() else { continue };
                checks += 1;
                let step = async {
                    if let Err(error) = self.read_envoy(&admin, checks).await {
                        debug!(%error, "Envoy's inbounds cannot be read");
                    }
                    let report = self.check().await;
                    let is_new = confirmed.as_ref() != Some(&report);
                    if (is_new && retry.has_passed()) || (repeat.has_passed() && !self.applications.is_empty()) {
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
    async fn read_envoy(&mut self, admin: &Admin, check: u64) -> Result<(), admin::Error> {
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
        Ok(())
    }

    async fn check(&mut self) -> Report {
        if self.applications.is_empty() {
            return Report::default();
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
                Some(fault) => info!(inbound, %address, ?fault, "the application takes no connections"),
                None => info!(inbound, %address, "the application takes connections again"),
            }
            Some((inbound.clone(), application.fault?))
        });
        let faults = join_all(checks).await.into_iter().flatten().collect();
        (faults, failing_ports(&self.handshakes))
    }

    /// Sends a report, and returns whether it needs no retry. Kuma and earlier versions lack the route, and answer 404.
    async fn send(&self, (inbounds, handshakes): &Report) -> bool {
        let mut body = self.sender.clone();
        (body["inbounds"], body["handshakes"], body["dataplaneToken"]) = (json!(inbounds), json!(handshakes), json!(self.token.get()));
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

/// Returns the ports whose count of failed handshakes has grown between enough readings. `readings` has the newest first.
fn failing_ports(readings: &VecDeque<BTreeMap<u16, u64>>) -> Vec<u16> {
    let is_failing = |port: &u16| {
        let pairs = readings.iter().zip(readings.iter().skip(1));
        pairs.filter(|(now, before)| now.get(port) > before.get(port)).count() >= FAILING_READINGS
    };
    readings
        .front()
        .into_iter()
        .flat_map(BTreeMap::keys)
        .copied()
        .filter(is_failing)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn envoys_lines_are_read() {
        assert_eq!(
            failed_connections("self_inbound_dp_sql::[::1]:5432::cx_connect_fail::7"),
            Some(("sql".to_owned(), "[::1]:5432".parse().unwrap(), 7))
        );
        assert_eq!(failed_connections("kri_msvc_a::192.0.2.1:80::cx_connect_fail::7"), None);
        assert_eq!(
            failed_handshakes("listener.192.0.2.1_6379.ssl.connection_error: 4"),
            Some((6379, 4))
        );
    }

    #[test]
    fn handshakes_fail_only_if_they_keep_failing() {
        let readings = [(90, 3), (90, 2), (0, 1), (0, 0)].map(|(burst, steady)| BTreeMap::from([(80, burst), (81, steady)]));
        assert_eq!(failing_ports(&readings.into()), [81]);
    }
}
