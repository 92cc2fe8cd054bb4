//! Streaming responses, for clients that follow the events, watch a list or tap a service.
//!
//! A [`Source`] supplies the messages. This module does what all streams share:
//!
//! - It produces a message only when the client's queue has room, so a slow client blocks nothing.
//! - It keeps an idle stream alive.
//! - It disconnects a client that does not read, or whose token or role is no longer valid.
//! - It sends a last message that says why the stream ends.
//!
//! Source: <https://html.spec.whatwg.org/multipage/server-sent-events.html>.

use std::{
    borrow::Cow,
    convert::Infallible,
    future::Future,
    sync::{Arc, OnceLock},
    time::Duration,
};

use axum::{
    body::{Body, Bytes},
    response::{IntoResponse, Response},
};
use futures::stream;
use http::{HeaderMap, header};
use time::OffsetDateTime;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use ursa_model::{
    Kind,
    kind::access_role::{AccessVerb, RequestedAction},
};
use ursa_runtime::{CancellationToken, TaskGroup, heartbeat, lease::within, serve::ShutdownSignal, tasks::TaskExitPolicy};
use ursa_state::{ControlPlaneRole, ObservedStateView, ResourceCatalog};

use crate::access::Roles;
use crate::routing::{RequestContext, Shared};

/// Header with the id of the last event that a client has received, as browsers send it.
pub(crate) const LAST_EVENT_ID: &str = "last-event-id";
/// Maximum number of messages that wait for one client.
const QUEUE: usize = 8;
/// A client that does not read a message within this time is disconnected.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);

/// The reason that the stream's last message gives when a client is disconnected for not reading.
pub(crate) const SLOW: &str = "the messages were not read in time";
const STOPPING: &str = "the control plane is stopping: ask another node, or try again";

/// The client's credentials, checked again during the stream.
pub(crate) struct Permission {
    pub(crate) shared: Arc<Shared>,
    pub(crate) role: ControlPlaneRole,
    /// The request's Authorization header, if it had one.
    pub(crate) headers: HeaderMap,
    /// The access that the stream needs, unless every reader has it.
    pub(crate) needs: Option<(AccessVerb, Kind)>,
    /// The mesh in which the stream needs that access. Empty for all meshes.
    pub(crate) mesh: String,
    /// The name for which the stream needs that access. Empty for all names.
    pub(crate) name: String,
}

impl Permission {
    /// Returns the caller's credentials for a streaming response, so that they can be checked again while the stream is open. `kind` is the
    /// resource kind that the stream reads, if any.
    pub(crate) fn of(call: &RequestContext, kind: Option<Kind>) -> Self {
        let token = call.headers.get(header::AUTHORIZATION).cloned();
        Self {
            shared: call.shared.clone(),
            role: call.catalog.role,
            headers: token.into_iter().map(|token| (header::AUTHORIZATION, token)).collect(),
            needs: kind
                .filter(|kind| kind.descriptor().admin_only)
                .map(|kind| (AccessVerb::Read, kind)),
            name: String::new(),
            mesh: call.param("mesh").to_owned(),
        }
    }

    fn check(&self) -> Result<(), WhyEnded> {
        let api = &self.shared.api;
        // If the backend provides no store updates, the signing keys and roles cannot change. So the client's credentials need no new
        // check.
        let Some((views, _)) = api.backend.views() else { return Ok(()) };
        let catalog = ResourceCatalog {
            role: self.role,
            durable: views.borrow().clone(),
            observed: ObservedStateView::default(),
        };
        let who = self.shared.authenticate(&catalog, &self.headers, OffsetDateTime::now_utc());
        let (user, _) = who.map_err(|_| "the token is not valid any more")?;
        let Some((access, kind)) = self.needs else { return Ok(()) };
        let read = RequestedAction::Resource {
            access,
            kind,
            mesh: &self.mesh,
            name: &self.name,
            specs: &[],
        };
        match api.access.is_admin(&user) || Roles::of(&catalog, &user).allow(&read) {
            true => Ok(()),
            false => Err("no role allows this any more".into()),
        }
    }
}

/// Why a stream ends, in words for the client.
pub(crate) type WhyEnded = Cow<'static, str>;

