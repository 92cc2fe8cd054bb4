//! Watches the applications behind a sidecar's inbounds, and tells Envoy to close an inbound while its application refuses connections.
//! Callers then try another instance. `encode/refusal.rs` in the zone control plane has Envoy's side.
//!
//! Invariant: only a refused connection closes an inbound. A slow, paused or overloaded application still listens, and keeps its calls.
//! Invariant: nothing here waits for a control plane.
//!
//! The addresses of the applications come from Envoy's inbound clusters. Source of the format: Envoy,
//! `source/server/admin/clusters_handler.cc`.
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tracing::{debug, info};
use ursa_runtime::lease::within;
use ursa_runtime::{CancellationToken, heartbeat};

use super::application::{Application, Fault};
use crate::admin::{self, EnvoyAdminClient};
use crate::control_plane::sockets::{self, Listener};
use crate::readiness::SupervisorPhase;

/// Name prefix of an inbound's cluster. The section name of the inbound follows.
const INBOUND: &str = "self_inbound_dp_";
/// Prefix of the runtime key that closes an inbound. Its section name follows, which is a DNS label or a number.
const RUNTIME_KEY: &str = "ursa.refuses.";
/// Interval between checks, and timeout of a connection to an application.
const INTERVAL: Duration = Duration::from_secs(1);
/// Interval between searches for the listening socket of a closed inbound. The retries of a caller take longer.
const REOPEN_INTERVAL: Duration = Duration::from_millis(50);
/// Envoy's clusters are read at every tenth check, unless an application needs them more often.
const CHECKS_PER_READING: u64 = 10;

/// The health of one inbound.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct InboundState {
    pub(super) fault: Option<Fault>,
    /// Whether Envoy was told to close the inbound.
    pub(super) is_refusing: bool,
}

/// The health of all inbounds, by section name.
pub(super) type InboundStates = BTreeMap<String, InboundState>;

/// Watches the applications of one sidecar.
pub(crate) struct ApplicationWatcher {
    is_redirected: bool,
    is_in_pod: bool,
    /// The applications, by the section name of the inbound.
    applications: BTreeMap<String, Application>,
    /// The inbounds whose runtime key may be set in Envoy.
    closed: BTreeSet<String>,
    states: watch::Sender<InboundStates>,
}

impl ApplicationWatcher {
    /// Creates the watcher. `is_redirected` says that the sidecar is a transparent proxy.
    pub(crate) fn new(is_redirected: bool, is_in_pod: bool) -> Self {
        Self {
            is_redirected,
            is_in_pod,
            applications: BTreeMap::new(),
            closed: BTreeSet::new(),
            states: watch::Sender::default(),
        }
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<InboundStates> {
        self.states.subscribe()
    }

    /// Checks the applications while Envoy runs and does not drain, until `cancel` fires.
    pub(crate) fn run(mut self, phases: watch::Receiver<SupervisorPhase>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let (mut ticker, mut reopening) = (heartbeat::every(INTERVAL, &cancel), heartbeat::every(REOPEN_INTERVAL, &cancel));
            let mut checks = 0_u64;
            while !cancel.is_cancelled() {
                let is_check = tokio::select! {
                    biased;
                    _ = ticker.tick() => true,
                    _ = reopening.tick(), if self.applications.values().any(|one| one.refuses) => false,
                };
                let SupervisorPhase::Running(admin) = phases.borrow().clone() else {
                    continue;
                };
                checks += u64::from(is_check);
                if is_check || self.is_one_back() {
                    cancel.run_until_cancelled(self.check(&admin, checks)).await;
                }
            }
        })
    }

    /// Whether an application that refused connections has a listening socket again.
    fn is_one_back(&self) -> bool {
        let listeners = listeners();
        self.applications.values().any(|one| one.refuses && one.listens(&listeners))
    }

    async fn check(&mut self, admin: &EnvoyAdminClient, number: u64) {
        let is_due = number.is_multiple_of(CHECKS_PER_READING);
        let is_starting = number < CHECKS_PER_READING && self.applications.is_empty();
        // A Pod often declares ports at which nothing listens, and only an application that was seen counts there.
        let has_unseen = !self.is_in_pod && self.applications.values().any(Application::is_unseen);
        if (is_due || is_starting || has_unseen)
            && let Err(error) = self.read_inbounds(admin).await
        {
            debug!(%error, "Envoy's inbounds cannot be read");
        }
        self.check_applications().await;
        self.tell_envoy(admin, is_due).await;
        let state = |(inbound, application): (&String, &Application)| {
            let (fault, is_refusing) = (application.fault, self.closed.contains(inbound));
            (inbound.clone(), InboundState { fault, is_refusing })
        };
        let now = InboundStates::from_iter(self.applications.iter().map(state));
        self.states.send_if_modified(|before| std::mem::replace(before, now.clone()) != now);
    }

    async fn read_inbounds(&mut self, admin: &EnvoyAdminClient) -> Result<(), admin::Error> {
        let (path, mut found) = (format!("/clusters?filter=%5E{INBOUND}"), Vec::new());
        admin.lines(&path, |line| found.extend(failed_connections(line))).await?;
        let mut known = std::mem::take(&mut self.applications);
        for (section, address, failures) in found {
            let same = known.remove(&section).filter(|application| application.address == address);
            let mut application = same.unwrap_or_else(|| Application::new(address));
            // The zone takes no faults from a Pod. So a port that has never worked stays open, and its callers' errors name the application.
            if !self.is_in_pod {
                application.count_failures(failures);
            }
            self.applications.insert(section, application);
        }
        Ok(())
    }

    async fn check_applications(&mut self) {
        if self.applications.is_empty() {
            return;
        }
        let (listeners, is_redirected) = (&listeners(), self.is_redirected);
        let checks = self.applications.iter_mut().map(|(inbound, application)| async move {
            let (before, address) = (application.fault, application.address);
            let failure = match application.check(listeners) {
                Some(suspected) => {
                    let failure = connection_failure(address, is_redirected).await;
                    application.fault = failure.map(|_| suspected);
                    failure
                }
                None => None,
            };
            application.refuses = failure == Some(ErrorKind::ConnectionRefused);
            match application.fault {
                same if same == before => {}
                Some(fault) => info!(inbound, %address, ?fault, "the application accepts no connections"),
                None => info!(inbound, %address, "the application accepts connections again"),
            }
        });
        join_all(checks).await;
    }

    /// Closes and opens inbounds. With `repeats`, it also closes the closed ones, in case that Envoy has missed that.
    async fn tell_envoy(&mut self, admin: &EnvoyAdminClient, repeats: bool) {
        let refusing = self.applications.iter().filter(|(_, application)| application.refuses);
        let refusing = BTreeSet::from_iter(refusing.map(|(inbound, _)| inbound.clone()));
        for inbound in &self.closed | &refusing {
            let refuses = refusing.contains(&inbound);
            // A request that fails may still have arrived, so the inbound counts as closed before it is sent.
            if refuses && !self.closed.insert(inbound.clone()) && !repeats {
                continue;
            }
            match admin.set_runtime(&format!("{RUNTIME_KEY}{inbound}"), refuses).await {
                // Envoy answers with an error if its bootstrap comes from a zone that has no such key.
                Ok(()) | Err(admin::Error::Status { .. }) if !refuses => {
                    self.closed.remove(&inbound);
                }
                Ok(()) => {}
                Err(error) => debug!(%error, inbound, "Envoy has not taken the state of an inbound"),
            }
        }
    }
}

