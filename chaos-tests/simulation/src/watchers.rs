//! Consumers that follow the changes at a node and keep their position across restarts. Some are so slow that changes are compacted before
//! they read them. They check the stream of changes:
//! - No revision is repeated, skipped or out of order.
//! - Applying the changes gives exactly the node's state.
//! - A consumer may be told to start again only if the revisions that it lacks were compacted.
//! - After recovery, a node never has an older revision than it had published before.
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio_stream::StreamExt;
use ursa_model::{Resource, ResourceKey};
use ursa_runtime::lease::Deadline;
use ursa_state::{Revision, RevisionChanges, StoreView};

use crate::oracles::agreement::AgreementOracle;
use crate::pause;
use crate::world::{RunningStore, SimulatedCluster};

/// A client that consumes the stream of changes of one node.
pub struct ChangeWatcher {
    node: u64,
    world: SimulatedCluster,
    agreement: AgreementOracle,
    mirror: WatcherState,
    /// Longest pause between two reads.
    slow: Duration,
    rng: StdRng,
}

/// The state that a consumer has built from the changes.
#[derive(Debug, Default)]
pub struct WatcherState {
    at: Revision,
    resources: BTreeMap<ResourceKey, Arc<Resource>>,
}

impl WatcherState {
    /// Applies the changes in a view. `told` is called for each new revision.
    ///
    /// # Errors
    /// Returns a description of the rule that the stream of changes violated.
    pub fn follow(&mut self, view: &StoreView, mut told: impl FnMut(&RevisionChanges)) -> Result<(), String> {
        if view.revision() < self.at {
            return Err(format!("the view went back from revision {} to {}", self.at, view.revision()));
        }
        match view.changes_since(self.at) {
            Ok(changes) => {
                for changes in changes {
                    told(changes);
                    self.take(changes)?;
                }
            }
            Err(compacted) if self.at < view.floor() => {
                if compacted.oldest != view.floor() {
                    return Err(format!("told to begin at {}, the floor is {}", compacted.oldest, view.floor()));
                }
                self.resources = view.iter().map(|resource| (resource.key.clone(), resource.clone())).collect();
                // Also pass the changes that were not compacted to `told`. The agreement oracle may not have received them from any other
                // watcher of this node.
                for changes in view.changes_since(view.floor()).into_iter().flatten() {
                    told(changes);
                }
            }
            Err(compacted) => return Err(format!("at {}, not below the floor {}: {compacted}", self.at, view.floor())),
        }
        // Advance to the view's revision, because even the newest changes may have been compacted.
        self.at = self.at.max(view.revision());
        if !view.iter().eq(self.resources.values()) {
            return Err(format!("what was told up to revision {} is not what the view shows", self.at));
        }
        Ok(())
    }

    fn take(&mut self, changes: &RevisionChanges) -> Result<(), String> {
        if changes.revision <= self.at {
            return Err(format!("revision {} was told after {}", changes.revision, self.at));
        }
        self.at = changes.revision;
        for change in &changes.changes {
            let before = match &change.after {
                Some(after) => self.resources.insert(change.key.clone(), after.clone()),
                None => self.resources.remove(&change.key),
            };
            if before != change.before {
                return Err(format!(
                    "revision {} changes {} from something that it was not",
                    self.at, change.key
                ));
            }
        }
        Ok(())
    }
}

impl ChangeWatcher {
    pub fn new(node: u64, seed: u64, slow: Duration, world: SimulatedCluster, agreement: AgreementOracle) -> Self {
        Self {
            node,
            world,
            agreement,
            mirror: WatcherState::default(),
            slow,
            rng: StdRng::seed_from_u64(seed ^ (node << 40)),
        }
    }

    /// Consumes the node's changes, and continues after each restart of the node.
    pub async fn work(mut self) {
        let Some(mut processes) = self.world.processes(self.node) else {
            return;
        };
        while let Some(running) = processes.next().await {
            let process = running.process.clone();
            process.at_most(self.run_processes(running)).await;
        }
    }

