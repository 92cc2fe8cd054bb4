//! The JSON client for control planes, diagnostics ports and Envoy's admin socket.
//!
//! One deadline per call covers connecting, sending and reading. In kept-alive mode there is at most one connection, which one
//! call uses at a time. A connection that failed is never used again.
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, header};
use http_body_util::Full;
use serde_json::Value;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::{Error, HttpTarget, REQUEST_ID_HEADER, TestHttpConnection, TimedResponse};

/// The default deadline of an HTTP call. Even on a loaded two-core machine, a write request takes milliseconds, so a call that takes 30 s
/// means that something is broken.
const DEADLINE: Duration = Duration::from_secs(30);

/// Whether the client reuses one connection for its HTTP calls, or opens a new connection for each call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionMode {
    /// A connection is opened for every call and closed after it.
    NewConnection,
    /// One connection is reused. It is reopened if the server closed it between two calls.
    KeptAlive,
}

/// An HTTP client for one server. Clones share one kept-alive connection. A copy made by [`TestHttpClient::fork`] has its own connection.
#[derive(Clone, Debug)]
pub struct TestHttpClient {
    target: HttpTarget,
    token: Option<Arc<str>>,
    mode: ConnectionMode,
    deadline: Duration,
    kept: Arc<Mutex<Option<TestHttpConnection>>>,
}

impl TestHttpClient {
    /// Creates a client that has no credentials and reuses its connection between calls.
    #[must_use]
    pub fn new(target: HttpTarget) -> Self {
        Self {
            target,
            token: None,
            mode: ConnectionMode::KeptAlive,
            deadline: DEADLINE,
            kept: Arc::default(),
        }
    }

    /// Sends `Authorization: Bearer <token>` with every call.
    #[must_use]
    pub fn with_token(mut self, token: &str) -> Self {
        self.token = Some(token.trim().into());
        self
    }

