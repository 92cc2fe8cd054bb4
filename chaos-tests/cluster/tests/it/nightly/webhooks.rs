//! The webhooks answer throughout an upgrade, and the zone notices when the API server cannot call them.
use std::cell::Cell;

use k8s_openapi::api::core::v1::Pod;
use kube::api::PostParams;
use serde_json::{Value, json};
use ursa_test_kit::cluster::KubeTestCluster;

use crate::admission::dry_run_pod;
use crate::installation::{install_zone, zone_release};
use crate::shop::has_sidecar;

#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn upgrade_of_the_zone_refuses_no_pod() {
    let cluster = KubeTestCluster::exclusive().await;
    let shop = cluster.mesh("rolling").await.namespace("rolling").await;
    let (release, is_done) = (zone_release(&cluster).await, Cell::new(false));
    let upgrades = async {
        // Each upgrade changes the annotation, and so replaces all Pods.
        for values in ["--set controlPlane.replicas=1,podAnnotations.round=one", ""] {
            install_zone(&cluster, &release, values).await;
        }
        is_done.set(true);
    };
    let creations = async {
        let pod = json!({"metadata": {"name": "probe"}, "spec": {"containers": [{"name": "app", "image": "app"}]}});
        let (pod, api): (Pod, _) = (serde_json::from_value(pod).unwrap(), shop.api());
        let dry_run = PostParams {
            dry_run: true,
            ..PostParams::default()
        };
        let (mut injected, mut failures) = (0, Vec::new());
        while !is_done.get() {
            match api.create(&dry_run, &pod).await.map(|pod| has_sidecar(&pod)) {
                Ok(true) => injected += 1,
                other => failures.push(format!("{other:?}")),
            }
        }
        (injected, failures)
    };
    let ((), (injected, failures)) = tokio::join!(Box::pin(upgrades), Box::pin(creations));
    println!("{injected} Pods got a sidecar");
    assert!(
        injected > 100 && failures.is_empty(),
        "{} failed: {:?}",
        failures.len(),
        failures.first()
    );
}

#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn check_fails_while_the_api_server_cannot_call_the_webhooks() {
    let cluster = KubeTestCluster::exclusive().await;
    let shop = cluster.mesh("closed").await.namespace("closed").await;
    let (system, global, release) = (cluster.system(), cluster.global().await, zone_release(&cluster).await);
    let lead_to = |port: Value| {
        let patch = json!([{"op": "replace", "path": "/spec/ports/0/targetPort", "value": port}]);
        system
            .kubectl(&format!("patch service {release}-webhooks --type json -p"))
            .arg(patch.to_string())
    };
    let names_value = |health: &Value| health.to_string().contains("controlPlane.webhooks.port");
    lead_to(json!(9)).run().await;
    // The API server keeps its open connections, so end them.
    system.kubectl("delete pod -l app.kubernetes.io/name=ursa-zone").run().await;
    system.event("reason=WebhooksUnreachable", "controlPlane.hostNetwork").await;
    assert_eq!(
        global.wait_for("/_health", "check names the value", names_value).await["verdict"],
        "failed"
    );
    dry_run_pod(&shop, "a=b").refused("failed calling webhook").await;
    lead_to(json!("webhooks")).run().await;
    global.wait_for("/_health", "the finding ends", |health| !names_value(health)).await;
    dry_run_pod(&shop, "a=b").prints("kuma-sidecar").await;
}
