use serde_json::json;
use ursa_model::{Labels, Timestamp, labels};
use ursa_state::{Changeset, HistoryId, PutOp, RequestId, StoreCommand, StoreState, WritePrecondition};

use super::*;

/// Test fixture: a zone store, a simulated Kubernetes cluster, and the [`Sides`] that keeps them in sync.
struct Both {
    state: StoreState,
    index: u64,
    sides: Sides,
    cluster: BTreeMap<ResourceKey, (u64, PutOp)>,
    version: u64,
}

fn put(name: &str, origin: ResourceOrigin, value: &str) -> PutOp {
    PutOp {
        key: ResourceKey::new(Kind::MeshTimeout, "default", name).unwrap(),
        labels: Labels::from([(labels::ORIGIN.into(), origin.as_str().into())]),
        spec: json!({"value": value}),
        status: None,
        owner: None,
        expect: WritePrecondition::Any,
    }
}

fn seen(put: &PutOp, version: u64) -> ClusterResource {
    ClusterResource {
        put: put.clone(),
        version,
        created: None,
        defects: ursa_model::FieldViolations::default(),
        address: Address {
            namespace: None,
            name: put.key.name().into(),
            is_users: false,
        },
    }
}

fn all(unusable: Vec<ResourceKey>) -> News {
    News::All {
        kind: Kind::MeshTimeout,
        objects: Vec::new(),
        unusable,
        version: 100,
    }
}

impl Both {
    fn new() -> Self {
        let mut state = StoreState::default();
        state.apply(1, &StoreCommand::Init { history: HistoryId(1) });
        Self {
            state,
            index: 1,
            sides: Sides::default(),
            cluster: BTreeMap::new(),
            version: 1,
        }
    }

    fn store(&mut self, ops: Vec<WriteOp>) {
        if !ops.is_empty() {
            self.index += 1;
            let set = Changeset::each(RequestId(self.index.into()), Timestamp(self.index), ops);
            self.state.apply(self.index, &StoreCommand::Change(set));
        }
        self.sides.read_changes(self.state.view());
    }

    /// Simulates a user's write in the cluster. `None` deletes the object.
    fn kubectl(&mut self, name: &str, put: Option<PutOp>) -> News {
        self.version += 1;
        let key = ResourceKey::new(Kind::MeshTimeout, "default", name).unwrap();
        match put {
            Some(put) => {
                self.cluster.insert(key, (self.version, put.clone()));
                News::There(Box::new(seen(&put, self.version)))
            }
            None => {
                self.cluster.remove(&key);
                News::Gone {
                    key,
                    version: self.version,
                }
            }
        }
    }

    fn hear(&mut self, news: News) {
        let ops = self.sides.news(news, self.state.view());
        self.store(ops);
    }

    /// Makes all pending writes. Returns their watch events, which the test delivers later.
    fn write(&mut self) -> Vec<News> {
        let mut news = Vec::new();
        while let Some(write) = self.sides.next_write(self.state.view()) {
            let there = self.cluster.get(&write.key).cloned();
            let done = if there.as_ref().map(|(version, _)| *version) != write.held.as_ref().map(|held| held.version) {
                Written::Changed(there.map(|(version, put)| Box::new(seen(&put, version))))
            } else {
                let put = write.resource.as_ref().map(|r| PutOp {
                    key: r.key.clone(),
                    labels: r.labels.clone(),
                    spec: r.spec.to_value(),
                    status: None,
                    owner: None,
                    expect: WritePrecondition::Any,
                });
                news.push(self.kubectl(write.key.name(), put.clone()));
                Written::Done(put.map(|put| held(&seen(&put, self.version))))
            };
            let ops = self.sides.written(&write.key, done, self.state.view());
            self.store(ops);
        }
        news
    }

    fn values(&self) -> (Vec<String>, Vec<String>) {
        let text = |key: &ResourceKey, spec: &serde_json::Value| format!("{}={}", key.name(), spec["value"].as_str().unwrap());
        let stored = self.state.view().iter().map(|r| text(&r.key, &r.spec)).collect();
        (stored, self.cluster.iter().map(|(key, (_, put))| text(key, &put.spec)).collect())
    }

