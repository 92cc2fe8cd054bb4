use super::*;
use crate::testing::{InMemoryResourceStores, each, key, labels_of};
use serde_json::{Value, json};
use ursa_model::labels::{DISPLAY_NAME, ORIGIN, WritingControlPlane, ZONE};
use ursa_model::wire;
use ursa_proto::discovery::Resource;
use ursa_state::{ControlPlaneRole, GlobalRevision, HistoryId, WriteOp};

mod deletions;
mod digest;
mod garbage;
mod joined;
mod validation;

fn at(revision: u64) -> GlobalRevision {
    GlobalRevision {
        history: HistoryId(9),
        revision,
    }
}

fn receiver(site: KdsReceiverRole, progress: bool, known: Option<GlobalRevision>) -> KdsReceiver {
    let kinds = vec![
        Kind::Mesh,
        Kind::Config,
        Kind::MeshService,
        Kind::MeshZoneAddress,
        Kind::MeshTimeout,
        Kind::MeshTrust,
        Kind::Secret,
        Kind::Dataplane,
    ];
    let identity = LocalNodeInfo {
        zone: "east".into(),
        ..LocalNodeInfo::default()
    };
    KdsReceiver::new(KdsReceiverConfig {
        site,
        identity,
        kinds,
        progress,
        known,
    })
}

fn global_site() -> KdsReceiverRole {
    KdsReceiverRole::Global {
        zone: "east".parse().unwrap(),
        prefix_names: false,
    }
}

fn resource(kind: Kind, name: &str, labels: &[(&str, &str)], spec: Value) -> Resource {
    let mesh = if matches!(kind, Kind::Mesh | Kind::Config) { "" } else { "default" };
    let bytes = wire::encode(kind, mesh, name, &labels_of(labels), &spec, None).unwrap();
    Resource {
        name: wire::kds_name(mesh, name),
        resource: Some(ursa_proto::Any {
            type_url: wire::RESOURCE_TYPE_URL.into(),
            value: bytes.to_vec().into(),
        }),
        ..Resource::default()
    }
}

fn address(name: &str, origin: &str) -> Resource {
    resource(
        Kind::MeshZoneAddress,
        name,
        &[(ORIGIN, origin)],
        json!({"address": "127.0.0.1", "port": 10001}),
    )
}

fn response(kind: &str, nonce: &str, resources: Vec<Resource>, removed: &[&str]) -> KdsReceiverEvent {
    KdsReceiverEvent::Response(DeltaDiscoveryResponse {
        type_url: kind.into(),
        nonce: nonce.into(),
        resources,
        removed_resources: removed.iter().map(|r| (*r).to_owned()).collect(),
        ..Default::default()
    })
}

fn marker(revision: u64, nonce: &str) -> KdsReceiverEvent {
    KdsReceiverEvent::Response(DeltaDiscoveryResponse {
        type_url: PROGRESS_TYPE_URL.into(),
        nonce: nonce.into(),
        system_version_info: crate::revision::format(at(revision)),
        ..Default::default()
    })
}

fn stored() -> KdsReceiverEvent {
    KdsReceiverEvent::Stored { refused: vec![] }
}

fn batch(actions: &[KdsReceiverAction]) -> Option<KdsReceivedBatch> {
    actions.iter().find_map(|a| {
        if let KdsReceiverAction::Apply(b) = a {
            Some((**b).clone())
        } else {
            None
        }
    })
}

fn answers(actions: &[KdsReceiverAction]) -> Vec<(String, String, Option<String>)> {
    let answer = |a: &KdsReceiverAction| match a {
        KdsReceiverAction::Send(m) => Some((
            m.type_url.clone(),
            m.response_nonce.clone(),
            m.error_detail.as_ref().map(|e| e.message.clone()),
        )),
        _ => None,
    };
    actions.iter().filter_map(answer).collect()
}

fn put_keys(batch: &KdsReceivedBatch) -> Vec<&str> {
    batch
        .ops
        .iter()
        .filter(|op| matches!(op, WriteOp::Put(_)))
        .map(|op| op.key().name())
        .collect()
}

