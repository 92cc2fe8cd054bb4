//! Relays the control plane's queries to Envoy's admin interface, which only this program can reach: `POST /questions`, an extension of Ursa.
//!
//! The program long-polls the control plane for queries. This works behind a firewall or NAT, and needs no open port. Only the requests in
//! [`ALLOWED`] are relayed to Envoy.
//!
//! ```text
//! POST /questions {"mesh": "default", "name": "web-1", "dataplaneToken": "ey..", "instance": "5d.."}
//! 200 {"id": "9f..", "method": "GET", "path": "/stats?usedonly", "limit": 33554432}
//! 304 no question in this time     404 not known yet, or no such route     401, 403 refused, with the reason
//! POST /answers/9f..?status=200    Envoy's answer, as it is
//! ```
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::StatusCode;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use ursa_runtime::error::ErrorChain;
use ursa_runtime::lease::{Deadline, within};
use ursa_runtime::{Backoff, CancellationToken};

use super::client::{ControlPlaneClient, RetryableFailure, Session, reason};
use super::exchange::{self, Exchange};
use crate::admin::EnvoyAdminClient;
use crate::call_log::ActiveTaps;
use crate::readiness::SupervisorPhase;
use crate::token::DataplaneToken;

/// Route on which the proxy polls for admin queries.
const QUESTIONS: &str = "/questions";
/// Route for the responses to admin queries. The query's id follows as a path segment.
const ANSWERS: &str = "/answers";
/// The admin requests that are relayed. None of them stops Envoy, closes connections or changes traffic.
const ALLOWED: [(&str, &str); 7] = [
    ("GET", "/config_dump"),
    ("GET", "/stats"),
    ("GET", "/clusters"),
    ("GET", "/certs"),
    ("GET", "/listeners"),
    ("GET", "/server_info"),
    ("POST", "/logging"),
];
/// Timeout of a long poll. A control plane holds a request for at most 55 s.
const QUESTION_DEADLINE: Duration = Duration::from_secs(65);
/// Timeout for sending an answer. The control plane waits only 5 s for it.
const ANSWER_DEADLINE: Duration = Duration::from_secs(10);
/// Minimum duration of a normal long poll. An empty response that arrives sooner means that the control plane did not wait, for example
/// because it is shutting down.
const SHORTEST_HOLD: Duration = Duration::from_millis(200);
/// Maximum size of an admin query. A typical one has less than 100 bytes.
const MAX_QUESTION: usize = 64 * 1024;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Request<'a> {
    mesh: &'a str,
    name: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    dataplane_token: Option<String>,
    instance: &'a str,
}

#[derive(Debug, Deserialize)]
struct AdminQuery {
    id: String,
    method: String,
    path: String,
    /// Maximum size of the response, in bytes.
    limit: usize,
}

/// Why the connection to the control plane ended.
#[derive(Debug, thiserror::Error)]
pub(super) enum Interruption {
    #[error(transparent)]
    Failure(#[from] RetryableFailure),
    #[error("it refuses this proxy, or does not support admin queries ({0}): {1}")]
    Refused(StatusCode, String),
    #[error("its question is not understood")]
    Question,
    #[error("it ends the long poll at once, without a query")]
    NotHeld,
}

/// Relays the control plane's admin queries to one Envoy.
#[derive(Clone)]
pub struct AdminRelay {
    client: ControlPlaneClient,
    mesh: String,
    name: String,
    token: DataplaneToken,
    instance: String,
    taps: ActiveTaps,
}

impl AdminRelay {
    /// Creates the relay for the proxy `name`. `instance` identifies this proxy process, and changes with every restart.
    pub fn new(client: ControlPlaneClient, mesh: &str, name: &str, token: DataplaneToken, instance: &str) -> Self {
        Self {
            client,
            mesh: mesh.to_owned(),
            name: name.to_owned(),
            token,
            instance: instance.to_owned(),
            taps: ActiveTaps::default(),
        }
    }

    /// Lets `taps` answer the zone's requests for single calls.
    pub(crate) fn with_taps(self, taps: ActiveTaps) -> Self {
        Self { taps, ..self }
    }

    /// Relays admin queries from the time that Envoy starts until `cancel` fires. Reconnects whenever the connection to the control plane
    /// is lost.
    pub fn answer(self, phases: watch::Receiver<SupervisorPhase>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        let client = self.client.clone();
        Box::pin(exchange::run(self, client, phases, cancel))
    }

