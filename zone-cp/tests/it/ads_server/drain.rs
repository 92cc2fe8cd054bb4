//! Tests a proxy's life cycle: ready, drained, removed.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use serde_json::json;
use tokio::time::Instant;
use ursa_model::{Kind, ResourceKey};
use ursa_proto::discovery::{DeltaDiscoveryRequest, ErrorDetail};
use ursa_state::{GlobalRevision, StoreView};
use ursa_test_kit::wait;
use ursa_zone_cp::dp::zone_acks::{OtherZoneAcks, ZoneAckSource};
use ursa_zone_world::{
    phase::{self, ProxyPhase},
    proxy::ProxyId,
};

use super::{ack, ingress_request, ingress_token, is_ready, take_all, with_instance};
use crate::common::{MESH, MemoryStore, TestZone, backend, first_request, put};

#[tokio::test]
async fn dataplane_is_ready_from_envoy_listening_until_it_drains() {
    let zone = TestZone::start().await;
    let token = zone.token_for("dp-1", "backend");
    let first = || first_request("default.dp-1", Some(&backend("dp-1")));
    let (requests, mut responses) = zone.stream(Some(&token), first()).await;
    let available = |v: &StoreView| {
        v.list(Kind::MeshService)
            .find(|s| s.name() == "backend")
            .map(|s| s.spec["state"] == "Available")
    };
    zone.wait("its service", |v| available(v) == Some(false) || available(v) == Some(true))
        .await;
    assert!(!is_ready(&zone.store.view(), "dp-1"), "before its Envoy has its listeners");
    take_all(&requests, &mut responses).await;
    zone.wait("a ready Dataplane", |v| is_ready(v, "dp-1")).await;
    zone.wait("an available service", |v| available(v) == Some(true)).await;

    // The proxy stays ready after a broken stream, because Envoy reports the resources that it has when it reconnects.
    drop((requests, responses));
    let mut again = first();
    again.initial_resource_versions.insert("self_inbound_dp_http".into(), "1".into());
    let (requests, mut responses) = zone.stream(Some(&token), again.clone()).await;
    responses.message().await.unwrap().unwrap();
    assert!(is_ready(&zone.store.view(), "dp-1"));

    let (status, text) = zone
        .drain(json!({"mesh": MESH, "name": "dp-1", "dataplaneToken": zone.token_for("dp-2", "backend")}))
        .await;
    assert_eq!(status, 401, "{text}");
    let (status, text) = zone.drain(json!({"mesh": MESH, "name": "dp-9", "dataplaneToken": token})).await;
    assert_eq!(status, 404, "{text}");
    let (status, text) = zone
        .drain(json!({"mesh": MESH, "name": "dp-1", "dataplaneToken": token, "instance": "another run"}))
        .await;
    assert_eq!(status, 409, "{text}");
    assert!(is_ready(&zone.store.view(), "dp-1"), "a refused drain changes nothing");
    assert_eq!(zone.drain(json!([])).await.0, 400);
    drop((requests, responses));
}

#[tokio::test]
async fn envoy_that_reconnects_during_its_start_gets_no_calls_before_it_listens() {
    let zone = TestZone::start().await;
    let token = |name: &str| zone.token_for(name, "backend");
    let first = |name: &str| with_instance(first_request(&format!("default.{name}"), Some(&backend(name))), name);
    let (_requests, mut responses) = zone.stream(Some(&token("dp-1")), first("dp-1")).await;
    responses.message().await.unwrap().unwrap();
    let mut again = first("dp-1");
    again.initial_resource_versions.insert("self_inbound_dp_http".into(), "1".into());
    let (requests, mut responses) = zone.stream(Some(&token("dp-1")), again).await;
    // Once a later proxy is ready, the zone has judged the new stream too.
    let (later, mut to_later) = zone.stream(Some(&token("dp-2")), first("dp-2")).await;
    take_all(&later, &mut to_later).await;
    zone.wait("the later proxy", |v| is_ready(v, "dp-2")).await;
    assert!(!is_ready(&zone.store.view(), "dp-1"), "it has only clusters");
    take_all(&requests, &mut responses).await;
    zone.wait("a ready Dataplane", |v| is_ready(v, "dp-1")).await;
}

