//! Tracks when each topic of a mesh last changed. A cached result stays valid while the stamps of its topics are unchanged.

use std::sync::Arc;

use rpds::HashTrieMapSync;

use crate::changes::{Changes, Topic};

/// Most topics that have a stamp of their own. Names of deleted services stay, so at this size all stamps begin anew.
const MAX_TOPICS: usize = 200_000;

/// Stands for one state of a topic. Stamps of unrelated meshes are never equal.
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
    /// The stamp of every topic that has not changed since [`Topic::Everything`] did.
    everything: Stamp,
    changed: HashTrieMapSync<Topic, Stamp>,
}

impl Stamps {
    /// Returns a topic's stamp. Topics about single proxies get a new one each time, because no shared result depends on them.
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