    fn check(&self, want: &[&str]) {
        let (stored, cluster) = self.values();
        assert_eq!(stored, want);
        assert_eq!(cluster, want);
        assert_eq!(self.sides.through(), self.state.view().revision());
    }
}

#[test]
fn store_and_cluster_changes_sync_both_ways() {
    let mut both = Both::new();
    both.store(vec![
        WriteOp::Put(put("a", ResourceOrigin::Global, "1")),
        WriteOp::Put(put("b", ResourceOrigin::Zone, "1")),
    ]);
    let own = both.write();
    both.check(&["a=1", "b=1"]);
    own.into_iter().for_each(|news| both.hear(news));
    both.check(&["a=1", "b=1"]);

    // A user edits both objects in the cluster. The edit of the zone's own resource is kept, and the edit of the global resource is
    // reverted.
    for name in ["a", "b"] {
        let origin = if name == "a" {
            ResourceOrigin::Global
        } else {
            ResourceOrigin::Zone
        };
        let news = both.kubectl(name, Some(put(name, origin, "2")));
        both.hear(news);
    }
    both.write();
    both.check(&["a=1", "b=2"]);
    for name in ["a", "b"] {
        let news = both.kubectl(name, None);
        both.hear(news);
    }
    both.write();
    both.check(&["a=1"]);
}

#[test]
fn stale_watch_events_do_not_resurrect_deleted_resources() {
    let mut both = Both::new();
    both.store(vec![WriteOp::Put(put("a", ResourceOrigin::Zone, "1"))]);
    let mut own = both.write();
    both.store(vec![WriteOp::delete(put("a", ResourceOrigin::Zone, "").key)]);
    own.extend(both.write());
    own.into_iter().for_each(|news| both.hear(news));
    both.write();
    both.check(&[]);
    // A resource that the global control plane has deleted is not read from the cluster again.
    let news = both.kubectl("g", Some(put("g", ResourceOrigin::Global, "1")));
    both.hear(news);
    both.write();
    both.check(&[]);
}

#[test]
fn change_during_a_rejected_write_is_still_written() {
    let mut both = Both::new();
    let through = |both: &Both| both.sides.through() == both.state.view().revision();
    both.store(vec![WriteOp::Put(put("a", ResourceOrigin::Zone, "bad"))]);
    let refuse = |both: &mut Both, write: &Write| {
        let ops = both.sides.written(&write.key, Written::Refused("no".into()), both.state.view());
        assert!(ops.is_empty());
    };
    let write = both.sides.next_write(both.state.view()).unwrap();
    both.store(vec![WriteOp::Put(put("a", ResourceOrigin::Zone, "worse"))]);
    refuse(&mut both, &write);
    assert!(!through(&both) && both.sides.refused().is_empty());
    let write = both.sides.next_write(both.state.view()).unwrap();
    refuse(&mut both, &write);
    assert!(through(&both) && both.sides.refused().len() == 1 && both.sides.next_write(both.state.view()).is_none());
    both.store(vec![WriteOp::Put(put("a", ResourceOrigin::Zone, "good"))]);
    both.write();
    both.check(&["a=good"]);
}

