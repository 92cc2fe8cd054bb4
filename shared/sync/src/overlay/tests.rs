use std::collections::BTreeSet;

use serde_json::{Value, json};
use ursa_model::{labels::WritingControlPlane, wire};
use ursa_state::{ControlPlaneRole, WriteOp, records::StoredRecord};

use super::*;
use crate::{
    distribution::{KdsSnapshot, KdsSnapshotBuilder},
    peer::ReleaseLine,
    testing::{InMemoryResourceStores, key, labels_written_at, put_op},
};

const CLASS: KdsPeerClass = KdsPeerClass::ToZones {
    hash_suffix: true,
    line: ReleaseLine::V3,
};
const KIND: Kind = Kind::MeshTimeout;

fn timeout(seconds: u32) -> Value {
    json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": format!("{seconds}s")}}]})
}

/// Creates a global's store with two policies named `changed` and `deleted`. Both set an idle timeout of 1 s.
fn global() -> InMemoryResourceStores {
    let memory = InMemoryResourceStores::new(ControlPlaneRole::Global, 1);
    memory.put(WritingControlPlane::Global, Kind::Mesh, "", "default", json!({}));
    for name in ["changed", "deleted"] {
        memory.put(WritingControlPlane::Global, KIND, "default", name, timeout(1));
    }
    memory
}

/// Returns the operation that stores a test rollout. The rollout sets the idle timeout of the policies `changed` and `created` to 2 s, and
/// deletes the policy `deleted`.
fn rollout(phase: &str, wave: usize) -> WriteOp {
    let put = |name| json!({"type": KIND, "name": name, "labels": labels_written_at(WritingControlPlane::Global, &key(KIND, "default", name)), "spec": timeout(2)});
    let changes = json!([put("changed"), put("created"), {"type": KIND, "name": "deleted"}]);
    let waves = json!([{"zones": ["east"], "percent": 10}, {"zones": ["east"], "percent": 100}, {"percent": 100}]);
    let spec = json!({"changes": changes, "waves": waves, "bake": "1m", "minCalls": 1});
    let WriteOp::Put(mut put) = put_op(key(Kind::Rollout, "default", "r"), Default::default(), spec) else {
        unreachable!()
    };
    put.status = Some(json!({"phase": phase, "wave": wave}));
    WriteOp::Put(put)
}

fn zone(name: &str, features: KdsPeerFeatures) -> SyncRecipient {
    let zone = Some(name.into());
    SyncRecipient { zone, features }
}

fn ours(name: &str) -> SyncRecipient {
    zone(name, KdsPeerFeatures::OURS_IN_NODE)
}

/// Lists the policies that the recipient gets, each as `NAME TIMEOUT [SHARE]`. `SHARE` is the label that limits a policy to a percentage of
/// the proxies.
fn policies(content: &KdsSnapshot, recipient: &SyncRecipient) -> Vec<String> {
    let text = |(_, entry): (_, &Arc<EncodedKdsResource>)| {
        let got = wire::decode(KIND, wire::RESOURCE_TYPE_URL, &entry.bytes).unwrap();
        let time = got.spec["to"][0]["default"]["idleTimeout"].as_str().unwrap();
        let share = got.labels.get(share::LABEL).map(|share| format!(" {share}")).unwrap_or_default();
        format!("{} {time}{share}", got.labels["kuma.io/display-name"])
    };
    let sorted: BTreeSet<String> = content.seen_by(recipient).of_kind(KIND).map(text).collect();
    sorted.into_iter().collect()
}

const OLD: [&str; 2] = ["changed 1s", "deleted 1s"];
const NEW: [&str; 2] = ["changed 2s", "created 2s"];

#[test]
fn each_zone_gets_the_resource_version_of_its_wave() {
    let (memory, mut distributor) = (global(), KdsSnapshotBuilder::new(CLASS));
    let mut after = |op| {
        memory.ops(vec![op]);
        distributor.update(memory.catalog())
    };
    let stock = zone("east", KdsPeerFeatures::HASH_SUFFIX);
    let content = after(rollout("Running", 1));
    let both = ["changed 1s out-10", "changed 2s in-10", "created 2s in-10", "deleted 1s out-10"];
    assert_eq!(policies(&content, &ours("east")), both);
    assert_eq!(policies(&content, &ours("west")), OLD);
    assert_eq!(policies(&content, &stock), OLD, "it would apply both forms to all proxies");
    let content = after(rollout("Paused", 2));
    assert_eq!(policies(&content, &ours("east")), NEW);
    assert_eq!(policies(&content, &stock), NEW);
    assert_eq!(policies(&content, &ours("west")), OLD);
    assert_eq!(policies(&after(rollout("Running", 3)), &ours("joined-later")), NEW);
    let content = after(rollout("TakenBack", 3));
    assert!(["east", "west"].iter().all(|name| policies(&content, &ours(name)) == OLD));
}

