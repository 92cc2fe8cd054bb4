//! Watches the DNS names that a proxy's applications can call (`POST /names`, an extension of Ursa) and the proxy's MeshMetric settings
//! (`POST /meshmetric`).
//!
//! Both watches use long polling. The request carries the version of the data that the proxy has, and the control plane responds as soon as
//! its own version differs. A watch retries after every failure, and the last data received stays in use.
//!
//! ```text
//! {"mesh": "default", "name": "web-1", "dataplaneToken": "ey..", "version": "9f.."}    the version of the last answer, none at first
//! 200 {"version": "a1..", "ttl": 30, "records": [{"name": "backend.svc.mesh.local", "ips": ["241.7.9.4"]}]}
//! 304 nothing has changed in this time     404 not known yet, or no such route     401, 403 refused, with the reason
//! ```
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::StatusCode;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tracing::{debug, info, warn};
use ursa_runtime::error::ErrorChain;
use ursa_runtime::lease::{Deadline, within};
use ursa_runtime::{Backoff, CancellationToken};

use super::address::ControlPlaneAddress;
use super::client::{ControlPlaneClient, RetryableFailure, reason};
use crate::stored::ConfigStore;
use crate::token::DataplaneToken;

mod on_demand;

/// A long-polling route of the control plane.
pub(crate) struct Topic {
    /// Route of the request.
    path: &'static str,
    /// Name of the topic in the log.
    what: &'static str,
    /// Whether this long-polling route is optional. If so, no warning is logged when the control plane lacks the route, because most
    /// proxies do not need it.
    is_optional: bool,
}

const NAMES: Topic = Topic {
    path: "/names",
    what: "names of the mesh",
    is_optional: false,
};
/// The proxy's MeshMetric settings, in the format that Kuma sends to `kuma-dp`.
pub(crate) const METRICS: Topic = Topic {
    path: "/meshmetric",
    what: "settings for metrics",
    is_optional: false,
};
const TUNNELS: Topic = Topic {
    path: "/tunnels",
    what: "settings for tunnels",
    is_optional: true,
};
const ACCEPTANCE: Topic = Topic {
    path: "/acceptance",
    what: "state of the configuration",
    is_optional: true,
};
/// Timeout for the TCP and TLS handshakes.
const CONNECT_DEADLINE: Duration = Duration::from_secs(10);
/// Timeout of a long poll. A control plane holds a request for at most 55 s.
const ANSWER_DEADLINE: Duration = Duration::from_secs(65);
/// Minimum duration of a normal long poll. A "no change" response that arrives sooner means that the control plane did not wait, for
/// example because it is shutting down.
const SHORTEST_HOLD: Duration = Duration::from_millis(200);
/// Minimum and maximum backoff after a failure. The minimum is short, because the control plane registers a new proxy within a second.
const PAUSE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));
/// Minimum and maximum backoff after a refusal, which is seldom temporary.
const PAUSE_REFUSED: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(60));
/// A warning is logged only when requests have failed for this long. Failures during a proxy's start, a control plane's restart or a
/// failover end sooner.
const WARN_AFTER: Duration = Duration::from_secs(10);
/// Maximum size of the control plane's list of hostnames. A hostname takes less than 100 bytes, so over 600,000 fit.
const MAX_ANSWER: usize = 64 * 1024 * 1024;

/// The DNS table of a proxy: the hostnames that its applications can call, and their IP addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsTable {
    /// TTL of DNS answers, in seconds.
    #[serde(default = "default_ttl")]
    pub ttl: u32,
    /// One record for each name.
    pub records: Vec<DnsRecord>,
    /// Whether `records` is incomplete. If so, the mesh has more names under `mesh.local`, which [`DnsTableWatcher::look_up`] resolves on demand.
    #[serde(default)]
    pub partial: bool,
}

/// A name and its addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsRecord {
    /// The name, without a trailing dot.
    pub name: String,
    /// The IPv4 and IPv6 addresses of the name.
    pub ips: Vec<IpAddr>,
}

/// Kuma's default TTL.
fn default_ttl() -> u32 {
    30
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Request<'a> {
    mesh: &'a str,
    name: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    dataplane_token: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<&'a str>,
}

#[derive(Deserialize)]
struct Answer<T> {
    version: String,
    #[serde(flatten)]
    content: T,
}

