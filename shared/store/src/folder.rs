//! The data folder of a node.
//!
//! | name | content |
//! |---|---|
//! | `VERSION` | version of this layout |
//! | `node.json` | the node's id, the id of the folder, the last starts |
//! | `keys.json` | the wrapped data keys, see [`crate::seal`] |
//! | `encryption.key` | the key that wraps them, unless it is kept elsewhere |
//! | `peers.json` | in a group: the data folder of each member, see `net::known` |
//! | `confirmed` | how far the log was when it was last written, see `raft::confirmed` |
//! | `level` | the feature level, from 2 on |
//! | `log/`, `snapshots/` | see [`crate::log`] and [`crate::snapshot`] |
//!
//! A folder that has a newer version, belongs to another node or has lost its log is refused before anything in it is changed.
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use serde::{Deserialize, Serialize};
use ursa_runtime::lock::{self, DataFolderLock};
use ursa_state::HistoryId;
use uuid::Uuid;

use crate::disk::{self, FileSystem};

/// The layout version that this program writes. Version 2 added the folder's id and its start count, and version 3 added encryption. Older
/// folders are upgraded.
pub const VERSION: u32 = 3;
/// Maximum size of `VERSION` or `node.json`, in bytes.
const MAX_FILE: u64 = 64 << 10;
/// Maximum number of instance ids that are kept. Each start of the node creates one id. The ids reveal whether this node or another member
/// runs on an old copy of its data folder, see `net::known`.
const MAX_INSTANCE_IDS: usize = 64;

/// Why a data folder cannot be used. Each message tells the operator what to do.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Another process uses the folder.
    #[error(transparent)]
    Locked(#[from] lock::Error),
    /// Error of the file system.
    #[error("cannot {action} {}", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        source: std::io::Error,
    },
    /// The folder was written by a newer program.
    #[error(
        "the data folder {} has version {found}, this program knows up to {known}: run the version that wrote it, or a newer one, \
         or give this node an empty folder",
        dir.display()
    )]
    Newer { dir: PathBuf, found: u32, known: u32 },
    /// The folder belongs to another node.
    #[error(
        "the data folder {} belongs to node {found}, this is node {given}: configure node id {found}, or give node {given} a folder of its own",
        dir.display()
    )]
    OtherNode { dir: PathBuf, found: u64, given: u64 },
    /// A file that describes the folder cannot be read.
    #[error("{} cannot be understood ({reason}): restore it, or give this node an empty folder", path.display())]
    Damaged { path: PathBuf, reason: String },
}

/// Content of `node.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Node {
    node_id: u64,
    /// The history id. It is set once the first log entry has been applied. From then on, an empty log is an error.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    history: Option<HistoryId>,
    /// Random id of this data folder. If the node starts again with a new, empty folder, that folder gets a different id.
    #[serde(default = "Uuid::new_v4")]
    folder: Uuid,
    /// How often the folder was opened.
    #[serde(default)]
    start: u64,
    /// Random ids of the processes that opened the folder, oldest first, including the current one.
    #[serde(default, rename = "boots")]
    instance_ids: Vec<Uuid>,
    /// Whether the node has been admitted to a group with other members.
    #[serde(default)]
    formed: bool,
    /// Whether the node founded its Raft group. If so, an empty log is an error.
    #[serde(default)]
    founder: bool,
    /// Whether the data is encrypted. If so, missing keys are an error.
    #[serde(default)]
    encrypted: bool,
}

/// A data folder that this process has locked. `DataFolder::open` returns the lock separately, and the log's writer holds it.
#[derive(Debug)]
pub struct DataFolder {
    disk: Arc<dyn FileSystem>,
    dir: PathBuf,
    node: Node,
    lock: WeakDataFolderLock,
}

/// A weak reference to the data folder's lock. Writers check it first, so that a late write cannot overwrite the data of the next process
/// that locks the folder.
#[derive(Clone, Debug)]
pub struct WeakDataFolderLock(Option<Weak<DataFolderLock>>);

impl WeakDataFolderLock {
    /// Keeps the folder locked for as long as the returned value lives.
    ///
    /// # Errors
    /// The lock of the folder was already released.
    pub fn upgrade(&self) -> std::io::Result<Option<Arc<DataFolderLock>>> {
        match &self.0 {
            None => Ok(None),
            Some(lock) => match lock.upgrade() {
                None => Err(std::io::Error::other("the lock of the data folder was released")),
                lock => Ok(lock),
            },
        }
    }
}

