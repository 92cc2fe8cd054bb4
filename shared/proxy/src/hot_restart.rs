//! Replaces a running sidecar with the installed version, and keeps its connections open.
//!
//! ```text
//! installer ── restart.sock ──> old program ── handover ──> new program
//!                                   │                           │
//!                               old Envoy ── its listeners ──> new Envoy
//! ```
//! The old program and its Envoy serve until the new Envoy is ready, and go on if it fails. Afterwards they only keep their open
//! connections, and exit when those have ended. The old Envoy gets no more configuration. So when a change makes the new Envoy close any
//! connections, the old one closes all of its own. Source: Envoy, `intro/arch_overview/operations/hot_restart`.
use std::convert::Infallible;
use std::io::{self, Write};
use std::os::unix::net::UnixStream as Channel;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::Instant;
use tracing::{info, warn};
use ursa_runtime::error::ErrorChain;
use ursa_runtime::hot_restart::{HotRestartOutcome, MAX_MESSAGE, REQUEST, SOCKET, TIMEOUT};
use ursa_runtime::lease::{Deadline, within};
use ursa_runtime::{Backoff, CancellationToken, TaskGroup, heartbeat};

use crate::admin::EnvoyAdminClient;
use crate::config::DrainConfig;
use crate::drain::{DrainDecision, DrainWatch};
use crate::envoy::module::LossFlag;
use crate::envoy::{self, HotRestartEpoch, leftover};

mod dns_table;
mod handover;
mod shared_memory;
mod sockets;

pub use dns_table::DnsTableHandover;
use handover::Generation;
pub use handover::{TAKE_OVER_COMMAND, TakeOverArgs};
pub use sockets::InheritableSockets;

/// Interval for polling Envoy while an older one keeps connections. Envoy reports neither the end of a connection nor that of a filter chain.
const PERIOD: Duration = Duration::from_millis(500);
/// Interval for polling a new Envoy until it is ready.
const STARTING_PERIOD: Duration = Duration::from_millis(20);
/// Timeout for a request at the socket, and for the exit of a failed successor.
const SHORTLY: Duration = Duration::from_secs(5);
/// Maximum number of older processes that keep connections. A further hot restart ends the oldest.
const MAX_PREDECESSORS: usize = 8;
/// The names of the channels to older processes begin with this text in a handover.
const PREDECESSOR: &str = "predecessor ";
/// Selects Envoy's gauges of the listeners and filter chains whose connections it is about to close.
const DRAINING: &str = "%5Elistener_manager.total_.*_draining%24";
/// Selects Envoy's counter of the listeners that it has given up to a successor.
const STOPPED: &str = "%5Elistener_manager.listener_stopped%24";

/// Why a process must end during a hot restart.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// This process cannot take over from its predecessor.
    #[error("{0}")]
    Impossible(String),
    #[error("the old sidecar has given up the hot restart")]
    Abandoned,
    #[error("the new sidecar has failed after its Envoy took the listeners: {0}")]
    ListenersLost(String),
    #[error("cannot listen for hot restarts")]
    Listen(#[source] io::Error),
}

/// This process' part in hot restarts.
pub struct HotRestart {
    generation: Generation,
    /// The path from which this program was started. A new version is installed there.
    program: PathBuf,
    /// Maximum time for which this process keeps its connections after a hot restart.
    keep: Duration,
    sockets: InheritableSockets,
    dns_table: DnsTableHandover,
    /// The channel to the process that this one replaces, and the protocol of its Envoy, until that process has the outcome.
    replaced: Mutex<Option<(Channel, String)>>,
    /// The channels to the older processes, oldest first. A process ends after the drain time when its channel closes.
    predecessors: Mutex<Vec<Channel>>,
    /// The `--hot-restart-version` of this process' Envoy.
    envoy_protocol: Mutex<String>,
    /// Whether this process' Envoy is the newest that has served.
    is_newest: AtomicBool,
    /// Cancelled when a successor has taken over.
    retired: CancellationToken,
}