/// Why the watch was interrupted.
#[derive(Debug, thiserror::Error)]
enum Interruption {
    #[error(transparent)]
    Failure(#[from] RetryableFailure),
    #[error("it does not know this proxy yet, or its version does not have this route")]
    Unknown,
    #[error("it refuses this proxy ({0}): {1}")]
    Refused(StatusCode, String),
    #[error("its answer is not understood")]
    Answer,
    #[error("it answers at once that nothing has changed")]
    NotHeld,
}

/// Watches the control plane for changes to one proxy's DNS table.
#[derive(Clone)]
pub struct DnsTableWatcher {
    client: ControlPlaneClient,
    mesh: String,
    name: String,
    token: DataplaneToken,
    declined: Arc<Notify>,
    /// Cancelled when a control plane lacks the route [`ACCEPTANCE`].
    lacks_acceptance: CancellationToken,
    /// Whether the zone is unreachable: no control plane responded in the last round of requests.
    is_away: watch::Sender<bool>,
    lookups: Arc<on_demand::Lookups>,
}

impl DnsTableWatcher {
    /// Creates the feed of the proxy `name`.
    pub fn new(client: ControlPlaneClient, mesh: impl Into<String>, name: impl Into<String>, token: DataplaneToken) -> Self {
        Self {
            client,
            mesh: mesh.into(),
            name: name.into(),
            token,
            declined: Arc::default(),
            lacks_acceptance: CancellationToken::new(),
            is_away: watch::Sender::new(false),
            lookups: Arc::default(),
        }
    }

    /// Mesh and name of the proxy.
    pub fn proxy(&self) -> (&str, &str) {
        (&self.mesh, &self.name)
    }

    /// Returns the DNS table of the proxy's last run. It is available until the proxy has its bootstrap.
    pub fn stored_names(&self) -> Option<DnsTable> {
        self.store()
            .with_previous(|stored| serde_json::from_slice(stored.topics.get(NAMES.path)?).ok())?
    }

    pub(crate) fn store(&self) -> &ConfigStore {
        self.client.store()
    }

    /// Waits until a control plane responds to a request for the DNS table, but sends no new table. A failed connection, a timeout or a
    /// temporary error such as 503 does not end the wait.
    pub async fn declined(&self) {
        self.declined.notified().await;
    }

