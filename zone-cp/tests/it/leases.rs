//! Tests how long a Dataplane is kept after its proxy has disconnected. The tests use a paused clock, so they never wait in real time.
#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::{sync::Arc, time::Duration};

use crate::common::{MESH, MemoryStore, put};
use serde_json::{Value, json};
use tokio::sync::watch;
use ursa_model::{
    Kind, ResourceKey, ZoneName,
    service_labels::{POD_PHASE, TERMINATING},
};
use ursa_runtime::tasks::{TaskExitPolicy, TaskGroup};
use ursa_state::{ObservedStateStore, PutOp, WriteOp};
use ursa_test_kit::wait;
use ursa_zone_cp::{
    connections::{ProxyRegistry, StreamRegistration},
    ingresses::IngressReachability,
    leases::{LEASE, LEASE_OF_MANY},
    reconcile::ZoneReconciler,
    to_store::ChangesetProposer,
};
use ursa_zone_world::{
    phase,
    proxy::{NewProxyStream, ProxyId, SidecarProcessIdentity},
    world::ZoneSnapshot,
};

mod last_instances;

const STEP: Duration = Duration::from_secs(1);

struct Plane {
    tasks: TaskGroup,
    connections: ProxyRegistry,
    worlds: watch::Receiver<Arc<ZoneSnapshot>>,
    events: tokio::sync::mpsc::Receiver<ursa_state::events::NewEvent>,
}

/// Starts a control plane on the existing content of `store`.
fn start(store: &MemoryStore) -> Plane {
    let zone: ZoneName = "west".parse().unwrap();
    let (worlds, seen) = watch::channel(Arc::new(ZoneSnapshot::empty(zone.clone())));
    let (tasks, connections) = (TaskGroup::new(), ProxyRegistry::default());
    let propose: Arc<dyn ChangesetProposer> = Arc::new(store.clone());
    let (recorder, events) = ursa_state::events::EventRecorder::new();
    let reconciler = ZoneReconciler {
        zone,
        views: store.subscribe(),
        connections: connections.clone(),
        reachability: IngressReachability::default(),
        store: propose,
        worlds,
        observed: ObservedStateStore::default(),
        events: recorder,
        issuer_keys: None,
        sign: ursa_zone_cp::signing::signers(None, None),
        other_zones: None,
    };
    tasks.spawn("reconcile", TaskExitPolicy::Shutdown, |cancel| reconciler.run(cancel));
    Plane {
        tasks,
        connections,
        worlds: seen,
        events,
    }
}

impl Plane {
    fn connect(&self, name: &str) -> StreamRegistration {
        self.connect_as(name, None)
    }

    /// Connects a proxy. `run` is the instance ID of its sidecar process.
    fn connect_as(&self, name: &str, run: Option<&str>) -> StreamRegistration {
        let new = NewProxyStream {
            warm: true,
            peer: SidecarProcessIdentity {
                address: None,
                instance: run.map(Into::into),
            },
            ..NewProxyStream::default()
        };
        self.connections.register(ProxyId::new(MESH, name), new).unwrap()
    }
}

fn spec(host: u8) -> Value {
    json!({"networking": {"address": format!("127.0.2.{host}"), "inbound": [{"port": 8080, "name": "http", "protocol": "http"}]}})
}

const LABELS: [(&str, &str); 4] = [
    ("kuma.io/workload", "backend"),
    ("kuma.io/zone", "west"),
    ("kuma.io/origin", "zone"),
    ("ursa.io/lifecycle", "proxy"),
];

fn dataplane(name: &str, host: u8) -> WriteOp {
    put(Kind::Dataplane, MESH, name, &LABELS, spec(host))
}

/// Marks a Dataplane as draining. `run` is the instance ID of the sidecar process that requests the drain.
fn drain(store: &MemoryStore, name: &str, run: Option<&str>) {
    let stored = store
        .view()
        .get(&ResourceKey::new(Kind::Dataplane, MESH, name).unwrap())
        .unwrap()
        .clone();
    store.put(vec![phase::drain(&stored, run).unwrap()]);
}

fn is_draining(store: &MemoryStore, name: &str) -> bool {
    let view = store.view();
    let stored = view.list(Kind::Dataplane).find(|d| d.name() == name).unwrap();
    phase::ProxyPhase::of(stored) == phase::ProxyPhase::Draining
}

fn store() -> MemoryStore {
    let store = MemoryStore::new();
    store.put(vec![
        put(Kind::Mesh, "", MESH, &[], json!({})),
        dataplane("dp-1", 1),
        dataplane("dp-2", 2),
        dataplane("dp-3", 3),
    ]);
    store
}

fn names(store: &MemoryStore) -> Vec<String> {
    store.view().list(Kind::Dataplane).map(|d| d.name().to_owned()).collect()
}

