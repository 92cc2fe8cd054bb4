use super::*;
use crate::{
    distribution::KdsSnapshotBuilder,
    testing::{InMemoryResourceStores, key, labels_of, labels_written_at},
};
use serde_json::json;
use ursa_model::{
    kind::{mesh_trust, secret::Secret},
    labels::WritingControlPlane,
};
use ursa_pki::token::{SigningKey, VerifyingKey};
use ursa_proto::kds::KumaResource;
use ursa_state::ControlPlaneRole;

use prost::Message as _;

const TO_V3: KdsPeerClass = KdsPeerClass::ToZones {
    hash_suffix: true,
    line: ReleaseLine::V3,
};

fn ours() -> KdsPeerFeatures {
    KdsPeerFeatures::OURS_IN_NODE
}

fn global() -> InMemoryResourceStores {
    let memory = InMemoryResourceStores::new(ControlPlaneRole::Global, 1);
    for zone in ["east", "west"] {
        memory.put(WritingControlPlane::Global, Kind::Zone, "", zone, json!({"enabled": true}));
    }
    memory.put(WritingControlPlane::Global, Kind::Mesh, "", "default", json!({}));
    memory
}

/// A resource as the global stores it from a zone.
fn from_zone(memory: &InMemoryResourceStores, zone: &str, kind: Kind, display: &str, extra: &[(&str, &str)], spec: Value) -> ResourceKey {
    let mut labels = labels_of(&[(ORIGIN, "zone"), (ZONE, zone), (DISPLAY_NAME, display)]);
    labels.extend(labels_of(extra));
    let name = hash::hashed("default", display, &[zone]);
    let key = key(kind, "default", &name);
    memory.put_with(key.clone(), labels, spec);
    key
}

/// Wire names of a kind that `zone` sees.
fn seen(memory: &InMemoryResourceStores, class: &KdsPeerClass, zone: &str, kind: Kind) -> Vec<String> {
    let distribution = KdsSnapshotBuilder::new(class.clone()).update(memory.catalog());
    let recipient = SyncRecipient {
        zone: Some(zone.into()),
        features: ours(),
    };
    distribution
        .of_kind(kind)
        .filter(|(_, e)| recipient.sees(e))
        .map(|(_, e)| e.name.to_string())
        .collect()
}

fn decoded(memory: &InMemoryResourceStores, class: &KdsPeerClass, kind: Kind, name: &str) -> KumaResource {
    let distribution = KdsSnapshotBuilder::new(class.clone()).update(memory.catalog());
    let entry = distribution
        .get(&(kind, name.into()))
        .unwrap_or_else(|| panic!("{name} is not sent"))
        .clone();
    KumaResource::decode(entry.bytes.as_ref()).unwrap()
}

fn allow() -> Value {
    json!({"targetRef": {"kind": "Mesh"}, "rules": [{"default": {"allow": [{"spiffeID": {"type": "Prefix", "value": "spiffe://x"}}]}}]})
}

#[test]
fn global_policy_is_synced_with_a_hashed_name_and_origin_labels() {
    let memory = global();
    memory.put(
        WritingControlPlane::Global,
        Kind::MeshTrafficPermission,
        "default",
        "allow-frontend",
        allow(),
    );
    let name = "allow-frontend-9586fw9x6wd94z46.default";
    assert_eq!(seen(&memory, &TO_V3, "east", Kind::MeshTrafficPermission), [name]);
    let meta = decoded(&memory, &TO_V3, Kind::MeshTrafficPermission, name).meta.unwrap();
    assert_eq!(
        (meta.name.as_str(), meta.mesh.as_str()),
        ("allow-frontend-9586fw9x6wd94z46", "default")
    );
    assert_eq!(meta.labels[ORIGIN], "global");
    assert_eq!(meta.labels[DISPLAY_NAME], "allow-frontend");
    let old = KdsPeerClass::ToZones {
        hash_suffix: false,
        line: ReleaseLine::V2,
    };
    assert_eq!(seen(&memory, &old, "east", Kind::MeshTrafficPermission), ["allow-frontend.default"]);
    assert_eq!(seen(&memory, &TO_V3, "east", Kind::Mesh), ["default."], "a Mesh is never hashed");
}

