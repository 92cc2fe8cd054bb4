//! Three nodes in one process, over real gRPC.

use std::collections::BTreeMap;

use axum::Extension;
use serde_json::json;
use tokio::net::TcpListener;
use tonic::transport::{Channel, Endpoint};
use ursa_model::{Labels, ZoneName};
use ursa_runtime::{
    TaskExitPolicy, TaskGroup,
    lease::within,
    serve::{self, ListenerLimits},
};
use ursa_state::{
    ObservedStateView,
    observed::{ObservedReplicaOwner, ObservedStateChange},
};
use ursa_store::{Store, StoreConfig, disk::RealDisk, local::LocalDbTable};
use ursa_sync::claims::{KdsStreamClaimGuard, KdsStreamDirection};
use ursa_test_kit::{network, patience, wait};

use super::*;
use crate::config::Timing;

/// The calling node's id. It replaces the node's certificate in these tests.
#[derive(Clone, Copy)]
struct Caller(u64);

fn caller(extensions: &tonic::Extensions) -> Option<u64> {
    extensions.get::<Caller>().map(|c| c.0)
}

struct TestNode {
    id: u64,
    group: ObservedStateReplicator,
    tasks: TaskGroup,
    views: watch::Sender<StoreView>,
}

/// Listener addresses, by (target node, calling node). Each pair has its own listener, so the listener identifies the caller.
type Addresses = BTreeMap<(u64, u64), String>;

async fn start(id: u64, life: &str, addresses: &mut Addresses) -> TestNode {
    start_with(id, life, addresses, Timing::default()).await
}

async fn start_with(id: u64, life: &str, addresses: &mut Addresses, timing: Timing) -> TestNode {
    let tasks = TaskGroup::new();
    let claims = KdsStreamClaims::new(format!("{id}-{life}"));
    let observed = ObservedStateStore::of_node(id, Arc::new(ByClaims::new(claims.clone())));
    let views = watch::Sender::new(StoreView::default());
    let about = About {
        timing,
        status: Arc::new(move || NodeSelfReport {
            term: id,
            ..NodeSelfReport::default()
        }),
    };
    let group = ObservedStateReplicator::new(id, claims, observed, views.subscribe(), about);
    for other in (1..=3).filter(|other| *other != id) {
        let wanted = addresses
            .get(&(id, other))
            .cloned()
            .unwrap_or_else(|| network::next_address().to_string());
        let listener = TcpListener::bind(wanted).await.unwrap();
        addresses.insert((id, other), listener.local_addr().unwrap().to_string());
        let router = group.routes(caller, &tasks).layer(Extension(Caller(other)));
        let limits = ListenerLimits {
            drain_timeout: Duration::ZERO,
            ..ListenerLimits::default()
        };
        let serving = tasks.clone();
        tasks.spawn("peers", TaskExitPolicy::Shutdown, move |cancel| {
            serve::http(listener, router, limits, serving, cancel)
        });
    }
    TestNode { id, group, tasks, views }
}

impl TestNode {
    fn follow_all(&self, addresses: &Addresses) {
        for other in (1..=3).filter(|other| *other != self.id) {
            self.follow(other, addresses);
        }
    }

    fn channel(&self, other: u64, addresses: &Addresses) -> Channel {
        let uri = format!("http://{}", addresses[&(other, self.id)]);
        Endpoint::from_shared(uri).unwrap().connect_lazy()
    }

    fn follow(&self, other: u64, addresses: &Addresses) {
        let (channel, group) = (self.channel(other, addresses), self.group.clone());
        self.tasks.spawn("observed", TaskExitPolicy::Shutdown, move |cancel| {
            group.follow(other, channel, cancel)
        });
    }

    fn view(&self) -> ObservedStateView {
        self.group.inner.observed.view()
    }

