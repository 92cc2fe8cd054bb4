//! Fetches the bootstrap from a zone control plane.
//!
//! Every attempt has a deadline. Failures that may be temporary are retried with jittered pauses until the overall deadline. If the control plane
//! says that the request itself is wrong, the program ends at once with that message.
//!
//! Source: Kuma, `pkg/xds/bootstrap/handler.go` (status codes); kuma-dp (deadlines). The body is in [`super::request`].
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, StatusCode, header};
use http_body_util::Full;
use prometheus_client::metrics::counter::Counter;
use rustls::ClientConfig;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tracing::{info, warn};
use ursa_runtime::address::ServerKind;
use ursa_runtime::error::ErrorChain;
use ursa_runtime::lease::{Deadline, within};
use ursa_runtime::tls::{self, TlsFailureCause};
use ursa_runtime::{Backoff, CancellationToken};

use super::address::ControlPlaneAddress;
use super::answer::{FetchedBootstrap, InvalidBootstrap};
use super::request::BootstrapRequest;
use crate::http1;
use crate::stored::ConfigStore;

/// The word that marks the refusal of a bootstrap request without a token. Kuma's protocol has no status of its own for that.
/// Source: Kuma, `DpTokenRequired` in `pkg/xds/bootstrap/generator.go`.
const TOKEN_REQUIRED: &str = "token";
/// Timeout of one attempt, from connecting to the last byte of the response. Source: kuma-dp.
pub(super) const TRY_DEADLINE: Duration = Duration::from_secs(10);
/// Timeout for the TCP and TLS handshakes if the proxy can start from its stored configuration instead. It allows for one lost SYN.
const BRIEF_CONNECT: Duration = Duration::from_secs(2);
/// Initial backoff. It is short, because a control plane that starts together with the proxy is up within a second.
const FIRST_PAUSE: Duration = Duration::from_millis(200);
/// Maximum response size. A bootstrap has a few tens of KiB, plus the CA.
const MAX_ANSWER: usize = 4 * 1024 * 1024;
/// Maximum length of the control plane's error message in the log. A longer message is truncated.
const MAX_REASON: usize = 2000;
/// If the same failure repeats, it is logged again only after this many attempts.
const REPEAT_EVERY: u32 = 10;

/// How long to keep trying.
#[derive(Clone, Copy, Debug)]
pub struct RetrySchedule {
    /// Maximum backoff. The client backs off after it has tried every control plane address without success.
    pub backoff: Duration,
    /// Give up after this long.
    pub max_duration: Duration,
}

/// Why the bootstrap could not be fetched.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The configured CA is invalid.
    #[error("the CA certificate for the control plane cannot be used")]
    Ca(#[source] tls::Error),
    /// The control plane rejected the request as invalid, so a retry will not help. `reason` is the control plane's error message.
    #[error("{control_plane} refuses this proxy ({status}): {reason}")]
    Refused {
        control_plane: ControlPlaneAddress,
        status: StatusCode,
        reason: String,
    },
    /// The control plane requires a token, and the proxy has none.
    #[error("{control_plane} wants a token of this proxy: `{command} > FILE` makes one, and --dataplane-token-file=FILE takes it")]
    NoToken {
        control_plane: ControlPlaneAddress,
        command: String,
    },
    /// The server at this address is not the control plane's server for proxies.
    #[error("{}", ServerKind::Proxies.wrong_address_message(control_plane))]
    OtherServer { control_plane: ControlPlaneAddress },
    /// The response is not a bootstrap.
    #[error("{control_plane} answered, but not with a bootstrap")]
    Answer {
        control_plane: ControlPlaneAddress,
        source: InvalidBootstrap,
    },
    /// No control plane gave a bootstrap in time; the source is the last failure.
    #[error("no bootstrap from {} within {after:?}, {tries} tries; the last at {control_plane}", plural(*addresses))]
    GaveUp {
        control_plane: ControlPlaneAddress,
        addresses: usize,
        after: Duration,
        tries: u32,
        source: RetryableFailure,
    },
    /// The Pod's ServiceAccount token cannot be read.
    #[error("cannot read the account's token from {}", file.display())]
    Account { file: PathBuf, source: std::io::Error },
    /// No control plane answers, and the proxy can start from its stored configuration.
    #[error("no control plane answers")]
    Unreachable,
    /// The process was asked to stop.
    #[error("stopped before the control plane gave a bootstrap")]
    Cancelled,
}