    fn request(&self) -> Bytes {
        let request = Request {
            mesh: &self.mesh,
            name: &self.name,
            dataplane_token: self.token.get(),
            instance: &self.instance,
        };
        Bytes::from(serde_json::to_vec(&request).expect("texts are always JSON"))
    }
}

impl Exchange for AdminRelay {
    type Interruption = Interruption;
    const NAME: &'static str = "questions";
    /// Minimum and maximum backoff after a failure. The minimum is short, because the control plane registers a new proxy within a second.
    const PAUSE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));

    fn is_refusal(interruption: &Interruption) -> bool {
        matches!(interruption, Interruption::Refused(..))
    }

    async fn talk(&mut self, mut session: Session, admin: &EnvoyAdminClient, pause: &mut Backoff) -> Interruption {
        loop {
            let hold = Deadline::after(SHORTEST_HOLD);
            let asked = within(QUESTION_DEADLINE, session.post(QUESTIONS, self.request(), MAX_QUESTION)).await;
            let (status, body) = match asked.unwrap_or(Err(RetryableFailure::Timeout(QUESTION_DEADLINE))) {
                Ok(answer) => answer,
                Err(failure) => return failure.into(),
            };
            let question = match status {
                StatusCode::OK => match serde_json::from_slice::<AdminQuery>(&body) {
                    Ok(question) => question,
                    Err(_) => return Interruption::Question,
                },
                StatusCode::NOT_MODIFIED if !hold.has_passed() => return Interruption::NotHeld,
                StatusCode::NOT_MODIFIED => {
                    pause.reset();
                    continue;
                }
                status if status.is_client_error() => return Interruption::Refused(status, reason(&body)),
                status => return RetryableFailure::Status(status, reason(&body)).into(),
            };
            pause.reset();
            let answer = match question.path.split_once('?') {
                Some((ursa_traffic::tap::ROUTE, query)) => self.taps.answer(admin, query).await,
                _ => ask(admin, &question).await,
            };
            if let Err(failure) = reply(&mut session, &question, answer).await {
                return failure.into();
            }
        }
    }
}

async fn reply(session: &mut Session, question: &AdminQuery, (status, body): (StatusCode, Bytes)) -> Result<(), RetryableFailure> {
    let id: String = question.id.chars().filter(char::is_ascii_alphanumeric).collect();
    let path = format!("{ANSWERS}/{id}?status={}", status.as_u16());
    let sent = within(ANSWER_DEADLINE, session.post(&path, body, MAX_QUESTION)).await;
    // Ignore the HTTP status of this POST. An error status may only mean that the user's query has timed out; the connection is still
    // usable.
    sent.unwrap_or(Err(RetryableFailure::Timeout(ANSWER_DEADLINE))).map(drop)
}

/// Sends an admin query to Envoy. Returns Envoy's response, or an error status with the reason.
async fn ask(admin: &EnvoyAdminClient, question: &AdminQuery) -> (StatusCode, Bytes) {
    let AdminQuery { method, path, limit, .. } = question;
    let refuse = |status, why: String| (status, Bytes::from(why));
    let (route, _) = path.split_once('?').unwrap_or((path, ""));
    if let ("POST", Some((super::upgrades::ROUTE, order))) = (method.as_str(), path.split_once('?')) {
        return super::upgrades::pass_on(order).await;
    }
    let Some((method, _)) = ALLOWED.into_iter().find(|allowed| *allowed == (method.as_str(), route)) else {
        return refuse(
            StatusCode::FORBIDDEN,
            format!("the proxy's program does not pass {method} {route} on to Envoy"),
        );
    };
    match admin.relay(method, path).await {
        Ok((_, body)) if body.len() > *limit => refuse(
            StatusCode::PAYLOAD_TOO_LARGE,
            format!("Envoy's answer has {} bytes, more than {limit}", body.len()),
        ),
        Ok(answer) => answer,
        Err(error) => refuse(StatusCode::BAD_GATEWAY, ErrorChain(&error).to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::AdminAddress;

    #[tokio::test]
    async fn admin_requests_that_change_traffic_are_forbidden() {
        let admin = EnvoyAdminClient::new(AdminAddress::Unix("/nonexistent/a.sock".into()));
        let status = async |method: &str, path: &str| {
            let question = AdminQuery {
                id: "1".to_owned(),
                method: method.to_owned(),
                path: path.to_owned(),
                limit: 10,
            };
            ask(&admin, &question).await.0
        };
        for (method, path) in [
            ("POST", "/quitquitquit"),
            ("POST", "/healthcheck/fail"),
            ("GET", "/logging/../quitquitquit"),
            ("POST", "/stats"),
            ("GET", "/heap_dump?/stats"),
        ] {
            assert_eq!(status(method, path).await, StatusCode::FORBIDDEN, "{method} {path}");
        }
        // These requests are allowed, and fail only because no Envoy runs.
        for (method, path) in [("GET", "/stats?usedonly"), ("POST", "/logging?level=debug")] {
            assert_eq!(status(method, path).await, StatusCode::BAD_GATEWAY, "{method} {path}");
        }
    }
}
