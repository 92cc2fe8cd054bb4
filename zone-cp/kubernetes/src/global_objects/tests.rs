//! Tests plans against a model of the global control plane that carries them out.

use serde_json::{Value, json};
use ursa_api::{
    applied::ZoneSyncState,
    owned::{OwnedResource, OwnedRollout},
};
use ursa_model::kind::rollout::{RolloutChange, RolloutPhase, RolloutStatus};

use super::*;

const WAVES: &str = "east; rest";

fn place() -> Installation {
    Installation {
        namespace: "ursa-system".into(),
        zone: "east".into(),
        group: Default::default(),
    }
}

fn object(name: &str, seconds: u32, annotations: &Value) -> DynamicObject {
    let metadata = json!({"name": name, "namespace": "ursa-system", "labels": {SCOPE: "global"}, "annotations": annotations});
    let spec = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": format!("{seconds}s")}}]});
    serde_json::from_value(json!({"apiVersion": "kuma.io/v1alpha1", "kind": "MeshTimeout", "metadata": metadata, "spec": spec})).unwrap()
}

fn key(name: &str) -> ResourceKey {
    ResourceKey::new(Kind::MeshTimeout, "default", name).unwrap()
}

#[derive(Default)]
struct Model {
    objects: Objects,
    global: OwnedResources,
    last: Plan,
}

impl Model {
    fn with(objects: &[(&str, u32, Option<&str>)]) -> Self {
        let mut model = Self::default();
        model.objects.ids.insert(Kind::MeshTimeout, "first".into());
        model.commit(objects);
        model
    }

    /// Replaces all objects at once, as Flux does when it applies a Git commit. Returns the names of the resulting writes to the global
    /// control plane.
    fn commit(&mut self, objects: &[(&str, u32, Option<&str>)]) -> Vec<&'static str> {
        let before = std::mem::take(&mut self.objects.valid);
        for (name, seconds, waves) in objects {
            let annotations = waves.map_or(json!({}), |waves| json!({desired::ROLLOUT: waves}));
            let mut desired = Desired::read(Kind::MeshTimeout, &object(name, *seconds, &annotations), &place()).unwrap();
            desired.submission = before.get(&desired.key).map(|old| old.submission.clone()).unwrap_or_default();
            self.objects.valid.insert(desired.key.clone(), desired);
        }
        self.settle()
    }

    fn settle(&mut self) -> Vec<&'static str> {
        let mut actions = Vec::new();
        loop {
            let present = self.objects.valid.keys().chain(&self.objects.invalid);
            self.objects.known = self.objects.known.next(present, &self.global);
            self.last = plan::plan("east", &self.objects, &self.global);
            for (key, (_, submission)) in &self.last.statuses {
                self.objects.valid.get_mut(key).unwrap().submission = submission.clone();
            }
            let Some(action) = self.last.action.take() else { return actions };
            self.global.revision += 1;
            actions.push(match action {
                Action::Abort { .. } => {
                    self.end(RolloutPhase::Aborted);
                    "abort"
                }
                Action::Change(body) => {
                    self.store(self.changes(&body));
                    "change"
                }
                Action::RollOut { mesh, name, body } => {
                    let status = RolloutStatus {
                        phase: RolloutPhase::Running,
                        ..RolloutStatus::default()
                    };
                    self.global.rollouts.push(OwnedRollout {
                        mesh,
                        name,
                        changes: self.changes(&body),
                        status,
                    });
                    "rollout"
                }
            });
            assert!(actions.len() < 10, "{actions:?}");
        }
    }

    fn changes(&self, body: &Value) -> Vec<RolloutChange> {
        let all = ["put", "delete"].into_iter().flat_map(|list| body[list].as_array().unwrap());
        let change = |document: &Value| {
            let mut change: RolloutChange = serde_json::from_value(document.clone()).unwrap();
            change.replaces = self
                .global
                .resources
                .iter()
                .find(|stored| stored.key.name() == change.name)
                .map(|stored| stored.revision);
            change
        };
        all.map(change).collect()
    }

    fn store(&mut self, changes: Vec<RolloutChange>) {
        for RolloutChange { name, labels, spec, .. } in changes {
            let (key, revision) = (key(&name), self.global.revision);
            self.global.resources.retain(|stored| stored.key != key);
            self.global.resources.extend(spec.map(|spec| OwnedResource {
                key,
                labels,
                spec,
                revision,
                warnings: Vec::new(),
                proxies: None,
            }));
        }
    }

    fn end(&mut self, phase: RolloutPhase) {
        let rollout = self.global.rollouts.last_mut().unwrap();
        rollout.status.phase = phase;
        let changes = if phase == RolloutPhase::Succeeded {
            rollout.changes.clone()
        } else {
            Vec::new()
        };
        self.global.revision += 1;
        self.store(changes);
    }

    /// The stored resources, as `name=timeout`.
    fn stored(&self) -> String {
        let all = self.global.resources.iter().map(|stored| {
            format!(
                "{}={}",
                stored.key.name(),
                stored.spec["to"][0]["default"]["idleTimeout"].as_str().unwrap()
            )
        });
        Vec::from_iter(all.collect::<BTreeSet<_>>()).join(" ")
    }

    fn reason(&self, name: &str) -> &str {
        match &self.last.statuses[&key(name)].0 {
            Progress::Ready { .. } => "Ready",
            Progress::Reconciling(reason, _) | Progress::Stalled(reason, _) => reason,
        }
    }
}

