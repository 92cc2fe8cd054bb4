//! A Deployment or a namespace enters the mesh and leaves it, as `docs/guides/enter-and-leave-the-mesh.md` says.
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use ursa_test_kit::cluster::{KubeTestCluster, TestNamespace, wait_for_list};

use crate::shop::{CLIENT, all_answer, has_sidecar, response, secure_mesh, web};

/// A second Service for the Pods of `web`. It names no protocol, so sidecars forward its bytes.
const TCP: &str = "
apiVersion: v1
kind: Service
metadata: { name: tcp }
spec: { selector: { app: web }, ports: [{ port: 80, targetPort: http }] }
";

/// Sets the mode of mutual TLS for the Pods of a namespace.
pub async fn set_tls_mode(shop: &TestNamespace<'_>, mode: &str) {
    let policy = "
apiVersion: kuma.io/v1alpha1
kind: MeshTLS
metadata: { name: mode, labels: { kuma.io/mesh: $MESH } }
spec: { rules: [{ default: { mode: $MODE } }] }";
    shop.apply(&policy.replace("$MODE", mode)).run().await;
    shop.kubectl("wait --for condition=Ready meshtls/mode --timeout 5s")
        .prints("met")
        .await;
}

/// Waits until the new Pod of `web` has replaced the old one, which may still be stopping. Asserts whether the new Pod has a sidecar.
async fn rolled_out(shop: &TestNamespace<'_>, is_in_mesh: bool) {
    shop.kubectl("rollout status deployment/web --timeout 30s")
        .prints("successfully")
        .await;
    let stays = |pod: &&Pod| pod.metadata.deletion_timestamp.is_none();
    let pods = wait_for_list(&shop.api(), "app=web", "one Pod stays", |all| all.iter().filter(stays).count() == 1).await;
    assert_eq!(pods.iter().find(stays).map(has_sidecar), Some(is_in_mesh));
}

async fn set_label(shop: &TestNamespace<'_>, injection: &str) {
    let patch = format!(r#"{{"spec":{{"template":{{"metadata":{{"labels":{{"kuma.io/sidecar-injection":"{injection}"}}}}}}}}}}"#);
    shop.kubectl("patch deployment web -p").arg(patch).run().await;
}

/// Changes the namespace's label, and waits until the webhook follows it.
async fn set_namespace_label(shop: &TestNamespace<'_>, injection: &str) {
    shop.kubectl(&format!(
        "label --overwrite namespace $NAMESPACE kuma.io/sidecar-injection={injection}"
    ))
    .run()
    .await;
    let sidecars = shop.kubectl("run probe --image $SHELL_IMAGE --dry-run=server -o jsonpath=<{.spec.initContainers[-1:].name}>");
    sidecars.prints(if injection == "enabled" { "<kuma-" } else { "<>" }).await;
}

/// The Deployment has one replica, so that each step must hand the calls over without a gap.
#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn leaving_the_mesh_fails_no_call_and_never_falls_back_to_plain_text() {
    let cluster = KubeTestCluster::shared().await;
    let mesh = secure_mesh(&cluster, "leave").await;
    let (shop, callers) = tokio::join!(mesh.namespace("leave"), mesh.namespace("callers"));
    let (http, tcp) = (shop.expand("http://web.$NAMESPACE/"), shop.expand("http://tcp.$NAMESPACE/"));
    callers.apply(CLIENT).run().await;
    set_tls_mode(&shop, "Permissive").await;
    set_namespace_label(&shop, "disabled").await;
    shop.apply(&format!("{}---{TCP}---{CLIENT}", web(1))).run().await;
    rolled_out(&shop, false).await;
    assert_eq!(
        [&shop.ready("client").await, &callers.ready("client").await].map(has_sidecar),
        [false, true]
    );
    all_answer(&shop).await;
    for url in [&http, &tcp] {
        response(&callers, url).prints("hello").await;
    }

    let calls = [
        callers.keep_calling("client", &http).await,
        callers.keep_calling("client", &tcp).await,
        shop.keep_calling("client", &http).await,
    ];
    set_namespace_label(&shop, "enabled").await;
    shop.kubectl("rollout restart deployment/web").run().await;
    rolled_out(&shop, true).await;
    set_label(&shop, "disabled").await;
    rolled_out(&shop, false).await;
    set_label(&shop, "enabled").await;
    rolled_out(&shop, true).await;
    set_namespace_label(&shop, "disabled").await;
    let remove_label = r#"[{"op":"remove","path":"/spec/template/metadata/labels/kuma.io~1sidecar-injection"}]"#;
    shop.kubectl("patch deployment web --type json -p").arg(remove_label).run().await;
    rolled_out(&shop, false).await;
    shop.rolled_out("web").await;
    for calls in calls {
        calls.assert_none_failed().await;
    }

    set_tls_mode(&shop, "Strict").await;
    response(&callers, &http).prints("503").await;
    shop.event("reason=ServiceDiffers,involvedObject.name=web", "get no calls from the mesh")
        .await;
    let why = mesh.path(&format!("/_why/client.{}/web.{}", callers.name, shop.name));
    let says_so = |answer: &serde_json::Value| answer["works"] == false && answer["steps"].to_string().contains("kuma.io/ignore");
    cluster.zone().await.wait_for(&why, "why names the way out", says_so).await;

    shop.kubectl("annotate service web kuma.io/ignore=true").run().await;
    let only_tcp = |all: &[kube::api::DynamicObject]| all.iter().map(ResourceExt::name_any).eq(["tcp"]);
    wait_for_list(
        &shop.custom("kuma.io/v1alpha1", "MeshService"),
        "",
        "web has left the mesh",
        only_tcp,
    )
    .await;
    response(&callers, &http).prints("hello").await;
    callers.exec("client", &format!("wget -q -O- {tcp}")).refused("wget").await;
}
