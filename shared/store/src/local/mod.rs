//! The node's local database, in sled. It holds data that may be lost and that the other nodes do not need: events ([`events`]), the
//! observed state of zones, and the history of a zone's traffic. No acknowledged write is stored here.
//!
//! Writes to the store never wait for this database. sled's `flush` does not sync, so a power loss can silently destroy any part of it. The database
//! is therefore reused only after a clean close or within the same boot of the machine, and only if every value is intact. Otherwise the intact
//! values are copied to a new database, and [`LocalDb::loss_count`] shows that it may be incomplete.
mod compaction;
mod db;
pub mod events;
mod marks;
#[cfg(test)]
mod tests;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::RwLock;
use sha2::{Digest, Sha256};
use tokio::sync::watch;
use ursa_runtime::error::ErrorChain;
use ursa_runtime::lease::{self, Deadline};

pub(crate) use db::Db;
pub use db::{LocalDbTable, LocalWriteBatch};

use crate::disk::{FileSystem, is_refusal};
use crate::folder::DataFolder;
use crate::log::DiskWriteRefused;
use crate::seal::DataKeyRing;

/// Errors of the database.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot {action} {}", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("its database cannot be used")]
    Sled(#[from] sled::Error),
    #[error("its content differs from what was written: {0}")]
    Damaged(String),
    #[error("it is closed")]
    Closed,
    #[error("it did not answer in time")]
    Slow,
    /// The disk rejects writes at the moment, so the operation was not attempted.
    #[error("the disk refuses writes")]
    Refused,
}

/// Name of the database's folder in the data folder.
const DIR: &str = "local";
/// Folder in which earlier versions had a copy of the replicated state. It is deleted.
const LEGACY_CACHE_DIR: &str = "cache";
/// Timeout of a database operation. sled can hang on damaged files, and callers must not hang with it.
const OP_TIMEOUT: Duration = Duration::from_secs(10);
/// Like [`OP_TIMEOUT`], but for reading the whole database at startup or copying it. It is enough for 1 GiB on a slow disk.
const FULL_SCAN_TIMEOUT: Duration = Duration::from_secs(5 * 60);
/// Timeout for reading a database that may be damaged. Reading 64 MiB takes a second.
const RESCUE: Duration = Duration::from_secs(30);
/// Time limit for copying the observed state out of a damaged database. The zones resend whatever was not copied.
const RESCUE_COPY_LIMIT: Duration = Duration::from_secs(10);

/// A key and its value.
type Row = (Vec<u8>, Vec<u8>);

/// Handle to the database; clones share it.
#[derive(Clone)]
pub struct LocalDb(Arc<Inner>);

impl std::fmt::Debug for LocalDb {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LocalDb").field("dir", &self.0.dir).finish_non_exhaustive()
    }
}

struct Inner {
    dir: PathBuf,
    keys: DataKeyRing,
    state: RwLock<State>,
    /// Becomes true when the first attempt to open or replace the database has ended, even if it failed.
    opened: watch::Sender<bool>,
    /// Number of times since the process started that the database was replaced by an empty or possibly incomplete one.
    emptied: AtomicU64,
    /// The size of the files, in bytes, above which the database is next checked for wasted space.
    next_compaction: AtomicU64,
    refused: watch::Receiver<Option<DiskWriteRefused>>,
}

enum State {
    /// The database is being opened, or could not be opened.
    Without,
    Open(Db),
    Closed,
}

impl LocalDb {
    /// Opens the database of a data folder on a separate thread. Creates an empty database if the existing one cannot be reused. Returns
    /// `None` for a simulated disk, because sled needs real files. `refused` tells whether the disk refuses writes.
    pub(crate) fn open(
        disk: &dyn FileSystem,
        folder: &DataFolder,
        keys: &DataKeyRing,
        refused: watch::Receiver<Option<DiskWriteRefused>>,
    ) -> Option<Self> {
        let local = Self::new(disk.real_path(&folder.part(DIR))?, keys.clone(), refused);
        let before = disk.real_path(&folder.part(LEGACY_CACHE_DIR));
        let opening = local.clone();
        let thread = std::thread::Builder::new().name("store-local".to_owned());
        let started = thread.spawn(move || {
            // Delete the cache folder of earlier versions. Errors are ignored, because nothing reads that folder any more.
            let _ = before.map(std::fs::remove_dir_all);
            opening.begin(&marks::boot_id());
            opening.0.opened.send_replace(true);
        });
        started
            .inspect_err(|error| tracing::warn!(%error, "events are not stored: cannot start the local database's thread"))
            .ok()
            .map(|_| local)
    }