#[test]
fn commit_is_one_changeset_and_its_revert_another() {
    let first = [("a", 1, None), ("b", 1, None)];
    let mut model = Model::with(&first);
    assert_eq!(
        (model.commit(&[("a", 2, None), ("c", 1, None)]), model.stored()),
        (vec!["change"], "a=2s c=1s".into())
    );
    assert_eq!(
        (model.commit(&first), model.stored(), model.reason("b")),
        (vec!["change"], "a=1s b=1s".into(), "Ready")
    );
}

#[test]
fn cluster_that_lost_its_objects_deletes_nothing() {
    for id in [None, Some("second")] {
        let mut model = Model::with(&[("a", 1, None), ("b", 1, None)]);
        model.objects.ids = id.into_iter().map(|id| (Kind::MeshTimeout, id.to_owned())).collect();
        assert_eq!((model.commit(&[]), model.last.kept.len()), (vec![], 2));
        model.objects.ids.insert(Kind::MeshTimeout, "second".into());
        assert_eq!(model.commit(&[("a", 1, Some(WAVES))]), ["change"], "only its label changes");
        assert_eq!((model.commit(&[]), model.stored()), (vec!["change"], "b=1s".into()));
    }
}

#[test]
fn restored_cluster_keeps_the_resources_of_newer_objects() {
    let mut model = Model::with(&[("a", 1, None), ("b", 1, None)]);
    let snapshot = model.objects.known.clone();
    model.commit(&[("a", 1, None), ("b", 1, None), ("newer", 1, None)]);
    model.objects.known = snapshot;
    assert_eq!(model.commit(&[("a", 1, None), ("b", 1, None)]), [""; 0]);
    assert_eq!(model.last.kept, [key("newer")]);
    assert_eq!(
        (model.commit(&[("a", 1, None)]), model.stored()),
        (vec!["change"], "a=1s newer=1s".into())
    );
    assert_eq!(model.commit(&[("a", 1, None), ("newer", 1, None)]), [""; 0]);
    assert_eq!((model.commit(&[("a", 1, None)]), model.stored()), (vec!["change"], "a=1s".into()));
}

#[test]
fn restored_global_loses_the_resources_of_deleted_objects_again() {
    let mut model = Model::with(&[("a", 1, None), ("b", 1, None)]);
    model.global.history = "first".into();
    let backup = model.global.resources.clone();
    model.commit(&[("a", 1, None)]);
    (model.global.resources, model.global.history) = (backup, "restored".into());
    assert_eq!((model.settle(), model.stored()), (vec!["change"], "a=1s".into()));
}

#[test]
fn invalid_object_keeps_its_last_stored_resource() {
    let mut model = Model::with(&[("a", 1, None)]);
    model.objects.invalid.insert(key("a"));
    assert_eq!((model.commit(&[]), model.stored()), (vec![], "a=1s".into()));
}

#[test]
fn one_annotation_takes_the_whole_commit_into_the_rollout() {
    let mut model = Model::with(&[("old", 1, None), ("other", 1, None)]);
    assert_eq!(model.commit(&[("new", 1, Some(WAVES)), ("other", 2, None)]), ["rollout"]);
    assert_eq!((model.stored(), model.reason("other")), ("old=1s other=1s".into(), "RollingOut"));
    model.end(RolloutPhase::Succeeded);
    assert_eq!(
        (model.settle(), model.stored(), model.reason("new")),
        (vec![], "new=1s other=2s".into(), "Ready")
    );
    assert_eq!(model.commit(&[("new", 2, Some(WAVES)), ("other", 3, Some("rest"))]), [""; 0]);
    assert_eq!(model.reason("other"), "RolloutsDiffer");
}

