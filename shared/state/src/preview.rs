//! Computes the effect of a changeset without committing it, for dry runs and for writes whose parts depend on each other.

use ursa_model::Timestamp;

use crate::{
    change::{Changeset, RequestId, ResourceChange, StoreCommand, WriteOp, WriteOpError},
    state::StoreState,
    view::StoreView,
};

impl StoreView {
    /// Returns the view that these ops would produce, and their changes. The changes include resources that are deleted with their owner.
    ///
    /// # Errors
    /// The index of an op that would be refused, and the reason.
    pub fn preview(&self, ops: Vec<WriteOp>) -> Result<(StoreView, Vec<ResourceChange>), (usize, WriteOpError)> {
        let mut state = StoreState {
            view: self.clone(),
            revision_base: self.revision,
            ..StoreState::default()
        };
        // Only deletes need the index of owners.
        if ops.iter().any(|op| matches!(op, WriteOp::Delete { .. })) {
            for owned in self.iter() {
                if let Some(owner) = &owned.owner {
                    state.owned.insert_mut((owner.clone(), owned.key.clone()), ());
                }
            }
        }
        let set = Changeset::atomic(RequestId::default(), Timestamp::default(), ops);
        if let Some(rejected) = state.apply(1, &StoreCommand::Change(set)).rejected {
            return Err(rejected);
        }
        let changes = state.view.changes_since(self.revision).into_iter().flatten();
        let changes = changes.flat_map(|revision| revision.changes.clone()).collect();
        Ok((state.view, changes))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use ursa_model::{Kind, ResourceKey};

    use super::*;
    use crate::change::{PutOp, WritePrecondition};

    #[test]
    fn preview_lists_all_changes_and_applies_none() {
        let mesh = ResourceKey::mesh_itself("a").unwrap();
        let policy = ResourceKey::new(Kind::MeshTimeout, "a", "slow").unwrap();
        let put = |key: &ResourceKey, owner: Option<&ResourceKey>| {
            WriteOp::Put(PutOp {
                key: key.clone(),
                labels: Default::default(),
                spec: json!({}),
                status: None,
                owner: owner.cloned(),
                expect: WritePrecondition::Absent,
            })
        };
        let empty = StoreView::default();
        let (with_both, changes) = empty.preview(vec![put(&mesh, None), put(&policy, Some(&mesh))]).unwrap();
        assert!(changes.len() == 2 && with_both.get(&policy).is_some() && empty.is_empty());
        let delete = WriteOp::Delete {
            key: mesh.clone(),
            expect: WritePrecondition::Present,
        };
        let (without, changes) = with_both.preview(vec![delete.clone()]).unwrap();
        assert!(without.is_empty() && changes.len() == 2, "what it owns goes too: {changes:?}");
        assert_eq!(empty.preview(vec![delete]).unwrap_err(), (0, WriteOpError::Missing(mesh)));
    }
}