    fn new(dir: PathBuf, keys: DataKeyRing, refused: watch::Receiver<Option<DiskWriteRefused>>) -> Self {
        Self(Arc::new(Inner {
            dir,
            keys,
            state: RwLock::new(State::Without),
            opened: watch::Sender::new(false),
            emptied: AtomicU64::new(0),
            next_compaction: AtomicU64::new(0),
            refused,
        }))
    }

    /// Opens the existing database if it may be used again, or makes an empty one.
    fn begin(&self, boot_id: &str) {
        match self.found_or_made(boot_id) {
            Ok(db) => {
                let mut state = self.0.state.write();
                if matches!(*state, State::Closed) {
                    db.let_go();
                } else {
                    *state = State::Open(db);
                }
            }
            Err(error) => tracing::warn!(error = %ErrorChain(&error), "events are not stored until the local database can be opened"),
        }
    }

    fn found_or_made(&self, boot_id: &str) -> Result<Db, Error> {
        let dir = &self.0.dir;
        let before = marks::databases(dir);
        if marks::begin(dir, boot_id)? {
            for (_, path) in &before {
                if let Some(db) = self.usable(path)? {
                    remove_all_but(dir, path)?;
                    return Ok(db);
                }
            }
        }
        if !before.is_empty() {
            self.0.emptied.fetch_add(1, Ordering::AcqRel);
        }
        for (_, path) in &before {
            if let Some((db, kept)) = self.rescued(path)? {
                remove_all_but(dir, &kept)?;
                marks::mark_used(dir, boot_id)?;
                return Ok(db);
            }
        }
        // Always pick a new folder name, because an earlier copy attempt that timed out may still be writing to its folder.
        let next = marks::next(dir);
        marks::wipe(dir, boot_id)?;
        Db::open(&next, &self.0.keys)
    }

    /// Copies the intact values of the database at `path` into a new one, and returns it with its folder. `None` if the old one cannot be read. An
    /// error is returned only if the disk refuses writes.
    fn rescued(&self, path: &Path) -> Result<Option<(Db, PathBuf)>, Error> {
        let next = marks::next(&self.0.dir);
        let (from, to, keys) = (path.to_owned(), next.clone(), self.0.keys.clone());
        let (done, answer) = mpsc::sync_channel(1);
        let thread = std::thread::Builder::new().name("store-rescue".to_owned());
        let started = thread.spawn(move || done.send(Db::rescue(&from, &to, &keys, Deadline::after(RESCUE_COPY_LIMIT))));
        let problem = match started.map(|_| answer.recv_timeout(RESCUE)) {
            Ok(Ok(Ok((db, events)))) => {
                tracing::info!(
                    events,
                    "the local database was not closed cleanly; its intact records were recovered"
                );
                return Ok(Some((db, next)));
            }
            Ok(Ok(Err(error))) if is_full(&error) => {
                remove(&next)?;
                return Err(error);
            }
            Ok(Ok(Err(error))) => ErrorChain(&error).to_string(),
            Ok(Err(_)) => "it did not answer in time".to_owned(),
            Err(error) => error.to_string(),
        };
        tracing::warn!(path = %path.display(), error = problem, "cannot read the local database: its events and the observed state are dropped");
        Ok(None)
    }

    /// Opens the database at `path`. Returns `None` if it is damaged, and an error only if the disk refuses writes.
    fn usable(&self, path: &Path) -> Result<Option<Db>, Error> {
        match Db::open(path, &self.0.keys) {
            Ok(db) => Ok(Some(db)),
            Err(error) if is_full(&error) => Err(error),
            Err(error) => {
                tracing::warn!(path = %path.display(), error = %ErrorChain(&error), "the local database is damaged: only its intact records are kept");
                Ok(None)
            }
        }
    }

    /// Waits until the first attempt to open the database has finished.
    ///
    /// # Errors
    /// Opening takes too long, or the database is closed.
    async fn opened(&self) -> Result<(), Error> {
        let mut opened = self.0.opened.subscribe();
        match lease::within(FULL_SCAN_TIMEOUT, opened.wait_for(|opened| *opened)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(Error::Closed),
            Err(_) => Err(Error::Slow),
        }
    }

