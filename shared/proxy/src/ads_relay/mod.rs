//! Relays Envoy's ADS connection to the control plane, in order to store what Envoy accepts ([`crate::stored`]). After a start from the
//! stored configuration, it first plays the control plane itself ([`replay`]).
//!
//! ```text
//! Envoy ── HTTP/2 on a Unix socket ──▶ relay ── the same frames in TLS ──▶ control plane
//!                                        └─▶ recorder ─▶ ConfigStore
//! ```
//! The relay changes no frame and answers none. So pings, flow control and the token pass from end to end, and each side notices a hung
//! peer as it would without the relay. Responses never wait for the disk. Only Envoy's answers do.
use std::collections::VecDeque;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use futures::StreamExt;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, Interest};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Notify;
use tracing::{debug, info, warn};
use ursa_runtime::error::ErrorChain;
use ursa_runtime::lease::{Deadline, within};
use ursa_runtime::{Backoff, CancellationToken, Readiness, TaskExitPolicy, TaskGroup, heartbeat};

use crate::admin::EnvoyAdminClient;
use crate::control_plane::{AdsConnection, AdsConnector, BootstrapRequest, ControlPlaneClient};
use crate::metrics::SupervisorMetrics;
use crate::stored::{DiskWait, ResourcesByType};
use crate::token::DataplaneToken;

pub(crate) mod bootstrap;
mod recorder;
mod replay;
mod wire;

use recorder::StreamRecorder;

/// Interval for polling whether Envoy is live, and whether the proxy is ready. Neither sends a notification.
const STARTING_PERIOD: Duration = Duration::from_millis(25);
/// Time that Envoy gets to load the stored configuration before a reachable control plane may interrupt that.
const REPLAY_HEAD_START: Duration = Duration::from_secs(10);
/// Shortest and longest pause between attempts to connect during a replay. Afterwards, Envoy's own retries set the pace.
const CONNECT_PAUSE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));
/// Shortest and longest pause before the control plane is asked again whether it refuses this proxy.
const ADMISSION_PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// A refused Envoy retries at least every 2 s, so this long without a refusal means that something has changed.
const REFUSALS_ENDED: Duration = Duration::from_secs(4);
/// Timeout for the first bytes of Envoy's connection.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of Envoy's frames that wait behind an acknowledgement.
const MAX_HELD_FRAMES: usize = 4096;

/// The socket at which Envoy reaches the relay. Dropping it removes its file.
pub(crate) struct RelaySocket {
    listener: UnixListener,
    path: PathBuf,
}

impl RelaySocket {
    /// Listens in the working folder. Each `epoch` of a hot restart has its own socket, because the old Envoy keeps its bootstrap.
    pub(crate) fn bind(work_dir: &Path, epoch: u32) -> io::Result<Self> {
        let path = work_dir.join(format!("ads-{epoch}.sock"));
        let _absent = std::fs::remove_file(&path);
        let listener = UnixListener::bind(&path)?;
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(ursa_runtime::fs::PRIVATE))?;
        Ok(Self { listener, path })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Waits for a connection of this user or root that is still open.
    async fn accept(&self) -> UnixStream {
        let mut pause = Backoff::new(CONNECT_PAUSE.0, CONNECT_PAUSE.1);
        let is_trusted = |user| [0, rustix::process::geteuid().as_raw()].contains(&user);
        loop {
            match self.listener.accept().await {
                Ok((envoy, _)) if envoy.peer_cred().is_ok_and(|peer| is_trusted(peer.uid())) => return envoy,
                Ok(_) => {}
                Err(_) => drop(pause.wait(&CancellationToken::new()).await),
            }
        }
    }
}

impl Drop for RelaySocket {
    fn drop(&mut self) {
        let _absent = std::fs::remove_file(&self.path);
    }
}

