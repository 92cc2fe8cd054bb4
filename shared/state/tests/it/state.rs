//! Tests the state machine's public interface: preconditions, atomicity, ownership, history, request ids and snapshots. Random scripts check that
//! replicas agree and that every kept revision can be read again.

use proptest::prelude::*;
use serde_json::json;
use ursa_model::{Kind, Labels, ResourceKey, Timestamp};
use ursa_state::{
    ApplyOutcome, Changeset, ChangesetMode, GlobalRevision, HistoryId, PutOp, RequestId, StoreCommand, StoreState, StoreView, WriteOp,
    WriteOpError, WriteOpResult, WritePrecondition,
};

fn key(kind: Kind, mesh: &str, name: &str) -> ResourceKey {
    ResourceKey::new(kind, mesh, name).unwrap()
}

fn put(key: ResourceKey, value: u64, expect: WritePrecondition) -> WriteOp {
    let owner = (!key.mesh().is_empty()).then(|| ResourceKey::mesh_itself(key.mesh()).unwrap());
    WriteOp::Put(PutOp {
        key,
        labels: Labels::new(),
        spec: json!({ "value": value }),
        status: None,
        owner,
        expect,
    })
}

fn mesh(name: &str) -> WriteOp {
    put(key(Kind::Mesh, "", name), 0, WritePrecondition::Any)
}

struct Node {
    state: StoreState,
    index: u64,
}

impl Node {
    fn new() -> Self {
        let mut node = Self {
            state: StoreState::default(),
            index: 0,
        };
        node.run(StoreCommand::Init { history: HistoryId(7) });
        node
    }

    fn run(&mut self, command: StoreCommand) -> ApplyOutcome {
        self.index += 1;
        self.state.apply(self.index, &command)
    }

    fn atomic(&mut self, ops: Vec<WriteOp>) -> ApplyOutcome {
        let id = RequestId(u128::from(self.index) + 1_000);
        self.run(StoreCommand::Change(Changeset::atomic(id, Timestamp(self.index), ops)))
    }
}

#[test]
fn failing_op_rejects_an_atomic_changeset_but_only_itself_otherwise() {
    let mut node = Node::new();
    let service = key(Kind::MeshService, "default", "a");
    let ops = || vec![mesh("default"), put(service.clone(), 1, WritePrecondition::Version(3))];
    let rejected = node.atomic(ops());
    assert_eq!(rejected.rejected, Some((1, WriteOpError::Missing(service.clone()))));
    assert_eq!((node.state.view().len(), rejected.revision), (0, 0));

    let set = Changeset {
        mode: ChangesetMode::Each,
        ..Changeset::atomic(RequestId(1), Timestamp(1), ops())
    };
    let each = node.run(StoreCommand::Change(set));
    assert_eq!(
        each.results,
        [WriteOpResult::Created, WriteOpResult::Refused(WriteOpError::Missing(service))]
    );
    assert_eq!((node.state.view().len(), each.revision), (1, node.index));
}

#[test]
fn retry_gets_the_first_result_and_changes_nothing() {
    let mut node = Node::new();
    let set = Changeset::atomic(
        RequestId(5),
        Timestamp(1),
        vec![put(key(Kind::Mesh, "", "m"), 1, WritePrecondition::Absent)],
    );
    let first = node.run(StoreCommand::Change(set.clone()));
    node.atomic(vec![mesh("other")]);
    let again = node.run(StoreCommand::Change(set));
    assert_eq!((again, node.state.view().len()), (first, 2));
}

#[test]
fn deleting_an_owner_cascades_to_its_dependents() {
    let mut node = Node::new();
    let address = PutOp {
        owner: Some(key(Kind::Dataplane, "m", "ingress")),
        ..bare(key(Kind::MeshZoneAddress, "m", "ingress"))
    };
    node.atomic(vec![
        mesh("m"),
        mesh("n"),
        put(key(Kind::Dataplane, "m", "ingress"), 1, WritePrecondition::Any),
        WriteOp::Put(address),
    ]);
    node.atomic(vec![put(key(Kind::Dataplane, "n", "other"), 1, WritePrecondition::Any)]);
    let gone = node.atomic(vec![WriteOp::delete(key(Kind::Mesh, "", "m"))]);
    assert_eq!(gone.results, [WriteOpResult::Deleted(3)]);
    let left: Vec<String> = node.state.view().iter().map(|r| r.key.to_string()).collect();
    assert_eq!(left, ["Mesh/n", "Dataplane/n/other"]);
    assert_eq!(
        node.state
            .view()
            .changes_since(gone.revision - 1)
            .unwrap()
            .next()
            .unwrap()
            .changes
            .len(),
        3
    );
}