impl HotRestart {
    /// Prepares hot restarts. A successor gets an `instance` id from which the zone sees that it replaces another process.
    pub(crate) fn new(keep: Duration, instance: &mut String, work_dir: &Path, mesh: &str, proxy: &str) -> io::Result<Option<Self>> {
        let (generation, mut descriptors, replaced) = match handover::inherit()? {
            Some(got) => {
                let Generation { first_instance, epoch, .. } = &got.generation;
                *instance = format!("{first_instance}.{epoch}.{:08x}", rand::random::<u32>());
                (got.generation, got.descriptors, Some((got.channel, got.envoy_protocol)))
            }
            None => {
                let reserved = shared_memory::reserve();
                let Ok(base_id) = reserved.inspect_err(|error| warn!(%error, "hot restarts are off, because /dev/shm is not writable"))
                else {
                    return Ok(None);
                };
                let first_instance = instance.clone();
                (
                    Generation {
                        first_instance,
                        base_id,
                        epoch: 0,
                    },
                    sockets::Named::new(),
                    None,
                )
            }
        };
        let predecessors = descriptors.extract_if(.., |name, _| name.starts_with(PREDECESSOR));
        let predecessors = Vec::from_iter(predecessors.map(|(_, channel)| Channel::from(channel)));
        let sockets = InheritableSockets::inheriting(descriptors);
        if replaced.is_none() {
            sockets.begin();
        }
        Ok(Some(Self {
            generation,
            program: std::env::current_exe()?,
            keep,
            sockets,
            dns_table: DnsTableHandover::new(work_dir, mesh, proxy, replaced.is_some()),
            is_newest: replaced.is_none().into(),
            replaced: replaced.into(),
            predecessors: predecessors.into(),
            envoy_protocol: Mutex::default(),
            retired: CancellationToken::new(),
        }))
    }

    pub(crate) fn sockets(&self) -> InheritableSockets {
        self.sockets.clone()
    }

    pub(crate) fn dns_table(&self) -> DnsTableHandover {
        self.dns_table.clone()
    }

    /// Returns the token that is cancelled when a successor has taken over.
    pub(crate) fn retired(&self) -> CancellationToken {
        self.retired.clone()
    }

    pub(crate) fn is_successor(&self) -> bool {
        self.generation.epoch > 0
    }

    /// Checks that `envoy` can take over from the predecessor's, and returns its flags. `zone_knows` says whether the zone control plane
    /// lets a proxy have two processes.
    pub(crate) async fn prepare(&self, envoy: &Path, work_dir: &Path, zone_knows: bool) -> Result<HotRestartEpoch, Error> {
        let own = envoy::hot_restart_version(envoy).await.unwrap_or_default();
        match &*self.replaced.lock() {
            Some(_) if !zone_knows => return Err(Error::Impossible("the zone control plane is Kuma".to_owned())),
            Some((_, theirs)) if *theirs != own => {
                let why = format!("the old Envoy has the --hot-restart-version {theirs:?}, and the new one has {own:?}");
                return Err(Error::Impossible(why));
            }
            _ => {}
        }
        *self.envoy_protocol.lock() = own;
        Ok(HotRestartEpoch {
            base_id: self.generation.base_id,
            number: self.generation.epoch,
            sockets: work_dir.join("hot"),
        })
    }

    /// Tells the process that this one replaces how the hot restart has ended. Only the first call counts.
    pub(crate) fn report(&self, outcome: &HotRestartOutcome) {
        let Some((mut channel, _)) = self.replaced.lock().take() else {
            return;
        };
        if let Err(error) = writeln!(channel, "{}", serde_json::json!(outcome)) {
            warn!(%error, "cannot reach the old sidecar");
        }
        self.predecessors.lock().push(channel);
    }

    /// Waits until the Envoy of a successor is ready. Returns at once in any other process.
    pub(crate) async fn wait_for_envoy(&self, admin: &EnvoyAdminClient) -> Result<(), Error> {
        let Some(channel) = self.replaced.lock().as_ref().map(|(channel, _)| channel.try_clone()) else {
            return Ok(());
        };
        let mut channel = channel.and_then(handover::asynchronous).map_err(Error::Listen)?;
        let mut ticker = heartbeat::every(STARTING_PERIOD, &CancellationToken::new());
        let ready = async { while ticker.tick().await && !admin.ready().await.is_ok_and(|state| state.live) {} };
        tokio::select! {
            biased;
            () = ready => Ok(()),
            _ = channel.read_u8() => Err(Error::Abandoned),
        }
    }