/// Whether a node was ever started in `dir`.
pub fn holds_node(dir: &Path) -> bool {
    dir.join("node.json").exists()
}

/// Returns the id of the node that `dir` belongs to, and whether that node has been admitted to a group. `None` if no node was started there. Blocks
/// on the disk.
///
/// # Errors
/// The folder cannot be read, or is damaged.
pub fn node_in(dir: &Path) -> std::io::Result<Option<(u64, bool)>> {
    let text = match std::fs::read(dir.join("node.json")) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        text => text?,
    };
    let node: Node = serde_json::from_slice(&text)?;
    Ok(Some((node.node_id, node.is_formed())))
}

impl Node {
    fn is_formed(&self) -> bool {
        self.formed || self.history.is_some()
    }
}

impl DataFolder {
    /// Opens and locks the folder, and creates it if it is missing. Blocks on the disk.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn open(disk: Arc<dyn FileSystem>, dir: &Path, node_id: u64) -> Result<(Self, Option<Arc<DataFolderLock>>), Error> {
        let io = |action, path: &Path| {
            let path = path.to_owned();
            move |source| Error::Io { action, path, source }
        };
        disk.create_dir(dir).map_err(io("make", dir))?;
        // Put the lock file in the log's subfolder, because the program that uses the store may lock the data folder itself.
        let lock = disk
            .real_path(&dir.join("log"))
            .map(|path| DataFolderLock::acquire(&path))
            .transpose()?
            .map(Arc::new);
        let version = dir.join("VERSION");
        let node_file = dir.join("node.json");
        let known = match read(&*disk, &version)? {
            Some(bytes) => {
                let text = String::from_utf8_lossy(&bytes);
                let found: u32 = text.trim().parse().map_err(|_| Error::Damaged {
                    path: version.clone(),
                    reason: "it is not a number".to_owned(),
                })?;
                if found > VERSION {
                    return Err(Error::Newer {
                        dir: dir.to_owned(),
                        found,
                        known: VERSION,
                    });
                }
                Some(found)
            }
            None => None,
        };
        let mut node = match read(&*disk, &node_file)? {
            Some(bytes) => {
                let node: Node = serde_json::from_slice(&bytes).map_err(|error| Error::Damaged {
                    path: node_file.clone(),
                    reason: error.to_string(),
                })?;
                if node.node_id != node_id {
                    return Err(Error::OtherNode {
                        dir: dir.to_owned(),
                        found: node.node_id,
                        given: node_id,
                    });
                }
                if known.is_none() {
                    return Err(Error::Damaged {
                        path: version,
                        reason: "it is missing".to_owned(),
                    });
                }
                node
            }
            None => {
                if has_log(&*disk, &dir.join("log")) {
                    return Err(Error::Damaged {
                        path: node_file,
                        reason: "it is missing".to_owned(),
                    });
                }
                Node {
                    node_id,
                    history: None,
                    folder: Uuid::new_v4(),
                    start: 0,
                    instance_ids: Vec::new(),
                    formed: false,
                    founder: false,
                    encrypted: false,
                }
            }
        };
        // Write the version file first, so that every folder with content has a version.
        if known != Some(VERSION) || node.start == 0 {
            disk::write_atomic(&*disk, &version, format!("{VERSION}\n").as_bytes()).map_err(io("write", &version))?;
        }
        node.start += 1;
        node.instance_ids.push(Uuid::new_v4());
        let excess = node.instance_ids.len().saturating_sub(MAX_INSTANCE_IDS);
        node.instance_ids.drain(..excess);
        let folder = Self {
            disk,
            dir: dir.to_owned(),
            node,
            lock: WeakDataFolderLock(lock.as_ref().map(Arc::downgrade)),
        };
        folder.write_node().map_err(io("write", &node_file))?;
        Ok((folder, lock))
    }

    /// Path of a file in the folder.
    pub fn part(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// The disk of the folder.
    pub fn disk(&self) -> &Arc<dyn FileSystem> {
        &self.disk
    }

    /// Whether the data is encrypted.
    pub fn is_encrypted(&self) -> bool {
        self.node.encrypted
    }

    /// Records that the data is encrypted from now on. Blocks on the disk.
    ///
    /// # Errors
    /// `node.json` cannot be written.
    pub fn note_encrypted(&mut self) -> std::io::Result<()> {
        if self.node.encrypted {
            return Ok(());
        }
        self.node.encrypted = true;
        self.write_node()
    }

    /// The id of the node that the folder belongs to.
    pub fn node_id(&self) -> u64 {
        self.node.node_id
    }

    /// Whether a log was ever written here.
    pub fn is_used(&self) -> bool {
        self.node.history.is_some()
    }

    /// The history id of the data in this folder. `None` until the first log entry has been applied.
    pub fn history(&self) -> Option<HistoryId> {
        self.node.history
    }

    /// The folder's id, and how often it was opened, including this time.
    pub fn id(&self) -> (Uuid, u64) {
        (self.node.folder, self.node.start)
    }

    /// Ids of the last processes that opened the folder, including this one.
    pub fn instance_ids(&self) -> &[Uuid] {
        &self.node.instance_ids
    }

    /// Whether the node has been admitted to a group with other members.
    pub fn is_formed(&self) -> bool {
        self.node.is_formed()
    }

    /// Whether the node has stored the identities of the other members. If so, `peers.json` must exist.
    pub fn is_admitted(&self) -> bool {
        self.node.formed
    }

    /// Whether the node founded its Raft group. If so, its log must exist.
    pub fn is_founder(&self) -> bool {
        self.node.founder
    }

    /// Records that the node has been admitted, and whether it founded the group. Blocks on the disk.
    ///
    /// # Errors
    /// `node.json` cannot be written.
    pub fn formed(&mut self, founder: bool) -> std::io::Result<()> {
        self.node.formed = true;
        self.node.founder = founder;
        self.write_node()
    }

    /// Records the history id. From then on an empty log is refused. Blocks on the disk.
    ///
    /// # Errors
    /// `node.json` cannot be written.
    pub fn set_history(&mut self, history: HistoryId) -> std::io::Result<()> {
        if self.node.history == Some(history) {
            return Ok(());
        }
        let before = self.node.history.replace(history);
        let written = self.write_node();
        if written.is_err() {
            // Undo the change in memory, so that the next call tries to write it again.
            self.node.history = before;
        }
        written
    }

    /// Gives the folder a new id and the history id `history`, and records that its node no longer belongs to a Raft group. Blocks on the
    /// disk.
    ///
    /// # Errors
    /// `node.json` cannot be written.
    pub fn renewed(&mut self, history: HistoryId) -> std::io::Result<()> {
        // Encryption and its keys stay as they are.
        self.node.history = Some(history);
        self.node.folder = Uuid::new_v4();
        self.node.start = 1;
        let before = self.node.instance_ids.len().saturating_sub(1);
        self.node.instance_ids.drain(..before);
        (self.node.formed, self.node.founder) = (false, false);
        self.write_node()
    }

    /// Returns a weak reference to the folder's lock. Upgrade it before you write anything to the folder.
    pub fn lock(&self) -> WeakDataFolderLock {
        self.lock.clone()
    }

    fn write_node(&self) -> std::io::Result<()> {
        let _lock = self.lock.upgrade()?;
        let text = serde_json::to_string_pretty(&self.node)?;
        disk::write_atomic(&*self.disk, &self.dir.join("node.json"), (text + "\n").as_bytes())
    }
}

