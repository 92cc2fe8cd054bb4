//! Compares the zone's store with the objects in the Kubernetes cluster, and decides which of the two must be updated. This module does no
//! I/O.
//!
//! Resources from the global control plane are copied from the store to the cluster. All other resources are copied from the cluster to the
//! store, because a user may have changed an object while this program was down, or restored it from a backup.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use ursa_model::{Kind, Resource, ResourceKey, ResourceOrigin};
use ursa_state::{Revision, StoreView, WriteOp};

use super::objects::{Address, ClusterResource, content};

/// The `resourceVersion`, content hash and location of the Kubernetes object that holds a resource.
#[derive(Clone, Debug)]
pub(super) struct ObjectState {
    pub(super) version: u64,
    pub(super) content: u64,
    pub(super) address: Address,
}

/// A change in the cluster.
#[derive(Clone, Debug)]
pub(super) enum News {
    There(Box<ClusterResource>),
    Gone {
        key: ResourceKey,
        version: u64,
    },
    /// The full list of the Kubernetes objects of one kind. It arrives when the watch starts, and whenever the watch may have missed
    /// changes.
    All {
        kind: Kind,
        objects: Vec<ClusterResource>,
        /// Objects that exist but are invalid.
        unusable: Vec<ResourceKey>,
        /// The highest `resourceVersion` among the listed objects. The version of the list itself may be higher.
        version: u64,
    },
}

/// A pending write that brings one object in the cluster up to date with the store.
#[derive(Debug)]
pub(super) struct Write {
    pub(super) key: ResourceKey,
    /// The object that the cluster has now.
    pub(super) held: Option<ObjectState>,
    /// The resource to write, or `None` to delete the object.
    pub(super) resource: Option<Arc<Resource>>,
}

/// The result of a write.
#[derive(Debug)]
pub(super) enum Written {
    /// The object was written or deleted.
    Done(Option<ObjectState>),
    /// The write failed because another client changed the object first. Holds the current object, if there is one.
    Changed(Option<Box<ClusterResource>>),
    /// The API server rejects this object: it is too large, or a quota is used up.
    Refused(String),
    /// The write failed and is retried. Holds the API server's answer, if there was one.
    Failed(Option<String>),
}

/// A write to the Kubernetes API server that is in progress.
#[derive(Default)]
struct Writing {
    /// The content hash of the resource that is being written, or `None` for a deletion.
    content: Option<u64>,
    /// Changes in the cluster that arrived during the write.
    late: Vec<News>,
}

/// After this many consecutive failed writes of one object, the object counts as rejected. The status 500 does not always mean an outage:
/// the API server also returns it if an object is too large for etcd, or if a third-party webhook does not respond.
const FAILURES: u32 = 3;

/// Tracks the differences between the zone's store and the Kubernetes cluster. It returns the cluster writes and store operations that
/// bring the two in sync.
#[derive(Default)]
pub(super) struct Sides {
    held: BTreeMap<ResourceKey, ObjectState>,
    /// The last version of each object that this program deleted. Older watch events for it may still arrive.
    deleted: BTreeMap<ResourceKey, u64>,
    /// Objects that existed earlier but were missing from a list response. Such an object may have been created after the list was read, so
    /// it is fetched once to check whether it was really deleted.
    unconfirmed: BTreeSet<ResourceKey>,
    /// The resources whose latest change is not written to the cluster yet, each with the store revision at which the store and the cluster
    /// began to differ.
    behind: BTreeMap<ResourceKey, Revision>,
    by_revision: BTreeSet<(Revision, ResourceKey)>,
    writing: BTreeMap<ResourceKey, Writing>,
    /// The resources that the Kubernetes API server has rejected, each with the reason. They do not block the writes of other resources.
    refused: BTreeMap<ResourceKey, String>,
    /// The keys in `refused` that are due for a retry.
    retried: BTreeSet<ResourceKey>,
    /// For each resource, the number of consecutive writes that got an error response from the API server.
    failures: BTreeMap<ResourceKey, u32>,
    /// The newest store revision whose changes have been compared with the Kubernetes cluster.
    looked: Revision,
}

fn content_of(resource: &Resource) -> u64 {
    content(&resource.labels, &resource.spec.value(), resource.status_value().as_ref())
}

fn content_of_seen(seen: &ClusterResource) -> u64 {
    content(&seen.put.labels, &seen.put.spec, seen.put.status.as_ref())
}

fn held(seen: &ClusterResource) -> ObjectState {
    ObjectState {
        version: seen.version,
        content: content_of_seen(seen),
        address: seen.address.clone(),
    }
}

fn is_globals(resource: &Resource) -> bool {
    resource.origin() == Some(ResourceOrigin::Global)
}

