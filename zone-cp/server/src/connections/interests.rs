//! Indexes xDS streams by the topics (parts of the mesh) that their configurations depend on, so that a change wakes only the affected
//! streams. Invariant: a stream is woken whenever a topic that its configuration depends on changes, even if the change happens while the
//! configuration is being built.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, VecDeque},
    sync::Arc,
};
use ursa_zone_world::changes::{ConfigDependencyKey, MeshChanges};

use super::{Stale, StreamState};

/// Number of recent `ZoneSnapshot`s whose changes are kept for configuration builds in progress. A build that used an older snapshot is
/// always repeated.
const REMEMBERED: usize = 256;

/// Streams by their number.
pub(super) type Streams = BTreeMap<u64, Arc<StreamState>>;

/// Streams by their number, each with the part of its configuration that must be rebuilt.
pub(super) type Concerned = BTreeMap<u64, (Arc<StreamState>, Stale)>;

/// An index from topics to the streams whose configurations depend on them.
#[derive(Debug, Default)]
pub(super) struct Interests {
    meshes: HashMap<Arc<str>, OfMesh>,
    /// Number of the last published `ZoneSnapshot`. All streams that it affects have been notified. The store revision cannot be used
    /// instead, because some inputs change without a new revision.
    published: u64,
}

#[derive(Debug, Default)]
struct OfMesh {
    by_topic: HashMap<ConfigDependencyKey, BTreeSet<u64>>,
    read: HashMap<u64, (Arc<StreamState>, BTreeSet<ConfigDependencyKey>)>,
    /// The recent changes. Each entry has the number of a `ZoneSnapshot` and the topics (parts of the mesh) that changed in it.
    recent: VecDeque<(u64, Arc<BTreeSet<ConfigDependencyKey>>)>,
    /// `recent` has all changes that came after the `ZoneSnapshot` with this number.
    complete_since: u64,
}

impl Interests {
    /// Records the topics that a stream's configuration was built from. `built` is the number of the `ZoneSnapshot` that the build used.
    /// Returns the part of the configuration that newer snapshots have already made stale.
    pub(super) fn note(
        &mut self,
        mesh: &Arc<str>,
        stream: (u64, &Arc<StreamState>),
        read: BTreeSet<ConfigDependencyKey>,
        built: u64,
    ) -> Stale {
        let (stream, state) = stream;
        let published = self.published;
        let of_mesh = self.meshes.entry(mesh.clone()).or_default();
        let newer = of_mesh.recent.iter().rev().take_while(|(world, _)| *world > built);
        let newer = newer.flat_map(|(world, topics)| topics.intersection(&read).map(|topic| Stale::by(topic, *world)));
        let changed = match built < of_mesh.complete_since.min(published) {
            true => Stale::All,
            false => newer.max().unwrap_or_default(),
        };
        if of_mesh.read.get(&stream).is_some_and(|(_, before)| *before == read) {
            return changed;
        }
        of_mesh.forget(stream, &read);
        let before = of_mesh.read.get(&stream).map(|(_, before)| before);
        for topic in read.iter().filter(|topic| before.is_none_or(|before| !before.contains(*topic))) {
            of_mesh.by_topic.entry(topic.clone()).or_default().insert(stream);
        }
        of_mesh.read.insert(stream, (state.clone(), read));
        changed
    }

    /// Forgets a stream that ended.
    pub(super) fn forget(&mut self, mesh: &str, stream: u64) {
        if let Some(of_mesh) = self.meshes.get_mut(mesh) {
            of_mesh.forget(stream, &BTreeSet::new());
            of_mesh.read.remove(&stream);
        }
    }

    /// Records the changes in a new `ZoneSnapshot`, and returns the xDS streams that they affect.
    pub(super) fn publish(&mut self, world: u64, changes: &BTreeMap<Arc<str>, MeshChanges>) -> Concerned {
        let mut concerned = Concerned::new();
        for (mesh, changes) in changes.iter().filter(|(_, changes)| !changes.topics.is_empty()) {
            let of_mesh = self.meshes.entry(mesh.clone()).or_default();
            for topic in &changes.topics {
                let stale = Stale::by(topic, world);
                for stream in of_mesh.by_topic.get(topic).into_iter().flatten() {
                    let Some((state, _)) = of_mesh.read.get(stream) else { continue };
                    let (_, known) = concerned.entry(*stream).or_insert_with(|| (state.clone(), stale));
                    *known = stale.max(*known);
                }
            }
            of_mesh.recent.push_back((world, Arc::new(changes.topics.clone())));
            if of_mesh.recent.len() > REMEMBERED
                && let Some((oldest, _)) = of_mesh.recent.pop_front()
            {
                of_mesh.complete_since = oldest;
            }
        }
        self.published = world;
        concerned
    }