#[test]
fn service_goes_to_the_other_zones_without_status() {
    let memory = global();
    let spec = json!({"selector": {}, "ports": [{"port": 8080}]});
    let stored = from_zone(&memory, "west", Kind::MeshService, "backend", &[], spec);
    memory.ops(vec![ursa_state::WriteOp::Put(ursa_state::PutOp {
        key: stored.clone(),
        labels: memory.catalog().get(&stored).unwrap().labels.clone(),
        spec: json!({"selector": {}, "ports": [{"port": 8080}]}),
        status: Some(json!({"tls": {"status": "Ready"}})),
        owner: None,
        expect: Default::default(),
    })]);
    let name = "backend-d49vb4d82969fv4f.default";
    assert_eq!(
        seen(&memory, &TO_V3, "east", Kind::MeshService),
        [name],
        "hashing again gives the same name"
    );
    assert!(
        seen(&memory, &TO_V3, "west", Kind::MeshService).is_empty(),
        "not back to its own zone"
    );
    let sent = decoded(&memory, &TO_V3, Kind::MeshService, name);
    assert!(sent.status.is_none());
    let labels = sent.meta.unwrap().labels;
    assert_eq!((labels[ORIGIN].as_str(), labels[ZONE].as_str()), ("global", "west"));
}

#[test]
fn disabled_zone_is_withdrawn_and_comes_back() {
    let memory = global();
    from_zone(&memory, "west", Kind::MeshService, "backend", &[], json!({"ports": []}));
    let mut distributor = KdsSnapshotBuilder::new(TO_V3);
    let of = |d: &crate::distribution::KdsSnapshot| d.of_kind(Kind::MeshService).count();
    let first = distributor.update(memory.catalog());
    assert_eq!(of(&first), 1);
    memory.put(WritingControlPlane::Global, Kind::Zone, "", "west", json!({"enabled": false}));
    let second = distributor.update(memory.catalog());
    assert_eq!(of(&second), 0);
    assert_eq!(second.changed_since(&first, Kind::MeshService).len(), 1);
    memory.put(WritingControlPlane::Global, Kind::Zone, "", "west", json!({"enabled": true}));
    assert_eq!(of(&distributor.update(memory.catalog())), 1);
}

#[test]
fn global_only_secrets_and_kinds_are_not_synced() {
    let memory = global();
    for name in [
        "envoy-admin-ca",
        "admin-user-token",
        "inter-cp-ca",
        "user-token-revocations",
        "user-token-signing-key-1",
        "mine",
    ] {
        memory.put(
            WritingControlPlane::Global,
            Kind::GlobalSecret,
            "",
            name,
            serde_json::to_value(Secret::of(b"x")).unwrap(),
        );
    }
    for name in ["kuma-cluster-id", "cp-catalog"] {
        memory.put(WritingControlPlane::Global, Kind::Config, "", name, json!({"config": "x"}));
    }
    from_zone(&memory, "west", Kind::MeshIdentity, "own", &[], json!({}));
    memory.put(
        WritingControlPlane::Global,
        Kind::MeshService,
        "default",
        "made-at-global",
        json!({"ports": []}),
    );
    let disabled = key(Kind::Secret, "default", "not-synced");
    let mut labels = labels_written_at(WritingControlPlane::Global, &disabled);
    labels.insert(KDS_SYNC.into(), "disabled".into());
    memory.put_with(disabled, labels, serde_json::to_value(Secret::of(b"x")).unwrap());
    assert_eq!(seen(&memory, &TO_V3, "east", Kind::GlobalSecret), ["mine."]);
    assert_eq!(seen(&memory, &TO_V3, "east", Kind::Config), ["kuma-cluster-id."]);
    for kind in [Kind::MeshIdentity, Kind::MeshService, Kind::Secret, Kind::Zone] {
        assert!(seen(&memory, &TO_V3, "east", kind).is_empty(), "{kind}");
    }
}

