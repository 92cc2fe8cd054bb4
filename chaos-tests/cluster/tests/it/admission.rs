//! The answers of the webhooks. These tests use dry runs, and start no Pod.
use ursa_test_kit::cluster::{KubeTestCluster, KubeTestMesh, TestCommand, TestNamespace};

use crate::timeouts;

/// The sidecar's memory limit after the patch of [`write_patch`].
pub const PATCHED_LIMIT: &str = "1234Mi";

/// Returns the command that prints a Pod with this annotation as the API server would store it.
pub fn dry_run_pod(shop: &TestNamespace<'_>, annotation: &str) -> TestCommand {
    shop.kubectl(&format!(
        "run probe --image $SHELL_IMAGE --dry-run=server -o yaml --annotations {annotation}"
    ))
}

/// Writes a ContainerPatch with the name of the mesh.
pub async fn write_patch(mesh: &KubeTestMesh<'_>) {
    let patch = r#"
apiVersion: kuma.io/v1alpha1
kind: ContainerPatch
metadata: { name: $MESH }
spec: { sidecarPatch: [{ op: replace, path: /resources/limits/memory, value: '"$LIMIT"' }] }"#;
    mesh.system().apply(&patch.replace("$LIMIT", PATCHED_LIMIT)).run().await;
}

pub async fn assert_typo_is_refused(shop: &TestNamespace<'_>) {
    timeouts::apply(shop, "defualt", "20s").refused(r#"did you mean "default""#).await;
}

#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn misspelt_field_is_rejected_with_a_suggestion() {
    let cluster = KubeTestCluster::shared().await;
    assert_typo_is_refused(&cluster.mesh("typo").await.namespace("typo").await).await;
}

#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn pod_gets_a_sidecar_and_a_warning_about_an_annotation_without_effect() {
    let cluster = KubeTestCluster::shared().await;
    let (shop, plain) = (
        cluster.mesh("inject").await.namespace("inject").await,
        cluster.namespace("plain").await,
    );
    let output = dry_run_pod(&shop, "kuma.io/tags=a").output().await.unwrap();
    assert!(output.stdout.contains("name: kuma-sidecar"), "{output:?}");
    assert!(output.stderr.contains("kuma.io/tags has no effect"), "{output:?}");
    let pod = dry_run_pod(&plain, "kuma.io/tags=a").run().await;
    assert!(pod.contains("name: probe") && !pod.contains("kuma-sidecar"), "{pod}");
}

#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn container_patch_changes_the_sidecar_and_must_exist() {
    let cluster = KubeTestCluster::shared().await;
    let mesh = cluster.mesh("patch").await;
    let shop = mesh.namespace("patch").await;
    write_patch(&mesh).await;
    dry_run_pod(&shop, "kuma.io/container-patches=$MESH").prints(PATCHED_LIMIT).await;
    dry_run_pod(&shop, "kuma.io/container-patches=none")
        .refused("there is no ContainerPatch none")
        .await;
}
