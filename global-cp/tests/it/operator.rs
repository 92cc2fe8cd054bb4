//! Tests situations that operators meet: stopping a node that cannot start yet, nodes with different Raft timings, and pending deletions.

use crate::{
    nodes::{GlobalTestCluster, foreign_token, init, run},
    openmetrics,
};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Streaming};
use ursa_model::{Kind, Labels, wire};
use ursa_proto::{
    discovery::{DeltaDiscoveryRequest, DeltaDiscoveryResponse, Resource},
    kds::kds_sync_service_client::KdsSyncServiceClient,
};
use ursa_test_kit::wait;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_quorum_shuts_down_cleanly_on_sigterm() {
    init();
    let mut cluster = GlobalTestCluster::prepare(3);
    cluster.start(1);
    wait::until("it waits for the others", async || {
        let listens = cluster.log(1).contains("store is open");
        listens && matches!(cluster.get_plain(1, "/ready").await, Some((503, _)))
    })
    .await;
    assert_eq!(cluster.get_plain(1, "/healthy").await.unwrap().0, 200, "alive without a quorum");
    assert_eq!(cluster.stop(1).await, 0);
    let log = cluster.log(1);
    assert!(log.contains("SIGTERM received") && log.contains("stopped"), "in order");
    assert!(!log.contains("not closed cleanly") && !log.contains("still running"), "{log}");
    // The stopped node leaves nothing behind that would prevent the next start.
    (1..=3).for_each(|n| cluster.start(n));
    for n in 1..=3 {
        cluster.ready(n).await;
    }
}

