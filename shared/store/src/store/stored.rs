//! Opens and checks the data folder of a node before anything runs on it. The folder must contain everything that this node has
//! acknowledged to clients or to other nodes. Otherwise it is rejected, and the error says what to do.
use std::sync::Arc;

use super::StoreConfig;
use crate::backup;
use crate::disk::FileSystem;
use crate::error::StoreOpenError;
use crate::folder::DataFolder;
use crate::level::LevelFile;
use crate::log::{self, WriteAheadLog};
use crate::net::known::{IfMissing, KnownPeers};
use crate::raft::{Confirmed, Entry, Machine};
use crate::seal::DataKeyRing;
use crate::snapshot::SnapshotFolder;

/// Size of the cache of the newest log entries in a single-node group, in encoded bytes. Decoded entries take ten times as much memory. The cache
/// is small, because there are no followers that read from it.
const CACHE_ALONE: usize = 1 << 20;

/// The components that were opened from a node's data folder, such as its keys, log and snapshots.
pub(crate) struct Stored {
    /// Describes log entries that this node has acknowledged to other nodes, but that are missing from its log. It is set only with
    /// [`Opening::Alone`].
    pub(crate) lacking: Option<String>,
    pub(crate) folder: DataFolder,
    pub(super) keys: DataKeyRing,
    pub(super) known: KnownPeers,
    pub(crate) log: WriteAheadLog<Entry>,
    pub(super) confirmed: Arc<Confirmed>,
    pub(crate) snapshots: Arc<SnapshotFolder>,
    pub(crate) machine: Machine,
}

/// Purpose of opening a folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Opening {
    /// The node will run as a member of its Raft group. The log must contain every entry that the node has acknowledged to other nodes.
    Member,
    /// The folder is opened for inspection, or so that the node can continue without the other members. Entries that it acknowledged to
    /// them may be missing from the log.
    Alone,
}

/// Opens the keys, the log and the snapshots in the data folder, and repairs incomplete writes from a power loss. Blocks on the disk.
///
/// # Errors
/// See [`StoreOpenError`]. Each message tells the operator what to do.
pub(crate) fn open_stored(config: &StoreConfig, disk: &Arc<dyn FileSystem>, opening: Opening) -> Result<Stored, StoreOpenError> {
    let (mut folder, lock) = DataFolder::open(disk.clone(), &config.data_dir, config.node_id)?;
    let keys = DataKeyRing::open(&mut folder, config.encryption.as_ref())?;
    let noted = LevelFile::open(disk.clone(), &folder, config.levels())?;
    let (snapshots, loaded, mut damaged) = SnapshotFolder::open(disk.clone(), &folder.part("snapshots"), &keys)?;
    backup::settle(&**disk, &mut folder, loaded.as_ref().map(|loaded| &loaded.state))?;
    let missing = match (&config.cluster, opening) {
        (None, _) | (_, Opening::Alone) => IfMissing::Ignore,
        _ if folder.is_admitted() => IfMissing::Fail,
        _ => IfMissing::Create,
    };
    let known = KnownPeers::open(disk.clone(), &folder, missing)?;
    if missing == IfMissing::Create && folder.is_used() {
        // The node has run as a single-node group before, so record in `node.json` that it is already a member of a group.
        let founder = folder.is_founder();
        folder.formed(founder).map_err(|source| StoreOpenError::Io {
            action: "write",
            path: folder.part("node.json"),
            source,
        })?;
    }
    let guard = lock.map(|lock| Box::new(lock) as log::LogWriterGuard);
    let sizes = log::WalOptions {
        cache_bytes: match config.cluster {
            Some(_) => config.log.cache_bytes,
            None => config.log.cache_bytes.min(CACHE_ALONE),
        },
        ..config.log
    };
    let log: WriteAheadLog<Entry> = WriteAheadLog::open(disk.clone(), &folder.part("log"), sizes, &keys, guard)?;
    let state = log.state();
    // Detect a lost log. A node that has stored data before must have a Raft vote in its log. A node that created the group must have the
    // initial membership entry.
    let founder = folder.is_founder() && state.last.is_none();
    // This is `None` if there is no snapshot, or if the snapshot was made before the first log entry.
    let covered = loaded.as_ref().and_then(|loaded| loaded.meta.last);
    if state.vote.is_none() && (folder.is_used() || covered.is_some() || founder) {
        return Err(StoreOpenError::LogLost {
            dir: config.data_dir.clone(),
            log: folder.part("log"),
        });
    }
    let (confirmed, lacking) = match (Confirmed::open(&**disk, &config.data_dir, &state), opening) {
        (Err(StoreOpenError::Shortened { lacking, .. }), Opening::Alone) => {
            // The `confirmed` file records log entries that are now missing, so hide it by deleting it in an in-memory overlay only. The
            // real file must stay, because the folder belongs to the old Raft group until it gets a new history id.
            let aside = backup::Overlay::new(disk.clone());
            Confirmed::forget(&aside, &config.data_dir)?;
            (Confirmed::open(&aside, &config.data_dir, &state)?, Some(lacking))
        }
        (opened, _) => (opened?, None),
    };
    if let Some(purged) = state.purged
        && covered.is_none_or(|covered| covered.index < purged.index)
    {
        return Err(StoreOpenError::Gap {
            purged: purged.index,
            damaged: damaged.pop(),
        });
    }
    let snapshots = Arc::new(snapshots);
    let every = config.timings.sane().snapshot_every;
    let machine = Machine::new(disk.clone(), snapshots.clone(), loaded, noted, every).map_err(StoreOpenError::Start)?;
    Ok(Stored {
        lacking,
        folder,
        keys,
        known,
        log,
        confirmed: Arc::new(confirmed),
        snapshots,
        machine,
    })
}