#[tokio::test]
async fn drain_responds_once_applied_and_does_not_affect_the_next_process() {
    let zone = TestZone::start().await;
    let token = zone.token_for("dp-1", "backend");
    let first = |instance: &str| with_instance(first_request("default.dp-1", Some(&backend("dp-1"))), instance);
    let (requests, mut responses) = zone.stream(Some(&token), first("run-1")).await;
    take_all(&requests, &mut responses).await;
    zone.wait("a ready Dataplane", |v| is_ready(v, "dp-1")).await;
    // The proxy acknowledges every response.
    let acks = tokio::spawn(async move {
        while let Ok(Some(response)) = responses.message().await {
            requests.send(ack(&response)).await.unwrap();
        }
    });
    let body = json!({"mesh": MESH, "name": "dp-1", "dataplaneToken": token, "instance": "run-1"});
    let (status, text) = zone.drain(body.clone()).await;
    assert_eq!(status, 200, "{text}");
    let answer: serde_json::Value = serde_json::from_str(&text).unwrap();
    assert_eq!(
        (answer["applied"].as_bool(), answer["proxies"].as_u64()),
        (Some(true), Some(1)),
        "{answer}"
    );
    let inbound = zone.store.view().list(Kind::Dataplane).next().unwrap().spec["networking"]["inbound"][0].clone();
    assert_eq!(
        (inbound["state"].as_str(), inbound["health"]["ready"].as_bool()),
        (Some("NotReady"), Some(false))
    );
    let before = zone.store.view().revision();
    assert_eq!(zone.drain(body.clone()).await.0, 200, "asking again changes nothing");
    assert_eq!(zone.store.view().revision(), before);

    acks.abort();
    zone.wait("its end", |v| v.list(Kind::Dataplane).count() == 0).await;
    assert_eq!(zone.drain(body.clone()).await.0, 404);
    let (requests, mut responses) = zone.stream(Some(&token), first("run-2")).await;
    take_all(&requests, &mut responses).await;
    zone.wait("a ready Dataplane", |v| is_ready(v, "dp-1")).await;
    assert_eq!(zone.drain(body).await.0, 409, "an ended run cannot end the next one");
}

/// In a rolling restart, the second proxy is stopped as soon as the first proxy reports ready. The control plane may not know yet that the
/// first proxy is ready.
#[tokio::test]
async fn last_serving_proxy_is_not_withdrawn_before_its_successor_is_ready() {
    let zone = TestZone::start().await;
    let token = |name: &str| zone.token_for(name, "backend");
    let first = |name: &str| with_instance(first_request(&format!("default.{name}"), Some(&backend(name))), name);
    let (requests, mut responses) = zone.stream(Some(&token("dp-2")), first("dp-2")).await;
    take_all(&requests, &mut responses).await;
    zone.wait("the one that serves", |v| is_ready(v, "dp-2")).await;
    let acks = tokio::spawn(async move {
        while let Ok(Some(response)) = responses.message().await {
            requests.send(ack(&response)).await.unwrap();
        }
    });
    let (starting, mut responses) = zone.stream(Some(&token("dp-1")), first("dp-1")).await;
    zone.wait("the one that starts", |v| v.list(Kind::Dataplane).count() == 2).await;
    let body = json!({"mesh": MESH, "name": "dp-2", "dataplaneToken": token("dp-2"), "instance": "dp-2"});
    let (drained, ()) = tokio::join!(zone.drain(body), async {
        take_all(&starting, &mut responses).await;
        zone.wait("the end of the drain", |v| !is_ready(v, "dp-2")).await;
    });
    let revision = |name: &str| {
        zone.store
            .view()
            .list(Kind::Dataplane)
            .find(|d| d.name() == name)
            .unwrap()
            .mod_revision
    };
    assert!(
        is_ready(&zone.store.view(), "dp-1") && revision("dp-1") < revision("dp-2"),
        "{drained:?}"
    );
    acks.abort();
}

