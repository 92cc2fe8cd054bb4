//! The tunnels through which a hidden zone is called. A hidden zone accepts no inbound connections, so it opens tunnels to another zone,
//! its relay. Envoy does all TLS, so this program holds no private key and cannot read the calls.
//!
//! ```text
//! caller ─▶ relay's Envoy ─▶ [`relay`] ═▶ relay's Envoy ══ tunnel ══ hidden Envoy ═▶ [`hidden`] ─▶ hidden ingress ─▶ sidecar
//! ```
//! The hidden zone opens the tunnel's connection to the relay, and then acts as the HTTP/2 server on it. Each caller's connection becomes
//! one HTTP/2 stream, which always ends at the hidden zone's own ingress. Envoy passes calls to this program at its [`entrance`], and other
//! connections through a Unix socket. Each connection starts with a [`header`] that states its purpose. `zone-cp/envoy/src/zone_ingress/tunnels.rs` builds Envoy's side, and
//! `chaos-tests/tests/it/clouds/hidden.rs` tests both sides.
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use socket2::SockRef;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::{Semaphore, watch};
use tracing::{debug, warn};
use ursa_proxy::program::{CompanionContext, CompanionTasks, Error as StartError};
use ursa_proxy::readiness::SupervisorPhase;
use ursa_runtime::error::ErrorChain;
use ursa_runtime::lease::within;
use ursa_runtime::outbound::TcpConnector;
use ursa_runtime::throttle::LogThrottle;
use ursa_runtime::{Backoff, CancellationToken, TaskExitPolicy, TaskGroup};

mod backlog;
mod control;
mod entrance;
mod header;
mod hidden;
mod metrics;
mod relay;
mod resets;
mod send_buffer;
mod settings;
mod siblings;
mod stream;
#[cfg(test)]
mod tests;

use backlog::Backlog;
pub(crate) use entrance::CallEntrance;
use header::Purpose;
use metrics::Metrics;
use relay::Relay;
use resets::Socket;
use settings::Settings;

/// Name of the socket at which Envoy passes connections to this program.
const SOCKET: &str = "relay.sock";
/// Maximum number of connections from Envoy at one time: tunnels, calls and calls through an HTTP proxy.
const MAX_CONNECTIONS: usize = 50_000;
/// Maximum number of bytes that the kernel may queue for each socket that carries tunnel traffic within a zone. It is small, because the
/// queued bytes of a large download delay every other call in the same tunnel.
const QUEUE: u32 = 16 * 1024;
/// Maximum number of unsent bytes in a socket to another zone. Linux wakes the writer at half of it, and sends up to 64 KiB at once, so a
/// shorter queue runs empty. BBR then stays in its startup, and floods a link that slows down. `make bench-clouds` measures both sides.
///
/// Source: Linux, `tcp_stream_memory_free`, `tcp_rate_check_app_limited` and `bbr_check_full_bw_reached`.
const UNSENT: u32 = 128 * 1024;
/// Timeout for an operation whose peer is on this machine or in this zone, such as a local connect.
const LOCAL_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for the handshakes of a new tunnel.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a tunnel or a call has ended.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Http2(#[from] h2::Error),
    #[error("the other end does not respond")]
    Timeout,
    #[error("the other end has closed the tunnel")]
    Closed,
    /// This program refuses the connection.
    #[error("{}", .0.text())]
    Refused(Refusal),
}

impl From<ursa_runtime::lease::DeadlineExpired> for Error {
    fn from(_: ursa_runtime::lease::DeadlineExpired) -> Self {
        Self::Timeout
    }
}

/// Why a connection is refused. The name of the variant is a label of `ingress_tunnel_refusals_total`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, prometheus_client::encoding::EncodeLabelValue)]
enum Refusal {
    UnknownName,
    NoTunnel,
    Stopping,
    TooManyTunnels,
    TooManyStreams,
    TooManyConnections,
    TooMuchMemory,
}

impl Refusal {
    fn text(self) -> &'static str {
        match self {
            Self::UnknownName => "the SNI names no service of a hidden zone",
            Self::NoTunnel => "the hidden zone has no tunnel to this relay; the log of its ingress says why",
            Self::Stopping => "this ingress is stopping",
            Self::TooManyTunnels => "the hidden zone has too many tunnels; run fewer ingresses there",
            Self::TooManyStreams => "all tunnels of the hidden zone are full; run more ingresses there",
            Self::TooManyConnections => "this ingress has too many connections; run more ingresses",
            Self::TooMuchMemory => "too many bytes wait for slow readers",
        }
    }
}