/// Returns the items that node `n` should report in its status and metrics, but does not. In this test, node 3 has different Raft timings
/// than the other nodes.
fn lacking(n: u8, seen: &Value, metrics: &str) -> Vec<String> {
    let mut lacks = Vec::new();
    let mut check = |what: String, is: bool| {
        if !is {
            lacks.push(what);
        }
    };
    check("feature level".into(), seen["featureLevel"] == json!(3));
    check("certificate".into(), seen["certificateEnds"].as_i64() > Some(1_700_000_000));
    // The first label of each series is the zone, as in Kuma.
    check(
        "the zone of all".into(),
        metrics.lines().all(|l| l.starts_with('#') || l.contains("{zone=\"Global\"")),
    );
    let metrics = metrics.replace("{zone=\"Global\"}", "").replace("{zone=\"Global\",", "{");
    check("heartbeat".into(), seen["heartbeatMs"] == json!(if n == 3 { 120 } else { 100 }));
    check("timeout".into(), seen["electionTimeoutMaxMs"] == json!(800));
    let members = seen["members"].as_array().cloned().unwrap_or_default();
    check("members".into(), members.len() == 3);
    let leaders: Vec<&Value> = members.iter().filter(|m| m["role"] == json!("leader")).collect();
    check("one leader".into(), leaders.len() == 1 && leaders[0]["id"] == seen["leader"]);
    for member in &members {
        let id = &member["id"];
        check(
            format!("health of {id}"),
            member["healthy"] == json!(true) && member["ready"] == json!(true),
        );
        let logs = ["lastLog", "applied", "lag", "term", "revision"]
            .iter()
            .all(|field| member[*field].is_u64());
        check(
            format!("the word of {id}"),
            logs && member["role"].is_string() && member.get("snapshot").is_some(),
        );
        let problem = member["problem"].as_str().unwrap_or_default();
        let differs = (*id == json!(3)) != (n == 3);
        check(
            format!("what differs at {id}"),
            problem.contains("give all nodes the same") == differs,
        );
    }
    for line in [
        format!("leader {}", u8::from(seen["role"] == json!("leader"))),
        format!("raft_leader_id {}", seen["leader"]),
        format!("raft_role{{role=\"{}\"}} 1", seen["role"].as_str().unwrap_or_default()),
        "raft_quorum 1".to_owned(),
        "ready 1".to_owned(),
        "raft_members_healthy 3".to_owned(),
        "raft_member_healthy{member=\"3\"} 1".to_owned(),
    ] {
        check(line.clone(), metrics.lines().any(|l| l == line));
    }
    for begin in [
        "raft_member_lag_entries{member=\"1\"} ",
        "raft_quorum_age_seconds ",
        "raft_applied_index ",
        "cp_info{product=\"Ursa\",",
        "resources_count{resource_type=\"Mesh\"} ",
        "node_certificate_expiration_timestamp_seconds ",
        "store_revision ",
    ] {
        check(begin.to_owned(), metrics.lines().any(|l| l.starts_with(begin)));
    }
    lacks
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_shows_all_members_and_config_mismatches() {
    init();
    let mut cluster = GlobalTestCluster::prepare(3);
    for n in 1..=3 {
        let heartbeat = if n == 3 { "120ms" } else { "100ms" };
        let file = cluster.path(&format!("node{n}.yaml"));
        let periods = format!("cluster:\n  heartbeat: {heartbeat}\n  election_timeout_min: 400ms\n  election_timeout_max: 800ms\n");
        let text = std::fs::read_to_string(&file).unwrap().replace("cluster:\n", &periods);
        std::fs::write(&file, text).unwrap();
        cluster.start(n);
    }
    for n in 1..=3 {
        cluster.ready(n).await;
    }
    for n in 1..=3 {
        let mut lacks = Vec::new();
        wait::until("every member's own word is here, and the same as metrics", async || {
            let seen = cluster.status(n).await;
            let (_, metrics) = cluster.get_plain(n, "/metrics").await.unwrap_or_default();
            let now = lacking(n, &seen, &metrics);
            if now != lacks {
                eprintln!("node {n}: not yet {now:?} in {seen}");
            }
            lacks = now;
            lacks.is_empty()
        })
        .await;
        let (_, metrics) = cluster.get_plain(n, "/metrics").await.unwrap();
        assert_eq!(openmetrics::problems(&metrics), Vec::<String>::new());
    }
    let text = std::fs::read_to_string(cluster.path("node1.yaml")).unwrap();
    let file = cluster.path("bad.yaml");
    std::fs::write(&file, text.replace("election_timeout_min: 400ms", "election_timeout_min: 200ms")).unwrap();
    let refused = run(&["run", "--config", &file]);
    let told = String::from_utf8(refused.stderr).unwrap();
    assert!(!refused.status.success() && told.contains("set it to 300ms or more"), "{told}");
}

/// A KDS stream on which a zone sends its resources to the global control plane. The test opens it in the same way as an unmodified Kuma
/// zone does.
struct Up {
    responses: mpsc::Sender<DeltaDiscoveryResponse>,
    _requests: Streaming<DeltaDiscoveryRequest>,
}

async fn zone_sends(cluster: &GlobalTestCluster, n: u8, names: std::ops::Range<u16>) -> Up {
    let (responses, rx) = mpsc::channel(4);
    let mut request = Request::new(ReceiverStream::new(rx));
    for (name, value) in [("client-id", "east"), ("features", "hash-suffix")] {
        request.metadata_mut().insert(name, value.parse().unwrap());
    }
    let mut client = KdsSyncServiceClient::new(cluster.kds(n).await);
    let requests = client.zone_to_global_sync(request).await.unwrap().into_inner();
    let resources = names.map(|i| {
        let (name, spec) = (format!("a{i}"), json!({ "address": "127.0.2.2", "port": 1000 + i }));
        let labels = Labels::from([("kuma.io/origin".to_owned(), "zone".to_owned())]);
        let bytes = wire::encode(Kind::MeshZoneAddress, "default", &name, &labels, &spec, None).unwrap();
        Resource {
            name: wire::kds_name("default", &name),
            resource: Some(ursa_proto::Any {
                type_url: wire::RESOURCE_TYPE_URL.into(),
                value: bytes.to_vec().into(),
            }),
            ..Resource::default()
        }
    });
    let first = DeltaDiscoveryResponse {
        type_url: "MeshZoneAddress".to_owned(),
        nonce: "1".to_owned(),
        resources: resources.collect(),
        ..DeltaDiscoveryResponse::default()
    };
    responses.send(first).await.unwrap();
    Up {
        responses,
        _requests: requests,
    }
}

async fn addresses(cluster: &GlobalTestCluster, n: u8) -> usize {
    let list = cluster.get(n, "/meshes/default/meshzoneaddresses").await;
    list["items"].as_array().map_or(0, Vec::len)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pending_deletions_can_be_listed_kept_and_confirmed_at_any_node() {
    init();
    let mut cluster = GlobalTestCluster::prepare(3);
    (1..=3).for_each(|n| cluster.start(n));
    for n in 1..=3 {
        cluster.ready(n).await;
    }
    let first = zone_sends(&cluster, 1, 0..10).await;
    wait::until("they are stored", async || addresses(&cluster, 1).await == 10).await;
    drop(first);
    // The zone connects again with fewer resources.
    let second = zone_sends(&cluster, 2, 1..10).await;
    let mut held = Value::Null;
    wait::until("what it lacks is held", async || {
        held = cluster.get(3, "/held-removals").await;
        held["total"] == json!(1)
    })
    .await;
    let item = &held["items"][0];
    assert_eq!(
        (&item["peer"], &item["kind"], &item["names"], &item["node"]),
        (&json!("east"), &json!("MeshZoneAddress"), &json!(["default/a0"]), &json!(2))
    );
    assert_eq!(
        (&item["waitsFor"], &item["connected"], &item["kept"]),
        (&json!("time"), &json!(true), &json!(false))
    );
    assert!(item["ends"].as_str() > item["since"].as_str(), "{item}");
    assert_eq!(addresses(&cluster, 3).await, 10);

    // Cancelling the deletion at one node cancels it at all nodes.
    let kept = cluster.call(1, "POST", "/held-removals/east/keep", None).await;
    assert!(matches!(kept, Some((200, _))), "{kept:?}");
    wait::until("it is kept", async || {
        let item = cluster.get(3, "/held-removals").await["items"][0].clone();
        item["kept"] == json!(true) && item["waitsFor"] == json!("operator") && item["ends"].is_null()
    })
    .await;
    assert_eq!(
        cluster.get(2, "/zones/east").await["labels"]["ursa.io/held-removals"],
        json!("keep")
    );

    // Requests with invalid paths, and from users without rights, are refused.
    for (path, wanted) in [
        ("/held-removals/east/confirm?kind=Mesh", 404),
        ("/held-removals/east/confirm?kind=Nonsense", 400),
        ("/held-removals/east/confirm?kind=", 400),
        ("/held-removals/east/confirm?kind=Mesh&kind=Dataplane", 400),
        ("/held-removals/nowhere/confirm", 404),
        ("/held-removals/nowhere/keep", 404),
    ] {
        let answer = cluster.call(1, "POST", path, None).await.unwrap();
        assert_eq!(answer.0, wanted, "{path}: {answer:?}");
    }
    let (config, other) = (cluster.path("node3.yaml"), cluster.path("other-token"));
    let refused = |option: &str, value: &str, wanted: &str| {
        let refused = run(&["held-removals", "list", "--config", &config, option, value]);
        let told = String::from_utf8(refused.stderr).unwrap();
        assert!(!refused.status.success() && told.contains(wanted), "{option} {value}: {told}");
    };
    let token = cluster.token(1);
    for (text, wanted) in [
        ("nonsense".to_owned(), "it is not a token"),
        (token[..100].to_owned(), "the token is incomplete"),
        (format!("{token}\n{token}\n"), "there is more than one token in it"),
        (format!("token={token}"), "in front of the token"),
        (foreign_token(), "it was signed by another control plane"),
    ] {
        std::fs::write(&other, text).unwrap();
        refused("--token-file", &other, wanted);
        refused("--token-file", &other, "admin-user-token");
    }
    // The command must explain the mistake if the user gives the zone sync port or the Raft port instead of the API port.
    for port in [5685, 5683] {
        let address = format!("{}:{port}", cluster.ip(3));
        let wanted = format!("{address} is not the REST API port of a control plane; by default that is 5682");
        refused("--address", &address, &wanted);
    }
    refused(
        "--address",
        "http://127.0.0.1:5682",
        "it names another protocol, but the server speaks TLS",
    );

    // The command also works on a node that is not the leader and to which the zone is not connected.
    let listed = run(&["held-removals", "list", "--config", &config]);
    let told = String::from_utf8(listed.stdout).unwrap();
    assert!(
        told.starts_with("east MeshZoneAddress 1: since ") && told.contains("kept"),
        "{told}"
    );
    // The command accepts a URL, and files that were saved by an editor on Windows.
    let (url, ca, token) = (
        format!("https://{}:5682/", cluster.ip(2)),
        cluster.path("ca.txt"),
        cluster.path("token.txt"),
    );
    std::fs::write(&ca, format!("\u{feff}{}", cluster.ca_pem()).replace('\n', "\r\n")).unwrap();
    std::fs::write(&token, format!("\u{feff}\"{}\"\r\n", cluster.token(1))).unwrap();
    let listed = run(&["held-removals", "list", "--address", &url, "--ca-file", &ca, "--token-file", &token]);
    assert_eq!(
        String::from_utf8(listed.stdout).unwrap(),
        told,
        "{}",
        String::from_utf8_lossy(&listed.stderr)
    );
    let confirmed = run(&["held-removals", "confirm", "east", "--kind", "MeshZoneAddress", "--config", &config]);
    assert!(confirmed.status.success(), "{confirmed:?}");
    wait::until("it is gone", async || addresses(&cluster, 1).await == 9).await;
    wait::until("nothing is held", async || {
        cluster.get(1, "/held-removals").await["total"] == json!(0)
    })
    .await;
    drop(second.responses);
}
