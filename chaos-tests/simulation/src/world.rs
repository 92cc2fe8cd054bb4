//! The nodes of a run. Each node has a disk, and runs the real store on it in a series of processes.
//!
//! A node whose process ended is restarted after a while, on the disk as it was left. The run fails if a store cannot open although only
//! unsynced data was lost, or if a store stops without a reason. A node that left the group or lost its data folder is expected to be
//! rejected and to stop. [`processes`] runs one process, and [`end`] ends it.
mod end;
mod processes;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_stream::wrappers::WatchStream;
use tokio_stream::{Stream, StreamExt};
use ursa_runtime::lease::Deadline;
use ursa_runtime::tasks::{TaskExitPolicy, TaskGroup};
use ursa_store::testing::SimDisk;
use ursa_store::{NodeTls, RaftTimings, Store, log};

pub use self::end::CrashKind;
pub use crate::changes::MembershipCounters;
use crate::effects::FaultEffectCounter;
use crate::judge::ViolationCollector;
use crate::network::{NodeProcess, SimulatedNetwork};
use crate::note;
use crate::oracles::votes::VoteOracle;
use crate::pause;
use crate::run::MAX_NODE_ID;
use crate::trace::SimulationTrace;

/// A running store.
#[derive(Clone, Debug)]
pub struct RunningStore {
    pub store: Store,
    pub process: NodeProcess,
}

/// Settings that all nodes share.
#[derive(Clone, Debug)]
pub struct SimulationSettings {
    pub nodes: u64,
    pub timings: RaftTimings,
    pub log: log::WalOptions,
    pub sync_time: std::ops::Range<Duration>,
    pub propose_timeout: Duration,
    /// Encryption at rest is on.
    pub encrypted: bool,
    pub tls: Arc<BTreeMap<u64, NodeTls>>,
}

/// The configuration with which a node is started.
#[derive(Clone, Debug)]
struct StartOptions {
    members: BTreeMap<u64, String>,
    /// The token with which the node joins the running group.
    token: Option<String>,
}

/// The membership state of a node. It determines which behaviour the simulation expects from the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NodeState {
    Member,
    /// The node is joining. Its token may turn out to be invalid.
    Joining,
    /// The node's removal was requested.
    Leaving,
    /// The node lost its data folder. It is restarted repeatedly, and must be refused each time.
    Wiped,
    /// The node has left, or never joined.
    Gone,
}

/// A callback that is called with the ID of each new node.
type Follow = Arc<dyn Fn(&SimulatedCluster, u64) + Send + Sync>;

/// The nodes, network and oracles of a run. Clones share them.
#[derive(Clone)]
pub struct SimulatedCluster {
    pub settings: Arc<SimulationSettings>,
    pub network: SimulatedNetwork,
    pub judge: ViolationCollector,
    pub trace: SimulationTrace,
    pub votes: VoteOracle,
    /// What the injected faults did.
    pub effects: FaultEffectCounter,
    /// Tasks that run beside the nodes.
    pub tasks: TaskGroup,
    seed: u64,
    nodes: Arc<Mutex<BTreeMap<u64, Node>>>,
    /// Number of pending requests that may cause a change of leader.
    handing_over: Arc<AtomicU32>,
    /// Held during a membership change, so that only one runs at a time.
    changing: Arc<tokio::sync::Mutex<()>>,
    changes: Arc<Mutex<MembershipCounters>>,
    follow: Arc<OnceLock<Follow>>,
}

#[derive(Debug)]
struct Node {
    start_options: StartOptions,
    state: NodeState,
    disk: SimDisk,
    process: Option<NodeProcess>,
    /// The store that runs at the moment.
    running: watch::Sender<Option<RunningStore>>,
    processes: u32,
    down_for: Duration,
    /// Number of active faults that make the node's disk fail or slow down. While there is any, the store may stop by itself.
    bad_disk: u32,
    /// Number of active faults that make the node's disk refuse writes. The store must not stop because of these.
    full_disk: u32,
    tasks: TaskGroup,
}

/// Address of a node in the list of members. The simulated network uses ids instead.
pub fn address(id: u64) -> String {
    format!("node-{id}:1")
}

fn new_disk(seed: u64, settings: &SimulationSettings) -> SimDisk {
    let disk = SimDisk::new(seed);
    disk.set_sync_time(settings.sync_time.clone());
    disk
}

impl Node {
    fn new(disk: SimDisk, start_options: StartOptions, state: NodeState) -> Self {
        Self {
            start_options,
            state,
            disk,
            process: None,
            running: watch::Sender::new(None),
            processes: 0,
            down_for: Duration::ZERO,
            bad_disk: 0,
            full_disk: 0,
            tasks: TaskGroup::new(),
        }
    }
}

