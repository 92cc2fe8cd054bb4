use super::*;
use crate::{
    distribution::KdsSnapshotBuilder,
    mapping::KdsPeerClass,
    peer::{KdsPeerFeatures, ReleaseLine},
    testing::InMemoryResourceStores,
};
use serde_json::json;
use ursa_model::labels::WritingControlPlane;
use ursa_state::ControlPlaneRole;

const CLASS: KdsPeerClass = KdsPeerClass::ToZones {
    hash_suffix: true,
    line: ReleaseLine::V3,
};

struct Bench {
    memory: InMemoryResourceStores,
    distributor: KdsSnapshotBuilder,
    sender: KdsSender,
}

impl Bench {
    fn new() -> Self {
        let memory = InMemoryResourceStores::new(ControlPlaneRole::Global, 7);
        memory.put(WritingControlPlane::Global, Kind::Mesh, "", "default", json!({}));
        let config = KdsSenderConfig {
            identifier: "global".into(),
            recipient: SyncRecipient {
                zone: Some("east".into()),
                features: KdsPeerFeatures::OURS_IN_NODE,
            },
            kinds: CLASS.kinds().collect(),
            announce_idle: true,
            chunk_bytes: CHUNK_BYTES,
            stock_bytes: STOCK_BYTES,
        };
        Self {
            memory,
            distributor: KdsSnapshotBuilder::new(CLASS),
            sender: KdsSender::new(config),
        }
    }

    fn mesh(&self, name: &str) {
        self.memory.put(
            WritingControlPlane::Global,
            Kind::Mesh,
            "",
            name,
            json!({"skipCreatingInitialPolicies": [name]}),
        );
    }

    fn content(&mut self) -> Vec<DeltaDiscoveryResponse> {
        let content = self.distributor.update(self.memory.catalog());
        sent(self.sender.handle(KdsSenderEvent::Content(content)))
    }

    fn ask(&mut self, type_url: &str) -> Vec<DeltaDiscoveryResponse> {
        let request = DeltaDiscoveryRequest {
            type_url: type_url.into(),
            resource_names_subscribe: vec!["*".into()],
            ..Default::default()
        };
        sent(self.sender.handle(KdsSenderEvent::Request(request)))
    }

    fn answer(&mut self, response: &DeltaDiscoveryResponse, error: Option<&str>) -> Vec<KdsSenderAction> {
        self.sender.handle(KdsSenderEvent::Request(DeltaDiscoveryRequest {
            type_url: response.type_url.clone(),
            response_nonce: response.nonce.clone(),
            error_detail: error.map(|e| ursa_proto::discovery::ErrorDetail {
                code: 0,
                message: e.into(),
            }),
            ..Default::default()
        }))
    }
}

fn sent(actions: Vec<KdsSenderAction>) -> Vec<DeltaDiscoveryResponse> {
    actions
        .into_iter()
        .filter_map(|a| if let KdsSenderAction::Send(m) = a { Some(m) } else { None })
        .collect()
}

fn names(response: &DeltaDiscoveryResponse) -> Vec<&str> {
    response.resources.iter().map(|r| r.name.as_str()).collect()
}

#[test]
fn no_response_is_sent_before_content_is_available() {
    let mut bench = Bench::new();
    assert!(bench.ask("Mesh").is_empty() && bench.ask("MeshTimeout").is_empty());
    let first = bench.content();
    assert_eq!(first.len(), 2, "one first response per type, empty ones too");
    assert_eq!(names(&first[0]), ["default."]);
    assert!(first[1].resources.is_empty());
    assert!(
        first
            .iter()
            .all(|r| !r.nonce.is_empty() && r.control_plane.as_ref().unwrap().identifier == "global")
    );
    assert_eq!(
        first[0].system_version_info,
        crate::revision::format(bench.memory.view().at_global())
    );
    assert_eq!(first[0].resources[0].resource.as_ref().unwrap().type_url, wire::RESOURCE_TYPE_URL);
}

