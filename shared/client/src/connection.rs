//! One connection to a REST API: HTTP/1.1 over TLS, one request at a time.
//!
//! Every wait has a timeout, and responses have a maximum size. The connection makes progress only while a caller awaits one of its methods, so it
//! needs no task.
use std::error::Error as StdError;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1;
use hyper::http::response::Parts;
use hyper::{Method, Response, header};
use hyper_util::rt::TokioIo;
use rustls::{ClientConfig, pki_types::ServerName};
use serde_json::Value;
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};
use ursa_runtime::address::ServerKind;
use ursa_runtime::error::ErrorChain;
use ursa_runtime::lease::{Deadline, within};
use ursa_runtime::outbound::TcpConnector;
use ursa_runtime::tls::{self, TlsFailureCause};

/// Timeout for connecting to one node.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a response. A control plane responds within a minute, even if it waits for zones or for a new leader.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum size of a response that is read into memory. A page of 1,000 resources takes a few MiB.
const MAX_ANSWER: usize = 256 * 1024 * 1024;

/// A request with its whole body.
pub type BufferedRequest = hyper::Request<Full<Bytes>>;
type Driver = Pin<Box<http1::Connection<TokioIo<TlsStream<TcpStream>>, Full<Bytes>>>>;

/// Why a request got no response. Each variant needs a different remedy from the caller.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The node is unreachable or has closed the connection. Retry, or try another node.
    #[error("{0}")]
    Unreachable(String),
    /// No REST API listens at this address. Use another port.
    #[error("{}", ServerKind::Api.wrong_address_message(.0))]
    Port(String),
    /// The server's certificate was rejected. Trust another CA, or use a server name that is in the certificate.
    #[error("{0}; --ca-file names the CA of its certificate")]
    Certificate(String),
    /// The address or the request is malformed, so trying another server does not help. Correct the input.
    #[error("{0}")]
    Malformed(String),
}

/// A connection to one server. Every call may fail with any [`Error`]. Do not use the connection after an error.
pub struct RestConnection {
    address: String,
    sender: http1::SendRequest<Full<Bytes>>,
    /// The future that performs the connection's I/O. `None` once the connection has ended.
    driver: Option<Driver>,
    is_used: bool,
}

impl RestConnection {
    /// Connects to `host:port`, through the proxy in `HTTPS_PROXY` if there is one. `tls` must offer HTTP/1.1.
    pub async fn open(address: &str, tls: Arc<ClientConfig>, limit: Duration) -> Result<Self, Error> {
        let name = server_name(address)?;
        let opening = async {
            let stream = TcpConnector::from_environment().connect_to(address).await;
            let stream = stream.map_err(|error| Error::Unreachable(format!("cannot connect to {address}: {error}")))?;
            let stream = TlsConnector::from(tls).connect(name, stream).await.map_err(|error| {
                let why = format!("TLS with {address}: {}", tls::reason(&error));
                match tls::cause(&error) {
                    TlsFailureCause::Protocol => Error::Port(address.to_owned()),
                    TlsFailureCause::Certificate => Error::Certificate(why),
                    TlsFailureCause::Other => Error::Unreachable(why),
                }
            })?;
            let made = http1::handshake(TokioIo::new(stream)).await;
            made.map_err(|error| broken(address, &error))
        };
        let late = |_| Err(Error::Unreachable(format!("cannot connect to {address}: it does not answer")));
        let (sender, driver) = within(limit, opening).await.unwrap_or_else(late)?;
        Ok(Self {
            address: address.to_owned(),
            sender,
            driver: Some(Box::pin(driver)),
            is_used: false,
        })
    }

    /// Whether the server is known to have closed the connection.
    pub fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// Sends a request and reads the whole response, whatever its status. Both steps together take at most `limit`.
    pub async fn exchange(&mut self, request: BufferedRequest, limit: Duration) -> Result<(Parts, Bytes), Error> {
        let end = Deadline::after(limit);
        let answer = self.send(request, limit).await?;
        self.whole(answer, end.remaining()).await
    }

    /// Sends a request and waits for the response headers. Read the body with [`Self::piece`] or [`Self::whole`].
    pub async fn send(&mut self, request: BufferedRequest, limit: Duration) -> Result<Response<Incoming>, Error> {
        let is_used = std::mem::replace(&mut self.is_used, true);
        let (address, sender) = (&self.address, &mut self.sender);
        let sent = async {
            // Do not call `ready` before the first request. If the server rejects the connection, the error of `send_request` gives the
            // reason, but the error of `ready` does not.
            if is_used {
                sender.ready().await?;
            }
            sender.send_request(request).await
        };
        let answer = drive(address, &mut self.driver, limit, sent).await?;
        let answer = answer.map_err(|error| broken(address, &error))?;
        // Detect a connection to the proxies' gRPC port. That port responds to every request with status 200 and a gRPC content type.
        let content = answer.headers().get(header::CONTENT_TYPE);
        match content.is_some_and(|content| content.as_bytes().starts_with(b"application/grpc")) {
            true => Err(Error::Port(address.clone())),
            false => Ok(answer),
        }
    }

