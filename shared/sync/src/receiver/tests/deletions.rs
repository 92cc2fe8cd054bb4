//! Tests of pending deletions, for resources that are missing from a peer's initial sync: when the deletions wait, are cancelled, or are
//! carried out.

use super::*;

#[test]
fn initial_sync_of_an_unknown_peer_deletes_nothing_at_once() {
    let memory = InMemoryResourceStores::new(ControlPlaneRole::Zone, 1);
    memory.put(WritingControlPlane::Global, Kind::Mesh, "", "default", json!({}));
    for i in 0..10 {
        memory.put_with(
            key(Kind::MeshZoneAddress, "default", &format!("a{i}")),
            labels_of(&[(ORIGIN, "global")]),
            json!({"address": "127.0.0.1", "port": 1}),
        );
    }
    memory.put_with(key(Kind::MeshTimeout, "default", "own"), labels_of(&[(ORIGIN, "zone")]), json!({}));
    let all = |from: usize| {
        (from..10).map(|i| {
            resource(
                Kind::MeshZoneAddress,
                &format!("a{i}"),
                &[(ORIGIN, "global")],
                json!({"address": "127.0.0.1", "port": 1}),
            )
        })
    };
    let first = |known, revision: Option<u64>, addresses: usize| {
        let mut receiver = receiver(KdsReceiverRole::Zone, revision.is_some(), known);
        let mut actions = receiver.handle(response("Mesh", "1", vec![], &[]), &memory.catalog());
        if revision.is_none() {
            actions.extend(receiver.handle(stored(), &memory.catalog()));
        }
        actions.extend(receiver.handle(response("MeshZoneAddress", "2", all(addresses).collect(), &[]), &memory.catalog()));
        if revision.is_none() {
            actions.extend(receiver.handle(stored(), &memory.catalog()));
        }
        actions.extend(receiver.handle(response("MeshTimeout", "3", vec![], &[]), &memory.catalog()));
        if let Some(revision) = revision {
            actions.extend(receiver.handle(marker(revision, "4"), &memory.catalog()));
        }
        let removed: usize = actions
            .iter()
            .map(|a| {
                if let KdsReceiverAction::Apply(b) = a {
                    delete_keys(b).len()
                } else {
                    0
                }
            })
            .sum();
        (removed, receiver.deletions().values().map(|h| h.keys.len()).sum::<usize>())
    };
    assert_eq!(first(None, None, 2), (0, 3), "whoever it is that does not say so by name");
    assert_eq!(first(None, None, 3), (0, 4));
    assert_eq!(first(Some(at(5)), Some(5), 3), (4, 0), "a peer that is who it was is believed");
    assert_eq!(first(Some(at(5)), Some(4), 3), (0, 4), "one that went back is not");
    let other = GlobalRevision {
        history: HistoryId(1),
        revision: 1,
    };
    assert_eq!(first(Some(other), Some(9), 3), (0, 4), "nor one with another history");
}

#[test]
fn pending_deletion_ends_on_return_or_explicit_removal() {
    let memory = InMemoryResourceStores::new(ControlPlaneRole::Zone, 1);
    for name in ["a", "b"] {
        memory.put_with(
            key(Kind::MeshZoneAddress, "default", name),
            labels_of(&[(ORIGIN, "global")]),
            json!({"address": "127.0.0.1", "port": 1}),
        );
    }
    let mut receiver = receiver(KdsReceiverRole::Zone, false, None);
    receiver.handle(response("MeshZoneAddress", "1", vec![], &[]), &memory.catalog());
    assert_eq!(receiver.deletions()[&Kind::MeshZoneAddress].keys.len(), 2);
    let actions = receiver.handle(
        response("MeshZoneAddress", "2", vec![address("a", "global")], &["b.default"]),
        &memory.catalog(),
    );
    assert_eq!(delete_keys(&batch(&actions).unwrap()), ["b"]);
    assert!(receiver.deletions()[&Kind::MeshZoneAddress].keys.is_empty());
}

fn all_held(receiver: &KdsReceiver) -> std::collections::BTreeSet<ResourceKey> {
    receiver
        .deletions()
        .values()
        .flat_map(|deletions| deletions.keys.iter().cloned())
        .collect()
}

/// Ends the grace period of all pending deletions.
fn grace_over(receiver: &mut KdsReceiver, memory: &InMemoryResourceStores) -> Vec<KdsReceiverAction> {
    let keys = all_held(receiver);
    receiver.handle(KdsReceiverEvent::GraceOver(keys), &memory.catalog())
}