fn bare(key: ResourceKey) -> PutOp {
    PutOp {
        key,
        labels: Labels::new(),
        spec: json!({}),
        status: None,
        owner: None,
        expect: WritePrecondition::Any,
    }
}

#[test]
fn put_with_a_missing_owner_is_rejected() {
    let mut node = Node::new();
    let orphan = node.atomic(vec![put(key(Kind::Secret, "none", "s"), 1, WritePrecondition::Any)]);
    assert!(matches!(orphan.rejected, Some((0, WriteOpError::OwnerMissing(_)))));
}

#[test]
fn update_increments_the_version_and_keeps_an_omitted_status() {
    let mut node = Node::new();
    let k = key(Kind::Mesh, "", "m");
    node.atomic(vec![WriteOp::Put(PutOp {
        status: Some(json!({"s": 1})),
        ..bare(k.clone())
    })]);
    node.atomic(vec![put(k.clone(), 2, WritePrecondition::Version(1))]);
    let r = node.state.view().get(&k).unwrap();
    assert_eq!(
        (r.version, r.status_value(), r.create_revision < r.mod_revision),
        (2, Some(json!({"s": 1})), true)
    );
    let conflict = node.atomic(vec![put(k.clone(), 3, WritePrecondition::Version(1))]);
    assert_eq!(conflict.rejected, Some((0, WriteOpError::Conflict { key: k, have: 2, want: 1 })));
}

#[test]
fn identical_write_creates_no_revision() {
    let mut node = Node::new();
    let first = node.atomic(vec![mesh("m")]);
    let again = node.atomic(vec![mesh("m")]);
    assert_eq!((again.results, again.revision), (vec![WriteOpResult::Unchanged], first.revision));
}

#[test]
fn timestamps_never_decrease() {
    let mut node = Node::new();
    node.run(StoreCommand::Change(Changeset::atomic(
        RequestId(1),
        Timestamp(500),
        vec![mesh("a")],
    )));
    node.run(StoreCommand::Change(Changeset::atomic(
        RequestId(2),
        Timestamp(100),
        vec![mesh("b")],
    )));
    assert_eq!(node.state.view().get(&key(Kind::Mesh, "", "b")).unwrap().created, Timestamp(500));
}

#[test]
fn empty_changeset_still_advances_the_global_revision() {
    let mut node = Node::new();
    let mark = GlobalRevision {
        history: HistoryId(9),
        revision: 40,
    };
    let set = Changeset {
        global: Some(mark),
        ..Changeset::each(RequestId(3), Timestamp(1), vec![])
    };
    node.run(StoreCommand::Change(set));
    assert_eq!(node.state.view().global(), Some(mark));
}

#[test]
fn past_view_has_its_global_revision() {
    let mut node = Node::new();
    let mark = |revision| GlobalRevision {
        history: HistoryId(9),
        revision,
    };
    let mut views = Vec::new();
    for step in 0..4u128 {
        let global = (step % 2 == 0).then(|| mark(40 + step as u64));
        let ops = vec![mesh(&format!("m{step}"))];
        node.run(StoreCommand::Change(Changeset {
            global,
            ..Changeset::each(RequestId(50 + step), Timestamp(1), ops)
        }));
        views.push(node.state.view().clone());
    }
    for then in &views {
        assert_eq!(node.state.view().at(then.revision()).unwrap().global(), then.global());
    }
    // Compact away all revisions that recorded a revision of the global control plane. `global()` must still return the last recorded one.
    node.run(StoreCommand::Compact {
        floor: views[2].revision(),
    });
    assert_eq!(node.state.view().at(views[2].revision()).unwrap().global(), Some(mark(42)));
}

