//! Restores a backup into an empty data folder. The folder's node becomes the first node of a new cluster, with a new history id. A folder
//! that cannot be used is rejected and left unchanged. The store refuses to open a folder in which a restore was interrupted.
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::future::BoxFuture;
use ursa_model::{Kind, ResourceKey, Timestamp};
use ursa_state::{HistoryId, HistoryOrigin, HistoryOriginKind, NewHistoryParams, REVISION_GAP, StoreState, records::InternalRecordKind};
use uuid::Uuid;

use super::BackupHeader;
use super::offline::{SoleMember, start_new_history};
use crate::disk::FileSystem;
use crate::error::StoreOpenError;
use crate::store::{Opening, StoreConfig, open_stored};

/// Name of the marker file that exists while a restore writes to the folder.
const MARK: &str = "restore-unfinished";
/// Names that may be in the folder before a restore: the server certificates, and the `lost+found` of a file system's root.
const ALLOWED_NAMES: [&str; 2] = ["tls", "lost+found"];

/// Why the restore of a backup failed.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error(
        "{} is not empty, there is {}: name a new folder, or move what is there away; nothing was changed",
        dir.display(), found.join(", ")
    )]
    NotEmpty { dir: PathBuf, found: Vec<String> },
    #[error("an earlier restore into {} was cut short: remove everything in it but `tls`, which you put there, and restore again", dir.display())]
    Unfinished { dir: PathBuf },
    #[error("the list of members cannot be used: {reason}; correct it and restore again, nothing was changed")]
    Members { reason: String },
    #[error(
        "the backup is at feature level {level}, and this program knows levels {known}: restore it with the version that wrote it, or a newer one; \
         nothing was changed"
    )]
    Level { level: u32, known: crate::FeatureLevelRange },
    #[error("the folder cannot be made")]
    Folder(#[source] StoreOpenError),
}

impl From<StoreOpenError> for RestoreError {
    fn from(error: StoreOpenError) -> Self {
        Self::Folder(error)
    }
}

/// Keys of the resources that describe only the old Raft group: its join tokens, and the list of nodes that left it.
pub(super) fn of_the_group(state: &StoreState) -> Vec<ResourceKey> {
    let keys = state.view().list(Kind::Config).map(|config| config.key.clone());
    keys.filter(|key| InternalRecordKind::of(key).is_some_and(|kind| !kind.rules().restored))
        .collect()
}

/// Address of this node. It is empty in a single-node group.
pub(super) fn own_address(config: &StoreConfig) -> Result<String, String> {
    let Some(cluster) = &config.cluster else {
        return Ok(String::new());
    };
    match cluster.members.get(&config.node_id) {
        Some(address) if crate::store::is_address(address) => Ok(address.clone()),
        Some(address) => Err(format!("{address:?} of node {} is not host:port", config.node_id)),
        None => Err(format!("node {} is not in it", config.node_id)),
    }
}

fn io(action: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> StoreOpenError {
    let path = path.to_owned();
    move |source| StoreOpenError::Io { action, path, source }
}

/// Lists the names in the folder, except those that are allowed before a restore. The list is empty if the folder does not exist.
fn names(disk: &dyn FileSystem, dir: &Path) -> std::io::Result<Vec<String>> {
    let listed = match disk.real_path(dir) {
        None => disk.list(dir),
        // `FileSystem::list` omits subfolders, so use `std::fs` if the disk is a real one.
        Some(path) => std::fs::read_dir(path).and_then(|entries| {
            let names = entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
            names.collect()
        }),
    };
    let mut names = match listed {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        names => names?,
    };
    names.retain(|name| !ALLOWED_NAMES.contains(&name.as_str()));
    names.sort();
    Ok(names)
}

/// Returns an error if a restore into this folder was interrupted. Blocks on the disk.
pub(crate) fn is_finished(disk: &dyn FileSystem, dir: &Path) -> Result<(), StoreOpenError> {
    let path = dir.join(MARK);
    match disk.open(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Ok(_) => Err(StoreOpenError::Unfinished { dir: dir.to_owned() }),
        Err(error) => Err(io("read", &path)(error)),
    }
}

/// Checks that a backup can be restored into the data folder of `config`. Call it before reading the backup. Blocks on the disk.
///
/// # Errors
/// See [`RestoreError`].
pub fn is_possible(config: &StoreConfig, disk: &dyn FileSystem) -> Result<(), RestoreError> {
    own_address(config).map_err(|reason| RestoreError::Members { reason })?;
    let dir = &config.data_dir;
    let found = names(disk, dir).map_err(io("read", dir))?;
    if found.iter().any(|name| name == MARK) {
        return Err(RestoreError::Unfinished { dir: dir.clone() });
    }
    if !found.is_empty() {
        return Err(RestoreError::NotEmpty { dir: dir.clone(), found });
    }
    Ok(())
}

/// Restores a backup into the data folder of `config`. Returns the new history id, and a record of where the restored state came from.
/// The resources in `left_out` are not restored.
///
/// # Errors
/// See [`RestoreError`].
pub fn restore<'a>(
    config: &'a StoreConfig,
    disk: &'a Arc<dyn FileSystem>,
    head: &'a BackupHeader,
    state: &'a StoreState,
    left_out: Vec<ResourceKey>,
    at: Timestamp,
) -> BoxFuture<'a, Result<(HistoryId, HistoryOrigin), RestoreError>> {
    Box::pin(async move {
        is_possible(config, &**disk)?;
        let address = own_address(config).map_err(|reason| RestoreError::Members { reason })?;
        let (level, known) = (crate::level::of(state.feature_level()), config.levels());
        if level > known.max {
            return Err(RestoreError::Level { level, known });
        }
        let dir = &config.data_dir;
        let mark = dir.join(MARK);
        disk.create_dir(dir).map_err(io("make", dir))?;
        disk.create(&mark).map_err(io("make", &mark))?;
        disk.sync_dir(dir).map_err(io("sync", dir))?;
        let (at_config, on) = (config.clone(), disk.clone());
        let stored = crate::disk::run(&**disk, move || Ok(open_stored(&at_config, &on, Opening::Member)));
        let mut stored = stored.await.map_err(io("make", dir))??;
        super::raise(config, &mut stored, state).await?;
        let member = SoleMember {
            node_id: config.node_id,
            address,
        };
        let anew = NewHistoryParams {
            by: HistoryOriginKind::Restore,
            history: HistoryId(Uuid::new_v4().as_u128()),
            index: 0,
            gap: REVISION_GAP,
            at,
            forget: [of_the_group(state), left_out].concat(),
        };
        let state = start_new_history(disk, (&stored.snapshots, &stored.log), state, (member, head.term), anew).await?;
        let node_file = stored.folder.part("node.json");
        stored.folder.set_history(state.history_id()).map_err(io("write", &node_file))?;
        stored.log.close().await.map_err(StoreOpenError::from)?;
        disk.remove(&mark).map_err(io("remove", &mark))?;
        disk.sync_dir(dir).map_err(io("sync", dir))?;
        let origin = state
            .view()
            .origin()
            .cloned()
            .ok_or_else(|| StoreOpenError::Start("a history without an origin".to_owned()))?;
        Ok((state.history_id(), origin))
    })
}