/// The relay of one Envoy.
pub(crate) struct AdsRelay {
    pub(crate) socket: RelaySocket,
    pub(crate) client: ControlPlaneClient,
    /// The bootstrap request, with which the relay finds out whether the control plane refuses the proxy.
    pub(crate) request: BootstrapRequest,
    pub(crate) token: DataplaneToken,
    pub(crate) admin: EnvoyAdminClient,
    /// Readiness of the whole process.
    pub(crate) readiness: Readiness,
    pub(crate) metrics: SupervisorMetrics,
}

impl AdsRelay {
    /// Runs the relay in `tasks`. `stored` has the resources from which Envoy starts, if no control plane has answered.
    pub(crate) fn start(self, tasks: &TaskGroup, stored: Option<ResourcesByType>) {
        tasks.spawn("ads-relay", TaskExitPolicy::Ignore, |cancel| async move {
            let refusals = Arc::new(Notify::new());
            let all = async {
                tokio::join!(
                    self.serve(stored, refusals.clone()),
                    self.watch_admission(&refusals),
                    self.mark_complete()
                )
            };
            cancel.run_until_cancelled(Box::pin(all)).await;
        });
    }

    async fn serve(&self, stored: Option<ResourcesByType>, refusals: Arc<Notify>) {
        let mut connector = AdsConnector::new(self.client.clone());
        let recorder = Mutex::new(StreamRecorder::new(self.client.store().clone(), refusals));
        // A connection to the control plane that Envoy has not waited for. Envoy's pings time out sooner than a busy server's handshake.
        let mut spare = match stored {
            Some(resources) => self.replay(&resources, &mut connector).await,
            None => None,
        };
        let mut next = None;
        loop {
            let envoy = match next.take() {
                Some(envoy) => envoy,
                None => self.socket.accept().await,
            };
            if spare.is_none() && is_open(&envoy).await {
                let connected = connector.connect().await;
                spare = connected
                    .inspect_err(|error| debug!(error = %ErrorChain(error), "no ADS connection"))
                    .ok();
            }
            let is_wanted = is_open(&envoy).await;
            let Some(control_plane) = spare.take_if(|_| is_wanted) else {
                continue;
            };
            if self.metrics.stored_config_in_use.set(0) != 0 {
                info!("a control plane answers again: leaving the stored configuration");
            }
            // Envoy has one ADS stream, so a new connection replaces the old one.
            tokio::select! {
                ended = relay(envoy, control_plane, &recorder) => debug!(?ended, "the ADS connection has ended"),
                newer = self.socket.accept() => next = Some(newer),
            }
        }
    }

    /// Gives Envoy the stored resources. Returns a connection to a control plane if one has answered before Envoy was live.
    async fn replay(&self, resources: &ResourcesByType, connector: &mut AdsConnector) -> Option<AdsConnection> {
        let never = CancellationToken::new();
        let replayed = async {
            loop {
                let live = async {
                    let mut ticker = heartbeat::every(STARTING_PERIOD, &never);
                    while ticker.tick().await && !self.admin.ready().await.is_ok_and(|state| state.live) {}
                };
                match replay::serve(self.socket.accept().await, resources, live).await {
                    Ok(rejections) => return rejections,
                    Err(error) => debug!(%error, "the replay of the stored configuration was interrupted"),
                }
            }
        };
        let connected = async {
            Deadline::after(REPLAY_HEAD_START).passed().await;
            let mut pause = Backoff::new(CONNECT_PAUSE.0, CONNECT_PAUSE.1);
            loop {
                match connector.connect().await {
                    Ok(connection) => return connection,
                    Err(_) => drop(pause.wait(&never).await),
                }
            }
        };
        tokio::select! {
            rejections = replayed => match rejections.first() {
                None => self.client.store().note_restored(),
                Some(first) => warn!(count = rejections.len(), first, "Envoy rejects a part of the stored configuration"),
            },
            connection = connected => return Some(connection),
        }
        None
    }

    /// Records that the configuration is complete, once the proxy is ready.
    async fn mark_complete(&self) {
        let mut ticker = heartbeat::every(STARTING_PERIOD, &CancellationToken::new());
        while ticker.tick().await && !self.readiness.is_ready() {}
        self.client.store().mark_complete().await;
    }

