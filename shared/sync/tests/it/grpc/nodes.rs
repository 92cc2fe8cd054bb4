//! Tests of a global with several nodes. A zone connects to the next node when its node dies, refuses it, stops responding or drains. The
//! newest stream wins.

use ursa_test_kit::wait;

use super::{
    pipe::{FaultyPipe, PipeMode},
    *,
};

/// Three nodes of one global. Background tasks tell each node which zones' streams the other nodes hold.
struct Nodes {
    all: Vec<Global>,
    _gossip: tokio::task::JoinSet<()>,
}

impl Nodes {
    async fn start() -> Self {
        let first = Global::start().await;
        let (second, third) = (first.another("global-2").await, first.another("global-3").await);
        let all = vec![first, second, third];
        let mut gossip = tokio::task::JoinSet::new();
        for from in &all {
            for to in all.iter().filter(|to| to.name != from.name) {
                let (mut own, node, to) = (from.claims.own(), from.claims.node().clone(), to.claims.clone());
                gossip.spawn(async move {
                    loop {
                        let claims = own.borrow_and_update().to_vec();
                        to.learn(&node, claims);
                        if own.changed().await.is_err() {
                            return to.node_gone(&node);
                        }
                    }
                });
            }
        }
        Self { all, _gossip: gossip }
    }

    fn refs(&self) -> Vec<&Global> {
        self.all.iter().collect()
    }

