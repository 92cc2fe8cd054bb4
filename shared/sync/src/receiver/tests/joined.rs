//! Tests of a standalone zone that joins a global, when both have resources with the same names.
use super::*;
use crate::scope::KEPT_PREFIX;

const KEY: &str = "dataplane-token-signing-key-default-1";

fn secret(name: &str, data: &str) -> Resource {
    resource(Kind::Secret, name, &[(ORIGIN, "global")], json!({ "data": data }))
}

fn data(memory: &InMemoryResourceStores, name: &str) -> Option<String> {
    let secret = memory.get(Kind::Secret, "default", name)?;
    Some(secret.spec["data"].as_str()?.to_owned())
}

/// Creates the store of a standalone zone. It has the resources that every control plane creates at its first start, and Secrets that a
/// user created.
fn alone() -> InMemoryResourceStores {
    let memory = InMemoryResourceStores::new(ControlPlaneRole::Zone, 1);
    let site = WritingControlPlane::Zone("east");
    memory.put(site, Kind::Mesh, "", "default", json!({}));
    memory.put(site, Kind::Config, "", CLUSTER_ID, json!({"config": "of-east"}));
    memory.put(site, Kind::Secret, "default", KEY, json!({"data": "b3du"}));
    memory.put(site, Kind::Secret, "default", "same", json!({"data": "c2FtZQ=="}));
    memory.put(site, Kind::Secret, "default", "own", json!({"data": "b3du"}));
    memory
}

#[test]
fn joining_zone_adopts_global_resources_and_keeps_its_secrets() {
    let memory = alone();
    let mut receiver = receiver(KdsReceiverRole::Zone, false, None);
    let config = resource(Kind::Config, CLUSTER_ID, &[(ORIGIN, "global")], json!({"config": "of-global"}));
    for message in [
        response(
            "Mesh",
            "1",
            vec![resource(Kind::Mesh, "default", &[(ORIGIN, "global")], json!({}))],
            &[],
        ),
        response("Config", "2", vec![config], &[]),
        response("Secret", "3", vec![secret(KEY, "Z2xvYmFs"), secret("same", "c2FtZQ==")], &[]),
    ] {
        let released = batch(&receiver.handle(message, &memory.catalog())).unwrap();
        store(&memory, &released);
        let told = answers(&receiver.handle(stored(), &memory.catalog()));
        assert!(told.iter().all(|(_, _, refused)| refused.is_none()), "{told:?}");
    }
    let kept = format!("{KEPT_PREFIX}{KEY}");
    assert_eq!(data(&memory, KEY).as_deref(), Some("Z2xvYmFs"));
    assert_eq!(data(&memory, &kept).as_deref(), Some("b3du"), "what the zone signed with");
    assert_eq!(data(&memory, "own").as_deref(), Some("b3du"));
    assert_eq!(data(&memory, &format!("{KEPT_PREFIX}same")), None, "there is nothing to keep");
    assert_eq!(cluster_id(&memory.catalog()).as_deref(), Some("of-global"));
    let label = |name: &str| memory.get(Kind::Secret, "default", name).unwrap().labels[ORIGIN].clone();
    assert_eq!([label(KEY), label("same"), label(&kept)], ["global", "global", "zone"]);

    // The signing key now belongs to the global, and its saved copy belongs to the zone. When the global deletes the key, the zone keeps
    // the copy.
    let gone = response("Secret", "4", vec![], &["dataplane-token-signing-key-default-1.default"]);
    let released = batch(&receiver.handle(gone, &memory.catalog())).unwrap();
    assert_eq!(delete_keys(&released), [KEY]);
}

#[test]
fn global_cannot_overwrite_a_zone_owned_resource() {
    let memory = alone();
    let own = json!({"address": "127.0.0.1", "port": 1});
    memory.put(
        WritingControlPlane::Zone("east"),
        Kind::MeshZoneAddress,
        "default",
        "a",
        own.clone(),
    );
    let mut receiver = receiver(KdsReceiverRole::Zone, false, None);
    let actions = receiver.handle(
        response("MeshZoneAddress", "1", vec![address("a", "global")], &[]),
        &memory.catalog(),
    );
    let told = answers(&actions);
    assert!(told[0].2.as_ref().unwrap().contains("was not made by this peer"), "{told:?}");
    assert_eq!(memory.get(Kind::MeshZoneAddress, "default", "a").unwrap().spec, own);
}
