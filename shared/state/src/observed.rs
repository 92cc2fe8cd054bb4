//! The observed tier: an in-memory store for facts that are true only while a control plane observes them. Examples are connections, ACKs
//! and, on the global control plane, the Dataplanes of a zone.
//!
//! The tier is kept in memory and never written to the Raft log. Writers change it in batches. Readers get immutable views and are woken by a
//! watch. A reader never sees half of a batch.
//!
//! **Several nodes.** The observed resources of one zone form a *copy*. The node that serves the zone is the *holder* of the copy, and sends it to
//! all other nodes ([`copy`]). A copy has a fencing token (epoch, node), which grows whenever another node takes over. It also has a version, which
//! counts batches.
//!
//! When a node sees two copies of a zone, it keeps the one with the larger (fencing token, version), so all nodes converge regardless of
//! the order of messages. Only the holder writes to a copy. So after a zone has reconnected to another node, late messages from its old
//! stream are dropped. If the holder dies, the other nodes keep its copies, marked with the time of their last contact with it. The
//! property test is in `observed/tests.rs`.

use std::{cmp::Ordering, fmt, ops::Bound, sync::Arc};

use rpds::RedBlackTreeMapSync;
use serde_json::Value;
use tokio::sync::watch;
use ursa_model::{CompactJson, Kind, Labels, Resource, ResourceKey, Timestamp};

use crate::change::ResourceChange;

pub mod copy;
mod follower;
mod offline;
mod subscriptions;

pub use copy::{FencingToken, MergeOutcome, ObservedReplicaOwner, ReplicaMeta, ReplicaPosition, ReplicaUpdate};
pub use follower::ReplicationCursor;
pub use offline::{OBSERVED_AS_OF, OfflineAwareViewBuilder};
pub use subscriptions::{SubscriptionTimes, subscriptions};

/// Maximum number of write batches for which the journal remembers the changed keys. A peer node that is further behind gets a zone's full
/// state instead of a delta.
const MAX_JOURNAL: usize = 1_024;
/// Maximum number of keys in the journal.
const MAX_JOURNAL_KEYS: usize = 65_536;
/// Number of changes that [`ObservedStateView::changed_keys`] reaches back.
const MAX_RECENT: u64 = 1_024;

/// The name of a zone, as it appears in the owner of a resource.
pub(crate) type Zone = Arc<str>;

/// An immutable view of the observed tier.
#[derive(Clone, Debug, Default)]
pub struct ObservedStateView {
    objects: RedBlackTreeMapSync<ResourceKey, Arc<Resource>>,
    /// Number of batches applied so far. A resource's `mod_revision` is the number of the batch that changed it.
    sequence: u64,
    copies: RedBlackTreeMapSync<Zone, ReplicaMeta>,
    /// An index of the resource keys that belong to each zone.
    members: RedBlackTreeMapSync<(Zone, ResourceKey), ()>,
    /// The journal: for each batch number, the keys that the batch changed. It covers only the zones that this node serves.
    journal: RedBlackTreeMapSync<u64, Arc<Vec<(Zone, ResourceKey)>>>,
    journal_keys: usize,
    /// The number of the newest batch that was removed from the journal.
    journal_floor: u64,
    /// The keys of the last changes, by number. Unlike the journal, it covers every resource.
    recent: RedBlackTreeMapSync<u64, ResourceKey>,
    /// The number of the next change.
    next_change: u64,
}

impl ObservedStateView {
    pub fn sequence(&self) -> u64 {
        self.sequence
    }

    pub fn get(&self, key: &ResourceKey) -> Option<&Arc<Resource>> {
        self.objects.get(key)
    }

    /// Lists all resources of a kind, ordered by mesh and name.
    pub fn list(&self, kind: Kind) -> impl Iterator<Item = &Arc<Resource>> {
        self.from(ResourceKey::first(kind, "")).take_while(move |r| r.kind() == kind)
    }

    /// Lists all resources of a kind in one mesh, ordered by name.
    pub fn list_in<'a>(&'a self, kind: Kind, mesh: &'a str) -> impl Iterator<Item = &'a Arc<Resource>> {
        self.from(ResourceKey::first(kind, mesh))
            .take_while(move |r| r.kind() == kind && r.mesh() == mesh)
    }

