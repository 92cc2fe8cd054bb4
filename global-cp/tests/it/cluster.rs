//! Tests a control plane of three processes. Every node must serve all requests and know the zones' connection state, and the loss of one
//! node must cause no outage.

use crate::nodes::{GlobalTestCluster, data, init, run};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Streaming};
use ursa_proto::{
    discovery::{DeltaDiscoveryRequest, DeltaDiscoveryResponse, Node},
    kds::kds_sync_service_client::KdsSyncServiceClient,
};
use ursa_test_kit::wait;

/// A zone's KDS stream to the global control plane. Dropping this value closes the stream.
struct ZoneStream {
    _requests: mpsc::Sender<DeltaDiscoveryRequest>,
    responses: Streaming<DeltaDiscoveryResponse>,
}

async fn connect_zone(cluster: &GlobalTestCluster, n: u8, zone: &str) -> ZoneStream {
    let (requests, rx) = mpsc::channel(4);
    let first = DeltaDiscoveryRequest {
        node: Some(Node {
            id: zone.to_owned(),
            ..Node::default()
        }),
        type_url: "Mesh".to_owned(),
        ..DeltaDiscoveryRequest::default()
    };
    requests.send(first).await.unwrap();
    let mut request = Request::new(ReceiverStream::new(rx));
    request.metadata_mut().insert("client-id", zone.parse().unwrap());
    let mut client = KdsSyncServiceClient::new(cluster.kds(n).await);
    let responses = client.global_to_zone_sync(request).await.unwrap().into_inner();
    ZoneStream {
        _requests: requests,
        responses,
    }
}

/// Returns the disconnect time of each of the zone's subscriptions, as node `n` shows them. An open subscription has `None`.
async fn ends(cluster: &GlobalTestCluster, n: u8, zone: &str) -> Vec<Option<String>> {
    let path = format!("/zone-insights/{zone}");
    let Some((200, insight)) = cluster.call(n, "GET", &path, None).await else {
        return Vec::new();
    };
    let all = insight.get("subscriptions").and_then(Value::as_array).cloned().unwrap_or_default();
    all.iter()
        .map(|s| s.get("disconnectTime").and_then(Value::as_str).map(str::to_owned))
        .collect()
}

async fn is_online(cluster: &GlobalTestCluster, n: u8, zone: &str) -> bool {
    ends(cluster, n, zone).await.iter().any(Option::is_none)
}

async fn put_mesh(cluster: &GlobalTestCluster, n: u8, name: &str) {
    let mesh = json!({ "type": "Mesh", "name": name, "skipCreatingInitialPolicies": ["*"] });
    let answer = cluster.call(n, "PUT", &format!("/meshes/{name}"), Some(&mesh)).await;
    assert!(matches!(answer, Some((200 | 201, _))), "{answer:?}");
}