fn delete_keys(batch: &KdsReceivedBatch) -> Vec<&str> {
    batch
        .ops
        .iter()
        .filter(|op| matches!(op, WriteOp::Delete { .. }))
        .map(|op| op.key().name())
        .collect()
}

/// Writes a batch to the test store, as the I/O loop in `driver` does.
fn store(memory: &InMemoryResourceStores, batch: &KdsReceivedBatch) {
    if !batch.ops.is_empty() || batch.global.is_some() {
        memory.change(each(batch.ops.clone(), batch.global));
    }
    memory.observed.apply(ursa_model::Timestamp(1), batch.observations.clone());
}

#[test]
fn subscriptions_carry_the_node_and_progress_is_subscribed_last() {
    let memory = InMemoryResourceStores::new(ControlPlaneRole::Zone, 1);
    let mut receiver = receiver(KdsReceiverRole::Zone, true, None);
    let actions = receiver.handle(KdsReceiverEvent::Start, &memory.catalog());
    let sent: Vec<_> = actions
        .iter()
        .filter_map(|a| if let KdsReceiverAction::Send(m) = a { Some(m) } else { None })
        .collect();
    assert_eq!(sent.len(), 9);
    assert!(
        sent.iter()
            .all(|m| m.node.as_ref().is_some_and(|n| n.id == "east" && n.metadata.is_some()))
    );
    assert!(
        sent.iter()
            .all(|m| m.resource_names_subscribe == ["*"] && m.response_nonce.is_empty())
    );
    assert_eq!(sent.last().unwrap().type_url, PROGRESS_TYPE_URL);
}

#[test]
fn kuma_peer_response_is_acked_once_stored() {
    let memory = InMemoryResourceStores::new(ControlPlaneRole::Zone, 1);
    let mut receiver = receiver(KdsReceiverRole::Zone, false, None);
    let actions = receiver.handle(
        response("MeshZoneAddress", "1", vec![address("a", "global"), address("own", "zone")], &[]),
        &memory.catalog(),
    );
    let first = batch(&actions).unwrap();
    assert_eq!(
        put_keys(&first),
        ["a"],
        "what is labelled as made in a zone is not the global's to send"
    );
    assert!(answers(&actions).is_empty());
    // Two more responses arrive while the first batch is being stored. They form one batch.
    assert!(
        batch(&receiver.handle(
            response("MeshZoneAddress", "2", vec![address("b", "global")], &[]),
            &memory.catalog()
        ))
        .is_none()
    );
    assert!(
        batch(&receiver.handle(
            response("MeshZoneAddress", "3", vec![address("c", "global")], &["b.default"]),
            &memory.catalog()
        ))
        .is_none()
    );
    store(&memory, &first);
    let actions = receiver.handle(stored(), &memory.catalog());
    assert_eq!(answers(&actions), [("MeshZoneAddress".into(), "1".into(), None)]);
    let second = batch(&actions).unwrap();
    assert_eq!(put_keys(&second), ["c"]);
    store(&memory, &second);
    let acks = answers(&receiver.handle(stored(), &memory.catalog()));
    assert_eq!(acks.iter().map(|a| a.1.as_str()).collect::<Vec<_>>(), ["2", "3"]);
}

#[test]
fn batch_is_released_only_at_its_progress_marker() {
    let memory = InMemoryResourceStores::new(ControlPlaneRole::Zone, 1);
    let mut receiver = receiver(KdsReceiverRole::Zone, true, None);
    assert!(
        batch(&receiver.handle(
            response("Mesh", "1", vec![resource(Kind::Mesh, "default", &[], json!({}))], &[]),
            &memory.catalog()
        ))
        .is_none()
    );
    assert!(
        batch(&receiver.handle(
            response("MeshZoneAddress", "2", vec![address("a", "global")], &[]),
            &memory.catalog()
        ))
        .is_none()
    );
    let released = batch(&receiver.handle(marker(5, "3"), &memory.catalog())).unwrap();
    assert_eq!((put_keys(&released), released.global), (vec!["default", "a"], Some(at(5))));
    store(&memory, &released);
    let acks = answers(&receiver.handle(stored(), &memory.catalog()));
    assert_eq!(
        acks.iter().map(|a| (a.0.as_str(), a.1.as_str())).collect::<Vec<_>>(),
        [("Mesh", "1"), ("MeshZoneAddress", "2"), (PROGRESS_TYPE_URL, "3")]
    );
    assert_eq!(memory.view().global(), Some(at(5)));
    // A marker without any changes before it, as when the sender has filtered out all changes. Only the recorded revision advances.
    let idle = batch(&receiver.handle(marker(6, "4"), &memory.catalog())).unwrap();
    assert_eq!((idle.ops.len(), idle.global), (0, Some(at(6))));
    store(&memory, &idle);
    receiver.handle(stored(), &memory.catalog());
    assert_eq!(
        answers(&receiver.handle(marker(6, "5"), &memory.catalog())).len(),
        1,
        "old news is answered at once"
    );
}

