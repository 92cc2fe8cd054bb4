//! A store: one node of a group, opened on its data folder. Changesets are proposed to it, and views are read from it.
//!
//! An acknowledged changeset survives a power loss of all nodes. Once a proposal has returned, its effect is visible in [`Store::view`] of
//! the same node.
mod close;
mod cluster;
mod coalesce;
pub(crate) mod disk_space;
pub(crate) mod encryption;
mod follower_write;
mod forward;
pub mod leader_write;
pub mod members;
pub(crate) mod size;
mod stored;
mod submit;
pub(crate) mod watchers;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use ursa_runtime::CancellationToken;
use ursa_runtime::error::ErrorChain;
use ursa_runtime::lease::{self, Deadline};
use ursa_runtime::tasks::TaskGroup;
use ursa_state::{HistoryId, Revision, StoreCommand, StoreView};

use crate::backup;
use crate::codec::MemberAddress;
use crate::disk::FileSystem;
use crate::error::{Error, StoreOpenError};
use crate::folder::DataFolder;
use crate::level::FeatureLevelRange;
use crate::local::LocalDb;
use crate::log::{self, EntryId, WriteAheadLog};
use crate::net::wire::Barrier;
use crate::net::{ClusterConfig, Contact, PeerStatus, QuorumContact, RaftPeers};
use crate::raft::{self, Confirmed, Entries, Entry, Raft, RaftTimings};
use crate::seal::{DataKeyRing, EncryptionSettings};
use crate::snapshot::SnapshotFolder;

pub(crate) use cluster::is_address;
pub use encryption::EncryptionStatus;
pub(crate) use stored::{Opening, Stored, open_stored};

/// What a node without data does on its first start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FirstStartMode {
    /// Create (found) a new Raft group, either with the configured members or with this node alone.
    #[default]
    Found,
    /// Wait until an existing group adds this node.
    WaitToBeAdded,
}

/// Configuration of a store.
#[derive(Clone, Debug)]
pub struct StoreConfig {
    /// Data folder of this node. No other node may use it.
    pub data_dir: PathBuf,
    /// The id of the node. It must be unique over the whole life of the group, so never reuse an id for a node that starts with an empty
    /// folder.
    pub node_id: u64,
    /// The group that the node belongs to. The default is `None`, which means a single-node group.
    pub cluster: Option<ClusterConfig>,
    /// What the node does on its first start. The default is [`FirstStartMode::Found`].
    pub first_start: FirstStartMode,
    /// The Raft timeouts and intervals, and how often snapshots are made.
    pub timings: RaftTimings,
    /// Size settings of the Raft log.
    pub log: log::WalOptions,
    /// Maximum size of an encoded changeset, in bytes. The default is 3 MiB, which fits into one gRPC message of 4 MiB together with its
    /// overhead.
    pub max_changeset_bytes: usize,
    /// Maximum total size of all resources in bytes, not counting their history. Writes that would exceed it are refused, but writes that
    /// make the store smaller are always accepted. The default is 2 GiB. The data is kept in memory, where it takes several times as much.
    pub max_bytes: u64,
    /// Timeout after which the outcome of a proposal counts as unknown. The default is 10 s. It is extended for large proposals, and when
    /// the latency between the members is high.
    pub propose_timeout: Duration,
    /// Timeout of a read barrier. The default is 5 s.
    pub read_timeout: Duration,
    /// Timeout for applying all stored log entries when a single-node store is opened. The default is 60 s. A store with other members does
    /// not wait when it is opened, see [`Store::wait_recovered`].
    pub recovery_timeout: Duration,
    /// Encryption at rest. By default, keys are generated at the first start and kept in the data folder. `None` turns encryption off, and
    /// a folder that is already encrypted is then refused.
    pub encryption: Option<EncryptionSettings>,
    /// Returns the feature level that the stored resources need. It runs every two seconds, so it must be quick. Default: the first level.
    pub needed_level: fn(&StoreView) -> u32,
    /// For tests: a transport to use instead of the real network connections to the other members.
    #[cfg(any(test, debug_assertions))]
    pub transport: Option<Arc<dyn crate::testing::PeerTransport>>,
    /// For tests: the range of feature levels that the node supports, instead of the range of this build.
    #[cfg(any(test, debug_assertions))]
    pub levels: FeatureLevelRange,
}

