//! Sends the table of bad documents that all ways of writing share ([`ursa_backend::validation`]) through zone sync.
use super::*;

/// Sends one version of a row's resource and stores it. Returns whether the store changed, and the text of the NACK.
fn send(receiver: &mut KdsReceiver, memory: &InMemoryResourceStores, row: &Value, version: &str) -> (bool, Option<String>) {
    let kind: Kind = row["kind"].as_str().unwrap().parse().unwrap();
    let labels = row[version]["labels"].as_object().unwrap().iter();
    let labels = Vec::from_iter(labels.map(|(key, value)| (key.as_str(), value.as_str().unwrap())));
    let labels = [&labels[..], &[(ORIGIN, "global")]].concat();
    let sent = resource(kind, row["name"].as_str().unwrap(), &labels, row[version]["spec"].clone());
    let mut actions = receiver.handle(response(kind.name(), version, vec![sent], &[]), &memory.catalog());
    let released = batch(&actions);
    if let Some(released) = &released {
        assert_eq!(delete_keys(released), [""; 0]);
        store(memory, released);
        actions = receiver.handle(stored(), &memory.catalog());
    }
    let [(_, _, nack)] = &answers(&actions)[..] else {
        panic!("the stream goes on: {actions:?}")
    };
    (released.is_some(), nack.clone())
}

#[test]
fn bad_version_does_not_replace_a_good_one() {
    let table: Vec<Value> = serde_json::from_str(include_str!("../../../../backend/src/validation/bad_documents.json")).unwrap();
    for row in table {
        let (why, class) = (&row["why"], row["class"].as_str().unwrap());
        let connect = || {
            KdsReceiver::new(KdsReceiverConfig {
                site: KdsReceiverRole::Zone,
                identity: LocalNodeInfo::default(),
                kinds: vec![row["kind"].as_str().unwrap().parse().unwrap()],
                progress: false,
                known: None,
            })
        };
        let (mut receiver, memory) = (connect(), InMemoryResourceStores::new(ControlPlaneRole::Zone, 1));
        assert_eq!(send(&mut receiver, &memory, &row, "good"), (true, None), "{why}");
        let (is_stored, nack) = send(&mut receiver, &memory, &row, "bad");
        // A newer version of Ursa and Kuma have fields that this one lacks, and earlier releases accepted harmful resources.
        let is_refused = matches!(class, "invalid" | "defect");
        assert_eq!((is_stored, nack.is_some()), (!is_refused, is_refused), "{why}: {nack:?}");
        if is_refused {
            let mut receiver = connect();
            assert!(!send(&mut receiver, &memory, &row, "bad").0, "{why}: after a reconnect");
            assert!(receiver.deletions().values().all(|pending| pending.keys.is_empty()), "{why}");
        }
        let first = send(&mut connect(), &InMemoryResourceStores::new(ControlPlaneRole::Zone, 1), &row, "bad");
        assert_eq!(first.0, class != "invalid", "{why}: without a good version");
    }
}
