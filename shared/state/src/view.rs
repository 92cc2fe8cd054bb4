//! An immutable view of the durable tier at one revision. Cheap to clone (persistent maps), so every consumer has its own and never sees half of a
//! changeset.

use std::{ops::Bound, sync::Arc};

use rpds::RedBlackTreeMapSync;
use ursa_model::{Kind, Resource, ResourceKey, Timestamp};

use crate::{
    change::{GlobalRevision, HistoryId, Revision, RevisionChanges},
    history::History,
    origin::HistoryOrigin,
};

pub(crate) type Objects = RedBlackTreeMapSync<ResourceKey, Arc<Resource>>;

/// The error for a revision that is too old for the view's list of recent changes. [`StoreView::past`] may still have the revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("revision {asked} is no longer kept, the oldest is {oldest}")]
pub struct RevisionCompacted {
    pub asked: Revision,
    /// The oldest revision whose later changes are still available.
    pub oldest: Revision,
}

/// An immutable view of all durable resources at one revision. Cloning is cheap.
#[derive(Clone, Debug, Default)]
pub struct StoreView {
    pub(crate) history_id: HistoryId,
    pub(crate) revision: Revision,
    pub(crate) time: Timestamp,
    pub(crate) global: Option<GlobalRevision>,
    pub(crate) objects: Objects,
    pub(crate) history: History,
    pub(crate) origin: Option<Arc<HistoryOrigin>>,
}

impl StoreView {
    pub fn history_id(&self) -> HistoryId {
        self.history_id
    }

    /// Where the history comes from. `None` unless a restore or a recovery started it.
    pub fn origin(&self) -> Option<&HistoryOrigin> {
        self.origin.as_deref()
    }

    /// Whether a restore or a recovery has brought this resource, and nothing has changed it since.
    pub fn is_from_backup(&self, resource: &Resource) -> bool {
        self.origin()
            .is_some_and(|origin| (1..origin.begins).contains(&resource.mod_revision))
    }

    /// The revision of the newest changeset in this view. 0 before the first one.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the revision together with the history id, in the form that zone sync sends to a peer.
    pub fn at_global(&self) -> GlobalRevision {
        GlobalRevision {
            history: self.history_id,
            revision: self.revision,
        }
    }

    /// When the newest changeset was proposed.
    pub fn time(&self) -> Timestamp {
        self.time
    }

    /// In a zone: the newest global revision whose changes are all in this view.
    pub fn global(&self) -> Option<GlobalRevision> {
        self.global
    }

    pub fn len(&self) -> usize {
        self.objects.size()
    }

    pub fn is_empty(&self) -> bool {
        self.objects.is_empty()
    }

    pub fn get(&self, key: &ResourceKey) -> Option<&Arc<Resource>> {
        self.objects.get(key)
    }

    /// Total size of the replaced and deleted values in the changes that [`StoreView::changes_since`] can return. [`crate::weight`] defines the
    /// size.
    pub fn recent_bytes(&self) -> u64 {
        self.history.recent_bytes()
    }

    /// Every resource, in key order.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Resource>> {
        self.objects.values()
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

    /// Lists the resources of the key's kind that sort after `key`, ordered by mesh and name. The key need not exist. Earlier resources are not
    /// scanned.
    pub fn after(&self, key: ResourceKey) -> impl Iterator<Item = &Arc<Resource>> {
        let kind = key.kind();
        let later = self.objects.range((Bound::Excluded(key), Bound::Unbounded));
        later.map(|(_, r)| r).take_while(move |r| r.kind() == kind)
    }

    /// The oldest revision that [`StoreView::changes_since`] accepts. The newest [`crate::RECENT_REVISIONS`] revisions are available, unless they were compacted.
    pub fn floor(&self) -> Revision {
        self.history.recent_floor()
    }

    /// Returns the changes after `revision`, oldest first. Fails if `revision` is below [`StoreView::floor`].
    pub fn changes_since(&self, revision: Revision) -> Result<impl Iterator<Item = &Arc<RevisionChanges>>, RevisionCompacted> {
        if revision < self.floor() {
            return Err(RevisionCompacted {
                asked: revision,
                oldest: self.floor(),
            });
        }
        Ok(self.history.recent_after(revision))
    }

    /// Returns the view at a recent revision. The cost grows with the number of changes since then. Fails if `revision` is below
    /// [`StoreView::floor`]. For a future revision, it returns this view.
    pub fn at(&self, revision: Revision) -> Result<StoreView, RevisionCompacted> {
        let later: Vec<&Arc<RevisionChanges>> = self.changes_since(revision)?.collect();
        let mut view = self.clone();
        let moved_global = later.iter().any(|c| c.global.is_some());
        for changes in later.into_iter().rev() {
            for change in &changes.changes {
                match &change.before {
                    Some(before) => view.objects.insert_mut(change.key.clone(), before.clone()),
                    None => {
                        view.objects.remove_mut(&change.key);
                    }
                }
            }
            view.history.remove_newest(changes.revision);
        }
        match view.history.newest() {
            Some((newest, at)) => (view.revision, view.time) = (newest, at),
            None => view.revision = self.revision.min(revision),
        }
        if moved_global {
            view.global = view.history.newest_global();
        }
        Ok(view)
    }
}
