//! An HTTP/1.1 client without hidden behaviour: one request gives one answer, without retries and without a connection pool.
//!
//! The result is an [`TimedResponse`], with the times of request and answer, or a typed [`Error`]. A request is written at most once; callers
//! repeat it themselves if they want to. Load is generated in [`crate::traffic`]. Source: RFC 9112.
pub mod api;
pub mod conn;
pub mod tls;

use std::time::Duration;

pub use api::{ConnectionMode, TestHttpClient};
use bytes::Bytes;
pub use conn::{HttpTarget, TestHttpConnection};
use http::{HeaderMap, StatusCode};
use serde::de::DeserializeOwned;
pub use tls::TlsTrustRoots;
use tokio::time::Instant;

/// Header in which every answer of a control plane carries its store's revision, in decimal.
pub const REVISION_HEADER: &str = "ursa-revision";

/// Header with a request id of 32 hexadecimal digits, which makes a write safe to send again.
pub const REQUEST_ID_HEADER: &str = "ursa-request-id";

/// Maximum size of a response body. It is large because a complete Envoy config dump takes several megabytes.
const BODY_LIMIT: usize = 64 * 1024 * 1024;

/// An HTTP response, with the times at which the call began and ended.
#[derive(Clone, Debug)]
pub struct TimedResponse {
    /// HTTP status.
    pub status: StatusCode,
    /// Response headers.
    pub headers: HeaderMap,
    /// The whole body.
    pub body: Bytes,
    /// When the HTTP call began. If the call opened a new connection, this is the time before connecting.
    pub asked: Instant,
    /// When the last byte of the body arrived.
    pub received: Instant,
}

impl TimedResponse {
    /// Time from the start of the HTTP call until the last byte of the response arrived.
    #[must_use]
    pub fn took(&self) -> Duration {
        self.received.duration_since(self.asked)
    }

    /// The body as text. Invalid UTF-8 becomes the replacement character.
    #[must_use]
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// The body as JSON.
    ///
    /// # Errors
    /// [`Error::NotJson`] with the start of the body.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, Error> {
        serde_json::from_slice(&self.body).map_err(|source| Error::NotJson {
            start: head(&self.text()),
            source,
        })
    }

    /// The revision of the control plane's store, read from the `ursa-revision` response header. `None` if the header is missing or not a
    /// number.
    #[must_use]
    pub fn revision(&self) -> Option<u64> {
        self.headers.get(REVISION_HEADER)?.to_str().ok()?.trim().parse().ok()
    }

    /// Returns the answer if its status is 2xx.
    ///
    /// # Errors
    /// [`Error::Refused`] with the status and the start of the body.
    pub fn success(self) -> Result<Self, Error> {
        if self.status.is_success() {
            Ok(self)
        } else {
            Err(Error::Refused {
                status: self.status,
                start: head(&self.text()),
            })
        }
    }
}

/// The reason why an HTTP request got no response, or an unexpected response. There is one variant for each step at which a request can
/// fail.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// No connection: nothing listens, or the address is unreachable.
    #[error("cannot connect to {target}")]
    Connect { target: String, source: std::io::Error },
    /// The TLS handshake failed.
    #[error("TLS handshake with {target} failed")]
    Tls { target: String, source: std::io::Error },
    /// The connection broke before the answer was complete.
    #[error("connection broke before the answer was complete")]
    Broken(#[source] hyper::Error),
    /// The response body exceeds this client's size limit, or ended before it was complete.
    #[error("cannot read the body: {0}")]
    Body(String),
    /// The complete response did not arrive before the deadline.
    #[error("no answer within {0:?}")]
    Deadline(Duration),
    /// The request has an invalid path or header. This is a mistake in the test.
    #[error("bad request")]
    Request(#[from] http::Error),
    /// The body is not the JSON that was expected.
    #[error("not the expected JSON, it starts {start:?}")]
    NotJson { start: String, source: serde_json::Error },
    /// The response has a status other than 2xx. `start` is the beginning of its body.
    #[error("answered {status}: {start}")]
    Refused { status: StatusCode, start: String },
    /// The CA file cannot be used.
    #[error("cannot use the CA file {path}: {problem}")]
    CaFile { path: String, problem: String },
}

impl Error {
    /// A short name for counting failures by kind.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Connect { .. } => "connect",
            Self::Tls { .. } => "tls",
            Self::Broken(_) => "broken",
            Self::Body(_) => "body",
            Self::Deadline(_) => "deadline",
            Self::Request(_) => "request",
            Self::NotJson { .. } => "not-json",
            Self::Refused { .. } => "refused",
            Self::CaFile { .. } => "ca-file",
        }
    }
}

/// Shortens `text` to its first 300 characters, for use in error messages.
pub fn head(text: &str) -> String {
    match text.char_indices().nth(300) {
        Some((cut, _)) => format!("{}...", &text[..cut]),
        None => text.to_owned(),
    }
}
