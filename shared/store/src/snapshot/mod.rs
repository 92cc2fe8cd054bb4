//! Snapshots of the state. They are written while the store keeps running, and the two newest generations are kept.
//!
//! - A file gets its final name only when its content is durable.
//! - The previous generation is kept until the next snapshot is durable, and the log is purged only up to that generation
//!   ([`SnapshotFolder::purgeable`]). So one damaged file loses nothing.
//! - A snapshot from the leader is stored twice until the next snapshot is made. If a single copy were damaged, this node would have no
//!   earlier log to rebuild its state from.
//! - A file that is being sent to another node is kept until the transfer is complete. The log entries that follow the snapshot are kept a
//!   while longer ([`transfers`]).
//!
//! With encryption, each file is encrypted as a whole (`crate::seal::file`).
mod file;
mod reseal;
#[cfg(test)]
mod tests;
mod transfers;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::watch;
use ursa_state::{SnapshotError, StoreState};

use file::Intact;
pub use file::SnapshotHeader;
use transfers::Transfers;

use crate::defects::{self, InjectedDefect};
use crate::disk::{DiskFile, FileSystem};
use crate::entry::EntryId;
use crate::seal::{self, DataKey, DataKeyRing};

const SUFFIX: &str = ".snap";
/// Suffix of the second copy of a snapshot from the leader. Its name sorts before that of the first copy.
const AGAIN: &str = "-again.snap";
/// Suffix of a file that is being written.
const NEW: &str = ".new";
/// Suffix of a damaged file. It is kept for analysis and never read.
const DAMAGED: &str = ".damaged";
/// Number of intact files that are kept.
const GENERATIONS: usize = 2;

/// Errors of snapshots, grouped by what the operator can do about them.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Error of the file system.
    #[error("cannot {action} {}", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// The file is incomplete or damaged.
    #[error("{} is damaged: {reason}", path.display())]
    Damaged { path: PathBuf, reason: String },
    /// The snapshot was written by a newer program.
    #[error("{} has format {found}, this program knows up to {known}; run the version that wrote it, or a newer one", path.display())]
    Newer { path: PathBuf, found: u32, known: u32 },
    /// The key that encrypts the snapshot is missing.
    #[error("{} cannot be decrypted", path.display())]
    Key { path: PathBuf, source: seal::Error },
    /// The state document in the snapshot cannot be written or read.
    #[error("{}", path.display())]
    State { path: PathBuf, source: SnapshotError },
}

impl Error {
    /// Whether this error means that the snapshot is damaged, so that an older snapshot may be used instead. Other errors mean only that
    /// the snapshot cannot be read now. It may still be intact.
    fn is_damage(&self) -> bool {
        match self {
            Self::Damaged { .. }
            | Self::State {
                source: SnapshotError::Json(_) | SnapshotError::History(_),
                ..
            } => true,
            Self::Io { .. }
            | Self::Key { .. }
            | Self::Newer { .. }
            | Self::State {
                source: SnapshotError::Format { .. } | SnapshotError::Io(_),
                ..
            } => false,
        }
    }
}

impl Error {
    /// Whether this error means that the disk is full or read-only. The caller can then retry, even after a failed sync, because the
    /// incomplete snapshot file is deleted and written again.
    pub(crate) fn is_refusal(&self) -> bool {
        match self {
            Self::Io { source, .. }
            | Self::State {
                source: SnapshotError::Io(source),
                ..
            } => crate::disk::is_refusal(source),
            Self::State { .. } | Self::Damaged { .. } | Self::Newer { .. } | Self::Key { .. } => false,
        }
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        Self::other(error)
    }
}

/// A snapshot file.
#[derive(Clone, Debug)]
pub struct RaftSnapshot {
    pub disk: Arc<dyn FileSystem>,
    pub path: PathBuf,
    keys: DataKeyRing,
    /// The open temporary file of a snapshot that is received from the leader. It is `None` for a stored snapshot.
    content: Option<Arc<dyn DiskFile>>,
    /// Set for a temporary file, which is deleted when the last clone of this value is dropped.
    _aside: Option<Arc<Aside>>,
}

/// Deletes its file when it is dropped.
#[derive(Debug)]
struct Aside {
    disk: Arc<dyn FileSystem>,
    path: PathBuf,
}

impl Drop for Aside {
    fn drop(&mut self) {
        // If the removal fails, the next start deletes the file.
        if let Err(error) = self.disk.remove(&self.path) {
            tracing::debug!(path = %self.path.display(), %error, "cannot remove a received snapshot");
        }
    }
}

