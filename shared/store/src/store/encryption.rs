//! Rotates the data key while the store runs. It re-encrypts everything on the disk, file by file, and then deletes the old keys.
//! Encrypting a previously unencrypted folder works the same way.
//!
//! The new key is stored durably before anything is encrypted with it. An old key is deleted only after all data that it encrypts is
//! durably deleted. An interrupted rotation continues after a restart. Each node rotates only the key of its own folder.
use std::io;
use std::sync::Weak;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::watch;
use ursa_runtime::error::ErrorChain;
use ursa_runtime::{Backoff, CancellationToken};

use super::{Inner, Store};
use crate::seal::{self, DataKeyRing, KeyId};
use crate::{disk, local, log, snapshot};

/// Minimum and maximum backoff before a failed step is retried.
const RETRY: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(30));

/// State of the encryption of this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EncryptionStatus {
    /// The id of the active key, or `None` if encryption is off.
    pub key: Option<KeyId>,
    /// Older keys that some data is still encrypted with.
    pub old_keys: Vec<KeyId>,
    /// Id of the key-encryption key.
    pub kek: Option<String>,
    /// Number of log files that must still be re-encrypted.
    pub log_files: u64,
    /// Number of snapshot files that must still be re-encrypted.
    pub snapshots: u64,
    /// Whether everything is encrypted with the active key.
    pub settled: bool,
    /// Why the rotation is stuck at the moment. It is retried automatically.
    pub problem: Option<String>,
}