/// Checks that `changed_since` and `at` are correct for every zone during a rollout. A stream uses `changed_since` to find the changed
/// resources, and `at` to resume.
#[test]
fn change_log_and_past_views_are_correct_for_every_zone() {
    let (memory, mut distributor) = (global(), KdsSnapshotBuilder::new(CLASS));
    let mut all = vec![distributor.update(memory.catalog())];
    let stored = |name, seconds| {
        put_op(
            key(KIND, "default", name),
            labels_written_at(WritingControlPlane::Global, &key(KIND, "default", name)),
            timeout(seconds),
        )
    };
    let commit = vec![
        rollout("Succeeded", 3),
        stored("changed", 2),
        stored("created", 2),
        WriteOp::delete(key(KIND, "default", "deleted")),
    ];
    let steps = [
        rollout("Running", 1),
        stored("changed", 7),
        stored("other", 1),
        rollout("Running", 2),
        rollout("Aborted", 2),
        rollout("Running", 3),
    ];
    for ops in steps.into_iter().map(|op| vec![op]).chain([commit]) {
        memory.ops(ops);
        all.push(distributor.update(memory.catalog()));
    }
    for recipient in [ours("east"), ours("west")] {
        let versions = |content: &KdsSnapshot| -> BTreeMap<Arc<str>, Arc<str>> {
            content
                .of_kind(KIND)
                .map(|((_, name), entry)| (name.clone(), entry.version.clone()))
                .collect()
        };
        let seen: Vec<KdsSnapshot> = all.iter().map(|content| content.seen_by(&recipient)).collect();
        for (n, older) in seen.iter().enumerate() {
            let past = distributor.at(older.at(), 100).unwrap().seen_by(&recipient);
            assert_eq!(versions(&past), versions(older), "step {n}");
            assert_eq!(past.sum(KIND, &recipient), older.sum(KIND, &recipient));
            for newer in &seen[n..] {
                let (mut held, wanted) = (versions(older), versions(newer));
                for name in newer.changed_since(older, KIND) {
                    held.remove(&name);
                    held.extend(wanted.get(&name).map(|version| (name, version.clone())));
                }
                assert_eq!(held, wanted, "from step {n}");
            }
        }
        let [.., last_wave, committed] = seen.as_slice() else {
            unreachable!()
        };
        assert_eq!(versions(last_wave), versions(committed), "the commit sends nothing");
    }
}

#[test]
fn zone_has_the_record_of_a_rollout_only_while_it_has_its_policies() {
    let (memory, mut distributor) = (global(), KdsSnapshotBuilder::new(CLASS));
    let mut records = |phase, recipient: SyncRecipient| {
        memory.ops(vec![rollout(phase, 2)]);
        let content = distributor.update(memory.catalog()).seen_by(&recipient);
        let read = |(_, entry): (_, &Arc<EncodedKdsResource>)| {
            let got = wire::decode(Kind::Config, wire::RESOURCE_TYPE_URL, &entry.bytes).unwrap();
            RolloutRecord::parse(&Resource::unstored(got.key, got.labels, got.spec))
                .ok()
                .filter(|_| recipient.sees(entry))
        };
        Vec::from_iter(content.of_kind(Kind::Config).filter_map(read))
    };
    let [record] = &records("Running", ours("east"))[..] else {
        panic!("east needs one record")
    };
    let policy = |mesh, name| Resource::unstored(key(KIND, mesh, name), Default::default(), timeout(2));
    assert!(record.name == "r" && record.changes(&policy("default", "created")));
    assert!(!record.changes(&policy("default", "other")) && !record.changes(&policy("other", "created")));
    assert_eq!(records("Running", ours("west")), []);
    assert_eq!(records("Running", zone("east", KdsPeerFeatures::HASH_SUFFIX)), [], "a Kuma zone");
    assert_eq!(records("Succeeded", ours("east")), []);
}
