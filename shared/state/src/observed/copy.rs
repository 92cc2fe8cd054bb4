//! Replicates each zone's observed resources (its *copy*) between nodes. Decides which node holds a copy, which of two copies is newer, and
//! which updates a node accepts.
//!
//! The position of a copy is the pair (fencing token, version), and it only increases. The node that serves a zone never accepts another
//! node's copy of that zone, even one with a larger position. Instead, the serving node raises the position of its own copy above the
//! received position.

use std::{collections::BTreeMap, ops::Bound, sync::Arc};

use serde::{Deserialize, Serialize};
use ursa_model::{Kind, Resource, ResourceKey, Timestamp};

use super::{MAX_JOURNAL, MAX_JOURNAL_KEYS, ObservedStateChange, ObservedStateView, ObservedWriteAuthority, Zone};

/// A fencing token for the node that writes a zone's observed resources. It grows whenever another node takes over the zone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct FencingToken {
    pub epoch: u64,
    /// Id of the node.
    pub node: u64,
}

/// The position of a zone's replicated observed resources (its copy). Of two copies, the one with the larger position is newer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ReplicaPosition {
    pub fence: FencingToken,
    /// Number of batches applied to the copy. It is not reset when the fence changes.
    pub version: u64,
}

/// The control plane node that keeps a zone's observed resources up to date.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ObservedReplicaOwner {
    /// This node serves the zone, or was the last node that served it.
    Here,
    /// Another node serves the zone, and that node is reachable.
    Node(u64),
    /// No reachable node has kept the zone's resources up to date since [`ReplicaMeta::as_of`].
    Nobody,
}

/// The metadata of one zone's replicated observed resources.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaMeta {
    pub at: ReplicaPosition,
    pub holder: ObservedReplicaOwner,
    /// When the zone's resources were last known to be up to date. Only meaningful with [`ObservedReplicaOwner::Nobody`].
    pub as_of: Timestamp,
    /// The sequence number of the write batch in which this node took over the zone. A peer node that has received only earlier batches
    /// needs the zone's full state instead of a delta.
    pub(super) since: u64,
}

/// A message that replicates a zone's observed resources from one control plane node to another.
#[derive(Clone, Debug, PartialEq)]
pub enum ReplicaUpdate {
    /// The complete content of the zone's copy.
    Full {
        zone: Zone,
        at: ReplicaPosition,
        /// Whether the sender keeps this copy up to date. If not, the copy was last known to be current at `as_of`.
        held: bool,
        as_of: Timestamp,
        resources: Vec<Arc<Resource>>,
    },
    /// The changes between two versions of the copy: the newest state of each key that changed.
    Delta {
        zone: Zone,
        from: ReplicaPosition,
        to: ReplicaPosition,
        puts: Vec<Arc<Resource>>,
        deletes: Vec<ResourceKey>,
    },
    /// The Zone resource was deleted. The receiver removes the zone's resources, unless their fencing token is greater than `up_to`.
    Drop { zone: Zone, up_to: FencingToken },
}

/// The result of merging an [`ReplicaUpdate`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MergeOutcome {
    /// The update changed the local copy.
    Taken,
    /// The update contained nothing new.
    Known,
    /// The delta does not apply to the local copy, so a full copy is needed.
    Gap,
}

impl ObservedStateView {
    /// Iterates over all zones, each with the metadata of its observed resources.
    pub fn copies(&self) -> impl Iterator<Item = (&str, &ReplicaMeta)> {
        self.copies.iter().map(|(zone, copy)| (zone.as_ref(), copy))
    }

    pub fn copy_of(&self, zone: &str) -> Option<&ReplicaMeta> {
        self.copies.get(zone)
    }

    /// Iterates over the resources in a zone's copy, in key order.
    pub fn of_zone(&self, zone: &str) -> impl Iterator<Item = &Arc<Resource>> {
        let zone: Zone = zone.into();
        let first = (zone.clone(), ResourceKey::first(Kind::Mesh, ""));
        self.members
            .range((Bound::Included(first), Bound::Unbounded))
            .take_while(move |((of, _), ())| *of == zone)
            .filter_map(|((_, key), ())| self.objects.get(key))
    }