#[test]
fn unknown_types_get_no_response() {
    let mut bench = Bench::new();
    bench.content();
    let unknown = DeltaDiscoveryRequest {
        type_url: "TrafficRoute".into(),
        ..Default::default()
    };
    assert_eq!(
        bench.sender.handle(KdsSenderEvent::Request(unknown.clone())),
        [KdsSenderAction::Report(KdsSenderReport::Unknown {
            type_url: "TrafficRoute".into()
        })]
    );
    assert!(bench.sender.handle(KdsSenderEvent::Request(unknown)).is_empty());
    assert!(bench.ask("Dataplane").is_empty(), "a kind of the other direction");
    assert!(bench.ask("Zone").is_empty());
}

#[test]
fn kuma_peer_has_one_response_in_flight_per_type() {
    let mut bench = Bench::new();
    bench.content();
    let first = bench.ask("Mesh").remove(0);
    for name in ["a", "b", "c"] {
        bench.mesh(name);
        assert!(bench.content().is_empty(), "it waits for the answer");
    }
    bench.memory.delete(Kind::Mesh, "", "b");
    bench.memory.delete(Kind::Mesh, "", "default");
    assert!(bench.content().is_empty());
    let next = sent(bench.answer(&first, None));
    assert_eq!(next.len(), 1);
    assert_eq!(names(&next[0]), ["a.", "c."], "b came and went meanwhile");
    assert_eq!(next[0].removed_resources, ["default."]);
    assert!(sent(bench.answer(&first, None)).is_empty(), "a stale nonce answers nothing");
    assert_eq!(bench.sender.unanswered(Kind::Mesh), 1);
    assert!(sent(bench.answer(&next[0], None)).is_empty());
}

#[test]
fn peer_with_progress_gets_rounds_that_end_in_a_marker() {
    let mut bench = Bench::new();
    bench.content();
    bench.ask("Mesh");
    bench.ask("MeshTimeout");
    let marker = bench.ask(PROGRESS_TYPE_URL);
    assert_eq!(marker.len(), 1, "{marker:?}");
    assert_eq!(marker[0].type_url, PROGRESS_TYPE_URL);
    bench.mesh("a");
    let round = bench.content();
    assert_eq!(
        round.iter().map(|r| r.type_url.as_str()).collect::<Vec<_>>(),
        ["Mesh", PROGRESS_TYPE_URL],
        "without waiting for an ACK"
    );
    let at = bench.memory.view().at_global();
    assert_eq!(round[1].system_version_info, crate::revision::format(at));
    // The sender sends a progress marker for a new revision, even if the peer may see none of that revision's changes.
    bench
        .memory
        .put(WritingControlPlane::Global, Kind::Config, "", "cp-catalog", json!({"config": "x"}));
    let idle = bench.content();
    assert_eq!(idle.iter().map(|r| r.type_url.as_str()).collect::<Vec<_>>(), [PROGRESS_TYPE_URL]);
    assert!(bench.content().is_empty(), "once per revision");
    let stored = bench.answer(&round[1], None);
    assert!(stored.contains(&KdsSenderAction::Report(KdsSenderReport::StoredUpTo(at))));
}

#[test]
fn unanswered_rounds_are_bounded() {
    let mut bench = Bench::new();
    bench.content();
    bench.ask("Mesh");
    let mut markers = bench.ask(PROGRESS_TYPE_URL);
    let mut n = 0;
    while markers.len() < MAX_ROUNDS {
        n += 1;
        bench.mesh(&format!("m{n}"));
        markers.extend(bench.content().pop());
    }
    for name in ["x", "y"] {
        bench.mesh(name);
        assert!(bench.content().is_empty());
    }
    let round = sent(bench.answer(&markers[0], None));
    assert_eq!(round.len(), 2);
    assert_eq!(names(&round[0]), ["x.", "y."]);
}

#[test]
fn nack_that_names_its_resource_blames_it_alone() {
    let mut bench = Bench::new();
    bench.mesh("bad");
    bench.mesh("bad-too");
    bench.content();
    let first = bench.ask("Mesh").remove(0);
    let actions = bench.answer(&first, Some("user error: bad.: not to my taste"));
    assert_eq!(
        actions,
        [KdsSenderAction::Report(KdsSenderReport::Nacked {
            kind: Kind::Mesh,
            names: vec!["bad.".into()],
            text: "user error: bad.: not to my taste".into()
        })]
    );
    assert!(bench.sender.wants_retry());
    let again = sent(bench.sender.handle(KdsSenderEvent::Retry));
    assert_eq!(again.len(), 1);
    assert_eq!(names(&again[0]), ["bad."]);
    bench.answer(&again[0], None);
    assert!(!bench.sender.wants_retry() && bench.sender.refused().next().is_none());
}

