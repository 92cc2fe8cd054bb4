//! `POST /questions` and `POST /answers/ID` pass admin requests ("questions") to a proxy's Envoy through its sidecar. Both are Ursa
//! extensions; Kuma's control plane answers 404. A sidecar long-polls for a question with its dataplane token, and posts Envoy's response
//! as the answer. Invariant: a question goes only to the sidecar process whose Envoy is connected here, and only that process can answer
//! it.
//!
//! ```text
//! POST /questions {"mesh": "default", "name": "web-1", "dataplaneToken": "ey..", "instance": "5d.."}
//! 200 {"id": "9f..", "method": "GET", "path": "/stats?usedonly", "limit": 33554432}
//! POST /answers/9f..?status=200    Envoy's answer, as it is
//! ```
//! The answer is 304 if no question came within [`HOLD`], a newer poll of the same proxy arrived,
//! or the control plane is stopping. It is 401 if the token is not valid for the proxy.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use axum::{
    Extension, Json, Router,
    body::{Body, Bytes},
    extract::{DefaultBodyLimit, Path, Query, State},
    http::StatusCode,
    response::{IntoResponse, Response},
    routing::post,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;
use tokio::sync::oneshot;
use ursa_model::{Kind, ResourceKey};
use ursa_questions::question::{DiagnosticQueryError, EnvoyRequest, MAX_REPLY_BYTES, PROXY_TIMEOUT};
use ursa_runtime::{lease::within, serve::ShutdownSignal};
use ursa_zone_world::proxy::ProxyId;

use super::{
    auth,
    long_poll::{self, HOLD},
    registrar::DataplaneRegistrar,
};
use crate::connections::ProxyRegistry;

/// Maximum size of a `POST /questions` request, in bytes. It contains only a mesh name, a proxy name, an instance ID and a token.
const MAX_BODY: usize = 64 * 1024;

/// The status and body from Envoy, or from its sidecar on Envoy's behalf.
type EnvoyReply = (StatusCode, Bytes);

/// Passes Envoy admin requests (questions) to the sidecars that poll for them, and passes the
/// answers back to the callers. Clones share the state.
#[derive(Clone, Default)]
pub struct AdminRequestBroker(Arc<Mutex<Waiting>>);

#[derive(Default)]
struct Waiting {
    /// The newest waiting long poll of each proxy.
    proxies: BTreeMap<ProxyId, oneshot::Sender<PendingRequest>>,
    questions: BTreeMap<ProxyId, VecDeque<PendingRequest>>,
    /// The callers that wait for the response to an Envoy admin request, by request ID.
    askers: BTreeMap<u128, oneshot::Sender<EnvoyReply>>,
}

/// An admin request that has not reached the proxy yet.
#[derive(Clone, Debug)]
struct PendingRequest {
    id: u128,
    request: EnvoyRequest,
}

/// A guard that removes a pending Envoy admin request when its caller stops waiting.
struct RequestGuard<'a> {
    desk: &'a AdminRequestBroker,
    proxy: &'a ProxyId,
    id: u128,
}

impl Drop for RequestGuard<'_> {
    fn drop(&mut self) {
        let mut waiting = self.desk.0.lock();
        waiting.askers.remove(&self.id);
        if let Some(questions) = waiting.questions.get_mut(self.proxy) {
            questions.retain(|asked| asked.id != self.id);
            if questions.is_empty() {
                waiting.questions.remove(self.proxy);
            }
        }
    }
}

/// A sidecar's long poll that waits for an Envoy admin request to run.
struct Turn<'a> {
    desk: &'a AdminRequestBroker,
    proxy: &'a ProxyId,
    question: oneshot::Receiver<PendingRequest>,
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.question.close();
        let mut waiting = self.desk.0.lock();
        // Remove the proxy's sender only if its channel is closed. An open channel belongs to a newer long poll of the same proxy.
        if waiting.proxies.get(self.proxy).is_some_and(oneshot::Sender::is_closed) {
            waiting.proxies.remove(self.proxy);
        }
        if let Ok(asked) = self.question.try_recv()
            && waiting.askers.contains_key(&asked.id)
        {
            waiting.hand_over(self.proxy, asked);
        }
    }
}

impl Waiting {
    /// Passes an Envoy admin request to the proxy's sidecar if a long poll is waiting. Otherwise the request is queued for the sidecar's
    /// next long poll.
    fn hand_over(&mut self, proxy: &ProxyId, asked: PendingRequest) {
        let refused = match self.proxies.remove(proxy) {
            Some(waits) => waits.send(asked).err(),
            None => Some(asked),
        };
        if let Some(asked) = refused {
            self.questions.entry(proxy.clone()).or_default().push_back(asked);
        }
    }
}

