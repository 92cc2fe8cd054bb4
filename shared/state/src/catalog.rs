//! Reads resources through one interface from both tiers: the durable tier (replicated by Raft) and the observed tier (in memory only). A
//! kind's descriptor says which tier holds that kind in a global or a zone control plane.

use std::sync::Arc;

use ursa_model::{
    Kind, Resource, ResourceKey,
    kind::{ALL, StorageTier},
};

use crate::{observed::ObservedStateView, view::StoreView};

/// The role of this control plane: global or zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ControlPlaneRole {
    Global,
    Zone,
}

impl ControlPlaneRole {
    pub fn tier(self, kind: Kind) -> StorageTier {
        match self {
            Self::Global => kind.descriptor().tier_global,
            Self::Zone => kind.descriptor().tier_zone,
        }
    }
}

/// An immutable view of all resources: the durable tier (replicated by Raft) and the observed tier (in memory only).
#[derive(Clone, Debug)]
pub struct ResourceCatalog {
    pub role: ControlPlaneRole,
    pub durable: StoreView,
    pub observed: ObservedStateView,
}

impl ResourceCatalog {
    pub fn get(&self, key: &ResourceKey) -> Option<&Arc<Resource>> {
        match self.role.tier(key.kind()) {
            StorageTier::Durable => self.durable.get(key),
            StorageTier::Observed => self.observed.get(key),
        }
    }

    /// Lists all resources of a kind, ordered by mesh and name.
    pub fn list(&self, kind: Kind) -> Vec<Arc<Resource>> {
        match self.role.tier(kind) {
            StorageTier::Durable => self.durable.list(kind).cloned().collect(),
            StorageTier::Observed => self.observed.list(kind).cloned().collect(),
        }
    }

    /// Lists all resources of a kind in one mesh, ordered by name.
    pub fn list_in(&self, kind: Kind, mesh: &str) -> Vec<Arc<Resource>> {
        match self.role.tier(kind) {
            StorageTier::Durable => self.durable.list_in(kind, mesh).cloned().collect(),
            StorageTier::Observed => self.observed.list_in(kind, mesh).cloned().collect(),
        }
    }

    /// Lists the resources of the key's kind that sort after `key`, ordered by mesh and name. The key need not exist.
    pub fn after(&self, key: ResourceKey) -> Box<dyn Iterator<Item = &Arc<Resource>> + '_> {
        match self.role.tier(key.kind()) {
            StorageTier::Durable => Box::new(self.durable.after(key)),
            StorageTier::Observed => Box::new(self.observed.after(key)),
        }
    }

    /// Returns the resource kinds that may differ between `older` and this view. For kinds in the Raft store, only those that changed are
    /// listed. The in-memory kinds are all listed if any of them has changed. If the store no longer has the changes since `older`, every
    /// kind is listed.
    pub fn changed_kinds(&self, older: &Self) -> Vec<Kind> {
        let mut changed = std::collections::BTreeSet::new();
        if self.durable.history_id() != older.durable.history_id() {
            return ALL.to_vec();
        }
        match self.durable.changes_since(older.durable.revision()) {
            Ok(all) => changed.extend(all.flat_map(|c| c.changes.iter().map(|c| c.key.kind()))),
            Err(_) => return ALL.to_vec(),
        }
        if self.observed.sequence() != older.observed.sequence() {
            changed.extend(ALL.iter().copied().filter(|k| self.role.tier(*k) == StorageTier::Observed));
        }
        changed.into_iter().collect()
    }
}