/// Why a re-encryption pass did not finish.
#[derive(Debug, thiserror::Error)]
enum Unfinished {
    #[error(transparent)]
    Log(#[from] log::Error),
    #[error(transparent)]
    Snapshot(#[from] snapshot::Error),
    #[error(transparent)]
    Local(#[from] local::Error),
    #[error("{files} files are still encrypted with another key")]
    Left { files: usize },
    #[error("cannot sync the deletion of old files, or delete the old keys")]
    Io(#[from] io::Error),
}

/// State that the background re-encryption task shares with the store: the requested key rotations and the encryption status.
#[derive(Debug)]
pub(crate) struct Progress {
    /// Number of requested rotations.
    asked: watch::Sender<u64>,
    told: watch::Sender<EncryptionStatus>,
}

impl Progress {
    /// Creates the initial state, which applies until the re-encryption task has checked the files for the first time.
    pub(crate) fn new(keys: &DataKeyRing) -> Self {
        let key = keys.active_id();
        let told = EncryptionStatus {
            key,
            settled: key.is_none(),
            kek: keys.kek_id(),
            ..EncryptionStatus::default()
        };
        Self {
            asked: watch::Sender::new(0),
            told: watch::Sender::new(told),
        }
    }
}

impl Store {
    /// State of the encryption, and progress of a rotation.
    pub fn encryption(&self) -> EncryptionStatus {
        self.inner.encryption.told.borrow().clone()
    }

    /// Returns a watch of the encryption status.
    pub fn watch_encryption(&self) -> watch::Receiver<EncryptionStatus> {
        self.inner.encryption.told.subscribe()
    }

    /// Creates a new data key for this node and stores it durably. New data is encrypted with this key from now on. Existing data is
    /// re-encrypted in the background, see [`Store::watch_encryption`].
    ///
    /// # Errors
    /// See [`seal::Error`]. Nothing was changed.
    pub fn rotate_key(&self) -> BoxFuture<'_, Result<KeyId, seal::Error>> {
        Box::pin(async move {
            let Inner { disk, keys, .. } = &*self.inner;
            let ring = keys.clone();
            let made = if disk.waits() {
                let made = tokio::task::spawn_blocking(move || ring.rotate()).await;
                made.map_err(|error| seal::Error::Io {
                    action: "write",
                    path: self.inner.folder.lock().part(seal::RING_FILE),
                    source: io::Error::other(error),
                })?
            } else {
                ring.rotate()
            }?;
            tracing::info!(key = %made, "a new data key: existing data is being re-encrypted");
            self.inner.encryption.told.send_modify(|told| {
                told.settled = false;
                told.old_keys.extend(told.key.replace(made));
            });
            self.inner.encryption.asked.send_modify(|asked| *asked += 1);
            Ok(made)
        })
    }
}

/// Re-encrypts everything that is not encrypted with the active key: at the start, and whenever there is a new key.
pub(crate) async fn run(inner: Weak<Inner>, closing: CancellationToken) {
    let Some(mut asked) = inner.upgrade().map(|inner| inner.encryption.asked.subscribe()) else {
        return;
    };
    loop {
        asked.mark_unchanged();
        let mut backoff = Backoff::new(RETRY.0, RETRY.1);
        loop {
            let Some(inner) = inner.upgrade() else { return };
            let done = pass(&inner).await;
            let problem = done.as_ref().err().map(|error| ErrorChain(error).to_string());
            if let Some(problem) = &problem {
                tracing::warn!(error = problem, "the data is not re-encrypted yet: it will be tried again");
            }
            inner.publish_problem(problem).await;
            drop(inner);
            if done.is_ok() {
                break;
            }
            if !backoff.wait(&closing).await {
                return;
            }
        }
        if asked.changed().await.is_err() {
            return;
        }
    }
}

/// Makes one re-encryption pass over the log, the snapshots and the local database.
async fn pass(inner: &Inner) -> Result<(), Unfinished> {
    let Some(key) = inner.keys.active_id() else { return Ok(()) };
    let before = inner.left().await?;
    if before > 0 {
        tracing::info!(%key, files = before, "encrypting data that does not use the active key yet");
    }
    inner.publish_problem(None).await;
    inner.log.reseal().await?;
    inner.publish_problem(None).await;
    let snapshots = inner.snapshots.clone();
    disk::run(&*inner.disk, move || Ok(snapshots.reseal())).await??;
    if let Some(local) = &inner.local {
        local.reseal().await?;
    }
    if inner.keys.ids().len() > 1 {
        match inner.left().await? {
            0 => drop_old(inner, key).await?,
            files => return Err(Unfinished::Left { files }),
        }
    }
    Ok(())
}

/// Deletes the old keys, because nothing is encrypted with them any more. Deletions of files are synced first, so that a power loss cannot
/// bring such files back.
async fn drop_old(inner: &Inner, key: KeyId) -> io::Result<()> {
    let (disk, keys): (_, DataKeyRing) = (inner.disk.clone(), inner.keys.clone());
    let parts = ["log", "snapshots"].map(|part| inner.folder.lock().part(part));
    let dropped = disk::run(&*inner.disk, move || {
        parts.iter().try_for_each(|part| disk.sync_dir(part))?;
        keys.keep_only(key)
    });
    let dropped = dropped.await?;
    tracing::info!(%key, dropped, "no data uses the old data keys: they are deleted");
    Ok(())
}

impl Inner {
    /// Number of files that are not encrypted with the active key yet.
    async fn left(&self) -> Result<usize, Unfinished> {
        let snapshots = self.snapshots.clone();
        let foreign = disk::run(&*self.disk, move || Ok(snapshots.foreign())).await??;
        Ok(self.log.foreign().len() + foreign.len() + usize::from(self.is_local_foreign().await?))
    }

    async fn is_local_foreign(&self) -> Result<bool, local::Error> {
        match &self.local {
            Some(local) => local.is_foreign().await,
            None => Ok(false),
        }
    }

    async fn publish_problem(&self, problem: Option<String>) {
        let key = self.keys.active_id();
        let snapshots = self.snapshots.clone();
        let foreign = disk::run(&*self.disk, move || Ok(snapshots.foreign())).await;
        let foreign = foreign.ok().and_then(Result::ok).map(|foreign| foreign.len());
        let log_files = self.log.foreign().len();
        let old_keys: Vec<KeyId> = self.keys.ids().into_iter().filter(|id| Some(*id) != key).collect();
        // If the local database cannot be checked, assume that it is not encrypted with the active key yet.
        let local = key.is_some() && self.is_local_foreign().await.unwrap_or(true);
        let settled = old_keys.is_empty() && log_files == 0 && foreign == Some(0) && !local && problem.is_none();
        let status = EncryptionStatus {
            settled,
            key,
            old_keys,
            kek: self.keys.kek_id(),
            log_files: log_files as u64,
            snapshots: foreign.unwrap_or(0) as u64,
            problem,
        };
        // A rotation may have begun while the files were checked. The status of the earlier key would then report it as finished.
        self.encryption.told.send_if_modified(|told| {
            let is_current = self.keys.active_id() == key;
            if is_current {
                *told = status;
            }
            is_current
        });
    }
}