impl AdminRequestBroker {
    /// Sends an admin request to a proxy's Envoy through its sidecar.
    ///
    /// # Errors
    /// Fails if the sidecar does not answer in time, or Envoy refuses the request.
    pub async fn ask(&self, proxy: &ProxyId, request: EnvoyRequest) -> Result<Bytes, DiagnosticQueryError> {
        let (answer, said) = oneshot::channel();
        let id = rand::random();
        {
            let mut waiting = self.0.lock();
            waiting.askers.insert(id, answer);
            waiting.hand_over(proxy, PendingRequest { id, request });
        }
        let _open = RequestGuard { desk: self, proxy, id };
        match within(PROXY_TIMEOUT, said).await {
            Ok(Ok((StatusCode::OK, body))) => Ok(body),
            Ok(Ok((status, why))) => Err(DiagnosticQueryError::unanswered(format_args!(
                "the proxy's Envoy did not answer ({status}): {}",
                String::from_utf8_lossy(&why).trim()
            ))),
            Ok(Err(_)) | Err(_) => Err(DiagnosticQueryError::unanswered(format_args!(
                "the proxy's sidecar process did not answer within {PROXY_TIMEOUT:?}: it is overloaded, has just lost its connection, \
                 or is of an earlier version"
            ))),
        }
    }

    /// Waits for the next Envoy admin request for a proxy. Returns `None` if a newer long poll of the same proxy replaces this one.
    async fn next(&self, proxy: &ProxyId) -> Option<PendingRequest> {
        let mut turn = {
            let mut waiting = self.0.lock();
            if let Some(asked) = waiting.questions.get_mut(proxy).and_then(VecDeque::pop_front) {
                return Some(asked);
            }
            let (next, question) = oneshot::channel();
            waiting.proxies.insert(proxy.clone(), next);
            Turn {
                desk: self,
                proxy,
                question,
            }
        };
        (&mut turn.question).await.ok()
    }

    fn asker(&self, id: &str) -> Option<oneshot::Sender<EnvoyReply>> {
        let id = u128::from_str_radix(id, 16).ok()?;
        self.0.lock().askers.remove(&id)
    }
}