/// Produces the messages of one client's stream.
pub(crate) trait Source: Send + 'static {
    /// The name of the stream's task.
    const NAME: &'static str;
    /// The interval of keep-alive messages. HTTP proxies often close a connection that is idle for a minute.
    const ALIVE: Duration = Duration::from_secs(15);

    /// The next message; `None` if there is nothing new. A returned message reaches the client, unless the connection breaks.
    fn next(&mut self) -> impl Future<Output = Result<Option<Bytes>, WhyEnded>> + Send;

    /// Returns when there may be something new since the last call of [`Source::next`]. Cancel-safe.
    fn changed(&mut self) -> impl Future<Output = Result<(), WhyEnded>> + Send;

    /// A keep-alive message for an idle stream.
    fn alive(&mut self) -> Bytes;

    /// Builds the last message of the stream, which tells the client why the stream ends.
    fn end(&self, reason: &str) -> Bytes;
}

/// Everything that a stream needs in addition to its [`Source`].
pub(crate) struct Follower {
    pub(crate) permission: Permission,
    /// The concurrency permit, held until the stream ends.
    pub(crate) place: OwnedSemaphorePermit,
    pub(crate) tasks: TaskGroup,
    pub(crate) ending: ShutdownSignal,
    pub(crate) content_type: &'static str,
}

impl Follower {
    /// Streams the source's messages until the client disconnects or is too slow, or the control plane stops.
    pub(crate) fn respond<S: Source>(self, mut source: S) -> Response {
        let Self {
            permission,
            place,
            tasks,
            ending,
            content_type,
        } = self;
        let (messages, queue) = mpsc::channel(QUEUE);
        let failed = source.end("the control plane has failed: see its log");
        let end = Arc::new(OnceLock::new());
        let last_message = end.clone();
        tasks.spawn(S::NAME, TaskExitPolicy::Contain, move |cancel| async move {
            let _place = place;
            let reason = tokio::select! {
                biased;
                () = ending.0.cancelled() => STOPPING.into(),
                reason = send(&mut source, &permission, &messages, &cancel) => reason,
            };
            let _ = last_message.set(source.end(&reason));
        });
        // When the queue is closed and empty, send one final message that says why the stream ends.
        let body = stream::unfold(Some((queue, end, failed)), |state| async move {
            let (mut queue, end, failed) = state?;
            if let Some(message) = queue.recv().await {
                return Some((Ok::<Bytes, Infallible>(message), Some((queue, end, failed))));
            }
            Some((Ok(end.get().cloned().unwrap_or(failed)), None))
        });
        let headers = [(header::CONTENT_TYPE, content_type), (header::CACHE_CONTROL, "no-cache")];
        (headers, Body::from_stream(body)).into_response()
    }
}

/// Sends the source's messages until the client disconnects or is too slow, or the control plane shuts down. Returns why the stream ended.
async fn send<S: Source>(source: &mut S, permission: &Permission, messages: &mpsc::Sender<Bytes>, cancel: &CancellationToken) -> WhyEnded {
    const GONE: &str = "the client is gone";
    let mut ticker = heartbeat::every(S::ALIVE, cancel);
    let mut silent = false;
    loop {
        // Reserve a slot in the queue before producing the message. Then every message that is produced is also queued, so the source knows
        // exactly what was sent.
        let room = match within(SEND_TIMEOUT, messages.reserve()).await {
            Ok(Ok(room)) => room,
            Ok(Err(_)) => return GONE.into(),
            Err(_) => return SLOW.into(),
        };
        let message = if std::mem::take(&mut silent) {
            permission.check().map(|()| Some(source.alive()))
        } else {
            source.next().await
        };
        match message {
            Ok(Some(message)) => {
                room.send(message);
                continue;
            }
            Ok(None) => drop(room),
            Err(reason) => return reason,
        }
        tokio::select! {
            biased;
            () = messages.closed() => return GONE.into(),
            ticked = ticker.tick() => match ticked {
                true => silent = true,
                false => return STOPPING.into(),
            },
            changed = source.changed() => if let Err(reason) = changed {
                return reason;
            },
        }
    }
}