    fn connect(&self, zone: &str, session: u64) -> KdsStreamClaimGuard {
        let zone: ZoneName = zone.parse().unwrap();
        self.group
            .claims()
            .claim(&zone, KdsStreamDirection::ZoneToGlobal, "zone", session)
            .unwrap()
    }

    fn put(&self, zone: &str, name: &str, value: u32) {
        let put = ObservedStateChange::Put {
            key: ResourceKey::new(Kind::Dataplane, "default", name).unwrap(),
            labels: Labels::new(),
            spec: json!({ "value": value }).into(),
            status: None,
            owner: ResourceKey::new(Kind::Zone, "", zone).ok(),
        };
        self.group.inner.observed.apply(Timestamp::now(), [put]);
    }

    async fn wait(&self, what: &str, is: impl FnMut(&ObservedStateView) -> bool) {
        let mut views = self.group.inner.observed.subscribe();
        let waited = within(patience::deadline(), views.wait_for(is)).await;
        assert!(waited.is_ok(), "node {}: {what}: {:#?}", self.id, self.view());
    }

    /// Ends the node like a killed process, without last updates.
    async fn kill(self) {
        self.tasks.shutdown(Duration::from_secs(10)).await;
    }
}

fn value(view: &ObservedStateView, name: &str) -> Option<u64> {
    let key = ResourceKey::new(Kind::Dataplane, "default", name).unwrap();
    view.get(&key)?.spec.get("value")?.as_u64()
}

fn holder(view: &ObservedStateView, zone: &str) -> Option<ObservedReplicaOwner> {
    view.copy_of(zone).map(|c| c.holder)
}

async fn three() -> (Vec<TestNode>, Addresses) {
    let mut addresses = Addresses::new();
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(start(id, "a", &mut addresses).await);
    }
    nodes.iter().for_each(|node| node.follow_all(&addresses));
    (nodes, addresses)
}

#[tokio::test]
async fn observed_state_reaches_all_nodes_and_follows_the_zone() {
    let (nodes, _) = three().await;
    let first = nodes[0].connect("east", 1);
    nodes[0].put("east", "a", 1);
    for node in &nodes[1..] {
        node.wait("a copy", |v| {
            value(v, "a") == Some(1) && holder(v, "east") == Some(ObservedReplicaOwner::Node(1))
        })
        .await;
    }
    nodes[0].put("east", "b", 2);
    for node in &nodes[1..] {
        node.wait("a delta", |v| value(v, "b") == Some(2)).await;
    }
    // The zone reconnects to node 2, which replaces its old stream on node 1. Late updates on the old stream have no effect.
    let second = nodes[1].connect("east", 2);
    wait::within("the claim is lost", first.lost.cancelled()).await;
    nodes[1].put("east", "a", 3);
    for node in &nodes {
        node.wait("the new holder's", |v| value(v, "a") == Some(3)).await;
    }
    nodes[0].put("east", "a", 99);
    drop(first);
    nodes[1].put("east", "c", 4);
    for node in &nodes {
        node.wait("the newest", |v| value(v, "c") == Some(4) && value(v, "a") == Some(3))
            .await;
    }
    assert_eq!(holder(&nodes[0].view(), "east"), Some(ObservedReplicaOwner::Node(2)));
    drop(second);
}

#[tokio::test]
async fn every_node_sends_its_status_to_its_peers() {
    let (nodes, _) = three().await;
    for node in &nodes {
        let told = || {
            let peers = node.group.peers();
            peers.len() == 2 && peers.iter().all(|(id, peer)| peer.status.as_ref().is_some_and(|s| s.term == *id))
        };
        wait::until("both peers have sent their status", async || told()).await;
        assert!(node.group.peers().values().all(|peer| peer.differs.is_none()));
    }
}