/// State of the handlers for `POST /questions` and `POST /answers/ID`.
#[derive(Clone)]
pub struct AdminQueryHandler {
    pub registrar: DataplaneRegistrar,
    pub connections: ProxyRegistry,
    pub desk: AdminRequestBroker,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Request {
    mesh: String,
    name: String,
    #[serde(default)]
    dataplane_token: Option<String>,
    /// Instance ID of the sidecar process. Its Envoy has the same ID in its node metadata.
    instance: String,
}

#[derive(Serialize)]
struct QuestionBody {
    id: String,
    #[serde(flatten)]
    request: EnvoyRequest,
    limit: usize,
}

#[derive(Deserialize)]
struct Outcome {
    status: u16,
}

/// Builds the router for `POST /questions` and `POST /answers/ID`.
pub fn router(questions: AdminQueryHandler) -> Router {
    Router::new()
        .route("/questions", post(question))
        .route("/answers/{id}", post(answer))
        .layer(DefaultBodyLimit::max(MAX_BODY))
        .with_state(questions)
}

async fn question(
    State(questions): State<AdminQueryHandler>,
    Extension(ShutdownSignal(ending)): Extension<ShutdownSignal>,
    body: Bytes,
) -> Response {
    let request: Request = match long_poll::read(&body) {
        Ok(request) => request,
        Err(answer) => return answer,
    };
    let next = tokio::select! {
        // The control plane is shutting down. The client retries, and reaches the control plane that takes over.
        () = ending.cancelled() => return StatusCode::NOT_MODIFIED.into_response(),
        next = within(HOLD, questions.next(&request)) => next,
    };
    match next {
        Ok(Ok(Some(PendingRequest { id, request }))) => Json(QuestionBody {
            id: format!("{id:032x}"),
            request,
            limit: MAX_REPLY_BYTES,
        })
        .into_response(),
        Ok(Err(denied)) => {
            let proxy = ProxyId::new(&request.mesh, &request.name);
            long_poll::refuse(&questions.connections, "questions", &proxy, &denied)
        }
        Ok(Ok(None)) | Err(_) => StatusCode::NOT_MODIFIED.into_response(),
    }
}

/// Receives a sidecar's response to an Envoy admin request. No token is needed, because the request ID is random and only that sidecar
/// knows it.
async fn answer(
    State(questions): State<AdminQueryHandler>,
    Path(id): Path<String>,
    Query(outcome): Query<Outcome>,
    body: Body,
) -> StatusCode {
    let Some(asker) = questions.desk.asker(&id) else {
        return StatusCode::NOT_FOUND;
    };
    let status = StatusCode::from_u16(outcome.status).unwrap_or(StatusCode::BAD_GATEWAY);
    let said = match within(PROXY_TIMEOUT, axum::body::to_bytes(body, MAX_REPLY_BYTES)).await {
        Ok(Ok(body)) => (status, body),
        Ok(Err(_)) | Err(_) => (
            StatusCode::PAYLOAD_TOO_LARGE,
            Bytes::from(format!(
                "the answer did not arrive whole in {PROXY_TIMEOUT:?}, or has more than {MAX_REPLY_BYTES} bytes"
            )),
        ),
    };
    match asker.send(said) {
        Ok(()) => StatusCode::NO_CONTENT,
        Err(_) => StatusCode::NOT_FOUND,
    }
}

impl AdminQueryHandler {
    /// Waits until the proxy is connected, and returns the next Envoy admin request for it.
    async fn next(&self, request: &Request) -> Result<Option<PendingRequest>, auth::ProxyAuthError> {
        let proxy = ProxyId::new(&request.mesh, &request.name);
        let token = request.dataplane_token.as_deref();
        self.registrar.tokens.is_of_mesh(&proxy, token, OffsetDateTime::now_utc())?;
        let mut connected = self.connections.subscribe();
        loop {
            let connection = connected.borrow_and_update().get(&proxy).cloned();
            let connection = connection.filter(|c| c.new.peer.instance.as_deref() == Some(&request.instance));
            let key = ResourceKey::new(Kind::Dataplane, &proxy.mesh, &proxy.name).ok();
            let Some((connection, stored)) = connection.zip(key.and_then(|key| self.registrar.view().get(&key).cloned())) else {
                // This cannot fail, because `connections` owns the channel's sender.
                let _changed = connected.changed().await.is_ok();
                continue;
            };
            self.registrar
                .tokens
                .may_speak_for(&proxy, &stored, token, OffsetDateTime::now_utc())?;
            tokio::select! {
                biased;
                asked = self.desk.next(&proxy) => return Ok(asked),
                () = connection.ended() => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(path: &str) -> EnvoyRequest {
        EnvoyRequest {
            method: "GET".to_owned(),
            path: path.to_owned(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn admin_request_reaches_the_current_or_next_long_poll() {
        let (desk, proxy) = (AdminRequestBroker::default(), ProxyId::new("default", "web-1"));
        let reply = async |asked: Option<PendingRequest>| {
            let PendingRequest { id, request } = asked.unwrap();
            let asker = desk.asker(&format!("{id:032x}")).unwrap();
            asker.send((StatusCode::OK, request.path.into())).unwrap();
        };
        let (first, ()) = tokio::join!(desk.ask(&proxy, request("/1")), async { reply(desk.next(&proxy).await).await });
        assert_eq!(first.unwrap(), "/1");
        // The sidecar's long poll starts before the admin request is sent.
        let ((), second) = tokio::join!(async { reply(desk.next(&proxy).await).await }, desk.ask(&proxy, request("/2")));
        assert_eq!(second.unwrap(), "/2");
        let waiting = desk.0.lock();
        assert!(waiting.proxies.is_empty() && waiting.questions.is_empty() && waiting.askers.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_newest_long_poll_waits_and_abandoned_requests_are_freed() {
        let (desk, proxy) = (AdminRequestBroker::default(), ProxyId::new("default", "web-1"));
        {
            let older = desk.next(&proxy);
            tokio::pin!(older);
            assert!(futures::poll!(&mut older).is_pending());
            let newer = desk.next(&proxy);
            tokio::pin!(newer);
            assert!(futures::poll!(&mut newer).is_pending());
            assert!(older.await.is_none());
            assert!(desk.0.lock().proxies.contains_key(&proxy), "the newer one still waits");
        }
        assert!(desk.0.lock().proxies.is_empty());
        let late = desk.ask(&proxy, request("/1")).await.unwrap_err().to_string();
        assert!(late.contains("did not answer within 5s"), "{late}");
        let waiting = desk.0.lock();
        assert!(waiting.questions.is_empty() && waiting.askers.is_empty());
    }
}