#[test]
fn permanently_rejected_object_blocks_no_other_write() {
    let mut both = Both::new();
    both.store(vec![WriteOp::Put(put("big", ResourceOrigin::Global, "1"))]);
    let fail = |both: &mut Both, written: Written| {
        let write = both.sides.next_write(both.state.view()).unwrap();
        assert_eq!(write.key.name(), "big");
        assert!(both.sides.written(&write.key, written, both.state.view()).is_empty());
    };
    let answer = || Written::Failed(Some("etcdserver: request is too large".into()));
    fail(&mut both, Written::Failed(None));
    for _ in 1..FAILURES {
        fail(&mut both, answer());
        assert!(both.sides.refused().is_empty() && both.sides.through() < both.state.view().revision());
    }
    fail(&mut both, answer());
    assert_eq!(both.sides.refused().len(), 1);
    assert!(both.sides.next_write(both.state.view()).is_none());

    both.store(vec![WriteOp::Put(put("small", ResourceOrigin::Zone, "1"))]);
    both.write();
    assert_eq!(both.values().1, ["small=1"]);
    assert_eq!(both.sides.through(), both.state.view().revision(), "who writes waits for this");
    assert!(!both.sides.has_globals(both.state.view()), "the next Pod must be sent it");

    // The write is retried, and blocks no other write meanwhile.
    both.sides.retry_refused();
    fail(&mut both, answer());
    assert_eq!(
        (both.sides.refused().len(), both.sides.through()),
        (1, both.state.view().revision())
    );
    both.sides.retry_refused();
    both.write();
    both.check(&["big=1", "small=1"]);
    assert!(both.sides.refused().is_empty() && both.sides.has_globals(both.state.view()));
}

#[test]
fn new_store_imports_all_objects_and_an_old_one_only_changes() {
    let mut both = Both::new();
    both.store(vec![
        WriteOp::Put(put("a", ResourceOrigin::Global, "1")),
        WriteOp::Put(put("b", ResourceOrigin::Zone, "1")),
        WriteOp::Put(put("c", ResourceOrigin::Zone, "1")),
    ]);
    both.write();
    let there = |both: &Both| both.cluster.values().map(|(version, put)| seen(put, *version)).collect::<Vec<_>>();

    let mut next = Both::new();
    (next.cluster, next.version) = (both.cluster.clone(), both.version);
    let ops = next.sides.begin(there(&next), &[], next.state.view());
    next.store(ops);
    next.write();
    next.check(&["a=1", "b=1", "c=1"]);

    // Restart with the same store, after the cluster has changed in the meantime.
    let _ = both.kubectl("b", Some(put("b", ResourceOrigin::Zone, "2")));
    let _ = both.kubectl("c", None);
    let _ = both.kubectl("a", None);
    both.sides = Sides::default();
    let ops = both.sides.begin(there(&both), &[], both.state.view());
    both.store(ops);
    both.write();
    both.check(&["a=1", "b=2"]);
}

#[test]
fn unparsable_object_is_not_treated_as_deleted() {
    let mut both = Both::new();
    let b = put("b", ResourceOrigin::Zone, "1");
    both.store(vec![WriteOp::Put(b.clone())]);
    both.write();
    assert_eq!(both.sides.news(all(vec![b.key.clone()]), both.state.view()), []);
    assert_eq!(
        Sides::default().begin(Vec::new(), std::slice::from_ref(&b.key), both.state.view()),
        []
    );
    assert_eq!(both.sides.news(all(Vec::new()), both.state.view()), [WriteOp::delete(b.key)]);
}

/// Two objects are missing from a list response: one was created after the list was read, and one was deleted before. Their versions do not
/// show which of them was deleted.
#[test]
fn object_that_a_list_lacks_is_deleted_only_if_the_cluster_confirms_it() {
    let mut both = Both::new();
    for name in ["older", "deleted", "newer"] {
        let news = both.kubectl(name, Some(put(name, ResourceOrigin::Zone, "1")));
        both.hear(news);
    }
    both.hear(News::All {
        kind: Kind::MeshTimeout,
        objects: Vec::new(),
        unusable: Vec::new(),
        version: 3,
    });
    let names = |both: &Both| Vec::from_iter(both.state.view().list(Kind::MeshTimeout).map(|r| r.name().to_owned()));
    assert_eq!(names(&both), ["deleted", "newer"]);
    for (name, exists) in [("deleted", None), ("deleted", Some(false)), ("newer", Some(true))] {
        let (key, object) = both.sides.next_unconfirmed().unwrap();
        assert_eq!(key.name(), name);
        let ops = both.sides.confirmed(key, object.version, exists, both.state.view());
        both.store(ops);
    }
    assert!(both.sides.next_unconfirmed().is_none());
    assert_eq!(names(&both), ["newer"]);
}