#[test]
fn signing_key_travels_as_its_public_half() {
    let memory = global();
    let signing = SigningKey::generate().unwrap();
    memory.put(
        WritingControlPlane::Global,
        Kind::GlobalSecret,
        "",
        "zone-token-signing-key-1",
        serde_json::to_value(Secret::of(signing.private_pem().as_bytes())).unwrap(),
    );
    memory.put(
        WritingControlPlane::Global,
        Kind::GlobalSecret,
        "",
        "zone-token-signing-key-2",
        serde_json::to_value(Secret::of(b"no key")).unwrap(),
    );
    let name = "zone-token-signing-public-key-1.";
    assert_eq!(seen(&memory, &TO_V3, "east", Kind::GlobalSecret), [name]);
    let sent = decoded(&memory, &TO_V3, Kind::GlobalSecret, name).spec.unwrap();
    let json = wire::proto_to_json("kuma.system.v1alpha1.Secret", &sent.value).unwrap();
    let secret: Secret = serde_json::from_value(json).unwrap();
    let text = secret.text().unwrap();
    assert!(text.contains("PUBLIC KEY") && !text.contains("PRIVATE"));
    assert_eq!(VerifyingKey::parse(text.as_bytes()).unwrap(), signing.verifying_key());
    let mut distributor = KdsSnapshotBuilder::new(TO_V3);
    distributor.update(memory.catalog());
    assert!(
        distributor
            .problems()
            .values()
            .any(|p| matches!(p, KdsMappingError::SigningKey { .. }))
    );
}

#[test]
fn kuma_2_14_zone_gets_exclusive_mesh_services() {
    let memory = global();
    let spec = |line| {
        decoded(&memory, &KdsPeerClass::ToZones { hash_suffix: true, line }, Kind::Mesh, "default.")
            .spec
            .unwrap()
            .value
    };
    assert_eq!(spec(ReleaseLine::V3), Vec::<u8>::new());
    assert_eq!(spec(ReleaseLine::V2).as_ref(), [0x4a, 2, 8, 3]);
}

#[test]
fn only_producer_policies_cross_zones() {
    let memory = global();
    let to = |labels: Value| json!({"targetRef": {"kind": "Mesh"}, "to": [{"targetRef": {"kind": "MeshService", "labels": labels}, "default": {}}]});
    let own = json!({DISPLAY_NAME: "backend", K8S_NAMESPACE: "ns"});
    let ns = &[("kuma.io/policy-role", "producer"), (K8S_NAMESPACE, "ns")];
    let producer = from_zone(&memory, "west", Kind::MeshTimeout, "producer", ns, to(own.clone()));
    from_zone(
        &memory,
        "west",
        Kind::MeshTimeout,
        "liar",
        ns,
        to(json!({DISPLAY_NAME: "backend", K8S_NAMESPACE: "other"})),
    );
    from_zone(
        &memory,
        "west",
        Kind::MeshTimeout,
        "no-namespace",
        &[("kuma.io/policy-role", "producer")],
        to(own.clone()),
    );
    from_zone(
        &memory,
        "west",
        Kind::MeshTimeout,
        "consumer",
        &[("kuma.io/policy-role", "consumer"), (K8S_NAMESPACE, "ns")],
        to(own),
    );
    let distribution = KdsSnapshotBuilder::new(TO_V3).update(memory.catalog());
    let sent: Vec<_> = distribution.of_kind(Kind::MeshTimeout).map(|(_, e)| e.clone()).collect();
    assert_eq!(sent.len(), 1);
    assert_eq!((&sent[0].source, sent[0].needs), (&producer, KdsPeerFeatures::PRODUCER_POLICY_FLOW));
    assert!(
        !SyncRecipient {
            zone: Some("east".into()),
            features: KdsPeerFeatures::HASH_SUFFIX
        }
        .sees(&sent[0])
    );
}