#[test]
fn only_expired_or_confirmed_pending_deletions_are_applied() {
    let memory = InMemoryResourceStores::new(ControlPlaneRole::Zone, 1);
    stored_addresses(&memory, 0..10);
    memory.put(WritingControlPlane::Global, Kind::Mesh, "", "default", json!({}));
    let mut receiver = after_first_sets(&memory, vec![("MeshZoneAddress", addresses(2..10)), ("Mesh", vec![])]);
    let one = key(Kind::MeshZoneAddress, "default", "a1");
    let removed = batch(&receiver.handle(KdsReceiverEvent::GraceOver([one].into()), &memory.catalog())).unwrap();
    assert_eq!(delete_keys(&removed), ["a1"]);
    store(&memory, &removed);
    receiver.handle(stored(), &memory.catalog());
    let removed = batch(&receiver.handle(KdsReceiverEvent::Confirmed(Some(Kind::Mesh)), &memory.catalog())).unwrap();
    assert_eq!(delete_keys(&removed), ["default"]);
    store(&memory, &removed);
    receiver.handle(stored(), &memory.catalog());
    assert_eq!(all_held(&receiver).len(), 1, "a0 waits on");
}

fn stored_addresses(memory: &InMemoryResourceStores, names: std::ops::Range<usize>) {
    for i in names {
        memory.put_with(
            key(Kind::MeshZoneAddress, "default", &format!("a{i}")),
            labels_of(&[(ORIGIN, "global")]),
            json!({"address": "127.0.0.1", "port": 10001}),
        );
    }
}

fn addresses(names: std::ops::Range<usize>) -> Vec<Resource> {
    names.map(|i| address(&format!("a{i}"), "global")).collect()
}

fn cluster_id(id: &str) -> Resource {
    resource(Kind::Config, "kuma-cluster-id", &[(ORIGIN, "global")], json!({ "config": id }))
}

/// Returns a receiver that has received `sets` as the initial sync from a Kuma peer.
fn after_first_sets(memory: &InMemoryResourceStores, sets: Vec<(&str, Vec<Resource>)>) -> KdsReceiver {
    let mut receiver = receiver(KdsReceiverRole::Zone, false, None);
    receiver.handle(KdsReceiverEvent::Start, &memory.catalog());
    for (n, (kind, set)) in sets.into_iter().enumerate() {
        let actions = receiver.handle(response(kind, &(n + 1).to_string(), set, &[]), &memory.catalog());
        if let Some(batch) = batch(&actions) {
            assert!(delete_keys(&batch).is_empty());
            store(memory, &batch);
            receiver.handle(stored(), &memory.catalog());
        }
    }
    receiver
}

#[test]
fn few_missing_resources_are_deleted_after_the_grace_period() {
    let memory = InMemoryResourceStores::new(ControlPlaneRole::Zone, 1);
    stored_addresses(&memory, 0..10);
    let mut receiver = after_first_sets(&memory, vec![("MeshZoneAddress", addresses(2..10))]);
    assert_eq!(receiver.deletions()[&Kind::MeshZoneAddress].wait, DeletionHoldReason::Grace);
    // The peer sends one of the missing resources again.
    receiver.handle(response("MeshZoneAddress", "2", addresses(0..1), &[]), &memory.catalog());
    let removed = batch(&grace_over(&mut receiver, &memory)).unwrap();
    assert_eq!((delete_keys(&removed), put_keys(&removed).len()), (vec!["a1"], 0));
    store(&memory, &removed);
    let actions = receiver.handle(stored(), &memory.catalog());
    assert!(answers(&actions).is_empty(), "it answers nothing that was sent");
    assert!(receiver.deletions()[&Kind::MeshZoneAddress].keys.is_empty());
    assert!(batch(&grace_over(&mut receiver, &memory)).is_none());
}

#[test]
fn missing_meshes_and_mass_deletions_wait_for_the_operator() {
    let memory = InMemoryResourceStores::new(ControlPlaneRole::Zone, 1);
    stored_addresses(&memory, 0..10);
    memory.put(WritingControlPlane::Global, Kind::Mesh, "", "default", json!({}));
    let mut receiver = after_first_sets(&memory, vec![("MeshZoneAddress", addresses(3..10)), ("Mesh", vec![])]);
    assert!(
        receiver
            .deletions()
            .values()
            .all(|h| h.wait == DeletionHoldReason::Operator && !h.keys.is_empty())
    );
    assert!(batch(&grace_over(&mut receiver, &memory)).is_none(), "time alone is not enough");
    let removed = batch(&receiver.handle(KdsReceiverEvent::Confirmed(None), &memory.catalog())).unwrap();
    assert_eq!(
        delete_keys(&removed),
        ["a2", "a1", "a0", "default"],
        "what lives in a mesh goes first"
    );
}

