//! Reads and discards the part of a request body that the handler left unread, before the response is sent.
//!
//! Otherwise clients may miss the response. If it arrives before the upload has ended, the HTTP/2 stream is reset afterwards (RFC 9113,
//! 8.1), and curl 7.88 reports the reset instead of the response. On HTTP/1.1, closing a connection with unread bytes can have the same
//! effect.
//!
//! Discarding has a size limit and a time limit. Nothing is discarded while the handler still holds the body, because a gRPC handler keeps
//! reading after its response has begun.
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, Bytes};
use http::{HeaderMap, Version, header};
use http_body_util::BodyExt;
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};
use parking_lot::Mutex;

use crate::lease::within;
use crate::tasks::{TaskExitPolicy, TaskGroup};

/// Maximum number of bytes that are discarded before the response is sent. This is enough for a rejected request of ordinary size.
const BEFORE_ANSWER: usize = 1024 * 1024;
/// Maximum time by which discarding delays the response.
const BEFORE_ANSWER_TIME: Duration = Duration::from_secs(1);
/// Timeout for discarding the rest of the body after the response.
const AFTER_ANSWER_TIME: Duration = Duration::from_secs(10);

/// Holds the unread rest of a request body, if the handler drops the body before its end.
pub(super) struct Leftover(Arc<Mutex<Option<Incoming>>>);

/// The request body that the handler receives. If the handler drops it early, the unread rest is saved so that it can be discarded.
struct Watched {
    /// The body, or `None` once it has ended.
    inner: Option<Incoming>,
    left: Arc<Mutex<Option<Incoming>>>,
}

/// Wraps `body` for the app. Also returns a handle to the part that the app leaves unread.
pub(super) fn watch(body: Incoming) -> (Body, Leftover) {
    let left = Arc::default();
    let watched = Watched {
        inner: (!body.is_end_stream()).then_some(body),
        left: Arc::clone(&left),
    };
    (Body::new(watched), Leftover(left))
}

impl HttpBody for Watched {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let Some(inner) = self.inner.as_mut() else {
            return Poll::Ready(None);
        };
        let frame = ready!(Pin::new(inner).poll_frame(cx));
        if !matches!(frame, Some(Ok(_))) {
            self.inner = None;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.as_ref().is_none_or(HttpBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.as_ref().map_or_else(|| SizeHint::with_exact(0), HttpBody::size_hint)
    }
}

impl Drop for Watched {
    fn drop(&mut self) {
        if let Some(inner) = self.inner.take().filter(|body| !body.is_end_stream()) {
            *self.left.lock() = Some(inner);
        }
    }
}

/// The properties of a request that decide whether the rest of its body may be discarded.
pub(super) struct RequestInfo {
    version: Version,
    /// The client sent an `Expect` header. Such a client waits for `100 Continue` before it sends the body, and sends no body after a final
    /// response.
    waits: bool,
    grpc: bool,
}

impl RequestInfo {
    pub(super) fn of(version: Version, headers: &HeaderMap, grpc: bool) -> Self {
        Self {
            version,
            waits: headers.contains_key(header::EXPECT),
            grpc,
        }
    }
}

impl Leftover {
    /// Reads and discards up to `max` bytes of the unread body. Call it when the response is ready.
    pub(super) async fn discard(self, about: RequestInfo, max: usize, tasks: &TaskGroup) {
        let left = self.0.lock().take();
        let Some(mut body) = left.filter(|_| !about.grpc && !about.waits) else {
            return;
        };
        let now = BEFORE_ANSWER.min(max);
        if matches!(within(BEFORE_ANSWER_TIME, drain(&mut body, now)).await, Ok(true)) || about.version != Version::HTTP_2 {
            // On HTTP/1.1, hyper closes the connection, because no request can follow an unfinished body.
            return;
        }
        tasks.spawn("discard-body", TaskExitPolicy::Contain, move |cancel| async move {
            tokio::select! {
                biased;
                () = cancel.cancelled() => {}
                _ = within(AFTER_ANSWER_TIME, drain(&mut body, max.saturating_sub(now))) => {}
            }
        });
    }
}

/// Reads up to `max` bytes. Returns whether the body ended within them.
async fn drain(body: &mut Incoming, max: usize) -> bool {
    let mut read = 0_usize;
    while read <= max {
        match body.frame().await {
            Some(Ok(frame)) => read = read.saturating_add(frame.data_ref().map_or(0, Bytes::len)),
            Some(Err(_)) | None => return true,
        }
    }
    body.is_end_stream()
}
