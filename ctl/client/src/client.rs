//! The client for a control plane's REST API.
//!
//! Input: a [`SavedContext`]. Output: responses as JSON, or an [`Error`] with the control plane's message.
//!
//! - Each request goes to the first node that responds. A write carries an id, so a retry does not apply it twice.
//! - The token is only sent over TLS, to a server whose certificate the context's CA has signed.
use std::sync::Arc;
use std::time::Duration;

use hyper::{Method, StatusCode, Uri, body::Bytes, http::response::Parts};
use rustls::ClientConfig;
use serde_json::Value;
use tokio::runtime::{Builder, Runtime};
use ursa_client::{AdminChangeRequest, BufferedRequest, CONNECT_TIMEOUT, RESPONSE_TIMEOUT, RestConnection, server_name};
use ursa_runtime::error::ErrorChain;
use ursa_runtime::tls;

use crate::contexts::SavedContext;
use crate::error::{Error, FailureExitCode, Result};
use crate::forward::PortForwardTarget;

mod follow;
mod refusal;

/// The `User-Agent` header.
const AGENT: &str = concat!("ursactl/", env!("CARGO_PKG_VERSION"));
/// Connect timeout if the context has several nodes. It is short, because the client can try another node.
const CONNECT_TO_ONE_OF_SEVERAL: Duration = Duration::from_secs(3);
/// Timeout for checking whether a node responds.
const PROBE: Duration = Duration::from_secs(5);
/// Maximum number of attempts for a request whose connection breaks or whose outcome is unknown.
const ATTEMPTS: usize = 4;
/// Maximum page size of the API.
pub const MAX_PAGE_SIZE: usize = 1000;
/// Maximum number of items that are read from a list.
const MAX_ITEMS: usize = 1_000_000;

/// A successful response.
#[derive(Clone, Debug, Default)]
pub struct ApiResponse {
    pub status: u16,
    pub body: Value,
    /// The body if it is not JSON, such as a token.
    pub text: String,
    /// The revision of the returned state, or of the change that the request made.
    pub revision: u64,
    /// The ID of the store's history, the sequence of revisions that `revision` belongs to. Revisions with different history IDs cannot be
    /// compared.
    pub history: String,
    /// The resource's `ETag`, for a conditional write.
    pub tag: String,
}

/// A blocking client for one control plane. It fails over between the nodes.
pub struct BlockingClient {
    runtime: Runtime,
    addresses: Vec<String>,
    forward: Option<PortForwardTarget>,
    tls: Arc<ClientConfig>,
    token: String,
    /// The connection, kept for the next request.
    open: Option<RestConnection>,
    /// Timeout for one response.
    patience: Duration,
    attempts: usize,
    stale: StaleReads,
    /// Whether a node has answered the last request with 503.
    was_unavailable: bool,
}

/// Whether a client reads a node's own copy of the store, which may be out of date.
#[derive(Clone, Copy)]
enum StaleReads {
    Never,
    /// Only if no node can confirm its copy. The function then warns the user.
    Allowed(fn(&str)),
    /// From now on, because no node could confirm its copy.
    InUse,
}

type Attempt<T> = std::result::Result<T, AttemptError>;

/// Why one attempt of a request failed.
enum AttemptError {
    /// The next attempt, or another node, may succeed.
    Retry(Error),
    /// The control plane responded that it is temporarily unavailable. A retry may succeed.
    Unavailable(Error),
    /// A retry would fail in the same way on every node.
    Fatal(Error),
}

impl From<ursa_client::Error> for AttemptError {
    fn from(error: ursa_client::Error) -> Self {
        use ursa_client::Error::{Certificate, Malformed, Port, Unreachable};
        let message = error.to_string();
        match error {
            Unreachable(_) => Self::Retry(Error::new(FailureExitCode::Unreachable, message)),
            Port(_) | Certificate(_) | Malformed(_) => Self::Fatal(Error::usage(message)),
        }
    }
}