    /// Lets a successor serve its sockets, and retires the process that it replaces. Does nothing in any other process.
    pub(crate) fn take_over(&self) {
        if !self.is_successor() {
            return;
        }
        self.is_newest.store(true, Ordering::Release);
        self.sockets.begin();
        self.report(&HotRestartOutcome::Done(std::process::id()));
        info!(restarts = self.generation.epoch, "this sidecar has taken over by a hot restart");
    }

    /// Serves requests for hot restarts until one succeeds. Returns the channel to the successor.
    pub(crate) async fn serve(
        &self,
        admin: &EnvoyAdminClient,
        loss_flag: &LossFlag,
        work_dir: &Path,
        tasks: &TaskGroup,
    ) -> Result<UnixStream, Error> {
        let listener = self.sockets.unix(&work_dir.join(SOCKET)).map_err(Error::Listen)?;
        self.sockets.close_unused();
        let requests = async {
            loop {
                let mut asker = next_request(&listener).await;
                info!(program = %self.program.display(), "a hot restart begins");
                let (outcome, successor) = self.restart(admin, work_dir, tasks).await;
                if let Err(error) = asker.write_all(serde_json::json!(outcome).to_string().as_bytes()).await {
                    warn!(%error, "cannot report the outcome of the hot restart");
                }
                match (outcome, successor) {
                    (_, Some(successor)) => return Ok(successor),
                    (HotRestartOutcome::Failed(why), _) if is_above_zero(admin, STOPPED).await => return Err(Error::ListenersLost(why)),
                    (outcome, _) => warn!(?outcome, "the hot restart failed; this sidecar keeps running"),
                }
            }
        };
        tokio::select! {
            biased;
            ended = requests => ended,
            never = self.guard_predecessors(admin, loss_flag) => match never {},
        }
    }

    /// Makes one attempt. Returns the channel to the successor if that has taken over.
    async fn restart(&self, admin: &EnvoyAdminClient, work_dir: &Path, tasks: &TaskGroup) -> (HotRestartOutcome, Option<UnixStream>) {
        // The new Envoy closes the admin listener of the old one, but not its connections.
        if let Err(error) = admin.pin(tasks).await {
            return (HotRestartOutcome::Impossible(ErrorChain(&error).to_string()), None);
        }
        if !admin.ready().await.is_ok_and(|state| state.live) {
            return (HotRestartOutcome::Impossible("its Envoy is not ready".to_owned()), None);
        }
        if let Err(error) = self.dns_table.write() {
            let why = format!("cannot write the DNS names to {}: {error}", work_dir.display());
            return (HotRestartOutcome::Failed(why), None);
        }
        let (protocol, epoch) = (self.envoy_protocol.lock().clone(), self.generation.epoch + 1);
        let started = async {
            let descriptors = self
                .descriptors()
                .map_err(|error| HotRestartOutcome::Impossible(error.to_string()))?;
            let next = Generation {
                epoch,
                ..self.generation.clone()
            };
            handover::start(&self.program, next, protocol.clone(), descriptors).await
        };
        let (late, deadline) = (
            format!("the new sidecar was not ready within {} s", TIMEOUT.as_secs()),
            Deadline::after(TIMEOUT),
        );
        let (group, mut channel) = match within(TIMEOUT, started).await {
            Ok(Ok(started)) => started,
            Ok(Err(outcome)) => return (outcome, None),
            Err(_) => return (HotRestartOutcome::Failed(late), None),
        };
        let mut line = String::new();
        let outcome = match within(
            deadline.remaining(),
            BufReader::new((&mut channel).take(MAX_MESSAGE)).read_line(&mut line),
        )
        .await
        {
            Ok(_) => serde_json::from_str(&line)
                .unwrap_or_else(|_| HotRestartOutcome::Failed("the new sidecar has ended; its log says why".to_owned())),
            Err(_) => HotRestartOutcome::Failed(late),
        };
        if let HotRestartOutcome::Done(pid) = outcome {
            if let Err(error) = handover::name_main_process(pid) {
                warn!(%error, "cannot notify systemd of the new sidecar, so it will restart the service when this process exits");
            }
            self.is_newest.store(false, Ordering::Release);
            self.retired.cancel();
            self.sockets.close_copies();
            self.predecessors.lock().clear();
            return (outcome, Some(channel));
        }
        // The successor ends when it sees the end of its channel. An error here means that it has ended already.
        let _closed = channel.shutdown().await;
        if within(SHORTLY, channel.read_u8()).await.is_err() {
            let _killed = killpg(group, Signal::SIGKILL);
        }
        leftover::end_epoch(work_dir, epoch, SHORTLY).await;
        if let Err(error) = shared_memory::forget_failed_start(self.generation.base_id, &protocol) {
            warn!(%error, "cannot reset Envoy's shared memory, so further hot restarts may fail");
        }
        (outcome, None)
    }