fn trust(domain: &str, pem: &str) -> Value {
    serde_json::to_value(mesh_trust::MeshTrust {
        trust_domain: domain.into(),
        ca_bundles: vec![mesh_trust::CaBundle {
            kind: mesh_trust::BundleType::Pem,
            pem: Some(mesh_trust::PemBundle { value: pem.into() }),
        }],
    })
    .unwrap()
}

#[test]
fn trust_domain_belongs_to_the_zone_that_published_it_first() {
    let memory = global();
    let west = from_zone(
        &memory,
        "west",
        Kind::MeshTrust,
        "west-trust",
        &[],
        trust("west.local", "CA of west"),
    );
    let name = |key: &ResourceKey| {
        let distribution = KdsSnapshotBuilder::new(TO_V3).update(memory.catalog());
        distribution
            .of_kind(Kind::MeshTrust)
            .find(|(_, e)| e.source == *key)
            .map(|(_, e)| e.name.to_string())
    };
    assert_eq!(
        name(&west).unwrap(),
        format!("{}.default", west.name()),
        "to the others under the hash of its zone"
    );
    assert!(seen(&memory, &TO_V3, "west", Kind::MeshTrust).is_empty());
    // Zone east publishes a MeshTrust for the trust domain of zone west, with different capitalisation.
    let thief = from_zone(&memory, "east", Kind::MeshTrust, "thief", &[], trust("West.local", "CA of east"));
    assert_eq!(name(&thief), None);
    let mut distributor = KdsSnapshotBuilder::new(TO_V3);
    distributor.update(memory.catalog());
    assert!(matches!(&distributor.problems()[&thief], KdsMappingError::Quarantined { owner, .. } if owner == "west"));
    // Zone east publishes a MeshTrust for west's trust domain that contains only west's own CA. It adds no CA, so it is sent to other
    // zones.
    let copy = from_zone(&memory, "east", Kind::MeshTrust, "copy", &[], trust("west.local", " CA of west\n"));
    assert!(name(&copy).is_some());
    // Zone west rotates its CA. West still owns the trust domain, although its MeshTrust is now the one that was modified last.
    from_zone(
        &memory,
        "west",
        Kind::MeshTrust,
        "west-trust",
        &[],
        trust("west.local", "next CA of west"),
    );
    assert!(name(&west).is_some() && name(&thief).is_none());
    // The operator creates a MeshTrust for this trust domain at the global, which allows every zone to add CAs to the domain.
    memory.put(
        WritingControlPlane::Global,
        Kind::MeshTrust,
        "default",
        "by-hand",
        trust("west.local", "CA by hand"),
    );
    distributor.update(memory.catalog());
    assert!(name(&thief).is_some() && distributor.problems().is_empty());
    memory.delete(Kind::MeshTrust, "default", "by-hand");
    assert!(name(&thief).is_none());
    // When the owning zone's MeshTrust is deleted, the zone that published the trust domain next becomes its owner.
    memory.ops(vec![ursa_state::WriteOp::delete(west)]);
    assert!(name(&thief).is_some());
}