impl BlockingClient {
    pub fn new(context: &SavedContext) -> Result<Self> {
        Ok(Self {
            runtime: runtime()?,
            addresses: context.addresses.clone(),
            forward: context.forward.clone(),
            tls: tls_config(context)?,
            token: context.token.clone(),
            open: None,
            patience: RESPONSE_TIMEOUT,
            attempts: ATTEMPTS.max(context.addresses.len()),
            stale: StaleReads::Never,
            was_unavailable: false,
        })
    }

    /// Creates a second client for the same control plane, for use on another thread.
    pub fn another(&self) -> Result<Self> {
        Ok(Self {
            runtime: runtime()?,
            addresses: self.addresses.clone(),
            forward: self.forward.clone(),
            tls: self.tls.clone(),
            token: self.token.clone(),
            open: None,
            patience: self.patience,
            attempts: self.attempts,
            stale: self.stale,
            was_unavailable: false,
        })
    }

    /// Sets the response timeout to `patience` and turns retries off.
    pub fn without_retries(mut self, patience: Duration) -> Self {
        self.patience = patience;
        self.attempts = 1;
        self
    }

    /// Lets reads fall back to a node's own copy of the store if the control plane has no leader. The client then calls `warn` once. Do not
    /// use it in a command that derives a write from what it reads.
    pub fn with_stale_reads(mut self, warn: fn(&str)) -> Self {
        self.stale = StaleReads::Allowed(warn);
        self
    }

    /// Probes one node. Returns the error if it does not respond.
    pub fn probe(&self, address: &str) -> Option<Error> {
        let asked = self.another().and_then(|client| {
            let mut alone = client.without_retries(PROBE);
            alone.addresses = vec![address.to_owned()];
            alone.get("/")
        });
        // "Access denied" is a response, so it shows that the node is reachable.
        asked.err().filter(|error| error.exit() != FailureExitCode::Denied)
    }

    /// The address of the node that gets the next request.
    pub fn address(&self) -> &str {
        self.addresses.first().map_or("", String::as_str)
    }

    pub fn get(&mut self, path: &str) -> Result<Value> {
        self.call(Method::GET, path, None).map(|answer| answer.body)
    }

    /// Like [`BlockingClient::get`], but deserializes the response into `T`. Fails if the response does not match that type.
    pub fn read_as<T: serde::de::DeserializeOwned>(&mut self, path: &str) -> Result<T> {
        typed(&self.get(path)?)
    }