    fn serving(&self, zone: &Zone) -> Option<&Global> {
        let connected = zone.status.borrow().connected.clone()?;
        self.all.iter().find(|n| connected.ends_with(&n.address.to_string()))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn zone_goes_to_the_next_node_and_stays_there() {
    let nodes = Nodes::start().await;
    let zone = Zone::across(InMemoryResourceStores::new(ControlPlaneRole::Zone, 0xe), &nodes.refs(), "east");
    zone.connected().await;
    zone.caught_up(&nodes.all[0]).await;
    let first = nodes.serving(&zone).unwrap();
    assert_eq!(first.claims.own().borrow().len(), 2, "both streams end at one node");
    first.stop().await;
    wait::until("another node serves it", async || {
        nodes.serving(&zone).is_some_and(|n| n.name != first.name)
    })
    .await;
    let second = nodes.serving(&zone).unwrap();
    second.memory.put(WritingControlPlane::Global, Kind::Mesh, "", "second", json!({}));
    zone.caught_up(second).await;
    zone.put(Kind::MeshZoneAddress, "a", address(1));
    wait::until("what the zone makes arrives", async || {
        second.memory.view().list(Kind::MeshZoneAddress).count() == 1
    })
    .await;
    // When a node restarts, zones stay connected to their current node.
    let reconnects = zone.metrics.reconnects.get();
    second.memory.put(WritingControlPlane::Global, Kind::Mesh, "", "third", json!({}));
    zone.caught_up(second).await;
    assert_eq!(
        (zone.metrics.reconnects.get(), nodes.serving(&zone).unwrap().name),
        (reconnects, second.name)
    );
    zone.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn zone_catches_up_when_one_node_returns_after_a_total_outage() {
    let mut nodes = Nodes::start().await;
    let zone = Zone::across(InMemoryResourceStores::new(ControlPlaneRole::Zone, 0xe), &nodes.refs(), "east");
    zone.connected().await;
    zone.caught_up(&nodes.all[0]).await;
    let before = zone.memory.view();
    for node in &nodes.all {
        node.stop().await;
    }
    wait::until("the zone noticed", async || zone.status.borrow().connected.is_none()).await;
    let failures = zone.metrics.reconnects.get();
    wait::until("it goes round the nodes", async || zone.metrics.reconnects.get() > failures + 6).await;
    assert_eq!(changesets_since(&zone.memory, before.revision()), 0, "nothing shrinks meanwhile");
    let last = nodes.all.pop().unwrap().restart().await;
    last.memory.put(WritingControlPlane::Global, Kind::Mesh, "", "after", json!({}));
    zone.caught_up(&last).await;
    assert!(zone.memory.get(Kind::Mesh, "", "after").is_some());
    zone.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_quorum_rejects_new_streams_and_closes_its_own() {
    let nodes = Nodes::start().await;
    let zone = Zone::across(InMemoryResourceStores::new(ControlPlaneRole::Zone, 0xe), &nodes.refs(), "east");
    zone.connected().await;
    zone.caught_up(&nodes.all[0]).await;
    let first = nodes.serving(&zone).unwrap();
    // After eleven seconds without a quorum, the node keeps its streams, but refuses new ones.
    first.quorum.0.store(11_000, Ordering::SeqCst);
    let token = first.token("west");
    let pairs = [("client-id", "west"), ("authorization", token.as_str())];
    let refused = first
        .raw()
        .await
        .zone_to_global_sync(request(tokio_stream::pending(), &pairs))
        .await
        .unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable);
    assert!(refused.message().contains("quorum"), "{refused:?}");
    let west = Zone::across(InMemoryResourceStores::new(ControlPlaneRole::Zone, 0xf), &nodes.refs(), "west");
    west.connected().await;
    assert_ne!(nodes.serving(&west).unwrap().name, first.name);
    first.memory.put(WritingControlPlane::Global, Kind::Mesh, "", "second", json!({}));
    zone.caught_up(first).await;
    assert_eq!(nodes.serving(&zone).unwrap().name, first.name);
    // After thirty seconds without a quorum, the node ends its streams.
    first.quorum.0.store(31_000, Ordering::SeqCst);
    wait::until("the zone left", async || nodes.serving(&zone).is_some_and(|n| n.name != first.name)).await;
    // The node drains: its zone leaves at once, while the process still runs.
    let second = nodes.serving(&zone).unwrap();
    second.server.drain();
    wait::until("the zone left", async || {
        nodes.serving(&zone).is_some_and(|n| n.name != second.name && n.name != first.name)
    })
    .await;
    zone.caught_up(first).await;
    assert!(
        nodes.all.iter().all(|n| n.tasks.panics() == 0) && !second.tasks.cancel_token().is_cancelled(),
        "nobody was stopped"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_or_silent_node_is_noticed_within_seconds() {
    let nodes = Nodes::start().await;
    let (first, second) = (&nodes.all[0], &nodes.all[1]);
    for mode in [PipeMode::Cut, PipeMode::Silent] {
        let pipe = FaultyPipe::to(first.address).await;
        let addresses = vec![format!("grpcs://{}", pipe.address), format!("grpcs://{}", second.address)];
        // Choose a zone name for which the client tries the address of the TCP forwarder first.
        let token = ZoneTokenSource::Text(first.token("north").into());
        let zone = Zone::at(
            InMemoryResourceStores::new(ControlPlaneRole::Zone, 0xe),
            first,
            addresses,
            "north",
            token,
        );
        wait::until("it is connected", async || zone.status.borrow().connected.is_some()).await;
        if zone.status.borrow().connected.as_deref() != Some(format!("grpcs://{}", pipe.address).as_str()) {
            second.server.drain();
            wait::until("it is connected by the pipe", async || {
                zone.status.borrow().connected.as_deref() == Some(format!("grpcs://{}", pipe.address).as_str())
            })
            .await;
        }
        zone.caught_up(first).await;
        pipe.set(mode);
        let through_pipe = || {
            zone.status
                .borrow()
                .connected
                .as_deref()
                .is_some_and(|a| a.contains(&pipe.address.to_string()))
        };
        wait::until("the zone noticed", async || !through_pipe()).await;
        zone.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn newest_of_two_streams_at_two_nodes_wins() {
    let nodes = Nodes::start().await;
    let (n1, n2) = (&nodes.all[0], &nodes.all[1]);
    let (_tx, mut old) = open_up(n1, "east", &[("ursa-instance-id", "a"), ("ursa-session", "1")]).await;
    wait::within("it is served", old.message()).await.unwrap().unwrap();
    let (_tx2, mut new) = open_up(n2, "east", &[("ursa-instance-id", "a"), ("ursa-session", "2")]).await;
    wait::within("it is served", new.message()).await.unwrap().unwrap();
    let end = end_of(&mut old).await;
    assert_eq!(end.code(), Code::Cancelled);
    assert!(end.message().contains("newer"), "{end:?}");
    assert_eq!(n1.claims.owner(&"east".parse().unwrap()).unwrap().node.as_ref(), "global-2");
    // A connection attempt from the zone's old session arrives after the new session has connected.
    let token = n1.token("east");
    let pairs = [
        ("client-id", "east"),
        ("authorization", token.as_str()),
        ("ursa-instance-id", "a"),
        ("ursa-session", "1"),
    ];
    wait::until("the news is at n1", async || {
        n1.claims.owner(&"east".parse().unwrap()).is_some_and(|c| c.session == 2)
    })
    .await;
    let late = n1.raw().await.zone_to_global_sync(request(tokio_stream::pending(), &pairs)).await;
    assert_eq!(late.unwrap_err().code(), Code::Cancelled);
    // The newest stream still works.
    _tx2.send(response("MeshZoneAddress", "1", vec![zone_address("a", &address(1))]))
        .await
        .unwrap();
    wait::until("it stores", async || n1.memory.get(Kind::MeshZoneAddress, "default", "a").is_some()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_write_of_a_partitioned_node_is_discarded() {
    // Two nodes over one store that do not receive each other's claims.
    let n1 = Global::start().await;
    let n2 = n1.another("global-2").await;
    let port = || {
        let stored = n1.memory.get(Kind::MeshZoneAddress, "default", "a");
        stored.and_then(|a| a.spec.get("port").and_then(Value::as_u64))
    };
    let (tx, mut old) = open_up(&n1, "east", &[("ursa-instance-id", "a"), ("ursa-session", "1")]).await;
    wait::within("it is served", old.message()).await.unwrap().unwrap();
    let (stuck, begun) = (n1.way.free.clone().write_owned().await, n1.way.begun.load(Ordering::SeqCst));
    tx.send(response("MeshZoneAddress", "1", vec![zone_address("a", &address(1))]))
        .await
        .unwrap();
    wait::until("it is on its way", async || n1.way.begun.load(Ordering::SeqCst) > begun).await;

    let (tx2, mut new) = open_up(&n2, "east", &[("ursa-instance-id", "a"), ("ursa-session", "2")]).await;
    wait::within("it is served", new.message()).await.unwrap().unwrap();
    tx2.send(response("MeshZoneAddress", "1", vec![zone_address("a", &address(2))]))
        .await
        .unwrap();
    wait::until("the newer is stored", async || port() == Some(2)).await;

    drop(stuck);
    let end = end_of(&mut old).await;
    assert!(end.message().contains("newer"), "{end:?}");
    assert_eq!(port(), Some(2), "what came late changed nothing");
    tx2.send(response("MeshZoneAddress", "2", vec![zone_address("a", &address(3))]))
        .await
        .unwrap();
    wait::until("the newer stream goes on", async || port() == Some(3)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_without_leader_drops_no_stream() {
    let nodes = Nodes::start().await;
    let zone = Zone::across(InMemoryResourceStores::new(ControlPlaneRole::Zone, 0xe), &nodes.refs(), "east");
    zone.connected().await;
    zone.caught_up(&nodes.all[0]).await;
    let reconnects = zone.metrics.reconnects.get();
    // Simulate a missing leader: block all writes for longer than the timeout of one proposal.
    let global = nodes.serving(&zone).unwrap();
    global.memory.failing.store(true, Ordering::SeqCst);
    zone.put(Kind::MeshZoneAddress, "a", address(1));
    let begin = tokio::time::Instant::now();
    wait::until("the global has tried some times", async || {
        begin.elapsed() > Duration::from_millis(600)
    })
    .await;
    global.memory.failing.store(false, Ordering::SeqCst);
    wait::until("it arrives", async || global.memory.view().list(Kind::MeshZoneAddress).count() == 1).await;
    global.memory.put(WritingControlPlane::Global, Kind::Mesh, "", "second", json!({}));
    zone.caught_up(global).await;
    assert_eq!(zone.metrics.reconnects.get(), reconnects, "no stream was dropped");
}
