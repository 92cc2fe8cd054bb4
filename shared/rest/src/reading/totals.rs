//! Maintains the `total` that every page of a list reports. The total is counted once and then updated from the store's changes, so later
//! pages cost no more than the first.
//!
//! A property test in `tests/pages.rs` checks that the count stays correct after any writes.

use std::{collections::HashMap, sync::Arc};

use parking_lot::Mutex;
use ursa_model::{Kind, Resource, ResourceKey, kind::StorageTier};
use ursa_state::{HistoryId, ResourceCatalog, Revision, StoreView};

use crate::base::Filter;

/// Maximum number of cached totals. Each client that reads a list needs one.
const REMEMBERED: usize = 256;

/// Identifies a list by kind, mesh and filter. An empty mesh means all meshes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Listed {
    pub(crate) kind: Kind,
    pub(crate) mesh: String,
    pub(crate) filter: Filter,
}

impl Listed {
    /// The list's resources after a key, sorted by mesh and name.
    pub(crate) fn after<'a>(&'a self, catalog: &'a ResourceCatalog, key: ResourceKey) -> impl Iterator<Item = &'a Arc<Resource>> {
        let there = catalog.after(key);
        let in_mesh = there.take_while(move |resource| self.mesh.is_empty() || resource.mesh() == self.mesh);
        in_mesh.filter(move |resource| self.filter.matches(resource))
    }

    /// The key before the list's first resource.
    pub(crate) fn first(&self) -> ResourceKey {
        ResourceKey::first(self.kind, &self.mesh)
    }

    fn has(&self, resource: &Resource) -> bool {
        resource.kind() == self.kind && (self.mesh.is_empty() || resource.mesh() == self.mesh) && self.filter.matches(resource)
    }

    /// Updates an earlier count to `view`. Returns `None` if the changes in between are not available.
    fn moved(&self, from: Counted, view: &StoreView) -> Option<usize> {
        if from.history != view.history_id() || from.revision > view.revision() {
            return None;
        }
        let mut total = from.total;
        for change in view.changes_since(from.revision).ok()?.flat_map(|revision| &revision.changes) {
            let had = |resource: &Option<Arc<Resource>>| usize::from(resource.as_deref().is_some_and(|resource| self.has(resource)));
            total = (total + had(&change.after)).checked_sub(had(&change.before))?;
        }
        Some(total)
    }
}

#[derive(Clone, Copy, Debug)]
struct Counted {
    history: HistoryId,
    revision: Revision,
    total: usize,
}

/// Caches the number of resources in each list, and updates it from the store's changes.
#[derive(Debug, Default)]
pub(crate) struct Totals(Mutex<HashMap<Listed, Counted>>);

impl Totals {
    /// How many resources a list has.
    pub(crate) fn of(&self, listed: &Listed, catalog: &ResourceCatalog) -> usize {
        let count = || listed.after(catalog, listed.first()).count();
        if catalog.role.tier(listed.kind) == StorageTier::Observed {
            return count();
        }
        let view = &catalog.durable;
        let known = self.0.lock().get(listed).copied();
        let total = known.and_then(|known| listed.moved(known, view)).unwrap_or_else(count);
        if known.is_some_and(|known| known.history == view.history_id() && known.revision >= view.revision()) {
            return total;
        }
        let mut all = self.0.lock();
        if all.len() >= REMEMBERED && !all.contains_key(listed) {
            all.clear();
        }
        let counted = Counted {
            history: view.history_id(),
            revision: view.revision(),
            total,
        };
        all.insert(listed.clone(), counted);
        total
    }
}
