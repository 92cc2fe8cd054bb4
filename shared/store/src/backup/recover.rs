//! Recovery of a group that has lost its majority: inspects the data folders of its nodes, compares them, and turns one into the first node
//! of a new history.
//!
//! The nodes must be stopped. Inspection changes nothing. A power loss during recovery leaves the folder in its old or its new state.
//! Before a recovery, [`answering`] checks which other members are still running, so that a group that still has a majority is not
//! recovered by mistake.
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::future::BoxFuture;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use ursa_model::Timestamp;
use ursa_runtime::lease;
use ursa_runtime::lock::{self, DataFolderLock};
use ursa_state::{HistoryId, HistoryOrigin, HistoryOriginKind, NewHistoryParams, REVISION_GAP, StoreState};
use uuid::Uuid;

use super::disk::Overlay;
use super::offline::{SoleMember, start_new_history};
use super::restore::{of_the_group, own_address};
use crate::codec::{EntryPayload, RaftMembers};
use crate::disk::{self, FileSystem};
use crate::error::StoreOpenError;
use crate::log::{EntryId, WalEntry};
use crate::net::tls::Identity;
use crate::raft::payload;
use crate::store::{Opening, StoreConfig, Stored, open_stored};

/// Maximum number of bytes of log entries that are read in one call.
const CHUNK_BYTES: usize = 4 << 20;
/// Maximum size of `node.json`, in bytes.
const MAX_NODE: u64 = 64 << 10;
/// Timeout for checking whether another member is still running. A running member responds in far less time.
const ANSWER: std::time::Duration = std::time::Duration::from_secs(3);

/// A summary of a state at one revision, with which an operator can compare data folders.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StateSummary {
    pub revision: u64,
    /// Time of the newest change in the state.
    pub changed: Timestamp,
    pub resources: usize,
}

impl StateSummary {
    fn of(state: &StoreState) -> Self {
        let view = state.view();
        Self {
            revision: view.revision(),
            changed: view.time(),
            resources: view.len(),
        }
    }
}

/// The result of inspecting the data folder of a stopped node.
#[derive(Clone, Debug)]
pub struct DataFolderReport {
    pub dir: PathBuf,
    pub node: u64,
    pub history: HistoryId,
    pub term: u64,
    /// The newest entry in the log. The next field, `committed`, is the newest entry that this node knew to be committed.
    pub last: Option<EntryId>,
    pub committed: Option<EntryId>,
    /// The state after the last entry that is known to be committed. Later entries may or may not have been acknowledged to clients. A
    /// recovery treats them as committed.
    pub sure: StateSummary,
    pub all: StateSummary,
    /// Number of changesets in the log that this node does not know to be committed.
    pub doubtful: u64,
    /// Describes entries that are missing from the end of the log. The cause is damage, or a power loss on a disk that did not sync.
    pub lacking: Option<String>,
    /// Members of the group, with their addresses.
    pub members: BTreeMap<u64, String>,
    pub voters: BTreeSet<u64>,
    pub origin: Option<HistoryOrigin>,
}

/// Why a folder cannot be inspected or used.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    #[error("{} is not the data folder of a node ({reason}); name the one that its configuration has as data_dir", dir.display())]
    NoFolder { dir: PathBuf, reason: String },
    #[error("there is nothing in {}: no entry and no snapshot; recover from another node, or restore a backup", dir.display())]
    Empty { dir: PathBuf },
    #[error("the list of members cannot be used: {reason}; correct it and try again, nothing was changed")]
    Members { reason: String },
    #[error(transparent)]
    Open(#[from] StoreOpenError),
}

/// The node to which the folder belongs.
fn node_of(disk: &dyn FileSystem, dir: &Path) -> Result<u64, RecoverError> {
    let refused = |reason: String| RecoverError::NoFolder {
        dir: dir.to_owned(),
        reason,
    };
    let path = dir.join("node.json");
    let bytes = disk::read_file(disk, &path, MAX_NODE).map_err(|error| refused(format!("{}: {error}", path.display())))?;
    let node: serde_json::Value = serde_json::from_slice(&bytes).map_err(|error| refused(format!("{}: {error}", path.display())))?;
    let id = node.get("node_id").and_then(serde_json::Value::as_u64);
    id.ok_or_else(|| refused(format!("{} names no node", path.display())))
}