#[test]
fn zone_sends_its_own_resources_under_its_name() {
    let zone: ZoneName = "west".parse().unwrap();
    let memory = InMemoryResourceStores::new(ControlPlaneRole::Zone, 2);
    let own = key(Kind::MeshService, "default", "backend");
    let mut labels = labels_written_at(WritingControlPlane::Zone("west"), &own);
    labels.insert(ZONE.into(), "somewhere-else".into());
    labels.insert(ursa_model::labels::DELETION_GRACE.into(), "x".into());
    memory.put_with(own, labels, json!({"ports": []}));
    // A MeshTrust without labels counts as created in this zone. Its name on the wire is a hash of its stored name.
    memory.put_with(
        key(Kind::MeshTrust, "default", "identity-fx89fx8cww447z7x"),
        Labels::new(),
        trust("west.local", "CA"),
    );
    let foreign = key(Kind::MeshTimeout, "default", "from-global");
    memory.put_with(foreign, labels_of(&[(ORIGIN, "global")]), json!({}));
    let distribution = KdsSnapshotBuilder::new(KdsPeerClass::ToGlobal { zone }).update(memory.catalog());
    let (_, service) = distribution.of_kind(Kind::MeshService).next().unwrap();
    assert_eq!(&*service.name, "backend-d49vb4d82969fv4f.default");
    let labels = KumaResource::decode(service.bytes.as_ref()).unwrap().meta.unwrap().labels;
    assert_eq!((labels[ORIGIN].as_str(), labels[ZONE].as_str()), ("zone", "west"));
    assert!(!labels.contains_key(ursa_model::labels::DELETION_GRACE));
    let (_, own_trust) = distribution.of_kind(Kind::MeshTrust).next().unwrap();
    assert_eq!(
        own_trust.name.as_ref(),
        format!("{}.default", hash::hashed("default", "identity-fx89fx8cww447z7x", &["west"]))
    );
    let labels = KumaResource::decode(own_trust.bytes.as_ref()).unwrap().meta.unwrap().labels;
    assert_eq!(labels[DISPLAY_NAME], "identity-fx89fx8cww447z7x");
    assert_eq!(
        distribution.of_kind(Kind::MeshTimeout).count(),
        0,
        "what came from the global does not go back"
    );
}

#[test]
fn change_to_unsynced_fields_is_not_resent() {
    let memory = global();
    let stored = from_zone(&memory, "west", Kind::MeshService, "backend", &[], json!({"ports": []}));
    let mut distributor = KdsSnapshotBuilder::new(TO_V3);
    let first = distributor.update(memory.catalog());
    let labels = memory.catalog().get(&stored).unwrap().labels.clone();
    let op = ursa_state::PutOp {
        key: stored,
        labels,
        spec: json!({"ports": []}),
        status: Some(json!({"vips": []})),
        owner: None,
        expect: Default::default(),
    };
    memory.ops(vec![ursa_state::WriteOp::Put(op)]);
    let second = distributor.update(memory.catalog());
    assert_eq!(second.sequence(), first.sequence(), "a status is not sent down");
    assert!(second.at().revision > first.at().revision);
}

#[test]
fn colliding_wire_names_sync_one_resource_at_a_time() {
    let memory = global();
    let twin = |name: &str, port: u16| {
        let labels = labels_of(&[(ORIGIN, "zone"), (ZONE, "west"), (DISPLAY_NAME, "backend")]);
        memory.put_with(key(Kind::MeshService, "default", name), labels, json!({"ports": [{"port": port}]}));
    };
    twin("b", 2);
    let mut distributor = KdsSnapshotBuilder::new(TO_V3);
    let holder = |d: &crate::distribution::KdsSnapshot| {
        d.of_kind(Kind::MeshService)
            .map(|(_, e)| e.source.name().to_owned())
            .collect::<Vec<_>>()
    };
    assert_eq!(holder(&distributor.update(memory.catalog())), ["b"]);
    twin("a", 1);
    assert_eq!(holder(&distributor.update(memory.catalog())), ["a"]);
    memory.delete(Kind::MeshService, "default", "a");
    assert_eq!(holder(&distributor.update(memory.catalog())), ["b"]);
    twin("a", 1);
    memory.delete(Kind::MeshService, "default", "b");
    assert_eq!(holder(&distributor.update(memory.catalog())), ["a"]);
    memory.delete(Kind::MeshService, "default", "a");
    assert!(holder(&distributor.update(memory.catalog())).is_empty());
}