    /// Reads the next chunk of a response body within `limit`. Returns `None` after the last chunk.
    pub async fn piece(&mut self, answer: &mut Response<Incoming>, limit: Duration) -> Result<Option<Bytes>, Error> {
        let frame = drive(&self.address, &mut self.driver, limit, answer.body_mut().frame()).await?;
        let frame = frame.transpose().map_err(|error| broken(&self.address, &error))?;
        // Trailers hold no data.
        Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
    }

    /// Reads the rest of the response body within `limit`, and returns it with the status and headers.
    pub async fn whole(&mut self, answer: Response<Incoming>, limit: Duration) -> Result<(Parts, Bytes), Error> {
        let (head, body) = answer.into_parts();
        let body = Limited::new(body, MAX_ANSWER).collect();
        let body = drive(&self.address, &mut self.driver, limit, body).await?;
        let body = body.map_err(|error| broken(&self.address, &*error))?;
        Ok((head, body.to_bytes()))
    }
}

/// Awaits `work` and polls the connection meanwhile, because the connection makes progress only while it is polled.
async fn drive<T>(address: &str, driver: &mut Option<Driver>, limit: Duration, work: impl Future<Output = T>) -> Result<T, Error> {
    let mut work = pin!(work);
    let done = poll_fn(|cx| {
        let done = work.as_mut().poll(cx);
        if done.is_pending() && driver.as_mut().is_some_and(|driver| driver.as_mut().poll(cx).is_ready()) {
            *driver = None;
        }
        done
    });
    within(limit, done)
        .await
        .map_err(|_| Error::Unreachable(format!("{address} does not answer")))
}

fn broken(address: &str, error: &(dyn StdError + 'static)) -> Error {
    match tls::cause(error) {
        TlsFailureCause::Protocol => Error::Port(address.to_owned()),
        _ => Error::Unreachable(format!("{address} sent no complete response: {}", ErrorChain(error))),
    }
}

/// The DNS name or IP address for which the certificate of the server at `host:port` must be valid. Fails with [`Error::Malformed`] if the host is
/// neither.
pub fn server_name(address: &str) -> Result<ServerName<'static>, Error> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let host = host.trim_start_matches('[').trim_end_matches(']');
    ServerName::try_from(host.to_owned()).map_err(|_| Error::Malformed(format!("{host:?} is neither a name nor an IP address")))
}

/// Builds a request to the server at `address`. It is anonymous if `token` is empty. Fails with [`Error::Malformed`] if the path or the token is not
/// valid in HTTP.
pub fn request(address: &str, token: &str, method: &Method, path: &str, body: Option<&Value>) -> Result<BufferedRequest, Error> {
    let body = body.map_or_else(Bytes::new, |body| body.to_string().into());
    let mut request = hyper::Request::builder()
        .method(method)
        .uri(path)
        .header(header::HOST, address)
        .header(header::ACCEPT, "application/json, text/plain")
        .header(header::CONTENT_TYPE, "application/json");
    if !token.is_empty() {
        request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
    }
    let request = request.body(Full::new(body));
    request.map_err(|error| Error::Malformed(format!("the request is invalid: {error}")))
}

#[cfg(test)]
mod tests {
    use axum::{Router, routing::get};
    use tokio::net::TcpListener;
    use ursa_runtime::{CancellationToken, TaskExitPolicy, TaskGroup, serve, tls::ServerTls};

    use super::*;

    #[tokio::test]
    async fn connection_is_reused_and_a_grpc_port_is_detected() {
        let folder = tempfile::tempdir().unwrap();
        let server = ServerTls::load_or_create(folder.path(), &["127.0.0.1".to_owned()]).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let grpc = async || ([(header::CONTENT_TYPE, "application/grpc")], "");
        let app = Router::new().route("/", get(async || "answer")).route("/grpc", get(grpc));
        let (tls, limits, tasks) = (
            server.server_config(&["http/1.1"]),
            serve::ListenerLimits::default(),
            TaskGroup::new(),
        );
        let served = serve::https(listener, tls, app, limits, tasks.clone(), CancellationToken::new());
        tasks.spawn("server", TaskExitPolicy::Shutdown, |_| served);

        let tls = tls::client_config(server.ca_pem().as_bytes(), &["http/1.1"]).unwrap();
        let mut connection = RestConnection::open(&address, tls, CONNECT_TIMEOUT).await.unwrap();
        let request = |path| request(&address, "", &Method::GET, path, None).unwrap();
        for _ in 0..2 {
            let (_, body) = connection.exchange(request("/"), RESPONSE_TIMEOUT).await.unwrap();
            assert_eq!(body, "answer");
        }
        let answer = connection.exchange(request("/grpc"), RESPONSE_TIMEOUT).await;
        assert_eq!(answer.map(drop), Err(Error::Port(address.clone())));
    }
}
