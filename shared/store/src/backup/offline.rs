//! Converts the data folder of a stopped node, after a restore or a recovery. The node becomes the first member of a new Raft group, with a
//! new history id.
//!
//! The switch happens in a single atomic rename. Before the rename the folder belongs to the old history, and after it to the new one. The
//! remaining steps are done here or when the store is next opened. So a power loss at any step leaves either the old folder or the new one
//! (`recovery_is_atomic_under_power_loss` in `backup/tests.rs`).
//!
//! The revisions of the new history start far above the old ones, and the state records which history it came from
//! ([`ursa_state::HistoryOrigin`]). Nodes and folders of the old history are rejected because of their history id. If a zone has resources
//! that the new history lacks, the zone keeps them until an operator decides what to do. `global-cp/tests/it/backup.rs` shows this with
//! real nodes and a zone.
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ursa_runtime::error::ErrorChain;
use ursa_state::{NewHistoryParams, StoreState};

use crate::codec::{MemberAddress, RaftMembers, StoredRaftMembers};
use crate::disk::{self, FileSystem};
use crate::error::StoreOpenError;
use crate::folder::DataFolder;
use crate::level;
use crate::log::{EntryId, PersistedVote, WriteAheadLog};
use crate::raft::{Entry, blank};
use crate::snapshot::{SnapshotFolder, SnapshotHeader};
use crate::store::{StoreConfig, Stored};

/// The only member of the new group.
pub(super) struct SoleMember {
    pub(super) node_id: u64,
    /// The address at which nodes that join later reach this member. It is empty if no nodes will join.
    pub(super) address: String,
}

impl SoleMember {
    fn members(&self, since: EntryId) -> StoredRaftMembers {
        let nodes = BTreeMap::from([(self.node_id, MemberAddress::at(&self.address))]);
        let voters = vec![BTreeSet::from([self.node_id])];
        StoredRaftMembers {
            since: Some(since),
            members: RaftMembers { voters, nodes },
        }
    }
}

/// Turns the folder into a single-node Raft group that continues from `state` in a new history. `term` is a Raft term that the old group
/// has reached. Returns the new state.
pub(super) async fn start_new_history(
    disk: &Arc<dyn FileSystem>,
    (snapshots, log): (&Arc<SnapshotFolder>, &WriteAheadLog<Entry>),
    state: &StoreState,
    (member, term): (SoleMember, u64),
    anew: NewHistoryParams,
) -> Result<StoreState, StoreOpenError> {
    let known = log.state();
    let last = known.last.map_or(0, |last| last.index).max(state.applied_index());
    let terms = [known.vote.map(|vote| vote.term), known.last.map(|last| last.term)];
    let newest = terms.into_iter().flatten().max().unwrap_or_default().max(term);
    let (Some(term), Some(index)) = (newest.checked_add(1), last.checked_add(2)) else {
        return Err(StoreOpenError::Start(format!("nothing can follow entry {last} of term {newest}")));
    };
    let first = EntryId { term, index: index - 1 };
    let second = EntryId { term, index };
    // Save the new, higher term first. This is safe if a later step fails, because a vote does not change the stored resources.
    let vote = PersistedVote {
        term,
        node_id: member.node_id,
        committed: false,
    };
    log.save_vote(vote).await?;
    let anew = NewHistoryParams {
        index: first.index,
        ..anew
    };
    let state = state.with_new_history(&anew);
    save(disk, snapshots, &member, first, &state).await?;
    // The snapshot that was just saved has switched the folder to the new history. The remaining steps write a log that starts after that
    // snapshot, and a second snapshot.
    log.purge(first).await?;
    let (sender, written) = tokio::sync::oneshot::channel();
    log.append(
        vec![blank(second)],
        Box::new(move |result| {
            let _ = sender.send(result);
        }),
    )
    .await?;
    match written.await {
        Ok(result) => result.map_err(crate::log::Error::from)?,
        Err(_) => return Err(StoreOpenError::Start("the log's writer has ended".to_owned())),
    }
    let mut newest = state.clone();
    newest.skip(second.index);
    save(disk, snapshots, &member, second, &newest).await?;
    Ok(newest)
}

/// Stores the feature level of `state`, before anything at that level is written to the folder.
///
/// # Errors
/// Fails if this program does not support the level, or on a disk error.
pub(super) async fn raise(config: &StoreConfig, stored: &mut Stored, state: &StoreState) -> Result<(), StoreOpenError> {
    let (level, known) = (level::of(state.feature_level()), config.levels());
    let dir = config.data_dir.clone();
    if level > known.max {
        return Err(level::Error::Unknown { dir, level, known }.into());
    }
    let noted = stored.machine.note_level(state.feature_level()).await;
    noted.map_err(|source| StoreOpenError::Io {
        action: "note the feature level in",
        path: dir,
        source,
    })
}

async fn save(
    disk: &Arc<dyn FileSystem>,
    snapshots: &Arc<SnapshotFolder>,
    member: &SoleMember,
    last: EntryId,
    state: &StoreState,
) -> Result<(), StoreOpenError> {
    let meta = SnapshotHeader {
        last: Some(last),
        members: member.members(last),
        history: state.history_id(),
        revision: state.view().revision(),
    };
    let (snapshots, state) = (snapshots.clone(), state.clone());
    let mut failed = None;
    let saved = disk::run(&**disk, move || Ok(snapshots.save(&meta, &state))).await;
    match saved {
        Ok(Ok(_)) => {}
        Ok(Err(error)) => failed = Some(StoreOpenError::Snapshot(error)),
        Err(error) => failed = Some(StoreOpenError::Start(ErrorChain(&error).to_string())),
    }
    failed.map_or(Ok(()), Err)
}

/// Completes a restore or recovery that was interrupted. Such an interruption is detected when the newest snapshot has a `HistoryOrigin`,
/// and its history id differs from the data folder's. The folder then gets a new id, and its list of the other members is deleted. Blocks
/// on the disk.
pub(crate) fn settle(disk: &dyn FileSystem, folder: &mut DataFolder, state: Option<&StoreState>) -> Result<(), StoreOpenError> {
    let Some(state) = state else { return Ok(()) };
    let other = folder.history().is_some_and(|known| known != state.history_id());
    if !other || state.view().origin().is_none() {
        return Ok(());
    }
    tracing::info!(history = %state.history_id(), "the data folder now belongs to another history");
    let met = folder.part("peers.json");
    let io = |action, path| move |source| StoreOpenError::Io { action, path, source };
    match disk.remove(&met) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(io("remove", met)(error)),
        _ => {}
    }
    // Make the removal of `peers.json` durable before the folder gets its new id. Otherwise a power loss could leave the new folder with
    // the old list of members.
    disk.sync_dir(&folder.part("")).map_err(io("sync", folder.part("")))?;
    let file = folder.part("node.json");
    folder.renewed(state.history_id()).map_err(io("write", file))
}
