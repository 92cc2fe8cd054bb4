//! The accept loop of every server. It serves HTTP/1.1 and HTTP/2 (including gRPC) over TLS, and in plaintext for diagnostics.
//!
//! Each connection has a task and limits of its own, so that a slow or hostile peer never delays `accept`. A panic in a handler fails only its
//! request. When the server is cancelled, nothing new is accepted, HTTP/2 peers get GOAWAY, and running requests may finish within the drain limit.
//! The size of bodies is limited by each API.
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use futures::future::BoxFuture;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use rustix::io::Errno;
use rustls::ServerConfig;
use rustls::pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use crate::backoff::Backoff;
use crate::lease::within;
use crate::tasks::{TaskExitPolicy, TaskGroup};

mod connection;
mod leftover;
#[cfg(test)]
mod tests;

use connection::{Connection, Server};

/// Maximum number of concurrent TLS handshakes. Further handshakes wait for a slot, in order of arrival. Without a limit, thousands of
/// reconnecting peers would share the CPU, all handshakes would finish late, and most peers would time out and start again.
const HANDSHAKES_AT_ONCE: usize = 128;
/// Maximum time for which one TLS handshake counts against the limit on concurrent handshakes. A slower handshake continues outside the
/// limit, so that it does not delay other peers.
const TURN: Duration = Duration::from_millis(250);

/// Limits of one listener. The defaults suit a control plane's public ports.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ListenerLimits {
    /// Timeout from accept to the end of the TLS handshake. Default 10 s.
    #[serde(with = "humantime_serde")]
    pub handshake_timeout: Duration,
    /// HTTP/1: timeout for reading the request headers, and idle timeout of a keep-alive connection. Also the timeout for the first request on a
    /// connection without ALPN. Default 30 s.
    #[serde(with = "humantime_serde")]
    pub header_read_timeout: Duration,
    /// Maximum number of concurrent HTTP/2 streams per connection. Default 256.
    pub max_concurrent_streams: u32,
    /// Maximum number of open connections. Further connections are closed as soon as they are accepted. The default of 131,072 is enough
    /// for 20,000 sidecars. Each sidecar opens up to six connections: for configuration, names, metrics settings, admin queries, traffic
    /// reports and rate limits.
    pub max_connections: usize,
    /// Maximum size of the request headers. Default 64 KiB.
    pub max_header_bytes: u32,
    /// Maximum number of bytes that are read and discarded when a handler responds without reading the request body. Default 16 MiB.
    pub max_discarded_body: usize,
    /// HTTP/2: send a ping after this long without a frame. Default 15 s.
    #[serde(with = "humantime_serde")]
    pub keepalive_interval: Duration,
    /// HTTP/2: an unanswered ping ends the connection after this long. Default 15 s.
    #[serde(with = "humantime_serde")]
    pub keepalive_timeout: Duration,
    /// Time that running requests get to finish after the cancellation. Default 5 s.
    #[serde(with = "humantime_serde")]
    pub drain_timeout: Duration,
    /// Metrics of this listener. Get registered ones from [`ListenerMetricFamilies::metrics`].
    #[serde(skip)]
    pub metrics: ListenerMetrics,
}

impl Default for ListenerLimits {
    fn default() -> Self {
        Self {
            handshake_timeout: Duration::from_secs(10),
            header_read_timeout: Duration::from_secs(30),
            max_concurrent_streams: 256,
            max_connections: 131_072,
            max_header_bytes: 64 * 1024,
            max_discarded_body: 16 * 1024 * 1024,
            keepalive_interval: Duration::from_secs(15),
            keepalive_timeout: Duration::from_secs(15),
            drain_timeout: Duration::from_secs(5),
            metrics: ListenerMetrics::default(),
        }
    }
}

/// Metrics of a listener.
#[derive(Clone, Debug, Default)]
pub struct ListenerMetrics {
    /// Connections open now.
    pub open: Gauge,
    /// Connections accepted.
    pub accepted: Counter,
    /// Connections that were closed at once because `max_connections` was reached.
    pub refused: Counter,
    /// TLS handshakes that failed or took too long.
    pub handshakes_failed: Counter,
}

/// Label of a listener, e.g. `kds`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Listener {
    listener: &'static str,
}