fn plural(addresses: usize) -> String {
    if addresses == 1 {
        "the control plane".to_owned()
    } else {
        format!("any of {addresses} control planes")
    }
}

/// A failed attempt that may succeed when retried.
#[derive(Debug, thiserror::Error)]
pub enum RetryableFailure {
    /// Nothing listens there, or the network path is broken.
    #[error("cannot connect")]
    Connect(#[source] std::io::Error),
    /// The server's certificate is not accepted as that of the control plane.
    #[error("{0} (--ca-cert-file names the CA, --cp-address the name or address)")]
    Certificate(String),
    /// The server speaks another protocol. Retrying it will not help, but another address may work.
    #[error("{}", ServerKind::Proxies.wrong_address_message(.0))]
    OtherServer(ControlPlaneAddress),
    /// The TLS handshake failed.
    #[error("{0}")]
    Handshake(String),
    /// The response is not HTTP, or the connection broke.
    #[error("the exchange failed")]
    Exchange(#[source] http1::Error),
    /// The attempt timed out.
    #[error("no answer within {0:?}")]
    Timeout(Duration),
    /// The control plane does not know the Dataplane: it returned 404 with an empty body.
    #[error("it does not know this Dataplane yet: create it there, or give one with --dataplane-file")]
    UnknownDataplane,
    /// A Pod has started from its stored configuration, and has not got its token since.
    #[error("this Pod has no token yet")]
    AwaitsToken,
    /// The status is 5xx, or asks the client to try again later.
    #[error("it answered {0}: {1}")]
    Status(StatusCode, String),
}

/// The result of one request attempt: success, a permanent error, or a failure that can be retried.
pub(super) enum Outcome<T> {
    Done(T),
    Final(Error),
    Again(RetryableFailure),
}

impl<T> Outcome<T> {
    /// Returns the status with which the control plane has declined the request.
    pub(super) fn status(&self) -> Option<StatusCode> {
        match self {
            Self::Final(Error::Refused { status, .. }) => Some(*status),
            Self::Again(RetryableFailure::Status(status, _)) if status.is_server_error() => Some(*status),
            Self::Again(RetryableFailure::UnknownDataplane) => Some(StatusCode::NOT_FOUND),
            _ => None,
        }
    }
}

/// A type of request to the control plane.
pub(super) struct RequestKind<T> {
    /// Name of the request in the log.
    pub(super) what: &'static str,
    pub(super) path: &'static str,
    /// Interprets a response.
    pub(super) judge: fn(&ControlPlaneAddress, StatusCode, &[u8]) -> Outcome<T>,
}

/// Client of the control planes, for the bootstrap and for later requests. Cheap to clone.
#[derive(Clone)]
pub struct ControlPlaneClient {
    ca_pem: Arc<[u8]>,
    configured: Servers,
    /// The control planes that Envoy connects to. Set when the bootstrap arrives.
    of_envoy: Arc<OnceLock<Servers>>,
    retry: RetrySchedule,
    retries: Counter,
    /// Keeps the answers for the next start.
    store: ConfigStore,
    awaits_token: Arc<AtomicBool>,
}

/// A list of control planes, with the TLS configuration that verifies them.
#[derive(Clone)]
struct Servers {
    control_planes: Vec<ControlPlaneAddress>,
    http1: Arc<ClientConfig>,
    http2: Arc<ClientConfig>,
}

impl Servers {
    /// Creates the list. Its TLS configuration accepts a certificate that names any of these control planes. This is needed because a
    /// standby control plane forwards connections to the active one, so the client sees the active one's certificate.
    fn new(control_planes: Vec<ControlPlaneAddress>, ca_pem: &[u8]) -> Result<Self, tls::Error> {
        let names = control_planes.iter().map(|control_plane| control_plane.server_name());
        let verifier = tls::server_verifier_of(ca_pem, names.collect())?;
        Ok(Self {
            control_planes,
            http1: tls::client_config_by(verifier.clone(), &["http/1.1"])?,
            http2: tls::client_config_by(verifier, &["h2"])?,
        })
    }
}

impl ControlPlaneClient {
    /// Creates a client that trusts only the CAs in `ca_pem`. `retries` counts failed tries.
    ///
    /// # Errors
    /// Returns [`Error::Ca`] if `ca_pem` is invalid.
    pub fn new(control_planes: Vec<ControlPlaneAddress>, ca_pem: &[u8], retry: RetrySchedule, retries: Counter) -> Result<Self, Error> {
        Ok(Self {
            ca_pem: ca_pem.into(),
            configured: Servers::new(control_planes, ca_pem).map_err(Error::Ca)?,
            of_envoy: Arc::default(),
            retry,
            retries,
            store: ConfigStore::default(),
            awaits_token: Arc::default(),
        })
    }

    /// Returns a client that stores its answers, and gives up early if the proxy can start from the stored ones.
    pub(crate) fn with_store(self, store: ConfigStore) -> Self {
        Self { store, ..self }
    }

    pub(crate) fn store(&self) -> &ConfigStore {
        &self.store
    }

    /// Returns a client that also asks these nodes of a zone, if one of them is configured.
    pub(crate) fn with_nodes(&self, nodes: Vec<(String, u16)>) -> Self {
        let nodes = nodes
            .into_iter()
            .filter_map(|(host, port)| ControlPlaneAddress::new(host, port).ok());
        let (known, others): (Vec<_>, Vec<_>) = nodes.partition(|node| self.control_planes().contains(node));
        match Servers::new([self.control_planes(), &others].concat(), &self.ca_pem) {
            Ok(configured) if !known.is_empty() => Self {
                configured,
                ..self.clone()
            },
            _ => self.clone(),
        }
    }

    /// Lets Envoy connect to every control plane that this client asks, because none has given a bootstrap.
    pub(crate) fn use_all_for_envoy(&self) {
        self.of_envoy.get_or_init(|| self.configured.clone());
    }

    pub(super) fn set_awaits_token(&self, awaits_token: bool) {
        self.awaits_token.store(awaits_token, Ordering::Release);
    }

    /// Fails while a Pod waits for its token.
    pub(super) fn require_token(&self) -> Result<(), RetryableFailure> {
        match self.awaits_token.load(Ordering::Acquire) {
            true => Err(RetryableFailure::AwaitsToken),
            false => Ok(()),
        }
    }

    /// Asks each control plane in turn until one gives a bootstrap. Stops at once when `cancel` is cancelled.
    ///
    /// # Errors
    /// Any variant of `Error` except [`Error::Ca`].
    pub fn fetch<'a>(
        &'a self,
        request: &'a BootstrapRequest,
        cancel: &'a CancellationToken,
    ) -> BoxFuture<'a, Result<FetchedBootstrap, Error>> {
        Box::pin(async move {
            if request.dataplane_token.is_none() && self.awaits_token.load(Ordering::Acquire) {
                return Err(Error::Unreachable);
            }
            let body = Bytes::from(serde_json::to_vec(request).expect("text, numbers and maps with text keys are always JSON"));
            let question = RequestKind {
                what: "bootstrap",
                path: "/bootstrap",
                judge,
            };
            let (control_plane, bootstrap) = match self.ask(question, || Ok(body.clone()), cancel).await {
                Err(Error::Refused { control_plane, reason, .. })
                    if request.dataplane_token.is_none() && reason.to_lowercase().contains(TOKEN_REQUIRED) =>
                {
                    let command = request.token_command();
                    return Err(Error::NoToken { control_plane, command });
                }
                answer => answer?,
            };
            self.learn(control_plane, &bootstrap);
            for warning in &bootstrap.warnings {
                warn!(%control_plane, "{warning}");
            }
            Ok(bootstrap)
        })
    }