impl StoreConfig {
    /// The default configuration.
    pub fn new(data_dir: impl Into<PathBuf>, node_id: u64) -> Self {
        Self {
            data_dir: data_dir.into(),
            node_id,
            cluster: None,
            first_start: FirstStartMode::default(),
            timings: RaftTimings::default(),
            log: log::WalOptions::default(),
            max_changeset_bytes: 3 << 20,
            max_bytes: 2 << 30,
            propose_timeout: Duration::from_secs(10),
            read_timeout: Duration::from_secs(5),
            recovery_timeout: Duration::from_secs(60),
            encryption: Some(EncryptionSettings::default()),
            needed_level: |_| crate::level::FIRST,
            #[cfg(any(test, debug_assertions))]
            transport: None,
            #[cfg(any(test, debug_assertions))]
            levels: FeatureLevelRange::BUILT,
        }
    }

    /// The feature levels that this program knows.
    pub(crate) fn levels(&self) -> FeatureLevelRange {
        #[cfg(any(test, debug_assertions))]
        return self.levels;
        #[cfg(not(any(test, debug_assertions)))]
        FeatureLevelRange::BUILT
    }
}

/// Role of this node in its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RaftRole {
    Leader,
    Follower,
    Candidate,
    /// A member that receives all entries but has no vote.
    Learner,
    /// The store has stopped.
    Stopped,
}

/// State of the node for status pages and metrics.
#[derive(Clone, Debug, PartialEq)]
pub struct StoreStatus {
    pub node_id: u64,
    pub role: RaftRole,
    pub term: u64,
    pub leader: Option<u64>,
    /// All members with their addresses.
    pub members: BTreeMap<u64, String>,
    /// The ids of the voters, as far as this node knows. During a membership change there are two sets, the old and the new voters, and a
    /// decision needs a majority of each set.
    pub voters: Vec<BTreeSet<u64>>,
    pub history: HistoryId,
    pub revision: Revision,
    /// The index of the newest log entry. The next three fields are the indexes of the newest applied entry, the newest entry in a
    /// snapshot, and the newest purged entry.
    pub last_log: Option<u64>,
    pub applied: Option<u64>,
    pub snapshot: Option<u64>,
    pub purged: Option<u64>,
    /// The feature level of the group, as far as this node has applied the log. The next field, `levels`, is the range that this program
    /// supports.
    pub level: u32,
    pub levels: FeatureLevelRange,
    /// Whether this node has applied everything that it had stored before its start.
    pub recovered: bool,
    /// Whether this node has been admitted to the Raft group. Until then, it neither votes nor counts towards a majority.
    pub admitted: bool,
    /// Whether this node was in contact with a majority within the duration of the leader's lease.
    pub quorum: bool,
    /// Time since the last contact with a majority.
    pub quorum_age: Duration,
    /// How long this leader has had uncommitted entries without committing any. It is zero on other nodes.
    pub commit_wait: Duration,
    /// The Raft timeouts and intervals that apply now, see [`Store::timings`].
    pub timings: RaftTimings,
    /// The longest round trip between any two members.
    pub longest_round_trip: Duration,
    /// Why the disk of this node refuses writes, if it does.
    pub disk_refuses: Option<String>,
    /// Number of syncs of the log since the start, and their total duration.
    pub syncs: (u64, Duration),
    /// Size of all resources in bytes, without their history. The next field, `max_bytes`, is the limit for this size.
    pub bytes: u64,
    pub max_bytes: u64,
    /// Free bytes of the file system with the data folder, if known.
    pub disk_free: Option<u64>,
    /// The other members as this node sees them.
    pub peers: BTreeMap<u64, PeerStatus>,
}

