//! Traffic between workloads, as a client sees it: latency histograms, a series per second, and every failure.
//!
//! Nothing is retried. A request fails unless the expected answer arrives within [`RequestTemplate::within`]. Requests are sent
//! on schedule, without waiting for earlier answers (an open loop). So a stall of the system shows in the statistics instead of
//! reducing the load. The HTTP connection is in [`crate::client`].
pub mod follow;
pub mod load;
pub mod pairs;
pub mod probe;
pub mod registers;
pub mod sightings;
pub mod switch;
pub mod views;
pub mod waits;

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Method, Request, header};
use http_body_util::Full;
use tokio::time::Instant;

use crate::client::{ConnectionMode, Error, HttpTarget, TestHttpConnection, TimedResponse};

/// Default time limit for a response, counted from the time at which its request was scheduled. A later response counts as a failure.
pub const LIMIT: Duration = Duration::from_secs(1);

/// A request that is sent repeatedly.
#[derive(Clone, Debug)]
pub struct RequestTemplate {
    /// The server.
    pub target: HttpTarget,
    /// Path and query.
    pub path: String,
    /// Headers in addition to `host`.
    pub headers: Vec<(HeaderName, HeaderValue)>,
    /// Time limit for the answer, counted from when the request was due. A later answer is a failure.
    pub within: Duration,
}

impl RequestTemplate {
    /// A GET of `/` without further headers.
    #[must_use]
    pub fn get(target: HttpTarget) -> Self {
        Self {
            target,
            path: "/".into(),
            headers: Vec::new(),
            within: LIMIT,
        }
    }

    /// Builds a GET request for `/` with a generous time limit, so that unit tests do not fail on a busy machine.
    #[cfg(test)]
    fn patient(target: HttpTarget) -> Self {
        Self {
            within: ursa_test_kit::patience::deadline(),
            ..Self::get(target)
        }
    }

    /// Adds a header.
    #[must_use]
    pub fn with(mut self, name: &'static str, value: &'static str) -> Self {
        self.headers.push((HeaderName::from_static(name), HeaderValue::from_static(value)));
        self
    }

    fn request(&self) -> Result<Request<Full<Bytes>>, Error> {
        let mut request = Request::builder()
            .method(Method::GET)
            .uri(&self.path)
            .header(header::HOST, self.target.authority());
        for (name, value) in &self.headers {
            request = request.header(name, value);
        }
        Ok(request.body(Full::new(Bytes::new()))?)
    }
}

/// The pool of HTTP connections that one load generator uses.
#[derive(Debug, Default)]
struct Pool {
    idle: Vec<TestHttpConnection>,
    opened: u64,
}

impl Pool {
    /// Takes an idle connection that is still open. In new-connection mode the pool is always empty.
    fn take(&mut self) -> Option<TestHttpConnection> {
        let open = std::iter::from_fn(|| self.idle.pop()).find_map(|mut conn| conn.is_open().then_some(conn));
        self.opened += u64::from(open.is_none());
        open
    }

    fn put(&mut self, mode: ConnectionMode, conn: Option<TestHttpConnection>) {
        self.idle.extend(conn.filter(|_| mode == ConnectionMode::KeptAlive));
    }
}

/// Sends one request, on `conn` or on a new connection. Also returns the connection if it can be reused. The answer must be
/// complete within [`RequestTemplate::within`] of `due`.
async fn fire(
    template: &RequestTemplate,
    conn: Option<TestHttpConnection>,
    due: Instant,
) -> (Result<TimedResponse, Error>, Option<TestHttpConnection>) {
    let exchange = async {
        let request = template.request()?;
        let asked = Instant::now();
        let mut conn = match conn {
            Some(conn) => conn,
            None => TestHttpConnection::open(&template.target).await?,
        };
        let answer = conn.send(asked, request).await?;
        Ok((answer, conn))
    };
    match tokio::time::timeout_at(due + template.within, exchange).await {
        Ok(Ok((answer, conn))) => (Ok(answer), Some(conn)),
        Ok(Err(error)) => (Err(error), None),
        Err(_elapsed) => (Err(Error::Deadline(template.within)), None),
    }
}

/// The error with its causes, on one line.
fn in_words(error: &Error) -> String {
    let mut text = error.to_string();
    let mut source = std::error::Error::source(error);
    while let Some(cause) = source {
        text = format!("{text}: {cause}");
        source = cause.source();
    }
    text
}
