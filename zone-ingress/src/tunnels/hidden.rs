//! The end of the tunnels that runs in a hidden zone, which is a zone that accepts no inbound connections. It keeps tunnels to the relay
//! open, and passes their streams to this zone's ingress.
//!
//! This program opens the TCP connection to the relay itself, because Envoy cannot send a password to an HTTP proxy. Envoy only adds TLS,
//! between two Unix sockets:
//!
//! ```text
//! HTTP/2 server ─▶ dial.sock (Envoy) ─▶ TLS ─▶ uplink.sock (this program) ─▶ HTTP proxy, if any ─▶ relay
//! ```
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use h2::RecvStream;
use h2::server::{Connection, SendResponse};
use http::{Request, Response};
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::sync::Mutex;
use tokio_util::sync::DropGuard;
use tracing::{debug, info, warn};
use ursa_runtime::error::ErrorChain;
use ursa_runtime::lease::{Deadline, within};
use ursa_runtime::{Backoff, CancellationToken};

use super::backlog::{TUNNEL_WINDOW, WindowWatch};
use super::control::{self, Control, LastHeard, MAX_SILENCE, Message};
use super::metrics::Counted;
use super::siblings::connect_near;
use super::stream::{MAX_STREAMS, splice};
use super::{Context, Error, HANDSHAKE_TIMEOUT, LOCAL_TIMEOUT, QUEUE, connect_out, header, limit_queue, listen, spawn};

/// Number of tunnels that each ingress opens to the relay. With two, one tunnel usually stays open if one of the relay's ingresses fails.
const TUNNELS: usize = 2;
/// Names of the two Unix sockets through which Envoy adds TLS to a tunnel. Envoy accepts the plaintext at `DIAL`, and sends the encrypted
/// bytes to `UPLINK`.
pub(super) const DIAL: &str = "dial.sock";
pub(super) const UPLINK: &str = "uplink.sock";
/// Minimum and maximum pause before the next attempt to open a tunnel.
const PAUSE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));
/// Failures to open a tunnel are logged as warnings only after they have lasted this long. Failures during a normal start or restart end
/// sooner.
const WARN_AFTER: Duration = Duration::from_secs(10);