async fn leader(cluster: &GlobalTestCluster, n: u8) -> u8 {
    let mut leader = None;
    wait::until("there is a leader", async || {
        leader = cluster.status(n).await.get("leader").and_then(Value::as_u64);
        leader.is_some()
    })
    .await;
    leader.unwrap().try_into().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_act_as_one_control_plane() {
    init();
    let mut cluster = GlobalTestCluster::prepare(3);
    (1..=3).for_each(|n| cluster.start(n));
    for n in 1..=3 {
        cluster.ready(n).await;
    }
    assert_eq!(cluster.token(1), cluster.token(2));
    assert_eq!(cluster.token(1), cluster.token(3));

    // A write on any node can be read on every other one.
    for n in 1..=3 {
        let name = format!("mesh-{n}");
        put_mesh(&cluster, n, &name).await;
        for reader in 1..=3 {
            assert_eq!(cluster.get(reader, &format!("/meshes/{name}")).await["name"], json!(name));
        }
    }
    let first = leader(&cluster, 1).await;
    for n in 1..=3 {
        let over_rest = cluster.get(n, "/cluster").await;
        assert_eq!((&over_rest["nodeId"], &over_rest["leader"]), (&json!(n), &json!(first)));
        assert_eq!(over_rest["members"].as_array().unwrap().len(), 3);
        assert_eq!(over_rest["history"], cluster.status(1).await["history"]);
    }
    wait::until("all hear all", async || {
        let members = cluster.status(1).await["members"].as_array().cloned().unwrap_or_default();
        members.len() == 3 && members.iter().all(|m| m["healthy"] == json!(true))
    })
    .await;

    // A zone that is connected to a follower is shown as online on every node.
    let home = first % 3 + 1;
    let others: Vec<u8> = (1..=3).filter(|n| *n != home).collect();
    let stream = connect_zone(&cluster, home, "east").await;
    for n in 1..=3 {
        wait::until("the zone is online everywhere", async || is_online(&cluster, n, "east").await).await;
    }

    // Kill the node that the zone is connected to. Writes must continue, and the zone must still be listed: offline, with the time when it
    // was last seen.
    cluster.kill(home);
    drop(stream);
    put_mesh(&cluster, others[0], "meanwhile").await;
    for n in &others {
        wait::until("the zone is shown offline", async || {
            let ends = ends(&cluster, *n, "east").await;
            !ends.is_empty() && ends.iter().all(Option::is_some)
        })
        .await;
        let labels = &cluster.get(*n, "/zone-insights/east").await["labels"];
        assert!(labels.get("ursa.io/observed-as-of").is_some_and(Value::is_string), "{labels}");
    }
    // The zone connects to another node, and is online again on all nodes.
    let mut again = connect_zone(&cluster, others[0], "east").await;
    for n in &others {
        wait::until("the zone is online again", async || is_online(&cluster, *n, "east").await).await;
    }

    // The killed node restarts, and learns of the new mesh and of the zone's new connection.
    cluster.start(home);
    cluster.ready(home).await;
    assert_eq!(cluster.get(home, "/meshes/meanwhile").await["name"], json!("meanwhile"));
    wait::until("it knows of the zone", async || is_online(&cluster, home, "east").await).await;

    // The node that the zone is connected to shuts down gracefully: it tells the zone to connect elsewhere, and exits with 0.
    assert_eq!(cluster.stop(others[0]).await, 0);
    let end = loop {
        match again.responses.message().await {
            Ok(Some(_)) => {}
            Ok(None) => panic!("a stream never ends with OK"),
            Err(status) => break status,
        }
    };
    assert_eq!(end.code(), tonic::Code::Unavailable, "{end}");
    put_mesh(&cluster, home, "after").await;
    assert!(
        data(&cluster, others[0], "local/clean").exists(),
        "its own database was closed in order"
    );

    // Without a majority, a node is healthy but not ready, and it reports the reason.
    cluster.kill(others[1]);
    // First wait until the node reports that it has no quorum. Checking only readiness is not enough, because an earlier slow election may
    // also have made the node unready.
    wait::until("no majority", async || cluster.status(home).await["quorum"] == json!(false)).await;
    wait::until(
        "no majority, not ready",
        async || matches!(cluster.get_plain(home, "/ready").await, Some((503, text)) if text.contains("quorum")),
    )
    .await;
    assert_eq!(cluster.get_plain(home, "/healthy").await.unwrap().0, 200);
    let over_rest = cluster.call(home, "GET", "/cluster", None).await.unwrap();
    assert_eq!((over_rest.0, &over_rest.1["quorum"]), (200, &json!(false)));
    let stale = cluster.call(home, "GET", "/meshes/after?stale=true", None).await.unwrap();
    assert_eq!(stale.0, 200, "{stale:?}");

    // All nodes are stopped and started again: nothing is lost.
    cluster.kill(home);
    (1..=3).for_each(|n| cluster.start(n));
    for n in 1..=3 {
        cluster.ready(n).await;
        assert_eq!(cluster.get(n, "/meshes/after").await["name"], json!("after"));
        // The node knows the zone's past connections, from its own checkpoint or from another node.
        wait::until("what was seen is shown", async || {
            let ends = ends(&cluster, n, "east").await;
            !ends.is_empty() && ends.iter().all(Option::is_some)
        })
        .await;
    }
    for n in 1..=3 {
        assert!(!cluster.log(n).contains("panicked"), "node {n}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_or_wiped_node_is_rejected_while_the_cluster_continues() {
    init();
    let mut cluster = GlobalTestCluster::prepare(3);
    (1..=3).for_each(|n| cluster.start(n));
    for n in 1..=3 {
        cluster.ready(n).await;
    }
    put_mesh(&cluster, 1, "before").await;
    assert_eq!(cluster.stop(3).await, 0);

    // The node restarts with an empty data folder, so it has lost its Raft vote and log. It must exit with an error that says what to do.
    let (folder, aside) = (cluster.path("data3"), cluster.path("aside"));
    std::fs::rename(&folder, &aside).unwrap();
    cluster.start(3);
    assert_eq!(cluster.ended(3).await, 1);
    assert!(cluster.log(3).contains("another data folder"), "the way out is named");
    put_mesh(&cluster, 2, "meanwhile").await;
    std::fs::remove_dir_all(&folder).unwrap();
    std::fs::rename(&aside, &folder).unwrap();

    // Start the node with the certificate of another cluster that has the same name.
    let (ca, out, ip) = (cluster.path("other-ca"), cluster.path("other-pki3"), cluster.ip(3).to_string());
    assert!(run(&["pki", "init", "--out", &ca, "--cluster", "test"]).status.success());
    assert!(
        run(&["pki", "node", "--ca", &ca, "--id", "3", "--address", &ip, "--out", &out])
            .status
            .success()
    );
    let (mine, theirs) = (cluster.path("pki3"), cluster.path("pki3-mine"));
    std::fs::rename(&mine, &theirs).unwrap();
    std::fs::rename(&out, &mine).unwrap();
    cluster.start(3);
    wait::until("it says why it is alone", async || {
        let members = cluster.status(3).await["members"].as_array().cloned().unwrap_or_default();
        members.iter().any(|m| m.get("problem").is_some_and(Value::is_string))
    })
    .await;
    assert!(matches!(cluster.get_plain(3, "/ready").await, Some((503, _))));
    put_mesh(&cluster, 1, "still").await;
    cluster.kill(3);

    // With its own certificate again, the node catches up.
    std::fs::rename(&mine, &out).unwrap();
    std::fs::rename(&theirs, &mine).unwrap();
    cluster.start(3);
    cluster.ready(3).await;
    for name in ["before", "meanwhile", "still"] {
        assert_eq!(cluster.get(3, &format!("/meshes/{name}")).await["name"], json!(name));
    }
}

#[test]
fn invalid_cluster_config_fails_startup() {
    let cluster = GlobalTestCluster::prepare(3);
    let config = cluster.path("node1.yaml");
    let good = std::fs::read_to_string(&config).unwrap();
    let refused = |text: &str| {
        let file = cluster.path("bad.yaml");
        std::fs::write(&file, text).unwrap();
        let output = run(&["run", "--config", &file]);
        assert!(!output.status.success());
        String::from_utf8(output.stderr).unwrap()
    };
    let several = refused(
        &good
            .replace("node: { id: 1 }", "node: { id: 9 }")
            .replace("pki1/node.key", "pki1/none.key"),
    );
    assert!(
        several.contains("node.id 9 is not among cluster.members") && several.contains("none.key"),
        "{several}"
    );
    let unknown = refused(&good.replace("  listen:", "  lisen:"));
    assert!(unknown.contains("lisen"), "{unknown}");
    // A node refuses to start with another node's certificate.
    let other = refused(
        &good
            .replace("pki1/node.crt", "pki2/node.crt")
            .replace("pki1/node.key", "pki2/node.key"),
    );
    assert!(other.contains("it is node 2's, this is node 1"), "{other}");
    let mixed = refused(&good.replace("pki1/node.key", "pki2/node.key"));
    assert!(mixed.contains("key"), "{mixed}");
}