impl RaftSnapshot {
    /// Wraps a temporary file from [`SnapshotFolder::receiving`]. The file is deleted when the last clone is dropped.
    pub fn aside(disk: Arc<dyn FileSystem>, path: PathBuf, content: Arc<dyn DiskFile>) -> Self {
        let aside = Aside {
            disk: disk.clone(),
            path: path.clone(),
        };
        Self {
            disk,
            path,
            keys: DataKeyRing::default(),
            content: Some(content),
            _aside: Some(Arc::new(aside)),
        }
    }

    /// Checks the whole file and returns its description. Blocks on the disk.
    ///
    /// # Errors
    /// The file is damaged or cannot be read.
    pub fn check(&self) -> Result<SnapshotHeader, Error> {
        Ok(Intact::check(self.open()?, &self.path)?.meta)
    }

    /// Opens its content, which is decrypted while it is read. Blocks on the disk.
    ///
    /// # Errors
    /// The file is damaged or cannot be read.
    pub fn open(&self) -> Result<Arc<dyn DiskFile>, Error> {
        match &self.content {
            Some(content) => Ok(content.clone()),
            None => file::open(&*self.disk, &self.path, &self.keys),
        }
    }
}

/// A snapshot in memory.
#[derive(Debug)]
pub struct LoadedSnapshot {
    pub meta: SnapshotHeader,
    pub state: StoreState,
    pub path: PathBuf,
}

/// The folder of snapshots. Its calls block on the disk.
#[derive(Debug)]
pub struct SnapshotFolder {
    disk: Arc<dyn FileSystem>,
    dir: PathBuf,
    keys: DataKeyRing,
    /// Held while files are added or removed.
    files: Mutex<()>,
    /// Number of files created by [`SnapshotFolder::receiving`].
    received: AtomicU64,
    /// Known snapshots, newest first.
    known: Mutex<Vec<(SnapshotHeader, PathBuf)>>,
    transfers: Mutex<Transfers>,
    purgeable: watch::Sender<Option<EntryId>>,
}

impl SnapshotFolder {
    /// Opens the folder, and creates it if it is missing. Loads the newest intact snapshot. Damaged snapshots are logged and renamed, and
    /// their errors are returned. The caller must check that the log has all entries after the loaded snapshot.
    ///
    /// # Errors
    /// See [`Error`]. A damaged snapshot is returned in the result, and is not an error.
    pub fn open(disk: Arc<dyn FileSystem>, dir: &Path, keys: &DataKeyRing) -> Result<(Self, Option<LoadedSnapshot>, Vec<Error>), Error> {
        let io = |action| {
            move |source| Error::Io {
                action,
                path: dir.to_owned(),
                source,
            }
        };
        disk.create_dir(dir).map_err(io("make"))?;
        let names = disk.list(dir).map_err(io("list"))?;
        for name in names.iter().filter(|name| name.ends_with(NEW)) {
            disk.remove(&dir.join(name)).map_err(io("clean up"))?;
        }
        let mut paths: Vec<PathBuf> = names
            .iter()
            .filter(|name| name.ends_with(SUFFIX))
            .map(|name| dir.join(name))
            .collect();
        paths.sort();
        paths.reverse();
        let (mut known, mut loaded, mut damaged) = (Vec::new(), None, Vec::new());
        for path in paths {
            match check_one(&*disk, &path, keys, loaded.is_none()) {
                Ok((meta, state)) => {
                    if let Some(state) = state {
                        loaded = Some(LoadedSnapshot {
                            meta: meta.clone(),
                            state,
                            path: path.clone(),
                        });
                    }
                    known.push((meta, path));
                }
                Err(error) if error.is_damage() => {
                    tracing::error!(error = %ursa_runtime::error::ErrorChain(&error), "moved a damaged snapshot aside; using an older one and the log");
                    let mut aside = path.clone().into_os_string();
                    aside.push(DAMAGED);
                    disk.rename(&path, Path::new(&aside))
                        .and_then(|()| disk.sync_dir(dir))
                        .map_err(io("set aside a file in"))?;
                    damaged.push(error);
                }
                Err(error) => return Err(error),
            }
        }
        let snapshots = Self {
            disk,
            dir: dir.to_owned(),
            keys: keys.clone(),
            files: Mutex::new(()),
            received: AtomicU64::new(0),
            known: Mutex::new(known),
            transfers: Mutex::default(),
            purgeable: watch::Sender::new(None),
        };
        snapshots.drop_old();
        Ok((snapshots, loaded, damaged))
    }