    /// Uses the token in this file, without surrounding white space.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn with_token_file(self, path: &Path) -> std::io::Result<Self> {
        Ok(self.with_token(&std::fs::read_to_string(path)?))
    }

    /// Sets whether calls share a connection.
    #[must_use]
    pub fn with_mode(mut self, mode: ConnectionMode) -> Self {
        self.mode = mode;
        self
    }

    /// Sets the total time that a call may take.
    #[must_use]
    pub fn with_deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }

    /// Returns a copy of this client that uses its own connection.
    #[must_use]
    pub fn fork(&self) -> Self {
        Self {
            kept: Arc::default(),
            ..self.clone()
        }
    }

    /// Returns the server that this client calls.
    #[must_use]
    pub fn target(&self) -> &HttpTarget {
        &self.target
    }

    /// Sends a GET request.
    ///
    /// # Errors
    /// See [`TestHttpClient::call`].
    pub async fn get(&self, path: &str) -> Result<TimedResponse, Error> {
        self.call(Method::GET, path, None).await
    }

    /// Sends a GET request, requires a 2xx status, and parses the body as JSON.
    ///
    /// # Errors
    /// Returns the errors of [`TestHttpClient::call`], and also [`Error::Refused`] and [`Error::NotJson`].
    pub async fn get_json(&self, path: &str) -> Result<Value, Error> {
        self.get(path).await?.success()?.json()
    }

    /// Sends a PUT request with a JSON body.
    ///
    /// # Errors
    /// See [`TestHttpClient::call`].
    pub async fn put(&self, path: &str, body: &Value) -> Result<TimedResponse, Error> {
        self.call(Method::PUT, path, Some(body)).await
    }

    /// Sends a POST request with a JSON body.
    ///
    /// # Errors
    /// See [`TestHttpClient::call`].
    pub async fn post(&self, path: &str, body: &Value) -> Result<TimedResponse, Error> {
        self.call(Method::POST, path, Some(body)).await
    }

    /// Sends a DELETE request.
    ///
    /// # Errors
    /// See [`TestHttpClient::call`].
    pub async fn delete(&self, path: &str) -> Result<TimedResponse, Error> {
        self.call(Method::DELETE, path, None).await
    }

    /// Sends one request and returns the response, whatever its status.
    ///
    /// # Errors
    /// Returns any [`Error`] except [`Error::Refused`]. After [`Error::Deadline`] or [`Error::Broken`], the outcome of a write is unknown.
    pub async fn call(&self, method: Method, path: &str, body: Option<&Value>) -> Result<TimedResponse, Error> {
        self.exchange_in_time(self.request(method, path, body)?).await
    }

    /// Sends a PUT with a request id. It takes effect only once, even if it is sent again with the same id to any node.
    ///
    /// # Errors
    /// See [`TestHttpClient::call`].
    pub async fn put_once(&self, path: &str, body: &Value, id: uuid::Uuid) -> Result<TimedResponse, Error> {
        let mut request = self.request(Method::PUT, path, Some(body))?;
        let id = http::HeaderValue::from_str(&id.simple().to_string()).map_err(http::Error::from)?;
        request.headers_mut().insert(REQUEST_ID_HEADER, id);
        self.exchange_in_time(request).await
    }

    async fn exchange_in_time(&self, request: Request<Full<Bytes>>) -> Result<TimedResponse, Error> {
        match tokio::time::timeout(self.deadline, self.exchange(request)).await {
            Ok(answer) => answer,
            Err(_elapsed) => Err(Error::Deadline(self.deadline)),
        }
    }

    async fn exchange(&self, request: Request<Full<Bytes>>) -> Result<TimedResponse, Error> {
        let asked = Instant::now();
        if self.mode == ConnectionMode::NewConnection {
            return TestHttpConnection::open(&self.target).await?.send(asked, request).await;
        }
        let mut kept = self.kept.lock().await;
        // Take the connection out while it is in use, so that a cancelled or failed call does not leave a half-read connection
        // for the next one.
        let mut conn = match kept.take().and_then(|mut conn| conn.is_open().then_some(conn)) {
            Some(conn) => conn,
            None => TestHttpConnection::open(&self.target).await?,
        };
        let answer = conn.send(asked, request).await?;
        *kept = Some(conn);
        Ok(answer)
    }

    fn request(&self, method: Method, path: &str, body: Option<&Value>) -> Result<Request<Full<Bytes>>, Error> {
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, self.target.authority());
        if let Some(token) = &self.token {
            request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
        }
        let body = match body {
            Some(json) => {
                request = request.header(header::CONTENT_TYPE, "application/json");
                Bytes::from(json.to_string())
            }
            None => Bytes::new(),
        };
        Ok(request.body(Full::new(body))?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::echo;

    #[tokio::test]
    async fn client_reuses_connections_unless_in_new_connection_mode() {
        let workload = echo::EchoWorkload::start(echo::EchoConfig::local("one", "east")).await.unwrap();
        let kept = TestHttpClient::new(HttpTarget::Tcp(workload.address()));
        for _ in 0..3 {
            kept.get("/x").await.unwrap().success().unwrap();
        }
        assert_eq!(workload.connections(), 1);
        let new = kept.fork().with_mode(ConnectionMode::NewConnection);
        for _ in 0..3 {
            new.get("/x").await.unwrap().success().unwrap();
        }
        assert_eq!(workload.connections(), 4);
    }

    #[tokio::test]
    async fn closed_connection_is_noticed_and_a_dead_server_is_an_error() {
        let workload = echo::EchoWorkload::start(echo::EchoConfig::local("one", "east")).await.unwrap();
        let address = workload.address();
        let api = TestHttpClient::new(HttpTarget::Tcp(address));
        api.get("/").await.unwrap();
        drop(workload);
        let error = api.get("/").await.unwrap_err();
        assert!(matches!(error, Error::Connect { .. } | Error::Broken(_)), "{error:?}");
        let again = echo::EchoWorkload::start(echo::EchoConfig {
            listen: address,
            ..echo::EchoConfig::local("two", "west")
        })
        .await
        .unwrap();
        let answer: Value = api.get("/").await.unwrap().json().unwrap();
        assert_eq!(answer["instance"], "two");
        drop(again);
    }

    #[tokio::test]
    async fn unresponsive_server_gives_a_deadline_error() {
        let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let api = TestHttpClient::new(HttpTarget::Tcp(silent.local_addr().unwrap())).with_deadline(Duration::from_millis(50));
        assert!(matches!(api.get("/").await.unwrap_err(), Error::Deadline(_)));
    }
}
