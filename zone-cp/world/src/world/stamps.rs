//! Tracks when each topic of a mesh last changed. A cached result stays valid while the stamps of its topics are unchanged.

use std::sync::Arc;

use rpds::HashTrieMapSync;

use crate::changes::{Changes, Topic};

/// Maximum number of topics with their own stamp. At this size all stamps are reset, because the
/// topics of deleted services are never removed otherwise.
const MAX_TOPICS: usize = 200_000;

/// Identifies one version of a topic. Stamps of unrelated meshes are never equal.
#[derive(Clone, Debug, Default)]
pub struct Stamp(Arc<()>);

impl PartialEq for Stamp {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

/// The stamps of one mesh. A copy is cheap.
#[derive(Clone, Debug, Default)]
pub struct Stamps {
    /// The stamp of all topics that have not changed since the last change of [`Topic::Everything`].
    everything: Stamp,
    changed: HashTrieMapSync<Topic, Stamp>,
}

impl Stamps {
    /// Returns a topic's stamp. A topic about individual proxies gets a new stamp on every call,
    /// because no shared result depends on it.
    pub(super) fn get(&self, topic: &Topic) -> Stamp {
        match topic.is_of_proxies() {
            true => Stamp::default(),
            false => self.changed.get(topic).unwrap_or(&self.everything).clone(),
        }
    }

    pub(super) fn follow(&mut self, changes: &Changes) {
        if changes.topics.contains(&Topic::Everything) || self.changed.size() >= MAX_TOPICS {
            *self = Self::default();
            return;
        }
        let now = Stamp::default();
        for topic in changes.topics.iter().filter(|topic| !topic.is_of_proxies()) {
            self.changed.insert_mut(topic.clone(), now.clone());
        }
    }
}
