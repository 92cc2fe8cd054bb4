//! Policies travel between the cluster's objects and the control planes.
use k8s_openapi::api::core::v1::Event;
use kube::ResourceExt;
use serde_json::{Value, json};
use ursa_test_kit::cluster::{KubeTestCluster, wait, wait_for_list};

use crate::timeouts;

#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn default_policies_appear_as_kubernetes_objects() {
    let cluster = KubeTestCluster::shared().await;
    let api = cluster.system().custom("kuma.io/v1alpha1", "MeshTimeout");
    wait_for_list(&api, "kuma.io/mesh=default", "the mesh's timeouts are objects", |all| {
        all.iter().any(|policy| policy.name_any().starts_with("mesh-timeout-all-default"))
    })
    .await;
}

#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn object_reaches_the_global_and_so_does_its_deletion() {
    let cluster = KubeTestCluster::shared().await;
    let (mesh, global) = (cluster.mesh("up").await, cluster.global().await);
    let shop = mesh.namespace("up").await;
    timeouts::apply(&shop, "default", "20s").run().await;
    timeouts::wait_at(&global, &mesh, "slow", 1, "20s").await;
    shop.kubectl("delete meshtimeout slow").run().await;
    timeouts::wait_at(&global, &mesh, "slow", 0, "20s").await;
}

#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn policy_of_the_global_becomes_an_object_that_cannot_be_deleted() {
    let cluster = KubeTestCluster::shared().await;
    let mesh = cluster.mesh("down").await;
    timeouts::put(&cluster.global().await, &mesh, "all", "33s").await;
    let names = timeouts::wait_in_cluster(&mesh, "all-", 1, "33s").await;
    mesh.system()
        .kubectl("delete meshtimeout")
        .arg(&names[0])
        .refused("change it there")
        .await;
}

#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn policy_too_large_for_the_cluster_has_an_event_and_blocks_no_other() {
    let cluster = KubeTestCluster::shared().await;
    let (mesh, global, zone) = (cluster.mesh("big").await, cluster.global().await, cluster.zone().await);
    // etcd takes 1.5 MiB.
    let backend = json!({"type": "File", "file": {"path": "/dev/null", "format": {"type": "Plain", "plain": "x".repeat(1_800_000)}}});
    let spec = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"backends": [backend]}}]});
    let path = mesh.path(&format!("/meshaccesslogs/{}", mesh.name));
    global
        .put(
            &path,
            &json!({"type": "MeshAccessLog", "mesh": mesh.name, "name": mesh.name, "spec": spec}),
        )
        .await;
    let has_it = |list: &Value| list["items"][0]["name"].as_str().is_some_and(|name| name.starts_with(&mesh.name));
    zone.wait_for(&mesh.path("/meshaccesslogs"), "the zone has the policy", has_it)
        .await;

    let spec = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"http": {"numRetries": 1}}}]});
    let own = json!({"type": "MeshRetry", "mesh": mesh.name, "name": mesh.name, "labels": {"kuma.io/origin": "zone"}, "spec": spec});
    let own_path = mesh.path(&format!("/meshretries/{}", mesh.name));
    let write = async || zone.send("PUT".parse().unwrap(), &own_path, Some(&own)).await;
    wait("the zone takes another policy").until(write).await;

    let tells = |event: &Event| {
        let (message, subject) = (event.message.as_deref().unwrap_or_default(), &event.involved_object.name);
        message.contains("does not take it") && format!("{subject:?} {message}").contains(&mesh.name)
    };
    wait_for_list(&cluster.system().api(), "", "an event says why it is no object", |all| {
        all.iter().any(tells)
    })
    .await;
    // Make the assertions at the end while the policy exists. Then delete it, because it would slow down each restart of the zone.
    drop(mesh.namespace("big").await);
    global.delete(&path).await;
}

#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn administrator_of_a_namespace_reads_its_policies_and_writes_none() {
    let cluster = KubeTestCluster::shared().await;
    let shop = cluster.mesh("roles").await.namespace("roles").await;
    timeouts::apply(&shop, "default", "20s").run().await;
    shop.kubectl("create rolebinding team --clusterrole admin --user team").run().await;
    shop.kubectl("get meshtimeouts --as team").prints("slow").await;
    let write = timeouts::apply(&shop, "default", "30s").args("--as team");
    write.refused(r#"User "team" cannot patch resource "meshtimeouts""#).await;
    shop.kubectl("delete meshtimeout slow").run().await;
    write.refused(r#"User "team" cannot create resource "meshtimeouts""#).await;
}