/// Handle to the store. Clones share it.
#[derive(Clone)]
pub struct Store {
    inner: Arc<Inner>,
}

type Barriers = BTreeMap<(u64, u64), Arc<coalesce::Coalescer<Barrier>>>;

pub(crate) struct Inner {
    pub(crate) config: StoreConfig,
    pub(crate) disk: Arc<dyn FileSystem>,
    pub(crate) folder: Arc<Mutex<DataFolder>>,
    pub(crate) raft: Raft,
    pub(crate) log: WriteAheadLog<Entry>,
    confirmed: Arc<Confirmed>,
    /// Why the disk refuses writes at the moment, if it does.
    pub(crate) refused: watch::Receiver<Option<log::DiskWriteRefused>>,
    /// The term in which this node leads, and the deadline by which all followers should have responded in that term.
    all_had_time: Mutex<Option<(u64, Deadline)>>,
    pub(crate) snapshots: Arc<SnapshotFolder>,
    views: watch::Receiver<StoreView>,
    watchers: Weak<watchers::Watchers>,
    applied: watch::Receiver<Option<EntryId>>,
    level: watch::Receiver<u32>,
    /// The other members, or `None` in a single-node group.
    pub(crate) peers: Option<RaftPeers>,
    pub(crate) leader: watch::Sender<Option<u64>>,
    contact: watch::Receiver<QuorumContact>,
    pub(crate) local: Option<LocalDb>,
    pub(crate) size: Arc<size::Size>,
    pub(crate) keys: DataKeyRing,
    pub(crate) encryption: encryption::Progress,
    recovered: watch::Sender<bool>,
    /// Cancelled by [`Store::shutdown`].
    pub(crate) closing: CancellationToken,
    /// Notified when a call finds that the Raft core has stopped.
    pub(crate) fatal: Arc<Notify>,
    /// Whether the task of the Raft core has stopped. A task in the `background` module sets this flag.
    pub(crate) core_ended: AtomicBool,
    closed: tokio::sync::Mutex<bool>,
    /// Held during a membership change, so that only one change runs at a time.
    pub(crate) changing: tokio::sync::Mutex<()>,
    pub(crate) snapshot_requests: Arc<raft::SnapshotRequests>,
    /// The read barrier requests in flight. The key is a pair of node ids: the leader, and the member that receives the request (the leader
    /// itself or a relay).
    barriers: Mutex<Barriers>,
}

impl From<Arc<Inner>> for Store {
    fn from(inner: Arc<Inner>) -> Self {
        Self { inner }
    }
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store").field("status", &self.status()).finish_non_exhaustive()
    }
}

