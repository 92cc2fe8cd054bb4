//! A group of several stores for tests: real files, real TLS over loopback, and links that can be cut.
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use tempfile::TempDir;
use time::OffsetDateTime;
use tokio::net::TcpListener;
use ursa_pki::CaMaterial;
use ursa_pki::node::{ClusterCa, ClusterName, NODE_CERT_LIFETIME};
use ursa_runtime::lease::Deadline;
use ursa_runtime::tasks::TaskGroup;
use ursa_store::disk::{FileSystem, RealDisk};
use ursa_store::testing::{InjectedLinkFault, StoreTestProbe};
use ursa_store::{ClusterConfig, NodeTls, RaftTimings, Store, StoreConfig, StoreOpenError, folder};
use ursa_test_kit::{network, patience, wait};

use super::picture;
use super::process_disk::ProcessDisk;

/// A CA that issues node certificates.
pub struct TestNodeCa(pub CaMaterial);

impl TestNodeCa {
    pub fn new(cluster: &str) -> Self {
        let name: ClusterName = cluster.parse().unwrap();
        Self(ClusterCa::generate(&name, OffsetDateTime::now_utc() - NODE_CERT_LIFETIME).unwrap())
    }

    pub fn tls(&self, node: u64) -> NodeTls {
        self.tls_from(node, OffsetDateTime::now_utc(), NODE_CERT_LIFETIME)
    }

    /// A certificate that expired yesterday.
    pub fn expired(&self, node: u64) -> NodeTls {
        let day = time::Duration::days(1);
        self.tls_from(node, OffsetDateTime::now_utc() - day * 2, day)
    }

    pub fn tls_from(&self, node: u64, begin: OffsetDateTime, life: time::Duration) -> NodeTls {
        let ca = ClusterCa::load(&self.0).unwrap();
        let made = ca.issue(node, &["127.0.0.1".to_owned()], life, begin).unwrap();
        NodeTls {
            ca_pem: self.0.cert_pem.clone(),
            cert_pem: made.cert_pem,
            key_pem: made.key_pem,
        }
    }
}

/// A node, running or not.
pub struct RaftTestNode {
    pub config: StoreConfig,
    pub disk: Arc<dyn FileSystem>,
    pub address: SocketAddr,
    /// Other services on the node's cluster listener.
    pub others: Router,
    pub running: Option<(Store, TaskGroup, Arc<ProcessDisk>)>,
}

impl RaftTestNode {
    /// Opens the store and serves the other nodes. Waits if the folder is still being released.
    pub async fn start(&mut self) -> Result<(), StoreOpenError> {
        self.start_after(|_| ()).await
    }

    /// Like [`RaftTestNode::start`], but calls `first` before the node begins to serve its peers.
    pub async fn start_after(&mut self, first: impl FnOnce(&Store)) -> Result<(), StoreOpenError> {
        let (tasks, disk) = (TaskGroup::new(), Arc::new(ProcessDisk::new(self.disk.clone())));
        let deadline = Deadline::after(patience::deadline());
        let store = loop {
            match Store::open(self.config.clone(), disk.clone(), &tasks).await {
                // Threads of the killed node may still hold the lock of its folder.
                Err(StoreOpenError::Folder(folder::Error::Locked(_))) if !deadline.has_passed() => tokio::task::yield_now().await,
                opened => break opened?,
            }
        };
        first(&store);
        let listener = wait::until("the address is free", async || TcpListener::bind(self.address).await).await;
        store.serve_peers(listener, self.others.clone(), &tasks);
        self.running = Some((store, tasks, disk));
        Ok(())
    }

    pub fn store(&self) -> &Store {
        &self.running.as_ref().unwrap().0
    }

    pub fn tasks(&self) -> &TaskGroup {
        &self.running.as_ref().unwrap().1
    }

    /// Stops the store as if its process was killed: it does not transfer leadership, flush data or close the log.
    pub async fn kill(&mut self) {
        if let Some((store, tasks, disk)) = self.running.take() {
            drop(store);
            tasks.shutdown(patience::deadline()).await;
            disk.kill();
        }
    }
}

/// A Raft group for tests, with the node ids 1 to n.
pub struct RaftTestGroup {
    pub nodes: BTreeMap<u64, RaftTestNode>,
    pub ca: TestNodeCa,
    pub _dir: TempDir,
}

/// Returns the default Raft timings, for tests of fail-over. With these timings, a busy machine can cause an election at any time, and the
/// test must tolerate that.
pub fn timings() -> RaftTimings {
    RaftTimings {
        snapshot_every: 1_000_000,
        ..RaftTimings::default()
    }
}

/// Slow election timers, so that a busy machine causes no election. Use them unless the test is about the timers.
pub fn patient() -> RaftTimings {
    RaftTimings {
        election_min: Duration::from_millis(900),
        election_max: Duration::from_millis(1400),
        ..timings()
    }
}