    /// Consumes the changes of one process of the node, until that process ends.
    async fn run_processes(&mut self, running: RunningStore) {
        // Wait for recovery first. Until then, the node may have an older state than its previous process had.
        let far = Deadline::after(Duration::from_secs(3600));
        if running.store.wait_recovered(far).await.is_err() {
            return;
        }
        let mut views = running.store.subscribe();
        drop(running.store);
        let process = running.process;
        loop {
            let view = views.borrow_and_update().clone();
            if process.is_over() {
                return;
            }
            self.agreement.showed(self.node, &view);
            let agreement = self.agreement.clone();
            if let Err(wrong) = self.mirror.follow(&view, |changes| agreement.told(self.node, changes)) {
                self.world.judge.report("watches", format!("node {}: {wrong}", self.node));
                return;
            }
            if views.changed().await.is_err() {
                return;
            }
            if self.slow > Duration::ZERO {
                pause(self.slow.mul_f64(self.rng.random())).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use ursa_model::Timestamp;
    use ursa_state::{Changeset, PutOp, RequestId, StoreCommand, StoreState, WriteOp};
    use ursa_store::testing::edited;

    use super::*;

    fn put(name: &str, n: u64) -> WriteOp {
        WriteOp::Put(PutOp {
            key: ResourceKey::mesh_itself(name).unwrap(),
            labels: Default::default(),
            spec: serde_json::json!({ "n": n }),
            status: None,
            owner: None,
            expect: Default::default(),
        })
    }

    fn apply(state: &mut StoreState, index: u64, op: WriteOp) {
        let set = Changeset::atomic(RequestId(u128::from(index)), Timestamp(index), vec![op]);
        state.apply(index, &StoreCommand::Change(set));
    }

    fn delete(name: &str) -> WriteOp {
        WriteOp::delete(ResourceKey::mesh_itself(name).unwrap())
    }

    #[test]
    fn mirror_follows_changes_across_compaction() {
        let (mut state, mut copy, mut told) = (StoreState::default(), WatcherState::default(), Vec::new());
        for index in 1..=9 {
            apply(&mut state, index, if index % 3 == 0 { delete("a") } else { put("a", index) });
            if index % 2 == 0 {
                copy.follow(state.view(), |changes| told.push(changes.revision)).unwrap();
            }
        }
        assert_eq!(told, [1, 2, 3, 4, 5, 6, 7, 8]);
        state.apply(10, &StoreCommand::Compact { floor: 9 });
        copy.follow(state.view(), |_| panic!("it is forgotten")).unwrap();
        assert_eq!(copy.at, 9);
    }

    /// Returns a state whose history is damaged: `lose` removes parts from its snapshot.
    fn damaged(state: &StoreState, lose: impl Fn(&mut Vec<serde_json::Value>)) -> StoreState {
        edited(state, |document| lose(document["changes"].as_array_mut().unwrap())).unwrap()
    }

    #[test]
    fn mirror_detects_gaps_repeats_and_lost_deletes() {
        let mut state = StoreState::default();
        let ops = [put("a", 1), put("b", 1), delete("a"), put("b", 2)];
        ops.into_iter().zip(1..).for_each(|(op, index)| apply(&mut state, index, op));
        WatcherState::default().follow(state.view(), |_| {}).unwrap();
        for nth in 0..4 {
            let lacking = damaged(&state, |changes| drop(changes.remove(nth)));
            WatcherState::default().follow(lacking.view(), |_| {}).unwrap_err();
        }
        let silent = damaged(&state, |changes| changes[2]["changes"] = serde_json::json!([]));
        WatcherState::default().follow(silent.view(), |_| {}).unwrap_err();
        let mut ahead = WatcherState::default();
        ahead.follow(state.view(), |_| {}).unwrap();
        let older = state.view().at(2).unwrap();
        let error = ahead.follow(&older, |_| {}).unwrap_err();
        assert!(error.contains("went back"), "{error}");
        ahead.at = 3;
        ahead.follow(state.view(), |_| {}).unwrap_err();
    }
}
