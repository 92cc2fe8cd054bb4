//! The Pods of the zone control plane end, and others take over.
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use ursa_test_kit::cluster::{KubeTestCluster, KubeTestMesh, wait_for, wait_for_list};

use crate::installation::zone_release;
use crate::shop::{self, secure_mesh};
use crate::timeouts;

/// Deletes all Pods of the control plane without a grace period. Returns their names.
async fn kill_all(cluster: &KubeTestCluster) -> String {
    let kill = "delete pod -l app.kubernetes.io/name=ursa-zone --grace-period 0 --force -o name";
    let killed = cluster.system().kubectl(kill).run().await;
    assert!(killed.contains("zone-cp"), "no Pod was killed: {killed}");
    killed
}

/// Returns the name of the control plane's Deployment and Lease.
async fn name(cluster: &KubeTestCluster) -> String {
    format!("{}-zone-cp", zone_release(cluster).await)
}

fn holder(lease: &Lease) -> Option<&str> {
    lease.spec.as_ref()?.holder_identity.as_deref().filter(|holder| !holder.is_empty())
}

/// Waits until a Pod that `gone` does not name is active and serves, and all replicas are ready. Returns the active Pod's name, and all.
async fn wait_for_successor(cluster: &KubeTestCluster, gone: &str) -> (String, Vec<Pod>) {
    let (system, name) = (cluster.system(), name(cluster).await);
    let is_new = |lease: &Lease| holder(lease).is_some_and(|holder| !gone.contains(holder));
    let lease = wait_for(&system.api(), &name, "another Pod has the Lease", is_new).await;
    let pods = system.rolled_out(&name).await;
    assert!(pods.iter().all(|pod| !gone.contains(&pod.name_any())));
    cluster.zone_serves().await;
    cluster.zone().await.wait_for("/meshes", "the new Pod answers", |_| true).await;
    (holder(&lease).unwrap().to_owned(), pods)
}

/// Waits until the Envoy of each of the mesh's `count` proxies answers through the zone, and runs what the zone has built for it.
async fn wait_for_proxies(cluster: &KubeTestCluster, mesh: &KubeTestMesh<'_>, count: usize) {
    let zone = cluster.zone().await;
    let list = zone
        .wait_for(&mesh.path("/dataplanes"), "all are there", |list| list["total"] == count)
        .await;
    for dataplane in list["items"].as_array().unwrap() {
        let path = mesh.path(&format!("/dataplanes/{}/clusters", dataplane["name"].as_str().unwrap()));
        zone.wait_for(&path, "the proxy has connected again", |_| true).await;
    }
    zone.wait_for("/_in-effect", "no proxy lags", |answer| answer["inEffect"] == true)
        .await;
}

#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn no_change_is_lost_when_the_control_plane_is_killed_during_writes() {
    let cluster = KubeTestCluster::exclusive().await;
    let (mesh, global) = (cluster.mesh("killed").await, cluster.global().await);
    let shop = mesh.namespace("killed").await;
    timeouts::apply(&shop, "default", "20s").run().await;
    let put = async |numbers: std::ops::Range<u32>, idle: &str| {
        for number in numbers {
            timeouts::put(&global, &mesh, &format!("many-{number}"), idle).await;
        }
    };
    put(0..60, "1s").await;
    timeouts::wait_in_cluster(&mesh, "many-", 60, "1s").await;
    put(0..30, "2s").await;
    let killed = kill_all(&cluster).await;
    put(30..60, "2s").await;
    timeouts::wait_in_cluster(&mesh, "many-", 60, "2s").await;
    wait_for_successor(&cluster, &killed).await;
    timeouts::wait_at(&cluster.zone().await, &mesh, "slow.", 1, "20s").await;
}

#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn no_call_fails_while_the_control_plane_is_replaced_and_the_standby_takes_over() {
    let cluster = KubeTestCluster::exclusive().await;
    let mesh = secure_mesh(&cluster, "replaced").await;
    let shop = mesh.namespace("replaced").await;
    shop::start(&shop, 2).await;
    let calls = shop.keep_calling("client", "http://web/").await;

    let (active, pods) = wait_for_successor(&cluster, &kill_all(&cluster).await).await;
    wait_for_proxies(&cluster, &mesh, 3).await;

    assert_eq!(pods.len(), 2, "one Pod stands by");
    cluster.system().kubectl("delete pod --wait=false").arg(&active).run().await;
    wait_for_successor(&cluster, &active).await;
    wait_for_proxies(&cluster, &mesh, 3).await;
    calls.at_least(100).await;
    calls.assert_none_failed().await;
}

#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn control_plane_starts_though_its_own_namespace_asks_for_sidecars() {
    let cluster = KubeTestCluster::exclusive().await;
    let system = cluster.system();
    system
        .kubectl("label namespace $NAMESPACE kuma.io/sidecar-injection=enabled")
        .run()
        .await;
    let (_, pods) = wait_for_successor(&cluster, &kill_all(&cluster).await).await;
    assert!(!pods.iter().any(shop::has_sidecar));
    system.kubectl("label namespace $NAMESPACE kuma.io/sidecar-injection-").run().await;
}

#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn active_label_returns_to_the_active_pod_when_moved() {
    let cluster = KubeTestCluster::exclusive().await;
    let (system, name) = (cluster.system(), name(&cluster).await);
    let (active, pods) = wait_for_successor(&cluster, "").await;
    let standby = pods.iter().map(ResourceExt::name_any).find(|pod| *pod != active).unwrap();
    for (pod, label) in [
        (&active, "ursa.io/active-".to_owned()),
        (&standby, format!("ursa.io/active={name}")),
    ] {
        system.kubectl("label pod").arg(pod).arg(&label).run().await;
        let is_right = |pods: &[Pod]| matches!(pods, [pod] if pod.name_any() == active);
        wait_for_list(&system.api(), "ursa.io/active", "only the active Pod has the label", is_right).await;
    }
    wait_for_successor(&cluster, "").await;
}