#[test]
fn nack_without_names_is_bisected_to_the_bad_resource() {
    let mut bench = Bench::new();
    for name in ["a", "b", "c", "d", "e", "f"] {
        bench.mesh(name);
    }
    bench.content();
    let mut waiting = bench.ask("Mesh");
    let mut blamed = Vec::new();
    let mut rounds = 0;
    while let Some(response) = waiting.pop() {
        rounds += 1;
        assert!(rounds < 20, "it must end");
        let bad = names(&response).contains(&"d.");
        let actions = bench.answer(&response, bad.then_some("something is wrong"));
        for action in &actions {
            if let KdsSenderAction::Report(KdsSenderReport::Nacked { names, .. }) = action {
                blamed.extend(names.clone());
            }
        }
        waiting.extend(sent(actions));
    }
    assert_eq!(blamed, ["d."]);
    assert_eq!(
        bench.sender.refused().map(|(_, name, _)| name.to_owned()).collect::<Vec<_>>(),
        ["d."]
    );
    // A new version of the rejected resource is sent as usual, and clears the rejection.
    bench.memory.put(WritingControlPlane::Global, Kind::Mesh, "", "d", json!({}));
    let fixed = bench.content();
    assert_eq!(names(&fixed[0]), ["d."]);
    assert!(bench.sender.refused().next().is_none());
}

#[test]
fn nack_text_matches_only_whole_resource_names() {
    assert!(mentions("user error: a.default: no", "a.default"));
    assert!(mentions("\"a.default\"", "a.default"));
    assert!(!mentions("user error: aa.default: no", "a.default"));
    assert!(!mentions("user error: a.default-2: no", "a.default"));
    assert!(mentions("ba. and a.", "a."));
}

/// A stock Kuma zone, which announces none of Ursa's extensions.
fn stock(bench: &mut Bench, stock_bytes: usize) {
    let config = KdsSenderConfig {
        recipient: SyncRecipient {
            zone: Some("east".into()),
            features: KdsPeerFeatures::HASH_SUFFIX,
        },
        stock_bytes,
        ..bench.sender.config.clone()
    };
    bench.sender = KdsSender::new(config);
}

#[test]
fn oversized_initial_sync_for_a_kuma_peer_is_reported_and_withheld() {
    let mut bench = Bench::new();
    stock(&mut bench, 1000);
    for n in 0..20 {
        bench.mesh(&format!("mesh-{n}"));
    }
    assert_eq!(bench.ask("MeshTimeout").len() + bench.ask("Mesh").len(), 0);
    let content = bench.distributor.update(bench.memory.catalog());
    let actions = bench.sender.handle(KdsSenderEvent::Content(content));
    let too_large: Vec<_> = actions
        .iter()
        .filter(|a| matches!(a, KdsSenderAction::Report(KdsSenderReport::TooLarge { kind: Kind::Mesh, bytes }) if *bytes > 1000))
        .collect();
    assert_eq!(too_large.len(), 1);
    assert_eq!(
        sent(actions).iter().map(|m| m.type_url.as_str()).collect::<Vec<_>>(),
        ["MeshTimeout"]
    );
    // While the set is too large, nothing of its type is sent, and the problem is reported only once.
    bench.memory.delete(Kind::Mesh, "", "mesh-0");
    let content = bench.distributor.update(bench.memory.catalog());
    assert!(
        bench
            .sender
            .handle(KdsSenderEvent::Content(content))
            .iter()
            .all(|a| matches!(a, KdsSenderAction::Report(KdsSenderReport::SentUpTo(_))))
    );
    for n in 1..20 {
        bench.memory.delete(Kind::Mesh, "", &format!("mesh-{n}"));
    }
    let first = bench.content();
    assert_eq!(names(&first[0]), ["default."], "small enough: the complete set");
}

