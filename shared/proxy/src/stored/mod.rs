//! The stored configuration: a file with what Envoy has accepted, from which a proxy starts when no control plane answers.
//!
//! ```text
//! ads_relay ── xDS responses, and Envoy's answers ──┐
//! control_plane ── names and other settings ────────┴─▶ ConfigStore ── queue ─▶ writer thread ─▶ stored-config
//! ```
//! Invariant: the file is absent, or has at least the rules that the proxy has acknowledged, also after a power loss. Only endpoints and
//! names may be [`FLUSH_PERIOD`] older. The file never has the token. A running proxy keeps no copy of the resources in memory, unless the
//! file cannot be written. If the file can be neither written nor removed, [`ConfigStore::is_stale`] says so.
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{OnceCell, mpsc, oneshot};
use tracing::warn;
use ursa_runtime::lease::within;
use ursa_runtime::{CancellationToken, TaskExitPolicy, TaskGroup, heartbeat};

use crate::metrics::SupervisorMetrics;

mod content;
mod file;
pub(crate) mod record;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod without_module;
mod writer;

pub(crate) use content::{ResourcesByType, StoredContent};
use record::{Record, StoredBootstrap, TopicAnswer};
use writer::{Command, Writer};

/// Name of the file in the state folder.
pub const FILE: &str = "stored-config";
/// Interval at which the records that no acknowledgement waits for are synced to the disk.
const FLUSH_PERIOD: Duration = Duration::from_secs(2);
/// Maximum time for which an acknowledgement waits for the disk. After that, the file is removed instead.
const DISK_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of records that wait for the disk. Envoy cancels each subscription in a request of its own, and an ingress has thousands.
const QUEUE: usize = 65_536;

/// Resolves when a record is on the disk, or the file is gone.
pub(crate) type DiskWait = BoxFuture<'static, ()>;

/// The stored configuration of one proxy. Clones share their state. The default stores nothing.
#[derive(Clone, Default)]
pub(crate) struct ConfigStore(Option<Arc<Shared>>);

struct Shared {
    path: PathBuf,
    /// The settings on which the configuration depends. A file with other settings is ignored.
    identity: String,
    metrics: SupervisorMetrics,
    /// The file of the previous run, until this run has its bootstrap.
    previous: Mutex<Option<PreviousRun>>,
    /// The stored answers of the long polls, by route. It is `Some` if this process has started from the file.
    topics: Mutex<Option<BTreeMap<String, Vec<u8>>>>,
    /// Cancelled when Envoy has accepted the stored configuration.
    restored: CancellationToken,
    /// Set when the file says that the configuration is complete.
    complete: OnceCell<()>,
    commands: Mutex<Option<mpsc::Sender<Command>>>,
    /// Set while acknowledgements do not wait for the writer, because the disk has not responded.
    is_stalled: AtomicBool,
    /// Set when a record is missing. This process then stores nothing any more.
    is_abandoned: AtomicBool,
    /// Set while a file that is out of date cannot be removed.
    is_stale: AtomicBool,
}

/// The content of the file that a proxy found at its start.
pub(crate) struct PreviousRun {
    pub(crate) content: StoredContent,
    pub(crate) written: SystemTime,
    /// The last logged reason why the proxy cannot start from it.
    obstacle: Option<String>,
}

/// Returns the address that the proxy had in its last run, if this machine still has it. Reads the whole file.
pub(crate) fn last_address(folder: &Path) -> Option<IpAddr> {
    let (content, _) = file::load(&folder.join(FILE)).ok()?;
    local_address(&content.bootstrap.local_address)
}

/// Parses an IP address, and returns it if this machine has it.
pub(crate) fn local_address(text: &str) -> Option<IpAddr> {
    text.parse().ok().filter(|address| UdpSocket::bind((*address, 0)).is_ok())
}