/// A retried request is still recognized after more than `MIN_REQUESTS` other requests have been committed.
#[test]
fn request_that_is_sent_again_is_known_after_many_others_and_after_a_restart() {
    let mut node = Node::new();
    let first = node.atomic(vec![mesh("m")]);
    let repeat = Changeset::atomic(RequestId(1_001), Timestamp(1), vec![mesh("m")]);
    for n in 0..ursa_state::MIN_REQUESTS as u128 + 10 {
        node.run(StoreCommand::Change(Changeset::atomic(
            RequestId(1 << 64 | n),
            Timestamp(5_000),
            vec![],
        )));
    }
    assert_eq!(node.run(StoreCommand::Change(repeat.clone())), first);
    let bytes = snapshot(&node.state);
    let mut again = StoreState::read_snapshot(bytes.as_slice()).unwrap();
    assert_eq!(again.apply(node.index + 1, &StoreCommand::Change(repeat)), first);
    // All replicas forget the request at the same log entry, whether they applied the whole log or started from a snapshot.
    for index in node.index + 2..node.index + 60 {
        let late = Changeset::atomic(
            RequestId(u128::from(index)),
            Timestamp(index * 2_000),
            vec![mesh(&format!("m{index}"))],
        );
        node.state.apply(index, &StoreCommand::Change(late.clone()));
        again.apply(index, &StoreCommand::Change(late));
        node.state.skip(index);
    }
    again.skip(node.index + 60);
    node.state.skip(node.index + 60);
    assert_eq!(snapshot(&again), snapshot(&node.state));
}

#[test]
fn compacted_revision_error_names_the_oldest_available() {
    let mut node = Node::new();
    for i in 0..5 {
        node.atomic(vec![mesh(&format!("m{i}"))]);
    }
    let floor = node.state.view().revision() - 1;
    node.run(StoreCommand::Compact { floor });
    let err = node.state.view().at(1).unwrap_err();
    assert_eq!((err.asked, err.oldest), (1, floor));
    assert_eq!(node.state.view().changes_since(floor).unwrap().count(), 1);
}

#[test]
fn snapshot_of_another_format_is_refused() {
    let mut bytes = Vec::new();
    StoreState::default().write_snapshot(&mut bytes).unwrap();
    bytes[8] = 99;
    let newer = StoreState::read_snapshot(bytes.as_slice()).unwrap_err().to_string();
    assert!(newer.contains("format 99") && newer.contains("newer"), "{newer}");
    let text = r#"{"format":3,"history":"00000000000000000000000000000000","revision_base":0,"applied_index":0,"revision":0,"floor":0,
        "time":0,"global":null,"feature_level":0,"objects":[],"changes":[],"requests":[]}"#;
    assert!(
        StoreState::read_snapshot(text.as_bytes())
            .unwrap_err()
            .to_string()
            .contains("format 3")
    );
    assert!(StoreState::read_snapshot(&b"{}"[..]).is_err());
}

/// A snapshot that the first version wrote. It must always stay readable.
#[test]
fn snapshot_of_the_first_format_is_read() {
    let object = r#"{"key":{"kind":"Mesh","name":"m"},"spec":{"value":2},"created":5,"modified":6,"version":2,"create_revision":2,"mod_revision":3}"#;
    let before = object
        .replace("\"value\":2", "\"value\":1")
        .replace("\"version\":2", "\"version\":1");
    let text = format!(
        r#"{{"format":1,"history":"00000000000000000000000000000007","revision_base":0,"applied_index":3,"revision":3,"floor":2,
        "time":6,"global":null,"feature_level":1,"objects":[{object}],
        "changes":[{{"revision":3,"at":6,"actor":"me","changes":[{{"key":{{"kind":"Mesh","name":"m"}},"before":{before},"after":{object}}}]}}],
        "requests":[[3,"00000000000000000000000000000009",{{"revision":3,"results":["updated"]}}]]}}"#
    );
    let state = StoreState::read_snapshot(text.as_bytes()).unwrap();
    let (view, mesh) = (state.view(), key(Kind::Mesh, "", "m"));
    assert_eq!((view.revision(), view.past().oldest(), state.feature_level()), (3, 2, 1));
    assert_eq!(view.past().get(&mesh, 2).unwrap().unwrap().spec, json!({"value": 1}));
    assert_eq!(view.get(&mesh).unwrap().spec, json!({"value": 2}));
    // A state that was read from the old format is written in the newest format, with the same content.
    let again = StoreState::read_snapshot(snapshot(&state).as_slice()).unwrap();
    assert_eq!((snapshot(&again), again.applied_index()), (snapshot(&state), 3));
}

