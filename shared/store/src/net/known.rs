//! Recognises the other members by their data folders. A node that lost its folder, or runs on an old copy of it, must not be accepted as
//! the same member. Such a node has forgotten votes and entries, and cannot safely rejoin (Raft dissertation, section 3.8). The state is in
//! `peers.json` in the data folder.
//!
//! - A member's messages are accepted only after its folder id was durably recorded here.
//! - A recorded folder id is never replaced.
//! - A member's new process is recorded only if the member's folder lists the instance id of the previously recorded process.
//!
//! Each process picks a random instance id. Counting starts is not enough, because a copy of a folder continues the count like the original.
//!
//! This node stores two things for each member: the member's instance id, and a list of this node's own instance ids that the member may
//! have recorded. The list stays short, because after a restart this node introduces its new instance id in three steps:
//! 1. The member rejects this node's call with [`PeerCallRejection::Introduce`], which contains the instance id that the member has recorded for this
//!    node.
//! 2. This node durably stores the instance id that the member reported, together with its current instance id.
//! 3. The member records this node's current instance id.
//!
//! This node's list of its own instance ids grows only when its process dies between steps 2 and 3. A process that dies earlier changes
//! nothing on either side, so a node in a crash loop is never rejected. When the list exceeds [`MAX_POSSIBLE`] ids, the oldest are dropped.
//!
//! The instance id that a member has recorded for this node shows which side runs on an old copy of its data folder. If this node's folder
//! never had that id, this node runs on an old copy. If the id is in this node's `node.json` but was replaced long ago, the member runs on
//! an old copy.
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::PeerCallRejection;
use super::acked::AckedIndex;
use crate::disk::{self, FileSystem};
use crate::error::StoreOpenError;
use crate::folder::{self, DataFolder, WeakDataFolderLock};

/// Maximum size of `peers.json`, in bytes. The file describes only a few members.
const MAX_FILE: u64 = 1 << 20;
/// Maximum number of members that are recorded in `peers.json`, which bounds the size of that file. The number is also limited in practice,
/// because each node id needs a certificate from the cluster's CA.
const MAX_KNOWN: usize = 1024;
/// Each start of this node creates an instance id. This is the maximum length of the list of such ids that one member may have recorded.
/// The list normally has two ids.
pub(crate) const MAX_POSSIBLE: usize = 16;

/// Identifies one process of a node: the id of its data folder, the number of times that the folder was opened, and the random id of the
/// process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Instance {
    pub(crate) folder: Uuid,
    pub(crate) start: u64,
    #[serde(rename = "boot")]
    pub(crate) instance_id: Uuid,
}

/// The identity that another member presents in its messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PresentedIdentity {
    pub(crate) instance: Instance,
    /// The instance ids of the member's current and earlier processes that, according to the member, this node may have recorded.
    pub(crate) past: Vec<Uuid>,
}

/// The identity of a member, as this node recorded it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct RecordedIdentity {
    instance: Instance,
    /// Whether the member tracked its own instance ids when it was recorded. It is false only in the first format of `peers.json`.
    keeps: bool,
}

/// Everything that is stored about a member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "StoredEntry", into = "StoredEntry")]
struct Entry {
    met: Option<RecordedIdentity>,
    /// This node's instance ids that the member may have recorded, oldest first.
    ours: Vec<Uuid>,
    /// The newest committed log entry that the member has acknowledged.
    acked: Option<AckedIndex>,
}

/// The form in which an [`Entry`] is stored in `peers.json`. The fields `folder`, `start` and `instance_id` are either all set or all
/// missing.
#[derive(Serialize, Deserialize)]
struct StoredEntry {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    folder: Option<Uuid>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    start: Option<u64>,
    #[serde(default, rename = "boot", skip_serializing_if = "Option::is_none")]
    instance_id: Option<Uuid>,
    #[serde(default)]
    keeps: bool,
    #[serde(default)]
    ours: Vec<Uuid>,
    #[serde(default, rename = "promise", skip_serializing_if = "Option::is_none")]
    acked: Option<AckedIndex>,
}

impl TryFrom<StoredEntry> for Entry {
    type Error = String;

    fn try_from(written: StoredEntry) -> Result<Self, String> {
        let keeps = written.keeps;
        let met = match (written.folder, written.start, written.instance_id) {
            (Some(folder), Some(start), Some(instance_id)) => Some(RecordedIdentity {
                instance: Instance {
                    folder,
                    start,
                    instance_id,
                },
                keeps,
            }),
            (None, None, None) => None,
            _ => return Err("folder, start and boot go together".to_owned()),
        };
        let (ours, acked) = (written.ours, written.acked);
        Ok(Self { met, ours, acked })
    }
}

impl From<Entry> for StoredEntry {
    fn from(entry: Entry) -> Self {
        let instance = entry.met.map(|met| met.instance);
        Self {
            folder: instance.map(|instance| instance.folder),
            start: instance.map(|instance| instance.start),
            instance_id: instance.map(|instance| instance.instance_id),
            keeps: entry.met.is_some_and(|met| met.keeps),
            ours: entry.ours,
            acked: entry.acked,
        }
    }
}