/// The metrics of all listeners of a process. Each metric is registered once, whatever the number of listeners.
#[derive(Clone, Debug, Default)]
pub struct ListenerMetricFamilies {
    open: Family<Listener, Gauge>,
    accepted: Family<Listener, Counter>,
    refused: Family<Listener, Counter>,
    handshakes_failed: Family<Listener, Counter>,
}

impl ListenerMetricFamilies {
    /// Registers the metrics. Listeners are added later.
    pub fn new(registry: &mut Registry) -> Self {
        let all = Self::default();
        all.register(registry);
        all
    }

    /// Registers metrics that were created before their registry.
    pub fn register(&self, registry: &mut Registry) {
        registry.register("connections_open", "Connections open now", self.open.clone());
        registry.register("connections_accepted", "Connections accepted", self.accepted.clone());
        registry.register("connections_refused", "Connections closed because of the cap", self.refused.clone());
        registry.register("handshakes_failed", "TLS handshakes failed or late", self.handshakes_failed.clone());
    }

    /// The metrics of one listener.
    pub fn metrics(&self, listener: &'static str) -> ListenerMetrics {
        let listener = Listener { listener };
        ListenerMetrics {
            open: self.open.get_or_create_owned(&listener),
            accepted: self.accepted.get_or_create_owned(&listener),
            refused: self.refused.get_or_create_owned(&listener),
            handshakes_failed: self.handshakes_failed.get_or_create_owned(&listener),
        }
    }
}

/// Information about the peer of a connection. Handlers get it as a request extension, in addition to axum's `ConnectInfo<SocketAddr>`.
#[derive(Clone, Debug)]
pub struct ConnectionInfo {
    /// Remote address.
    pub addr: SocketAddr,
    /// Local address that was connected to.
    pub local: Option<SocketAddr>,
    /// Details of the TLS handshake. `None` for a plaintext connection.
    pub tls: Option<Arc<PeerTls>>,
}

/// A request extension with a token that is cancelled when the server begins to shut down. Running requests then have
/// [`ListenerLimits::drain_timeout`] to finish. A handler that might wait longer should respond early with a partial result.
#[derive(Clone, Debug, Default)]
pub struct ShutdownSignal(pub CancellationToken);

/// Facts about the peer from the TLS handshake.
#[derive(Clone, Debug, Default)]
pub struct PeerTls {
    /// The server name that the client requested (SNI).
    pub server_name: Option<String>,
    /// Negotiated protocol, e.g. `h2`.
    pub alpn: Option<String>,
    /// The client's chain, leaf first; empty unless the server asks for one.
    pub certificates: Vec<CertificateDer<'static>>,
}

/// Listens on `address`. Both `0.0.0.0` and `[::]` mean all IPv4 and IPv6 addresses of the machine, because `localhost` may resolve to either family.
/// If the kernel has no IPv6, both mean all IPv4 addresses.
///
/// # Errors
/// The port is taken, or this machine does not have the address.
pub fn bind(address: SocketAddr) -> BoxFuture<'static, io::Result<TcpListener>> {
    let address = match address.ip() {
        ip if ip.is_unspecified() => (Ipv6Addr::UNSPECIFIED, address.port()).into(),
        _ => address,
    };
    Box::pin(async move {
        let listener = match TcpListener::bind(address).await {
            Err(error) => match without_ipv6(address, &error) {
                Some(address) => TcpListener::bind(address).await,
                None => Err(error),
            },
            listener => listener,
        };
        listener.map_err(unavailable)
    })
}

/// Replaces a common bind error with an explanation for the user who chose the address.
pub fn unavailable(error: io::Error) -> io::Error {
    let why = match error.kind() {
        io::ErrorKind::AddrInUse => "another process listens there already",
        io::ErrorKind::AddrNotAvailable => "this machine does not have the address; 0.0.0.0 stands for all that it has",
        io::ErrorKind::PermissionDenied => "ports below 1024 need a privilege (CAP_NET_BIND_SERVICE)",
        _ => return error,
    };
    io::Error::new(error.kind(), why)
}

/// The IPv4 address to fall back to, if binding `[::]` failed because the machine has no IPv6.
fn without_ipv6(address: SocketAddr, error: &io::Error) -> Option<SocketAddr> {
    let missing = [Errno::AFNOSUPPORT, Errno::ADDRNOTAVAIL].map(|errno| Some(errno.raw_os_error()));
    let everywhere = address.is_ipv6() && address.ip().is_unspecified();
    (everywhere && missing.contains(&error.raw_os_error())).then(|| (Ipv4Addr::UNSPECIFIED, address.port()).into())
}

