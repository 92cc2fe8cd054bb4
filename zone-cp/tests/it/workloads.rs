//! Tests the Workload resources that a zone reports while proxies connect and disconnect.

use serde_json::{Value, json};
use ursa_model::{Kind, ResourceKey};
use ursa_state::WriteOp;
use ursa_test_kit::patience;

use crate::common::{MESH, TestZone, backend, first_request, put};

async fn until_seen(zone: &TestZone, wanted: Option<Value>) {
    let key = ResourceKey::new(Kind::Workload, MESH, "backend").unwrap();
    let mut views = zone.observed.subscribe();
    let status = |view: &ursa_state::ObservedStateView| view.get(&key).and_then(|workload| workload.status_value());
    let found = tokio::time::timeout(patience::deadline(), views.wait_for(|view| status(view) == wanted))
        .await
        .is_ok();
    assert!(found, "waited for {wanted:?}, there is {:?}", status(&zone.observed.view()));
}

#[tokio::test]
async fn workload_counts_its_proxies_and_is_deleted_with_the_last() {
    let zone = TestZone::start().await;
    let numbers = |connected: u32, healthy: u32, total: u32| {
        Some(json!({"dataplaneProxies": {"connected": connected, "healthy": healthy, "total": total}}))
    };
    let networking = json!({"address": "127.0.2.11", "inbound": [{"port": 8080}]});
    let labels = [("kuma.io/workload", "backend"), ("kuma.io/origin", "zone")];
    let by_hand = put(Kind::Dataplane, MESH, "backend-2", &labels, json!({"networking": networking}));
    zone.store.put(vec![by_hand]);

    let token = zone.token_for("backend-1", "backend");
    let stream = zone
        .stream(Some(&token), first_request("default.backend-1", Some(&backend("backend-1"))))
        .await;
    // The proxy's Envoy does not listen yet.
    until_seen(&zone, numbers(1, 1, 2)).await;
    drop(stream);
    until_seen(&zone, numbers(0, 1, 2)).await;
    let delete = |name: &str| WriteOp::delete(ResourceKey::new(Kind::Dataplane, MESH, name).unwrap());
    zone.store.put(vec![delete("backend-1"), delete("backend-2")]);
    until_seen(&zone, None).await;
}