    fn from(&self, key: ResourceKey) -> impl Iterator<Item = &Arc<Resource>> {
        self.objects.range((Bound::Included(key), Bound::Unbounded)).map(|(_, r)| r)
    }

    /// Lists the resources of the key's kind that sort after `key`, like [`crate::StoreView::after`].
    pub fn after(&self, key: ResourceKey) -> impl Iterator<Item = &Arc<Resource>> {
        let kind = key.kind();
        let later = self.objects.range((Bound::Excluded(key), Bound::Unbounded));
        later.map(|(_, r)| r).take_while(move |r| r.kind() == kind)
    }

    /// Returns the changes to resources of one kind since the view `older`, ordered by key. The in-memory tier keeps no history, so this
    /// compares all resources of the kind. Resources that both views share need only a pointer comparison.
    pub fn changes(&self, older: &Self, kind: Kind) -> Vec<ResourceChange> {
        let (mut before, mut after) = (older.list(kind).peekable(), self.list(kind).peekable());
        let mut found = Vec::new();
        loop {
            let order = match (before.peek(), after.peek()) {
                (None, None) => return found,
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some(before), Some(after)) => before.key.cmp(&after.key),
            };
            let before = if order.is_le() { before.next() } else { None };
            let after = if order.is_ge() { after.next() } else { None };
            let same = match (before, after) {
                (Some(before), Some(after)) => Arc::ptr_eq(before, after) || before == after,
                _ => false,
            };
            if let Some(either) = after.or(before).filter(|_| !same) {
                found.push(ResourceChange {
                    key: either.key.clone(),
                    before: before.cloned(),
                    after: after.cloned(),
                });
            }
        }
    }

    /// Returns the keys that were written or deleted since `older`, an earlier view of the same tier, or `None` if that view is too old.
    /// It does not report the marks that [`OfflineAwareViewBuilder`] adds.
    pub fn changed_keys(&self, older: &Self) -> Option<impl Iterator<Item = &ResourceKey> + use<'_>> {
        let first = older.next_change;
        (self.next_change.checked_sub(first)? <= MAX_RECENT).then(|| self.recent.range(first..).map(|(_, key)| key))
    }

    /// Writes or deletes a resource, and remembers its key. Returns `false` if there was nothing to delete.
    fn set(&mut self, key: ResourceKey, resource: Option<Arc<Resource>>) -> bool {
        if let Some(resource) = resource {
            self.objects.insert_mut(key.clone(), resource);
        } else if !self.objects.remove_mut(&key) {
            return false;
        }
        self.recent.insert_mut(self.next_change, key);
        if let Some(oldest) = self.next_change.checked_sub(MAX_RECENT) {
            self.recent.remove_mut(&oldest);
        }
        self.next_change += 1;
        true
    }

    /// Applies one observation. Returns whether it changed anything.
    fn take(&mut self, at: Timestamp, observation: ObservedStateChange) -> bool {
        match observation {
            ObservedStateChange::Delete(key) => self.set(key, None),
            ObservedStateChange::Put {
                key,
                labels,
                spec,
                status,
                owner,
            } => self.put(at, key, labels, (spec, status.map(CompactJson::from)), owner),
        }
    }

    /// Creates or replaces a resource at time `at`. Returns whether that changed anything.
    fn put(
        &mut self,
        at: Timestamp,
        key: ResourceKey,
        labels: Labels,
        (spec, status): (CompactJson, Option<CompactJson>),
        owner: Option<ResourceKey>,
    ) -> bool {
        let old = self.objects.get(&key);
        if old.is_some_and(|o| o.spec == spec && o.status == status && o.labels == labels) {
            return false;
        }
        let sequence = self.sequence + 1;
        let new = Resource {
            labels,
            spec,
            status,
            owner,
            created: old.map_or(at, |o| o.created),
            modified: at,
            version: old.map_or(1, |o| o.version.saturating_add(1)),
            create_revision: old.map_or(sequence, |o| o.create_revision),
            mod_revision: sequence,
            key: key.clone(),
        };
        self.set(key, Some(Arc::new(new)))
    }
}

/// One change of the observed tier.
#[derive(Clone, Debug, PartialEq)]
pub enum ObservedStateChange {
    Put {
        key: ResourceKey,
        labels: Labels,
        spec: CompactJson,
        status: Option<Value>,
        owner: Option<ResourceKey>,
    },
    Delete(ResourceKey),
}

