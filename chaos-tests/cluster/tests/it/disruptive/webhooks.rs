//! The control plane restores its webhooks. The chart has their objects without webhooks, so `kubectl replace` of its files empties them.
use serde_json::{Value, json};
use ursa_test_kit::cluster::{KubeTestCluster, TestCommand};

use crate::admission::{PATCHED_LIMIT, assert_typo_is_refused, dry_run_pod, write_patch};
use crate::installation::zone_release;

/// Returns a webhook configuration as the chart has it.
async fn without_webhooks(kind: &str, name: &str) -> String {
    let stored = TestCommand::new(&format!("kubectl get {kind} {name} -o json")).run().await;
    let stored: Value = serde_json::from_str(&stored).unwrap();
    let metadata = json!({"name": name, "labels": stored["metadata"]["labels"], "annotations": stored["metadata"]["annotations"]});
    json!({"apiVersion": stored["apiVersion"], "kind": kind, "metadata": metadata}).to_string()
}

#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn emptied_webhooks_are_restored_and_a_deleted_object_is_reported() {
    let cluster = KubeTestCluster::exclusive().await;
    let (mesh, system) = (cluster.mesh("webhooks").await, cluster.system());
    let shop = mesh.namespace("webhooks").await;
    write_patch(&mesh).await;
    let patched_pod = dry_run_pod(&shop, "kuma.io/container-patches=$MESH");
    let account = format!("{}-zone-cp", zone_release(&cluster).await);
    let name = format!("{account}.{}", system.name);
    let may_watch = format!("auth can-i watch mutatingwebhookconfigurations/{name} --as system:serviceaccount:$NAMESPACE:{account}");
    assert_eq!(system.kubectl(&may_watch).run().await, "yes\n");

    let mutating = without_webhooks("MutatingWebhookConfiguration", &name).await;
    let validating = without_webhooks("ValidatingWebhookConfiguration", &name).await;
    system
        .kubectl("delete events --field-selector involvedObject.kind=Service")
        .run()
        .await;
    TestCommand::new("kubectl replace -f -")
        .stdin(format!("{mutating}\n{validating}"))
        .run()
        .await;
    system.event("reason=WebhooksRestored", "MutatingWebhook").await;
    system.event("reason=WebhooksRestored", "ValidatingWebhook").await;
    patched_pod.prints(PATCHED_LIMIT).await;
    cluster.zone_serves().await;
    assert_typo_is_refused(&shop).await;

    TestCommand::new("kubectl delete -f -").stdin(&mutating).run().await;
    system
        .event(
            "reason=WebhooksMissing",
            &format!("MutatingWebhookConfiguration {name} does not exist"),
        )
        .await;
    patched_pod.refused("webhooks are not registered").await;
    for exempt in [
        "kuma.io/sidecar-injection=disabled",
        "kuma.io/sidecar-injection=no",
        "openshift.io/build.name=a",
    ] {
        dry_run_pod(&shop, "a=b").args("--labels").arg(exempt).run().await;
    }
    TestCommand::new("kubectl create -f -").stdin(&mutating).run().await;
    patched_pod.prints(PATCHED_LIMIT).await;
}