impl SimulatedCluster {
    /// Creates the nodes 1 to n, without starting them.
    pub fn new(
        seed: u64,
        settings: SimulationSettings,
        network: SimulatedNetwork,
        judge: ViolationCollector,
        trace: SimulationTrace,
        votes: VoteOracle,
        effects: FaultEffectCounter,
    ) -> Self {
        let members: BTreeMap<u64, String> = (1..=settings.nodes).map(|id| (id, address(id))).collect();
        let node = |id| {
            let disk = new_disk(seed.wrapping_mul(31).wrapping_add(id), &settings);
            let start_options = StartOptions {
                members: members.clone(),
                token: None,
            };
            (id, Node::new(disk, start_options, NodeState::Member))
        };
        let nodes = (1..=settings.nodes).map(node).collect();
        Self {
            settings: Arc::new(settings),
            network,
            judge,
            trace,
            votes,
            effects,
            tasks: TaskGroup::new(),
            seed,
            nodes: Arc::new(Mutex::new(nodes)),
            handing_over: Arc::default(),
            changing: Arc::default(),
            changes: Arc::default(),
            follow: Arc::default(),
        }
    }

    /// IDs of the nodes that must be healthy at the end of the run: all except those that are `Wiped` or `Gone`.
    pub fn ids(&self) -> Vec<u64> {
        self.ids_where(|state| !matches!(state, NodeState::Wiped | NodeState::Gone))
    }

    /// IDs of all nodes that the simulation still starts. This includes nodes that lost their data folder, which the group must reject.
    pub fn all_ids(&self) -> Vec<u64> {
        self.ids_where(|state| state != NodeState::Gone)
    }

    /// Nodes that lost their data folder and have not been replaced.
    pub fn wiped_ids(&self) -> Vec<u64> {
        self.ids_where(|state| state == NodeState::Wiped)
    }

    fn ids_where(&self, wanted: impl Fn(NodeState) -> bool) -> Vec<u64> {
        let nodes = self.nodes.lock();
        nodes.iter().filter(|(_, node)| wanted(node.state)).map(|(id, _)| *id).collect()
    }

    /// Starts every node. `apart` returns the delay before a node's first start. `follow` is called for each node, including those that
    /// join later.
    pub fn start(&self, apart: impl Fn(u64) -> Duration, follow: impl Fn(&Self, u64) + Send + Sync + 'static) {
        let _ = self.follow.set(Arc::new(follow));
        for id in self.ids() {
            self.run(id, apart(id));
        }
    }

    fn run(&self, id: u64, first: Duration) {
        if let Some(follow) = self.follow.get() {
            follow(self, id);
        }
        let world = self.clone();
        self.tasks.spawn("node", TaskExitPolicy::Ignore, |cancel| async move {
            tokio::select! {
                biased;
                () = cancel.cancelled() => {}
                () = world.run_processes(id, first) => {}
            }
        });
    }

    /// Takes the lock for a membership change. Returns `None` while another change runs.
    pub fn turn(&self) -> Option<tokio::sync::OwnedMutexGuard<()>> {
        self.changing.clone().try_lock_owned().ok()
    }

    pub fn changes(&self) -> MembershipCounters {
        *self.changes.lock()
    }

    /// Whether the node is a member, and no membership change for it is pending.
    pub fn is_settled(&self, id: u64) -> bool {
        self.is(id, NodeState::Member)
    }

    /// Updates the counters of membership changes.
    pub fn count(&self, of: impl FnOnce(&mut MembershipCounters)) {
        of(&mut self.changes.lock());
    }

    /// An id that was never used, if there is one left.
    pub fn new_id(&self) -> Option<u64> {
        let next = self.nodes.lock().keys().next_back()? + 1;
        (next <= MAX_NODE_ID).then_some(next)
    }

    /// Starts a node with an empty disk, which joins with this token.
    pub fn add(&self, id: u64, token: String) {
        let members = self.ids().into_iter().chain([id]).map(|id| (id, address(id))).collect();
        let start_options = StartOptions {
            members,
            token: Some(token),
        };
        let disk = new_disk(self.seed.wrapping_mul(31).wrapping_add(id), &self.settings);
        note!(self.trace, "n{id} comes");
        self.nodes.lock().insert(id, Node::new(disk, start_options, NodeState::Joining));
        self.run(id, Duration::ZERO);
    }

    /// Records that the node has joined.
    pub fn is_in(&self, id: u64) {
        self.set_state(id, NodeState::Member);
    }

    /// Records that the removal of this node is about to be requested.
    pub fn leaves(&self, id: u64) {
        self.set_state(id, NodeState::Leaving);
    }

    /// Records that the removal of this node was refused.
    pub fn stays(&self, id: u64) {
        self.set_state(id, NodeState::Member);
    }

    fn set_state(&self, id: u64, state: NodeState) {
        if let Some(node) = self.nodes.lock().get_mut(&id).filter(|node| node.state != NodeState::Gone) {
            node.state = state;
        }
    }

