//! Tests the status of a team's policies, and the names of its workloads in reports.
use serde_json::Value;
use ursa_test_kit::cluster::{KubeTestCluster, TestCommand, TestNamespace};

use crate::shop::{self, response, secure_mesh};

/// Applies a policy, and returns the command that prints its number of proxies and its conditions.
async fn apply(shop: &TestNamespace<'_>, kind: &str, app: &str, conf: &str) -> TestCommand {
    let spec = format!("{{ targetRef: {{ kind: Dataplane, labels: {{ app: {app} }} }}, rules: [{{ default: {conf} }}] }}");
    let metadata = "{ name: a, labels: { kuma.io/mesh: $MESH } }";
    shop.apply(&format!(
        "apiVersion: kuma.io/v1alpha1\nkind: {kind}\nmetadata: {metadata}\nspec: {spec}"
    ))
    .run()
    .await;
    shop.kubectl(&format!("get {kind} a -o"))
        .arg("jsonpath={.status.proxies} proxies {range .status.conditions[*]}{.type}={.status} {.reason}: {.message}; {end}")
}

#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn status_says_whether_the_policy_has_an_effect() {
    let cluster = KubeTestCluster::shared().await;
    let shop = secure_mesh(&cluster, "effect").await.namespace("effect").await;
    let abort = "{ http: [{ abort: { httpStatus: 418, percentage: 100 } }] }";
    let status = apply(&shop, "MeshFaultInjection", "web", abort).await;
    status.prints("Effective=False NoProxies").await;
    shop.apply(&format!(
        "{}---{}",
        shop::web(1).replace("name: http, port: 80,", "name: http, port: 80, appProtocol: tcp,"),
        shop::CLIENT
    ))
    .run()
    .await;
    assert!(status.prints("name gives no protocol").await.starts_with("1 proxies Ready=True"));
    shop.rolled_out("web").await;
    shop::all_answer(&shop).await;
    shop.apply(&shop::web(1)).run().await;
    status.prints("Effective=True SelectsProxies: It selects 1 proxy").await;
    response(&shop, "http://web/").prints("418").await;
    apply(&shop, "MeshFaultInjection", "wbe", abort)
        .await
        .prints("there is no Dataplane (app: wbe) in namespace")
        .await;

    cluster.ending.not_at_rest("Envoy refuses a file on purpose, and that event stays");
    let log = |path: &str| format!("{{ backends: [{{ type: File, file: {{ path: {path} }} }}] }}");
    let status = apply(&shop, "MeshAccessLog", "web", &log("/var/log/access.log")).await;
    assert!(status.prints("Stalled=True ProxiesRefuse").await.contains("/var/log/access.log"));
    apply(&shop, "MeshAccessLog", "web", &log("/dev/stdout"))
        .await
        .prints("Effective=True")
        .await;
}

#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn workloads_with_the_default_account_have_their_own_names() {
    let cluster = KubeTestCluster::shared().await;
    let (mesh, global) = (secure_mesh(&cluster, "names").await, cluster.global().await);
    let shop = mesh.namespace("names").await;
    shop::start(&shop, 1).await;
    shop.exec("deployment/web", "wget -q -O- http://web/").prints("hello").await;
    for (from, callers) in [("web", &["web"][..]), ("default", &["client", "web"])] {
        let has_them = |traffic: &Value| {
            let mut found = Vec::from_iter(
                traffic["edges"]
                    .as_array()
                    .into_iter()
                    .flatten()
                    .filter_map(|edge| edge["from"]["workload"].as_str()),
            );
            found.sort_unstable();
            found == callers
        };
        global
            .wait_for(
                &format!("/traffic?mesh={}&from={from}", mesh.name),
                "the callers are apart",
                has_them,
            )
            .await;
        let why = global.get(&mesh.path(&format!("/_why/{from}.{}/web", shop.name))).await.unwrap();
        assert_eq!(why["steps"][0]["verdict"], "ok", "{why}");
    }
}
