//! Oracle: all replicas hold the same state at the same revision, and have the same history ID. It compares the views that nodes publish
//! and the changes that they report. Once a node has published a revision, every node must have the same content for that revision.
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher};
use std::sync::Arc;

use parking_lot::Mutex;
use ursa_state::{HistoryId, ResourceChange, Revision, RevisionChanges, StoreView};

use super::conditions::KeyTransition;
use crate::judge::ViolationCollector;

/// The changes of one store revision, as the nodes reported them.
#[derive(Clone, Debug)]
pub struct ReportedRevision {
    /// Id of the operation that made the revision.
    pub actor: String,
    /// The revision's effect on each key that it changed.
    pub steps: Vec<KeyTransition>,
    hash: u64,
    first: u64,
}

/// The oracle that compares the states and changes of all replicas. Clones share the observations.
#[derive(Clone, Debug)]
pub struct AgreementOracle {
    judge: ViolationCollector,
    seen: Arc<Mutex<ReplicaObservations>>,
}

#[derive(Debug, Default)]
struct ReplicaObservations {
    history: Option<HistoryId>,
    /// For each revision: the hash of the whole state, and the ID of the first node that published it.
    states: BTreeMap<Revision, (u64, u64)>,
    changes: BTreeMap<Revision, ReportedRevision>,
}

fn hash_of(value: &impl serde::Serialize) -> u64 {
    let mut hasher = DefaultHasher::new();
    // Serializing these plain data types to JSON cannot fail.
    hasher.write(&serde_json::to_vec(value).unwrap_or_default());
    hasher.finish()
}

fn step(change: &ResourceChange) -> KeyTransition {
    KeyTransition {
        key: change.key.clone(),
        before: change.before.as_ref().map(|resource| resource.version),
        after: change.after.as_ref().map(|resource| resource.version),
    }
}

/// Hash of all resources in a view.
pub fn state_hash(view: &StoreView) -> u64 {
    let resources: Vec<_> = view.iter().map(|resource| resource.as_ref()).collect();
    hash_of(&(view.revision(), view.time(), resources))
}

impl AgreementOracle {
    pub fn new(judge: ViolationCollector) -> Self {
        Self {
            judge,
            seen: Arc::default(),
        }
    }

    /// Checks a view of the state that `node` has published.
    pub fn showed(&self, node: u64, view: &StoreView) {
        if view.revision() == 0 {
            return;
        }
        let hash = state_hash(view);
        let mut seen = self.seen.lock();
        // Ignore the default history ID, which means "not set yet". The first writes may be committed before the store has generated its
        // history ID.
        let named = Some(view.history_id()).filter(|history| *history != HistoryId::default());
        let history = named.map(|named| *seen.history.get_or_insert(named));
        if let Some(history) = history.filter(|history| Some(*history) != named) {
            let other = view.history_id();
            self.judge
                .report("agreement", format!("node {node} has history {other}, others have {history}"));
        }
        let (first, by) = *seen.states.entry(view.revision()).or_insert((hash, node));
        if first != hash {
            let text = format!("nodes {by} and {node} hold different states at revision {}", view.revision());
            self.judge.report("agreement", text);
        }
    }

    /// Checks the changes that `node` reports for a revision.
    pub fn told(&self, node: u64, changes: &RevisionChanges) {
        let hash = hash_of(changes);
        let mut seen = self.seen.lock();
        let entry = seen.changes.entry(changes.revision).or_insert_with(|| ReportedRevision {
            actor: changes.actor.clone(),
            steps: changes.changes.iter().map(step).collect(),
            hash,
            first: node,
        });
        if entry.hash != hash {
            let text = format!(
                "nodes {} and {node} tell different changes of revision {}",
                entry.first, changes.revision
            );
            self.judge.report("agreement", text);
        }
    }

    /// All reported changes.
    pub fn changes(&self) -> BTreeMap<Revision, ReportedRevision> {
        self.seen.lock().changes.clone()
    }
}

#[cfg(test)]
mod tests {
    use ursa_model::{ResourceKey, Timestamp};
    use ursa_state::{Changeset, PutOp, RequestId, StoreCommand, StoreState, WriteOp};

    use super::*;
    use crate::trace::SimulationTrace;

    fn state(values: &[u64]) -> StoreState {
        let mut state = StoreState::default();
        for (n, value) in values.iter().enumerate() {
            let put = PutOp {
                key: ResourceKey::mesh_itself("a").unwrap(),
                labels: Default::default(),
                spec: serde_json::json!({ "n": value }),
                status: None,
                owner: None,
                expect: Default::default(),
            };
            let set = Changeset::atomic(RequestId(n as u128 + 1), Timestamp(1), vec![WriteOp::Put(put)]);
            state.apply(n as u64 + 1, &StoreCommand::Change(set));
        }
        state
    }

    #[tokio::test]
    async fn oracle_detects_diverging_states_at_one_revision() {
        let judge = ViolationCollector::new(SimulationTrace::new(9));
        let agreement = AgreementOracle::new(judge.clone());
        let (one, other) = (state(&[1, 2]), state(&[1, 3]));
        for (node, state) in [(1, &one), (2, &one)] {
            agreement.showed(node, state.view());
            state.view().changes_since(0).unwrap().for_each(|c| agreement.told(node, c));
        }
        assert_eq!(judge.findings(), []);
        agreement.showed(3, other.view());
        other.view().changes_since(0).unwrap().for_each(|c| agreement.told(3, c));
        let found: Vec<String> = judge.findings().into_iter().map(|finding| finding.what).collect();
        assert_eq!(
            found,
            [
                "nodes 1 and 3 hold different states at revision 2",
                "nodes 1 and 3 tell different changes of revision 2"
            ]
        );
    }
}