    /// Removes the file while the control plane refuses this proxy. The relay does not decode the status of a stream, so a
    /// stream that ends without a response only makes it ask.
    async fn watch_admission(&self, refusals: &Notify) {
        let (store, mut is_refused) = (self.client.store(), false);
        let mut pause = Backoff::new(ADMISSION_PAUSE.0, ADMISSION_PAUSE.1);
        loop {
            if is_refused {
                while within(REFUSALS_ENDED, refusals.notified()).await.is_ok() {}
            } else if within(REFUSALS_ENDED, refusals.notified()).await.is_err() {
                pause.reset();
                refusals.notified().await;
            }
            let request = BootstrapRequest {
                dataplane_token: self.token.get(),
                ..self.request.clone()
            };
            is_refused = self.client.is_refused(&request).await.unwrap_or(is_refused);
            if is_refused {
                store.note_refused();
            } else {
                store.note_admitted();
                pause.wait(&CancellationToken::new()).await;
            }
        }
    }
}

/// Whether Envoy still waits on a connection. Envoy speaks first, so this does not wait long.
async fn is_open(envoy: &UnixStream) -> bool {
    let ready = within(PREFACE_TIMEOUT, envoy.ready(Interest::READABLE)).await;
    matches!(ready, Ok(Ok(ready)) if !ready.is_read_closed())
}

/// Copies frames in both directions until one side closes.
async fn relay(envoy: UnixStream, control_plane: AdsConnection, recorder: &Mutex<StreamRecorder>) -> io::Result<()> {
    let (from_envoy, mut to_envoy) = envoy.into_split();
    let (from_control_plane, mut to_control_plane) = tokio::io::split(control_plane);
    let responses = async {
        let mut frames = wire::frames(from_control_plane);
        while let Some(frame) = frames.next().await.transpose()? {
            to_envoy.write_all(&frame).await?;
            recorder.lock().sent_to_envoy(&frame);
        }
        Ok(())
    };
    tokio::select! {
        biased;
        ended = responses => ended,
        ended = relay_requests(from_envoy, &mut to_control_plane, recorder) => ended,
    }
}

/// Copies Envoy's frames in order. An acknowledgement waits for the disk, and only pings overtake it.
async fn relay_requests(
    mut envoy: impl AsyncRead + Unpin,
    control_plane: &mut (impl AsyncWrite + Unpin),
    recorder: &Mutex<StreamRecorder>,
) -> io::Result<()> {
    let mut preface = [0; wire::PREFACE_BYTES];
    envoy.read_exact(&mut preface).await?;
    control_plane.write_all(&preface).await?;
    let mut frames = wire::frames(envoy);
    let mut held = VecDeque::<(Vec<DiskWait>, BytesMut)>::new();
    let mut is_open = true;
    while is_open || !held.is_empty() {
        let has_room = held.len() < MAX_HELD_FRAMES;
        let frame = tokio::select! {
            biased;
            Some(frame) = release(&mut held) => frame,
            frame = frames.next(), if is_open && has_room => match frame {
                Some(Ok(frame)) if wire::Frame::parse(&frame).kind == wire::PING => frame,
                Some(Ok(frame)) => {
                    held.push_back((recorder.lock().read_from_envoy(&frame), frame));
                    continue;
                }
                Some(Err(_)) | None => {
                    is_open = false;
                    continue;
                }
            },
        };
        control_plane.write_all(&frame).await?;
        control_plane.flush().await?;
    }
    control_plane.shutdown().await
}

/// Takes the first frame once it may pass. Cancel-safe.
async fn release(held: &mut VecDeque<(Vec<DiskWait>, BytesMut)>) -> Option<BytesMut> {
    let (waits, _) = held.front_mut()?;
    while let Some(wait) = waits.last_mut() {
        wait.await;
        waits.pop();
    }
    held.pop_front().map(|(_, frame)| frame)
}