impl Store {
    /// Opens the store, and creates it on the first start. In a single-node group, it returns once the stored entries are applied and this
    /// node leads. With other members it returns at once. Call [`Store::serve_peers`] next, because the other members wait for this node.
    ///
    /// `tasks` runs the background work. That work stops the process if the disk fails, or if the group rejects this node's data folder.
    ///
    /// # Errors
    /// See [`StoreOpenError`]. The store refuses to open rather than lose acknowledged data.
    pub fn open(config: StoreConfig, disk: Arc<dyn FileSystem>, tasks: &TaskGroup) -> BoxFuture<'_, Result<Self, StoreOpenError>> {
        Box::pin(async move {
            let identity = cluster::identity(&config)?;
            let (at, on) = (config.clone(), disk.clone());
            let stored = if disk.waits() {
                tokio::task::spawn_blocking(move || {
                    backup::is_finished(&*on, &at.data_dir).and_then(|()| open_stored(&at, &on, Opening::Member))
                })
                .await
                .map_err(|error| StoreOpenError::Start(error.to_string()))??
            } else {
                backup::is_finished(&*on, &at.data_dir)?;
                open_stored(&at, &on, Opening::Member)?
            };
            let Stored {
                lacking: _,
                folder,
                keys,
                known,
                log,
                confirmed,
                snapshots,
                machine,
            } = stored;
            let (views, applied, level) = (machine.subscribe(), machine.applied(), machine.level());
            let (watchers, size) = (machine.watchers(), machine.size());
            let (refused, snapshot_requests) = (log.refused(), machine.snapshot_requests());
            let peers = identity.map(|identity| cluster::peers(&config, identity, &folder, known, &log, &machine));
            let (leader, contact) = match &peers {
                Some(peers) => (peers.shared.leader.clone(), peers.shared.contact.subscribe()),
                None => (watch::Sender::new(None), Contact::new(true).subscribe()),
            };
            let entries = Entries::new(log.clone(), confirmed.clone(), disk.clone());
            let encryption = encryption::Progress::new(&keys);
            let started = raft::start(config.node_id, &config.timings, entries, machine, peers.clone()).await;
            let raft = started.map_err(|error| StoreOpenError::Start(ErrorChain(&error).to_string()))?;
            let local = LocalDb::open(&*disk, &folder, &keys, refused.clone());
            let store = Self {
                inner: Arc::new(Inner {
                    config,
                    disk,
                    folder: Arc::new(Mutex::new(folder)),
                    raft,
                    log,
                    confirmed,
                    refused,
                    all_had_time: Mutex::default(),
                    snapshots,
                    views,
                    watchers,
                    applied,
                    level,
                    peers,
                    leader,
                    contact,
                    local,
                    size,
                    keys,
                    encryption,
                    recovered: watch::Sender::new(false),
                    closing: CancellationToken::new(),
                    fatal: Arc::new(Notify::new()),
                    core_ended: AtomicBool::new(false),
                    closed: tokio::sync::Mutex::new(false),
                    changing: tokio::sync::Mutex::default(),
                    snapshot_requests,
                    barriers: Mutex::default(),
                }),
            };
            match &store.inner.peers {
                None => {
                    store.form_alone().await?;
                    store.recover_alone().await?;
                    if store.is_leader_alone()
                        && let Err(error) = store.raise_level().await
                    {
                        return Err(StoreOpenError::Start(error.to_string()));
                    }
                }
                Some(peers) => store.join_group(peers, tasks),
            }
            crate::background::spawn(&store, tasks);
            Ok(store)
        })
    }

    /// Creates the group if there is none. In a single-node group, this node then becomes leader without waiting for an election timeout.
    async fn form_alone(&self) -> Result<(), StoreOpenError> {
        let Inner { raft, config, .. } = &*self.inner;
        let failed = |error: &(dyn std::error::Error + 'static)| StoreOpenError::Start(ErrorChain(error).to_string());
        let is_member = raft.is_initialized().await.map_err(|error| failed(&error))?;
        if !is_member && config.first_start == FirstStartMode::Found {
            raft.initialize(BTreeMap::from([(config.node_id, MemberAddress::default())]))
                .await
                .map_err(|error| failed(&error))?;
        }
        if raft.voter_ids().eq([config.node_id]) {
            raft.trigger().elect(false).await.map_err(|error| failed(&error))?;
        }
        Ok(())
    }

    async fn recover_alone(&self) -> Result<(), StoreOpenError> {
        let Inner { raft, config, .. } = &*self.inner;
        let sole = raft.voter_ids().eq([config.node_id]);
        if config.first_start == FirstStartMode::WaitToBeAdded && raft.voter_ids().next().is_none() {
            return Ok(());
        }
        match raft.wait_for_recovery(Some(config.recovery_timeout)).await {
            Ok(_) => {
                self.inner.recovered.send_replace(true);
            }
            Err(error) if sole => {
                return Err(StoreOpenError::Start(format!(
                    "recovery: {}",
                    self.why_stopped().unwrap_or(error.to_string())
                )));
            }
            Err(error) => tracing::warn!(
                %error,
                "not recovered: the log names other members, but no cluster is configured; this node continues with its local data"
            ),
        }
        if self.view().history_id() == HistoryId::default() && raft.is_leader() {
            self.begin_history()
                .await
                .map_err(|error| StoreOpenError::Start(error.to_string()))?;
        }
        self.note_history().await
    }

    fn is_leader_alone(&self) -> bool {
        *self.inner.recovered.borrow() && self.inner.raft.is_leader()
    }

    /// Assigns a random id to the store's revision history, unless the history already has an id.
    pub(crate) async fn begin_history(&self) -> Result<(), Error> {
        let history = HistoryId(uuid::Uuid::new_v4().as_u128());
        self.submit(&StoreCommand::Init { history }).await?;
        tracing::info!(history = %self.view().history_id(), "a new history begins");
        Ok(())
    }

    /// Records the id of the store's revision history in `node.json` in the data folder, so that the next start can check the stored data
    /// against it.
    pub(crate) async fn note_history(&self) -> Result<(), StoreOpenError> {
        let history = self.view().history_id();
        if history == HistoryId::default() {
            return Ok(());
        }
        if let Some(peers) = &self.inner.peers {
            *peers.shared.history.write() = Some(history);
        }
        let folder = self.inner.folder.clone();
        let path = folder.lock().part("node.json");
        let noted = crate::disk::run(&*self.inner.disk, move || folder.lock().set_history(history)).await;
        noted.map_err(|source| StoreOpenError::Io {
            action: "write",
            path,
            source,
        })
    }

    /// The feature level of the group, as far as this node has applied it.
    pub fn feature_level(&self) -> u32 {
        *self.inner.level.borrow()
    }

    /// The newest view on this node. It may lag behind the rest of the group; compare its revision to see by how much.
    pub fn view(&self) -> StoreView {
        self.inner.views.borrow().clone()
    }

    /// Returns a watch of the newest view. A slow receiver skips intermediate views.
    pub fn subscribe(&self) -> watch::Receiver<StoreView> {
        self.inner.views.clone()
    }

    /// Waits until `revision` is applied on this node. Cancel-safe.
    ///
    /// # Errors
    /// [`Error::Unavailable`] at the deadline, [`Error::Stopped`].
    pub fn wait_applied(&self, revision: Revision, deadline: Deadline) -> BoxFuture<'_, Result<StoreView, Error>> {
        Box::pin(async move {
            let mut views = self.inner.views.clone();
            let applied = views.wait_for(|view| view.revision() >= revision);
            match lease::within(deadline.remaining(), applied).await {
                Ok(Ok(view)) => Ok(view.clone()),
                Ok(Err(_)) => Err(Error::Stopped(
                    self.why_stopped().unwrap_or_else(|| "its state machine has ended".to_owned()),
                )),
                Err(_) => Err(Error::Unavailable(format!(
                    "revision {revision} was not applied in time, the newest is {}",
                    self.view().revision()
                ))),
            }
        })
    }

    /// The state of the node.
    pub fn status(&self) -> StoreStatus {
        let metrics = self.inner.raft.metrics().borrow_watched().clone();
        let view = self.view();
        let contact = *self.inner.contact.borrow();
        let peers = self.inner.peers.as_ref();
        let role = match (&metrics.running_state, metrics.state) {
            _ if self.inner.core_ended.load(Ordering::Acquire) => RaftRole::Stopped,
            (Err(_), _) | (_, ServerState::Shutdown) => RaftRole::Stopped,
            (Ok(()), ServerState::Leader) => RaftRole::Leader,
            (Ok(()), ServerState::Follower) => RaftRole::Follower,
            (Ok(()), ServerState::Candidate) => RaftRole::Candidate,
            (Ok(()), ServerState::Learner) => RaftRole::Learner,
        };
        StoreStatus {
            node_id: metrics.id,
            role,
            term: metrics.current_term,
            leader: metrics.current_leader.filter(|_| role != RaftRole::Stopped),
            voters: metrics.membership_config.membership().get_joint_config().clone(),
            members: self.members_of(metrics.membership_config.membership().nodes()),
            history: view.history_id(),
            revision: view.revision(),
            last_log: metrics.last_log_index,
            applied: self.inner.applied.borrow().map(|id| id.index),
            snapshot: metrics.snapshot.map(|id| id.index),
            purged: metrics.purged.map(|id| id.index),
            level: self.feature_level(),
            levels: self.inner.config.levels(),
            recovered: *self.inner.recovered.borrow(),
            admitted: peers.is_none_or(|peers| peers.shared.admitted.load(Ordering::Acquire)),
            quorum: contact.age() <= self.timings().election_max,
            quorum_age: contact.age(),
            commit_wait: peers
                .and_then(|peers| *peers.shared.uncommitted_since.lock())
                .map_or(Duration::ZERO, |since| since.elapsed()),
            timings: self.timings(),
            longest_round_trip: peers.map_or(Duration::ZERO, |peers| {
                peers.shared.round_trips.lock().longest(tokio::time::Instant::now())
            }),
            disk_refuses: self.refusing(),
            syncs: self.inner.log.syncs(),
            bytes: self.inner.size.bytes(),
            max_bytes: self.inner.config.max_bytes,
            disk_free: self.inner.disk.free(&self.inner.config.data_dir),
            peers: peers.map(RaftPeers::status).unwrap_or_default(),
        }
    }

    /// Returns the members with their addresses. The address in the Raft log is used for a member that has moved or is not in the
    /// configuration. For all other members, the configured address is used.
    fn members_of<'a>(&self, nodes: impl Iterator<Item = (&'a u64, &'a MemberAddress)>) -> BTreeMap<u64, String> {
        let configured = self.inner.config.cluster.as_ref().map(|cluster| &cluster.members);
        nodes
            .map(|(id, peer)| {
                let configured = configured.and_then(|members| members.get(id)).filter(|_| !peer.moved);
                (*id, configured.unwrap_or(&peer.address).clone())
            })
            .collect()
    }

    /// The node's own database. `None` on a simulated disk.
    pub fn local(&self) -> Option<&LocalDb> {
        self.inner.local.as_ref()
    }

    /// Starts a snapshot in the background. Returns as soon as it has started.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub fn snapshot(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            self.inner.snapshot_requests.now.store(true, Ordering::Release);
            self.inner
                .raft
                .trigger()
                .snapshot()
                .await
                .map_err(|fatal| Error::Stopped(self.died(&fatal)))
        })
    }

    pub(crate) fn inner(&self) -> &Arc<Inner> {
        &self.inner
    }

    /// Why the store has stopped, if it has.
    pub(crate) fn why_stopped(&self) -> Option<String> {
        if self.inner.closing.is_cancelled() {
            return Some("it was closed".to_owned());
        }
        if let Some(refusal) = self.inner.peers.as_ref().and_then(RaftPeers::evicted) {
            return Some(refusal.to_string());
        }
        if let Some(failure) = &*self.inner.log.failure().borrow() {
            return Some(failure.to_string());
        }
        let metrics = self.inner.raft.metrics();
        let running = metrics.borrow_watched().running_state.clone();
        match running {
            Err(fatal) => Some(ErrorChain(&fatal).to_string()),
            // The Raft core has stopped without reporting an error, which means that it panicked.
            Ok(()) if self.inner.core_ended.load(Ordering::Acquire) => Some("its Raft core has stopped because of a bug".to_owned()),
            Ok(()) => None,
        }
    }
}