/// Reads an open folder: its committed state, and the state with all entries.
async fn read(dir: &Path, node: u64, stored: &Stored) -> Result<(DataFolderReport, StoreState), RecoverError> {
    let (log, machine) = (&stored.log, &stored.machine);
    let known = log.state();
    // A snapshot from the leader may be newer than the newest entry of the log. Everything in a snapshot is committed.
    let covered = *machine.applied().borrow();
    let snapshot = machine.state().clone();
    let RaftMembers { mut voters, mut nodes } = machine.stored_members().members;
    let committed_index = known.committed.map_or(0, |id| id.index).max(snapshot.applied_index());
    let (mut state, mut sure, mut doubtful) = (snapshot.clone(), StateSummary::of(&snapshot), 0);
    let mut committed = known.committed.max(covered);
    // Without a snapshot, start at entry 0, which holds the initial membership.
    let mut next = covered.map_or(0, |covered| covered.index + 1);
    let end = known.last.map_or(0, |last| last.index + 1);
    while next < end {
        let entries = log.read(next..end, CHUNK_BYTES).await.map_err(StoreOpenError::from)?;
        let Some(newest) = entries.last().map(|entry| entry.id().index) else {
            break;
        };
        for entry in &entries {
            let id = entry.id();
            match payload(entry) {
                EntryPayload::Command(proposal) => {
                    let command = proposal.take_command().map_err(|error| RecoverError::NoFolder {
                        dir: dir.to_owned(),
                        reason: format!("entry {id}: {error}"),
                    })?;
                    state.apply(id.index, &command);
                    doubtful += u64::from(id.index > committed_index);
                }
                EntryPayload::Blank => state.skip(id.index),
                EntryPayload::Members(members) => {
                    state.skip(id.index);
                    (voters, nodes) = (members.voters, members.nodes);
                }
            }
            if id.index <= committed_index {
                (sure, committed) = (StateSummary::of(&state), committed.max(Some(id)));
            }
        }
        next = newest + 1;
    }
    if state.history_id() == HistoryId::default() {
        return Err(RecoverError::Empty { dir: dir.to_owned() });
    }
    let survey = DataFolderReport {
        dir: dir.to_owned(),
        node,
        history: state.history_id(),
        term: known.vote.map_or(0, |vote| vote.term),
        last: known.last.max(covered),
        committed,
        sure,
        all: StateSummary::of(&state),
        doubtful,
        lacking: stored.lacking.clone(),
        members: nodes.into_iter().map(|(id, peer)| (id, peer.address)).collect(),
        voters: voters.into_iter().flatten().collect(),
        origin: state.view().origin().cloned(),
    };
    Ok((survey, state))
}

/// Inspects a data folder without changing it: the folder of `config`, or `dir` if given. The folder's node must be stopped.
///
/// # Errors
/// See [`RecoverError`].
pub fn survey<'a>(
    config: &'a StoreConfig,
    disk: &'a Arc<dyn FileSystem>,
    dir: Option<&'a Path>,
) -> BoxFuture<'a, Result<DataFolderReport, RecoverError>> {
    Box::pin(async move {
        let mut config = config.clone();
        if let Some(dir) = dir {
            config.data_dir = dir.to_owned();
            config.node_id = node_of(&**disk, dir)?;
        } else {
            node_of(&**disk, &config.data_dir)?;
        }
        let log = config.data_dir.join("log");
        let _lock = match disk.real_path(&log).map(|log| DataFolderLock::acquire(&log)).transpose() {
            // A read-only file system cannot be locked, and no process can write to it.
            Err(lock::Error::Io { source, .. }) if source.kind() == ErrorKind::ReadOnlyFilesystem => None,
            lock => lock.map_err(|error| StoreOpenError::Folder(error.into()))?,
        };
        let unchanged: Arc<dyn FileSystem> = Arc::new(Overlay::new(disk.clone()));
        let stored = opened(&config, &unchanged).await?;
        let (survey, _) = read(&config.data_dir, config.node_id, &stored).await?;
        Ok(survey)
    })
}

/// Reads the resources in the data folder of `config`, without changing or locking it. If the node is running, the result may lack its
/// newest writes, and the read fails if the node replaces a file at that moment.
///
/// # Errors
/// See [`RecoverError`].
pub fn peek<'a>(config: &'a StoreConfig, disk: &'a Arc<dyn FileSystem>) -> BoxFuture<'a, Result<ursa_state::StoreView, RecoverError>> {
    Box::pin(async move {
        node_of(&**disk, &config.data_dir)?;
        let unchanged: Arc<dyn FileSystem> = Arc::new(Overlay::new(disk.clone()));
        let stored = opened(config, &unchanged).await?;
        let (_, state) = read(&config.data_dir, config.node_id, &stored).await?;
        Ok(state.view().clone())
    })
}

