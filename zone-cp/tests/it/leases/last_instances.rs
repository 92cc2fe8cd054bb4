//! Tests that a disconnected proxy outlasts its lease while nothing else can take its calls, and that it is removed in the end.

use ursa_traffic::{CallCounts, Reason};

use super::*;

const PORT: &str = "kri_msvc_default_west__pay_http";
const DAY: Duration = Duration::from_secs(24 * 3600);

fn proxy_of(workload: &str, name: &str, spec: Value) -> WriteOp {
    put(
        Kind::Dataplane,
        MESH,
        name,
        &[("kuma.io/workload", workload), LABELS[1], LABELS[2], LABELS[3]],
        spec,
    )
}

fn ingress(name: &str, address: &str) -> WriteOp {
    let listener = json!({"type": "ZoneIngress", "address": address, "port": 10001, "name": "ingress"});
    proxy_of(
        "ingress",
        name,
        json!({"networking": {"address": address, "listeners": [listener]}}),
    )
}

/// A zone in which `dp-1` stays connected, and the proxy `last` is about to disconnect.
struct CutOff {
    store: MemoryStore,
    plane: Plane,
    _other: StreamRegistration,
}

impl CutOff {
    async fn start(ops: Vec<WriteOp>) -> (Self, StreamRegistration) {
        let store = MemoryStore::new();
        store.put([vec![put(Kind::Mesh, "", MESH, &[], json!({})), dataplane("dp-1", 1)], ops].concat());
        let plane = start(&store);
        let (other, last) = (plane.connect("dp-1"), plane.connect("last"));
        pass(STEP).await;
        (
            Self {
                store,
                plane,
                _other: other,
            },
            last,
        )
    }

    /// Disconnects the only instance of `pay`, and waits beyond its lease.
    async fn instance() -> Self {
        let (zone, _) = Self::start(vec![proxy_of("pay", "last", spec(9))]).await;
        pass(LEASE * 2).await;
        assert!(zone.has_last());
        zone
    }

    fn has_last(&self) -> bool {
        names(&self.store).contains(&"last".to_owned())
    }

    /// Lets each caller report one call to `pay` every second, for a lease. `None` is a call that succeeds.
    async fn call(&self, callers: &[Option<Reason>]) {
        for _ in 0..LEASE.as_secs() {
            for reason in callers {
                let counts = CallCounts {
                    requests: 1,
                    status_5xx: reason.is_some().into(),
                    reasons: reason.iter().map(|reason| (*reason, 1)).collect(),
                    ..CallCounts::default()
                };
                self.plane.connections.note_call_result("west", PORT, &counts);
            }
            pass(STEP).await;
        }
    }

    fn state(&self) -> Value {
        let key = ResourceKey::new(Kind::MeshService, MESH, "pay").unwrap();
        self.store.view().get(&key).unwrap().spec["state"].clone()
    }
}

#[tokio::test(start_paused = true)]
async fn last_instance_stays_while_calls_are_answered_and_is_lost_when_none_connects() {
    let mut zone = CutOff::instance().await;
    zone.call(&[None, Some(Reason::Unreachable)]).await;
    zone.call(&[Some(Reason::Status(500))]).await;
    assert_eq!((labelled(&zone.store), zone.state()), (vec!["last".to_owned()], json!("Available")));
    zone.plane.events.try_recv().unwrap_err();
    zone.call(&[Some(Reason::Unreachable)]).await;
    assert!(!zone.has_last());
    assert_eq!(zone.plane.events.try_recv().unwrap().reason.name(), "ProxyLost");
}

#[tokio::test(start_paused = true)]
async fn last_instance_is_removed_a_day_after_its_last_answer() {
    let zone = CutOff::instance().await;
    tokio::time::advance(DAY / 2).await;
    zone.call(&[None]).await;
    for stays in [true, false] {
        tokio::time::advance(DAY * 3 / 4).await;
        pass(STEP).await;
        assert_eq!(zone.has_last(), stays);
    }
}

#[tokio::test(start_paused = true)]
async fn last_instance_is_removed_when_a_connected_proxy_takes_its_service_or_its_address() {
    for (workload, host) in [("pay", 10), ("cart", 9)] {
        let zone = CutOff::instance().await;
        zone.store.put(vec![proxy_of(workload, "new", spec(host))]);
        pass(STEP * 10).await;
        assert!(zone.has_last(), "the new proxy has not connected");
        let _new = zone.plane.connect("new");
        pass(STEP * 10).await;
        assert!(!zone.has_last(), "{workload}");
    }
}

#[tokio::test(start_paused = true)]
async fn last_instance_that_reconnects_stays_and_loses_its_label() {
    let zone = CutOff::instance().await;
    let _last = zone.plane.connect("last");
    zone.call(&[Some(Reason::Unreachable)]).await;
    assert!(zone.has_last() && labelled(&zone.store).is_empty());
}

#[tokio::test(start_paused = true)]
async fn last_instance_with_a_revoked_token_gets_only_its_lease() {
    let (zone, last) = CutOff::start(vec![proxy_of("pay", "last", spec(9))]).await;
    last.mark_revoked();
    drop(last);
    pass(LEASE + STEP * 2).await;
    assert!(!zone.has_last());
}

#[tokio::test(start_paused = true)]
async fn last_instance_of_a_multi_zone_service_makes_its_zone_the_last_choice() {
    let selector = json!({"meshService": {"matchLabels": {"kuma.io/display-name": "pay"}}});
    let multi = put(
        Kind::MeshMultiZoneService,
        MESH,
        "all",
        &[],
        json!({"selector": selector, "ports": [{"port": 8080}]}),
    );
    let (zone, _) = CutOff::start(vec![proxy_of("pay", "last", spec(9)), multi]).await;
    pass(LEASE * 2).await;
    assert_eq!((zone.has_last(), zone.state()), (true, json!("Unavailable")));
    let _last = zone.plane.connect("last");
    pass(STEP).await;
    assert_eq!(zone.state(), "Available");
}

#[tokio::test(start_paused = true)]
async fn last_ingress_stays_until_another_one_connects() {
    let (zone, _) = CutOff::start(vec![ingress("last", "127.0.2.8")]).await;
    pass(LEASE * 2).await;
    assert!(zone.has_last());
    zone.store.put(vec![ingress("new", "127.0.2.9")]);
    let _new = zone.plane.connect("new");
    pass(STEP * 10).await;
    assert!(!zone.has_last());
}