#[test]
fn invalid_resource_is_skipped_and_named_and_its_stored_copy_stays() {
    let memory = InMemoryResourceStores::new(ControlPlaneRole::Zone, 1);
    memory.put_with(
        key(Kind::MeshZoneAddress, "default", "bad"),
        labels_of(&[(ORIGIN, "global")]),
        json!({"address": "127.0.0.1", "port": 1}),
    );
    let mut receiver = receiver(KdsReceiverRole::Zone, false, None);
    let bad = resource(
        Kind::MeshZoneAddress,
        "bad",
        &[(ORIGIN, "global")],
        json!({"address": "", "port": 0}),
    );
    let actions = receiver.handle(
        response("MeshZoneAddress", "1", vec![bad, address("good", "global")], &[]),
        &memory.catalog(),
    );
    let released = batch(&actions).unwrap();
    assert_eq!((put_keys(&released), delete_keys(&released).len()), (vec!["good"], 0));
    assert!(released.deletions[&Kind::MeshZoneAddress].keys.is_empty());
    store(&memory, &released);
    let acks = answers(&receiver.handle(stored(), &memory.catalog()));
    let text = acks[0].2.clone().unwrap();
    assert!(text.starts_with("user error: bad.default: ") && !text.contains("good"), "{text}");
}

#[test]
fn resource_rejected_by_the_store_is_nacked() {
    let memory = InMemoryResourceStores::new(ControlPlaneRole::Zone, 1);
    let mut receiver = receiver(KdsReceiverRole::Zone, true, None);
    receiver.handle(
        response("MeshZoneAddress", "1", vec![address("a", "global")], &[]),
        &memory.catalog(),
    );
    receiver.handle(
        response("MeshZoneAddress", "2", vec![address("b", "global")], &[]),
        &memory.catalog(),
    );
    receiver.handle(marker(1, "3"), &memory.catalog());
    let refused = vec![(key(Kind::MeshZoneAddress, "default", "b"), "no".to_owned())];
    let acks = answers(&receiver.handle(KdsReceiverEvent::Stored { refused }, &memory.catalog()));
    assert_eq!(acks[0].2, None);
    assert_eq!(acks[1].2.as_deref(), Some("user error: b.default: no"));
}