impl RaftTestGroup {
    /// Creates the data folders and certificates for `size` nodes. No node runs yet.
    pub fn new(size: u64, timings: RaftTimings) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let ca = TestNodeCa::new("test");
        let addresses: BTreeMap<u64, SocketAddr> = (1..=size).map(|id| (id, network::next_address())).collect();
        let members: BTreeMap<u64, String> = addresses.iter().map(|(id, address)| (*id, address.to_string())).collect();
        let nodes = addresses.into_iter().map(|(id, address)| {
            let mut config = StoreConfig::new(dir.path().join(id.to_string()), id);
            config.cluster = Some(ClusterConfig::new(members.clone(), ca.tls(id)));
            config.timings = timings;
            // Use long timeouts by default. A test that expects a timeout sets a shorter one itself.
            config.propose_timeout = patience::deadline();
            config.read_timeout = patience::deadline();
            let node = RaftTestNode {
                config,
                disk: Arc::new(RealDisk),
                address,
                others: Router::new(),
                running: None,
            };
            (id, node)
        });
        Self {
            nodes: nodes.collect(),
            ca,
            _dir: dir,
        }
    }

    /// Three running nodes with a leader, and [`patient`] timers.
    pub async fn of_three() -> Self {
        Self::of_three_with(patient()).await
    }

    pub async fn of_three_with(timings: RaftTimings) -> Self {
        let mut group = Self::new(3, timings);
        group.start_all().await;
        group.leader().await;
        group
    }

    pub async fn start_all(&mut self) {
        for node in self.nodes.values_mut() {
            node.start().await.unwrap();
        }
    }

    pub fn node(&mut self, id: u64) -> &mut RaftTestNode {
        self.nodes.get_mut(&id).unwrap()
    }

    pub fn store(&self, id: u64) -> &Store {
        self.nodes[&id].store()
    }

    pub fn folder(&self, id: u64) -> PathBuf {
        self.nodes[&id].config.data_dir.clone()
    }

    pub fn running(&self) -> Vec<u64> {
        self.nodes
            .iter()
            .filter(|(_, node)| node.running.is_some())
            .map(|(id, _)| *id)
            .collect()
    }

    /// Injects the fault `cut` into the link from node `from` to node `to`, in that direction only. `None` restores the link.
    pub fn cut(&self, from: u64, to: u64, cut: Option<InjectedLinkFault>) {
        StoreTestProbe(self.store(from)).faults().set(to, cut);
    }

    /// Cuts or restores all links of a node.
    pub fn isolate(&self, id: u64, cut: Option<InjectedLinkFault>) {
        for other in self.running().into_iter().filter(|other| *other != id) {
            self.cut(id, other, cut);
            self.cut(other, id, cut);
        }
    }

    /// Waits for a leader that most running nodes accept and that can write, and returns its id.
    pub async fn leader(&self) -> u64 {
        self.leader_other_than(0).await
    }

    pub async fn leader_other_than(&self, not: u64) -> u64 {
        self.wait("there is a leader", || {
            let running = self.running();
            running.iter().copied().find(|id| {
                let agree = running
                    .iter()
                    .filter(|other| *self.store(**other).leader().borrow() == Some(*id))
                    .count();
                *id != not && self.store(*id).is_leader() && agree * 2 > self.nodes.len()
            })
        })
        .await
    }

    /// Waits until all running nodes have the same state.
    pub async fn level(&self) {
        self.level_of(&self.running()).await;
    }

    /// Waits until these nodes have the same state.
    pub async fn level_of(&self, running: &[u64]) {
        self.wait("all nodes show the same", || {
            let newest = running.iter().map(|id| self.store(*id).status().applied).max().unwrap();
            let level = running.iter().all(|id| self.store(*id).status().applied == newest);
            // Compare the content too, because a node may have applied more entries since its applied index was read.
            let same = || {
                let first = picture(&self.store(running[0]).view());
                running.iter().all(|id| picture(&self.store(*id).view()) == first)
            };
            (level && same()).then_some(())
        })
        .await;
    }

    pub fn term(&self) -> u64 {
        self.running().iter().map(|id| self.store(*id).status().term).max().unwrap()
    }

    /// Waits until `ask` returns a value. A timeout reports the state of every node.
    pub async fn wait<T>(&self, what: &str, mut ask: impl FnMut() -> Option<T>) -> T {
        wait::ConditionWaiter::new(what)
            .context(|| self.report())
            .until(async || ask())
            .await
    }

    /// The state of every running node, one per line.
    pub fn report(&self) -> String {
        let mut report = String::new();
        for id in self.running() {
            let (status, probe) = (self.store(id).status(), StoreTestProbe(self.store(id)));
            let peers: Vec<String> = status
                .peers
                .iter()
                .map(|(id, peer)| format!("{id}: {:?} {:?} {:?}", peer.answered_ago, peer.unreachable, peer.problem))
                .collect();
            report += &format!(
                "\n  node {id}: {:?}, term {}, leader {:?}, log {:?}, applied {:?}, quorum {:?} ago, admitted {}, muted {}, replaced {}, {:?}, peers {peers:?}",
                status.role,
                status.term,
                status.leader,
                status.last_log,
                status.applied,
                status.quorum_age,
                status.admitted,
                probe.is_muted(),
                probe.is_replaced(),
                probe.faults(),
            );
        }
        report
    }
}

/// Simulates the loss of a data folder by renaming it. It is not deleted, because threads of a killed node may still be writing files in
/// it.
pub fn lose(folder: &Path) {
    std::fs::rename(folder, folder.with_extension("lost")).unwrap();
}
