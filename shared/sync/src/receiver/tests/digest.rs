//! Tests of digests in markers, and of resumed streams. A kind that differs is requested again once. A kind that cannot be compared is
//! skipped.

use super::*;
use crate::digest;

fn sum_of(names: &[&str]) -> digest::ResourceHash {
    let hash = |name: &&str| {
        digest::hash(
            &key(Kind::MeshZoneAddress, "default", name),
            &labels_of(&[(ORIGIN, "global")]),
            &json!({"address": "127.0.0.1", "port": 10001}),
        )
    };
    names.iter().map(hash).fold(0, digest::ResourceHash::wrapping_add)
}

fn marker_with(revision: u64, nonce: &str, names: &[&str]) -> KdsReceiverEvent {
    let KdsReceiverEvent::Response(mut response) = marker(revision, nonce) else {
        unreachable!()
    };
    response.resources = vec![Resource {
        name: "MeshZoneAddress".into(),
        version: digest::format(sum_of(names)),
        ..Resource::default()
    }];
    KdsReceiverEvent::Response(response)
}

fn control(type_url: &str, text: &str) -> KdsReceiverEvent {
    KdsReceiverEvent::Response(DeltaDiscoveryResponse {
        type_url: type_url.into(),
        nonce: "7".into(),
        system_version_info: text.into(),
        ..Default::default()
    })
}

fn asks_again(actions: &[KdsReceiverAction]) -> Vec<&str> {
    let mut again = Vec::new();
    for action in actions {
        if let KdsReceiverAction::Send(m) = action
            && m.response_nonce.is_empty()
        {
            again.push(m.type_url.as_str());
        }
    }
    again
}

/// Handles an event, and stores the resulting batches.
fn step(receiver: &mut KdsReceiver, memory: &InMemoryResourceStores, event: KdsReceiverEvent) -> Vec<KdsReceiverAction> {
    let mut actions = receiver.handle(event, &memory.catalog());
    if let Some(batch) = batch(&actions) {
        store(memory, &batch);
        actions.extend(receiver.handle(stored(), &memory.catalog()));
    }
    actions
}

fn synced(memory: &InMemoryResourceStores) -> KdsReceiver {
    let mut receiver = receiver(KdsReceiverRole::Zone, true, None);
    step(&mut receiver, memory, KdsReceiverEvent::Start);
    let set = vec![address("a", "global"), address("b", "global")];
    step(&mut receiver, memory, response("MeshZoneAddress", "1", set, &[]));
    let actions = step(&mut receiver, memory, marker_with(5, "2", &["a", "b"]));
    assert!(asks_again(&actions).is_empty(), "{actions:?}");
    receiver
}

#[test]
fn digest_mismatch_triggers_one_resync() {
    let memory = InMemoryResourceStores::new(ControlPlaneRole::Zone, 1);
    let mut receiver = synced(&memory);
    memory.delete(Kind::MeshZoneAddress, "default", "a");
    let actions = step(&mut receiver, &memory, marker_with(5, "3", &["a", "b"]));
    assert_eq!(asks_again(&actions), ["MeshZoneAddress"]);
    assert!(actions.contains(&KdsReceiverAction::Report(KdsReceiverReport::Differs {
        kind: Kind::MeshZoneAddress,
        repair: true
    })));
    // An incremental update arrives before the requested complete set, and must not be mistaken for that set. The update adds a resource
    // that is not in the set, so the resource is deleted when the set arrives.
    step(
        &mut receiver,
        &memory,
        response("MeshZoneAddress", "4", vec![address("gone", "global")], &[]),
    );
    step(&mut receiver, &memory, control(FULL_SET_TYPE_URL, "MeshZoneAddress"));
    let set = vec![address("a", "global"), address("b", "global")];
    step(&mut receiver, &memory, response("MeshZoneAddress", "5", set, &[]));
    let actions = step(&mut receiver, &memory, marker_with(6, "6", &["a", "b"]));
    assert!(asks_again(&actions).is_empty());
    let names: Vec<_> = memory.view().list(Kind::MeshZoneAddress).map(|r| r.name().to_owned()).collect();
    assert_eq!(names, ["a", "b"]);
    // The resync made the digests match, so the next mismatch triggers a resync again.
    memory.delete(Kind::MeshZoneAddress, "default", "a");
    let actions = step(&mut receiver, &memory, marker_with(6, "7", &["a", "b"]));
    assert_eq!(asks_again(&actions), ["MeshZoneAddress"]);
    // The digests match again before the requested complete set arrives. The receiver must still accept that set.
    step(
        &mut receiver,
        &memory,
        response("MeshZoneAddress", "8", vec![address("a", "global")], &[]),
    );
    step(&mut receiver, &memory, marker_with(6, "9", &["a", "b"]));
    step(&mut receiver, &memory, control(FULL_SET_TYPE_URL, "MeshZoneAddress"));
    step(
        &mut receiver,
        &memory,
        response("MeshZoneAddress", "10", vec![address("b", "global")], &[]),
    );
    // If the digests still differ after a resync, the mismatch is reported, but no second resync is requested.
    let actions = step(&mut receiver, &memory, marker_with(6, "11", &["a", "b"]));
    assert!(asks_again(&actions).is_empty());
    assert!(actions.contains(&KdsReceiverAction::Report(KdsReceiverReport::Differs {
        kind: Kind::MeshZoneAddress,
        repair: false
    })));
}