/// The last proxy of a service stays in the service's endpoints while it drains. Otherwise its callers would fail during the whole drain.
#[tokio::test]
async fn last_proxy_of_a_service_keeps_its_calls_while_draining() {
    let zone = TestZone::start().await;
    let token = |name: &str| zone.token_for(name, "backend");
    let first = |name: &str| with_instance(first_request(&format!("default.{name}"), Some(&backend(name))), name);
    let drain = async |name: &str| -> serde_json::Value {
        let body = json!({"mesh": MESH, "name": name, "dataplaneToken": token(name), "instance": name});
        let (status, text) = zone.post("/drain?keep_last=true", body.to_string()).await;
        assert_eq!(status, 200, "{text}");
        serde_json::from_str(&text).unwrap()
    };
    let mut streams = Vec::new();
    for name in ["dp-1", "dp-2"] {
        let (requests, mut responses) = zone.stream(Some(&token(name)), first(name)).await;
        take_all(&requests, &mut responses).await;
        zone.wait("it serves", |v| is_ready(v, name)).await;
        if name == "dp-1" {
            zone.wait("its service", |v| v.list(Kind::MeshService).any(|s| s.name() == "backend"))
                .await;
            assert_eq!(drain(name).await["last"], true);
            assert!(is_ready(&zone.store.view(), name));
        }
        streams.push(tokio::spawn(async move {
            while let Ok(Some(response)) = responses.message().await {
                requests.send(ack(&response)).await.unwrap();
            }
        }));
    }
    let answer = drain("dp-1").await;
    assert_eq!((&answer["last"], &answer["applied"]), (&json!(null), &json!(true)), "{answer}");
    assert!(!is_ready(&zone.store.view(), "dp-1"), "the other one takes its calls");
    assert_eq!(drain("dp-2").await["last"], true);
    streams.iter().for_each(tokio::task::JoinHandle::abort);
}

/// A proxy that rejected its configuration must not count as up to date, even though the control plane has nothing more to send to it.
#[tokio::test]
async fn drain_response_names_proxies_that_rejected_or_lag() {
    let zone = TestZone::start().await;
    let first = |name: &str| with_instance(first_request(&format!("default.{name}"), Some(&backend(name))), name);
    let token = |name: &str| zone.token_for(name, "backend");
    let (refusing, mut responses) = zone.stream(Some(&token("dp-2")), first("dp-2")).await;
    let refuse = tokio::spawn(async move {
        while let Ok(Some(response)) = responses.message().await {
            let mut nack = ack(&response);
            nack.error_detail = Some(ErrorDetail {
                code: 13,
                message: "no".into(),
            });
            refusing.send(nack).await.unwrap();
        }
    });
    let (_requests, mut responses) = zone.stream(Some(&token("dp-1")), first("dp-1")).await;
    responses.message().await.unwrap().unwrap();
    let body = json!({"mesh": MESH, "name": "dp-1", "dataplaneToken": token("dp-1"), "instance": "dp-1"});
    let (status, text) = zone.drain(body).await;
    assert_eq!(status, 200, "{text}");
    let answer: serde_json::Value = serde_json::from_str(&text).unwrap();
    assert_eq!(
        (&answer["applied"], &answer["behind"], &answer["refused"]),
        (&json!(false), &json!(["default.dp-1"]), &json!(["default.dp-2"])),
        "{answer}"
    );
    refuse.abort();
}

/// A restarted sidecar connects while the drain request of its previous process still waits for a replacement proxy.
#[tokio::test]
async fn pending_drain_of_a_replaced_process_does_not_drain_its_successor() {
    let zone = TestZone::start().await;
    let token = |name: &str| zone.token_for(name, "backend");
    let first = |name: &str, run: &str| with_instance(first_request(&format!("default.{name}"), Some(&backend(name))), run);
    // Start a replacement that never becomes ready, to delay the drain.
    let (_starting, mut other) = zone.stream(Some(&token("dp-1")), first("dp-1", "other")).await;
    other.message().await.unwrap().unwrap();
    let (_one, mut responses) = zone.stream(Some(&token("dp-2")), first("dp-2", "run-1")).await;
    responses.message().await.unwrap().unwrap();
    let body = json!({"mesh": MESH, "name": "dp-2", "dataplaneToken": token("dp-2"), "instance": "run-1"});
    let own = token("dp-2");
    let ((status, text), _next) = tokio::join!(zone.drain(body), async {
        let next = zone.stream(Some(&own), first("dp-2", "run-2")).await;
        let _ended = responses.message().await.expect_err("the older stream ends");
        next
    });
    assert_eq!(status, 409, "{text}");
    let inbound = zone.store.view().list(Kind::Dataplane).find(|d| d.name() == "dp-2").unwrap().spec["networking"]["inbound"][0].clone();
    assert_ne!(inbound["health"]["ready"], false, "it is not marked");
}

