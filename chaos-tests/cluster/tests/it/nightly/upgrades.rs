//! `ursactl upgrade proxies` restarts the workloads of a cluster, as `docs/operate/upgrade-proxies.md` says.
use http::Method;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use serde_json::{Value, json};
use ursa_test_kit::cluster::{KubeTestCluster, ZONE, condition, setting, wait_for_list};

use crate::installation::{install_zone, zone_release};
use crate::shop::{self, secure_mesh};

/// A StatefulSet, and a budget each for it and for `web`. That of `web` allows no disruption.
const OTHERS: &str = "
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: web }
spec: { minAvailable: 2, selector: { matchLabels: { app: web } } }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: db }
spec: { minAvailable: 1, selector: { matchLabels: { app: db } } }
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: db }
spec:
  replicas: 2
  serviceName: db
  selector: { matchLabels: { app: db } }
  template:
    metadata: { labels: { app: db } }
    spec: { terminationGracePeriodSeconds: 1, containers: [{ name: app, image: $SHELL_IMAGE, command: [sleep, '86400'] }] }
";

fn sidecar_image(pod: &Pod) -> &str {
    let containers = pod.spec.as_ref().unwrap().init_containers.as_ref().unwrap();
    containers
        .iter()
        .find(|container| container.name == "kuma-sidecar")
        .unwrap()
        .image
        .as_ref()
        .unwrap()
}

/// The nodes must have the sidecar's image under the tag `next` too.
#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn sidecar_upgrade_stops_on_broken_image_and_respects_disruption_budget() {
    let cluster = KubeTestCluster::exclusive().await;
    let (mesh, global, release) = (
        secure_mesh(&cluster, "upgrade").await,
        cluster.global().await,
        zone_release(&cluster).await,
    );
    let shop = mesh.namespace("upgrade").await;
    shop::start(&shop, 2).await;
    let calls = shop.keep_calling("client", "http://web/").await;
    let (path, web) = (mesh.path("/_upgrade-proxies"), format!("{}/web", shop.name));
    let is_listed = async |text: &str| {
        let says = |survey: &Value| survey["zones"][0]["units"][&web].to_string().contains(text);
        global.wait_for(&path, text, says).await
    };
    let request = json!({"waves": format!("{ZONE}; rest"), "bake": "10s", "minCalls": 10, "ignore": ["slow"]});
    let start = async || global.send(Method::POST, &path, Some(&request)).await.unwrap();
    let says = async |text: &str| {
        let says = |progress: &Value| progress["message"].to_string().contains(text);
        global.wait_for(&mesh.path("/rollouts/upgrade-proxies/_progress"), text, says).await
    };

    shop.apply(OTHERS).run().await;
    shop.ready("db-1").await;
    let pods = shop.api::<Pod>();
    let uids = async || Vec::from_iter(pods.list(&Default::default()).await.unwrap().iter().map(ResourceExt::uid));
    let before = uids().await;

    // The image of the shell has no sidecar.
    let shell = setting("SHELL_IMAGE", "busybox:1");
    let (repository, tag) = shell.rsplit_once(':').unwrap();
    let broken = format!("--set-string dataPlane.image.repository={repository},dataPlane.image.tag={tag}");
    install_zone(&cluster, &release, &broken).await;
    is_listed("restartWorkloads.enabled").await;
    install_zone(&cluster, &release, &format!("{broken} --set restartWorkloads.enabled=true")).await;
    is_listed("outdated").await;
    shop.kubectl("create quota full --hard=pods=5").run().await;
    assert!(
        start().await["warnings"][0].to_string().contains("/client in"),
        "a Pod without a controller is named"
    );
    says("restartWorkloads.trialPods=false").await;
    shop.kubectl("delete quota full").run().await;
    assert_eq!(says("of its trial Pod does not start").await["phase"], "TakenBack");
    wait_for_list(&pods, "ursa.io/trial", "the trial Pods are gone", <[Pod]>::is_empty).await;
    assert_eq!(uids().await, before, "no Pod was replaced");

    // A restart by hand breaks a Pod, which uses up its budget.
    shop.kubectl("rollout restart statefulset/db").run().await;
    let is_broken = |all: &[Pod]| all.iter().any(|pod| sidecar_image(pod) == shell);
    wait_for_list(&pods, "app=db", "a Pod has the broken sidecar", is_broken).await;
    install_zone(
        &cluster,
        &release,
        "--set-string dataPlane.image.tag=next --set restartWorkloads.enabled=true",
    )
    .await;
    let all_at_once = r#"{"spec":{"strategy":{"rollingUpdate":{"maxUnavailable":2}}}}"#;
    shop.kubectl("patch deployment web -p").arg(all_at_once).run().await;
    is_listed("the PodDisruptionBudget web allows 0").await;
    shop.kubectl("patch pdb web -p").arg(r#"{"spec":{"minAvailable":1}}"#).run().await;
    is_listed(":next").await;
    start().await;
    let is_new = |pod: &Pod| sidecar_image(pod).ends_with(":next") && condition(pod, "Ready") == Some(true);
    for app in ["app=db", "app=web"] {
        wait_for_list(&pods, app, "both Pods are new", |all| all.len() == 2 && all.iter().all(is_new)).await;
    }
    assert_eq!(says("has passed its last wave").await["phase"], "Succeeded");
    let template = shop.kubectl("get deployment web -o jsonpath={.spec.template}").run().await;
    assert!(!template.contains("restartedAt"), "its Pods were evicted: {template}");
    calls.assert_none_failed().await;
    install_zone(&cluster, &release, "").await;
}