#[tokio::test]
async fn peer_with_different_timings_is_reported() {
    let mut addresses = Addresses::new();
    let one = start(1, "a", &mut addresses).await;
    let two = start_with(
        2,
        "a",
        &mut addresses,
        Timing {
            heartbeat: Duration::from_millis(80),
            ..Timing::default()
        },
    )
    .await;
    let three = start(3, "a", &mut addresses).await;
    for node in [&one, &two, &three] {
        node.follow_all(&addresses);
    }
    let connected = async || one.group.peers().values().filter(|peer| peer.connected).count();
    wait::for_state("both peers are connected", connected, |count| *count >= 2).await;
    let peers = one.group.peers();
    assert!(peers[&2].differs.as_ref().unwrap().contains("80ms"), "{peers:?}");
    assert_eq!(peers[&3].differs, None);
}

#[tokio::test]
async fn dead_nodes_observed_state_stays_at_peers_and_it_restarts_empty() {
    let (mut nodes, mut addresses) = three().await;
    let held = nodes[0].connect("east", 1);
    // After node 1 is killed, the other nodes show its last state, marked with the time when they received that state.
    let before = Timestamp::now();
    nodes[0].put("east", "a", 1);
    for node in &nodes[1..] {
        node.wait("a copy", |v| {
            value(v, "a") == Some(1) && holder(v, "east") == Some(ObservedReplicaOwner::Node(1))
        })
        .await;
    }
    drop(held);
    nodes.remove(0).kill().await;
    for node in &nodes {
        node.wait("nobody vouches", |v| holder(v, "east") == Some(ObservedReplicaOwner::Nobody))
            .await;
        let view = node.view();
        assert_eq!(value(&view, "a"), Some(1), "what was seen stays");
        assert!(view.copy_of("east").unwrap().as_of >= before);
    }
    // The restarted node has no state, and gets it from the other nodes.
    let again = start(1, "b", &mut addresses).await;
    again.follow_all(&addresses);
    again.wait("a copy from the others", |v| value(v, "a") == Some(1)).await;
    assert_eq!(holder(&again.view(), "east"), Some(ObservedReplicaOwner::Nobody));
    let _held = nodes[0].connect("east", 2);
    nodes[0].put("east", "a", 2);
    again.wait("the new holder's", |v| value(v, "a") == Some(2)).await;
}

/// Nodes 1 and 2 have no link to each other; both are connected to node 3.
async fn cut_between_one_and_two() -> [TestNode; 3] {
    let mut addresses = Addresses::new();
    let one = start(1, "a", &mut addresses).await;
    let two = start(2, "a", &mut addresses).await;
    let three = start(3, "a", &mut addresses).await;
    for (node, other) in [(&one, 3), (&two, 3), (&three, 1), (&three, 2)] {
        node.follow(other, &addresses);
    }
    for (node, other) in [(&one, 2), (&two, 1)] {
        let (ways, group) = (vec![(3, node.channel(3, &addresses))], node.group.clone());
        node.tasks.spawn("through", TaskExitPolicy::Shutdown, move |cancel| {
            group.follow_through(other, ways, cancel)
        });
    }
    [one, two, three]
}

#[tokio::test]
async fn partitioned_nodes_updates_are_relayed_by_a_third() {
    for dies in [2, 3] {
        let [one, two, three] = cut_between_one_and_two().await;
        let held = two.connect("east", 1);
        two.put("east", "a", 1);
        one.wait("a copy through node 3", |v| {
            value(v, "a") == Some(1) && holder(v, "east") == Some(ObservedReplicaOwner::Node(2))
        })
        .await;
        two.put("east", "a", 2);
        one.wait("the next one", |v| value(v, "a") == Some(2)).await;
        assert_eq!(one.group.peers()[&2].through, Some(3));
        // The zone opens a newer stream to node 1, and node 2 learns of that through the relay.
        let moved = one.connect("west", 1);
        one.put("west", "b", 1);
        two.wait("the other way", |v| holder(v, "west") == Some(ObservedReplicaOwner::Node(1)))
            .await;
        drop(held);
        // Kill node 2 (the source) or node 3 (the relay). Node 1 still shows the state of zone east, but as unconfirmed.
        let rest = if dies == 2 { (two, three) } else { (three, two) };
        rest.0.kill().await;
        one.wait("nobody vouches", |v| holder(v, "east") == Some(ObservedReplicaOwner::Nobody))
            .await;
        assert_eq!(value(&one.view(), "a"), Some(2));
        assert_eq!(holder(&one.view(), "west"), Some(ObservedReplicaOwner::Here));
        drop(moved);
    }
}