    /// Records the control planes that Envoy connects to: `origin`, which returned the bootstrap, and the other nodes of the same zone
    /// control plane.
    fn learn(&self, origin: &ControlPlaneAddress, bootstrap: &FetchedBootstrap) {
        let others = bootstrap.control_planes.iter().cloned();
        let others = others.filter_map(|(host, port)| ControlPlaneAddress::new(host, port).ok());
        let others = others.filter(|other| other != origin);
        let all = std::iter::once(origin.clone()).chain(others).collect();
        // This cannot fail, because the same CA was parsed when the client was created.
        if let Ok(servers) = Servers::new(all, &self.ca_pem) {
            self.of_envoy.get_or_init(|| servers);
        }
    }

    /// Tries each control plane in turn until one succeeds. Returns that control plane and its result. Calls `body` for each attempt.
    /// If the proxy can start from its stored configuration, a round without any response is the last.
    pub(super) async fn ask<T>(
        &self,
        question: RequestKind<T>,
        body: impl Fn() -> Result<Bytes, Error>,
        cancel: &CancellationToken,
    ) -> Result<(&ControlPlaneAddress, T), Error> {
        let RequestKind { what, path, judge } = question;
        let deadline = Deadline::after(self.retry.max_duration);
        let mut pause = Backoff::new(FIRST_PAUSE.min(self.retry.backoff), self.retry.backoff);
        let mut log = RetryLog::default();
        let mut last = None;
        loop {
            let mut falls_back = self.store.can_start();
            let connect_limit = if falls_back { BRIEF_CONNECT } else { TRY_DEADLINE };
            for control_plane in self.control_planes() {
                if let (true, Some((at, failure))) = (deadline.has_passed() && !falls_back, last.take()) {
                    return Err(self.gave_up(at, log.tries, failure));
                }
                let limit = TRY_DEADLINE.min(self.retry.max_duration);
                let request = body()?;
                let attempt = async {
                    let session = within(connect_limit, self.open(control_plane)).await;
                    let mut session = session.unwrap_or(Err(RetryableFailure::Timeout(connect_limit)))?;
                    session.post(path, request.clone(), MAX_ANSWER).await
                };
                let answer = tokio::select! {
                    biased;
                    () = cancel.cancelled() => return Err(Error::Cancelled),
                    answer = within(limit, Box::pin(attempt)) => answer,
                };
                let outcome = match answer.unwrap_or_else(|_| Err(RetryableFailure::Timeout(limit))) {
                    Ok((status, body)) => {
                        falls_back = false;
                        judge(control_plane, status, &body)
                    }
                    Err(failure) => Outcome::Again(failure),
                };
                if self.store.is_on() && Box::pin(self.means_refusal(control_plane, &request, outcome.status())).await {
                    self.store.note_refused();
                }
                match outcome {
                    Outcome::Done(answer) => {
                        info!(%control_plane, tries = log.tries + 1, "received the {what}");
                        return Ok((control_plane, answer));
                    }
                    Outcome::Final(error) => return Err(error),
                    Outcome::Again(failure) => {
                        self.retries.inc();
                        log.failed(what, control_plane, &failure);
                        last = Some((control_plane, failure));
                    }
                }
            }
            if falls_back {
                return Err(Error::Unreachable);
            }
            let go_on = tokio::select! {
                biased;
                go_on = pause.wait(cancel) => go_on,
                () = deadline.passed() => true, // the next iteration returns the error
            };
            if !go_on || self.control_planes().is_empty() {
                return Err(Error::Cancelled);
            }
        }
    }