#[test]
fn nothing_of_a_commit_that_was_rolled_back_is_applied_until_it_is_corrected() {
    let mut model = Model::with(&[("old", 1, None), ("other", 1, None)]);
    model.commit(&[("new", 1, Some(WAVES)), ("other", 2, None)]);
    model.end(RolloutPhase::TakenBack);
    model.settle();
    // Simulate that the global control plane deletes its finished rollouts after some time.
    model.global.rollouts.clear();
    assert_eq!(
        (model.settle(), model.stored(), model.reason("other")),
        (vec![], "old=1s other=1s".into(), "RolledBack")
    );
    assert_eq!(model.last.kept, [key("old")]);
    assert_eq!(model.commit(&[("new", 5, Some(WAVES)), ("other", 2, None)]), ["rollout"]);
    model.end(RolloutPhase::Succeeded);
    assert_eq!(model.stored(), "new=5s old=1s other=2s");
}

#[test]
fn revert_aborts_the_rollout_even_if_it_arrives_in_parts() {
    let mut model = Model::with(&[("a", 1, None), ("b", 1, None)]);
    let commit = [("a", 2, Some(WAVES)), ("b", 2, None)];
    model.commit(&commit);
    assert_eq!(
        (model.commit(&[("a", 1, None), ("b", 2, None)]), model.stored()),
        (vec!["abort"], "a=1s b=1s".into())
    );
    assert_eq!(
        (model.commit(&[("a", 1, None), ("b", 1, None)]), model.reason("b")),
        (vec![], "Ready")
    );
    assert_eq!(model.commit(&commit), ["rollout"], "the same commit may come again");
    assert_eq!(model.commit(&[("a", 3, Some(WAVES)), ("b", 2, None)]), ["abort", "rollout"]);
    assert_eq!(model.global.rollouts.last().unwrap().changes.len(), 2);
}

#[test]
fn forced_write_holds_until_the_object_changes_or_the_global_is_restored() {
    let mut model = Model::with(&[("a", 1, None), ("b", 1, None)]);
    model.global.resources[0].spec["to"][0]["default"]["idleTimeout"] = "9s".into();
    model.global.resources.pop();
    assert_eq!(
        (model.settle(), model.reason("a"), model.reason("b")),
        (vec![], "Overridden", "Overridden")
    );
    assert_eq!(
        (model.commit(&[("a", 1, None), ("b", 2, None)]), model.stored()),
        (vec!["change"], "a=9s b=2s".into())
    );
    model.global.history = "restored".into();
    assert_eq!((model.settle(), model.stored()), (vec!["change"], "a=1s b=2s".into()));
}

#[test]
fn object_is_ready_when_the_connected_zones_have_it() {
    let mut model = Model::with(&[("a", 1, None)]);
    let zone = |name: &str, online, stored| ZoneSyncState {
        name: name.into(),
        online,
        reports: true,
        stored: Some(stored),
        ..ZoneSyncState::default()
    };
    model.global.zones = vec![zone("east", true, 1), zone("west", true, 0)];
    assert_eq!((model.settle(), model.reason("a")), (vec![], "WaitingForZones"));
    model.global.zones[1].stored = Some(1);
    model.global.zones[1].refused = serde_json::from_value(json!([{"revision": 1}])).unwrap();
    assert_eq!((model.settle(), model.reason("a")), (vec![], "WaitingForZones"));
    model.global.zones[1].online = false;
    model.settle();
    assert!(matches!(&model.last.statuses[&key("a")].0, Progress::Ready { missing_in: Some(zones), .. } if *zones == ["west"]));
}

#[test]
fn invalid_annotations_and_wrong_namespace_are_reported() {
    let error = |object: &DynamicObject| Desired::read(Kind::MeshTimeout, object, &place()).unwrap_err().to_string();
    for (annotations, why) in [
        (json!({"ursa.io/rollout": " "}), "must name the waves"),
        (json!({"ursa.io/rollout-bake": "5m"}), "needs the annotation"),
        (json!({"ursa.io/rollout": WAVES, "ursa.io/rollout-bake": "5"}), "must be a duration"),
        (json!({"ursa.io/rollout": WAVES, "ursa.io/rollout-baek": "5m"}), "is unknown"),
        (
            json!({"ursa.io/rollout": WAVES, "ursa.io/rollout-ignore": "slow,fast"}),
            "must list some",
        ),
    ] {
        assert!(error(&object("a", 1, &annotations)).contains(why), "{annotations}");
    }
    let elsewhere = object("a", 1, &json!({})).within("shop");
    assert!(error(&elsewhere).contains("write it in namespace ursa-system"));
    assert!(
        objects::read(Kind::MeshTimeout, &elsewhere, &place()).is_err(),
        "nor does the zone apply it"
    );
    assert_eq!(objects::read(Kind::MeshTimeout, &object("a", 1, &json!({})), &place()), Ok(None));
}