#[test]
fn changes_reach_a_kuma_peer_one_chunk_at_a_time() {
    let mut bench = Bench::new();
    stock(&mut bench, 1000);
    bench.ask("Mesh");
    let first = bench.content();
    assert!(
        bench
            .answer(&first[0], None)
            .iter()
            .all(|a| matches!(a, KdsSenderAction::Report(_)))
    );
    for n in 0..20 {
        bench.mesh(&format!("mesh-{n:02}"));
    }
    let mut got = Vec::new();
    let mut piece = bench.content();
    while let Some(response) = piece.pop() {
        assert!(piece.is_empty(), "one in flight");
        assert!(response.resources.len() < 8);
        got.extend(names(&response).into_iter().map(str::to_owned));
        piece = sent(bench.answer(&response, None));
    }
    assert_eq!(got.len(), 20);
    assert!(got.is_sorted());
}

#[test]
fn large_initial_sync_is_chunked_and_closed_by_one_marker() {
    let mut bench = Bench::new();
    bench.sender.config.chunk_bytes = 1000;
    for n in 0..20 {
        bench.mesh(&format!("mesh-{n:02}"));
    }
    bench.content();
    let before = bench.ask("Mesh");
    assert_eq!(before.len(), 1, "the peer has not asked for markers yet");
    let rest = bench.ask(PROGRESS_TYPE_URL);
    assert!(rest.len() > 3);
    assert_eq!(rest.last().unwrap().type_url, PROGRESS_TYPE_URL);
    let of_meshes = before.iter().chain(&rest).filter(|r| r.type_url == "Mesh");
    let all: Vec<&str> = of_meshes.flat_map(names).collect();
    assert_eq!(all.len(), 21);
    assert_eq!(rest.iter().filter(|r| r.type_url == PROGRESS_TYPE_URL).count(), 1);
}

/// A zone sends the global no progress marker for a revision that has no changes for the global. The sender must still report that revision
/// as stored, because callers may wait for that report.
#[test]
fn revision_without_changes_for_the_peer_is_reported_as_stored() {
    let mut bench = Bench::new();
    bench.sender.config.announce_idle = false;
    bench.content();
    bench.ask("Mesh");
    let first = bench.ask(PROGRESS_TYPE_URL).pop().unwrap();
    let filtered = |bench: &Bench, value: &str| {
        bench.memory.put(
            WritingControlPlane::Global,
            Kind::Config,
            "",
            "cp-catalog",
            json!({"config": value}),
        );
        bench.memory.view().at_global()
    };
    let content = |bench: &mut Bench| {
        let content = bench.distributor.update(bench.memory.catalog());
        bench.sender.handle(KdsSenderEvent::Content(content))
    };
    let stored = |actions: &[KdsSenderAction], at| actions.contains(&KdsSenderAction::Report(KdsSenderReport::StoredUpTo(at)));
    let idle = filtered(&bench, "1");
    let actions = content(&mut bench);
    assert!(
        sent(actions.clone()).is_empty() && !stored(&actions, idle),
        "the first marker is unanswered"
    );
    let actions = bench.answer(&first, None);
    assert!(stored(&actions, idle), "nothing lies between: {actions:?}");
    let idle = filtered(&bench, "2");
    let actions = content(&mut bench);
    assert!(stored(&actions, idle), "{actions:?}");
    assert!(content(&mut bench).is_empty(), "once");

    bench.mesh("a");
    let marker = bench.content().pop().unwrap();
    let idle = filtered(&bench, "3");
    content(&mut bench);
    let refused = bench.answer(&marker, Some("not stored"));
    assert!(!stored(&refused, idle), "{refused:?}");
    let idle = filtered(&bench, "4");
    let actions = content(&mut bench);
    assert!(!stored(&actions, idle), "the peer may lack the mesh: {actions:?}");
}