    /// Like [`BlockingClient::get`], but returns `None` for 404.
    pub fn find(&mut self, path: &str) -> Result<Option<Value>> {
        match self.get(path) {
            Ok(value) => Ok(Some(value)),
            Err(error) if error.exit() == FailureExitCode::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Fetches a list page by page, and returns at most `limit` items. A response that is no list is an error, not an empty list.
    pub fn list(&mut self, path: &str, limit: usize) -> Result<Vec<Value>> {
        let limit = limit.min(MAX_ITEMS);
        let joint = if path.contains('?') { '&' } else { '?' };
        let mut next = Some(format!("{path}{joint}size={}", limit.clamp(1, MAX_PAGE_SIZE)));
        let mut items = Vec::new();
        while let Some(path) = next.filter(|_| items.len() < limit) {
            let mut page = self.get(&path)?;
            let malformed = || {
                Error::failed(format!(
                    "the response to {path} is not a list: is {} a control plane?",
                    self.address()
                ))
            };
            let link = page["next"].as_str().filter(|link| !link.is_empty());
            next = link.map(|link| path_of(link).ok_or_else(malformed)).transpose()?;
            match page.get_mut("items").map(Value::take) {
                Some(Value::Array(more)) if !more.is_empty() => items.extend(more),
                // Go writes an empty list as `null`.
                Some(Value::Array(_) | Value::Null) => break,
                _ => return Err(malformed()),
            }
        }
        items.truncate(limit);
        Ok(items)
    }

    /// Sends one request, with retries. A write is applied only once.
    pub fn call(&mut self, method: Method, path: &str, body: Option<&Value>) -> Result<ApiResponse> {
        let answer = self.send(&method, path, body, "");
        let (Err(error), StaleReads::Allowed(warn), &Method::GET) = (&answer, self.stale, &method) else {
            return answer;
        };
        if error.exit() != FailureExitCode::Unreachable || !self.was_unavailable {
            return answer;
        }
        self.stale = StaleReads::InUse;
        let stale = self.send(&method, path, body, "");
        if stale.as_ref().is_err_and(|error| error.exit() == FailureExitCode::Unreachable) {
            self.stale = StaleReads::Allowed(warn);
            return answer;
        }
        let node = self.address();
        warn(&format!(
            "{error}. This is the own copy of {node}, which may be out of date; `ursactl check` says what to do"
        ));
        stale
    }

    /// Sends the request for `change`, and returns the response body.
    pub fn change(&mut self, change: &AdminChangeRequest) -> Result<Value> {
        let (method, path, body) = change.request();
        self.call(method, &path, body.as_ref()).map(|answer| answer.body)
    }

    /// Replaces a resource if its `ETag` still equals `tag`.
    pub fn replace(&mut self, path: &str, body: &Value, tag: &str) -> Result<ApiResponse> {
        self.send(&Method::PUT, path, Some(body), tag)
    }

    fn send(&mut self, method: &Method, path: &str, body: Option<&Value>, tag: &str) -> Result<ApiResponse> {
        let id = format!("{:032x}", rand::random::<u128>().max(1));
        let mut attempt = 1;
        let mut told = None;
        self.was_unavailable = false;
        loop {
            let asked = self.once(method, path, body, &id, tag);
            let error = match asked {
                Ok(answer) => return Ok(answer),
                Err(AttemptError::Fatal(error)) => return Err(error),
                Err(AttemptError::Retry(error)) => error,
                Err(AttemptError::Unavailable(error)) => told.insert(error).clone(),
            };
            self.open = None;
            if attempt >= self.attempts {
                // If any node responded with an error, return that error. It is more useful than a connection error from another node.
                return Err(told.unwrap_or(error));
            }
            attempt += 1;
            self.addresses.rotate_left(1);
        }
    }

    fn once(&mut self, method: &Method, path: &str, body: Option<&Value>, id: &str, tag: &str) -> Attempt<ApiResponse> {
        let id = if *method == Method::GET { "" } else { id };
        let request = self.request(method, path, body, &[("ursa-request-id", id), ("if-match", tag)])?;
        let mut open = match self.open.take() {
            Some(open) if !open.is_closed() => open,
            _ => self.connect()?,
        };
        let (head, body) = self.runtime.block_on(open.exchange(request, self.patience))?;
        self.was_unavailable |= head.status == StatusCode::SERVICE_UNAVAILABLE;
        let answer = self.read(&head, &body)?;
        self.open = Some(open);
        Ok(answer)
    }

    /// Builds a request. `more` holds extra headers; empty ones are omitted.
    fn request(&self, method: &Method, path: &str, body: Option<&Value>, more: &[(&'static str, &str)]) -> Attempt<BufferedRequest> {
        let mut request = ursa_client::request(self.address(), &self.token, method, path, body)?;
        let stale = if matches!(self.stale, StaleReads::InUse) { "true" } else { "" };
        for (name, value) in [("user-agent", AGENT), ("ursa-stale", stale)].iter().chain(more) {
            if let (false, Ok(value)) = (value.is_empty(), value.parse()) {
                request.headers_mut().insert(*name, value);
            }
        }
        Ok(request)
    }

    /// Converts a response into an [`ApiResponse`] or an error.
    fn read(&self, head: &Parts, body: &Bytes) -> Attempt<ApiResponse> {
        let value: Option<Value> = serde_json::from_slice(body).ok();
        if !head.status.is_success() {
            let error = refusal::explain(head.status, value.as_ref(), self.address(), &self.token);
            // After a 503 the write was not applied, and after a 504 its outcome is unknown. The request id makes a retry safe in
            // both cases. A 503 is retried only if there is another node, which may have a leader.
            return Err(match head.status {
                StatusCode::GATEWAY_TIMEOUT => AttemptError::Unavailable(error),
                StatusCode::SERVICE_UNAVAILABLE if self.addresses.len() > 1 => AttemptError::Unavailable(error),
                _ => AttemptError::Fatal(error),
            });
        }
        let text = |name: &str| head.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
        Ok(ApiResponse {
            status: head.status.as_u16(),
            text: if value.is_none() {
                String::from_utf8_lossy(body).into_owned()
            } else {
                String::new()
            },
            body: value.unwrap_or_default(),
            revision: text("ursa-revision").parse().unwrap_or(0),
            history: text("ursa-history").to_owned(),
            tag: text("etag").to_owned(),
        })
    }

    fn connect(&self) -> Attempt<RestConnection> {
        let limit = if self.addresses.len() > 1 {
            CONNECT_TO_ONE_OF_SEVERAL
        } else {
            CONNECT_TIMEOUT
        };
        let local = self
            .forward
            .as_ref()
            .map(PortForwardTarget::local_address)
            .transpose()
            .map_err(AttemptError::Retry)?;
        let opening = RestConnection::open(
            local.as_deref().unwrap_or(self.address()),
            self.tls.clone(),
            limit.min(self.patience),
        );
        match (self.runtime.block_on(opening), &self.forward) {
            // kubectl accepts a connection before it finds that its Pod is gone.
            (Err(error), Some(forward)) if !matches!(error, ursa_client::Error::Certificate(_)) => {
                forward.reset();
                Err(AttemptError::Retry(Error::new(
                    FailureExitCode::Unreachable,
                    format!("through kubectl's context {}: {error}", forward.context),
                )))
            }
            (opened, _) => Ok(opened?),
        }
    }
}

/// Deserializes a response of the control plane. A field that is `null` counts as absent, because Go writes empty lists and maps so.
pub fn typed<T: serde::de::DeserializeOwned>(answer: &Value) -> Result<T> {
    let unknown = |error| format!("cannot parse the control plane's response ({error}): use the ursactl of the same version");
    let read = T::deserialize(answer).or_else(|_| T::deserialize(&without_nulls(answer)));
    read.map_err(|error| Error::failed(unknown(error)))
}

fn without_nulls(value: &Value) -> Value {
    let present = |(name, field): (&String, &Value)| (!field.is_null()).then(|| (name.clone(), without_nulls(field)));
    match value {
        Value::Object(fields) => fields.iter().filter_map(present).collect(),
        Value::Array(items) => items.iter().map(without_nulls).collect(),
        other => other.clone(),
    }
}

pub fn runtime() -> Result<Runtime> {
    let runtime = Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| Error::failed(format!("cannot start: {error}")))
}

/// Returns the path and query of a link in a response.
fn path_of(link: &str) -> Option<String> {
    let uri: Uri = link.parse().ok()?;
    uri.path_and_query().map(|path| path.as_str().to_owned())
}

/// Builds a TLS configuration that trusts the context's CA, or this machine's CAs if the context has none. With the context's CA, the
/// server's certificate may be issued for any node of the context. This is needed because a zone's standby nodes forward connections to the
/// active node.
pub fn tls_config(context: &SavedContext) -> Result<Arc<ClientConfig>> {
    if !context.ca.is_empty() {
        let names = context.addresses.iter().filter_map(|address| server_name(address).ok());
        let config = tls::server_verifier_of(context.ca.as_bytes(), names.collect());
        let config = config.and_then(|verifier| tls::client_config_by(verifier, &["http/1.1"]));
        return config.map_err(|error| Error::usage(format!("the {}", ErrorChain(&error))));
    }
    let mut config = tls::public_client_config(None).map_err(|error| Error::failed(ErrorChain(&error).to_string()))?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}