/// Advances the clock in steps, so that every timer in between fires.
async fn pass(time: Duration) {
    let mut left = time;
    while !left.is_zero() {
        let step = left.min(STEP);
        tokio::time::advance(step).await;
        for _ in 0..50 {
            tokio::task::yield_now().await;
        }
        left -= step;
    }
}

#[tokio::test(start_paused = true)]
async fn terminating_pods_proxy_is_not_reported_lost_and_stays_while_connected() {
    let store = store();
    for name in ["dp-1", "dp-2"] {
        let view = store.view();
        let stored = view.list(Kind::Dataplane).find(|d| d.name() == name).unwrap();
        let mut labels = stored.labels.clone();
        labels.insert(POD_PHASE.to_owned(), TERMINATING.to_owned());
        store.put(vec![phase::relabel(stored, labels).unwrap()]);
    }
    let mut plane = start(&store);
    let _stays = plane.connect("dp-1");
    pass(LEASE * 3).await;
    assert_eq!(names(&store), ["dp-1"]);
    assert_eq!(plane.events.try_recv().unwrap().subject.name, "dp-3");
    plane.events.try_recv().unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn only_a_proxy_that_did_not_drain_is_lost() {
    let store = store();
    let mut plane = start(&store);
    let (_stays, leaves, dies) = (plane.connect("dp-1"), plane.connect_as("dp-2", Some("a")), plane.connect("dp-3"));
    pass(STEP).await;
    drain(&store, "dp-2", Some("a"));
    drop((leaves, dies));
    pass(LEASE * 3).await;
    assert_eq!(names(&store), ["dp-1"]);
    let lost = plane.events.try_recv().unwrap();
    assert_eq!((lost.reason.name(), lost.subject.name.as_str()), ("ProxyLost", "dp-3"));
    let details = lost.details.unwrap();
    assert_eq!((details.workload.as_str(), details.ingress), ("backend", false));
    assert!(
        lost.message.starts_with("the proxy of workload backend at 127.0.2.3 disconnected"),
        "{}",
        lost.message
    );
    plane.events.try_recv().unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn control_plane_that_starts_with_nobody_connected_keeps_every_endpoint() {
    let store = store();
    let plane = start(&store);
    pass(LEASE * 10).await;
    assert_eq!(names(&store), ["dp-1", "dp-2", "dp-3"], "who is cut off must not judge");
    let world = plane.worlds.borrow().clone();
    assert_eq!(world.mesh(MESH).unwrap().dataplanes.size(), 3);
    // When the first proxy reconnects, the Dataplanes of the others must still exist. Their leases start again at this moment.
    let _one = plane.connect("dp-1");
    pass(LEASE - STEP * 2).await;
    assert_eq!(names(&store), ["dp-1", "dp-2", "dp-3"]);
    let _two = plane.connect("dp-2");
    pass(STEP * 4).await;
    assert_eq!(
        names(&store),
        ["dp-1", "dp-2"],
        "one that does not come back within its lease is gone"
    );
    pass(LEASE * 3).await;
    assert_eq!(names(&store), ["dp-1", "dp-2"]);
}

#[tokio::test(start_paused = true)]
async fn control_plane_restart_renews_every_lease() {
    let store = store();
    let plane = start(&store);
    let held = [plane.connect("dp-1"), plane.connect("dp-2"), plane.connect("dp-3")];
    pass(STEP).await;
    let [one, two, three] = held;
    drop(three);
    pass(LEASE / 2).await;
    plane.tasks.shutdown(STEP).await;
    drop((one, two));
    let plane = start(&store);
    let _one = plane.connect("dp-1");
    let _two = plane.connect("dp-2");
    pass(LEASE - STEP * 2).await;
    assert_eq!(names(&store).len(), 3, "counted from the start, not from when the stream ended");
    pass(STEP * 4).await;
    assert_eq!(names(&store), ["dp-1", "dp-2"]);
}

#[tokio::test(start_paused = true)]
async fn drained_proxy_is_removed_at_disconnect_and_others_at_lease_expiry() {
    let store = store();
    let plane = start(&store);
    let held = [plane.connect("dp-1"), plane.connect("dp-2"), plane.connect("dp-3")];
    pass(STEP).await;
    drain(&store, "dp-2", None);
    pass(LEASE * 2).await;
    assert_eq!(names(&store).len(), 3, "while it drains it stays");
    let [_one, two, three] = held;
    drop((two, three));
    pass(STEP).await;
    assert_eq!(names(&store), ["dp-1", "dp-3"]);
    pass(LEASE).await;
    assert_eq!(names(&store), ["dp-1"]);
}

#[tokio::test(start_paused = true)]
async fn draining_proxy_gets_a_lease_after_a_control_plane_start() {
    let store = store();
    drain(&store, "dp-2", None);
    let plane = start(&store);
    let _one = plane.connect("dp-1");
    pass(LEASE / 2).await;
    assert!(
        store
            .view()
            .get(&ResourceKey::new(Kind::Dataplane, MESH, "dp-2").unwrap())
            .is_some(),
        "its stream may be on its way back"
    );
}

/// A proxy counts as shut down gracefully only if its current sidecar process requested the drain. In this test the previous process sends
/// a late drain request, while the stream of the current process is broken.
#[tokio::test(start_paused = true)]
async fn process_that_did_not_request_the_drain_serves_on_reconnect() {
    let store = store();
    let plane = start(&store);
    let held = [
        plane.connect("dp-1"),
        plane.connect_as("dp-2", Some("run-2")),
        plane.connect_as("dp-3", Some("run-3")),
    ];
    pass(STEP).await;
    let [_one, two, three] = held;
    drop((two, three));
    pass(STEP).await;
    drain(&store, "dp-2", Some("run-1"));
    drain(&store, "dp-3", Some("run-3"));
    pass(STEP).await;
    assert_eq!(
        names(&store),
        ["dp-1", "dp-2"],
        "one left as it said it would, of the other nothing is known"
    );
    assert!(is_draining(&store, "dp-2"));
    let _two = plane.connect_as("dp-2", Some("run-2"));
    pass(STEP).await;
    assert!(!is_draining(&store, "dp-2"), "this run never asked");
    let stored = store.view().list(Kind::Dataplane).find(|d| d.name() == "dp-2").unwrap().clone();
    assert_eq!(stored.spec, (Kind::Dataplane.descriptor().canonical)(spec(2)).unwrap());
    pass(LEASE * 2).await;
    assert_eq!(names(&store), ["dp-1", "dp-2"]);
}

#[tokio::test(start_paused = true)]
async fn process_that_requested_a_drain_keeps_draining_on_reconnect() {
    let store = store();
    drain(&store, "dp-2", Some("run-2"));
    drain(&store, "dp-3", None);
    let plane = start(&store);
    let _held = [
        plane.connect("dp-1"),
        plane.connect_as("dp-2", Some("run-2")),
        plane.connect("dp-3"),
    ];
    pass(LEASE * 2).await;
    assert!(is_draining(&store, "dp-2"), "it is about to end");
    assert!(is_draining(&store, "dp-3"), "of a stock proxy its Envoy's health tells");
}

/// The operator sets `state` and `health` to the same values that a drain would set.
#[tokio::test(start_paused = true)]
async fn operator_set_not_ready_state_is_not_treated_as_a_drain() {
    let store = store();
    let mut off = spec(2);
    let first = off["networking"]["inbound"][0].clone();
    let mut second = first.clone();
    second["port"] = json!(8081);
    second["name"] = json!("admin");
    second["state"] = json!("NotReady");
    second["health"] = json!({"ready": false});
    off["networking"]["inbound"] = json!([first, second]);
    let op = put(Kind::Dataplane, MESH, "dp-2", &LABELS, off);
    let WriteOp::Put(PutOp { spec: wanted, .. }) = &op else {
        panic!("{op:?}")
    };
    let wanted = wanted.clone();
    store.put(vec![op]);
    let plane = start(&store);
    let (_one, two) = (plane.connect("dp-1"), plane.connect("dp-2"));
    pass(STEP).await;
    let stored = store.view().list(Kind::Dataplane).find(|d| d.name() == "dp-2").unwrap().clone();
    assert_eq!(stored.spec, wanted, "it stays as it was written");
    drop(two);
    pass(LEASE / 2).await;
    assert!(names(&store).contains(&"dp-2".to_owned()), "it did not leave in order");
    pass(LEASE).await;
    assert!(!names(&store).contains(&"dp-2".to_owned()));
}

/// After a restart of the control plane, most proxies need longer than a lease to reconnect, because their handshakes queue up.
#[tokio::test(start_paused = true)]
async fn mass_disconnect_delays_the_removal_of_proxies() {
    let store = MemoryStore::new();
    let all = (0..50).map(|n| dataplane(&format!("dp-{n:02}"), n + 1));
    store.put([put(Kind::Mesh, "", MESH, &[], json!({}))].into_iter().chain(all).collect());
    let plane = start(&store);
    let mut held = vec![plane.connect("dp-00")];
    pass(LEASE * 3).await;
    assert_eq!(names(&store).len(), 50);
    held.extend((1..45).map(|n| plane.connect(&format!("dp-{n:02}"))));
    pass(LEASE - STEP * 2).await;
    assert_eq!(names(&store).len(), 50, "the last ones have a whole lease from now on");
    pass(STEP * 4).await;
    assert_eq!(names(&store).len(), 45);
    // Most proxies disconnect and never return. Their Dataplanes are kept for longer than one lease, but are removed eventually.
    held.truncate(5);
    pass(LEASE * 3).await;
    assert_eq!(names(&store).len(), 45);
    pass(LEASE_OF_MANY).await;
    assert_eq!(names(&store).len(), 5);
}

fn labelled(store: &MemoryStore) -> Vec<String> {
    let view = store.view();
    let labelled = view.list(Kind::Dataplane).filter(|d| ursa_model::proxy_faults::is_disconnected(d));
    labelled.map(|d| d.name().to_owned()).collect()
}

#[tokio::test(start_paused = true)]
async fn single_disconnected_proxy_is_labelled_until_it_returns() {
    let store = store();
    let plane = start(&store);
    let (_one, _two, three) = (plane.connect("dp-1"), plane.connect("dp-2"), plane.connect("dp-3"));
    pass(STEP).await;
    drop(three);
    pass(STEP * 3).await;
    assert!(labelled(&store).is_empty(), "it may reconnect at once");
    pass(STEP * 5).await;
    assert_eq!(labelled(&store), ["dp-3"]);
    let _three = plane.connect("dp-3");
    pass(STEP).await;
    assert!(labelled(&store).is_empty());
}

#[tokio::test(start_paused = true)]
async fn restart_or_mass_disconnect_labels_no_proxy_as_disconnected() {
    let store = store();
    let plane = start(&store);
    let _one = plane.connect("dp-1");
    pass(LEASE / 2).await;
    assert!(labelled(&store).is_empty(), "the others have not come back yet");
    let (two, three) = (plane.connect("dp-2"), plane.connect("dp-3"));
    pass(STEP).await;
    drop(two);
    pass(STEP * 8).await;
    assert_eq!(labelled(&store), ["dp-2"]);
    drop(three);
    pass(LEASE / 2).await;
    assert!(labelled(&store).is_empty(), "the fault is more likely at the control plane");
}

#[tokio::test(start_paused = true)]
async fn reported_fault_outlasts_a_reconnection_but_not_a_restart() {
    let store = store();
    let fault = ("faults.ursa.io/port-8080", "not-listening");
    store.put(vec![put(
        Kind::Dataplane,
        MESH,
        "dp-1",
        &[LABELS[0], LABELS[1], LABELS[2], fault],
        spec(1),
    )]);
    let has_fault = || store.view().list(Kind::Dataplane).any(|d| d.label(fault.0).is_some());
    let plane = start(&store);
    let _warm = plane.connect("dp-1");
    pass(STEP).await;
    assert!(has_fault());
    let _cold = plane.connections.register(ProxyId::new(MESH, "dp-1"), NewProxyStream::default());
    pass(STEP).await;
    assert!(!has_fault());
}

/// Maximum size of a changeset in the log.
const ENTRY: usize = 3 << 20;

/// A store that rejects oversized changesets, as the real store does.
struct Strict(MemoryStore);

impl ChangesetProposer for Strict {
    fn propose(&self, set: ursa_state::Changeset) -> futures::future::BoxFuture<'static, Result<ursa_state::ApplyOutcome, String>> {
        match serde_json::to_vec(&set).unwrap().len() {
            bytes if bytes > ENTRY => Box::pin(async move { Err(format!("{bytes} bytes are too many")) }),
            _ => self.0.propose(set),
        }
    }
}

#[tokio::test]
async fn large_derived_changeset_is_stored_in_chunks() {
    const SERVICES: usize = 6000;
    let store = MemoryStore::new();
    let of = |n: usize| {
        let workload = format!("workload-with-a-long-name-{n}");
        let labels = [("kuma.io/workload", workload.as_str()), LABELS[1], LABELS[2], LABELS[3]];
        put(Kind::Dataplane, MESH, &format!("dp-{n}"), &labels, spec(1))
    };
    store.put(
        [put(Kind::Mesh, "", MESH, &[], json!({}))]
            .into_iter()
            .chain((0..SERVICES).map(of))
            .collect(),
    );
    let zone: ZoneName = "west".parse().unwrap();
    let (worlds, _seen) = watch::channel(Arc::new(ZoneSnapshot::empty(zone.clone())));
    let reconciler = ZoneReconciler {
        zone,
        views: store.subscribe(),
        connections: ProxyRegistry::default(),
        reachability: IngressReachability::default(),
        store: Arc::new(Strict(store.clone())),
        worlds,
        observed: ObservedStateStore::default(),
        events: Default::default(),
        issuer_keys: None,
        sign: ursa_zone_cp::signing::signers(None, None),
        other_zones: None,
    };
    let tasks = TaskGroup::new();
    tasks.spawn("reconcile", TaskExitPolicy::Shutdown, |cancel| reconciler.run(cancel));
    let mut views = store.subscribe();
    let all = views.wait_for(|view| view.list(Kind::MeshService).count() == SERVICES);
    wait::within("all tasks end", all).await.unwrap();
}