/// Decides whether this node may write a zone's in-memory (observed) resources. It is called while `ObservedStateStore` is locked, so it must be
/// quick, do no I/O, and not call `ObservedStateStore`.
pub trait ObservedWriteAuthority: Send + Sync + 'static {
    /// Returns the epoch in which this node most recently took over the sync stream of `zone`. Returns `None` if this node has not taken
    /// over the zone, or knows that another node took it over later.
    fn claimed(&self, zone: &str) -> Option<u64>;
}

/// This control plane node's ID and write authority, used when several nodes replicate the in-memory resources.
struct Node {
    id: u64,
    authority: Arc<dyn ObservedWriteAuthority>,
}

/// A handle to the observed tier. Clones read and change the same data.
#[derive(Clone)]
pub struct ObservedStateStore {
    newest: Arc<watch::Sender<ObservedStateView>>,
    /// The identity of this node in its group. `None` for a single node, which accepts every write.
    node: Option<Arc<Node>>,
}

impl fmt::Debug for ObservedStateStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ObservedStateStore")
            .field("sequence", &self.newest.borrow().sequence)
            .finish_non_exhaustive()
    }
}

impl Default for ObservedStateStore {
    fn default() -> Self {
        Self {
            newest: Arc::new(watch::Sender::new(ObservedStateView::default())),
            node: None,
        }
    }
}

impl ObservedStateStore {
    /// Creates the tier for node `id` of a group that may have several nodes.
    pub fn of_node(id: u64, authority: Arc<dyn ObservedWriteAuthority>) -> Self {
        Self {
            node: Some(Arc::new(Node { id, authority })),
            ..Self::default()
        }
    }

    pub fn view(&self) -> ObservedStateView {
        self.newest.borrow().clone()
    }

    pub fn subscribe(&self) -> watch::Receiver<ObservedStateView> {
        self.newest.subscribe()
    }

    /// Applies a batch atomically. Observations that change nothing wake no subscriber. With several nodes, observations of a zone that another node
    /// serves are dropped.
    pub fn apply(&self, at: Timestamp, batch: impl IntoIterator<Item = ObservedStateChange>) {
        self.update(at, |_| batch);
    }

    /// Like [`ObservedStateStore::apply`], but computes the batch from the newest view while the lock is held. Use it for read-modify-write. The
    /// closure must not call back into this tier.
    pub fn update<B: IntoIterator<Item = ObservedStateChange>>(&self, at: Timestamp, batch: impl FnOnce(&ObservedStateView) -> B) {
        self.newest.send_if_modified(|view| {
            let batch = batch(view);
            match &self.node {
                Some(node) => copy::write(view, node.id, node.authority.as_ref(), at, batch),
                None => write(view, at, batch),
            }
        });
    }

    /// Merges an update from node `from`. See [`MergeOutcome`].
    pub fn merge(&self, from: u64, update: ReplicaUpdate) -> MergeOutcome {
        let mut merged = MergeOutcome::Known;
        if let Some(node) = &self.node {
            self.newest.send_if_modified(|view| {
                merged = copy::merge(view, node.id, node.authority.as_ref(), from, update);
                merged == MergeOutcome::Taken
            });
        }
        merged
    }

    /// Records that node `from` is unreachable. The data of the zones that it served is marked as last confirmed at `as_of`.
    pub fn lost(&self, from: u64, as_of: Timestamp) {
        self.newest.send_if_modified(|view| copy::lost(view, from, as_of));
    }

    /// Removes the in-memory resources of deleted zones. `gone` returns whether the zone with a given name was deleted.
    pub fn forget(&self, gone: impl Fn(&str) -> bool) {
        self.newest.send_if_modified(|view| copy::forget(view, gone));
    }
}

/// Applies a batch on a single node, which accepts every observation.
fn write(view: &mut ObservedStateView, at: Timestamp, batch: impl IntoIterator<Item = ObservedStateChange>) -> bool {
    let mut changed = false;
    for observation in batch {
        changed |= view.take(at, observation);
    }
    view.sequence += u64::from(changed);
    changed
}

#[cfg(test)]
mod tests;