/// A stream resumes even if the receiver rejects a resource. Here, the resource is invalid, but an older version of Ursa with looser
/// validation has stored it.
#[test]
fn stream_resumes_although_the_peer_rejects_a_resource() {
    use crate::digest::KdsReceiveDecision;
    let mut bench = Bench::new();
    bench.mesh("good");
    let labels = ursa_model::labels::computed(
        WritingControlPlane::Global,
        Kind::MeshTimeout,
        "default",
        "old",
        Default::default(),
        None,
    );
    let old = crate::testing::key(Kind::MeshTimeout, "default", "old");
    bench.memory.put_with(old, labels, json!({"to": "nonsense"}));
    let shown = bench.distributor.update(bench.memory.catalog());
    let kinds = [Kind::Mesh, Kind::MeshTimeout];
    let recipient = bench.sender.recipient().clone();
    assert_eq!(shown.sum(Kind::MeshTimeout, &recipient), None);
    let (mut taken, mut as_it_stands) = (0_u128, 0_u128);
    for (_, entry) in kinds.iter().flat_map(|kind| shown.of_kind(*kind)) {
        match entry.hash {
            KdsReceiveDecision::Taken(hash) => taken = taken.wrapping_add(hash),
            KdsReceiveDecision::Refused(hash) => as_it_stands = hash,
        }
    }
    assert!(taken != 0 && as_it_stands != 0);
    assert!(shown.held_by(&kinds, &recipient, as_it_stands).is_none(), "it lacks something else");
    assert!(shown.held_by(&kinds, &recipient, 0).is_none());
    // Test two cases: the receiver does not have the rejected resource, or it has a copy that an older version of Ursa stored.
    for sum in [taken, taken.wrapping_add(as_it_stands)] {
        let held = shown.held_by(&kinds, &recipient, sum).unwrap();
        let mut sender = KdsSender::new(bench.sender.config.clone());
        sender.resume(held);
        sender.handle(KdsSenderEvent::Content(shown.clone()));
        let mut messages = Vec::new();
        for type_url in ["Mesh", "MeshTimeout", PROGRESS_TYPE_URL] {
            let request = DeltaDiscoveryRequest {
                type_url: type_url.into(),
                resource_names_subscribe: vec!["*".into()],
                ..Default::default()
            };
            messages.extend(sent(sender.handle(KdsSenderEvent::Request(request))));
        }
        assert_eq!(messages.first().map(|m| m.type_url.as_str()), Some(crate::RESUMED_TYPE_URL));
        let again: Vec<&str> = messages
            .iter()
            .filter(|m| m.type_url != PROGRESS_TYPE_URL)
            .flat_map(names)
            .collect();
        assert_eq!(again.len(), 1, "only what may be missing: {again:?}");
        assert!(messages.iter().any(|m| m.type_url == "MeshTimeout" && !m.resources.is_empty()));
    }
}

#[test]
fn paced_sender_hands_out_one_part_at_a_time_and_the_marker_last() {
    let mut bench = Bench::new();
    bench.sender.config.chunk_bytes = 1;
    bench.sender.pace();
    ["a", "b"].into_iter().for_each(|name| bench.mesh(name));
    assert!(bench.ask("Mesh").is_empty() && bench.ask(PROGRESS_TYPE_URL).is_empty());
    let first = bench.content();
    assert_eq!(first.iter().map(names).collect::<Vec<_>>(), [["a."]]);
    assert!(sent(bench.answer(&first[0], None)).is_empty() && bench.ask("MeshTimeout").is_empty());
    let second = sent(bench.sender.handle(KdsSenderEvent::Room));
    assert_eq!(second.iter().map(names).collect::<Vec<_>>(), [["b."]]);
    let rest = sent(bench.sender.handle(KdsSenderEvent::Room));
    let types: Vec<&str> = rest.iter().map(|response| response.type_url.as_str()).collect();
    assert_eq!(types, ["Mesh", "MeshTimeout", PROGRESS_TYPE_URL]);
    assert!(!bench.sender.wants_room());
}

#[test]
fn marker_has_changed_digests_and_all_after_a_heartbeat() {
    let mut bench = Bench::new();
    for type_url in [PROGRESS_TYPE_URL, "Mesh", "MeshTimeout"] {
        bench.ask(type_url);
    }
    let marker = |bench: &mut Bench| bench.content().pop().unwrap();
    assert_eq!(names(&marker(&mut bench)), ["Mesh", "MeshTimeout"]);
    bench.mesh("second");
    assert_eq!(names(&marker(&mut bench)), ["Mesh"]);
    assert!(bench.sender.handle(KdsSenderEvent::Heartbeat).is_empty(), "answers are outstanding");
    bench.mesh("third");
    let last = marker(&mut bench);
    assert_eq!(names(&last), ["Mesh", "MeshTimeout"]);
    assert!(sent(bench.answer(&last, None)).is_empty());
    let of_heartbeat = sent(bench.sender.handle(KdsSenderEvent::Heartbeat)).remove(0);
    assert_eq!(names(&of_heartbeat), ["Mesh", "MeshTimeout"]);
    assert_eq!(bench.answer(&of_heartbeat, None), [], "the peer has stored nothing new");
}