#[tokio::test]
async fn deleting_a_zone_drops_its_observed_state_everywhere() {
    let (nodes, _) = three().await;
    let _held = nodes[0].connect("east", 1);
    nodes[0].put("east", "a", 1);
    nodes[1].wait("a copy", |v| value(v, "a") == Some(1)).await;
    let mut state = ursa_state::StoreState::default();
    let mut change = |index, op| {
        let set = ursa_state::Changeset::atomic(ursa_state::RequestId(index), Timestamp(1), vec![op]);
        state.apply(u64::try_from(index).unwrap(), &ursa_state::StoreCommand::Change(set));
        state.view().clone()
    };
    let key = ResourceKey::new(Kind::Zone, "", "east").unwrap();
    let made = change(
        1,
        ursa_state::WriteOp::Put(ursa_state::PutOp {
            key: key.clone(),
            labels: Labels::new(),
            spec: json!({}),
            status: None,
            owner: None,
            expect: ursa_state::WritePrecondition::Any,
        }),
    );
    let deleted = change(2, ursa_state::WriteOp::delete(key));
    for node in &nodes {
        node.views.send_replace(made.clone());
        let group = node.group.clone();
        node.tasks.spawn("sweep", TaskExitPolicy::Shutdown, |cancel| group.sweep(cancel));
    }
    // Only node 1 sees the deletion; the others learn of it from node 1.
    nodes[0].wait("still there", |v| value(v, "a") == Some(1)).await;
    let sweeping = || nodes[0].views.receiver_count() > 1;
    wait::until("the sweep has begun", async || sweeping()).await;
    nodes[0].views.send_replace(deleted);
    for node in &nodes {
        node.wait("gone", |v| v.copy_of("east").is_none() && value(v, "a").is_none()).await;
    }
}

#[tokio::test]
async fn node_with_another_history_id_is_rejected() {
    let mut addresses = Addresses::new();
    let (one, two) = (start(1, "a", &mut addresses).await, start(2, "a", &mut addresses).await);
    addresses.insert((3, 1), addresses[&(2, 1)].clone());
    addresses.insert((3, 2), addresses[&(1, 2)].clone());
    for (node, history) in [(&one, 1), (&two, 2)] {
        let mut state = ursa_state::StoreState::default();
        let history = HistoryId(history);
        state.apply(1, &ursa_state::StoreCommand::Init { history });
        node.views.send_replace(state.view().clone());
    }
    let uri = format!("http://{}", addresses[&(1, 2)]);
    let client = ursa_proto::peer::observed_client::ObservedClient::connect(uri).await;
    let request = ursa_proto::peer::FollowRequest {
        history: super::serve::history_bytes(HistoryId(2)),
        relay_of: 0,
        kinds: Vec::new(),
    };
    let refused = client.unwrap().follow(request).await.unwrap_err();
    assert_eq!(refused.code(), tonic::Code::FailedPrecondition, "{refused}");
}

/// Opens a store, which the test needs only for the node's local database.
async fn a_store(dir: &std::path::Path) -> Store {
    Store::open(StoreConfig::new(dir, 1), Arc::new(RealDisk), &TaskGroup::new())
        .await
        .unwrap()
}

/// Starts a node that loads its observed state from the checkpoint in `store`, as after a restart.
async fn restarted(dir: &std::path::Path, store: &Store, life: &str) -> (TestNode, Checkpoint) {
    let node = start(2, life, &mut Addresses::new()).await;
    let local = store.local().unwrap().clone();
    let checkpoint = Checkpoint::load(local, dir.join("observed"), &node.group.inner.observed).await;
    (node, checkpoint)
}

