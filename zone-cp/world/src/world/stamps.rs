//! Tracks when each part of a mesh (a topic) last changed. Each topic has a version marker (a stamp). A cached result stays valid while the
//! stamps of the topics that it read are unchanged.

use std::sync::Arc;

use rpds::HashTrieMapSync;

use crate::changes::{ConfigDependencyKey, MeshChanges};

/// Maximum number of topics (parts of the mesh) whose versions are tracked individually. At this size the whole table is cleared, because
/// nothing else removes the entries of deleted services.
const MAX_TOPICS: usize = 200_000;

/// Identifies one version of one part of a mesh (a topic). Stamps are compared by pointer, so stamps of unrelated meshes are never equal.
#[derive(Clone, Debug, Default)]
pub struct MeshPartVersion(Arc<()>);

impl PartialEq for MeshPartVersion {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

/// The version markers of all parts of one mesh. Cloning is cheap.
#[derive(Clone, Debug, Default)]
pub struct MeshPartVersions {
    /// The version marker that is shared by all topics that have not changed since the last change of [`ConfigDependencyKey::Everything`].
    everything: MeshPartVersion,
    changed: HashTrieMapSync<ConfigDependencyKey, MeshPartVersion>,
}

impl MeshPartVersions {
    /// Returns the current version marker of a topic. Topics about individual proxies are not tracked, because no shared cache entry
    /// depends on them. For such a topic, every call returns a new marker.
    pub(super) fn get(&self, topic: &ConfigDependencyKey) -> MeshPartVersion {
        match topic.is_of_proxies() {
            true => MeshPartVersion::default(),
            false => self.changed.get(topic).unwrap_or(&self.everything).clone(),
        }
    }

    pub(super) fn follow(&mut self, changes: &MeshChanges) {
        if changes.topics.contains(&ConfigDependencyKey::Everything) || self.changed.size() >= MAX_TOPICS {
            *self = Self::default();
            return;
        }
        let now = MeshPartVersion::default();
        for topic in changes.topics.iter().filter(|topic| !topic.is_of_proxies()) {
            self.changed.insert_mut(topic.clone(), now.clone());
        }
    }
}