#[test]
fn digests_are_ignored_for_kinds_with_rejections_or_pending_deletions() {
    let memory = InMemoryResourceStores::new(ControlPlaneRole::Zone, 1);
    let mut refusing = synced(&memory);
    let bad = resource(
        Kind::MeshZoneAddress,
        "bad",
        &[(ORIGIN, "global")],
        json!({"address": "", "port": 0}),
    );
    step(&mut refusing, &memory, response("MeshZoneAddress", "3", vec![bad], &[]));
    let actions = step(&mut refusing, &memory, marker_with(6, "4", &["a", "b", "bad"]));
    assert!(asks_again(&actions).is_empty());
    // The resource arrives in a valid form: the digests can be compared again.
    step(
        &mut refusing,
        &memory,
        response("MeshZoneAddress", "5", vec![address("bad", "global")], &[]),
    );
    let actions = step(&mut refusing, &memory, marker_with(6, "6", &["a"]));
    assert_eq!(asks_again(&actions), ["MeshZoneAddress"]);
    // The peer has another history id, so the deletions stay pending. The receiver then has more resources than the peer, but must not
    // request a resync because of that.
    let other = GlobalRevision {
        history: HistoryId(1),
        revision: 1,
    };
    let mut holding = receiver(KdsReceiverRole::Zone, true, Some(other));
    step(&mut holding, &memory, response("MeshZoneAddress", "1", vec![], &[]));
    let actions = step(&mut holding, &memory, marker_with(5, "2", &[]));
    assert!(asks_again(&actions).is_empty());
    assert_eq!(holding.deletions()[&Kind::MeshZoneAddress].keys.len(), 3);
}

#[test]
fn resumed_stream_treats_responses_as_deltas() {
    let memory = InMemoryResourceStores::new(ControlPlaneRole::Zone, 1);
    synced(&memory);
    let resumed = crate::revision::format(at(5));
    let mut receiver = receiver(KdsReceiverRole::Zone, true, Some(at(5)));
    step(&mut receiver, &memory, KdsReceiverEvent::Start);
    let actions = step(&mut receiver, &memory, control(RESUMED_TYPE_URL, &resumed));
    assert_eq!(actions, [KdsReceiverAction::Report(KdsReceiverReport::Resumed(at(5)))]);
    step(
        &mut receiver,
        &memory,
        response("MeshZoneAddress", "1", vec![address("c", "global")], &["a.default"]),
    );
    let actions = step(&mut receiver, &memory, marker_with(6, "2", &["b", "c"]));
    assert!(asks_again(&actions).is_empty());
    let names: Vec<_> = memory.view().list(Kind::MeshZoneAddress).map(|r| r.name().to_owned()).collect();
    assert_eq!(names, ["b", "c"], "b is not missing, it did not change");
}

#[test]
fn unexpected_control_messages_close_the_stream() {
    let memory = InMemoryResourceStores::new(ControlPlaneRole::Zone, 1);
    let resumed = crate::revision::format(at(5));
    let cases = [
        (true, Some(at(4)), vec![control(RESUMED_TYPE_URL, &resumed)]),
        (true, None, vec![control(RESUMED_TYPE_URL, &resumed)]),
        (false, Some(at(5)), vec![control(RESUMED_TYPE_URL, &resumed)]),
        (
            true,
            Some(at(5)),
            vec![response("Mesh", "1", vec![], &[]), control(RESUMED_TYPE_URL, &resumed)],
        ),
        (true, Some(at(5)), vec![control(FULL_SET_TYPE_URL, "Mesh")]),
        (true, Some(at(5)), vec![control(FULL_SET_TYPE_URL, "Nonsense")]),
    ];
    for (progress, known, events) in cases {
        let mut receiver = receiver(KdsReceiverRole::Zone, progress, known);
        let last = events.into_iter().flat_map(|e| receiver.handle(e, &memory.catalog())).last();
        assert!(
            matches!(last, Some(KdsReceiverAction::Close(StreamCloseReason::Protocol(_)))),
            "{progress} {known:?}: {last:?}"
        );
    }
}