#[test]
fn kuma_global_with_a_known_cluster_id_needs_no_confirmation() {
    for (before, now, removes) in [(Some("one"), "one", true), (Some("one"), "two", false), (None, "one", false)] {
        let memory = InMemoryResourceStores::new(ControlPlaneRole::Zone, 1);
        memory.put(WritingControlPlane::Global, Kind::Mesh, "", "default", json!({}));
        if let Some(id) = before {
            let key = key(Kind::Config, "", "kuma-cluster-id");
            memory.put_with(key, labels_of(&[(ORIGIN, "global")]), json!({ "config": id }));
        }
        let mut receiver = after_first_sets(&memory, vec![("Mesh", vec![]), ("Config", vec![cluster_id(now)])]);
        let removed = batch(&grace_over(&mut receiver, &memory));
        assert_eq!(
            removed.is_some_and(|b| delete_keys(&b) == ["default"]),
            removes,
            "{before:?} then {now}"
        );
    }
}

#[test]
fn pending_deletion_waits_while_the_resource_is_being_resent() {
    let memory = InMemoryResourceStores::new(ControlPlaneRole::Zone, 1);
    stored_addresses(&memory, 0..10);
    let other = GlobalRevision {
        history: HistoryId(1),
        revision: 1,
    };
    let mut receiver = receiver(KdsReceiverRole::Zone, true, Some(other));
    receiver.handle(KdsReceiverEvent::Start, &memory.catalog());
    receiver.handle(response("MeshZoneAddress", "1", addresses(2..10), &[]), &memory.catalog());
    let actions = receiver.handle(marker(5, "2"), &memory.catalog());
    assert!(batch(&actions).is_none(), "not even its revision is stored");
    assert_eq!(
        receiver.deletions()[&Kind::MeshZoneAddress].keys.len(),
        2,
        "another history: the peer is not believed"
    );
    // The peer sends a0 again, but the progress marker for that revision has not arrived yet.
    receiver.handle(response("MeshZoneAddress", "3", addresses(0..1), &[]), &memory.catalog());
    assert!(
        batch(&grace_over(&mut receiver, &memory)).is_none(),
        "time removes nothing for another history"
    );
    let removed = batch(&receiver.handle(KdsReceiverEvent::Confirmed(None), &memory.catalog())).unwrap();
    assert_eq!(delete_keys(&removed), ["a1"]);
    assert_eq!(removed.global, None, "no revision is claimed by it");
}

/// Opens a stream from a peer that reports progress. The peer sends the MeshZoneAddresses `names`, and then a marker for `revision`.
/// Returns the receiver and the stored batch.
fn stream(
    memory: &InMemoryResourceStores,
    known: Option<GlobalRevision>,
    names: std::ops::Range<usize>,
    revision: u64,
) -> (KdsReceiver, KdsReceivedBatch) {
    let mut receiver = receiver(KdsReceiverRole::Zone, true, known);
    receiver.handle(KdsReceiverEvent::Start, &memory.catalog());
    receiver.handle(response("MeshZoneAddress", "1", addresses(names), &[]), &memory.catalog());
    let actions = receiver.handle(marker(revision, "2"), &memory.catalog());
    let batch = batch(&actions).unwrap_or_default();
    store(memory, &batch);
    receiver.handle(stored(), &memory.catalog());
    (receiver, batch)
}

fn next_marker(receiver: &mut KdsReceiver, memory: &InMemoryResourceStores, revision: u64) -> KdsReceivedBatch {
    let batch = batch(&receiver.handle(marker(revision, "9"), &memory.catalog())).unwrap_or_default();
    store(memory, &batch);
    receiver.handle(stored(), &memory.catalog());
    batch
}