impl Sides {
    /// Compares the store with the Kubernetes cluster at startup, and returns the operations that update the store. Resources from the
    /// global control plane are restored from the cluster only if the store is empty. `unusable` lists the invalid objects: their resources
    /// in the store stay unchanged.
    pub(super) fn begin(&mut self, objects: Vec<ClusterResource>, unusable: &[ResourceKey], view: &StoreView) -> Vec<WriteOp> {
        let is_new = view.is_empty();
        let mut ops = Vec::new();
        for seen in objects {
            let stored = view.get(&seen.put.key);
            self.held.insert(seen.put.key.clone(), held(&seen));
            let follows = stored.is_some_and(|r| is_globals(r) || content_of(r) == content_of_seen(&seen));
            if !follows && (is_new || stored.is_some() || !is_from_global(&seen)) {
                ops.push(WriteOp::Put(seen.put));
            }
        }
        let unusable: BTreeSet<&ResourceKey> = unusable.iter().collect();
        let is_there = |key: &ResourceKey| self.held.contains_key(key) || unusable.contains(key);
        let gone = view.iter().filter(|r| !is_globals(r) && !is_there(&r.key));
        ops.extend(gone.map(|r| WriteOp::delete(r.key.clone())));
        // Create a mesh before its resources, and an owner before what it owns.
        ops.sort_by(|a, b| a.key().cmp(b.key()));
        ops
    }

    /// Returns the store ops for a change in the cluster.
    pub(super) fn news(&mut self, news: News, view: &StoreView) -> Vec<WriteOp> {
        match news {
            News::All {
                kind,
                objects,
                unusable,
                version,
            } => {
                let there: BTreeSet<&ResourceKey> = objects.iter().map(|seen| &seen.put.key).chain(&unusable).collect();
                let absent = self.held.keys().filter(|key| key.kind() == kind && !there.contains(key));
                let (gone, newer): (Vec<_>, Vec<_>) = absent.cloned().partition(|key| self.held[key].version < version);
                self.unconfirmed.extend(newer);
                let gone = gone.into_iter().map(|key| News::Gone { key, version });
                let there = objects.into_iter().map(|seen| News::There(Box::new(seen)));
                gone.chain(there)
                    .collect::<Vec<_>>()
                    .into_iter()
                    .flat_map(|one| self.one(one, view))
                    .collect()
            }
            one => self.one(one, view).into_iter().collect(),
        }
    }

    fn one(&mut self, news: News, view: &StoreView) -> Option<WriteOp> {
        let (key, version) = match &news {
            News::There(seen) => (seen.put.key.clone(), seen.version),
            News::Gone { key, version } => (key.clone(), *version),
            News::All { .. } => return None,
        };
        if let Some(writing) = self.writing.get_mut(&key) {
            writing.late.push(news);
            return None;
        }
        let known = self.held.get(&key).map(|held| held.version).max(self.deleted.get(&key).copied());
        if known.is_some_and(|known| known >= version) {
            return None;
        }
        self.deleted.remove(&key);
        let stored = view.get(&key);
        let follows_store = stored.is_some_and(|r| is_globals(r));
        match news {
            News::There(seen) => {
                self.held.insert(key.clone(), held(&seen));
                let is_same = stored.is_some_and(|r| content_of(r) == content_of_seen(&seen));
                // A resource that the global control plane has deleted must not come back from the cluster.
                if !is_same && (follows_store || stored.is_none() && is_from_global(&seen)) {
                    self.fall_behind(&key, view.revision());
                    return None;
                }
                self.catch_up(&key);
                (!is_same).then_some(WriteOp::Put(seen.put))
            }
            _ => {
                self.held.remove(&key);
                if follows_store {
                    self.fall_behind(&key, view.revision());
                    return None;
                }
                self.catch_up(&key);
                stored.map(|r| WriteOp::delete(r.key.clone()))
            }
        }
    }

    /// Returns the next object that was missing from a list response and may have been deleted. Ask the API server whether it exists, and
    /// pass the result to [`Sides::confirmed`].
    pub(super) fn next_unconfirmed(&mut self) -> Option<(ResourceKey, ObjectState)> {
        std::iter::from_fn(|| self.unconfirmed.pop_first()).find_map(|key| Some((key.clone(), self.held.get(&key)?.clone())))
    }

    /// Records whether an object still exists, and returns the ops for the store. `version` is the object's last known version. If `exists`
    /// is `None`, the check failed and is queued again.
    pub(super) fn confirmed(&mut self, key: ResourceKey, version: u64, exists: Option<bool>, view: &StoreView) -> Vec<WriteOp> {
        match exists {
            Some(false) => {
                let version = version.saturating_add(1);
                return self.news(News::Gone { key, version }, view);
            }
            // The object exists. The watch reports its changes, so there is nothing to do.
            Some(true) => {}
            None => drop(self.unconfirmed.insert(key)),
        }
        Vec::new()
    }

    /// Records the changes in the store since the last call.
    pub(super) fn read_changes(&mut self, view: &StoreView) {
        let changes: Vec<(ResourceKey, Revision)> = match view.changes_since(self.looked) {
            Ok(changes) => changes
                .flat_map(|c| c.changes.iter().map(|change| (change.key.clone(), c.revision)))
                .collect(),
            Err(_) => {
                let keys: BTreeSet<ResourceKey> = view.iter().map(|r| r.key.clone()).chain(self.held.keys().cloned()).collect();
                keys.into_iter().map(|key| (key, view.revision())).collect()
            }
        };
        for (key, revision) in changes {
            self.forget_refusal(&key);
            self.compare(&key, revision, view);
        }
        self.looked = view.revision();
    }