/// Changes a request so that it looks as if it came from a running Envoy that reconnects.
fn warm(mut request: DeltaDiscoveryRequest) -> DeltaDiscoveryRequest {
    request.initial_resource_versions.insert("self_inbound_dp_http".into(), "1".into());
    request
}

fn phase_of(zone: &TestZone, name: &str) -> ProxyPhase {
    let view = zone.store.view();
    ProxyPhase::of(view.get(&ResourceKey::new(Kind::Dataplane, MESH, name).unwrap()).unwrap())
}

/// Waits until the control plane has handled all earlier changes and stored the derived resources. To detect that, it makes two more
/// changes and waits for each: the control plane finishes one change before it handles the next.
async fn looked(zone: &TestZone) {
    let mut worlds = zone.worlds.clone();
    let timeouts = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"http": {"maxConnectionDuration": "1h"}}}]});
    for _ in 0..2 {
        let name = format!("any-{}", zone.store.view().revision());
        let revision = zone
            .store
            .put(vec![put(Kind::MeshTimeout, MESH, &name, &[], timeouts.clone())])
            .revision;
        let looked = worlds.wait_for(|w| w.zone_revision >= revision);
        wait::within("a look", looked).await.unwrap();
    }
}

/// The drain request of an old sidecar process arrives late, while the restarted sidecar process is reconnecting. The new process must
/// serve traffic again. But a process that sent the drain request itself must keep draining when it reconnects.
#[tokio::test]
async fn reconnecting_process_serves_unless_it_requested_the_drain() {
    let zone = TestZone::start().await;
    let token = zone.token_for("dp-1", "backend");
    let first = |instance: &str| with_instance(first_request("default.dp-1", Some(&backend("dp-1"))), instance);
    let drain = |run: &str| json!({"mesh": MESH, "name": "dp-1", "dataplaneToken": token, "instance": run});
    let away = async || {
        let mut connected = zone.connections.subscribe();
        wait::within("no proxy is connected", connected.wait_for(|c| c.is_empty()))
            .await
            .unwrap();
    };
    let (requests, mut responses) = zone.stream(Some(&token), first("run-2")).await;
    take_all(&requests, &mut responses).await;
    zone.wait("a ready Dataplane", |v| is_ready(v, "dp-1")).await;
    drop((requests, responses));
    away().await;
    assert_eq!(zone.drain(drain("run-1")).await.0, 200);
    assert_eq!(phase_of(&zone, "dp-1"), ProxyPhase::Draining);
    looked(&zone).await;
    assert_eq!(phase_of(&zone, "dp-1"), ProxyPhase::Draining, "it is not that run that left");
    let (requests, mut responses) = zone.stream(Some(&token), warm(first("run-2"))).await;
    responses.message().await.unwrap().unwrap();
    zone.wait("it serves", |v| is_ready(v, "dp-1")).await;
    drop((requests, responses));
    away().await;
    // Now the proxy has left permanently.
    assert_eq!(zone.drain(drain("run-2")).await.0, 200);
    zone.wait("its end", |v| v.list(Kind::Dataplane).count() == 0).await;
}

#[tokio::test]
async fn draining_process_stays_withdrawn_when_its_stream_reconnects() {
    let zone = TestZone::start().await;
    let (token, name) = (zone.token_for("dp-1", "backend"), "dp-1");
    let spec: serde_json::Value = serde_json::from_str(&backend(name)).unwrap();
    let labels = [
        ("kuma.io/workload", "backend"),
        ("kuma.io/zone", "west"),
        (phase::LIFECYCLE, phase::BY_PROXY),
    ];
    zone.store.put(vec![put(
        Kind::Dataplane,
        MESH,
        name,
        &labels,
        json!({"networking": spec["networking"]}),
    )]);
    // No proxy has connected yet, as after a restart of the control plane.
    let body = json!({"mesh": MESH, "name": name, "dataplaneToken": token, "instance": "run-1"});
    assert_eq!(zone.drain(body).await.0, 200);
    let first = with_instance(first_request("default.dp-1", Some(&backend(name))), "run-1");
    let (_requests, mut responses) = zone.stream(Some(&token), warm(first)).await;
    responses.message().await.unwrap().unwrap();
    looked(&zone).await;
    assert!(zone.connections.now().contains_key(&ProxyId::new(MESH, name)));
    assert_eq!(phase_of(&zone, name), ProxyPhase::Draining);
}

