//! Typed responses, and the media types that a request accepts.
use std::marker::PhantomData;

use axum::response::{IntoResponse, Response};
use http::{HeaderMap, StatusCode, header};
use serde::Serialize;
use tracing::error;

use super::error::Error;

pub(crate) const EVENT_STREAM: &str = "text/event-stream";
/// The media type for a watched list as JSON lines, the alternative to server-sent events.
pub(crate) const LINES: &str = "application/x-ndjson";

/// The result of a handler. The OpenAPI document takes the schema of the response from `T`.
pub type HandlerResult<T> = Result<JsonReply<T>, Error>;

/// The result of a handler whose response has no single type. Its route declares `media` or `response`.
pub type RawHandlerResult = Result<Response, Error>;

/// A response whose JSON body is a `T`. If `T` borrows, write `'static` in the handler's signature: the body is serialized already.
pub struct JsonReply<T>(pub(crate) Response, PhantomData<fn(T)>);

impl<T> IntoResponse for JsonReply<T> {
    fn into_response(self) -> Response {
        self.0
    }
}

/// Responds with status 200.
pub fn ok<T: Serialize>(body: &T) -> HandlerResult<T> {
    reply(StatusCode::OK, body)
}

/// Responds with a status that the route declares.
pub fn reply<T: Serialize>(status: StatusCode, body: &T) -> HandlerResult<T> {
    forward(json(status, body))
}

/// Passes on a response that was built elsewhere. The compiler cannot check that its body is a `T`.
pub(crate) fn forward<T>(response: Response) -> HandlerResult<T> {
    Ok(JsonReply(response, PhantomData))
}

/// Builds a JSON response.
pub(crate) fn json(status: StatusCode, body: &impl Serialize) -> Response {
    match serde_json::to_vec(body) {
        Ok(bytes) => (status, [(header::CONTENT_TYPE, "application/json")], bytes).into_response(),
        Err(error) => {
            error!(%error, "cannot serialize a response as JSON");
            Error::internal("Internal error").into_response()
        }
    }
}

/// Whether the Accept header names this media type explicitly. Wildcards do not count.
pub(crate) fn accepts(headers: &HeaderMap, media_type: &str) -> bool {
    let ranges = headers.get_all(header::ACCEPT).iter().filter_map(|value| value.to_str().ok());
    let mut ranges = ranges.flat_map(|value| value.split(','));
    ranges.any(|range| range.split(';').next().unwrap_or_default().trim().eq_ignore_ascii_case(media_type))
}
