//! One HTTP/1.1 connection. There is no background task: it makes progress only during a request, and dropping it closes the socket.
//!
//! Requests are sent one after another, and no request is written twice. A connection that the server has closed is noticed before the next
//! request is written.
use std::fmt;
use std::future::Future;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::{Pin, pin};

use bytes::Bytes;
use futures::FutureExt as _;
use http::Request;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::Instant;

use super::{BODY_LIMIT, Error, TimedResponse, TlsTrustRoots};

/// The server to which a request is sent, and how to connect to it.
#[derive(Clone, Debug)]
pub enum HttpTarget {
    /// Plain HTTP: a diagnostics port, a workload, a sidecar's outbound listener.
    Tcp(SocketAddr),
    /// HTTPS to an address. The server needs a certificate for this address from a trusted CA.
    Tls(SocketAddr, TlsTrustRoots),
    /// HTTPS to a host (name or address) and port. The server needs a certificate for that host. The name is resolved for every connection.
    Host(String, u16, TlsTrustRoots),
    /// A unix socket: an Envoy's admin interface.
    Unix(PathBuf),
}

impl fmt::Display for HttpTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => write!(f, "http://{address}"),
            Self::Tls(address, _) => write!(f, "https://{address}"),
            Self::Host(host, port, _) => write!(f, "https://{host}:{port}"),
            Self::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

impl HttpTarget {
    /// The value of the Host header.
    #[must_use]
    pub fn authority(&self) -> String {
        match self {
            Self::Tcp(address) | Self::Tls(address, _) => address.to_string(),
            Self::Host(host, port, _) => format!("{host}:{port}"),
            Self::Unix(_) => "localhost".to_owned(),
        }
    }
}

/// An open connection.
pub struct TestHttpConnection {
    sender: http1::SendRequest<Full<Bytes>>,
    /// The future that drives the connection's I/O. It completes when the connection ends.
    io: Pin<Box<dyn Future<Output = ()> + Send>>,
    ended: bool,
}

impl fmt::Debug for TestHttpConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestHttpConnection")
            .field("ended", &self.ended)
            .finish_non_exhaustive()
    }
}

impl TestHttpConnection {
    /// Connects, and does the TLS handshake if the target uses TLS. The caller must set a deadline.
    ///
    /// # Errors
    /// Returns [`Error::Connect`], [`Error::Tls`] or [`Error::Broken`], depending on the step that failed.
    pub async fn open(target: &HttpTarget) -> Result<Self, Error> {
        let connect = |source| Error::Connect {
            target: target.to_string(),
            source,
        };
        match target {
            HttpTarget::Tcp(address) => {
                let stream = TcpStream::connect(address).await.map_err(connect)?;
                stream.set_nodelay(true).map_err(connect)?;
                Self::start(stream).await
            }
            HttpTarget::Tls(address, trust) => {
                let stream = TcpStream::connect(address).await.map_err(connect)?;
                Self::secure(target, ServerName::from(address.ip()), trust, stream).await
            }
            HttpTarget::Host(host, port, trust) => {
                let bare = host.trim_start_matches('[').trim_end_matches(']');
                let name = ServerName::try_from(bare.to_owned()).map_err(|wrong| connect(std::io::Error::other(wrong)))?;
                let stream = TcpStream::connect((bare, *port)).await.map_err(connect)?;
                Self::secure(target, name, trust, stream).await
            }
            HttpTarget::Unix(path) => Self::start(UnixStream::connect(path).await.map_err(connect)?).await,
        }
    }

    async fn secure(target: &HttpTarget, name: ServerName<'static>, trust: &TlsTrustRoots, stream: TcpStream) -> Result<Self, Error> {
        let failed = |source| Error::Tls {
            target: target.to_string(),
            source,
        };
        stream.set_nodelay(true).map_err(failed)?;
        Self::start(trust.connector().connect(name, stream).await.map_err(failed)?).await
    }

    async fn start<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(stream: S) -> Result<Self, Error> {
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(Error::Broken)?;
        // Ignore the connection's error, because a request that is waiting on the connection gets the same error.
        let io = Box::pin(connection.map(|_ended| ()));
        Ok(Self { sender, io, ended: false })
    }

    /// Whether the connection still seems open. The check sends nothing, so it notices only a close that has already arrived from the
    /// server.
    pub fn is_open(&mut self) -> bool {
        if !self.ended && self.io.as_mut().now_or_never().is_some() {
            self.ended = true;
        }
        !self.ended && !self.sender.is_closed()
    }

    /// Sends the request, and passes each chunk of the response body to `take` as it arrives. Like [`TestHttpConnection::send`], it is not cancel-safe.
    ///
    /// # Errors
    /// Returns [`Error::Broken`] if the connection breaks, or [`Error::Body`] if the body cannot be read.
    pub async fn stream(&mut self, request: Request<Full<Bytes>>, mut take: impl FnMut(&[u8])) -> Result<(), Error> {
        let Self { sender, io, ended } = self;
        let mut exchange = pin!(async move {
            sender.ready().await.map_err(Error::Broken)?;
            let mut body = sender.send_request(request).await.map_err(Error::Broken)?.into_body();
            while let Some(frame) = body.frame().await {
                let frame = frame.map_err(|error| Error::Body(error.to_string()))?;
                if let Some(piece) = frame.data_ref() {
                    take(piece);
                }
            }
            Ok(())
        });
        loop {
            tokio::select! {
                biased;
                done = &mut exchange => return done,
                () = io.as_mut(), if !*ended => *ended = true,
            }
        }
    }

    /// Sends the request and reads the whole answer. It is not cancel-safe: drop the connection after a cancelled call. `asked`
    /// is the start time of the call, so that the measured time includes connecting.
    ///
    /// # Errors
    /// Returns [`Error::Broken`] if the connection breaks, or [`Error::Body`] if the body cannot be read.
    pub async fn send(&mut self, asked: Instant, request: Request<Full<Bytes>>) -> Result<TimedResponse, Error> {
        let Self { sender, io, ended } = self;
        let mut exchange = pin!(async move {
            sender.ready().await.map_err(Error::Broken)?;
            let (head, body) = sender.send_request(request).await.map_err(Error::Broken)?.into_parts();
            let body = Limited::new(body, BODY_LIMIT)
                .collect()
                .await
                .map_err(|e| Error::Body(e.to_string()))?
                .to_bytes();
            Ok(TimedResponse {
                status: head.status,
                headers: head.headers,
                body,
                asked,
                received: Instant::now(),
            })
        });
        loop {
            tokio::select! {
                biased;
                done = &mut exchange => return done,
                () = io.as_mut(), if !*ended => *ended = true,
            }
        }
    }
}
