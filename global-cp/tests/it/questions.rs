//! Tests that a query about a proxy reaches its zone from any node of the global control plane.

use serde_json::{Value, json};
use ursa_test_kit::wait;

use crate::nodes::{GlobalTestCluster, init, zone::FakeZone};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn zone_query_works_from_any_node() {
    init();
    let mut cluster = GlobalTestCluster::prepare(3);
    (1..=3).for_each(|n| cluster.start(n));
    for n in 1..=3 {
        cluster.ready(n).await;
    }
    let address = format!("{}:5685", cluster.ip(2));
    let zone = FakeZone::connect(&cluster.dir.path().join("east"), vec![address], cluster.ca_pem()).await;
    wait::until("the mesh is in the zone", async || zone.has("default")).await;
    zone.make_proxy("web-1").await;
    let mut path = String::new();
    for n in 1..=3 {
        wait::until("the proxy is known", async || {
            let list = cluster.get(n, "/meshes/default/dataplanes").await;
            path = format!(
                "/meshes/default/dataplanes/{}",
                list["items"][0]["name"].as_str().unwrap_or_default()
            );
            list["total"] == 1
        })
        .await;
        let answer = json!({"proxy": "web-1", "question": {"about": "certificates"}});
        wait::until("the zone answers", async || {
            cluster.call(n, "GET", &format!("{path}/certs"), None).await == Some((200, answer.clone()))
        })
        .await;
        let shadow = cluster.get(n, &format!("{path}/_config?shadow=true")).await;
        assert_eq!(shadow["question"]["shadow"], true);
    }
    zone.end().await;
    wait::until("it is told that the zone is away", async || {
        let (status, why) = cluster
            .call(3, "GET", &format!("{path}/stats"), None)
            .await
            .unwrap_or((0, Value::Null));
        status == 400 && why["detail"].as_str().is_some_and(|why| why.contains("zone east is offline"))
    })
    .await;
}