/// A mock of the other zones. When it is asked whether they have received a change, it always gives the same answer.
struct FakeZones {
    answer: OtherZoneAcks,
    asked: Mutex<Vec<GlobalRevision>>,
}

impl ZoneAckSource for FakeZones {
    fn have(&self, own: GlobalRevision, _: Duration) -> BoxFuture<'_, OtherZoneAcks> {
        self.asked.lock().push(own);
        let answer = self.answer.clone();
        Box::pin(async move { answer })
    }
}

fn addresses(store: &MemoryStore) -> usize {
    store.view().list(Kind::MeshZoneAddress).count()
}

/// Starts a zone ingress and then drains it. The mock of the other zones replies with `answer`. Returns the zone, the mock and the drain
/// response.
async fn drained_ingress(answer: OtherZoneAcks) -> (TestZone, Arc<FakeZones>, serde_json::Value) {
    let told = Arc::new(FakeZones {
        answer,
        asked: Mutex::default(),
    });
    let zone = TestZone::beside(Some(told.clone())).await;
    let token = ingress_token(&zone);
    let (requests, mut responses) = zone.stream(Some(&token), with_instance(ingress_request(), "run-1")).await;
    let acks = tokio::spawn(async move {
        while let Ok(Some(response)) = responses.message().await {
            requests.send(ack(&response)).await.unwrap();
        }
    });
    zone.wait("the zone's address", |v| v.list(Kind::MeshZoneAddress).count() == 1)
        .await;
    let body = json!({"mesh": MESH, "name": "ingress", "dataplaneToken": token, "instance": "run-1"});
    let (status, text) = zone.drain(body).await;
    assert_eq!(status, 200, "{text}");
    assert_eq!(addresses(&zone.store), 0);
    acks.abort();
    (zone, told, serde_json::from_str(&text).unwrap())
}

#[tokio::test]
async fn ingress_drain_waits_for_confirmation_by_other_zones() {
    let others = OtherZoneAcks {
        confirmed: true,
        ..OtherZoneAcks::default()
    };
    let (zone, told, answer) = drained_ingress(others).await;
    assert_eq!(answer["elsewhere"], json!({"confirmed": true}), "{answer}");
    let asked = told.asked.lock().clone();
    let [asked] = asked.as_slice() else { panic!("{asked:?}") };
    let view = zone.store.view();
    assert_eq!(asked.history, view.history_id());
    assert_eq!(Some(asked.revision), answer["revision"].as_u64());
    let gone = view.changes_since(asked.revision - 1).unwrap().next().unwrap();
    assert!(
        gone.changes
            .iter()
            .any(|c| c.key.kind() == Kind::MeshZoneAddress && c.after.is_none()),
        "it asks for the revision at which the address went"
    );
}

#[tokio::test]
async fn ingress_drain_without_the_global_waits_and_reports_unconfirmed() {
    let others = OtherZoneAcks {
        reason: Some("the global control plane cannot be reached".into()),
        ..OtherZoneAcks::default()
    };
    let began = Instant::now();
    let (_zone, _told, answer) = drained_ingress(others).await;
    assert_eq!(
        answer["elsewhere"],
        json!({"confirmed": false, "reason": "the global control plane cannot be reached"}),
        "{answer}"
    );
    assert!(began.elapsed() >= Duration::from_secs(5), "it is on its way, perhaps");
}

#[tokio::test]
async fn sidecar_drain_does_not_consult_other_zones() {
    let told = Arc::new(FakeZones {
        answer: OtherZoneAcks::default(),
        asked: Mutex::default(),
    });
    let zone = TestZone::beside(Some(told.clone())).await;
    let token = zone.token_for("dp-1", "backend");
    let (requests, mut responses) = zone
        .stream(Some(&token), first_request("default.dp-1", Some(&backend("dp-1"))))
        .await;
    responses.message().await.unwrap().unwrap();
    drop((requests, responses));
    let mut connected = zone.connections.subscribe();
    wait::within("no proxy is connected", connected.wait_for(|c| c.is_empty()))
        .await
        .unwrap();
    let (status, text) = zone.drain(json!({"mesh": MESH, "name": "dp-1", "dataplaneToken": token})).await;
    assert_eq!(status, 200, "{text}");
    assert!(!text.contains("elsewhere") && told.asked.lock().is_empty(), "{text}");
}