#[test]
fn route_for_a_gateway_goes_only_to_peers_that_can_read_it() {
    let memory = global();
    for (name, kind) in [("edge", "MeshGateway"), ("inner", "MeshService")] {
        let spec = json!({"to": [{"targetRef": {"kind": kind, "labels": {"a": "b"}}, "rules": []}]});
        memory.put(WritingControlPlane::Global, Kind::MeshHTTPRoute, "default", name, spec);
    }
    assert_eq!(seen(&memory, &TO_V3, "east", Kind::MeshHTTPRoute).len(), 2);
    let kuma = SyncRecipient {
        zone: Some("east".into()),
        features: KdsPeerFeatures::HASH_SUFFIX,
    };
    let distribution = KdsSnapshotBuilder::new(TO_V3).update(memory.catalog());
    let sent = distribution.of_kind(Kind::MeshHTTPRoute).filter(|(_, entry)| kuma.sees(entry));
    assert_eq!(sent.map(|(_, entry)| entry.source.name().to_owned()).collect::<Vec<_>>(), ["inner"]);
}

#[test]
fn only_a_zone_with_request_rules_gets_a_permission_for_paths() {
    let memory = global();
    let mut spec = allow();
    spec["rules"][0]["default"]["allow"][0]["method"] = "GET".into();
    memory.put(WritingControlPlane::Global, Kind::MeshTrafficPermission, "default", "reads", spec);
    for (line, count) in [(ReleaseLine::OURS, 1), (ReleaseLine::V3, 0), (ReleaseLine::V2, 0)] {
        let class = KdsPeerClass::ToZones { hash_suffix: true, line };
        assert_eq!(seen(&memory, &class, "east", Kind::MeshTrafficPermission).len(), count, "{line:?}");
    }
}

#[test]
fn only_zones_that_follow_drains_get_them() {
    let memory = InMemoryResourceStores::new(ControlPlaneRole::Global, 1);
    memory.put(
        WritingControlPlane::Global,
        Kind::Config,
        "",
        "ursa-zone-drain-east",
        json!({"config": "{}"}),
    );
    assert_eq!(seen(&memory, &TO_V3, "west", Kind::Config), ["ursa-zone-drain-east."]);
    let distribution = KdsSnapshotBuilder::new(TO_V3.clone()).update(memory.catalog());
    let older = SyncRecipient {
        zone: Some("west".into()),
        features: KdsPeerFeatures::PROGRESS.with(KdsPeerFeatures::REQUEST_RULES),
    };
    assert!(distribution.of_kind(Kind::Config).all(|(_, entry)| !older.sees(entry)));
}

/// Every class that a zone can choose by what it announces.
fn classes() -> impl Iterator<Item = KdsPeerClass> {
    let releases = ursa_model::capabilities::UrsaRelease::all().map(ReleaseLine::Ursa);
    let lines = releases.chain([ReleaseLine::V2, ReleaseLine::V3]);
    lines.flat_map(|line| [true, false].map(|hash_suffix| KdsPeerClass::ToZones { hash_suffix, line }))
}

