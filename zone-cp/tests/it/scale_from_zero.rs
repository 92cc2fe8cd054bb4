//! Tests scaling from zero without a Kubernetes cluster: which routes hold requests back, and when the control plane releases those
//! requests.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures::future::join_all;
use serde_json::json;
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};
use ursa_model::{Kind, labels as label};
use ursa_runtime::tasks::TaskGroup;
use ursa_state::events::{EventReason, EventRecorder, NewEvent};
use ursa_test_kit::wait;
use ursa_zone_cp::{connections::ProxyRegistry, scale_from_zero::ServiceActivator};
use ursa_zone_envoy::{ProxyConfigEncoder, build_tracked, snapshot::XdsType};
use ursa_zone_world::{proxy::ProxyId, world::ZoneSnapshot};
use ursa_zone_xds::holds::{MAX_HOLD_TIME, ScaleFromZeroHold};

use crate::{
    demo::{changed, demo},
    support::{MESH, ZoneFixture, labels},
};

/// Stores the Service `web` in the namespace `shop`. `deployment` is the value of its scale-from-zero label.
fn put_web(zone: &mut ZoneFixture, state: &str, deployment: &str) {
    let labels = labels([
        (label::DISPLAY_NAME, "web"),
        (label::MESH, MESH),
        (label::ORIGIN, "zone"),
        (label::ZONE, "east"),
        (label::K8S_NAMESPACE, "shop"),
        (label::MANAGED_BY, label::K8S_CONTROLLER),
        ("ursa.io/scale-from-zero", deployment),
    ]);
    let spec = json!({"state": state, "selector": {"dataplaneLabels": {"matchLabels": {"app": "web"}}}, "ports": [{"port": 80, "appProtocol": "http"}]});
    zone.put(Kind::MeshService, "web.shop", labels, spec);
}

fn zone_with_web(state: &str, deployment: &str) -> ZoneFixture {
    let (mut zone, _) = demo();
    let web = json!({"kind": "MeshService", "labels": {label::DISPLAY_NAME: "web", label::K8S_NAMESPACE: "shop"}, "port": 80});
    let networking = json!({"address": "10.0.0.8", "inbound": [{"port": 8080}], "outbound": [{"port": 20001, "backendRef": web}]});
    zone.put_dataplane("caller-1", "caller", networking);
    zone.issue("caller-1", "caller");
    put_web(&mut zone, state, deployment);
    zone
}

#[test]
fn only_the_route_to_a_labelled_service_without_pods_holds_requests() {
    let holds = |state, deployment| format!("{:?}", zone_with_web(state, deployment).plan("caller-1").routes).contains("web.shop");
    assert!(holds("Unavailable", "web"));
    assert!(!holds("Available", "web") && !holds("Unavailable", ""));
}

#[test]
fn service_that_stops_changes_no_listener() {
    let (mut zone, encoder) = (zone_with_web("Available", "web"), ProxyConfigEncoder::default());
    let before = zone.world();
    put_web(&mut zone, "Unavailable", "web");
    let built = |world| build_tracked(world, &ProxyId::new(MESH, "caller-1"), &encoder).unwrap();
    let after = zone.next_world(&before);
    let (old, reads) = built(&before);
    assert!(reads.is_affected_by(&after.changes[MESH]));
    let kinds: Vec<_> = changed(&old, &built(&after).0).into_iter().map(|(kind, _)| kind).collect();
    assert_eq!(kinds, [XdsType::Route]);
}

#[test]
fn state_of_a_service_that_does_not_scale_from_zero_concerns_no_proxy() {
    let mut zone = zone_with_web("Available", "");
    let before = zone.world();
    put_web(&mut zone, "Unavailable", "");
    assert_eq!(zone.next_world(&before).changes[MESH].topics, [].into());
}