#[test]
fn zone_can_change_only_its_own_resources_at_the_global() {
    let memory = InMemoryResourceStores::new(ControlPlaneRole::Global, 1);
    memory.put(WritingControlPlane::Global, Kind::Zone, "", "east", json!({}));
    memory.put(
        WritingControlPlane::Global,
        Kind::MeshZoneAddress,
        "default",
        "global-policy",
        json!({"address": "127.0.0.1", "port": 1}),
    );
    let by_west = labels_of(&[(ORIGIN, "zone"), (ZONE, "west")]);
    memory.put_with(key(Kind::MeshZoneAddress, "default", "west-policy"), by_west, json!({}));
    // A resource that was created at the global does not belong to zone east, even though it has east's zone label.
    let marked = labels_of(&[(ORIGIN, "global"), (ZONE, "east")]);
    memory.put_with(key(Kind::MeshZoneAddress, "default", "marked"), marked, json!({}));
    let mut receiver = receiver(global_site(), false, None);
    let claims: Vec<Resource> = ["global-policy", "west-policy", "new"]
        .iter()
        .map(|n| {
            resource(
                Kind::MeshZoneAddress,
                n,
                &[(ZONE, "west"), (ORIGIN, "global")],
                json!({"address": "127.0.0.1", "port": 1}),
            )
        })
        .collect();
    let actions = receiver.handle(
        response(
            "MeshZoneAddress",
            "1",
            claims,
            &["global-policy.default", "west-policy.default", "marked.default"],
        ),
        &memory.catalog(),
    );
    let released = batch(&actions).unwrap();
    assert_eq!((put_keys(&released), delete_keys(&released).len()), (vec!["new"], 0));
    let WriteOp::Put(put) = &released.ops[0] else { panic!() };
    assert_eq!((put.labels[ZONE].as_str(), put.labels[ORIGIN].as_str()), ("east", "zone"));
    assert_eq!(put.owner, Some(key(Kind::Zone, "", "east")));
    assert!(actions.contains(&KdsReceiverAction::Report(KdsReceiverReport::Rewritten(3))));
    store(&memory, &released);
    let acks = answers(&receiver.handle(stored(), &memory.catalog()));
    let text = acks[0].2.clone().unwrap();
    assert!(
        text.contains("global-policy.default: ") && text.contains("west-policy.default: "),
        "{text}"
    );
}

/// A zone may replace a resource at the global that has its zone label. Such resources exist after `kumactl apply` of an export from the
/// zone's previous global.
#[test]
fn zone_replaces_its_imported_resources_at_the_global() {
    let memory = InMemoryResourceStores::new(ControlPlaneRole::Global, 1);
    memory.put(WritingControlPlane::Global, Kind::Zone, "", "east", json!({}));
    let imported = key(Kind::MeshZoneAddress, "default", "imported");
    let marked = labels_of(&[(ORIGIN, "global"), (ZONE, "east")]);
    memory.put_with(imported.clone(), marked, json!({"address": "127.0.0.9", "port": 9}));
    let mut receiver = receiver(global_site(), false, None);
    let actions = receiver.handle(
        response("MeshZoneAddress", "1", vec![address("imported", "zone")], &[]),
        &memory.catalog(),
    );
    store(&memory, &batch(&actions).unwrap());
    let catalog = memory.catalog();
    let now = catalog.get(&imported).unwrap();
    assert_eq!((now.label(ORIGIN), now.spec["port"].as_u64()), (Some("zone"), Some(10001)));
    assert_eq!(answers(&receiver.handle(stored(), &catalog))[0].2, None);
}

#[test]
fn names_from_a_zone_without_hash_suffix_get_a_zone_prefix() {
    let memory = InMemoryResourceStores::new(ControlPlaneRole::Global, 1);
    let mut receiver = receiver(
        KdsReceiverRole::Global {
            zone: "east".parse().unwrap(),
            prefix_names: true,
        },
        false,
        None,
    );
    let first = batch(&receiver.handle(response("MeshZoneAddress", "1", vec![address("a", "zone")], &[]), &memory.catalog())).unwrap();
    assert_eq!(put_keys(&first), ["east.a"]);
    store(&memory, &first);
    memory.put(WritingControlPlane::Global, Kind::Zone, "", "east", json!({}));
    store(&memory, &first);
    receiver.handle(stored(), &memory.catalog());
    let second = batch(&receiver.handle(response("MeshZoneAddress", "2", vec![], &["a.default"]), &memory.catalog())).unwrap();
    assert_eq!(delete_keys(&second), ["east.a"]);
}

#[test]
fn observed_kinds_skip_the_log_and_initial_sync_deletes_at_once() {
    let memory = InMemoryResourceStores::new(ControlPlaneRole::Global, 1);
    let dataplane = |name: &str| {
        resource(
            Kind::Dataplane,
            name,
            &[(DISPLAY_NAME, name)],
            json!({"networking": {"address": "127.0.0.1", "inbound": [{"port": 80}]}}),
        )
    };
    let mut first = receiver(global_site(), false, None);
    let released = batch(&first.handle(
        response("Dataplane", "1", vec![dataplane("a"), dataplane("b")], &[]),
        &memory.catalog(),
    ))
    .unwrap();
    assert_eq!((released.ops.len(), released.observations.len()), (0, 2));
    store(&memory, &released);
    let mut second = receiver(global_site(), false, None);
    let released = batch(&second.handle(response("Dataplane", "1", vec![dataplane("a")], &[]), &memory.catalog())).unwrap();
    assert_eq!(
        released.observations,
        [ursa_state::observed::ObservedStateChange::Delete(key(
            Kind::Dataplane,
            "default",
            "b"
        ))]
    );
}