    /// Runs `work` on a thread that may block.
    ///
    /// # Errors
    /// The errors of `work`, or there is no database.
    pub(crate) async fn ask<T: Send + 'static>(
        &self,
        limit: Duration,
        work: impl FnOnce(&Db) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        self.opened().await?;
        let local = self.clone();
        let asked = tokio::task::spawn_blocking(move || match &*local.0.state.read() {
            State::Open(db) => db::guarded(|| work(db)),
            State::Without | State::Closed => Err(Error::Closed),
        });
        match lease::within(limit, asked).await {
            Ok(answer) => answer.map_err(|_| Error::Closed)?,
            Err(_) => Err(Error::Slow),
        }
    }

    /// Applies changes; they are readable on return. Without [`LocalDb::flush`] they may be lost when the process ends.
    ///
    /// # Errors
    /// After an error, it is unknown what was changed. The exception is [`Error::Refused`], which means that nothing was changed.
    pub fn apply(&self, batch: LocalWriteBatch) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            self.takes()?;
            self.ask(OP_TIMEOUT, move |db| db.apply(batch)).await
        })
    }

    /// Flushes all changes to the operating system, so that they survive the end of the process.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn flush(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            self.takes()?;
            self.ask(OP_TIMEOUT, Db::flush).await
        })
    }

    /// A counter that increases whenever earlier writes may have been lost.
    pub fn loss_count(&self) -> u64 {
        self.0.emptied.load(Ordering::Acquire)
    }

    /// Reads one value.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn get(&self, table: LocalDbTable, key: Vec<u8>) -> BoxFuture<'_, Result<Option<Vec<u8>>, Error>> {
        Box::pin(self.ask(OP_TIMEOUT, move |db| db.get(table, &key)))
    }

    /// Reads all rows of a table, ordered by key.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn all(&self, table: LocalDbTable) -> BoxFuture<'_, Result<Vec<Row>, Error>> {
        Box::pin(self.ask(FULL_SCAN_TIMEOUT, move |db| {
            let mut all = Vec::new();
            db.scan(table, (&[], &[u8::MAX; 64]), false, |key, value| {
                all.push((key.to_vec(), value.open()?));
                Ok(std::ops::ControlFlow::Continue(()))
            })?;
            Ok(all)
        }))
    }

    /// Calls `see` for each row of a table whose key is in `first..=last`, in key order, on a thread that may block. Returns the final `state`.
    ///
    /// # Errors
    /// See [`Error`]. The time limit is 10 s.
    pub fn fold<T: Send + 'static>(
        &self,
        table: LocalDbTable,
        (first, last): (Vec<u8>, Vec<u8>),
        mut state: T,
        mut see: impl FnMut(&mut T, &[u8], &[u8]) + Send + 'static,
    ) -> BoxFuture<'_, Result<T, Error>> {
        Box::pin(self.ask(OP_TIMEOUT, move |db| {
            db.scan(table, (&first, &last), false, |key, value| {
                see(&mut state, key, &value.open()?);
                Ok(std::ops::ControlFlow::Continue(()))
            })?;
            Ok(state)
        }))
    }

    fn takes(&self) -> Result<(), Error> {
        match &*self.0.refused.borrow() {
            None => Ok(()),
            Some(_) => Err(Error::Refused),
        }
    }

    /// Waits until the disk accepts writes.
    pub(crate) async fn has_room(&self) {
        let mut refused = self.0.refused.clone();
        // This wait fails only after the Raft log has shut down, and then there is nothing to wait for.
        let _ = refused.wait_for(Option::is_none).await;
    }

    /// Reopens the database after an error. Creates an empty database if the old one is damaged.
    pub(crate) async fn reopen(&self) {
        let local = self.clone();
        let mended = tokio::task::spawn_blocking(move || {
            {
                let mut state = local.0.state.write();
                if matches!(*state, State::Closed) {
                    return;
                }
                if let State::Open(db) = std::mem::replace(&mut *state, State::Without) {
                    db.let_go();
                }
            }
            local.begin(&marks::boot_id());
        });
        if lease::within(FULL_SCAN_TIMEOUT, mended).await.is_err() {
            tracing::warn!("events are not stored: opening the local database timed out");
        }
    }

    /// Whether the database must be re-encrypted because it does not use the active data key.
    ///
    /// # Errors
    /// The database does not respond in time, or is closed.
    pub(crate) async fn is_foreign(&self) -> Result<bool, Error> {
        self.opened().await?;
        let local = self.clone();
        let asked = tokio::task::spawn_blocking(move || match &*local.0.state.read() {
            State::Open(db) => db.key_id() != local.0.keys.active_id(),
            // No database is open. But the disk may still hold old databases that use an old key, if they could not be opened or deleted.
            State::Without => local.0.keys.active_id().is_some() && !marks::databases(&local.0.dir).is_empty(),
            State::Closed => false,
        });
        match lease::within(OP_TIMEOUT, asked).await {
            Ok(answer) => answer.map_err(|_| Error::Closed),
            Err(_) => Err(Error::Slow),
        }
    }

    /// Re-encrypts the database with the active key, by copying it to a new database and deleting the old one. Does nothing if it already
    /// uses the active key. If copying fails, the content is dropped.
    ///
    /// # Errors
    /// After an error, the old database may still exist.
    pub(crate) async fn reseal(&self) -> Result<(), Error> {
        self.opened().await?;
        let local = self.clone();
        let done = tokio::task::spawn_blocking(move || local.copy_to_active());
        match lease::within(FULL_SCAN_TIMEOUT, done).await {
            Ok(answer) => answer.map_err(|_| Error::Closed)?,
            Err(_) => Err(Error::Slow),
        }
    }

    fn copy_to_active(&self) -> Result<(), Error> {
        let Inner { dir, keys, state, .. } = &*self.0;
        // The write lock blocks all readers and writers during the copy.
        let mut state = state.write();
        let copied = match &*state {
            State::Closed => return Ok(()),
            State::Open(db) if db.key_id() == keys.active_id() => return Ok(()),
            State::Open(db) => db.copy(&marks::next(dir), keys.active()),
            State::Without => Err(Error::Closed),
        };
        if let State::Open(old) = std::mem::replace(&mut *state, State::Without) {
            old.let_go();
        }
        match copied {
            Ok(db) => {
                let old = marks::databases(dir);
                old.iter().skip(1).try_for_each(|(_, path)| remove(path))?;
                *state = State::Open(db);
            }
            Err(error) => {
                tracing::warn!(error = %ErrorChain(&error), "cannot re-encrypt the local database: its events and the observed state are dropped");
                self.0.emptied.fetch_add(1, Ordering::AcqRel);
                marks::wipe(dir, &marks::boot_id())?;
                *state = State::Open(Db::open(&marks::next(dir), keys)?);
            }
        }
        Ok(())
    }

    /// Makes everything durable, and marks the database as cleanly closed.
    pub(crate) async fn close(&self) {
        let local = self.clone();
        let closed = async {
            // Wait until the database is open. Otherwise the opening thread could write to it after it was closed.
            let mut opened = self.0.opened.subscribe();
            let _ = opened.wait_for(|opened| *opened).await;
            tokio::task::spawn_blocking(move || local.end()).await
        };
        let problem = match lease::within(OP_TIMEOUT, closed).await {
            Ok(Ok(Ok(()))) => return,
            Ok(Ok(Err(error))) => ErrorChain(&error).to_string(),
            Ok(Err(error)) => error.to_string(),
            Err(late) => late.to_string(),
        };
        tracing::warn!(
            error = problem,
            "the local database was not closed cleanly: its events may be lost at the next start"
        );
    }

    fn end(&self) -> Result<(), Error> {
        let State::Open(db) = std::mem::replace(&mut *self.0.state.write(), State::Closed) else {
            return Ok(());
        };
        let flushed = db::guarded(|| db.flush());
        db.let_go();
        flushed.and_then(|()| marks::end(&self.0.dir))
    }
}

/// Hashes these texts into a database key, so that they do not appear in plaintext on the disk.
pub fn digest(parts: &[&str]) -> [u8; 16] {
    let mut hash = Sha256::new();
    for part in parts {
        hash.update((part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    let all: [u8; 32] = hash.finalize().into();
    let mut key = [0; 16];
    key.iter_mut().zip(all).for_each(|(to, from)| *to = from);
    key
}

/// Whether the disk refuses writes.
fn is_full(error: &Error) -> bool {
    matches!(error, Error::Sled(sled::Error::Io(why)) if is_refusal(why))
}

/// Deletes the databases in `dir`, except the one at `kept`.
fn remove_all_but(dir: &Path, kept: &Path) -> Result<(), Error> {
    let others = marks::databases(dir).into_iter().filter(|(_, path)| path != kept);
    others.map(|(_, path)| path).try_for_each(|path| remove(&path))
}

fn remove(path: &Path) -> Result<(), Error> {
    std::fs::remove_dir_all(path).map_err(|source| Error::Io {
        action: "remove",
        path: path.to_owned(),
        source,
    })
}