#[test]
fn pending_deletions_survive_reconnects() {
    let before = |history, revision| {
        let memory = InMemoryResourceStores::new(ControlPlaneRole::Zone, 1);
        stored_addresses(&memory, 0..10);
        let history = HistoryId(history);
        memory.change(each(vec![], Some(GlobalRevision { history, revision })));
        memory
    };
    // In the first case, the peer has another history id. In the second, its revision decreases and later passes its old value.
    for (history, revisions) in [(1, [5, 6, 7]), (9, [5, 6, 30])] {
        for ending in 0..4 {
            let memory = before(history, 10);
            for revision in revisions {
                let (mut receiver, batch) = stream(&memory, memory.view().global(), 4..10, revision);
                assert!(delete_keys(&batch).is_empty(), "{history} at {revision}");
                assert_eq!(
                    receiver.deletions()[&Kind::MeshZoneAddress].keys.len(),
                    4,
                    "{history} at {revision}"
                );
                assert_eq!(batch.peer, None, "no history is remembered");
                // The receiver still assumes that the peer may have lost data. So a later progress marker on this stream does not cause any
                // deletion.
                assert!(delete_keys(&next_marker(&mut receiver, &memory, 40)).is_empty());
                assert_ne!(memory.view().global().map(|g| g.history), Some(at(0).history));
            }
            let (mut receiver, _) = stream(&memory, memory.view().global(), 4..10, 41);
            match ending {
                // The peer sends all missing resources again.
                0 => {
                    receiver.handle(response("MeshZoneAddress", "3", addresses(0..4), &[]), &memory.catalog());
                }
                // The operator confirms the pending deletions.
                1 => {
                    let removed = batch(&receiver.handle(KdsReceiverEvent::Confirmed(None), &memory.catalog())).unwrap();
                    assert_eq!(delete_keys(&removed).len(), 4);
                    store(&memory, &removed);
                    receiver.handle(stored(), &memory.catalog());
                }
                // The grace period ends. This deletes nothing, because so many deletions need the operator's confirmation.
                2 => {
                    assert!(batch(&grace_over(&mut receiver, &memory)).is_none());
                    next_marker(&mut receiver, &memory, 42);
                    assert_ne!(memory.view().global(), Some(at(42)));
                    continue;
                }
                // The resources are deleted by other means.
                _ => (0..4).for_each(|i| memory.delete(Kind::MeshZoneAddress, "default", &format!("a{i}"))),
            }
            next_marker(&mut receiver, &memory, 42);
            assert!(receiver.deletions()[&Kind::MeshZoneAddress].keys.is_empty(), "ending {ending}");
            assert_eq!(memory.view().global(), Some(at(42)), "ending {ending}: now it is known");
            let (_, batch) = stream(&memory, memory.view().global(), 9..10, 43);
            assert!(!delete_keys(&batch).is_empty(), "ending {ending}: and believed");
        }
    }
}

#[test]
fn few_pending_deletions_expire_across_reconnects() {
    let memory = InMemoryResourceStores::new(ControlPlaneRole::Zone, 1);
    stored_addresses(&memory, 0..10);
    for revision in [5, 6] {
        let (_, batch) = stream(&memory, memory.view().global(), 1..10, revision);
        assert!(delete_keys(&batch).is_empty());
        assert_eq!(memory.view().global(), None);
    }
    let (mut receiver, _) = stream(&memory, memory.view().global(), 1..10, 7);
    let removed = batch(&grace_over(&mut receiver, &memory)).unwrap();
    assert_eq!(delete_keys(&removed), ["a0"]);
    store(&memory, &removed);
    receiver.handle(stored(), &memory.catalog());
    next_marker(&mut receiver, &memory, 7);
    assert_eq!(memory.view().global(), Some(at(7)));
}

#[test]
fn global_records_a_zones_history_only_without_pending_deletions() {
    let memory = InMemoryResourceStores::new(ControlPlaneRole::Global, 1);
    for name in ["a", "b"] {
        let labels = labels_of(&[(ORIGIN, "zone"), (ZONE, "east")]);
        memory.put_with(
            key(Kind::MeshZoneAddress, "default", name),
            labels,
            json!({"address": "127.0.0.1", "port": 10001}),
        );
    }
    let other = GlobalRevision {
        history: HistoryId(1),
        revision: 0,
    };
    let mut receiver = receiver(global_site(), true, Some(other));
    receiver.handle(KdsReceiverEvent::Start, &memory.catalog());
    receiver.handle(response("MeshZoneAddress", "1", vec![], &[]), &memory.catalog());
    let actions = receiver.handle(marker(5, "2"), &memory.catalog());
    assert!(batch(&actions).is_none(), "nothing to store, and nothing to remember");
    assert_eq!(receiver.deletions()[&Kind::MeshZoneAddress].keys.len(), 2);
    let removed = batch(&receiver.handle(KdsReceiverEvent::Confirmed(None), &memory.catalog())).unwrap();
    assert_eq!(removed.peer, None);
    store(&memory, &removed);
    receiver.handle(stored(), &memory.catalog());
    let remembered = batch(&receiver.handle(marker(5, "3"), &memory.catalog())).unwrap();
    assert_eq!((remembered.peer, remembered.ops.len()), (Some(at(5)), 0));
    receiver.handle(stored(), &memory.catalog());
    assert!(batch(&receiver.handle(marker(6, "4"), &memory.catalog())).is_none(), "once");
}

