//! Property tests of both ends of a stream. Random scripts drive a sender and a receiver with changes, rollouts, answers, refusals, slow and failing
//! stores, and reconnects; the link between them keeps the order of messages, but may break.
//!
//! For every script, both ends must finish with the same content, and every acknowledgement must be true. The checks at each step are in
//! `link::SyncLink`. The state machines, the mapping and the `StoreState` are the real ones.

mod link;
mod rollout;
mod script;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::testing::{InMemoryResourceStores, each, key, labels_of};
use proptest::prelude::*;
use serde_json::{Value, json};
use ursa_model::{
    Kind, Labels, ResourceKey, Timestamp,
    kind::ALL,
    labels::{DISPLAY_NAME, ORIGIN, WritingControlPlane, ZONE},
    wire,
};
use ursa_proto::discovery::{DeltaDiscoveryRequest, DeltaDiscoveryResponse};
use ursa_state::{ControlPlaneRole, GlobalRevision, HistoryId, WriteOpResult, observed::ObservedStateChange};
use ursa_sync::{
    digest::{StoredResourceDigests, is_covered},
    distribution::{KdsSnapshot, KdsSnapshotBuilder},
    mapping::{KdsPeerClass, SyncRecipient},
    peer::{KdsPeerFeatures, LocalNodeInfo, ReleaseLine},
    receiver::{self, KdsReceivedBatch, KdsReceiver},
    scope::KdsReceiverRole,
    sender::{self, KdsSender, MAX_ROUNDS, STOCK_BYTES},
};

use link::*;
use script::*;

fn play(way: SyncDirection, progress: bool, script: &[ScriptStep]) {
    let mut link = SyncLink::new(way, progress);
    let mut locals = BTreeSet::new();
    for step in script {
        if let ScriptStep::Local(n) = step {
            locals.insert(format!("local-{n}"));
        }
        link.step(step);
    }
    link.settle();
    // A refused resource is sent again, and refused again, without affecting the others.
    link.step(&ScriptStep::Retry);
    link.settle();
    link.step(&ScriptStep::Grace);
    link.settle();
    if progress {
        // The test has corrupted resources in the receiver's store. The next heartbeat finds and repairs each of them, and so does a new
        // stream.
        link.step(&ScriptStep::Heartbeat);
        link.settle();
        if link.corrupted {
            // Reconnect to force a repair. A stream repairs each kind only once, and never while the receiver rejects a resource of that
            // kind.
            link.step(&ScriptStep::Break { stored: true });
            link.settle();
        }
    }
    let want = link.expected(link.fed.as_ref().unwrap());
    let mut have = link.held_by_target();
    // Resources that are missing from a stock peer's first set may remain. Their deletion waits for the operator if there are many, or if
    // they are of a root kind such as Mesh.
    assert!(
        link.receiver
            .deletions()
            .values()
            .all(|h| h.keys.is_empty() || h.wait == receiver::DeletionHoldReason::Operator)
    );
    let deletions: BTreeSet<ResourceKey> = link.receiver.deletions().values().flat_map(|h| h.keys.iter().cloned()).collect();
    assert!(!progress || deletions.is_empty(), "a peer that is known is believed: {deletions:?}");
    have.retain(|key, _| want.good.contains_key(key) || !(want.bad.contains(key) || deletions.contains(key)));
    assert_eq!(have, want.good, "both ends agree");
    if way == SyncDirection::Down && deletions.is_empty() {
        link.rollouts.check_end(&link.target, progress);
    }
    assert_eq!(
        want.bad.is_empty(),
        link.sender.refused().next().is_none(),
        "what is refused now is known to the sender"
    );
    for local in locals {
        assert!(
            link.target.get(Kind::MeshTrafficPermission, "default", &local).is_some(),
            "{local} is the receiver's own"
        );
    }
    if progress && way == SyncDirection::Down {
        assert_eq!(
            link.target.view().global(),
            Some(link.source.view().at_global()),
            "the newest revision is reached"
        );
    }
}

#[test]
fn reconnected_stream_resumes_from_the_last_revision() {
    let mut link = SyncLink::new(SyncDirection::Down, true);
    for n in [0, 1, 5, 7, 8] {
        link.step(&ScriptStep::Put(n, 0));
    }
    link.settle();
    // While disconnected, one resource changes, one is deleted, and one becomes hidden.
    link.step(&ScriptStep::Put(5, 1));
    link.step(&ScriptStep::Delete(1));
    link.step(&ScriptStep::Switch(false));
    link.step(&ScriptStep::Break { stored: true });
    assert!(link.resumed);
    link.feed();
    while !link.to_sender.is_empty() {
        link.deliver_up();
    }
    let mut sent: Vec<_> = link
        .to_receiver
        .iter()
        .filter(|m| m.type_url.parse::<Kind>().is_ok())
        .map(|m| (m.type_url.as_str(), m.resources.len(), m.removed_resources.len()))
        .collect();
    sent.sort_unstable();
    assert_eq!(
        sent,
        [("Mesh", 0, 1), ("MeshTrafficPermission", 1, 0), ("MeshZoneAddress", 0, 2)],
        "only what changed"
    );
    link.settle();
    let want = link.expected(link.fed.as_ref().unwrap());
    assert_eq!(link.held_by_target(), want.good);
    // A zone whose content differs from what it was sent cannot resume, and gets complete sets.
    link.step(&ScriptStep::Corrupt(0, true));
    link.step(&ScriptStep::Break { stored: true });
    assert!(!link.resumed);
    link.settle();
    assert_eq!(link.held_by_target(), want.good);
}

#[test]
fn heartbeat_finds_and_repairs_what_differs() {
    for way in [SyncDirection::Down, SyncDirection::Up] {
        for gone in [true, false] {
            let mut link = SyncLink::new(way, true);
            for n in [5, 7, 8] {
                link.step(&ScriptStep::Put(n, 0));
            }
            link.settle();
            let want = link.held_by_target();
            link.step(&ScriptStep::Corrupt(0, gone));
            assert_ne!(link.held_by_target(), want);
            link.settle();
            assert_ne!(link.held_by_target(), want, "nobody has looked yet");
            link.step(&ScriptStep::Heartbeat);
            link.settle();
            assert_eq!(link.held_by_target(), want, "{way:?} {gone}");
        }
    }
}

fn script() -> impl Strategy<Value = Vec<ScriptStep>> {
    proptest::collection::vec(step(), 1..60)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 600, ..ProptestConfig::default() })]

    #[test]
    fn ursa_zone_converges(script in script()) {
        play(SyncDirection::Down, true, &script);
    }

    #[test]
    fn kuma_zone_converges(script in script()) {
        play(SyncDirection::Down, false, &script);
    }

    #[test]
    fn ursa_global_converges(script in script()) {
        play(SyncDirection::Up, true, &script);
    }

    #[test]
    fn kuma_global_converges(script in script()) {
        play(SyncDirection::Up, false, &script);
    }
}