#[test]
fn changed_trust_domain_recreates_the_mesh_trust() {
    let memory = InMemoryResourceStores::new(ControlPlaneRole::Global, 1);
    memory.put(WritingControlPlane::Global, Kind::Zone, "", "east", json!({}));
    let trust = |domain: &str, ca: &str| {
        let pem = format!("-----BEGIN CERTIFICATE-----\n{ca}\n-----END CERTIFICATE-----");
        resource(
            Kind::MeshTrust,
            "t",
            &[],
            json!({"trustDomain": domain, "caBundles": [{"type": "Pem", "pem": {"value": pem}}]}),
        )
    };
    let mut receiver = receiver(global_site(), false, None);
    let mut step = |nonce: &str, r: Resource| {
        let released = batch(&receiver.handle(response("MeshTrust", nonce, vec![r], &[]), &memory.catalog())).unwrap();
        store(&memory, &released);
        receiver.handle(stored(), &memory.catalog());
        memory.get(Kind::MeshTrust, "default", "t").unwrap()
    };
    let first = step("1", trust("a.local", "one"));
    let rotated = step("2", trust("A.local", "two"));
    assert_eq!(
        rotated.create_revision, first.create_revision,
        "another CA for the same trust domain"
    );
    let moved = step("3", trust("b.local", "two"));
    assert!(
        moved.create_revision > first.create_revision,
        "it cannot bring its age to another trust domain"
    );
}

#[test]
fn already_stored_resources_are_acked_without_a_write() {
    let memory = InMemoryResourceStores::new(ControlPlaneRole::Zone, 1);
    let mut first = receiver(KdsReceiverRole::Zone, false, None);
    let released = batch(&first.handle(
        response("MeshZoneAddress", "1", vec![address("a", "global")], &[]),
        &memory.catalog(),
    ))
    .unwrap();
    store(&memory, &released);
    let mut second = receiver(KdsReceiverRole::Zone, false, None);
    let actions = second.handle(
        response("MeshZoneAddress", "1", vec![address("a", "global")], &[]),
        &memory.catalog(),
    );
    assert!(batch(&actions).is_none());
    assert_eq!(answers(&actions).len(), 1, "and is answered at once");
}

#[test]
fn store_that_fails_ends_the_stream() {
    let memory = InMemoryResourceStores::new(ControlPlaneRole::Zone, 1);
    let mut receiver = receiver(KdsReceiverRole::Zone, false, None);
    receiver.handle(
        response("MeshZoneAddress", "1", vec![address("a", "global")], &[]),
        &memory.catalog(),
    );
    assert_eq!(
        receiver.handle(KdsReceiverEvent::Failed("disk".into()), &memory.catalog()),
        [KdsReceiverAction::Close(StreamCloseReason::Store("disk".into()))]
    );
}

#[test]
fn large_batches_are_cut_for_the_log() {
    let memory = InMemoryResourceStores::new(ControlPlaneRole::Global, 1);
    let mut receiver = receiver(global_site(), false, None);
    let resources = (0..100).map(|i| {
        resource(
            Kind::MeshZoneAddress,
            &format!("a{i}"),
            &[("pad", &"x".repeat(1000))],
            json!({"address": "127.0.0.1", "port": 1}),
        )
    });
    let released = batch(&receiver.handle(response("MeshZoneAddress", "1", resources.collect(), &[]), &memory.catalog())).unwrap();
    let pieces = released.pieces(16 * 1024);
    assert!(
        pieces.len() >= 7 && pieces.iter().all(|p| p.len() <= 16),
        "{:?}",
        pieces.iter().map(Vec::len).collect::<Vec<_>>()
    );
    assert_eq!(pieces.concat(), released.ops);
}