    /// Calls `changed` with each new DNS table, until `cancel` fires. Polls the control planes that Envoy connects to, and keeps using the
    /// same one as long as it responds.
    pub fn follow<'a>(&'a self, changed: impl FnMut(DnsTable) + Send + 'a, cancel: &'a CancellationToken) -> BoxFuture<'a, ()> {
        self.follow_topic(&NAMES, changed, cancel)
    }

    /// Watches a zone ingress's settings for tunnels, through which it reaches zones that accept no inbound connections. Works like
    /// [`Self::follow`].
    pub fn follow_tunnels<'a, T: DeserializeOwned + Send + 'a>(
        &'a self,
        changed: impl FnMut(T) + Send + 'a,
        cancel: &'a CancellationToken,
    ) -> BoxFuture<'a, ()> {
        self.follow_topic(&TUNNELS, changed, cancel)
    }

    /// Watches whether the zone gives this proxy calls. Ends only if the control plane does not tell, as Kuma does.
    pub(crate) fn follow_acceptance<'a, T: DeserializeOwned + Send + 'a>(
        &'a self,
        changed: impl FnMut(T) + Send + 'a,
    ) -> BoxFuture<'a, ()> {
        self.follow_topic(&ACCEPTANCE, changed, &self.lacks_acceptance)
    }

    /// Long-polls the route `topic` and calls `changed` with each new value. Works like [`Self::follow`].
    pub(crate) fn follow_topic<'a, T: DeserializeOwned + Send + 'a>(
        &'a self,
        topic: &'static Topic,
        mut changed: impl FnMut(T) + Send + 'a,
        cancel: &'a CancellationToken,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let mut version = None;
            let mut pauses = RetryState::new(topic);
            if self.store().has_started() {
                self.note_away(topic, true);
            }
            if let Some(Ok(stored)) = self
                .store()
                .take_topic(topic.path)
                .map(|body| serde_json::from_slice::<Answer<T>>(&body))
            {
                changed(stored.content);
            }
            loop {
                let mut refused = true;
                for control_plane in self.client.control_planes_of_envoy() {
                    let interruption = tokio::select! {
                        biased;
                        () = cancel.cancelled() => return,
                        why = self.listen(control_plane, &mut version, &mut changed, &mut pauses) => why,
                    };
                    refused &= match interruption {
                        Interruption::Refused(..) => true,
                        // If the 404 responses continue, the control plane's version lacks this route. Then retry slowly.
                        Interruption::Unknown => pauses.lasts(),
                        _ => false,
                    };
                    pauses.warn_once(control_plane, &interruption);
                }
                self.note_away(topic, true);
                if !pauses.wait(refused, cancel).await {
                    return;
                }
            }
        })
    }

    /// Long-polls one control plane over one connection, until that fails.
    async fn listen<T: DeserializeOwned + Send>(
        &self,
        control_plane: &ControlPlaneAddress,
        version: &mut Option<String>,
        changed: &mut (impl FnMut(T) + Send),
        pauses: &mut RetryState,
    ) -> Interruption {
        let connected = within(CONNECT_DEADLINE, self.client.connect(control_plane)).await;
        let mut session = match connected.unwrap_or(Err(RetryableFailure::Timeout(CONNECT_DEADLINE))) {
            Ok(session) => session,
            Err(failure) => return failure.into(),
        };
        loop {
            let hold = Deadline::after(SHORTEST_HOLD);
            let asking = within(
                ANSWER_DEADLINE,
                session.post(pauses.topic.path, self.request(version.as_deref()), MAX_ANSWER),
            );
            // If a control plane holds the request open, the zone is reachable.
            let held = async {
                hold.passed().await;
                self.note_away(pauses.topic, false);
                std::future::pending().await
            };
            let asked = tokio::select! {
                asked = asking => asked,
                never = held => never,
            };
            let (status, body) = match asked.unwrap_or(Err(RetryableFailure::Timeout(ANSWER_DEADLINE))) {
                Ok(answer) => answer,
                Err(failure) => {
                    // The long poll was open until now, so the control plane was reachable. Restart the timer that delays the warning.
                    if hold.has_passed() && matches!(failure, RetryableFailure::Exchange(_)) {
                        pauses.silence = None;
                    }
                    return failure.into();
                }
            };
            let judged = judge(status, &body);
            if pauses.topic.path == NAMES.path && !matches!(judged, Ok(Some(_)) | Err(Interruption::Failure(_))) {
                self.declined.notify_waiters();
            }
            if pauses.topic.path == ACCEPTANCE.path && matches!(judged, Err(Interruption::Unknown | Interruption::Answer)) {
                self.lacks_acceptance.cancel();
            }
            match judged {
                Ok(Some(answer)) if version.as_ref() != Some(&answer.version) => {
                    debug!(%control_plane, version = answer.version, "received {}", pauses.topic.what);
                    *version = Some(answer.version);
                    changed(answer.content);
                    if pauses.topic.path != ACCEPTANCE.path {
                        self.store().append_topic(pauses.topic.path, body);
                    }
                }
                Ok(_) if hold.has_passed() => {}
                Ok(_) => return Interruption::NotHeld,
                Err(interruption) => return interruption,
            }
            pauses.reset(control_plane);
        }
    }

    /// Records whether the zone control plane is unreachable. Only the long poll for MeshMetric settings updates this flag, because every
    /// proxy runs that poll.
    fn note_away(&self, topic: &Topic, is_away: bool) {
        if topic.path == METRICS.path && self.is_away.send_if_modified(|known| std::mem::replace(known, is_away) != is_away) {
            self.lookups.note_away(is_away);
        }
    }

    fn request(&self, version: Option<&str>) -> Bytes {
        let request = Request {
            mesh: &self.mesh,
            name: &self.name,
            dataplane_token: self.token.get(),
            version,
        };
        Bytes::from(serde_json::to_vec(&request).expect("texts are always JSON"))
    }
}

/// Interprets a response. Returns `None` if nothing has changed.
fn judge<T: DeserializeOwned>(status: StatusCode, body: &[u8]) -> Result<Option<Answer<T>>, Interruption> {
    match status {
        StatusCode::OK => serde_json::from_slice(body).map(Some).map_err(|_| Interruption::Answer),
        StatusCode::NOT_MODIFIED => Ok(None),
        StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED => Err(Interruption::Unknown),
        StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS => Err(RetryableFailure::Status(status, reason(body)).into()),
        status if status.is_client_error() => Err(Interruption::Refused(status, reason(body))),
        status => Err(RetryableFailure::Status(status, reason(body)).into()),
    }
}

