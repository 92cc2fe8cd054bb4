//! Tests the events that a proxy's stream and bootstrap cause.

use std::sync::Arc;

use prost_types::{Struct, value::Kind as ValueKind};
use serde_json::{Value, json};
use ursa_model::{Kind, Timestamp};
use ursa_policy::ServiceDestination;
use ursa_proto::discovery::{DeltaDiscoveryRequest, ErrorDetail};
use ursa_state::events::{EventReason, NewEvent};
use ursa_test_kit::wait;
use ursa_zone_world::world::ZoneSnapshot;

use crate::common::{MESH, TestZone, backend, first_request, put};

/// Collects the events about the proxy `web` until one event has the given `reason`.
async fn until(zone: &TestZone, reason: EventReason) -> Vec<NewEvent> {
    let mut found = Vec::new();
    wait::until(&format!("the event {reason:?}"), async || {
        found.extend(zone.happened());
        let reasons: Vec<_> = found.iter().map(|report: &NewEvent| report.reason).collect();
        if reasons.contains(&reason) { Ok(()) } else { Err(reasons) }
    })
    .await;
    let is_of_web =
        |report: &NewEvent| (report.subject.kind == "Dataplane", &*report.subject.mesh, &*report.subject.name) == (true, MESH, "web");
    assert!(found.iter().all(is_of_web), "{found:?}");
    found
}

#[tokio::test]
async fn rejected_proxy_emits_a_throttled_event_with_the_reason() {
    let zone = TestZone::start().await;
    let token = zone.token_for("other", "backend");
    for _ in 0..3 {
        let first = first_request("default.web", Some(&backend("web")));
        let (_requests, mut responses) = zone.stream(Some(&token), first).await;
        responses.message().await.unwrap_err();
    }
    let refused = until(&zone, EventReason::ProxyRefused).await;
    assert_eq!(refused.len(), 1, "once a minute: {refused:?}");
    assert!(
        refused[0].message.contains("from 127.0.0.1") && refused[0].message.contains("other"),
        "{refused:?}"
    );

    let request = json!({"mesh": MESH, "name": "web", "dataplaneToken": token, "dataplaneResource": backend("web"),
        "features": ["feature-tells-refusals"]});
    assert_eq!(zone.post("/bootstrap", request.to_string()).await.0, 401);
    let refused = until(&zone, EventReason::ProxyRefused).await;
    assert!(
        refused[0].message.starts_with("its bootstrap from 127.0.0.1 was refused: "),
        "{refused:?}"
    );
    assert!(!refused[0].message.contains(&token), "no token in an event");
}

#[tokio::test]
async fn start_from_stored_config_emits_an_event_unless_it_is_old_or_unreadable() {
    let (now, written) = (Timestamp(Timestamp::now().0 / 1000 * 1000), Timestamp(1_700_000_000_000));
    for (started, is_recorded) in [(now.rfc3339(), true), (written.rfc3339(), false), ("soon".to_owned(), false)] {
        let zone = TestZone::start().await;
        let times = [
            ("ursa.io/started-from-stored-config", started),
            ("ursa.io/stored-config-written", written.rfc3339()),
        ];
        let fields = times.map(|(key, time)| (key.to_owned(), time.into())).into();
        let mut first = first_request("default.web", Some(&backend("web")));
        let metadata = first.node.as_mut().unwrap().metadata.as_mut().unwrap();
        let dynamic = ValueKind::StructValue(Struct { fields });
        metadata.fields.insert("dynamicMetadata".to_owned(), dynamic.into());
        let (requests, mut responses) = zone.stream(Some(&zone.token_for("web", "backend")), first).await;
        responses.message().await.unwrap().unwrap();
        drop((requests, responses));
        let events = until(&zone, EventReason::ProxyDisconnected).await;
        let event = events
            .into_iter()
            .find(|event| event.reason == EventReason::StartedFromStoredConfig);
        let times = event
            .and_then(|event| event.details)
            .map(|details| (details.started, details.written));
        assert_eq!(times, is_recorded.then_some((Some(now.0), Some(written.0))));
    }
}

#[tokio::test]
async fn proxy_connect_nack_and_disconnect_emit_events() {
    let zone = TestZone::start().await;
    let token = zone.token_for("web", "backend");
    let (requests, mut responses) = zone.stream(Some(&token), first_request("default.web", Some(&backend("web")))).await;
    until(&zone, EventReason::ProxyConnected).await;
    let response = responses.message().await.unwrap().unwrap();
    let words = "cannot do <this>\nat 'all'";
    let nack = DeltaDiscoveryRequest {
        type_url: response.type_url,
        response_nonce: response.nonce,
        error_detail: Some(ErrorDetail {
            code: 13,
            message: words.to_owned(),
        }),
        ..DeltaDiscoveryRequest::default()
    };
    requests.send(nack).await.unwrap();
    let refused = until(&zone, EventReason::ConfigRefused).await.pop().unwrap();
    assert!(
        refused.message.starts_with("its Envoy refused clusters (") && refused.message.ends_with(words),
        "{refused:?}"
    );
    drop((requests, responses));
    let left = until(&zone, EventReason::ProxyDisconnected).await.pop().unwrap();
    assert!(left.message.starts_with("its configuration stream ended: "), "{left:?}");
}

#[tokio::test]
async fn incomplete_configuration_emits_one_event_per_change() {
    let zone = TestZone::start().await;
    let mut dataplane: Value = serde_json::from_str(&backend("web")).unwrap();
    let to = |name: &str| json!({"kind": "MeshService", "name": name, "port": 80});
    dataplane["networking"]["outbound"] = json!([{"port": 9000, "backendRef": to("a")}, {"port": 9001, "backendRef": to("b")}]);
    let token = zone.token_for("web", "backend");
    let first = first_request("default.web", Some(&dataplane.to_string()));
    let (_requests, _responses) = zone.stream(Some(&token), first).await;
    let told = until(&zone, EventReason::ConfigIncomplete).await.pop().unwrap();
    let of = |port: u16, name: &str| format!("outbound 127.0.0.1:{port} is left out: there is no MeshService {name} with port 80");
    assert_eq!(
        told.message,
        format!("its configuration is incomplete: {}; {}", of(9000, "a"), of(9001, "b"))
    );

    // The first version of the service (port 81) causes a rebuild, but the same outbound is still missing. The second version has the right
    // port.
    for port in [81, 80] {
        let service = json!({"ports": [{"port": port}]});
        zone.store.put(vec![put(Kind::MeshService, MESH, "a", &[], service)]);
        let mut worlds = zone.worlds.clone();
        let has_port = |world: &Arc<ZoneSnapshot>| {
            let services = world.mesh(MESH).into_iter().flat_map(|mesh| mesh.destinations.iter());
            services.flat_map(ServiceDestination::ports).any(|has| has.port == port)
        };
        worlds.wait_for(has_port).await.unwrap();
    }
    let told = until(&zone, EventReason::ConfigIncomplete).await;
    assert_eq!(told.len(), 1, "{told:?}");
    assert_eq!(told[0].message, format!("its configuration is incomplete: {}", of(9001, "b")));
}