/// Converts an IPv4-mapped address such as `::ffff:10.0.0.1`, which a dual-stack socket reports, to plain IPv4.
fn canonical(address: SocketAddr) -> SocketAddr {
    match address.ip().to_canonical() {
        ip @ IpAddr::V4(_) => (ip, address.port()).into(),
        IpAddr::V6(_) => address,
    }
}

/// Serves `app` over TLS until `cancel` is cancelled. Returns when all connections have ended, at the latest after the drain timeout. ALPN chooses
/// between HTTP/2 and HTTP/1.1; without ALPN, the first bytes do. Bodies are not buffered and have no timeout.
pub fn https(
    listener: TcpListener,
    tls: Arc<ServerConfig>,
    app: Router,
    limits: ListenerLimits,
    tasks: TaskGroup,
    cancel: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        serve(listener, Some(TlsAcceptor::from(tls)), app, limits, tasks, cancel).await;
    })
}

/// Like [`https`], but in plaintext. Meant for the diagnostics port, on addresses that the operator chose for it.
pub fn http(
    listener: TcpListener,
    app: Router,
    limits: ListenerLimits,
    tasks: TaskGroup,
    cancel: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        serve(listener, None, app, limits, tasks, cancel).await;
    })
}

async fn serve(
    listener: TcpListener,
    tls: Option<TlsAcceptor>,
    app: Router,
    limits: ListenerLimits,
    tasks: TaskGroup,
    cancel: CancellationToken,
) {
    // Run the connection tasks in a child task group, so that the server can wait for them. The tasks ignore the group's cancellation
    // token, because running requests are allowed to finish during a shutdown.
    let tasks = tasks.child();
    let slots = Arc::new(Semaphore::new(limits.max_connections.min(Semaphore::MAX_PERMITS)));
    let (draining, kill) = (CancellationToken::new(), CancellationToken::new());
    let _kill_if_dropped = kill.clone().drop_guard();
    let server = Arc::new(Server {
        turns: Semaphore::new(HANDSHAKES_AT_ONCE),
        tls,
        app,
        limits,
        tasks,
        draining,
        kill,
    });
    let (tasks, limits) = (&server.tasks, &server.limits);
    while let Some((stream, addr)) = accept(&listener, &cancel).await {
        let Ok(slot) = slots.clone().try_acquire_owned() else {
            if limits.metrics.refused.inc() == 0 {
                warn!(%addr, cap = limits.max_connections, "too many connections: closing new ones at once");
            }
            continue;
        };
        let connection = Connection {
            stream,
            addr,
            server: server.clone(),
            _slot: slot,
        };
        tasks.spawn("connection", TaskExitPolicy::Contain, |_| connection.run());
    }
    drop(listener);
    server.draining.cancel();
    if within(limits.drain_timeout, tasks.idle()).await.is_err() {
        debug!(tasks = tasks.running().len(), "closing connections that did not end in time");
    }
    server.kill.cancel();
    tasks.idle().await;
}

/// Accepts the next connection. Returns `None` if cancelled. Retries errors, such as too many open files, with a growing delay.
pub async fn accept(listener: &TcpListener, cancel: &CancellationToken) -> Option<(TcpStream, SocketAddr)> {
    let mut backoff = Backoff::new(Duration::from_millis(5), Duration::from_secs(1));
    loop {
        let accepted = tokio::select! {
            biased;
            () = cancel.cancelled() => return None,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, addr)) => return Some((stream, canonical(addr))),
            Err(error) if connection_is_gone(&error) => {
                debug!(%error, "a connection ended before it was accepted")
            }
            Err(error) => {
                warn!(%error, "cannot accept connections");
                if !backoff.wait(cancel).await {
                    return None;
                }
            }
        }
    }
}

/// Whether an error of `accept` concerns only one connection, and not the listener.
fn connection_is_gone(error: &std::io::Error) -> bool {
    use std::io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset, Interrupted};
    matches!(error.kind(), ConnectionAborted | ConnectionRefused | ConnectionReset | Interrupted)
}