/// The result of comparing a member's presented identity with the recorded one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum IdentityCheck {
    Same,
    /// The member is new, or runs a later process on the same folder. Its identity must be recorded.
    Note,
    /// The member is new or has restarted, but its identity cannot be recorded yet. The member must first store the instance id that this
    /// node has recorded for it so far.
    Introduce,
    OtherFolder,
    OlderCopy,
    Doubled,
}

fn judge(known: Option<&RecordedIdentity>, found: &PresentedIdentity) -> IdentityCheck {
    // Before a member's new instance id is recorded, the member must list that id in `past`.
    let past = &found.past;
    let later = match past.contains(&found.instance.instance_id) {
        true => IdentityCheck::Note,
        false => IdentityCheck::Introduce,
    };
    let Some(RecordedIdentity { instance, keeps }) = known else {
        return later;
    };
    if instance.folder != found.instance.folder {
        return IdentityCheck::OtherFolder;
    }
    if instance.instance_id == found.instance.instance_id {
        return IdentityCheck::Same;
    }
    if past.contains(&instance.instance_id) {
        later
    } else if *keeps || !past.is_empty() {
        IdentityCheck::OlderCopy
    } else {
        // When the member's identity was recorded, its version did not track instance ids. So only the number of starts can be compared.
        match instance.start.cmp(&found.instance.start) {
            Ordering::Less => later,
            Ordering::Equal => IdentityCheck::Doubled,
            Ordering::Greater => IdentityCheck::OlderCopy,
        }
    }
}

/// Computes the new list of this node's instance ids that a member may have recorded. `known` is the id that the member reported, and
/// `instance_id` is the id that this node is about to introduce to the member.
fn possible(before: &[Uuid], known: Option<Uuid>, instance_id: Uuid) -> Vec<Uuid> {
    let since = known.and_then(|known| before.iter().position(|at| *at == known)).unwrap_or(0);
    let mut after: Vec<Uuid> = before.get(since..).unwrap_or_default().to_vec();
    if let Some(known) = known
        && after.first() != Some(&known)
    {
        after.insert(0, known);
    }
    if !after.contains(&instance_id) {
        after.push(instance_id);
    }
    // Always keep `known`, the id that the member reported.
    let first = usize::from(known.is_some());
    let excess = after.len().saturating_sub(MAX_POSSIBLE);
    after.drain(first..first + excess);
    after
}

/// Whether `peers.json` must exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IfMissing {
    /// There are no other members, so the file may be missing.
    Ignore,
    /// The file is created now, so that its loss is noticed later.
    Create,
    /// The node was admitted to a group, so the file must exist.
    Fail,
}

/// The recorded identities of the other members.
#[derive(Debug)]
pub(crate) struct KnownPeers {
    /// The id of this node.
    node: u64,
    disk: Arc<dyn FileSystem>,
    path: PathBuf,
    lock: WeakDataFolderLock,
    /// Instance ids of this node, from `node.json`.
    instance_ids: Vec<Uuid>,
    entries: Arc<Mutex<BTreeMap<u64, Entry>>>,
    /// Ensures that only one write of the file runs at a time. It stays locked until the write ends, even if the caller has stopped
    /// waiting.
    writing: Arc<tokio::sync::Mutex<()>>,
}