async fn opened(config: &StoreConfig, disk: &Arc<dyn FileSystem>) -> Result<Stored, StoreOpenError> {
    let (at, on) = (config.clone(), disk.clone());
    let dir = config.data_dir.clone();
    let opened = disk::run(&**disk, move || {
        Ok(super::is_finished(&*on, &at.data_dir).and_then(|()| open_stored(&at, &on, Opening::Alone)))
    });
    opened.await.map_err(|source| StoreOpenError::Io {
        action: "read",
        path: dir,
        source,
    })?
}

/// Returns the best data folder to recover from: the one whose node would win a Raft election. That folder's log contains every entry that
/// a majority of the inspected nodes has acknowledged. Returns `None` if the folders have different history ids.
pub fn best(surveys: &[DataFolderReport]) -> Option<&DataFolderReport> {
    let first = surveys.first()?;
    if surveys.iter().any(|other| other.history != first.history) {
        return None;
    }
    surveys
        .iter()
        .rev()
        .max_by_key(|survey| survey.last.map(|last| (last.term, last.index)))
}

/// Turns the data folder of `config` into a single-node Raft group. The group gets a new history, which includes every entry in the
/// folder's log. Returns the new history and its origin.
///
/// # Errors
/// See [`RecoverError`].
pub fn recover<'a>(
    config: &'a StoreConfig,
    disk: &'a Arc<dyn FileSystem>,
    at: Timestamp,
) -> BoxFuture<'a, Result<(HistoryId, HistoryOrigin), RecoverError>> {
    Box::pin(async move {
        node_of(&**disk, &config.data_dir)?;
        let address = own_address(config).map_err(|reason| RecoverError::Members { reason })?;
        let mut stored = opened(config, disk).await?;
        let (survey, state) = read(&config.data_dir, config.node_id, &stored).await?;
        super::raise(config, &mut stored, &state).await?;
        let member = SoleMember {
            node_id: config.node_id,
            address,
        };
        let anew = NewHistoryParams {
            by: HistoryOriginKind::Recover,
            history: HistoryId(Uuid::new_v4().as_u128()),
            index: 0,
            gap: REVISION_GAP,
            at,
            forget: of_the_group(&state),
        };
        let state = start_new_history(disk, (&stored.snapshots, &stored.log), &state, (member, survey.term), anew).await?;
        super::settle(&**disk, &mut stored.folder, Some(&state))?;
        stored.log.close().await.map_err(StoreOpenError::from)?;
        let origin = state.view().origin().cloned();
        let origin = origin.ok_or_else(|| StoreOpenError::Start("a history without an origin".to_owned()))?;
        Ok((state.history_id(), origin))
    })
}

/// Finds the members that are still running. Calls the configured members and the members listed in the folders, and counts each one that presents
/// its cluster certificate. Returns `None` if there are other members, but this node has no certificate to call them with.
///
/// # Errors
/// This node's certificate cannot be used.
pub fn answering<'a>(
    config: &'a StoreConfig,
    surveys: &'a [DataFolderReport],
) -> BoxFuture<'a, Result<Option<BTreeSet<u64>>, StoreOpenError>> {
    Box::pin(async move {
        let Some(cluster) = &config.cluster else {
            let mut voters = surveys.iter().flat_map(|survey| &survey.voters);
            return Ok(voters.all(|id| *id == config.node_id).then(BTreeSet::new));
        };
        let identity = Arc::new(Identity::new(config.node_id, cluster.tls.clone())?);
        let known = surveys.iter().map(|survey| &survey.members);
        let ways: BTreeSet<(u64, &String)> = known
            .chain([&cluster.dial, &cluster.members])
            .flatten()
            .map(|(id, at)| (*id, at))
            .collect();
        let others = ways
            .into_iter()
            .filter(|(id, address)| *id != config.node_id && !address.is_empty());
        let asked = others.map(|(id, address)| {
            let (address, tls) = (address.clone(), identity.client_config(id));
            async move {
                let shaken = async {
                    let stream = TcpStream::connect(&address).await.ok()?;
                    let name = rustls::pki_types::ServerName::try_from("ursa-node").ok()?;
                    TlsConnector::from(tls).connect(name, stream).await.ok()
                };
                lease::within(ANSWER, shaken).await.ok().flatten().map(|_| id)
            }
        });
        let answered = futures::future::join_all(asked).await;
        Ok(Some(answered.into_iter().flatten().collect()))
    })
}
