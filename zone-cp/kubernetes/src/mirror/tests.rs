//! Tests invalid objects across restarts with an empty store, in a simulated cluster.

use kube::ResourceExt;
use serde_json::Value;
use ursa_state::{StoreCommand, StoreState};

use super::*;
use crate::{
    objects::tests::{bad_documents, place},
    watch::Availability,
};

/// The Secrets of a cluster, and the reader of the zone control plane that runs now.
struct Cluster {
    secrets: BTreeMap<String, DynamicObject>,
    reader: Reader,
    reports: mpsc::Receiver<NewEvent>,
    writes: usize,
}

impl Cluster {
    fn new() -> Self {
        let (events, reports) = EventRecorder::new();
        Self {
            secrets: BTreeMap::new(),
            reader: Reader::new(place(), events),
            reports,
            writes: 0,
        }
    }

    /// Starts a control plane with an empty store, which has listed only the Secrets.
    fn restart(&mut self) {
        let secrets = std::mem::take(&mut self.secrets);
        *self = Self { secrets, ..Self::new() };
        let secrets = Update::Listed(self.secrets.values().cloned().collect(), Availability::Served);
        self.apply(Kind::Secret, &secrets);
    }

    /// Passes a watch event to the reader, and makes the writes that follow from it.
    fn apply(&mut self, kind: Kind, update: &Update<DynamicObject>) -> Option<News> {
        let news = self.reader.news(kind, update, StoreState::default().view());
        while let Some(write) = self.reader.last_valid.next_write() {
            self.writes += 1;
            let update = match &write.secret {
                Some(secret) => {
                    let secret: DynamicObject = serde_json::from_value(secret.clone()).unwrap();
                    self.secrets.insert(secret.name_any(), secret.clone());
                    Update::Applied(Box::new(secret))
                }
                None => Update::Deleted(Box::new(self.secrets.remove(&write.name).unwrap())),
            };
            self.reader.last_valid.written(write, true);
            self.reader.news(Kind::Secret, &update, StoreState::default().view());
        }
        news
    }

    /// Restarts the control plane in a cluster with these objects, and returns the labels and the specs that its store gets.
    fn start_with(&mut self, kind: Kind, objects: &[&DynamicObject]) -> Vec<Value> {
        self.restart();
        let listed = Update::Listed(objects.iter().copied().cloned().collect(), Availability::Served);
        let Some(News::All { objects, unusable, .. }) = self.apply(kind, &listed) else {
            panic!("a list gives a list")
        };
        let ops = Sides::default().begin(objects, &unusable, StoreState::default().view()).into_iter();
        ops.map(|op| match op {
            WriteOp::Put(put) => json!([put.labels, put.spec]),
            other => panic!("{other:?}"),
        })
        .collect()
    }

    /// Returns the events since the last call, as `reason: message`.
    fn events(&mut self) -> String {
        let reports = std::iter::from_fn(|| self.reports.try_recv().ok());
        Vec::from_iter(reports.map(|report| format!("{}: {}", report.reason.name(), report.message))).join("\n")
    }
}

/// Returns a valid and an invalid version of the permission `shop/a`.
fn permission() -> (Kind, DynamicObject, DynamicObject) {
    let row = bad_documents().remove(0);
    (row.kind, row.good.within("shop"), row.bad.within("shop"))
}

/// Whether the store has got only one resource, and that is a stand-in.
fn closes(applied: &[Value]) -> bool {
    matches!(applied, [only] if only[1]["rules"].is_string())
}

#[test]
fn guard_that_was_never_valid_closes_its_ports_in_its_own_namespace() {
    let (kind, _, bad) = permission();
    let with = |spec: Value| {
        let mut object = bad.clone();
        object.data["spec"] = spec;
        Cluster::new().start_with(kind, &[&object])
    };
    let (target, typo) = (
        json!({"kind": "Dataplane", "labels": {"app": "db"}}),
        json!([{"spiffeID": {"type": "Exact", "value": "web"}}]),
    );
    for (written, list, selected) in [
        (&target, "deny", &target),
        (&target, "denny", &target),
        (&json!({"kind": "Pod"}), "deny", &Value::Null),
    ] {
        let applied = with(json!({"targetRef": written, "rules": [{"default": {list: typo}}]}));
        assert!(closes(&applied), "{list}");
        let (labels, spec) = (serde_json::from_value(applied[0][0].clone()).unwrap(), applied[0][1].clone());
        let stored = Arc::new(ursa_model::Resource::unstored(
            ResourceKey::new(kind, "default", "a.shop").unwrap(),
            labels,
            spec,
        ));
        assert_eq!(stored.spec.value()["targetRef"], *selected);
        let limits = ["k8s.kuma.io/namespace", "kuma.io/policy-role", "kuma.io/kds-sync"].map(|key| stored.label(key));
        assert_eq!(limits, [Some("shop"), Some("workload-owner"), Some("disabled")]);
        let parsed = ursa_policy::PolicyIndex::default().next_of(kind, [stored], &mut Vec::new());
        assert!(parsed[0].unreadable.is_some());
    }
    assert!(
        with(json!({"rules": [{"default": {"allow": typo}}]})).is_empty(),
        "an allow that is left out lets nobody in"
    );
}