impl KnownPeers {
    /// Reads the file. Blocks on the disk.
    ///
    /// # Errors
    /// The file cannot be read or parsed, or it is missing and must exist.
    pub(crate) fn open(disk: Arc<dyn FileSystem>, folder: &DataFolder, missing: IfMissing) -> Result<Self, StoreOpenError> {
        let path = folder.part("peers.json");
        let entries = match disk::read_file(&*disk, &path, MAX_FILE) {
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(|error| folder::Error::Damaged {
                path: path.clone(),
                reason: error.to_string(),
            })?,
            Err(error) if error.kind() == ErrorKind::NotFound && missing == IfMissing::Fail => {
                return Err(StoreOpenError::PeersLost { path });
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {
                if missing == IfMissing::Create {
                    disk::write_atomic(&*disk, &path, b"{}\n").map_err(|source| StoreOpenError::Io {
                        action: "write",
                        path: path.clone(),
                        source,
                    })?;
                }
                BTreeMap::new()
            }
            Err(source) => {
                return Err(StoreOpenError::Io {
                    action: "read",
                    path,
                    source,
                });
            }
        };
        Ok(Self {
            node: folder.node_id(),
            disk,
            path,
            lock: folder.lock(),
            instance_ids: folder.instance_ids().to_vec(),
            entries: Arc::new(Mutex::new(entries)),
            writing: Arc::default(),
        })
    }

    /// Returns the process that is recorded for `node`.
    pub(crate) fn instance_of(&self, node: u64) -> Option<Instance> {
        self.entries.lock().get(&node)?.met.map(|met| met.instance)
    }

    /// Returns this node's instance ids that member `node` may have recorded.
    pub(crate) fn possible(&self, node: u64) -> Vec<Uuid> {
        self.entries.lock().get(&node).map(|entry| entry.ours.clone()).unwrap_or_default()
    }

    /// Whether `instance_id` belongs to one of the recent processes that opened this node's data folder.
    pub(crate) fn was_ours(&self, instance_id: Uuid) -> bool {
        self.instance_ids.contains(&instance_id)
    }

    /// Checks that the identity `found` matches the identity recorded for member `node`. A later process on the same data folder also
    /// matches.
    ///
    /// # Errors
    /// The presented identity does not match the recorded one.
    pub(crate) fn recognise(&self, node: u64, found: &PresentedIdentity) -> Result<(), PeerCallRejection> {
        match self.admit(node, found) {
            Ok(_) | Err(PeerCallRejection::Introduce { .. }) => Ok(()),
            Err(refusal) => Err(refusal),
        }
    }

    /// Checks the identity of `node`, and durably records it if it is new.
    ///
    /// # Errors
    /// The identity does not match the one recorded for the member, or it cannot be stored.
    pub(crate) async fn meet(&self, node: u64, found: PresentedIdentity) -> Result<(), PeerCallRejection> {
        if self.admit(node, &found)? {
            return Ok(());
        }
        let writing = self.writing.clone().lock_owned().await;
        if self.admit(node, &found)? {
            return Ok(());
        }
        let met = RecordedIdentity {
            instance: found.instance,
            keeps: true,
        };
        self.change(writing, node, |entry| entry.met = Some(met)).await
    }

    /// Durably stores which of this node's instance ids member `node` may have recorded: `known`, which the member has reported, and the
    /// current id `instance_id`.
    ///
    /// # Errors
    /// `peers.json` cannot be written.
    pub(crate) async fn introduce(&self, node: u64, known: Option<Uuid>, instance_id: Uuid) -> Result<(), PeerCallRejection> {
        let writing = self.writing.clone().lock_owned().await;
        let before = self.possible(node);
        let after = possible(&before, known, instance_id);
        if before == after {
            return Ok(());
        }
        self.change(writing, node, |entry| entry.ours = after).await
    }

    /// Returns the newest committed log entry that each member is known to have acknowledged.
    pub(crate) fn acked(&self) -> BTreeMap<u64, AckedIndex> {
        let entries = self.entries.lock();
        entries.iter().filter_map(|(node, entry)| Some((*node, entry.acked?))).collect()
    }

    /// Stores what `node` has acknowledged. Durable on return.
    ///
    /// # Errors
    /// `peers.json` cannot be written.
    pub(crate) async fn note_acked(&self, node: u64, acked: AckedIndex) -> Result<(), PeerCallRejection> {
        let noted = || self.entries.lock().get(&node).and_then(|entry| entry.acked) == Some(acked);
        if noted() {
            return Ok(());
        }
        let writing = self.writing.clone().lock_owned().await;
        if noted() {
            return Ok(());
        }
        self.change(writing, node, |entry| entry.acked = Some(acked)).await
    }

    /// Changes what is stored about one member and writes `peers.json`, under the write lock. The write completes even if the caller's
    /// future is dropped.
    async fn change(
        &self,
        writing: tokio::sync::OwnedMutexGuard<()>,
        node: u64,
        change: impl FnOnce(&mut Entry) + Send,
    ) -> Result<(), PeerCallRejection> {
        let mut entries = self.entries.lock().clone();
        if entries.len() >= MAX_KNOWN && !entries.contains_key(&node) {
            return Err(PeerCallRejection::Malformed {
                reason: "too many members".to_owned(),
            });
        }
        change(entries.entry(node).or_default());
        let (disk, path, lock, known) = (self.disk.clone(), self.path.clone(), self.lock.clone(), self.entries.clone());
        let text = serde_json::to_vec_pretty(&entries).unwrap_or_default();
        let written = disk::run(&*self.disk, move || {
            let _writing = writing;
            let _lock = lock.upgrade()?;
            disk::write_atomic(&*disk, &path, &text)?;
            *known.lock() = entries;
            Ok(())
        })
        .await;
        if let Err(error) = written {
            tracing::error!(path = %self.path.display(), %error, "cannot store the list of known members");
            return Err(PeerCallRejection::DiskRefuses {
                node: self.node,
                reason: format!("{}: {error}", self.path.display()),
            });
        }
        Ok(())
    }

    /// Checks a member's identity. Returns `true` if this identity is already recorded, and `false` if it is valid but must still be
    /// recorded.
    fn admit(&self, node: u64, found: &PresentedIdentity) -> Result<bool, PeerCallRejection> {
        let known = self.entries.lock().get(&node).and_then(|entry| entry.met);
        match judge(known.as_ref(), found) {
            IdentityCheck::Same => Ok(true),
            IdentityCheck::Note => Ok(false),
            IdentityCheck::Introduce => Err(PeerCallRejection::Introduce {
                node,
                known: known.map(|met| met.instance.instance_id),
            }),
            IdentityCheck::OtherFolder => Err(PeerCallRejection::OtherFolder { node }),
            IdentityCheck::OlderCopy => Err(PeerCallRejection::OlderCopy { node }),
            IdentityCheck::Doubled => Err(PeerCallRejection::Doubled { node }),
        }
    }
}

#[cfg(test)]
mod tests;