impl ConfigStore {
    /// Reads the file of the previous run, or removes it unless `is_on`. Blocks on the disk.
    pub(crate) fn open(folder: &Path, is_on: bool, identity: String, metrics: &SupervisorMetrics) -> Self {
        let path = folder.join(FILE);
        if !is_on {
            remove_file(&path);
            remove_file(&file::aside(&path));
            return Self::default();
        }
        let previous = match file::load(&path) {
            Ok((content, written)) if content.bootstrap.identity == identity => Some(PreviousRun {
                content,
                written,
                obstacle: None,
            }),
            Ok(_) => {
                warn!(file = %path.display(), "ignoring the stored configuration: it belongs to another proxy, address or settings");
                None
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                warn!(file = %path.display(), %error, "ignoring the stored configuration: it must be intact, readable and writable");
                None
            }
        };
        Self(Some(Arc::new(Shared {
            path,
            identity,
            metrics: metrics.clone(),
            previous: previous.into(),
            topics: Mutex::default(),
            restored: CancellationToken::new(),
            complete: OnceCell::new(),
            commands: Mutex::default(),
            is_stalled: false.into(),
            is_abandoned: false.into(),
            is_stale: false.into(),
        })))
    }

    pub(crate) fn is_on(&self) -> bool {
        self.0.is_some()
    }

    /// Whether the disk keeps a file that is out of date. Once the disk is writable again, a restart could use that file.
    pub(crate) fn is_stale(&self) -> bool {
        self.0.as_ref().is_some_and(|shared| shared.is_stale.load(Ordering::SeqCst))
    }

    /// Reads from the file of the previous run. Returns `None` without one, and once this run has its bootstrap.
    pub(crate) fn with_previous<T>(&self, read: impl FnOnce(&StoredContent) -> T) -> Option<T> {
        self.0.as_ref()?.previous.lock().as_ref().map(|previous| read(&previous.content))
    }

    /// Whether the proxy can start from the file now. Logs why not, once for each reason.
    pub(crate) fn can_start(&self) -> bool {
        let Some(shared) = &self.0 else { return false };
        let mut previous = shared.previous.lock();
        let Some(previous) = previous.as_mut() else { return false };
        let obstacle = previous.content.obstacle(SystemTime::now());
        if let Some(reason) = obstacle.as_ref().filter(|_| obstacle != previous.obstacle) {
            warn!(reason, "this proxy cannot start from its stored configuration");
        }
        previous.obstacle = obstacle;
        previous.obstacle.is_none()
    }

    /// Takes the file of the previous run, to start from it.
    pub(crate) fn take_previous(&self) -> Option<PreviousRun> {
        let shared = self.0.as_ref().filter(|_| self.can_start())?;
        let previous = shared.previous.lock().take()?;
        *shared.topics.lock() = Some(previous.content.topics.clone());
        shared.metrics.stored_config_starts.inc();
        shared.metrics.stored_config_in_use.set(1);
        Some(previous)
    }

    /// Whether this process has started from the file.
    pub(crate) fn has_started(&self) -> bool {
        self.0.as_ref().is_some_and(|shared| shared.topics.lock().is_some())
    }

    /// Takes the stored answer of the long poll at `path`, if this process has started from the file.
    pub(crate) fn take_topic(&self, path: &str) -> Option<Vec<u8>> {
        self.0.as_ref()?.topics.lock().as_mut()?.remove(path)
    }

    /// Records that Envoy has accepted the stored configuration.
    pub(crate) fn note_restored(&self) {
        self.0.iter().for_each(|shared| shared.restored.cancel());
    }

    /// Waits until Envoy has accepted the stored configuration. Never returns after a start with a control plane.
    pub(crate) async fn restored(&self) {
        match &self.0 {
            Some(shared) => shared.restored.cancelled().await,
            None => std::future::pending().await,
        }
    }

    /// Returns the content with which a run begins that has its bootstrap from a control plane.
    pub(crate) fn first_content(&self, bootstrap: StoredBootstrap) -> StoredContent {
        let identity = self.0.as_ref().map(|shared| shared.identity.clone()).unwrap_or_default();
        StoredContent::new(StoredBootstrap { identity, ..bootstrap })
    }

    /// Starts the writer, which runs until `tasks` end or `retired` fires. The file of the previous run stays until a control plane has sent
    /// something.
    pub(crate) fn begin(&self, content: &StoredContent, tasks: &TaskGroup, retired: CancellationToken) {
        let Some(shared) = &self.0 else { return };
        shared.previous.lock().take();
        let (commands, queue) = mpsc::channel(QUEUE);
        let started = Writer::new(shared.clone(), content)
            .and_then(|writer| tasks.spawn_thread("stored-config", TaskExitPolicy::Ignore, |_| writer.run(queue)));
        if let Err(error) = started {
            self.abandon(&error.to_string());
            return shared.remove_file();
        }
        *shared.commands.lock() = Some(commands.clone());
        tasks.spawn("stored-config-flush", TaskExitPolicy::Ignore, |cancel| async move {
            let mut ticker = heartbeat::every(FLUSH_PERIOD, &cancel);
            while retired.run_until_cancelled(ticker.tick()).await == Some(true) {
                let _busy = commands.try_send(Command::Flush);
            }
            let _ended = commands.send(Command::Stop).await;
        });
    }

