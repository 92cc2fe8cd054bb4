//! A port's name gives its protocol, and `ursactl check` lists the ports that have none.
use kube::ResourceExt;
use serde_json::{Value, json};
use ursa_test_kit::cluster::KubeTestCluster;

use crate::shop::{self, response, secure_mesh};

#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn port_names_set_protocols_and_advised_command_declares_a_port() {
    let cluster = KubeTestCluster::shared().await;
    let (mesh, global) = (secure_mesh(&cluster, "ports").await, cluster.global().await);
    let shop = mesh.namespace("ports").await;
    shop::start(&shop, 1).await;
    let fault = "apiVersion: kuma.io/v1alpha1
kind: MeshFaultInjection
metadata: { name: teapot, labels: { kuma.io/mesh: $MESH } }
spec:
  targetRef: { kind: Dataplane, labels: { app: web } }
  rules: [{ default: { http: [{ abort: { httpStatus: 418, percentage: 100 } }] } }]";
    shop.apply(fault).run().await;
    response(&shop, "http://web/").prints("418").await;

    let labels = json!({"ursa.io/port-protocols": "declared"});
    let declared = json!({"type": "Mesh", "name": mesh.name, "labels": labels});
    global.put(&mesh.path(""), &declared).await;
    response(&shop, "http://web/").prints("hello").await;

    let advice = |health: &Value| {
        let mut checks = health["checks"].as_array()?.iter();
        let found = checks.find(|one| one["code"] == "protocols" && one["subject"]["namespace"] == shop.name.as_str())?;
        Some(found["advice"].as_str()?.to_owned())
    };
    let health = global
        .wait_for("/_health", "check lists the port", |health| advice(health).is_some())
        .await;
    let command = advice(&health).unwrap();
    shop.kubectl(command.split_once("run: kubectl ").unwrap().1).run().await;
    response(&shop, "http://web/").prints("418").await;
    global
        .wait_for("/_health", "the finding ends", |health| advice(health).is_none())
        .await;
}

#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn last_pod_still_gets_calls_while_it_terminates() {
    let cluster = KubeTestCluster::shared().await;
    let shop = secure_mesh(&cluster, "last").await.namespace("last").await;
    let until_told = "busybox httpd -p 8080 -h /tmp; until [ -e /tmp/end ]; do sleep 1; done";
    let web = shop::web(1).replace("exec busybox httpd -f -p 8080 -h /tmp", until_told);
    shop.apply(&format!("{web}---{}", shop::CLIENT)).run().await;
    let (pods, _) = (shop.rolled_out("web").await, shop.ready("client").await);
    shop::all_answer(&shop).await;
    shop.kubectl("delete deployment web --cascade=orphan").run().await;
    shop.kubectl("delete replicaset -l app=web --cascade=orphan").run().await;
    shop.kubectl("delete pod -l app=web --grace-period=600 --wait=false").run().await;
    let phase = shop.kubectl("get dataplanes -l app=web --show-labels");
    phase.prints("ursa.io/pod-phase=terminating").await;
    let calls = shop.keep_calling("client", "http://web/").await;
    calls.at_least(50).await;
    calls.assert_none_failed().await;
    shop.exec(&pods[0].name_any(), ": >/tmp/end").run().await;
}