#[test]
fn requests_to_a_multi_zone_service_are_held_once_it_runs_in_no_zone() {
    let mut zone = zone_with_web("Unavailable", "web");
    let put_in_west = |zone: &mut ZoneFixture, state: &str| {
        let labels = labels([(label::DISPLAY_NAME, "web"), (label::ORIGIN, "global"), (label::ZONE, "west")]);
        let spec = json!({"state": state, "selector": {}, "ports": [{"port": 80, "appProtocol": "http"}]});
        zone.put(Kind::MeshService, "web-west", labels, spec);
    };
    let outbound = json!({"port": 20001, "backendRef": {"kind": "MeshMultiZoneService", "name": "everywhere", "port": 80}});
    zone.put_dataplane("caller-1", "caller", json!({"address": "10.0.0.8", "outbound": [outbound]}));
    put_in_west(&mut zone, "Available");
    let spec =
        json!({"selector": {"meshService": {"matchLabels": {label::DISPLAY_NAME: "web"}}}, "ports": [{"port": 80, "appProtocol": "http"}]});
    zone.put(
        Kind::MeshMultiZoneService,
        "everywhere",
        labels([(label::DISPLAY_NAME, "everywhere")]),
        spec,
    );
    let (before, encoder) = (zone.world(), ProxyConfigEncoder::default());
    let built = |world| build_tracked(world, &ProxyId::new(MESH, "caller-1"), &encoder).unwrap();
    let (old, reads) = built(&before);

    put_in_west(&mut zone, "Unavailable");
    let after = zone.next_world(&before);
    assert!(reads.is_affected_by(&after.changes[MESH]));
    let kinds: Vec<_> = changed(&old, &built(&after).0).into_iter().map(|(kind, _)| kind).collect();
    assert_eq!(kinds, [XdsType::Route]);
}

struct Plane {
    starter: ServiceActivator,
    worlds: watch::Sender<Arc<ZoneSnapshot>>,
    events: mpsc::Receiver<NewEvent>,
    /// Number of scale requests that the cluster received.
    asked: Arc<AtomicUsize>,
}

/// Builds a control plane whose cluster gives `answer` to each scale request.
fn plane(answer: Result<bool, String>) -> Plane {
    let worlds = watch::Sender::new(Arc::new(zone_with_web("Unavailable", "web-v2").world()));
    let ((recorder, events), asked) = (EventRecorder::new(), Arc::new(AtomicUsize::new(0)));
    let count = asked.clone();
    let starter = ServiceActivator {
        worlds: worlds.subscribe(),
        connections: ProxyRegistry::default(),
        events: recorder,
        tasks: TaskGroup::new(),
        scale: Arc::new(move |namespace, name| {
            assert_eq!((namespace, name), ("shop", "web-v2"));
            count.fetch_add(1, Ordering::Relaxed);
            Box::pin(std::future::ready(answer.clone()))
        }),
        starts: Arc::default(),
    };
    Plane {
        starter,
        worlds,
        events,
        asked,
    }
}

/// Returns how long the control plane holds back a request to this service.
async fn held(starter: &ServiceActivator, service: &str) -> Duration {
    let began = Instant::now();
    let hold = ScaleFromZeroHold {
        mesh: MESH.into(),
        services: vec![service.into()],
    };
    starter.hold(&hold).await;
    began.elapsed()
}

#[tokio::test(start_paused = true)]
async fn concurrent_held_requests_trigger_one_scale_up_and_then_proceed() {
    let mut plane = plane(Ok(true));
    let start = Duration::from_secs(7);
    let (times, ()) = tokio::join!(join_all((0..100).map(|_| held(&plane.starter, "web.shop"))), async {
        assert_eq!(plane.events.recv().await.unwrap().reason, EventReason::ScaledFromZero);
        tokio::time::advance(start).await;
        plane.worlds.send_replace(Arc::new(zone_with_web("Available", "web-v2").world()));
    });
    assert!(times.iter().all(|time| (start..MAX_HOLD_TIME).contains(time)), "{times:?}");
    // No scale request is sent for `web`, which already runs (an Envoy with an outdated route may still ask for it). None is sent for
    // services without scale-from-zero, or for unknown services.
    for service in ["web.shop", "backend", "nothing"] {
        assert!(held(&plane.starter, service).await < start);
    }
    assert_eq!(plane.asked.load(Ordering::Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn after_a_failed_start_requests_fail_at_once_until_the_next_try() {
    for (answer, first, why) in [
        (Ok(false), MAX_HOLD_TIME, "no Pod was ready"),
        (Err("refused".into()), Duration::ZERO, "refused"),
    ] {
        let mut plane = plane(answer);
        assert_eq!(held(&plane.starter, "web.shop").await, first);
        let event = plane.events.recv().await.unwrap();
        assert!(
            event.reason == EventReason::ScaleFromZeroFailed && event.message.contains(why),
            "{event:?}"
        );
        assert_eq!(held(&plane.starter, "web.shop").await, Duration::ZERO);
        assert_eq!(plane.asked.load(Ordering::Relaxed), 1);
        tokio::time::advance(MAX_HOLD_TIME).await;
        wait::until("the failed start is forgotten", async || plane.starter.starts.lock().is_empty()).await;
        assert_eq!(held(&plane.starter, "web.shop").await, first);
        assert_eq!(plane.asked.load(Ordering::Relaxed), 2);
    }
}
