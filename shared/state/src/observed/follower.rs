//! Tracks which updates of the in-memory resources were sent to one peer node, and computes the next updates. The peer always converges to
//! the newest state, even if intermediate states were never sent.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
};

use ursa_model::{ResourceKey, Timestamp};

use super::{ObservedReplicaOwner, ObservedStateView, ReplicaPosition, ReplicaUpdate, Zone};

/// The sender's state of one stream to another node. Create a new `ReplicationCursor` for each stream.
#[derive(Debug)]
pub struct ReplicationCursor {
    node: u64,
    sent: BTreeMap<Zone, ReplicaPosition>,
    /// The sequence number of the last view that was sent.
    sequence: Option<u64>,
}

impl ReplicationCursor {
    /// Creates the state for a new stream to `node`.
    pub fn new(node: u64) -> Self {
        Self {
            node,
            sent: BTreeMap::new(),
            sequence: None,
        }
    }

    /// Returns the updates that bring the peer node up to date with `view`. The first call includes the resources of all zones, except the
    /// zones that the peer serves itself. Later calls also skip zones that a third node serves, because that node sends the updates for
    /// them.
    pub fn updates(&mut self, view: &ObservedStateView, now: Timestamp) -> Vec<ReplicaUpdate> {
        let mut updates = Vec::new();
        let last = self.sequence.replace(view.sequence);
        let gone: Vec<Zone> = self.sent.keys().filter(|zone| !view.copies.contains_key(*zone)).cloned().collect();
        for zone in gone {
            if let Some(at) = self.sent.remove(&zone) {
                updates.push(ReplicaUpdate::Drop { zone, up_to: at.fence });
            }
        }
        let changed = last.map(|last| view.changed_after(last));
        for (zone, copy) in view.copies.iter() {
            let sent = self.sent.get(zone).copied();
            let send = match copy.holder {
                ObservedReplicaOwner::Node(node) => node != self.node && last.is_none(),
                ObservedReplicaOwner::Here | ObservedReplicaOwner::Nobody => true,
            };
            if !send || sent == Some(copy.at) {
                continue;
            }
            let delta = match (sent, last, &changed) {
                (Some(sent), Some(last), Some(Some(changed))) if copy.holder == ObservedReplicaOwner::Here && last >= copy.since => {
                    let keys = changed.get(zone);
                    Some(view.delta(zone, sent, copy.at, keys.into_iter().flatten()))
                }
                _ => None,
            };
            self.sent.insert(zone.clone(), copy.at);
            updates.extend(delta.or_else(|| view.full(zone, now)));
        }
        updates
    }
}

impl ObservedStateView {
    /// For each zone that this node serves, the keys that changed after the batch numbered `last`. Returns `None` if the journal does not
    /// reach back that far.
    fn changed_after(&self, last: u64) -> Option<BTreeMap<&Zone, BTreeSet<&ResourceKey>>> {
        if last < self.journal_floor {
            return None;
        }
        let mut changed: BTreeMap<&Zone, BTreeSet<&ResourceKey>> = BTreeMap::new();
        for (_, keys) in self.journal.range((Bound::Excluded(last), Bound::Unbounded)) {
            for (zone, key) in keys.iter() {
                changed.entry(zone).or_default().insert(key);
            }
        }
        Some(changed)
    }

    fn delta<'a>(
        &self,
        zone: &Zone,
        from: ReplicaPosition,
        to: ReplicaPosition,
        keys: impl Iterator<Item = &'a &'a ResourceKey>,
    ) -> ReplicaUpdate {
        let (mut puts, mut deletes) = (Vec::new(), Vec::new());
        for key in keys {
            let member = self.members.contains_key(&(zone.clone(), (*key).clone()));
            match self.objects.get(*key).filter(|_| member) {
                Some(resource) => puts.push(resource.clone()),
                None => deletes.push((*key).clone()),
            }
        }
        ReplicaUpdate::Delta {
            zone: zone.clone(),
            from,
            to,
            puts,
            deletes,
        }
    }
}