    /// Returns a watch of the entry up to which the log may be purged: the last entry of the older snapshot generation. It is `None` until
    /// there are two generations.
    pub fn purgeable(&self) -> watch::Receiver<Option<EntryId>> {
        self.purgeable.subscribe()
    }

    /// The newest snapshot.
    pub fn newest(&self) -> Option<(SnapshotHeader, RaftSnapshot)> {
        let known = self.known.lock();
        let (meta, path) = known.first()?;
        Some((meta.clone(), self.at(path.clone())))
    }

    /// Size of the newest snapshot in bytes; 0 if none can be read. Blocks on the disk.
    pub(crate) fn newest_size(&self) -> u64 {
        let path = self.known.lock().first().map(|(_, path)| path.clone());
        let size = path.and_then(|path| self.disk.open(&path).and_then(|file| file.size()).ok());
        size.unwrap_or_default()
    }

    fn at(&self, path: PathBuf) -> RaftSnapshot {
        RaftSnapshot {
            disk: self.disk.clone(),
            path,
            keys: self.keys.clone(),
            content: None,
            _aside: None,
        }
    }

    /// Returns the snapshot to send to a node. It prefers a snapshot with an unfinished transfer, so that the transfer can resume.
    /// Otherwise it returns the newest.
    pub(crate) fn to_send(&self) -> Option<(SnapshotHeader, RaftSnapshot)> {
        let under_way = self.transfers.lock().under_way().map(Path::to_owned);
        let known = under_way.and_then(|path| self.known.lock().iter().find(|(_, have)| *have == path).cloned());
        match known {
            Some((meta, path)) => Some((meta, self.at(path))),
            None => self.newest(),
        }
    }

    /// Protects this snapshot from deletion while it is being sent to `node`.
    pub(crate) fn begin_sending(&self, node: u64, snapshot: &RaftSnapshot) {
        let known = self.known.lock();
        let meta = known.iter().find(|(_, path)| *path == snapshot.path);
        if let Some(last) = meta.and_then(|(meta, _)| meta.last) {
            self.transfers.lock().begin(node, &snapshot.path, last);
        }
        drop(known);
        self.tell_purgeable();
    }

    /// Records that the transfer to `node` has ended.
    pub(crate) fn end_sending(&self, node: u64, arrived: bool) {
        self.transfers.lock().end(node, arrived);
        self.drop_old();
    }

    /// Saves a snapshot durably, and deletes generations that are no longer needed.
    ///
    /// # Errors
    /// The snapshot was not saved. The earlier snapshots still exist.
    pub fn save(&self, meta: &SnapshotHeader, state: &StoreState) -> Result<RaftSnapshot, Error> {
        self.place(meta, SUFFIX, |file, path| file::write(file, path, meta, state))
    }

    /// Loads a snapshot from the leader, and durably stores two copies of it. A snapshot that this node made itself is only loaded.
    ///
    /// # Errors
    /// The snapshot is damaged or cannot be copied.
    pub fn adopt(&self, from: &RaftSnapshot) -> Result<LoadedSnapshot, Error> {
        let intact = Intact::check(from.open()?, &from.path)?;
        let state = intact.state(&from.path)?;
        let ours = self.known.lock().iter().any(|(_, path)| *path == from.path) && Arc::ptr_eq(&self.disk, &from.disk);
        let path = if ours {
            from.path.clone()
        } else {
            let copy = |file: &dyn crate::disk::DiskFile, path: &Path| {
                intact.copy_to(file).map_err(|source| Error::Io {
                    action: "copy to",
                    path: path.to_owned(),
                    source,
                })
            };
            let path = self.place(&intact.meta, SUFFIX, copy)?.path;
            self.place(&intact.meta, AGAIN, copy)?;
            path
        };
        Ok(LoadedSnapshot {
            meta: intact.meta,
            state,
            path,
        })
    }

    /// Creates an empty temporary file for a snapshot from the leader. Write it sequentially. Leftover files are deleted at the next start:
    /// they cannot be decrypted then, because their key exists only in this process.
    ///
    /// # Errors
    /// The file cannot be created.
    pub fn receiving(&self) -> Result<(Arc<dyn crate::disk::DiskFile>, PathBuf), Error> {
        let number = self.received.fetch_add(1, Ordering::Relaxed);
        let path = self.dir.join(format!("received-{number}{NEW}"));
        let made = self.disk.create(&path).and_then(|file| match self.keys.active_id() {
            None => Ok(file),
            Some(_) => Ok(Arc::new(seal::file::Writer::new(file, Arc::new(DataKey::ephemeral()?))?) as Arc<dyn DiskFile>),
        });
        match made {
            Ok(file) => Ok((file, path)),
            Err(source) => Err(Error::Io {
                action: "make",
                path,
                source,
            }),
        }
    }