/// The state that all tunnels and calls of this process share.
struct Context {
    tasks: TaskGroup,
    /// The tunnel settings. They are `None` until the control plane has sent them.
    settings: watch::Receiver<Option<Arc<Settings>>>,
    /// Cancelled when this ingress begins to drain.
    stopping: CancellationToken,
    backlog: Backlog,
    metrics: Metrics,
    connector: TcpConnector,
    log_limit: LogThrottle,
}

impl Context {
    /// If `error` is a rejected connection, counts it and may log a warning. Other errors are normal ways for a connection to end, and are
    /// logged only at debug level.
    fn report(&self, what: &str, error: &Error) {
        let Error::Refused(refusal) = error else {
            return debug!(what, error = %ErrorChain(error), "a connection has ended");
        };
        self.metrics.refused(*refusal);
        // These two rejections need no warning: any client can send an unknown SNI, and an ingress that is shutting down rejects tunnels on
        // purpose.
        let is_usual = matches!(refusal, Refusal::UnknownName | Refusal::Stopping);
        if let Some(repeated) = self.log_limit.pass(refusal.text()).filter(|_| !is_usual) {
            warn!(what, repeated, "a connection is refused: {error}");
        }
    }
}

/// Returns the tunnel service, which runs alongside Envoy. `hidden` is the listen address of this ingress if its zone is reachable only
/// through a relay, and `None` otherwise.
pub(crate) fn companion(hidden: Option<SocketAddr>, entrance: CallEntrance) -> CompanionTasks {
    Box::new(move |beside| Box::pin(async move { start(beside, hidden, entrance) }))
}

fn start(beside: CompanionContext, hidden: Option<SocketAddr>, entrance: CallEntrance) -> Result<(), StartError> {
    let CompanionContext {
        tasks, names, work_dir, ..
    } = beside;
    let path = work_dir.join(SOCKET);
    let listener = match listen(&path) {
        Ok(listener) => listener,
        Err(source) if hidden.is_some() => return Err(StartError::Socket { path, source }),
        Err(error) => {
            warn!(socket = %path.display(), %error, "this ingress cannot relay calls to hidden zones; try a shorter --work-dir");
            return Ok(());
        }
    };
    let (newest, settings) = watch::channel(None);
    let metrics = Metrics::default();
    metrics.register(&mut beside.registry.lock());
    let context = Arc::new(Context {
        tasks: tasks.clone(),
        settings,
        stopping: CancellationToken::new(),
        backlog: Backlog::new(metrics.buffered.clone()),
        metrics,
        connector: TcpConnector::from_environment(),
        log_limit: LogThrottle::default(),
    });
    let (mut phases, stopping) = (beside.phases.clone(), context.stopping.clone());
    spawn(&tasks, "tunnels-drain", async move {
        if phases.wait_for(|phase| matches!(phase, SupervisorPhase::Terminating)).await.is_ok() {
            stopping.cancel();
        }
    });
    let mut phases = beside.phases;
    spawn(&tasks, "tunnel-settings", async move {
        // Wait for Envoy to start before requesting the tunnel settings. The control plane knows a proxy only after the proxy's Envoy has
        // connected.
        if phases.wait_for(|phase| !matches!(phase, SupervisorPhase::Starting)).await.is_ok() {
            let changed = |settings: Settings| drop(newest.send_replace(Some(Arc::new(settings))));
            names.follow_tunnels(changed, &CancellationToken::new()).await;
        }
    });
    if let Some(ingress) = hidden {
        hidden::start(&context, ingress, &work_dir);
    }
    let (calls, secret) = entrance.into_parts().map_err(StartError::Runtime)?;
    spawn(
        &tasks,
        "tunnel-socket",
        accept(listener, calls, secret.into(), Arc::new(Relay::new(context))),
    );
    Ok(())
}

/// Runs `work` as a task until it ends or Envoy has exited.
fn spawn(tasks: &TaskGroup, name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
    let work = Box::pin(work);
    tasks.spawn(name, TaskExitPolicy::Contain, |cancel| async move {
        cancel.run_until_cancelled(work).await;
    });
}