mod properties {
    use super::*;
    use proptest::prelude::*;

    #[derive(Clone, Debug)]
    enum Step {
        Put(usize),
        Remove(usize),
        Grace,
        Confirm,
        Stored,
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

        /// The peer's initial sync lacks some stored resources, and random events follow. Nothing is deleted before the grace period ends
        /// or the operator confirms. A resource that the peer sends again is never deleted.
        #[test]
        fn nothing_is_deleted_early_or_after_it_was_resent(lacking in 1..11_usize, steps in proptest::collection::vec(prop_oneof![
            3 => (0..10_usize).prop_map(Step::Put),
            1 => (0..10_usize).prop_map(Step::Remove),
            1 => Just(Step::Grace),
            1 => Just(Step::Confirm),
            3 => Just(Step::Stored),
        ], 0..30)) {
            let memory = InMemoryResourceStores::new(ControlPlaneRole::Zone, 1);
            stored_addresses(&memory, 0..10);
            let mut receiver = after_first_sets(&memory, vec![("MeshZoneAddress", addresses(lacking..10))]);
            let (mut nonce, mut storing) = (1, None::<KdsReceivedBatch>);
            // `named` records what the peer last did with each resource: `true` if it sent the resource, `false` if it deleted it by name.
            // `grace` and `confirmed` record whether pending deletions may have been carried out.
            let mut named: BTreeMap<usize, bool> = (lacking..10).map(|i| (i, true)).collect();
            let (mut grace, mut confirmed) = (false, false);
            for step in steps.into_iter().chain([Step::Stored, Step::Stored, Step::Stored]) {
                nonce += 1;
                let event = match step {
                    Step::Put(i) => { named.insert(i, true); response("MeshZoneAddress", &nonce.to_string(), addresses(i..i + 1), &[]) }
                    Step::Remove(i) => {
                        named.insert(i, false);
                        response("MeshZoneAddress", &nonce.to_string(), vec![], &[&format!("a{i}.default")])
                    }
                    Step::Grace => { grace = true; KdsReceiverEvent::GraceOver(all_held(&receiver)) }
                    Step::Confirm => { confirmed = true; KdsReceiverEvent::Confirmed(None) }
                    Step::Stored => {
                        let Some(batch) = storing.take() else { continue };
                        store(&memory, &batch);
                        stored()
                    }
                };
                let actions = receiver.handle(event, &memory.catalog());
                if let Some(batch) = batch(&actions) {
                    prop_assert!(storing.replace(batch).is_none());
                }
                for i in 0..10 {
                    let there = memory.get(Kind::MeshZoneAddress, "default", &format!("a{i}")).is_some();
                    let may_go = confirmed || (grace && lacking <= 2);
                    prop_assert!(there || may_go || named.contains_key(&i), "a{i} went early");
                }
            }
            for (i, there) in named {
                prop_assert_eq!(memory.get(Kind::MeshZoneAddress, "default", &format!("a{i}")).is_some(), there, "a{}", i);
            }
        }
    }
}

/// A global that was restored from a backup, or recovered from one node, keeps its cluster id but lacks the newer resources. The end of the
/// grace period must not delete these resources in the zone.
#[test]
fn grace_period_deletes_nothing_if_the_global_has_another_history() {
    let memory = InMemoryResourceStores::new(ControlPlaneRole::Zone, 1);
    stored_addresses(&memory, 0..10);
    let id = key(Kind::Config, "", "kuma-cluster-id");
    memory.put_with(id, labels_of(&[(ORIGIN, "global")]), json!({ "config": "one" }));
    let history = HistoryId(1);
    memory.change(each(vec![], Some(GlobalRevision { history, revision: 10 })));
    let mut receiver = receiver(KdsReceiverRole::Zone, true, memory.view().global());
    receiver.handle(KdsReceiverEvent::Start, &memory.catalog());
    receiver.handle(response("Config", "1", vec![cluster_id("one")], &[]), &memory.catalog());
    receiver.handle(response("MeshZoneAddress", "2", addresses(1..10), &[]), &memory.catalog());
    receiver.handle(marker(5, "3"), &memory.catalog());
    assert_eq!(all_held(&receiver).len(), 1);
    assert_eq!(receiver.deletions()[&Kind::MeshZoneAddress].wait, DeletionHoldReason::OtherHistory);
    assert!(batch(&grace_over(&mut receiver, &memory)).is_none());
    let removed = batch(&receiver.handle(KdsReceiverEvent::Confirmed(None), &memory.catalog())).unwrap();
    assert_eq!(delete_keys(&removed), ["a0"]);
}
