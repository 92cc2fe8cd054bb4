//! Tests `GET /events` of a real global control plane, for changes of resources and for zones and nodes that come and go. The
//! events must survive restarts.

use serde_json::{Value, json};
use ursa_state::events::EventReason;
use ursa_test_kit::wait;

use crate::nodes::{GlobalTestCluster, init, zone::FakeZone};

/// Reasons and messages of the events that match, newest first.
async fn told(cluster: &GlobalTestCluster, n: u8, query: &str) -> Vec<(String, String)> {
    let page = cluster.get(n, &format!("/events?{query}")).await;
    let items = page["items"].as_array().cloned().unwrap_or_default();
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    items
        .iter()
        .map(|event| (text(&event["reason"]), text(&event["message"])))
        .collect()
}

async fn reasons(cluster: &GlobalTestCluster, n: u8, query: &str) -> Vec<String> {
    told(cluster, n, query).await.into_iter().map(|(reason, _)| reason).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_survive_a_restart_without_duplicates() {
    init();
    let mut cluster = GlobalTestCluster::prepare(1);
    cluster.start(1);
    cluster.ready(1).await;
    let timeout = json!({"type": "MeshTimeout", "mesh": "default", "name": "t",
        "spec": {"rules": [{"default": {"http": {"requestTimeout": "2s"}}}]}});
    let path = "/meshes/default/meshtimeouts/t";
    let (status, answer) = cluster.call(1, "PUT", path, Some(&timeout)).await.unwrap();
    assert_eq!(status, 201, "{answer}");
    let (status, _) = cluster.call(1, "DELETE", path, None).await.unwrap();
    assert_eq!(status, 200);
    let subject = "subject=MeshTimeout/t";
    wait::until("both are told", async || {
        reasons(&cluster, 1, subject).await == ["ResourceRemoved", "ResourceCreated"]
    })
    .await;
    let newest = cluster.get(1, &format!("/events?{subject}&size=1")).await;
    assert!(
        newest["items"][0]["revision"].as_u64().unwrap() > 1 && newest["next"].is_string(),
        "{newest}"
    );

    let address = format!("{}:5685", cluster.ip(1));
    let zone = FakeZone::connect(&cluster.dir.path().join("east"), vec![address], cluster.ca_pem()).await;
    wait::until("the zone is online", async || {
        reasons(&cluster, 1, "zone=east&reason=ZoneOnline").await.len() == 1
    })
    .await;
    zone.store.shutdown().await.unwrap();
    drop(zone);

    let before = told(&cluster, 1, subject).await;
    assert_eq!(cluster.stop(1).await, 0);
    cluster.start(1);
    cluster.ready(1).await;
    wait::until("it was started", async || {
        reasons(&cluster, 1, "subject=Node/1&reason=NodeStarted").await.len() == 1
    })
    .await;
    assert_eq!(told(&cluster, 1, subject).await, before, "each change once");
    assert!(reasons(&cluster, 1, "").await.len() >= 4);
    let metrics = cluster.get_plain(1, "/metrics").await.unwrap().1;
    assert!(metrics.contains("events_lost_total{zone=\"Global\"} 0"), "{metrics}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn isolated_follower_reports_the_lost_leader() {
    init();
    let mut cluster = GlobalTestCluster::prepare(3);
    let alone = cluster.start_all().await % 3 + 1;
    let others = [alone % 3 + 1, (alone + 1) % 3 + 1];
    others.into_iter().for_each(|n| cluster.kill(n));
    let newest_is = async |cluster: &GlobalTestCluster, wanted: &str| {
        let all = reasons(cluster, alone, "stale=true").await;
        all.iter()
            .find(|reason| reason.starts_with("Leader"))
            .is_some_and(|reason| reason == wanted)
    };
    wait::until("the leader is lost", async || newest_is(&cluster, "LeaderLost").await).await;
    cluster.start(others[0]);
    wait::until("a leader is elected", async || newest_is(&cluster, "LeaderElected").await).await;
}

#[test]
fn documentation_has_every_reason_with_its_type() {
    let page = include_str!("../../../docs/reference/events.md");
    for reason in EventReason::ALL {
        let name = format!("`{}`", reason.name());
        let kind = format!("| {:?} |", reason.severity());
        let row = page.lines().find(|line| line.starts_with("| `") && line.contains(&name));
        assert!(row.is_some_and(|row| row.contains(&kind)), "{name} {kind}");
    }
}
