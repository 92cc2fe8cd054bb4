//! The size of the stored data, and its limit.
//!
//! The limit is checked when a write is proposed and never when it is applied, so replicas need not agree on it. Writes that are under way
//! are not counted yet, so the store can exceed the limit by their size.
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use ursa_model::{Kind, Resource};
use ursa_state::{Changeset, HistoryId, Revision, StoreView, WriteOp, weight};

use super::Store;
use crate::error::Error;

/// Size of all resources, without history.
#[derive(Debug, Default)]
pub(crate) struct Size {
    /// The total size in bytes. It is an atomic, because every proposal reads it.
    bytes: AtomicU64,
    counted: Mutex<Counted>,
}

impl Size {
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Updates the size to that of a newer view.
    pub(crate) fn count(&self, view: &StoreView) {
        let mut counted = self.counted.lock();
        *counted = recount(view, std::mem::take(&mut counted));
        self.bytes.store(counted.bytes, Ordering::Relaxed);
    }
}

/// The total size of the stored resources and their number per kind. `history` and `revision` identify the view that was counted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counted {
    history: HistoryId,
    revision: Revision,
    pub(crate) bytes: u64,
    kinds: BTreeMap<Kind, u64>,
}

impl Counted {
    fn add(&mut self, resource: &Resource) {
        self.bytes += weight::of(resource);
        *self.kinds.entry(resource.key.kind()).or_default() += 1;
    }

    fn take(&mut self, resource: &Resource) {
        self.bytes = self.bytes.saturating_sub(weight::of(resource));
        if let Some(count) = self.kinds.get_mut(&resource.key.kind()) {
            *count = count.saturating_sub(1);
        }
    }
}

/// Returns an upper bound for the bytes that a changeset adds. Resources that are deleted with their owner are not subtracted.
fn growth(view: &StoreView, set: &Changeset) -> u64 {
    // If several operations write the same key, count the key once, with the largest of its new sizes.
    let mut sizes = BTreeMap::new();
    for op in &set.ops {
        let stored = view.get(op.key());
        let (_, after) = sizes
            .entry(op.key())
            .or_insert_with(|| (stored.map_or(0, |resource| weight::of(resource)), 0));
        if let WriteOp::Put(put) = op {
            *after = weight::after(put, stored.map(AsRef::as_ref)).max(*after);
        }
    }
    let (before, after) = sizes.values().fold((0_u64, 0_u64), |sum, size| (sum.0 + size.0, sum.1 + size.1));
    after.saturating_sub(before)
}

impl Store {
    /// Returns the number of resources of each kind.
    pub fn counts(&self) -> BTreeMap<Kind, u64> {
        self.inner.size.counted.lock().kinds.clone()
    }

    /// Checks whether the store may grow by this changeset.
    ///
    /// # Errors
    /// [`Error::Full`].
    pub(super) fn may_grow(&self, set: &Changeset) -> Result<(), Error> {
        let (bytes, limit) = (self.inner.size.bytes(), self.inner.config.max_bytes);
        // If even a changeset of the maximum size would fit, skip computing the size of this one.
        if bytes.saturating_add(self.inner.config.max_changeset_bytes as u64) <= limit {
            return Ok(());
        }
        let growth = growth(&self.view(), set);
        if growth > 0 && bytes.saturating_add(growth) > limit {
            return Err(Error::Full { bytes, growth, limit });
        }
        Ok(())
    }
}

/// Counts the resources of `view`. If the view still has the changes made since `counted` was computed, only those changes are applied to
/// `counted`. Otherwise all resources are counted again.
pub(crate) fn recount(view: &StoreView, mut counted: Counted) -> Counted {
    let now = (view.history_id(), view.revision());
    let later = (counted.history == now.0 && counted.revision <= now.1)
        .then(|| view.changes_since(counted.revision).ok())
        .flatten();
    match later {
        Some(changes) => {
            for change in changes.flat_map(|revision| revision.changes.iter()) {
                // Add the resource's new version, then subtract its old version, which is already part of the totals.
                change.after.iter().for_each(|after| counted.add(after));
                change.before.iter().for_each(|before| counted.take(before));
            }
        }
        None => {
            counted = Counted::default();
            view.iter().for_each(|resource| counted.add(resource));
        }
    }
    (counted.history, counted.revision) = now;
    counted
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use ursa_model::{ResourceKey, Timestamp};
    use ursa_state::{PutOp, RequestId, StoreCommand, StoreState};

    use super::*;

    fn put(name: &str, text: usize) -> WriteOp {
        WriteOp::Put(PutOp {
            key: ResourceKey::mesh_itself(name).unwrap(),
            labels: Default::default(),
            spec: json!({ "text": "x".repeat(text), "list": [1, null, true] }),
            status: None,
            owner: None,
            expect: Default::default(),
        })
    }

    fn set(n: u64, ops: Vec<WriteOp>) -> Changeset {
        Changeset::atomic(RequestId(u128::from(n)), Timestamp(n), ops)
    }

    #[test]
    fn growth_counts_a_kept_status_and_a_repeated_key() {
        let mut state = StoreState::default();
        let WriteOp::Put(first) = put("m", 1000) else { unreachable!() };
        let status = Some(json!("s".repeat(1000)));
        state.apply(1, &StoreCommand::Change(set(1, vec![WriteOp::Put(PutOp { status, ..first })])));
        assert_eq!(growth(state.view(), &set(2, vec![put("m", 1500)])), 500);
        assert_eq!(growth(state.view(), &set(2, vec![put("m", 0), put("m", 1500)])), 500);
    }

    #[test]
    fn incremental_size_equals_a_full_recount() {
        let mut state = StoreState::default();
        let mut counted = Counted::default();
        let all = |state: &StoreState| {
            recount(
                state.view(),
                Counted {
                    history: HistoryId(1),
                    ..Counted::default()
                },
            )
        };
        for n in 1..200_u64 {
            let name = format!("m{}", n * 7 % 13);
            let op = if n % 5 == 0 {
                WriteOp::delete(ResourceKey::mesh_itself(&name).unwrap())
            } else {
                put(&name, usize::try_from(n * 31 % 400).unwrap())
            };
            let view = state.view().clone();
            let grown = growth(&view, &set(n, vec![op.clone()]));
            let before = all(&state).bytes;
            state.apply(n, &StoreCommand::Change(set(n, vec![op])));
            if n % 3 == 0 {
                counted = recount(state.view(), counted);
                counted.kinds.retain(|_, count| *count > 0);
                assert_eq!(counted, all(&state));
            }
            let after = all(&state).bytes;
            assert_eq!(after.saturating_sub(before), grown, "{n}");
        }
    }
}