#[test]
fn last_valid_version_of_every_bad_document_survives_restarts() {
    for row in bad_documents() {
        let (mut cluster, kind, why) = (Cluster::new(), row.kind, &row.why);
        let good = cluster.start_with(kind, &[&row.good]);
        assert_eq!((good.len(), cluster.writes, cluster.events()), (1, 1, String::new()), "{why}");
        if row.class == "harmful" {
            let applied = cluster.start_with(kind, &[&row.bad]);
            assert!(applied.len() == 1 && applied != good, "{why}: earlier releases applied it");
            continue;
        }
        for _ in 0..2 {
            assert_eq!(cluster.start_with(kind, &[&row.bad]), good, "{why}");
            let events = cluster.events();
            let is_reported = ["ObjectInvalid", "its last valid version applies", &row.field].map(|text| events.contains(text));
            assert_eq!((is_reported, cluster.writes), ([true; 3], 0), "{why}: {events}");
        }
        let mut cluster = Cluster::new();
        let applied = cluster.start_with(kind, &[&row.bad]);
        assert_eq!(closes(&applied), row.class != "defect", "{why}: without a valid version");
        assert_eq!(applied.len(), 1, "{why}");
        assert!(cluster.events().contains("ObjectInvalid"), "{why}");
    }
}

#[test]
fn policy_stays_in_its_mesh_if_its_new_mesh_does_not_exist() {
    let (mut cluster, (kind, good, _)) = (Cluster::new(), permission());
    let applied = cluster.start_with(kind, &[&good]);
    let mut moved = good.clone();
    moved.labels_mut().insert("kuma.io/mesh".into(), "defualt".into());
    for _ in 0..2 {
        assert_eq!(cluster.start_with(kind, &[&moved]), applied);
        assert!(
            cluster
                .events()
                .contains("its last valid version applies: metadata.labels[\"kuma.io/mesh\"]")
        );
    }
    let mesh = serde_json::from_value(json!({"metadata": {"name": "defualt"}, "spec": {}})).unwrap();
    cluster.apply(Kind::Mesh, &Update::Listed(vec![mesh], Availability::Served));
    let Some(News::There(resource)) = cluster.apply(kind, &Update::Applied(Box::new(moved))) else {
        panic!("the object is valid")
    };
    assert_eq!(resource.put.key.mesh(), "defualt");
}

#[test]
fn invalid_object_is_reported_until_it_is_corrected() {
    let (mut cluster, (kind, good, bad)) = (Cluster::new(), permission());
    cluster.start_with(kind, &[&bad]);
    let expected = "ObjectInvalid: MeshTrafficPermission shop/a is invalid, and the ports that it selects refuse everybody: spec.rules[0]";
    assert!(cluster.events().contains(expected));
    cluster.apply(kind, &Update::Applied(Box::new(bad.clone())));
    assert_eq!(cluster.events(), "", "a write of its status is no new fault");
    cluster.reader.repeat_events();
    assert!(cluster.events().starts_with(expected));
    cluster.apply(kind, &Update::Applied(Box::new(good.clone())));
    cluster.reader.repeat_events();
    assert_eq!(
        cluster.events(),
        "ObjectCorrected: MeshTrafficPermission shop/a was corrected or deleted"
    );
    cluster.apply(kind, &Update::Applied(Box::new(good)));
    assert_eq!(cluster.writes, 1, "an unchanged version is saved once");
    cluster.apply(kind, &Update::Applied(Box::new(bad)));
    cluster.apply(kind, &Update::Listed(Vec::new(), Availability::Served));
    assert!(cluster.events().ends_with("was corrected or deleted") && cluster.secrets.is_empty());
}