    fn compare(&mut self, key: &ResourceKey, revision: Revision, view: &StoreView) {
        let wanted = view.get(key).map(|r| content_of(r));
        match wanted == self.held.get(key).map(|held| held.content) && !self.writing.contains_key(key) {
            true => self.catch_up(key),
            false => self.fall_behind(key, revision),
        }
    }

    fn fall_behind(&mut self, key: &ResourceKey, revision: Revision) {
        if !self.behind.contains_key(key) {
            self.behind.insert(key.clone(), revision);
            self.by_revision.insert((revision, key.clone()));
        }
    }

    fn catch_up(&mut self, key: &ResourceKey) {
        if let Some(revision) = self.behind.remove(key) {
            self.by_revision.remove(&(revision, key.clone()));
        }
    }

    fn forget_refusal(&mut self, key: &ResourceKey) {
        self.refused.remove(key);
        self.retried.remove(key);
        self.failures.remove(key);
    }

    /// Retries all rejected writes: a quota may have room now, or a missing namespace may exist.
    pub(super) fn retry_refused(&mut self) {
        self.retried.extend(self.refused.keys().cloned());
    }

    /// Returns the next write to send to the Kubernetes cluster. The oldest change comes first.
    pub(super) fn next_write(&mut self, view: &StoreView) -> Option<Write> {
        let behind = self.by_revision.iter().map(|(_, key)| key);
        let key = behind.chain(&self.retried).find(|key| !self.writing.contains_key(key))?.clone();
        self.retried.remove(&key);
        let resource = view.get(&key).cloned();
        let writing = Writing {
            content: resource.as_deref().map(content_of),
            late: Vec::new(),
        };
        self.writing.insert(key.clone(), writing);
        Some(Write {
            held: self.held.get(&key).cloned(),
            resource,
            key,
        })
    }

    /// Records the result of a write. Returns the store ops for the changes that arrived during it.
    pub(super) fn written(&mut self, key: &ResourceKey, written: Written, view: &StoreView) -> Vec<WriteOp> {
        let Writing { content, mut late } = self.writing.remove(key).unwrap_or_default();
        let written = match written {
            Written::Failed(Some(why)) => {
                let failures = self.failures.entry(key.clone()).or_default();
                *failures = failures.saturating_add(1);
                match *failures < FAILURES {
                    true => Written::Failed(Some(why)),
                    false => Written::Refused(why),
                }
            }
            other => other,
        };
        match written {
            Written::Done(Some(held)) => {
                self.held.insert(key.clone(), held);
            }
            Written::Done(None) => {
                if let Some(held) = self.held.remove(key) {
                    self.deleted.insert(key.clone(), held.version);
                }
            }
            Written::Changed(Some(seen)) => late.push(News::There(seen)),
            Written::Changed(None) => {
                self.held.remove(key);
            }
            Written::Refused(why) => {
                // Record the rejection only if the resource has not changed in the store during the write. The cluster may accept the newer
                // content.
                if view.get(key).map(|r| content_of(r)) == content {
                    self.catch_up(key);
                    self.refused.insert(key.clone(), why);
                }
                return late.into_iter().filter_map(|news| self.one(news, view)).collect();
            }
            Written::Failed(_) => return late.into_iter().filter_map(|news| self.one(news, view)).collect(),
        }
        self.forget_refusal(key);
        self.compare(key, self.looked, view);
        late.into_iter().filter_map(|news| self.one(news, view)).collect()
    }

    /// Returns the store revision up to which all changes are written to the cluster. Writes that the cluster rejected count as done.
    pub(super) fn through(&self) -> Revision {
        match self.by_revision.first() {
            Some((revision, _)) => revision.saturating_sub(1).min(self.looked),
            None => self.looked,
        }
    }

    /// Returns the location of the Kubernetes object that holds this resource.
    pub(super) fn address(&self, key: &ResourceKey) -> Option<&Address> {
        self.held.get(key).map(|held| &held.address)
    }

    /// Returns the resources that the cluster rejects, with the reason.
    pub(super) fn refused(&self) -> &BTreeMap<ResourceKey, String> {
        &self.refused
    }

    /// Whether all resources from the global control plane have been written to the Kubernetes cluster. If not, the global control plane
    /// must send them again to a Pod that starts with an empty store.
    pub(super) fn has_globals(&self, view: &StoreView) -> bool {
        let is_own = |key: &ResourceKey| view.get(key).is_some_and(|r| !is_globals(r));
        self.through() == view.revision() && self.refused.keys().all(is_own)
    }
}

fn is_from_global(seen: &ClusterResource) -> bool {
    ResourceOrigin::of(&seen.put.labels) == Some(ResourceOrigin::Global)
}

#[cfg(test)]
mod tests;
