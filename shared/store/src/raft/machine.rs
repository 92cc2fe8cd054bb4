//! openraft's state machine on top of `ursa-state`, and the builder of its snapshots.
//!
//! - A proposal gets its response only after the new [`StoreView`] (a read-only version of the state) was published. So a caller always finds
//!   the effect of its write in the newest view.
//! - The state machine publishes one view for each batch of log entries. A view never contains only a part of a changeset.
//! - A snapshot is built from a clone of the persistent maps, while the store keeps running. [`SnapshotPolicy`] decides when.
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::type_config::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use tokio::sync::watch;
use ursa_runtime::error::ErrorChain;
use ursa_runtime::{Backoff, CancellationToken};
use ursa_state::{StoreCommand, StoreState, StoreView};

use super::snapshot_policy::{SnapshotPolicy, SnapshotRequests};
use super::{TypeConfig, entry_id, from_stored, log_id, to_stored};
use crate::codec::StoredRaftMembers;
#[cfg(feature = "defects")]
use crate::defects::{self, InjectedDefect};
use crate::disk;
use crate::level::{self, LevelFile};
use crate::log::EntryId;
use crate::snapshot::{self, LoadedSnapshot, RaftSnapshot, SnapshotFolder, SnapshotHeader};
use crate::store::size::Size;
use crate::store::watchers::Watchers;

/// Maximum number of entries that are applied before the view is published and the proposals are answered. Publishing wakes every watcher,
/// so it is batched under load.
const BATCH: usize = 256;
/// Minimum and maximum backoff before a snapshot write is retried on a full disk. This must poll, because file systems send no event when
/// space becomes free.
const NO_SPACE: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(10));

/// Ursa's implementation of openraft's state machine. It applies committed log entries to the state.
pub(crate) struct Machine {
    state: StoreState,
    applied: Option<EntryId>,
    members: StoredMembershipOf<TypeConfig>,
    snapshots: Arc<SnapshotFolder>,
    views: watch::Sender<StoreView>,
    watchers: Arc<Watchers>,
    size: Arc<Size>,
    /// The newest log entry that has been applied and published to readers.
    seen: watch::Sender<Option<EntryId>>,
    disk: Arc<dyn disk::FileSystem>,
    noted: LevelFile,
    /// Feature level of the applied state.
    level: watch::Sender<u32>,
    policy: SnapshotPolicy,
    snapshot_requests: Arc<SnapshotRequests>,
    ended: Ended,
    /// Whether no log entry has been applied since the process started. Only the deliberate bugs that test the simulation use this flag.
    #[cfg(feature = "defects")]
    fresh: bool,
}

/// Cancels its token when it is dropped.
#[derive(Default)]
struct Ended(CancellationToken);

impl Ended {
    fn token(&self) -> CancellationToken {
        self.0.clone()
    }
}