fn arb_key() -> impl Strategy<Value = ResourceKey> {
    (0..2u8, 0..3u8).prop_map(|(kind, n)| match kind {
        0 => key(Kind::Mesh, "", &format!("m{n}")),
        _ => key(Kind::MeshService, &format!("m{n}"), "svc"),
    })
}

fn arb_expect() -> impl Strategy<Value = WritePrecondition> {
    prop_oneof![5 => Just(WritePrecondition::Any), 1 => Just(WritePrecondition::Absent), 1 => Just(WritePrecondition::Present), 1 => (1..4u64).prop_map(WritePrecondition::Version)]
}

fn arb_op() -> impl Strategy<Value = WriteOp> {
    prop_oneof![
        3 => (arb_key(), 0..4u64, arb_expect()).prop_map(|(k, v, e)| put(k, v, e)),
        1 => (arb_key(), arb_expect()).prop_map(|(key, expect)| WriteOp::Delete { key, expect }),
    ]
}

fn arb_command() -> impl Strategy<Value = StoreCommand> {
    let set = (0..40u128, 0..100u64, any::<bool>(), prop::collection::vec(arb_op(), 0..5)).prop_map(|(id, at, atomic, ops)| {
        let mode = if atomic { ChangesetMode::Atomic } else { ChangesetMode::Each };
        StoreCommand::Change(Changeset {
            mode,
            ..Changeset::atomic(RequestId(id), Timestamp(at), ops)
        })
    });
    prop_oneof![20 => set, 1 => (0..30u64).prop_map(|floor| StoreCommand::Compact { floor })]
}

fn content(view: &StoreView) -> Vec<(String, serde_json::Value, u64)> {
    view.iter().map(|r| (r.key.to_string(), r.spec.to_value(), r.version)).collect()
}

fn snapshot(state: &StoreState) -> Vec<u8> {
    let mut out = Vec::new();
    state.write_snapshot(&mut out).unwrap();
    out
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    /// Replay from any snapshot gives the same state, byte for byte. Every retained revision can be read with its original content.
    #[test]
    fn replay_from_any_snapshot_gives_the_same_state_and_history(script in prop::collection::vec(arb_command(), 1..40), cut in 0..40usize) {
        let mut node = Node::new();
        let mut pictures: Vec<StoreView> = Vec::new();
        let mut replica = None;
        for (i, command) in script.iter().enumerate() {
            if i == cut.min(script.len() - 1) {
                replica = Some((StoreState::read_snapshot(snapshot(&node.state).as_slice()).unwrap(), node.index));
            }
            let before = node.state.clone();
            let applied = node.run(command.clone());
            if applied.rejected.is_some() {
                prop_assert_eq!(content(before.view()), content(node.state.view()));
            }
            prop_assert!(node.state.view().revision() >= before.view().revision());
            pictures.push(node.state.view().clone());
        }
        let (mut replica, from) = replica.unwrap();
        for (i, command) in script.iter().enumerate() {
            // After a restart, entries that the snapshot already covers are applied again. They must change nothing.
            replica.apply(2 + i as u64, command);
            let _ = from;
        }
        prop_assert_eq!(snapshot(&replica), snapshot(&node.state));

        let newest = node.state.view();
        for picture in pictures {
            match newest.at(picture.revision()) {
                Ok(then) => prop_assert_eq!(content(&then), content(&picture)),
                Err(compacted) => prop_assert!(picture.revision() < compacted.oldest),
            }
        }
    }

    /// The changes between two views, applied to the older one, give the newer one.
    #[test]
    fn changes_between_views_reproduce_the_newer_view(script in prop::collection::vec(arb_command(), 1..30)) {
        let mut node = Node::new();
        let mut seen = std::collections::BTreeMap::new();
        let mut at = 0;
        for command in script {
            node.run(command);
            let view = node.state.view();
            if let Ok(all) = view.changes_since(at) {
                for change in all.flat_map(|c| c.changes.clone()) {
                    match change.after {
                        Some(r) => seen.insert(change.key.to_string(), r.version),
                        None => seen.remove(&change.key.to_string()),
                    };
                }
            } else {
                seen = view.iter().map(|r| (r.key.to_string(), r.version)).collect();
            }
            at = view.revision();
            let now: std::collections::BTreeMap<_, _> = view.iter().map(|r| (r.key.to_string(), r.version)).collect();
            prop_assert_eq!(&seen, &now);
        }
    }
}