#[test]
fn private_signing_key_is_synced_only_if_its_label_allows_it() {
    let (memory, signing) = (global(), SigningKey::generate().unwrap());
    let (name, spec) = (
        "dataplane-token-signing-key-default-1",
        json!(Secret::of(signing.private_pem().as_bytes())),
    );
    memory.put(
        WritingControlPlane::Global,
        Kind::Secret,
        "default",
        &format!("made-in-zone-{name}"),
        spec.clone(),
    );
    for (value, expected) in [
        (Some("global-only"), signing.public_pem()),
        (Some("shared"), signing.public_pem()),
        (Some("shared-with-all-zones"), signing.private_pem()),
    ] {
        let labels = labels_of(value.map(|value| (kinds::secret::PRIVATE_KEY, value)).as_slice());
        memory.put_with(key(Kind::Secret, "default", name), labels, spec.clone());
        for class in classes() {
            let all = KdsSnapshotBuilder::new(class.clone()).update(memory.catalog());
            let read = |entry: &EncodedKdsResource| wire::decode(Kind::Secret, wire::RESOURCE_TYPE_URL, &entry.bytes).unwrap().spec;
            let sent: Vec<Value> = all.of_kind(Kind::Secret).map(|(_, entry)| read(entry)).collect();
            assert_eq!(sent, [json!(Secret::of(expected.as_bytes()))], "{value:?}, {class:?}");
        }
    }
}

#[test]
fn unlabelled_signing_key_reaches_only_kuma_zones_and_only_until_a_newer_key_is_withheld() {
    let signing = SigningKey::generate().unwrap();
    let (private, public) = (
        json!(Secret::of(signing.private_pem().as_bytes())),
        json!(Secret::of(signing.public_pem().as_bytes())),
    );
    let name = |serial: u8| key(Kind::Secret, "default", &format!("dataplane-token-signing-key-default-{serial}"));
    for class in classes() {
        let (memory, mut builder) = (global(), KdsSnapshotBuilder::new(class.clone()));
        let mut sent = || {
            let read = |entry: &EncodedKdsResource| wire::decode(Kind::Secret, wire::RESOURCE_TYPE_URL, &entry.bytes).unwrap().spec;
            Vec::from_iter(builder.update(memory.catalog()).of_kind(Kind::Secret).map(|(_, entry)| read(entry)))
        };
        memory.put_with(name(1), labels_of(&[]), private.clone());
        let is_ursa = matches!(
            class,
            KdsPeerClass::ToZones {
                line: ReleaseLine::Ursa(_),
                ..
            }
        );
        assert_eq!(sent(), [if is_ursa { public.clone() } else { private.clone() }], "{class:?}");
        memory.put_with(name(2), labels_of(&[(kinds::secret::PRIVATE_KEY, "global-only")]), private.clone());
        assert_eq!(sent(), [public.clone(), public.clone()], "{class:?}");
    }
}

#[test]
fn limited_secret_is_in_the_streams_digests_and_plans_of_its_zones_only() {
    let (memory, secret, spec) = (global(), key(Kind::Secret, "default", "a"), json!({"data": "YQ=="}));
    for class in classes() {
        let mut distributor = KdsSnapshotBuilder::new(class);
        for (list, receivers) in [
            ("east,east", "east"),
            ("hub, west", "west"),
            ("", ""),
            ("*", "east west"),
            ("east-2", ""),
        ] {
            let labels = labels_of(&[(kinds::secret::ZONES, list)]);
            memory.put_with(secret.clone(), labels.clone(), spec.clone());
            let all = distributor.update(memory.catalog());
            let (_, entry) = all.of_kind(Kind::Secret).next().unwrap();
            let planned = [PlannedResource {
                key: secret.clone(),
                labels,
                spec: Some(spec.clone()),
            }];
            for zone in ["east", "west"] {
                let (recipient, gets) = (
                    SyncRecipient {
                        zone: Some(zone.into()),
                        features: ours(),
                    },
                    receivers.contains(zone),
                );
                assert_eq!(recipient.sees(entry), gets, "{list:?}, {zone}");
                let sum = all.sum(Kind::Secret, &recipient).unwrap();
                assert_eq!(
                    digest::KdsReceiveDecision::Taken(sum),
                    if gets { entry.hash } else { digest::KdsReceiveDecision::Taken(0) }
                );
                let mut changes = for_zones(&memory.catalog(), &planned);
                withhold_from(zone, &mut changes);
                assert_eq!(changes[0].spec.is_some(), gets);
            }
        }
    }
}