impl Drop for Ended {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

impl Machine {
    /// A state machine with the content of a snapshot, or an empty one.
    ///
    /// # Errors
    /// The members in the snapshot are invalid, or this program does not support the snapshot's feature level.
    pub(crate) fn new(
        disk: Arc<dyn disk::FileSystem>,
        snapshots: Arc<SnapshotFolder>,
        loaded: Option<LoadedSnapshot>,
        noted: LevelFile,
        snapshot_every: u64,
    ) -> Result<Self, String> {
        let views = watch::Sender::new(StoreView::default());
        let mut machine = Self {
            state: StoreState::default(),
            applied: None,
            members: StoredMembershipOf::<TypeConfig>::default(),
            snapshots,
            watchers: Arc::new(Watchers::new(views.clone())),
            views,
            size: Arc::default(),
            seen: watch::Sender::new(None),
            disk,
            noted,
            level: watch::Sender::new(level::FIRST),
            policy: SnapshotPolicy::new(snapshot_every),
            snapshot_requests: Arc::default(),
            ended: Ended::default(),
            #[cfg(feature = "defects")]
            fresh: true,
        };
        if let Some(loaded) = loaded {
            machine.load(loaded)?;
        }
        Ok(machine)
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<StoreView> {
        self.views.subscribe()
    }

    /// Returns the subscribers that want only some changes. Their watches close with this state machine, unless they are held.
    pub(crate) fn watchers(&self) -> Weak<Watchers> {
        Arc::downgrade(&self.watchers)
    }

    /// Returns the size of the published view.
    pub(crate) fn size(&self) -> Arc<Size> {
        self.size.clone()
    }

    /// Returns a watch of the newest log entry that has been applied and published to readers.
    pub(crate) fn applied(&self) -> watch::Receiver<Option<EntryId>> {
        self.seen.subscribe()
    }

    /// The feature level of the applied state.
    pub(crate) fn level(&self) -> watch::Receiver<u32> {
        self.level.subscribe()
    }

    /// Returns the shared state through which the state machine and the store request snapshots.
    pub(crate) fn snapshot_requests(&self) -> Arc<SnapshotRequests> {
        self.snapshot_requests.clone()
    }

    pub(crate) fn snapshots(&self) -> Arc<SnapshotFolder> {
        self.snapshots.clone()
    }

    fn load(&mut self, loaded: LoadedSnapshot) -> Result<(), String> {
        self.noted.may_hold(loaded.state.feature_level())?;
        self.members = to_stored(&loaded.meta.members)?;
        self.applied = loaded.meta.last;
        self.state = loaded.state;
        self.policy.reset();
        self.publish();
        Ok(())
    }

    /// Stores a new feature level. Retries with backoff while the disk refuses writes.
    async fn rise(&mut self, level: u32) -> io::Result<()> {
        let (mut backoff, ended) = (Backoff::new(NO_SPACE.0, NO_SPACE.1), self.ended.token());
        loop {
            match self.noted.rise(level).await {
                Err(error) if disk::is_refusal(&error) => tracing::warn!(%error, level, "cannot record the feature level yet"),
                done => return done,
            }
            if !backoff.wait(&ended).await {
                return Err(io::Error::other("the store was closed"));
            }
        }
    }

    /// Durably stores `level` as the data folder's feature level. Call it before you write data of that level by another way than through
    /// the Raft log.
    ///
    /// # Errors
    /// Fails if this program does not support the level, or on a disk error.
    pub(crate) async fn note_level(&mut self, level: u32) -> io::Result<()> {
        self.noted.rise(level).await
    }

    pub(crate) fn state(&self) -> &StoreState {
        &self.state
    }

    /// The members in the newest snapshot.
    pub(crate) fn stored_members(&self) -> StoredRaftMembers {
        from_stored(&self.members)
    }

    fn publish(&self) {
        let level = level::of(self.state.feature_level());
        self.level.send_if_modified(|known| std::mem::replace(known, level) != level);
        let view = self.state.view();
        self.size.count(view);
        self.views.send_replace(view.clone());
        self.watchers.publish(view);
        self.seen.send_replace(self.applied);
    }
}

#[cfg(feature = "defects")]
impl Machine {
    /// Injects the deliberate defects that test the simulation. Returns whether to skip the entry. An entry that is not skipped is added to
    /// `twice`, the list of entries that a defect may apply a second time.
    fn wrong_from_the_start(&mut self, entry: &super::Entry, twice: &mut Vec<(u64, ursa_state::StoreCommand)>) -> bool {
        let EntryPayload::Normal(proposal) = &entry.payload else {
            return false;
        };
        if self.fresh && defects::on(InjectedDefect::EntrySkippedAtRestart) {
            self.fresh = false;
            self.state.skip(entry.log_id.index);
            self.applied = Some(entry_id(&entry.log_id));
            return true;
        }
        twice.extend(
            proposal
                .command()
                .map(|command| (entry.log_id.index, Arc::unwrap_or_clone(command))),
        );
        false
    }