/// Backoff and logging state of one watch.
struct RetryState {
    topic: &'static Topic,
    soon: Backoff,
    late: Backoff,
    /// The time after which failures are logged as warnings. It is set at the first failure after a success.
    silence: Option<Deadline>,
    /// The last logged error of each control plane.
    logged: BTreeMap<String, String>,
}

impl RetryState {
    fn new(topic: &'static Topic) -> Self {
        Self {
            topic,
            soon: Backoff::new(PAUSE.0, PAUSE.1),
            late: Backoff::new(PAUSE_REFUSED.0, PAUSE_REFUSED.1),
            silence: None,
            logged: BTreeMap::new(),
        }
    }

    /// Resets the state after a successful response.
    fn reset(&mut self, control_plane: &ControlPlaneAddress) {
        self.soon.reset();
        self.late.reset();
        self.silence = None;
        if !std::mem::take(&mut self.logged).is_empty() {
            info!(%control_plane, "the {} are up to date again", self.topic.what);
        }
    }

    /// Logs a warning for an error, unless the same error was already logged for this control plane. Logs no warning until the failures
    /// have lasted for `WARN_AFTER`.
    fn warn_once(&mut self, control_plane: &ControlPlaneAddress, interruption: &Interruption) {
        let error = ErrorChain(interruption).to_string();
        debug!(%control_plane, error, "no {}", self.topic.what);
        self.silence.get_or_insert_with(|| Deadline::after(WARN_AFTER));
        let lasts = self.lasts() || matches!(interruption, Interruption::Refused(..));
        let asked = control_plane.to_string();
        let is_expected = self.topic.is_optional && matches!(interruption, Interruption::Unknown);
        if lasts && !is_expected && self.logged.get(&asked) != Some(&error) {
            warn!(%control_plane, error, "no {}; the last known ones stay in use", self.topic.what);
            self.logged.insert(asked, error);
        }
    }

    /// Whether the failures have lasted longer than a failover takes.
    fn lasts(&self) -> bool {
        self.silence.as_ref().is_some_and(Deadline::has_passed)
    }

    /// Waits for the backoff. Returns `false` if cancelled.
    async fn wait(&mut self, refused: bool, cancel: &CancellationToken) -> bool {
        let backoff = if refused { &mut self.late } else { &mut self.soon };
        backoff.wait(cancel).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_responses_are_interpreted_by_status_and_body() {
        let body = br#"{"version": "9f", "ttl": 60, "records": [{"name": "a.mesh.local", "ips": ["241.0.1.1", "fd00::1"]}], "new": 1}"#;
        let answer = judge::<DnsTable>(StatusCode::OK, body).unwrap().unwrap();
        let names = DnsTable {
            partial: false,
            ttl: 60,
            records: vec![DnsRecord {
                name: "a.mesh.local".into(),
                ips: vec!["241.0.1.1".parse().unwrap(), "fd00::1".parse().unwrap()],
            }],
        };
        assert_eq!((answer.version.as_str(), &answer.content), ("9f", &names));
        let answer = judge::<DnsTable>(StatusCode::OK, br#"{"version": "9f", "records": []}"#)
            .unwrap()
            .unwrap();
        assert_eq!(answer.content.ttl, 30);
        assert!(judge::<DnsTable>(StatusCode::NOT_MODIFIED, b"").unwrap().is_none());
        let interruption = |status: u16, body: &str| {
            let judged = judge::<DnsTable>(StatusCode::from_u16(status).unwrap(), body.as_bytes());
            judged.err().map(|why| why.to_string()).unwrap_or_default()
        };
        assert!(interruption(404, "404: Page Not Found").contains("does not know this proxy yet"));
        assert_eq!(
            interruption(401, "the token\nis revoked"),
            "it refuses this proxy (401 Unauthorized): the token is revoked"
        );
        assert!(interruption(503, "no quorum").ends_with("no quorum"));
        assert!(interruption(200, "<html>").contains("not understood"));
    }
}