    /// Whether the configuration of any xDS stream depends on this topic (a part of the mesh).
    pub(super) fn is_read(&self, mesh: &str, topic: &ConfigDependencyKey) -> bool {
        self.meshes.get(mesh).is_some_and(|of_mesh| of_mesh.by_topic.contains_key(topic))
    }
}

impl OfMesh {
    /// Removes a stream from the index entries of all topics that its configuration depends on, except for the topics in `but`.
    fn forget(&mut self, stream: u64, but: &BTreeSet<ConfigDependencyKey>) {
        let read = self.read.get(&stream).map(|(_, read)| read);
        for topic in read.into_iter().flatten().filter(|topic| !but.contains(*topic)) {
            if let Some(streams) = self.by_topic.get_mut(topic) {
                streams.remove(&stream);
                if streams.is_empty() {
                    self.by_topic.remove(topic);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changes(topics: &[ConfigDependencyKey]) -> BTreeMap<Arc<str>, MeshChanges> {
        let topics = topics.iter().cloned().collect();
        BTreeMap::from([(
            "default".into(),
            MeshChanges {
                topics,
                ..MeshChanges::default()
            },
        )])
    }

    fn workload(name: &str) -> ConfigDependencyKey {
        ConfigDependencyKey::Behind(name.into())
    }

    fn numbers(streams: Concerned) -> Vec<u64> {
        streams.into_keys().collect()
    }

    #[test]
    fn stream_is_stale_if_its_topic_changed_during_the_build() {
        let (mesh, mut interests) = (Arc::from("default"), Interests::default());
        let state = Arc::default();
        let note = |interests: &mut Interests, stream, read: &[ConfigDependencyKey], built| {
            interests.note(&mesh, (stream, &state), read.iter().cloned().collect(), built) != Stale::Nothing
        };
        assert!(!note(&mut interests, 1, &[workload("a"), ConfigDependencyKey::Everything], 4));
        assert!(!note(&mut interests, 2, &[workload("b"), ConfigDependencyKey::Everything], 4));
        assert_eq!(numbers(interests.publish(5, &changes(&[workload("a")]))), [1]);
        assert_eq!(numbers(interests.publish(6, &changes(&[ConfigDependencyKey::Everything]))), [1, 2]);
        assert!(interests.publish(7, &changes(&[workload("c")])).is_empty());
        // The stream's configuration is built from snapshot 6, and now depends on a different topic.
        assert!(!note(&mut interests, 1, &[workload("b")], 6));
        assert!(note(&mut interests, 1, &[workload("c")], 6));
        assert!(!note(&mut interests, 1, &[workload("c")], 7));
        assert_eq!(numbers(interests.publish(8, &changes(&[workload("a"), workload("c")]))), [1]);
        interests.forget("default", 1);
        assert!(interests.publish(9, &changes(&[workload("c")])).is_empty());
        assert_eq!(interests.meshes["default"].by_topic.len(), 2);
    }

    #[test]
    fn stream_older_than_the_change_log_is_fully_stale() {
        let (mesh, mut interests) = (Arc::from("default"), Interests::default());
        for world in 1..=300 {
            interests.publish(world, &changes(&[workload("a")]));
        }
        let state = Arc::default();
        assert_eq!(interests.note(&mesh, (1, &state), [workload("b")].into(), 1), Stale::All);
        assert_eq!(interests.note(&mesh, (1, &state), [workload("b")].into(), 200), Stale::Nothing);
    }

    #[test]
    fn endpoint_change_alone_marks_only_endpoints_as_stale() {
        let (mesh, mut interests, state) = (Arc::from("default"), Interests::default(), Arc::default());
        let (called, other) = (
            ConfigDependencyKey::Destination("a".into()),
            ConfigDependencyKey::Destination("b".into()),
        );
        let read = BTreeSet::from([called.clone(), workload("a")]);
        interests.note(&mesh, (1, &state), read.clone(), 1);
        let endpoints = Stale::Endpoints { world: 2 };
        assert_eq!(interests.publish(2, &changes(&[other, workload("a")]))[&1].1, endpoints);
        assert_eq!(interests.note(&mesh, (2, &state), read.clone(), 1), endpoints);
        assert_eq!(interests.publish(3, &changes(&[called, workload("a")]))[&1].1, Stale::All);
        interests.publish(4, &changes(&[workload("a")]));
        assert_eq!(interests.note(&mesh, (3, &state), read, 1), Stale::All);
    }
}
