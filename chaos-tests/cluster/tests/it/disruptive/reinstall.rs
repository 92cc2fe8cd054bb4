//! The zone's chart is uninstalled, and installed again.
use ursa_test_kit::cluster::KubeTestCluster;

use crate::installation::{install_zone, uninstall_zone};
use crate::shop::{CLIENT, secure_mesh};
use crate::timeouts;

#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn reinstall_keeps_policies_and_syncs_changes_of_both_sides() {
    let cluster = KubeTestCluster::exclusive().await;
    let (mesh, global) = (cluster.mesh("again").await, cluster.global().await);
    let shop = mesh.namespace("again").await;
    timeouts::apply(&shop, "default", "20s").run().await;
    for name in ["stays", "changes"] {
        timeouts::put(&global, &mesh, name, "2s").await;
        timeouts::wait_in_cluster(&mesh, name, 1, "2s").await;
    }
    timeouts::wait_at(&global, &mesh, "slow", 1, "20s").await;

    let release = uninstall_zone(&cluster).await;
    cluster.system().kubectl("delete configmap ursa-zone-state").run().await;
    timeouts::wait_in_cluster(&mesh, "stays", 1, "2s").await;
    timeouts::apply(&shop, "default", "55s").run().await;
    timeouts::put(&global, &mesh, "changes", "46s").await;

    install_zone(&cluster, &release, "").await;
    timeouts::wait_in_cluster(&mesh, "changes", 1, "46s").await;
    timeouts::wait_in_cluster(&mesh, "stays", 1, "2s").await;
    timeouts::wait_at(&global, &mesh, "slow", 1, "55s").await;
    shop.kubectl("delete meshtimeout slow").run().await;
    timeouts::wait_at(&global, &mesh, "slow", 0, "55s").await;
}

#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn running_pods_connect_to_a_release_with_another_name() {
    let cluster = KubeTestCluster::exclusive().await;
    let mesh = secure_mesh(&cluster, "renamed").await;
    let shop = mesh.namespace("renamed").await;
    shop.apply(CLIENT).run().await;
    shop.ready("client").await;

    let release = if uninstall_zone(&cluster).await == "ursa" {
        "other"
    } else {
        "ursa"
    };
    install_zone(&cluster, release, "--take-ownership").await;
    let clusters = mesh.path(&shop.expand("/dataplanes/client.$NAMESPACE/clusters"));
    cluster.zone().await.wait_for(&clusters, "the Pod's Envoy answers", |_| true).await;
}