    /// Queues a record that nothing waits for.
    pub(crate) fn append(&self, record: Record) {
        self.send(Command::Append(record, None));
    }

    /// Queues a record, and has the disk sync it at once.
    pub(crate) fn append_durably(&self, record: Record) -> DiskWait {
        let (done, synced) = oneshot::channel();
        self.send(Command::Append(record, Some(done)));
        let shared = self.0.clone();
        Box::pin(async move {
            let Some(shared) = shared.filter(|shared| !shared.is_stalled.load(Ordering::SeqCst)) else {
                return;
            };
            // The writer drops the sender when it is done.
            if within(DISK_TIMEOUT, synced).await.is_err() {
                shared.metrics.stored_config_write_failures.inc();
                warn!(file = %shared.path.display(), "the disk does not respond: removing the stored configuration");
            } else if !shared.is_abandoned.load(Ordering::SeqCst) {
                return;
            }
            shared.is_stalled.store(true, Ordering::SeqCst);
            let _late = within(DISK_TIMEOUT, tokio::task::spawn_blocking(move || shared.remove_file())).await;
        })
    }

    /// Records that the proxy is ready, so that its configuration is complete. Only the first call waits for the disk.
    pub(crate) async fn mark_complete(&self) {
        let Some(shared) = &self.0 else { return };
        shared.complete.get_or_init(|| self.append_durably(Record::Complete(true))).await;
    }

    /// Has the file rewritten soon, so that it no longer holds a secret that was replaced or removed.
    pub(crate) fn drop_old_secrets(&self) {
        self.send(Command::Compact);
    }

    /// Stores the answer of the long poll at `path`.
    pub(crate) fn append_topic(&self, path: &str, body: Bytes) {
        self.append(Record::Topic(TopicAnswer { path: path.into(), body }));
    }

    /// Removes the file, because the control plane refuses this proxy. It stays away until [`Self::note_admitted`].
    pub(crate) fn note_refused(&self) {
        let Some(shared) = &self.0 else { return };
        shared.previous.lock().take();
        if !self.send(Command::SetRefused(true)) {
            shared.remove_file();
        }
    }

    /// Writes the file again, because the control plane admits this proxy.
    pub(crate) fn note_admitted(&self) {
        self.send(Command::SetRefused(false));
    }

    /// Gives up storing for the life of this process, because a change could not be recorded.
    pub(crate) fn abandon(&self, reason: &str) {
        self.0.iter().for_each(|shared| shared.abandon(reason));
    }

    /// Removes the file of the previous run.
    pub(crate) fn discard(&self) {
        let Some(shared) = &self.0 else { return };
        shared.previous.lock().take();
        shared.remove_file();
    }

    /// Queues a command. Returns `false` if the writer has not been started.
    fn send(&self, command: Command) -> bool {
        let Some(shared) = &self.0 else { return false };
        let sent = shared.commands.lock().as_ref().map(|commands| commands.try_send(command));
        if let Some(Err(TrySendError::Full(_))) = sent {
            shared.abandon("too many changes wait for the disk");
        }
        sent.is_some()
    }
}

impl Shared {
    fn remove_file(&self) {
        self.is_stale.store(!remove_file(&self.path), Ordering::SeqCst);
    }

    fn abandon(&self, reason: &str) {
        if !self.is_abandoned.swap(true, Ordering::SeqCst) {
            self.metrics.stored_config_write_failures.inc();
            warn!(reason, "this proxy stores no configuration until its next start");
        }
    }
}

/// Removes the file, and logs a failure. Returns whether it is gone.
fn remove_file(path: &Path) -> bool {
    let removed = file::remove(path);
    if let Err(error) = &removed {
        warn!(file = %path.display(), %error, "cannot remove the stored configuration, which may be out of date: delete it");
    }
    removed.is_ok()
}