/// Listens at a Unix socket that only this user may connect to.
fn listen(path: &Path) -> io::Result<UnixListener> {
    // An earlier run may have left the file. If it cannot be removed, `bind` reports that.
    let _ = std::fs::remove_file(path);
    let listener = UnixListener::bind(path)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

/// Serves the connections that Envoy passes to this program. Those at `calls` must bring the secret.
async fn accept(listener: UnixListener, calls: TcpListener, secret: Arc<str>, relay: Arc<Relay>) {
    let (context, places) = (&relay.context, Arc::new(Semaphore::new(MAX_CONNECTIONS)));
    let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(1));
    loop {
        let accepted: io::Result<(Box<dyn Socket>, Arc<str>)> = tokio::select! {
            biased;
            accepted = listener.accept() => accepted.map(|(socket, _)| {
                limit_queue(&socket);
                (Box::new(socket) as _, Arc::default())
            }),
            accepted = calls.accept() => accepted.map(|(socket, _)| (Box::new(socket) as _, secret.clone())),
        };
        let (socket, secret) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                if let Some(repeated) = context.log_limit.pass("accept") {
                    warn!(%error, repeated, "cannot accept a connection from Envoy");
                }
                backoff.wait(&CancellationToken::new()).await;
                continue;
            }
        };
        backoff.reset();
        let Ok(place) = places.clone().try_acquire_owned() else {
            context.report("Envoy", &Error::Refused(Refusal::TooManyConnections));
            continue;
        };
        let relay = relay.clone();
        spawn(&context.tasks, "tunnel-connection", async move {
            serve(socket, &secret, &relay).await;
            drop(place);
        });
    }
}

async fn serve(mut socket: Box<dyn Socket>, secret: &str, relay: &Relay) {
    let context = &relay.context;
    let purpose = match within(LOCAL_TIMEOUT, header::read(&mut socket, secret)).await {
        Ok(Ok(purpose)) => purpose,
        Ok(Err(error)) => return context.report("Envoy", &error.into()),
        Err(_) => return context.report("Envoy", &Error::Timeout),
    };
    let (what, served) = match &purpose {
        Purpose::Tunnel(zone) => (zone.as_str(), Box::pin(relay.hold(zone, socket)).await),
        Purpose::Call(sni) => (sni.as_str(), Box::pin(relay.call(sni, socket)).await),
        Purpose::Forward(address) => (address.as_str(), Box::pin(forward(context, address, socket)).await),
        Purpose::Probe => ("probe", answer_probe(socket).await),
    };
    if let Err(error) = served {
        context.report(what, &error);
    }
}

/// Passes a call from this zone to the ingress of another, through the HTTP proxy.
async fn forward(context: &Context, address: &str, socket: Box<dyn Socket>) -> Result<(), Error> {
    let remote = connect_out(context, address, 0).await.inspect_err(|error| {
        if let Some(repeated) = context.log_limit.pass(address) {
            warn!(address, repeated, error = %ErrorChain(error), "cannot reach the ingress of another zone");
        }
    })?;
    Ok(resets::copy(socket, remote).await?)
}

/// Connects to the ingress of another zone, through the proxy in `HTTPS_PROXY` if there is one. If the name in `address` has
/// several addresses, `turn` selects the one to try first.
async fn connect_out(context: &Context, address: &str, turn: usize) -> Result<TcpStream, Error> {
    /// Connect timeout. It is long enough for one SYN retransmission, and short enough to leave time for another address.
    const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
    let remote = Box::pin(context.connector.connect_in_turn(address, turn, CONNECT_TIMEOUT)).await?;
    SockRef::from(&remote).set_tcp_notsent_lowat(UNSENT)?;
    if let Err(error) = send_buffer::enlarge(&SockRef::from(&remote)) {
        debug!(%error, "the connection keeps the kernel's send buffer");
    }
    Ok(remote)
}

/// Answers a probe with one byte. The probe has passed through the relay, a tunnel and this zone's Envoy.
async fn answer_probe(mut socket: Box<dyn Socket>) -> Result<(), Error> {
    socket.write_all(b"+").await?;
    // Read and discard the remaining bytes before closing. Closing a socket with unread bytes resets the connection, and the probe response
    // could be lost.
    within(HANDSHAKE_TIMEOUT, tokio::io::copy(&mut socket, &mut tokio::io::sink())).await??;
    Ok(())
}

/// Reduces the send buffer of a Unix socket, so that a large download delays other calls less. A failure is ignored, because it affects
/// only latency.
fn limit_queue(socket: &UnixStream) {
    let _ = SockRef::from(socket).set_send_buffer_size(QUEUE as usize);
}