/// Why no tunnel is open.
#[derive(Debug, thiserror::Error)]
enum DialError {
    #[error("the zone control plane has sent no address of the relay; it may be unreachable, or too old for hidden zones")]
    NoSettings,
    #[error("{0}")]
    Zone(String),
    #[error("cannot connect to the relay at {0}")]
    Connect(String, #[source] Error),
    #[error("this ingress' Envoy does not take the tunnel")]
    Envoy(#[source] Error),
    #[error("the relay at {0} did not accept the tunnel; check that the zones trust each other, and that no proxy inspects TLS")]
    Handshake(String, #[source] Error),
}

/// Opens the tunnels of this ingress.
struct Dialer {
    context: Arc<Context>,
    /// The address of this zone's ingress listener. Every call from a tunnel is sent there, so the relay cannot reach any other address in
    /// this zone.
    ingress: SocketAddr,
    work_dir: PathBuf,
    /// Held until a new tunnel has finished its handshakes. Envoy gives the first TLS connection that is ready to the plaintext socket that
    /// has waited longest (`source/common/conn_pool/conn_pool_base.cc`). Two tunnels could otherwise swap their TCP connections, and the end
    /// of one would close the other.
    envoy: Mutex<()>,
}

/// Starts the tasks that keep the tunnels open.
pub(super) fn start(context: &Arc<Context>, ingress: SocketAddr, work_dir: &Path) {
    let dialer = Arc::new(Dialer {
        context: context.clone(),
        ingress,
        work_dir: work_dir.to_owned(),
        envoy: Mutex::default(),
    });
    let first = usize::from(rand::random::<u8>());
    for number in first..first + TUNNELS {
        let dialer = dialer.clone();
        spawn(&context.tasks, "tunnel-dialer", async move {
            dialer
                .context
                .stopping
                .run_until_cancelled(Box::pin(dialer.keep_open(number)))
                .await;
        });
    }
}

impl Dialer {
    /// Keeps one tunnel open, and reopens it whenever it closes. `turn` is a counter that selects which of the relay's addresses to connect
    /// to.
    async fn keep_open(&self, mut turn: usize) {
        let (mut backoff, never) = (Backoff::new(PAUSE.0, PAUSE.1), CancellationToken::new());
        let mut previous_is_replaced = CancellationToken::new();
        let mut warn_from = Deadline::after(WARN_AFTER);
        loop {
            match self.dial(turn).await {
                Ok(tunnel) => {
                    let (needs_successor, is_replaced) = (CancellationToken::new(), CancellationToken::new());
                    std::mem::replace(&mut previous_is_replaced, is_replaced.clone()).cancel();
                    spawn(&self.context.tasks, "tunnel", tunnel.serve(needs_successor.clone(), is_replaced));
                    needs_successor.cancelled().await;
                    warn_from = Deadline::after(WARN_AFTER);
                    backoff.reset();
                }
                Err(error) => {
                    let error = ErrorChain(&error).to_string();
                    match warn_from.has_passed().then(|| self.context.log_limit.pass(&error)).flatten() {
                        Some(repeated) => warn!(error, repeated, "cannot open a tunnel to the relay"),
                        None => debug!(error, "cannot open a tunnel to the relay"),
                    }
                }
            }
            turn = turn.wrapping_add(1);
            let mut settings = self.context.settings.clone();
            settings.mark_unchanged();
            tokio::select! {
                _ = backoff.wait(&never) => {}
                Ok(()) = settings.changed() => backoff.reset(),
            }
        }
    }

    async fn dial(&self, turn: usize) -> Result<Tunnel, DialError> {
        let settings = self.context.settings.borrow().clone().unwrap_or_default();
        let addresses = &settings.relay_addresses;
        let Some(address) = addresses.get(turn % addresses.len().max(1)) else {
            return Err(settings.problem.clone().map_or(DialError::NoSettings, DialError::Zone));
        };
        let remote = connect_out(&self.context, address, turn / addresses.len()).await;
        let mut remote = remote.map_err(|error| DialError::Connect(address.clone(), error))?;
        let _turn = self.envoy.lock().await;
        let (plain, mut encrypted) = self.through_envoy().await.map_err(DialError::Envoy)?;
        let has_ended = CancellationToken::new();
        let uplink = has_ended.clone().drop_guard();
        spawn(&self.context.tasks, "tunnel-uplink", async move {
            let copy = tokio::io::copy_bidirectional_with_sizes(&mut encrypted, &mut remote, QUEUE as usize, QUEUE as usize);
            has_ended.run_until_cancelled(copy).await;
        });
        let tunnel = within(HANDSHAKE_TIMEOUT, self.handshake(plain, address, uplink)).await;
        tunnel
            .unwrap_or(Err(Error::Timeout))
            .map_err(|error| DialError::Handshake(address.clone(), error))
    }

    /// Opens a local connection through Envoy, which adds TLS. Returns both ends: the plaintext socket, and the socket that carries the
    /// encrypted bytes.
    async fn through_envoy(&self) -> Result<(UnixStream, UnixStream), Error> {
        // Create a new listener each time, so that its accept queue has no connection from an earlier attempt.
        let uplink = listen(&self.work_dir.join(UPLINK))?;
        let mut plain = UnixStream::connect(self.work_dir.join(DIAL)).await?;
        plain.write_all(header::EMPTY).await?;
        let (encrypted, _) = within(LOCAL_TIMEOUT, uplink.accept()).await??;
        limit_queue(&plain);
        limit_queue(&encrypted);
        Ok((plain, encrypted))
    }

    /// Waits until the relay has opened the control stream and sent its first message.
    async fn handshake(&self, socket: UnixStream, address: &str, uplink: DropGuard) -> Result<Tunnel, Error> {
        let window = self.context.backlog.window();
        let mut builder = h2::server::Builder::new();
        builder
            .initial_window_size(window.now())
            .initial_connection_window_size(TUNNEL_WINDOW);
        builder.max_send_buffer_size(QUEUE as usize).max_concurrent_streams(MAX_STREAMS + 1);
        // Raise h2's limits on reset streams. Many callers may disconnect at once, and that must not close the tunnel.
        builder.max_pending_accept_reset_streams(MAX_STREAMS as usize);
        builder.max_local_error_reset_streams(None);
        let mut connection = builder.handshake(socket).await?;
        let (request, mut respond) = connection.accept().await.ok_or(Error::Closed)??;
        if request.uri().path() != control::PATH {
            return Err(Error::Closed);
        }
        let heard = LastHeard::new();
        let control = Control::new(respond.send_response(Response::new(()), false)?, request.into_body(), heard.clone());
        let mut tunnel = Tunnel {
            context: self.context.clone(),
            ingress: self.ingress,
            address: address.to_owned(),
            connection,
            control,
            heard,
            window,
            _uplink: uplink,
        };
        tunnel.next().await?;
        Ok(tunnel)
    }
}

/// An open tunnel to the relay.
struct Tunnel {
    context: Arc<Context>,
    ingress: SocketAddr,
    /// The relay's `host:port`.
    address: String,
    connection: Connection<UnixStream, Bytes>,
    control: Control,
    heard: LastHeard,
    window: WindowWatch,
    /// Closes the TCP connection when the tunnel is dropped.
    _uplink: DropGuard,
}

impl Tunnel {
    /// Serves calls until the tunnel closes. `needs_successor` is cancelled when the tunnel closes, or earlier if the relay announces its
    /// shutdown.
    async fn serve(mut self, needs_successor: CancellationToken, is_replaced: CancellationToken) {
        let _counted = Counted::new(&self.context.metrics.tunnels);
        info!(relay = self.address, "a tunnel to the relay is open");
        let Err(error) = self.supervise(&needs_successor, &is_replaced).await;
        if needs_successor.is_cancelled() {
            info!(relay = self.address, "the tunnel to a stopping relay has ended");
            // Wait for the connection to close, because the last bytes of calls may arrive after the control stream has ended.
            let _ = within(MAX_SILENCE, std::future::poll_fn(|cx| self.connection.poll_closed(cx))).await;
        } else {
            warn!(relay = self.address, error = %ErrorChain(&error), "a tunnel to the relay is lost; opening another");
            needs_successor.cancel();
        }
    }

    async fn supervise(
        &mut self,
        needs_successor: &CancellationToken,
        is_replaced: &CancellationToken,
    ) -> Result<std::convert::Infallible, Error> {
        let stopping = self.context.stopping.clone();
        let (mut has_sent_stopping, mut has_sent_replaced) = (false, false);
        loop {
            tokio::select! {
                biased;
                () = stopping.cancelled(), if !has_sent_stopping => {
                    has_sent_stopping = true;
                    self.control.send(Message::Stopping)?;
                }
                () = is_replaced.cancelled(), if !has_sent_replaced => {
                    has_sent_replaced = true;
                    self.control.send(Message::Replaced)?;
                }
                message = self.next() => if message? == Message::Stopping {
                    needs_successor.cancel();
                },
            }
        }
    }

    /// Serves calls until the relay sends a control message. Cancel-safe.
    async fn next(&mut self) -> Result<Message, Error> {
        loop {
            tokio::select! {
                biased;
                message = self.control.next() => return message,
                size = self.window.changed() => self.window.applied(self.connection.set_initial_window_size(size)),
                call = self.connection.accept() => {
                    let (request, respond) = call.ok_or(Error::Closed)??;
                    let (context, heard, ingress) = (self.context.clone(), self.heard.clone(), self.ingress);
                    spawn(&self.context.tasks, "tunnel-stream", async move {
                        if let Err(error) = pass_to_ingress(&context, &heard, ingress, request, respond).await {
                            context.report("the relay", &error);
                        }
                    });
                }
            }
        }
    }
}

/// Connects a tunnel stream to this zone's ingress listener, and copies bytes in both directions. The target address in the stream's
/// request is ignored.
async fn pass_to_ingress(
    context: &Context,
    heard: &LastHeard,
    ingress: SocketAddr,
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
) -> Result<(), Error> {
    let socket = within(HANDSHAKE_TIMEOUT, connect_near(ingress)).await??;
    let sender = respond.send_response(Response::new(()), false)?;
    splice(context, heard, socket, sender, async { Ok(request.into_body()) }).await
}