    fn wrong_after(&mut self, entries: Vec<(u64, ursa_state::StoreCommand)>) {
        if defects::on(InjectedDefect::AppliedTwice) && std::mem::take(&mut self.fresh) {
            self.state = defects::again(&self.state, &entries);
        }
        let compacts = |(_, command): &(u64, ursa_state::StoreCommand)| matches!(command, ursa_state::StoreCommand::Compact { .. });
        if defects::on(InjectedDefect::WatchSkipsAtCompaction) && entries.iter().any(compacts) {
            self.state = defects::without_oldest_change(&self.state);
        }
    }
}

impl RaftStateMachine<TypeConfig> for Machine {
    type SnapshotData = RaftSnapshot;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogIdOf<TypeConfig>>, StoredMembershipOf<TypeConfig>), io::Error> {
        Ok((self.applied.map(log_id), self.members.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut batches = entries.ready_chunks(BATCH);
        while let Some(batch) = batches.next().await {
            let mut answers = Vec::with_capacity(batch.len());
            #[cfg(feature = "defects")]
            let mut twice = Vec::new();
            for item in batch {
                let (entry, responder) = item?;
                #[cfg(feature = "defects")]
                if self.wrong_from_the_start(&entry, &mut twice) {
                    continue;
                }
                let bytes = match &entry.payload {
                    EntryPayload::Normal(proposal) => proposal.size(),
                    EntryPayload::Blank | EntryPayload::Membership(_) => 0,
                };
                if self.policy.grow(bytes) {
                    self.snapshot_requests.long.notify_one();
                }
                let reply = match &entry.payload {
                    EntryPayload::Normal(proposal) => {
                        let command = proposal.take_command()?;
                        if let StoreCommand::RaiseFeatureLevel { level } = *command {
                            self.rise(level).await?;
                        }
                        Some(self.state.apply(entry.log_id.index, &command))
                    }
                    EntryPayload::Blank => {
                        self.state.skip(entry.log_id.index);
                        None
                    }
                    EntryPayload::Membership(membership) => {
                        self.state.skip(entry.log_id.index);
                        self.members = StoredMembershipOf::<TypeConfig>::new(Some(entry.log_id), membership.clone());
                        None
                    }
                };
                self.applied = Some(entry_id(&entry.log_id));
                answers.extend(responder.map(|responder| (responder, reply)));
            }
            #[cfg(feature = "defects")]
            self.wrong_after(twice);
            self.publish();
            for (responder, reply) in answers {
                responder.send(reply);
            }
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Builder> {
        let snapshots = self.snapshots.clone();
        let last = disk::run(&*self.disk, move || Ok(snapshots.newest_size())).await;
        // If the size of the last snapshot cannot be read, it counts as 0, so the new snapshot is not postponed.
        let wanted = self.snapshot_requests.now.swap(false, Ordering::AcqRel) || force;
        if !wanted && !self.policy.is_now(last.unwrap_or_default()) {
            return None;
        }
        self.policy.reset();
        Some(self.get_snapshot_builder().await)
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        let view = self.state.view();
        let meta = SnapshotHeader {
            last: self.applied,
            members: from_stored(&self.members),
            history: view.history_id(),
            revision: view.revision(),
        };
        #[cfg_attr(not(feature = "defects"), expect(unused_mut, reason = "for defects"))]
        let mut state = self.state.clone();
        #[cfg(feature = "defects")]
        if defects::on(InjectedDefect::TombstonesLost) {
            state = defects::without_tombstones(&state);
        } else if defects::on(InjectedDefect::RequestsLostInSnapshot) {
            state = defects::without_requests(&state);
        }
        Builder {
            meta,
            state,
            snapshots: self.snapshots.clone(),
            disk: self.disk.clone(),
            ended: self.ended.token(),
        }
    }

    async fn install_snapshot(&mut self, _: &SnapshotMetaOf<TypeConfig>, snapshot: RaftSnapshot) -> Result<(), io::Error> {
        // Ignore the snapshot metadata that openraft passes in. Read the metadata from the snapshot file instead, where a checksum protects
        // it.
        let adopt = || {
            let (snapshots, snapshot) = (self.snapshots.clone(), snapshot.clone());
            move || snapshots.adopt(&snapshot)
        };
        let loaded = stored(&*self.disk, &self.ended.token(), Priority::Normal, adopt).await?;
        self.rise(loaded.state.feature_level()).await?;
        self.load(loaded).map_err(io::Error::other)
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<SnapshotOf<TypeConfig, RaftSnapshot>>, io::Error> {
        let Some((meta, snapshot)) = self.snapshots.to_send() else {
            return Ok(None);
        };
        Ok(Some(SnapshotOf::<TypeConfig, _> {
            meta: to_meta(&meta)?,
            snapshot,
        }))
    }
}

pub(super) fn to_meta(meta: &SnapshotHeader) -> io::Result<SnapshotMetaOf<TypeConfig>> {
    let last_membership = to_stored(&meta.members).map_err(io::Error::other)?;
    Ok(SnapshotMetaOf::<TypeConfig> {
        last_log_id: meta.last.map(log_id),
        last_membership,
    })
}

/// The priority with which a snapshot is written.
#[derive(Clone, Copy)]
enum Priority {
    Normal,
    /// Nothing waits for the snapshot, so it is written with low priority.
    Low,
}

/// Stores a snapshot. Retries while the disk refuses writes, because an error would stop the Raft core.
async fn stored<T, W>(disk: &dyn disk::FileSystem, ended: &CancellationToken, priority: Priority, work: impl Fn() -> W) -> io::Result<T>
where
    T: Send + 'static,
    W: FnOnce() -> Result<T, snapshot::Error> + Send + 'static,
{
    let mut backoff = Backoff::new(NO_SPACE.0, NO_SPACE.1);
    loop {
        let work = work();
        let work = move || match work() {
            Err(error) if error.is_refusal() => Ok(Err(error)),
            done => Ok(Ok(done?)),
        };
        let done = match priority {
            Priority::Normal => disk::run(disk, work).await,
            Priority::Low => disk::run_aside(disk, work).await,
        };
        let error = match done? {
            Ok(done) => return Ok(done),
            Err(error) => error,
        };
        tracing::warn!(error = %ErrorChain(&error), "a snapshot cannot be stored: it will be tried again");
        if !backoff.wait(ended).await {
            return Err(error.into());
        }
    }
}

/// Writes one snapshot.
pub(crate) struct Builder {
    meta: SnapshotHeader,
    state: StoreState,
    snapshots: Arc<SnapshotFolder>,
    disk: Arc<dyn disk::FileSystem>,
    /// Cancelled when the state machine was dropped.
    ended: CancellationToken,
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = RaftSnapshot;

    async fn build_snapshot(&mut self) -> Result<SnapshotOf<TypeConfig, RaftSnapshot>, io::Error> {
        let save = || {
            let (snapshots, meta, state) = (self.snapshots.clone(), self.meta.clone(), self.state.clone());
            move || snapshots.save(&meta, &state)
        };
        let snapshot = stored(&*self.disk, &self.ended, Priority::Low, save).await?;
        Ok(SnapshotOf::<TypeConfig, _> {
            meta: to_meta(&self.meta)?,
            snapshot,
        })
    }
}
