//! The life cycle of one process: its store is opened, runs and ends. The run fails if a store does not open, or stops, unless the
//! simulation expects that. A node that lost its data folder must not take part in the Raft group.
use std::sync::Arc;
use std::time::Duration;

use ursa_runtime::CancellationToken;
use ursa_runtime::config::RedactedValue;
use ursa_runtime::error::ErrorChain;
use ursa_runtime::tasks::{TaskExitPolicy, TaskGroup};
use ursa_store::testing::SimDisk;
use ursa_store::{ClusterConfig, FirstStartMode, RaftRole, Store, StoreConfig};

use super::{CrashKind, NodeState, RunningStore, SimulatedCluster, StartOptions};
use crate::disk::NodeDisk;
use crate::network::NodeProcess;
use crate::note;
use crate::pause;
use crate::process_pause::ProcessPause;

/// Delay before restarting a node that the Raft group has rejected.
const AGAIN: Duration = Duration::from_millis(1500);
/// Interval of the checks that a node without its data folder stays out of the Raft group.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl SimulatedCluster {
    pub(super) async fn run_processes(&self, id: u64, first: Duration) {
        pause(first).await;
        loop {
            if self.is(id, NodeState::Gone) {
                return;
            }
            let (process, tasks) = self.begin(id);
            match process.at_most(Box::pin(self.open(&process, &tasks))).await {
                None => {}
                Some(Ok(store)) => self.up(&process, store),
                Some(Err(error)) if process.is_over() => note!(self.trace, "n{id} does not open: {error}"),
                Some(Err(error)) if !self.is_disk_well(id) => {
                    note!(self.trace, "n{id} does not open: {error}");
                    self.end(id, CrashKind::Kill, Duration::from_millis(200));
                }
                Some(Err(error)) => {
                    self.judge.report("opens", format!("node {id} does not open: {error}"));
                    return;
                }
            }
            let stopped = tasks.cancel_token();
            tokio::select! {
                biased;
                () = process.ended.cancelled() => {}
                () = stopped.cancelled() => self.stopped(&process, &tasks).await,
            }
            let down_for = self.nodes.lock().get(&id).map(|node| node.down_for).unwrap_or_default();
            pause(down_for).await;
        }
    }

    fn begin(&self, id: u64) -> (NodeProcess, TaskGroup) {
        let mut nodes = self.nodes.lock();
        let tasks = TaskGroup::new();
        let (number, disk) = match nodes.get_mut(&id) {
            Some(node) => {
                node.processes += 1;
                (node.processes, node.disk.clone())
            }
            None => (0, SimDisk::new(0)),
        };
        let process = NodeProcess {
            node: id,
            number,
            disk,
            ended: CancellationToken::new(),
            process_pause: ProcessPause::new(self.effects.clone()),
        };
        if number > 1 {
            self.effects.count(|effects| effects.restarts += 1);
        }
        if let Some(node) = nodes.get_mut(&id) {
            node.process = Some(process.clone());
            node.tasks = tasks.clone();
        }
        note!(self.trace, "n{id} begins its life {number}");
        (process, tasks)
    }

    async fn open(&self, process: &NodeProcess, tasks: &TaskGroup) -> Result<Store, String> {
        let id = process.node;
        let transport = self.network.plug(process, tasks);
        let start_options = self.nodes.lock().get(&id).map(|node| node.start_options.clone());
        let StartOptions { members, token } = start_options.ok_or("there is no such node")?;
        let tls = self.settings.tls.get(&id).cloned().ok_or("no certificate")?;
        let mut config = StoreConfig::new("/node", id);
        let mut cluster = ClusterConfig::new(members, tls);
        if let Some(token) = token {
            cluster.join = Some(RedactedValue::new(token));
            config.first_start = FirstStartMode::WaitToBeAdded;
        }
        config.cluster = Some(cluster);
        config.timings = self.settings.timings;
        config.log = self.settings.log;
        config.propose_timeout = self.settings.propose_timeout;
        config.encryption = self.settings.encrypted.then(Default::default);
        config.transport = Some(transport);
        let disk = NodeDisk::new(process, self.settings.sync_time.end, self.effects.clone());
        let opened = Store::open(config, Arc::new(disk), tasks).await;
        // Let the Raft core start, because the store's status is not correct before that.
        pause(Duration::from_millis(1)).await;
        opened.map_err(|error| ErrorChain(&error).to_string())
    }

    fn up(&self, process: &NodeProcess, store: Store) {
        if process.is_over() {
            return;
        }
        let status = store.status();
        note!(
            self.trace,
            "n{} is open: term {}, log {:?}, applied {:?}",
            process.node,
            status.term,
            status.last_log,
            status.applied
        );
        if let Err(broken) = self.votes.opened(process.node, &status) {
            self.judge.report("votes", broken);
        }
        self.network.listen(process.node, store.listener());
        if self.is(process.node, NodeState::Wiped) {
            return self.must_stay_out(process, store);
        }
        let running = RunningStore {
            store,
            process: process.clone(),
        };
        if let Some(node) = self.nodes.lock().get(&process.node) {
            node.running.send_replace(Some(running));
        }
    }

    /// Handles a store that stopped by itself.
    async fn stopped(&self, process: &NodeProcess, tasks: &TaskGroup) {
        if process.is_over() {
            // The machine is off. The fault that cut the power will end the process.
            process.ended.cancelled().await;
            return;
        }
        let id = process.node;
        let reason = tasks.stop_reason().map(|reason| reason.to_string()).unwrap_or_default();
        note!(self.trace, "n{id} stops: {reason}");
        let state = self.nodes.lock().get(&id).map(|node| node.state);
        match state {
            Some(NodeState::Leaving | NodeState::Wiped) if reason.contains("was removed from the group") => return self.gone(id),
            Some(NodeState::Joining) if reason.contains("is not let into the group") => return self.gone(id),
            Some(NodeState::Wiped) if reason.contains("with another data folder") => {
                self.count(|changes| changes.refused += 1);
                return self.end(id, CrashKind::Kill, AGAIN);
            }
            Some(NodeState::Gone) => {}
            _ if self.has_bad_disk(id) => {}
            _ => self.judge.report("stops", format!("node {id} stops: {reason}")),
        }
        self.end(id, CrashKind::Kill, Duration::from_millis(200));
    }

    pub(super) fn is(&self, id: u64, state: NodeState) -> bool {
        self.nodes.lock().get(&id).is_some_and(|node| node.state == state)
    }

    /// Watches a node that lost its data folder. It may run and wait, but must not take part in the Raft group.
    fn must_stay_out(&self, process: &NodeProcess, store: Store) {
        let (world, process) = (self.clone(), process.clone());
        let tasks = self.nodes.lock().get(&process.node).map(|node| node.tasks.clone());
        let Some(tasks) = tasks else { return };
        tasks.spawn("stays-out", TaskExitPolicy::Contain, |cancel| async move {
            while !process.is_over() && !cancel.is_cancelled() {
                let status = store.status();
                if status.admitted || status.role == RaftRole::Leader {
                    let text = format!("node {} takes part again without what it had promised: {status:?}", process.node);
                    return world.judge.report("wiped", text);
                }
                pause(POLL_INTERVAL).await;
            }
        });
    }
}