    /// Removes the node from the simulation.
    pub fn gone(&self, id: u64) {
        note!(self.trace, "n{id} is gone");
        self.set_state(id, NodeState::Gone);
        self.end(id, CrashKind::Kill, Duration::ZERO);
    }

    /// Deletes the data folder of a node. It is restarted again and again.
    pub fn wipe(&self, id: u64, down_for: Duration) {
        note!(self.trace, "n{id} loses its folder");
        self.count(|changes| changes.wiped += 1);
        self.votes.lost(id);
        self.end(id, CrashKind::Kill, down_for);
        let disk = new_disk(self.seed.wrapping_mul(37).wrapping_add(id), &self.settings);
        if let Some(node) = self.nodes.lock().get_mut(&id) {
            node.disk = disk;
            node.state = NodeState::Wiped;
        }
    }

    /// The store of this node, if it runs.
    pub fn running(&self, id: u64) -> Option<RunningStore> {
        self.nodes
            .lock()
            .get(&id)?
            .running
            .borrow()
            .clone()
            .filter(|running| !running.process.is_over())
    }

    /// All running stores.
    pub fn all_running(&self) -> Vec<RunningStore> {
        self.ids().into_iter().filter_map(|id| self.running(id)).collect()
    }

    /// Returns a stream that yields the node's current store, and then its new store after each restart.
    pub fn processes(&self, id: u64) -> Option<impl Stream<Item = RunningStore> + Unpin + Send + use<>> {
        let processes = self.nodes.lock().get(&id)?.running.subscribe();
        Some(WatchStream::new(processes).filter_map(|running| running))
    }

    /// The disk of the current process.
    pub fn disk(&self, id: u64) -> Option<SimDisk> {
        Some(self.nodes.lock().get(&id)?.disk.clone())
    }

    /// Records the start or end of a fault that makes the disk of a node fail or slow down.
    pub fn disk_is_bad(&self, id: u64, bad: bool) {
        if let Some(node) = self.nodes.lock().get_mut(&id) {
            node.bad_disk = if bad { node.bad_disk + 1 } else { node.bad_disk.saturating_sub(1) };
        }
    }

    /// Records the start or end of a fault that makes the disk of a node refuse writes.
    pub fn disk_refuses(&self, id: u64, refuses: bool) {
        if let Some(node) = self.nodes.lock().get_mut(&id) {
            node.full_disk = if refuses {
                node.full_disk + 1
            } else {
                node.full_disk.saturating_sub(1)
            };
        }
    }

    /// Whether the node's disk has no fault.
    pub fn is_disk_well(&self, id: u64) -> bool {
        self.nodes.lock().get(&id).is_some_and(|node| node.bad_disk + node.full_disk == 0)
    }

    pub fn has_bad_disk(&self, id: u64) -> bool {
        self.nodes.lock().get(&id).is_some_and(|node| node.bad_disk > 0)
    }

    /// Transfers leadership away from a node, as before a graceful shutdown.
    pub async fn hand_over(&self, running: &RunningStore, limit: Duration) {
        self.elections_are_asked_for(true);
        running.process.at_most(running.store.hand_over(Deadline::after(limit))).await;
        // Allow some time for the new leader to be elected.
        pause(Duration::from_millis(1000)).await;
        self.elections_are_asked_for(false);
    }

    /// Records the start or end of a request that may change the leader.
    pub fn elections_are_asked_for(&self, begins: bool) {
        match begins {
            true => self.handing_over.fetch_add(1, Ordering::Relaxed),
            false => self.handing_over.fetch_sub(1, Ordering::Relaxed),
        };
    }

    /// Whether a request that may change the leader is under way, so that an election is expected.
    pub fn is_handing_over(&self) -> bool {
        self.handing_over.load(Ordering::Relaxed) > 0
    }

    /// Ends the current process of a node. The next one starts after `down_for`.
    pub fn end(&self, id: u64, how: CrashKind, down_for: Duration) {
        let mut nodes = self.nodes.lock();
        let Some(node) = nodes.get_mut(&id) else { return };
        let Some(process) = node.process.take() else {
            node.disk = how.of(&node.disk, &self.effects);
            return;
        };
        note!(self.trace, "n{id} ends: {how:?}, for {down_for:?}");
        let torn = !process.disk.is_on();
        self.effects.count(|effects| {
            effects.kills += u64::from(how == CrashKind::Kill && !torn);
            effects.power_losses += u64::from(how == CrashKind::PowerLoss || torn);
            effects.torn += u64::from(torn);
        });
        node.disk = how.of(&node.disk, &self.effects);
        node.down_for = down_for;
        self.network.unplug(id);
        process.ended.cancel();
        node.tasks.cancel_token().cancel();
        let was = node.running.send_replace(None);
        drop(nodes);
        drop(was);
    }
}