#[tokio::test]
async fn observed_state_is_restored_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let store = a_store(dir.path()).await;
    let mut addresses = Addresses::new();
    let one = start(1, "a", &mut addresses).await;
    let _held = one.connect("east", 1);
    let _other = one.connect("west", 1);
    // More rows than fit into one batch.
    (0..1200).for_each(|n| one.put("east", &format!("many-{n}"), n));
    one.put("east", "a", 1);
    one.put("west", "b", 2);
    let cancel = CancellationToken::new();
    cancel.cancel();
    let (_, checkpoint) = restarted(dir.path(), &store, "x").await;
    checkpoint.run(one.group.inner.observed.clone(), cancel.clone()).await;
    let (two, checkpoint) = restarted(dir.path(), &store, "a").await;
    assert_eq!((value(&two.view(), "a"), value(&two.view(), "b")), (Some(1), Some(2)));
    assert_eq!(two.view().of_zone("east").count(), 1201);
    assert_eq!(holder(&two.view(), "east"), Some(ObservedReplicaOwner::Nobody));
    assert_eq!(two.view().copy_of("east").unwrap().at, one.view().copy_of("east").unwrap().at);

    // Only what changed is written; the rows of a zone that is gone are removed.
    one.put("east", "a", 3);
    one.group.inner.observed.forget(|zone| zone == "west");
    checkpoint.run(one.group.inner.observed.clone(), cancel.clone()).await;
    let (three, _) = restarted(dir.path(), &store, "b").await;
    assert_eq!((value(&three.view(), "a"), value(&three.view(), "b")), (Some(3), None));
    assert_eq!(value(&three.view(), "many-7"), Some(7));
    let rows = store.local().unwrap().all(LocalDbTable::Observed).await.unwrap();
    assert_eq!((rows.len(), three.view().copies().count()), (1201, 1));
    store.shutdown().await.unwrap();
}

#[tokio::test]
async fn files_of_an_earlier_version_are_imported_once() {
    let dir = tempfile::tempdir().unwrap();
    let store = a_store(dir.path()).await;
    let one = start(1, "a", &mut Addresses::new()).await;
    let _held = [one.connect("east", 1), one.connect("west", 1)];
    one.put("east", "a", 1);
    one.put("west", "b", 2);
    let files = dir.path().join("observed");
    std::fs::create_dir_all(&files).unwrap();
    for (zone, damage) in [("east", 0), ("west", 1)] {
        let view = one.view();
        let resources: Vec<_> = view.of_zone(zone).map(AsRef::as_ref).collect();
        let document = serde_json::json!({"zone": zone, "at": view.copy_of(zone).unwrap().at, "as_of": 5, "resources": resources});
        let body = document.to_string();
        let text = format!("ursa-observed-1 {:08x}\n{body}", crc32c::crc32c(body.as_bytes()) ^ damage);
        std::fs::write(files.join(format!("{zone}.json")), text).unwrap();
    }
    let (two, checkpoint) = restarted(dir.path(), &store, "a").await;
    assert_eq!(
        (value(&two.view(), "a"), value(&two.view(), "b")),
        (Some(1), None),
        "a damaged one is forgotten"
    );
    let cancel = CancellationToken::new();
    let running = tokio::spawn(checkpoint.run(two.group.inner.observed.clone(), cancel.clone()));
    wait::until("the files are deleted", async || !files.exists()).await;
    cancel.cancel();
    running.await.unwrap();
    let (three, _) = restarted(dir.path(), &store, "b").await;
    assert_eq!(value(&three.view(), "a"), Some(1));
    assert_eq!(three.view().copy_of("east").unwrap().as_of, Timestamp(5));
    store.shutdown().await.unwrap();
}
