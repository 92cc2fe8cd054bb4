//! The sidecar's part of on-demand destinations, which a proxy gets only when its application first uses them. The sidecar asks the zone
//! control plane to resolve hostnames that are not in its DNS table (`POST /names/lookup`). It also tells Envoy when the control plane is
//! unreachable, so that Envoy stops collecting addresses to request on demand.
use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use http::StatusCode;
use serde_json::json;
use tokio::sync::{Mutex, watch};
use tracing::debug;
use ursa_runtime::error::ErrorChain;
use ursa_runtime::lease::{Deadline, within};
use ursa_runtime::{Backoff, CancellationToken, heartbeat};

use super::{DnsTable, DnsTableWatcher};
use crate::control_plane::client::Session;
use crate::readiness::SupervisorPhase;

/// Key of the Envoy runtime value that says whether the zone is unreachable. Envoy's configuration reads it.
const ZONE_UNREACHABLE: &str = "ursa.zone_is_away";
/// Key of the Envoy runtime value with the percentage of first connections to the Pods' ranges that do not wait for the zone.
const SKIP_POD_LOOKUPS: &str = "ursa.skip_pod_lookups";
/// Interval for polling a starting Envoy, which sends no notification.
const STARTING_PERIOD: Duration = Duration::from_millis(50);
/// Time limit of a lookup. glibc and musl wait 5 s for an answer.
const LOOKUP: Duration = Duration::from_secs(3);
/// Time limit of a lookup once the zone has been unreachable for [`LOOKUP`]. A resolver with a search list asks for names of the mesh before
/// every other short name, so a long wait would delay calls that do not need the zone.
const LOOKUP_IN_OUTAGE: Duration = Duration::from_millis(250);
/// Timeout of one request on an open connection. It detects a connection that a firewall has dropped silently.
const REQUEST: Duration = Duration::from_secs(1);
/// Shortest and longest pause after all control planes have failed.
const PAUSE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_millis(500));
/// How long a lookup result is cached. Caching helps because a DNS client sends one query per IP family, and many clients resolve the name
/// before each call.
const CACHED: Duration = Duration::from_secs(1);
const MAX_CACHED: usize = 1024;
/// Maximum number of failed hostname lookups that are remembered, to be reported when the zone control plane is reachable again.
const MAX_MISSED: usize = 20;
/// Maximum size of a lookup response, in bytes. A response has only one DNS record.
const MAX_ANSWER: usize = 64 * 1024;

/// The state of all lookups of a proxy. Lookups run one at a time on one connection, which also limits their rate.
#[derive(Default)]
pub(super) struct Lookups {
    turn: Mutex<Turn>,
    /// The hostnames whose lookups have failed since the zone last answered one.
    missed: parking_lot::Mutex<BTreeSet<String>>,
    /// While the zone is unreachable: the time until which lookups wait for it to return, as it does in a restart or a failover.
    return_by: parking_lot::Mutex<Option<Deadline>>,
}

impl Lookups {
    /// Records that the zone has just become unreachable, or reachable again.
    pub(super) fn note_away(&self, is_away: bool) {
        *self.return_by.lock() = is_away.then(|| Deadline::after(LOOKUP));
    }
}

#[derive(Default)]
struct Turn {
    session: Option<Session>,
    answers: HashMap<String, (Deadline, DnsTable)>,
}

impl DnsTableWatcher {
    /// Asks the zone to resolve a lower-case hostname. The result has no record if the name does not exist. Returns `None` if the zone does not
    /// respond in time.
    pub async fn look_up(&self, hostname: &str) -> Option<DnsTable> {
        let retry_until = self.lookups.return_by.lock().unwrap_or_else(|| Deadline::after(LOOKUP));
        let limit = retry_until.remaining().max(LOOKUP_IN_OUTAGE);
        let answer = within(limit, Box::pin(self.ask_until(retry_until, hostname))).await.ok().flatten();
        let mut missed = self.lookups.missed.lock();
        if answer.is_none() && missed.len() < MAX_MISSED {
            missed.insert(hostname.to_owned());
        }
        answer
    }

    /// Asks each control plane once, and then again until one answers or `retry_until` has passed.
    async fn ask_until(&self, retry_until: Deadline, hostname: &str) -> Option<DnsTable> {
        let mut turn = self.lookups.turn.lock().await;
        if let Some((_, names)) = turn.answers.get(hostname).filter(|(end, _)| !end.has_passed()) {
            return Some(names.clone());
        }
        let (mut pause, never) = (Backoff::new(PAUSE.0, PAUSE.1), CancellationToken::new());
        let mut answer = match turn.session.take() {
            Some(session) => self.ask(session, hostname).await,
            None => None,
        };
        let (session, names) = loop {
            for control_plane in self.client.control_planes_of_envoy() {
                if answer.is_none()
                    && let Ok(Ok(session)) = within(REQUEST, self.client.connect(control_plane)).await
                {
                    answer = self.ask(session, hostname).await;
                }
            }
            match answer.take() {
                Some(answer) => break answer,
                None if retry_until.has_passed() => return None,
                None => drop(pause.wait(&never).await),
            }
        };
        turn.session = Some(session);
        if turn.answers.len() >= MAX_CACHED {
            turn.answers.clear();
        }
        turn.answers.insert(hostname.to_owned(), (Deadline::after(CACHED), names.clone()));
        Some(names)
    }

