//! Starts a new history after a backup was restored or the majority of a group was lost. The new state has the same resources, a new history id and a
//! much higher revision.
//!
//! Invariants: a pair of history ID and revision always identifies one state. The new history starts [`REVISION_GAP`] revisions after the last known
//! revision of the old one, so their revision numbers overlap only if the old history advanced by that much more. Retained past revisions
//! stay readable.

use ursa_model::{ResourceKey, Timestamp};

use crate::{
    change::{Changeset, HistoryId, ResourceChange},
    origin::{HistoryOrigin, HistoryOriginKind},
    state::StoreState,
};

/// The jump in the revision number at a restore or recovery. It is larger than the number of writes that can happen between a backup and
/// the loss of the store, so revision numbers are not reused. The round value makes the jump easy to recognize.
pub const REVISION_GAP: u64 = 1_000_000_000;

/// Parameters of [`StoreState::with_new_history`].
#[derive(Clone, Debug)]
pub struct NewHistoryParams {
    pub by: HistoryOriginKind,
    /// The ID of the new history, which the restore or recovery starts.
    pub history: HistoryId,
    /// The log index at which the new history starts. It is larger than any index that the state has applied.
    pub index: u64,
    /// How much all later revision numbers are increased. A revision is a log index plus a base, and this amount is added to the base.
    pub gap: u64,
    pub at: Timestamp,
    /// Resources to delete, because they describe only the old Raft group.
    pub forget: Vec<ResourceKey>,
}

impl StoreState {
    /// Returns a state that has the same resources but a new history. The first revision of that history records the restore or recovery.
    /// Request results are kept, so a retry of an already applied request still gets its first result.
    #[must_use]
    pub fn with_new_history(&self, anew: &NewHistoryParams) -> Self {
        let mut next = self.clone();
        let old = self.view.at_global();
        next.applied_index = next.applied_index.max(anew.index);
        next.revision_base = next.revision_base.saturating_add(anew.gap);
        next.view.history_id = anew.history;
        // Make sure that the new revision is greater than the old one. A state that was read from a file may have any `revision_base`.
        let revision = next
            .revision_base
            .saturating_add(next.applied_index)
            .max(old.revision.saturating_add(1));
        next.revision_base = revision - next.applied_index.min(revision);
        let mut changes = Vec::new();
        for key in &anew.forget {
            if let Some(before) = next.view.objects.get(key).cloned() {
                next.view.objects.remove_mut(key);
                if let Some(owner) = &before.owner {
                    next.owned.remove_mut(&(owner.clone(), key.clone()));
                }
                changes.push(ResourceChange {
                    key: key.clone(),
                    before: Some(before),
                    after: None,
                });
            }
        }
        let at = anew.at.max(next.view.time);
        let set = Changeset {
            at,
            actor: anew.by.as_str().to_owned(),
            ..Changeset::default()
        };
        next.record(revision, at, &set, changes);
        next.view.origin = Some(std::sync::Arc::new(HistoryOrigin {
            by: anew.by,
            history: old.history,
            revision: old.revision,
            begins: revision,
            at,
        }));
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{PutOp, RequestId, StoreCommand, WriteOp, WritePrecondition};

    fn put(name: &str, id: u128, at: u64) -> StoreCommand {
        let put = PutOp {
            key: ResourceKey::mesh_itself(name).unwrap(),
            labels: Default::default(),
            spec: serde_json::json!({}),
            status: None,
            owner: None,
            expect: WritePrecondition::Any,
        };
        StoreCommand::Change(Changeset::atomic(RequestId(id), Timestamp(at), vec![WriteOp::Put(put)]))
    }

    fn old() -> StoreState {
        let mut state = StoreState::default();
        state.apply(1, &StoreCommand::Init { history: HistoryId(7) });
        state.apply(2, &put("a", 2, 100));
        state.apply(3, &put("b", 3, 200));
        state
    }

    fn anew(index: u64) -> NewHistoryParams {
        NewHistoryParams {
            by: HistoryOriginKind::Restore,
            history: HistoryId(8),
            index,
            gap: REVISION_GAP,
            at: Timestamp(150),
            forget: vec![ResourceKey::mesh_itself("b").unwrap()],
        }
    }

    fn reread(state: &StoreState) -> StoreState {
        let mut bytes = Vec::new();
        state.write_snapshot(&mut bytes).unwrap();
        StoreState::read_snapshot(bytes.as_slice()).unwrap()
    }

    #[test]
    fn recovered_state_gets_a_new_history_id_and_a_revision_gap() {
        let state = reread(&old().with_new_history(&anew(10)));
        let view = state.view();
        assert_eq!(
            (view.history_id(), view.revision(), view.len()),
            (HistoryId(8), REVISION_GAP + 10, 1)
        );
        assert_eq!(view.time(), Timestamp(200), "time does not go back");
        let origin = view.origin().unwrap();
        assert_eq!(
            (origin.history, origin.revision, origin.begins),
            (HistoryId(7), 3, REVISION_GAP + 10)
        );
        assert_eq!(view.past().oldest(), old().view().past().oldest());
        // The new history keeps the past revisions of the old one. They still contain the resources that the recovery deleted.
        let past = view.past();
        assert_eq!(past.view(3).unwrap().len(), 2);
        let mut state = state;
        assert_eq!(state.apply(11, &put("c", 4, 300)).revision, REVISION_GAP + 11);
        assert_eq!(
            state.apply(12, &StoreCommand::Init { history: HistoryId(9) }).revision,
            REVISION_GAP + 11
        );
        assert_eq!(state.history_id(), HistoryId(8), "a history is named once");
    }

    #[test]
    fn recovered_state_still_deduplicates_known_requests() {
        let mut state = old().with_new_history(&anew(10));
        assert_eq!(state.apply(11, &put("a", 2, 300)).revision, 2);
        assert_eq!(state.applied_index(), 11);
    }

    #[test]
    fn recovery_never_lowers_the_revision() {
        let mut state = old();
        state.view.revision = 5_000_000_000;
        let state = state.with_new_history(&anew(10));
        assert_eq!(state.view().revision(), 5_000_000_001);
        let mut state = reread(&state);
        assert_eq!(state.apply(11, &put("c", 4, 300)).revision, 5_000_000_002);
    }
}