    /// Builds an [`ReplicaUpdate::Full`] of a zone's copy. Its `as_of` is `now` if the copy has a holder.
    pub fn full(&self, zone: &str, now: Timestamp) -> Option<ReplicaUpdate> {
        let (zone, copy) = self.copies.get_key_value(zone)?;
        Some(ReplicaUpdate::Full {
            zone: zone.clone(),
            at: copy.at,
            held: copy.holder == ObservedReplicaOwner::Here,
            as_of: if copy.holder == ObservedReplicaOwner::Nobody {
                copy.as_of
            } else {
                now
            },
            resources: self.of_zone(zone).cloned().collect(),
        })
    }

    fn insert_member(&mut self, zone: &Zone, resource: Arc<Resource>) {
        // Do not overwrite a key that belongs to another zone.
        let other = self.objects.get(&resource.key).and_then(|old| zone_of(old.owner.as_ref()));
        if other.is_some_and(|other| other != zone.as_ref()) {
            return;
        }
        self.members.insert_mut((zone.clone(), resource.key.clone()), ());
        self.set(resource.key.clone(), Some(resource));
    }

    fn remove_member(&mut self, zone: &Zone, key: &ResourceKey) {
        if self.members.remove_mut(&(zone.clone(), key.clone())) {
            self.set(key.clone(), None);
        }
    }

    fn remove_all(&mut self, zone: &Zone) {
        let keys: Vec<ResourceKey> = self.of_zone(zone).map(|r| r.key.clone()).collect();
        for key in &keys {
            self.remove_member(zone, key);
        }
    }

    /// Clones a resource that another node sent, and replaces its revision numbers with this node's own batch sequence numbers.
    fn received(&self, resource: &Resource) -> Arc<Resource> {
        let sequence = self.sequence + 1;
        let old = self.objects.get(&resource.key);
        Arc::new(Resource {
            create_revision: old.map_or(sequence, |o| o.create_revision),
            mod_revision: sequence,
            ..resource.clone()
        })
    }

    fn remember(&mut self, keys: Vec<(Zone, ResourceKey)>) {
        if keys.is_empty() {
            return;
        }
        self.journal_keys += keys.len();
        self.journal.insert_mut(self.sequence, Arc::new(keys));
        while self.journal.size() > MAX_JOURNAL || self.journal_keys > MAX_JOURNAL_KEYS {
            let Some((oldest, count)) = self.journal.first().map(|(oldest, keys)| (*oldest, keys.len())) else {
                return;
            };
            self.journal.remove_mut(&oldest);
            self.journal_keys -= count;
            self.journal_floor = oldest;
        }
    }
}

/// The zone that a resource belongs to.
pub(super) fn zone_of(owner: Option<&ResourceKey>) -> Option<&str> {
    owner.filter(|owner| owner.kind() == Kind::Zone).map(ResourceKey::name)
}

/// Applies a local batch on a node that has peers.
pub(super) fn write(
    view: &mut ObservedStateView,
    node: u64,
    authority: &dyn ObservedWriteAuthority,
    at: Timestamp,
    batch: impl IntoIterator<Item = ObservedStateChange>,
) -> bool {
    let mut rights: BTreeMap<Zone, bool> = BTreeMap::new();
    let mut touched: BTreeMap<Zone, ()> = BTreeMap::new();
    let mut keys = Vec::new();
    let mut changed = false;
    for observation in batch {
        let zone: Option<Zone> = match &observation {
            ObservedStateChange::Put { key, owner, .. } => {
                let stored = view.objects.get(key).and_then(|old| zone_of(old.owner.as_ref()));
                let wanted = zone_of(owner.as_ref());
                if stored.is_some() && stored != wanted {
                    continue;
                }
                wanted.map(Into::into)
            }
            ObservedStateChange::Delete(key) => view.objects.get(key).and_then(|old| zone_of(old.owner.as_ref())).map(Into::into),
        };
        let Some(zone) = zone else {
            changed |= view.take(at, observation);
            continue;
        };
        let may = *rights.entry(zone.clone()).or_insert_with(|| {
            let before = view.copies.get(&zone).copied();
            let may = hold(view, node, authority, &zone);
            changed |= before != view.copies.get(&zone).copied();
            may
        });
        if !may {
            continue;
        }
        let (key, did) = match &observation {
            ObservedStateChange::Delete(key) => {
                view.remove_member(&zone, key);
                (key.clone(), true)
            }
            ObservedStateChange::Put { key, .. } => {
                let key = key.clone();
                let did = view.take(at, observation);
                if did {
                    view.members.insert_mut((zone.clone(), key.clone()), ());
                }
                (key, did)
            }
        };
        if did {
            touched.insert(zone.clone(), ());
            keys.push((zone, key));
        }
    }
    for zone in touched.keys() {
        if let Some(copy) = view.copies.get(zone).copied() {
            let at = ReplicaPosition {
                version: copy.at.version + 1,
                ..copy.at
            };
            view.copies.insert_mut(zone.clone(), ReplicaMeta { at, ..copy });
        }
    }
    changed |= !touched.is_empty();
    view.sequence += u64::from(changed);
    view.remember(keys);
    changed
}