    fn gave_up(&self, control_plane: &ControlPlaneAddress, tries: u32, source: RetryableFailure) -> Error {
        let (addresses, after) = (self.control_planes().len(), self.retry.max_duration);
        Error::GaveUp {
            control_plane: control_plane.clone(),
            addresses,
            after,
            tries,
            source,
        }
    }

    /// The control planes, in the order in which they are asked.
    pub(super) fn control_planes(&self) -> &[ControlPlaneAddress] {
        &self.configured.control_planes
    }

    /// Returns the control planes that Envoy connects to. Other control planes have no information about this proxy.
    pub(super) fn control_planes_of_envoy(&self) -> &[ControlPlaneAddress] {
        &self.of_envoy.get().unwrap_or(&self.configured).control_planes
    }

    /// Sends one request on a new connection. The caller must set a timeout.
    pub(super) async fn exchange(
        &self,
        control_plane: &ControlPlaneAddress,
        path: &'static str,
        body: Bytes,
    ) -> Result<(StatusCode, Bytes), RetryableFailure> {
        self.connect(control_plane).await?.post(path, body, MAX_ANSWER).await
    }

    /// Connects to a control plane whose certificate is signed by the CA. The caller must set a timeout.
    pub(super) async fn connect(&self, control_plane: &ControlPlaneAddress) -> Result<Session, RetryableFailure> {
        self.require_token()?;
        self.open(control_plane).await
    }

