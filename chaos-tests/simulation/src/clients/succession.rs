//! Clients that write at the moment when the leader changes. Ordinary clients rarely hit that short moment. A client of this kind does
//! nothing while the leader stays the same.
use rand::RngExt;
use tokio_stream::StreamExt;

use super::SimulatedClient;
use crate::world::RunningStore;
use crate::{ms, pause};

/// Interval at which a client checks which node is the Raft leader, in milliseconds.
const POLL_INTERVAL_MS: u64 = 50;
/// Range of the delay between the election of a new Raft leader and a client's read from the former leader, in milliseconds. Other clients
/// write at the new leader during the delay, so the former leader's state becomes stale.
const BEHIND: std::ops::Range<u64> = 50..400;
/// How long a client waits for a former Raft leader to become leader again, in milliseconds. If it does, the client sends a write that is
/// based on the node's earlier, stale state. Otherwise the client discards that state.
const KEPT: u64 = 8000;

/// The moment at which a client writes, relative to a change of the Raft leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailoverWriteTiming {
    /// The client writes as soon as its node leads, possibly before that node has applied everything that the previous leader committed.
    First,
    /// The client reads its node's state after the node has lost leadership. As soon as the node leads again, the client sends a write that
    /// is based on that stale state.
    Returning,
}

impl SimulatedClient {
    /// Writes at this node whenever it becomes the leader, also after restarts. Runs until the future is dropped.
    pub async fn work_at_changes(mut self, node: u64, caller: FailoverWriteTiming) {
        let Some(mut processes) = self.world.processes(node) else { return };
        while let Some(running) = processes.next().await {
            let process = running.process.clone();
            process.at_most(self.attend(running, caller)).await;
        }
    }

    /// Sends a write each time this node becomes the Raft leader, in the way that `caller` specifies. Returns `None` once the node's store
    /// has shut down.
    async fn attend(&mut self, running: RunningStore, caller: FailoverWriteTiming) -> Option<()> {
        let mut leads = running.store.leader();
        let me = Some(running.process.node);
        loop {
            leads.wait_for(|leader| *leader == me).await.ok()?;
            match caller {
                FailoverWriteTiming::First => {
                    let name = self.any_key();
                    let own_view = self.own_view(&running, &name).await;
                    self.recorder.called_first();
                    self.write(running.clone(), &name, false, own_view).await;
                    leads.wait_for(|leader| *leader != me).await.ok()?;
                }
                FailoverWriteTiming::Returning => {
                    tokio::select! {
                        biased;
                        changed = leads.wait_for(|leader| *leader != me) => { changed.ok()?; continue }
                        () = self.is_deposed(&running) => {}
                    }
                    pause(ms(self.rng.random_range(BEHIND))).await;
                    let name = self.any_key();
                    let own_view = self.own_view(&running, &name).await;
                    let Some(own_view) = own_view.filter(|own| matches!(own.basis, ursa_state::CommitCondition::Leader { .. })) else {
                        continue;
                    };
                    let again = async {
                        leads.wait_for(|leader| *leader != me).await.ok()?;
                        leads.wait_for(|leader| *leader == me).await.ok().map(drop)
                    };
                    tokio::select! {
                        biased;
                        again = again => again?,
                        () = pause(ms(KEPT)) => continue,
                    }
                    self.recorder.came_back();
                    self.write(running.clone(), &name, false, Some(own_view)).await;
                }
            }
        }
    }

    /// Waits until another node is the leader, in a higher term than this node's term.
    async fn is_deposed(&self, running: &RunningStore) {
        let later = |other: &RunningStore| other.store.is_leader() && other.store.status().term > running.store.status().term;
        while !self.world.all_running().iter().any(later) {
            pause(ms(POLL_INTERVAL_MS)).await;
        }
    }
}