/// Returns whether this node may write the zone's in-memory resources. If the zone has just connected to this node, first records this node
/// as their writer (`ObservedReplicaOwner::Here`).
fn hold(view: &mut ObservedStateView, node: u64, authority: &dyn ObservedWriteAuthority, zone: &Zone) -> bool {
    let claimed = authority.claimed(zone);
    let (fence, since) = match (view.copies.get(zone).copied(), claimed) {
        (Some(copy), None) => return copy.holder == ObservedReplicaOwner::Here,
        (Some(copy), Some(epoch)) if copy.holder == ObservedReplicaOwner::Here => {
            if epoch <= copy.at.fence.epoch {
                return true;
            }
            (FencingToken { epoch, node }, copy.since)
        }
        (Some(copy), Some(epoch)) => {
            let epoch = epoch.max(copy.at.fence.epoch.saturating_add(1));
            (FencingToken { epoch, node }, view.sequence + 1)
        }
        (None, Some(epoch)) => (FencingToken { epoch, node }, view.sequence + 1),
        // The zone has been deleted, so these observations are late messages from its old stream. Drop them.
        (None, None) => return false,
    };
    let version = view.copies.get(zone).map_or(0, |copy| copy.at.version) + 1;
    let copy = ReplicaMeta {
        at: ReplicaPosition { fence, version },
        holder: ObservedReplicaOwner::Here,
        as_of: Timestamp::default(),
        since,
    };
    view.copies.insert_mut(zone.clone(), copy);
    true
}

/// Merges an update from node `from`.
pub(super) fn merge(
    view: &mut ObservedStateView,
    node: u64,
    authority: &dyn ObservedWriteAuthority,
    from: u64,
    update: ReplicaUpdate,
) -> MergeOutcome {
    match update {
        ReplicaUpdate::Drop { zone, up_to } => {
            let goes = view
                .copies
                .get(&zone)
                .is_some_and(|copy| copy.holder != ObservedReplicaOwner::Here && copy.at.fence <= up_to);
            if !goes {
                return MergeOutcome::Known;
            }
            view.remove_all(&zone);
            view.copies.remove_mut(&zone);
            view.sequence += 1;
            MergeOutcome::Taken
        }
        ReplicaUpdate::Full {
            zone,
            at,
            held,
            as_of,
            resources,
        } => {
            let held = held && at.fence.node == from;
            let current = view.copies.get(&zone).copied();
            if let Some(current) = current {
                if at <= current.at {
                    return confirm(view, zone, current, at, held.then_some(from), as_of);
                }
                if keep_mine(view, node, authority, &zone, current, at) {
                    return MergeOutcome::Taken;
                }
            }
            let keys: std::collections::BTreeSet<&ResourceKey> = resources.iter().map(|r| &r.key).collect();
            let gone: Vec<ResourceKey> = view
                .of_zone(&zone)
                .map(|r| r.key.clone())
                .filter(|key| !keys.contains(key))
                .collect();
            for key in &gone {
                view.remove_member(&zone, key);
            }
            for resource in &resources {
                take(view, &zone, resource);
            }
            let holder = match current {
                _ if held => ObservedReplicaOwner::Node(from),
                // The fencing token is unchanged, so the copy still has the same holder.
                Some(current) if current.at.fence == at.fence => current.holder,
                _ => ObservedReplicaOwner::Nobody,
            };
            let copy = ReplicaMeta {
                at,
                holder,
                as_of,
                since: 0,
            };
            view.copies.insert_mut(zone, copy);
            view.sequence += 1;
            MergeOutcome::Taken
        }
        ReplicaUpdate::Delta {
            zone,
            from: base,
            to,
            puts,
            deletes,
        } => {
            let Some(current) = view.copies.get(&zone).copied() else {
                return MergeOutcome::Gap;
            };
            if to <= current.at {
                return confirm(view, zone, current, to, Some(from), Timestamp::default());
            }
            if keep_mine(view, node, authority, &zone, current, to) {
                return MergeOutcome::Taken;
            }
            // A delta contains the newest state of every key that changed since `base`. So it applies to any local version from `base` up
            // to `to`.
            let follows = to.fence.node == from && [base.fence, to.fence].contains(&current.at.fence) && base.version <= current.at.version;
            if !follows {
                return MergeOutcome::Gap;
            }
            for key in &deletes {
                view.remove_member(&zone, key);
            }
            for resource in &puts {
                take(view, &zone, resource);
            }
            let copy = ReplicaMeta {
                at: to,
                holder: ObservedReplicaOwner::Node(from),
                as_of: current.as_of,
                since: 0,
            };
            view.copies.insert_mut(zone, copy);
            view.sequence += 1;
            MergeOutcome::Taken
        }
    }
}