    /// Makes the TLS handshake with a control plane. The caller must set a timeout.
    pub(super) async fn handshake(
        &self,
        control_plane: &ControlPlaneAddress,
        stream: TcpStream,
        is_http2: bool,
    ) -> Result<TlsStream<TcpStream>, RetryableFailure> {
        let known = self.of_envoy.get().filter(|servers| servers.control_planes.contains(control_plane));
        let Servers { http1, http2, .. } = known.unwrap_or(&self.configured);
        let connector = TlsConnector::from(if is_http2 { http2 } else { http1 }.clone());
        let stream = connector.connect(control_plane.server_name(), stream).await;
        stream.map_err(|error| handshake_failure(control_plane, &error))
    }

    /// Connects like [`Self::connect`], also while a Pod has no token.
    async fn open(&self, control_plane: &ControlPlaneAddress) -> Result<Session, RetryableFailure> {
        let stream = TcpStream::connect(control_plane.authority()).await;
        let stream = self
            .handshake(control_plane, stream.map_err(RetryableFailure::Connect)?, false)
            .await?;
        let connection = http1::Connection::open(stream).await;
        Ok(Session {
            connection: connection.map_err(|error| exchange_failure(control_plane, error))?,
            control_plane: control_plane.clone(),
        })
    }
}

/// A connection to a control plane. It can be reused for several requests, one at a time.
pub(super) struct Session {
    control_plane: ControlPlaneAddress,
    connection: http1::Connection,
}

impl Session {
    /// Posts JSON and reads a response of at most `limit` bytes. Has no timeout. The session is unusable after a failure. `path` must be valid in a
    /// URI.
    pub(super) async fn post(&mut self, path: &str, body: Bytes, limit: usize) -> Result<(StatusCode, Bytes), RetryableFailure> {
        let request = Request::post(path)
            .header(header::HOST, self.control_plane.authority())
            .header(ursa_runtime::clock::HEADER, ursa_runtime::clock::now_ms())
            .header(header::ACCEPT, "application/json")
            .header(header::CONTENT_TYPE, "application/json")
            .body(Full::new(body))
            .expect("an address that was parsed is a valid header, and the path is ours");
        let answer = self.connection.exchange(request, limit).await;
        answer.map_err(|error| exchange_failure(&self.control_plane, error))
    }
}

/// Classifies an error that occurred after the TLS handshake. It may still be a TLS error: a server that requires a client certificate
/// rejects the connection only at this stage.
fn exchange_failure(control_plane: &ControlPlaneAddress, error: http1::Error) -> RetryableFailure {
    match tls::cause(&error) {
        TlsFailureCause::Protocol => RetryableFailure::OtherServer(control_plane.clone()),
        _ => RetryableFailure::Exchange(error),
    }
}