/// Lists the listening sockets. Without the list, Envoy's failed connections still reveal a stopped application.
fn listeners() -> Vec<Listener> {
    let listeners = sockets::listeners().inspect_err(|error| debug!(%error, "the listening sockets cannot be read"));
    listeners.unwrap_or_default()
}

/// Returns how a connection to the application fails. An error of this process, such as a lack of file descriptors, does not count.
async fn connection_failure(address: SocketAddr, is_redirected: bool) -> Option<ErrorKind> {
    let connect = async {
        match is_redirected {
            true => crate::app_probes::connect(address.ip(), address.port()).await,
            false => TcpStream::connect(address).await,
        }
    };
    let Ok(result) = within(INTERVAL, connect).await else {
        return Some(ErrorKind::TimedOut);
    };
    let is_of_peer = |kind: &ErrorKind| matches!(kind, ErrorKind::ConnectionRefused | ErrorKind::HostUnreachable);
    result.err().map(|error| error.kind()).filter(is_of_peer)
}

/// Parses the line `CLUSTER::ADDRESS::cx_connect_fail::COUNT` of an inbound.
fn failed_connections(line: &str) -> Option<(String, SocketAddr, u64)> {
    let (section, rest) = line.strip_prefix(INBOUND)?.split_once("::")?;
    let (address, count) = rest.split_once("::cx_connect_fail::")?;
    Some((section.to_owned(), address.parse().ok()?, count.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn failed_connections_are_parsed_only_for_inbounds() {
        assert_eq!(
            failed_connections("self_inbound_dp_sql::[::1]:5432::cx_connect_fail::7"),
            Some(("sql".to_owned(), "[::1]:5432".parse().unwrap(), 7))
        );
        assert_eq!(failed_connections("kri_msvc_a::192.0.2.1:80::cx_connect_fail::7"), None);
    }

    #[tokio::test]
    async fn watcher_refuses_for_a_stopped_application_but_not_for_a_paused_one() {
        ursa_test_kit::network::isolate();
        let paused = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = paused.local_addr().unwrap();
        let _waiting = TcpStream::connect(address).await.unwrap();
        let mut watcher = ApplicationWatcher::new(false, true);
        watcher.applications.insert("sql".into(), Application::new(address));
        let mut after = async |checks| {
            for _ in 0..checks {
                watcher.check_applications().await;
            }
            (watcher.applications["sql"].fault, watcher.applications["sql"].refuses)
        };
        assert_eq!(after(10).await, (Some(Fault::NotAccepting), false));
        drop(paused);
        assert_eq!(after(1).await, (Some(Fault::NotListening), true));
        let _again = TcpListener::bind(address).await.unwrap();
        assert_eq!(after(1).await, (None, false));
    }
}