fn read(disk: &dyn FileSystem, path: &Path) -> Result<Option<Vec<u8>>, Error> {
    match disk::read_file(disk, path, MAX_FILE) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(source) => Err(Error::Io {
            action: "read",
            path: path.to_owned(),
            source,
        }),
    }
}

fn has_log(disk: &dyn FileSystem, dir: &Path) -> bool {
    disk.list(dir).is_ok_and(|names| names.iter().any(|name| name.ends_with(".log")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::SimDisk;

    const DIR: &str = "/node";

    fn open(disk: &SimDisk, node_id: u64) -> Result<DataFolder, Error> {
        DataFolder::open(Arc::new(disk.clone()), Path::new(DIR), node_id).map(|(folder, _)| folder)
    }

    #[test]
    fn data_folder_of_another_node_is_rejected() {
        let disk = SimDisk::new(1);
        assert!(!open(&disk, 1).unwrap().is_used());
        let disk = disk.power_loss();
        let error = open(&disk, 2).unwrap_err();
        assert!(error.to_string().contains("belongs to node 1"), "{error}");
        open(&disk, 1).unwrap().set_history(HistoryId(5)).unwrap();
        assert!(open(&disk.power_loss(), 1).unwrap().is_used());
    }

    #[test]
    fn folder_counts_its_starts_and_keeps_its_id() {
        let disk = SimDisk::new(1);
        let (id, start) = open(&disk, 1).unwrap().id();
        let disk = disk.power_loss();
        assert_eq!((start, open(&disk, 1).unwrap().id()), (1, (id, 2)));
        assert_ne!(open(&SimDisk::new(1), 1).unwrap().id().0, id);
    }

    #[test]
    fn instance_id_history_is_bounded() {
        let mut disk = SimDisk::new(1);
        let mut last = None;
        for start in 1..=MAX_INSTANCE_IDS + 5 {
            let folder = open(&disk, 1).unwrap();
            let instance_ids = folder.instance_ids();
            assert_eq!(instance_ids.len(), start.min(MAX_INSTANCE_IDS));
            assert_eq!(last, instance_ids.len().checked_sub(2).map(|before| instance_ids[before]));
            last = instance_ids.last().copied();
            disk = disk.power_loss();
        }
    }

    #[test]
    fn version_1_folder_is_upgraded() {
        let disk = SimDisk::new(1);
        drop(open(&disk, 1).unwrap());
        disk.damage(Path::new("/node/VERSION"), |bytes| *bytes = b"1\n".to_vec()).unwrap();
        disk.damage(Path::new("/node/node.json"), |bytes| *bytes = b"{\"node_id\":1}".to_vec())
            .unwrap();
        let (id, start) = open(&disk, 1).unwrap().id();
        let disk = disk.power_loss();
        assert_eq!((start, open(&disk, 1).unwrap().id()), (1, (id, 2)));
        assert_eq!(disk.files(Path::new(DIR)).unwrap()["VERSION"], b"3\n");
    }

    #[test]
    fn newer_folder_is_refused_unchanged() {
        let disk = SimDisk::new(1);
        drop(open(&disk, 1).unwrap());
        disk.damage(Path::new("/node/VERSION"), |bytes| *bytes = b"4\n".to_vec()).unwrap();
        let before = disk.files(Path::new(DIR)).unwrap();
        let error = open(&disk, 1).unwrap_err();
        assert!(matches!(error, Error::Newer { found: 4, known: 3, .. }), "{error}");
        assert!(error.to_string().contains("run the version that wrote it"), "{error}");
        assert_eq!(disk.files(Path::new(DIR)).unwrap(), before);
    }

    #[test]
    fn files_that_cannot_be_understood_are_named() {
        for (file, content) in [("VERSION", "one"), ("node.json", "{"), ("node.json", "{\"node_id\":-1}")] {
            let disk = SimDisk::new(1);
            drop(open(&disk, 1).unwrap());
            disk.damage(&Path::new(DIR).join(file), |bytes| *bytes = content.as_bytes().to_vec())
                .unwrap();
            let error = open(&disk, 1).unwrap_err();
            assert!(matches!(&error, Error::Damaged { path, .. } if path.ends_with(file)), "{error}");
        }
        for missing in ["VERSION", "node.json"] {
            let disk = SimDisk::new(1);
            drop(open(&disk, 1).unwrap());
            disk.create_dir(Path::new("/node/log")).unwrap();
            disk.create(Path::new("/node/log/00000000000000000001.log")).unwrap();
            disk.remove(&Path::new(DIR).join(missing)).unwrap();
            let error = open(&disk, 1).unwrap_err();
            assert!(matches!(&error, Error::Damaged { path, .. } if path.ends_with(missing)), "{error}");
        }
    }

    #[test]
    fn folder_creation_survives_power_loss_at_any_point() {
        for seed in 0..100 {
            let disk = SimDisk::new(seed);
            disk.power_off_in(seed % 14);
            let _ = open(&disk, 1);
            open(&disk.power_loss(), 1).unwrap();
        }
    }
}