    /// Sends one request. Returns the connection too, because it is usable only after a success.
    async fn ask(&self, mut session: Session, hostname: &str) -> Option<(Session, DnsTable)> {
        let missed = self.lookups.missed.lock().clone();
        let request =
            json!({"mesh": self.mesh, "name": self.name, "dataplaneToken": self.token.get(), "hostname": hostname, "missed": missed});
        let asked = within(REQUEST, session.post("/names/lookup", request.to_string().into(), MAX_ANSWER)).await;
        let (_, body) = asked.ok()?.ok().filter(|(status, _)| *status == StatusCode::OK)?;
        self.lookups.missed.lock().retain(|hostname| !missed.contains(hostname));
        Some((session, serde_json::from_slice(&body).ok()?))
    }

    /// Tells Envoy when the zone control plane becomes unreachable or reachable again. When it is reachable again, also sends it the
    /// hostnames whose lookups failed. Runs until `cancel` fires.
    pub(crate) async fn watch_zone(self, phases: watch::Receiver<SupervisorPhase>, cancel: CancellationToken) {
        let mut changes = self.is_away.subscribe();
        cancel.run_until_cancelled(admin_answers(phases.clone())).await;
        while let Some(Ok(())) = cancel.run_until_cancelled(changes.changed()).await {
            let is_away = *changes.borrow_and_update();
            set_runtime(&phases, ZONE_UNREACHABLE, if is_away { "true" } else { "false" }).await;
            // The Pods' ranges also hold servers outside of the mesh. Calls to them wait for a restart of the zone, but not for an outage.
            let mut next = changes.clone();
            let is_outage = is_away && within(LOOKUP, cancel.run_until_cancelled(next.changed())).await.is_err();
            set_runtime(&phases, SKIP_POD_LOOKUPS, if is_outage { "100" } else { "0" }).await;
            let missed = self.lookups.missed.lock().first().filter(|_| !is_away).cloned();
            if let Some(hostname) = missed {
                cancel.run_until_cancelled(self.look_up(&hostname)).await;
            }
        }
    }
}

/// Waits until Envoy's admin interface answers. After a start from the stored configuration, the zone is unreachable before that.
async fn admin_answers(mut phases: watch::Receiver<SupervisorPhase>) {
    let started = phases
        .wait_for(|phase| !matches!(phase, SupervisorPhase::Starting))
        .await
        .map(|phase| phase.clone());
    let Ok(SupervisorPhase::Running(admin)) = started else {
        return;
    };
    let mut ticker = heartbeat::every(STARTING_PERIOD, &CancellationToken::new());
    while ticker.tick().await && admin.ready().await.is_err() {}
}

async fn set_runtime(phases: &watch::Receiver<SupervisorPhase>, key: &str, value: &str) {
    let phase = phases.borrow().clone();
    if let SupervisorPhase::Running(admin) = phase
        && let Err(error) = admin.set_runtime(key, value).await
    {
        debug!(error = %ErrorChain(&error), "cannot set Envoy's runtime value; it is needed only for on-demand destinations");
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::metrics::counter::Counter;
    use tokio::time::Instant;
    use ursa_runtime::tls::ServerTls;

    use super::*;
    use crate::control_plane::names::METRICS;
    use crate::control_plane::{ControlPlaneClient, RetrySchedule};
    use crate::token::DataplaneToken;

    #[tokio::test(start_paused = true)]
    async fn lookups_wait_for_the_zone_only_at_the_start_of_an_outage() {
        let folder = tempfile::tempdir().unwrap();
        let tls = ServerTls::load_or_create(folder.path(), &["localhost".to_owned()]).unwrap();
        let retry = RetrySchedule {
            backoff: LOOKUP,
            max_duration: LOOKUP,
        };
        // Without a control plane, each attempt fails as if its connection were refused.
        let client = ControlPlaneClient::new(Vec::new(), tls.ca_pem().as_bytes(), retry, Counter::default()).unwrap();
        let feed = DnsTableWatcher::new(client, "default", "web-1", DataplaneToken::new(None));
        for (is_away, waits) in [(true, LOOKUP), (true, Duration::ZERO), (false, LOOKUP)] {
            feed.note_away(&METRICS, is_away);
            let began = Instant::now();
            assert_eq!(feed.look_up("a.svc.mesh.local").await, None);
            assert_eq!(began.elapsed().as_secs(), waits.as_secs());
        }
    }
}
