//! `ursactl upgrade proxies` restarts the workloads of a cluster, as `docs/operate/upgrade-proxies.md` says.
use http::Method;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};
use ursa_test_kit::cluster::{Cluster, ZONE, setting};

use crate::installation::{install_zone, zone_release};
use crate::shop::{self, secure_mesh};

/// A budget that no restart can keep, because the strategy of `web` will take one Pod away.
const BUDGET: &str = "
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: web }
spec: { minAvailable: 2, selector: { matchLabels: { app: web } } }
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
async fn a_broken_sidecar_stops_a_budget_holds_and_no_call_fails() {
    let cluster = Cluster::exclusive().await;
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
    let request = json!({"waves": format!("{ZONE} 10%; rest"), "bake": "10s", "minCalls": 10, "ignore": ["slow"]});
    let start = async || global.send(Method::POST, &path, Some(&request)).await.unwrap();
    let says = async |text: &str| {
        let says = |progress: &Value| progress["message"].to_string().contains(text);
        global.wait_for(&mesh.path("/rollouts/upgrade-proxies/_progress"), text, says).await
    };

    // The image of the shell has no sidecar.
    let shell = setting("SHELL_IMAGE", "busybox:1");
    let (repository, tag) = shell.rsplit_once(':').unwrap();
    let broken = format!("--set-string dataPlane.image.repository={repository},dataPlane.image.tag={tag}");
    install_zone(&cluster, &release, &broken).await;
    is_listed("restartWorkloads.enabled").await;
    install_zone(&cluster, &release, &format!("{broken} --set restartWorkloads.enabled=true")).await;
    is_listed("outdated").await;
    assert!(
        start().await["warnings"][0].to_string().contains("/client in"),
        "a Pod without a controller is named"
    );
    assert_eq!(says("CrashLoopBackOff").await["phase"], "TakenBack");

    install_zone(
        &cluster,
        &release,
        "--set-string dataPlane.image.tag=next --set restartWorkloads.enabled=true",
    )
    .await;
    shop.kubectl("rollout undo deployment/web").run().await;
    shop.rolled_out("web").await;
    shop.apply(BUDGET).run().await;
    let one_away = r#"{"spec":{"strategy":{"rollingUpdate":{"maxUnavailable":1}}}}"#;
    shop.kubectl("patch deployment web -p").arg(one_away).run().await;
    is_listed(":next").await;
    start().await;
    says("the PodDisruptionBudget web allows 0").await;
    assert!(
        shop.rolled_out("web")
            .await
            .iter()
            .all(|pod| !sidecar_image(pod).ends_with(":next"))
    );
    shop.kubectl("patch pdb web -p").arg(r#"{"spec":{"minAvailable":1}}"#).run().await;
    assert_eq!(says("has passed its last wave").await["phase"], "Succeeded");
    assert!(shop.rolled_out("web").await.iter().all(|pod| sidecar_image(pod).ends_with(":next")));
    calls.assert_none_failed().await;
    install_zone(&cluster, &release, "").await;
}