    /// Returns the descriptors for a successor.
    fn descriptors(&self) -> io::Result<sockets::Named> {
        let (mut descriptors, mut predecessors) = (self.sockets.copies()?, self.predecessors.lock());
        predecessors.retain(is_open);
        let newest = predecessors.iter().skip(predecessors.len().saturating_sub(MAX_PREDECESSORS - 1));
        for (number, channel) in newest.enumerate() {
            descriptors.insert(format!("{PREDECESSOR}{number}"), channel.try_clone()?.into());
        }
        Ok(descriptors)
    }

    /// Ends the older processes when this Envoy begins to close connections, or a caller may have lost a permission. They cannot know that.
    async fn guard_predecessors(&self, admin: &EnvoyAdminClient, loss_flag: &LossFlag) -> Infallible {
        let mut ticker = heartbeat::every(PERIOD, &CancellationToken::new());
        while self.predecessors.lock().iter().any(is_open) && ticker.tick().await {
            if loss_flag.is_set() || is_above_zero(admin, DRAINING).await {
                info!("a change closes connections, so the sidecar from before the hot restart closes its own too");
                self.predecessors.lock().clear();
            }
        }
        std::future::pending().await
    }

    /// Waits until the connections of this process' Envoy have ended, or must be closed.
    pub(crate) async fn keep_connections(
        &self,
        admin: &EnvoyAdminClient,
        mut successor: UnixStream,
        drain: &DrainConfig,
        cancel: &CancellationToken,
    ) {
        info!(limit = ?self.keep, "the new sidecar has taken over; this one keeps its open connections");
        let (began, mut open) = (Instant::now(), 0);
        let ended = async {
            let (mut watch, mut ticker) = (
                DrainWatch::new(self.keep, drain.quiet),
                heartbeat::every(PERIOD, &CancellationToken::new()),
            );
            while ticker.tick().await {
                let sample = admin.connections().await.ok();
                open = sample.map_or(open, |connections| connections.active);
                if watch.observe(began.elapsed(), sample) != DrainDecision::Wait {
                    return;
                }
            }
        };
        let told = async {
            cancel.run_until_cancelled(successor.read_u8()).await;
            Deadline::after(drain.time).passed().await;
        };
        tokio::select! {
            () = ended => {}
            () = told => {}
        }
        info!(after = ?began.elapsed(), open, "the sidecar from before the hot restart exits");
    }
}

impl Drop for HotRestart {
    fn drop(&mut self) {
        if self.is_newest.load(Ordering::Acquire) {
            shared_memory::remove(self.generation.base_id);
        }
    }
}

/// Whether the process at the other end of a channel still runs.
fn is_open(channel: &Channel) -> bool {
    let read = rustix::net::recv(channel, &mut [0; 1], rustix::net::RecvFlags::DONTWAIT);
    matches!(read, Err(rustix::io::Errno::AGAIN))
}

/// Whether one of Envoy's statistics that `filter` selects is above zero.
async fn is_above_zero(admin: &EnvoyAdminClient, filter: &str) -> bool {
    let stats = admin.stats(filter).await.unwrap_or_default();
    String::from_utf8_lossy(&stats).lines().any(|line| !line.ends_with(": 0"))
}

/// Waits for a connection that sends [`REQUEST`].
async fn next_request(listener: &UnixListener) -> UnixStream {
    let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(1));
    loop {
        let Ok((mut asker, _)) = listener.accept().await else {
            backoff.wait(&CancellationToken::new()).await;
            continue;
        };
        let mut request = [0; REQUEST.len()];
        if within(SHORTLY, asker.read_exact(&mut request)).await.is_ok() && request == *REQUEST {
            return asker;
        }
    }
}
