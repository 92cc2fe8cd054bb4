//! The listener for the other members.
//!
//! Every request needs a certificate of this cluster that names a node. Handlers find that node as [`AuthenticatedPeer`] in the request's
//! extensions. The listener also serves gRPC services that are not part of the store. Only members can call those services, and their
//! streams end when the member leaves the group. The store's own handlers check the membership themselves, so that they can return the
//! reason for a rejection.
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::{self, Next};
use axum::response::Response;
use http::HeaderValue;
use http_body_util::{BodyExt, StreamBody};
use ursa_runtime::serve::{ConnectionInfo, ListenerLimits};

use super::tls::Identity;
use super::{PeerCallRejection, RaftPeers};

/// Maximum number of concurrent streams per connection, for appends, forwarded proposals and other services.
const MAX_STREAMS: u32 = 4096;
/// Maximum number of concurrent connections. A group has few members, with a few connections each.
const MAX_CONNECTIONS: usize = 1024;
/// How long running requests may take to finish when the listener stops. It is short, because the store has already stopped by then.
const DRAIN: Duration = Duration::from_millis(500);

/// The calling node, from its certificate. It is an extension of each request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuthenticatedPeer {
    pub id: u64,
}

/// Connection and stream limits of the listener for the other members.
pub(crate) fn limits() -> ListenerLimits {
    ListenerLimits {
        max_concurrent_streams: MAX_STREAMS,
        max_connections: MAX_CONNECTIONS,
        keepalive_interval: Duration::from_secs(5),
        keepalive_timeout: Duration::from_secs(5),
        drain_timeout: DRAIN,
        ..ListenerLimits::default()
    }
}

/// Combines the store's routes with the routes of other services. All routes require a node certificate, and the other services also
/// require membership.
pub(crate) fn identified(ours: Router, others: Router, peers: &RaftPeers) -> Router {
    let others = others.layer(middleware::from_fn_with_state(peers.clone(), members_only));
    ours.merge(others)
        .layer(middleware::from_fn_with_state(peers.identity().clone(), identify))
}

async fn members_only(State(peers): State<RaftPeers>, request: Request, next: Next) -> Response {
    // The `identify` middleware runs before this one, and inserts the `AuthenticatedPeer` extension.
    let Some(AuthenticatedPeer { id }) = request.extensions().get::<AuthenticatedPeer>().copied() else {
        return refused(UNAUTHENTICATED, "");
    };
    match peers.shared.roster.check(id) {
        Ok(()) => next.run(request).await.map(|body| while_member(body, peers, id)),
        Err(refusal) => refused(PERMISSION_DENIED, &refusal.to_string()),
    }
}

/// Wraps a response body so that it ends when member `id` leaves the group.
fn while_member(body: Body, peers: RaftPeers, id: u64) -> Body {
    let open = Some((body, Box::pin(left(peers, id))));
    let frames = futures::stream::unfold(open, |open| async {
        let (mut body, mut left) = open?;
        tokio::select! {
            biased;
            refusal = &mut left => Some((Err(axum::Error::new(refusal)), None)),
            frame = body.frame() => frame.map(|frame| (frame, Some((body, left)))),
        }
    });
    Body::new(StreamBody::new(frames))
}

/// Returns when `id` is no longer a member.
async fn left(peers: RaftPeers, id: u64) -> PeerCallRejection {
    let mut others = peers.watch_others();
    loop {
        others.mark_unchanged();
        if let Err(refusal) = peers.shared.roster.check(id) {
            return refusal;
        }
        if others.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

async fn identify(State(identity): State<Arc<Identity>>, mut request: Request, next: Next) -> Response {
    let leaf = request
        .extensions()
        .get::<ConnectionInfo>()
        .and_then(|peer| peer.tls.as_ref()?.certificates.first());
    match leaf.map(|leaf| identity.member(leaf)) {
        Some(Ok(id)) => {
            request.extensions_mut().insert(AuthenticatedPeer { id });
            next.run(request).await
        }
        // The TLS handshake requires a member's certificate. So this happens only if the routes were mounted on another listener by
        // mistake.
        _ => refused(UNAUTHENTICATED, ""),
    }
}

const PERMISSION_DENIED: HeaderValue = HeaderValue::from_static("7");
const UNAUTHENTICATED: HeaderValue = HeaderValue::from_static("16");

/// A gRPC status as a response without a body.
fn refused(code: HeaderValue, message: &str) -> Response {
    let mut answer = Response::new(Body::empty());
    let headers = answer.headers_mut();
    headers.insert(http::header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert("grpc-status", code);
    if let Ok(message) = HeaderValue::from_bytes(message.as_bytes()) {
        headers.insert("grpc-message", message);
    }
    answer
}