fn take(view: &mut ObservedStateView, zone: &Zone, resource: &Resource) {
    if zone_of(resource.owner.as_ref()) != Some(zone) {
        return;
    }
    let same = view.objects.get(&resource.key).is_some_and(|old| {
        let content = |r: &Resource| (r.version, r.created, r.modified);
        content(old) == content(resource) && old.labels == resource.labels && old.spec == resource.spec
    });
    if !same {
        let received = view.received(resource);
        view.insert_member(zone, received);
    }
}

/// Handles an update that is not newer than the local copy of the zone's resources. An update of the same version can still tell which node
/// serves the zone, or when the copy was last current.
fn confirm(
    view: &mut ObservedStateView,
    zone: Zone,
    current: ReplicaMeta,
    at: ReplicaPosition,
    by: Option<u64>,
    as_of: Timestamp,
) -> MergeOutcome {
    let mut copy = current;
    match by {
        _ if at != current.at || current.holder == ObservedReplicaOwner::Here => {}
        Some(by) => copy.holder = ObservedReplicaOwner::Node(by),
        None => copy.as_of = copy.as_of.max(as_of),
    }
    if copy == current {
        return MergeOutcome::Known;
    }
    view.copies.insert_mut(zone, copy);
    view.sequence += 1;
    MergeOutcome::Taken
}

/// Handles another node's copy of a zone that has a larger position, `at`. If this node serves the zone, keeps the local copy, raises its
/// position above `at`, and returns `true`. The other copy only looks newer, because the other node has not heard of this node's takeover
/// yet, or has a clock that is ahead.
fn keep_mine(
    view: &mut ObservedStateView,
    node: u64,
    authority: &dyn ObservedWriteAuthority,
    zone: &Zone,
    current: ReplicaMeta,
    at: ReplicaPosition,
) -> bool {
    if current.holder != ObservedReplicaOwner::Here || at.fence == current.at.fence || authority.claimed(zone).is_none() {
        return false;
    }
    let fence = FencingToken {
        epoch: at.fence.epoch.saturating_add(1),
        node,
    };
    let copy = ReplicaMeta {
        at: ReplicaPosition {
            fence,
            version: current.at.version.max(at.version) + 1,
        },
        since: view.sequence + 1,
        ..current
    };
    view.copies.insert_mut(zone.clone(), copy);
    view.sequence += 1;
    true
}

pub(super) fn lost(view: &mut ObservedStateView, node: u64, as_of: Timestamp) -> bool {
    let held = view
        .copies
        .iter()
        .filter(|(_, copy)| copy.holder == ObservedReplicaOwner::Node(node));
    let zones: Vec<(Zone, ReplicaMeta)> = held.map(|(zone, copy)| (zone.clone(), *copy)).collect();
    for (zone, copy) in &zones {
        let copy = ReplicaMeta {
            holder: ObservedReplicaOwner::Nobody,
            as_of: copy.as_of.max(as_of),
            ..*copy
        };
        view.copies.insert_mut(zone.clone(), copy);
    }
    view.sequence += u64::from(!zones.is_empty());
    !zones.is_empty()
}

pub(super) fn forget(view: &mut ObservedStateView, gone: impl Fn(&str) -> bool) -> bool {
    let zones: Vec<Zone> = view.copies.keys().filter(|zone| gone(zone)).cloned().collect();
    for zone in &zones {
        view.remove_all(zone);
        view.copies.remove_mut(zone);
    }
    view.sequence += u64::from(!zones.is_empty());
    !zones.is_empty()
}