#[test]
fn last_valid_version_is_tied_to_its_object_and_deleted_with_it() {
    let (mut cluster, (kind, good, mut bad)) = (Cluster::new(), permission());
    let applied = cluster.start_with(kind, &[&good]);
    cluster.restart();
    assert_eq!(cluster.secrets.len(), 1, "its kind is not listed yet");
    bad.labels_mut().insert("kuma.io/mesh".into(), "other".into());
    let (others, own): (Vec<_>, Vec<_>) = cluster
        .start_with(kind, &[&bad, &bad.clone().within("bank")])
        .into_iter()
        .partition(|one| one[0]["k8s.kuma.io/namespace"] == "bank");
    assert!(own == applied && closes(&others));
    let gone = cluster.apply(kind, &Update::Deleted(Box::new(bad.clone())));
    assert!(matches!(gone, Some(News::Gone { key, .. }) if key.mesh() == "default"));
    assert!(closes(&cluster.start_with(kind, &[&bad])));
    cluster.start_with(kind, &[&good]);
    cluster.start_with(kind, &[]);
    assert!(cluster.secrets.is_empty(), "it was deleted while no control plane ran");
}

#[test]
fn last_valid_secret_is_rewritten_if_lost_and_validated_on_read() {
    let (mut cluster, (kind, good, bad)) = (Cluster::new(), permission());
    cluster.restart();
    cluster
        .reader
        .news(kind, &Update::Applied(Box::new(good)), StoreState::default().view());
    let last_valid = &mut cluster.reader.last_valid;
    let write = last_valid.next_write().unwrap();
    last_valid.written(write, false);
    assert!(last_valid.next_write().is_none());
    last_valid.retry();
    cluster.apply(kind, &Update::Applied(Box::new(bad.clone())));
    let (_, secret) = cluster.secrets.pop_first().unwrap();
    cluster.apply(Kind::Secret, &Update::Deleted(Box::new(secret)));
    assert!(cluster.start_with(kind, &[&bad])[0][1]["rules"].is_array());
    let invalid = json!({"labels": {}, "mesh": null, "spec": bad.data["spec"]}).to_string();
    let encoded = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, invalid);
    cluster.secrets.first_entry().unwrap().get_mut().data["data"]["version"] = encoded.into();
    assert!(closes(&cluster.start_with(kind, &[&bad])));
}

#[tokio::test]
async fn zone_does_not_overwrite_an_object_with_an_invalid_edit() {
    let (kind, good, bad) = permission();
    let ClusterResource { put, address, .. } = objects::read(kind, &good, &place()).unwrap().unwrap();
    let write = crate::sides::Write {
        key: put.key.clone(),
        held: Some(ObjectState {
            version: 1,
            content: 0,
            address,
        }),
        resource: Some(Arc::new(ursa_model::Resource::unstored(put.key, put.labels, put.spec))),
    };
    let client = crate::watch::tests::client(vec![(200, json!(bad).to_string()), (200, json!(good).to_string())]);
    let written = requests::send(&client, &place(), write).await.unwrap();
    assert!(
        matches!(&written, Written::Refused(why) if why.contains("cannot be used")),
        "{written:?}"
    );
}

#[test]
fn services_keep_their_age_across_a_restart() {
    let times = [("bank", "2024-06-01T00:00:00Z"), ("shop", "2024-01-01T00:00:00Z")];
    let objects = times.map(|(namespace, time)| {
        let metadata = json!({"name": "api", "namespace": namespace, "creationTimestamp": time});
        let object = serde_json::from_value(json!({"metadata": metadata, "spec": {"ports": [{"port": 80}]}})).unwrap();
        objects::read(Kind::MeshService, &object, &place()).unwrap().unwrap()
    });
    let (mut state, created) = (StoreState::default(), creation_times(&objects));
    let ops = Sides::default().begin(objects.into(), &[], state.view());
    // The store applies what it has read from its log.
    let entry = serde_json::to_string(&StoreCommand::Change(changeset(ops, &created))).unwrap();
    state.apply(1, &serde_json::from_str(&entry).unwrap());
    let ages = Vec::from_iter(state.view().list(Kind::MeshService).map(|service| Some(service.created)));
    assert_eq!(ages, times.map(|(_, time)| Timestamp::parse_rfc3339(time)));
}