    fn place(
        &self,
        meta: &SnapshotHeader,
        suffix: &str,
        fill: impl FnOnce(&dyn crate::disk::DiskFile, &Path) -> Result<(), Error>,
    ) -> Result<RaftSnapshot, Error> {
        let _files = self.files.lock();
        let path = self.dir.join(name(meta.last, suffix));
        self.put(&path, fill)?;
        self.register(meta.clone(), path.clone());
        Ok(self.at(path))
    }

    /// Writes a file durably, with encryption. `path` has its old or its new content at any time.
    fn put(&self, path: &Path, fill: impl FnOnce(&dyn crate::disk::DiskFile, &Path) -> Result<(), Error>) -> Result<(), Error> {
        let mut aside = path.to_owned().into_os_string();
        aside.push(NEW);
        let aside = PathBuf::from(aside);
        let io = |action| {
            let path = aside.clone();
            move |source| Error::Io { action, path, source }
        };
        match self.disk.remove(&aside) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(io("remove")(error)),
            _ => {}
        }
        let file = self.disk.create(&aside).map_err(io("make"))?;
        let filled = match self.keys.active() {
            None => fill(&*file, &aside),
            Some(key) => seal::file::Writer::new(file.clone(), key)
                .map_err(io("write"))
                .and_then(|sealed| fill(&sealed, &aside).map(|()| sealed))
                .and_then(|sealed| sealed.finish().map_err(io("write"))),
        };
        let synced = filled.and_then(|()| match defects::on(InjectedDefect::SnapshotNotSynced) {
            true => Ok(()),
            false => file.sync_data().map_err(io("sync")),
        });
        if let Err(error) = synced {
            // Remove the unfinished file, to free its space on a disk that may be full. If that fails, the next attempt removes it.
            let _ = self.disk.remove(&aside);
            return Err(error);
        }
        self.disk.rename(&aside, path).map_err(io("give its final name to"))?;
        self.disk.sync_dir(&self.dir).map_err(io("sync the folder of"))
    }

    /// Adds a durable snapshot, and deletes those that are no longer needed.
    fn register(&self, meta: SnapshotHeader, path: PathBuf) {
        let mut known = self.known.lock();
        known.retain(|(_, have)| *have != path);
        known.push((meta, path));
        known.sort_by(|(_, a), (_, b)| b.cmp(a));
        drop(known);
        self.drop_old();
    }

    /// Keeps the two newest files and those that are being sent. If a power loss undoes a deletion, the next start repeats it.
    fn drop_old(&self) {
        let old: Vec<(SnapshotHeader, PathBuf)> = {
            let (mut known, mut transfers) = (self.known.lock(), self.transfers.lock());
            transfers.forget();
            let keep = known.len().min(GENERATIONS);
            let (stay, old) = known.split_off(keep).into_iter().partition(|(_, path)| transfers.needs(path));
            known.extend::<Vec<_>>(stay);
            old
        };
        for (_, path) in old {
            if let Err(error) = self.disk.remove(&path) {
                tracing::warn!(path = %path.display(), %error, "cannot remove an old snapshot");
            }
        }
        self.tell_purgeable();
    }

    fn tell_purgeable(&self) {
        let (known, transfers) = (self.known.lock(), self.transfers.lock());
        let behind = behind_oldest(&known);
        self.purgeable.send_replace(match transfers.floor() {
            Some(floor) => behind.map(|behind| behind.min(floor)),
            None => behind,
        });
    }
}

/// The last log entry that the older of the two kept snapshots covers.
fn behind_oldest(known: &[(SnapshotHeader, PathBuf)]) -> Option<EntryId> {
    let newest = defects::on(InjectedDefect::PurgedBehindNewest);
    known.get(if newest { 0 } else { GENERATIONS - 1 })?.0.last
}

/// Returns the file name of a snapshot. Names sort like the entries: by index, then by term.
fn name(last: Option<EntryId>, suffix: &str) -> String {
    let last = last.unwrap_or(EntryId { term: 0, index: 0 });
    format!("{:020}-{:020}{suffix}", last.index, last.term)
}

fn check_one(disk: &dyn FileSystem, path: &Path, keys: &DataKeyRing, load: bool) -> Result<(SnapshotHeader, Option<StoreState>), Error> {
    let intact = Intact::check(file::open(disk, path, keys)?, path)?;
    let state = if load { Some(intact.state(path)?) } else { None };
    Ok((intact.meta, state))
}