fn handshake_failure(control_plane: &ControlPlaneAddress, error: &std::io::Error) -> RetryableFailure {
    match tls::cause(error) {
        TlsFailureCause::Certificate => RetryableFailure::Certificate(tls::reason(error)),
        TlsFailureCause::Protocol => RetryableFailure::OtherServer(control_plane.clone()),
        TlsFailureCause::Other => RetryableFailure::Handshake(tls::reason(error)),
    }
}

/// Interprets a bootstrap response as a success, a final error, or a failure to retry.
pub(super) fn judge(control_plane: &ControlPlaneAddress, status: StatusCode, body: &[u8]) -> Outcome<FetchedBootstrap> {
    let control_plane = || control_plane.clone();
    match status {
        StatusCode::OK => match FetchedBootstrap::from_response(body) {
            Ok(bootstrap) => Outcome::Done(bootstrap),
            Err(source) => Outcome::Final(Error::Answer {
                control_plane: control_plane(),
                source,
            }),
        },
        StatusCode::NOT_FOUND if body.is_empty() => Outcome::Again(RetryableFailure::UnknownDataplane),
        // A 404 with a body comes from a server that lacks this route, such as the REST API.
        StatusCode::NOT_FOUND => Outcome::Final(Error::OtherServer {
            control_plane: control_plane(),
        }),
        // These two statuses mean that a later request may succeed.
        StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS => Outcome::Again(RetryableFailure::Status(status, reason(body))),
        status if status.is_client_error() => Outcome::Final(Error::Refused {
            control_plane: control_plane(),
            status,
            reason: reason(body),
        }),
        status => Outcome::Again(RetryableFailure::Status(status, reason(body))),
    }
}

/// The peer's message, limited to one line of a log.
pub(super) fn reason(body: &[u8]) -> String {
    let text = String::from_utf8_lossy(body);
    let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let short: String = words.chars().filter(|c| !c.is_control()).take(MAX_REASON).collect();
    if short.is_empty() { "no reason given".to_owned() } else { short }
}

/// Limits the logging of retries. A failure is logged the first time, when its reason changes, and periodically while it continues.
#[derive(Default)]
struct RetryLog {
    tries: u32,
    same: u32,
    text: String,
}

impl RetryLog {
    fn failed(&mut self, what: &str, control_plane: &ControlPlaneAddress, failure: &RetryableFailure) {
        self.tries = self.tries.saturating_add(1);
        let text = format!("{control_plane}: {}", ErrorChain(failure));
        self.same = if text == self.text { self.same.saturating_add(1) } else { 0 };
        if self.same.is_multiple_of(REPEAT_EVERY) {
            warn!(%control_plane, tries = self.tries, error = %ErrorChain(failure), "no {what} yet, asking again");
        }
        self.text = text;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bootstrap_statuses_are_retried_or_final_as_in_kuma() {
        let cp: ControlPlaneAddress = "https://cp".parse().unwrap();
        let outcome = |status: u16, body: &str| match judge(&cp, StatusCode::from_u16(status).unwrap(), body.as_bytes()) {
            Outcome::Done(_) => "done".to_owned(),
            Outcome::Final(error) => format!("final: {error}"),
            Outcome::Again(failure) => format!("again: {failure}"),
        };
        assert!(outcome(404, "").starts_with("again: it does not know this Dataplane"));
        for body in [
            "404: Page Not Found",
            r#"{"type": "/std-errors", "status": 404, "title": "Not Found"}"#,
        ] {
            let wanted = "final: https://cp:5678 is not the proxy port of a zone control plane; by default that is 5678";
            assert_eq!(outcome(404, body), wanted);
        }
        assert!(outcome(422, "token\n\x07required ").ends_with("(422 Unprocessable Entity): token required"));
        assert!(outcome(400, "").ends_with("no reason given"));
        assert!(outcome(429, "").starts_with("again"));
        assert!(outcome(500, "x").starts_with("again"));
        assert!(outcome(302, "").starts_with("again"));
        assert!(outcome(200, "{}").starts_with("final"));
    }
}
