//! Pods of less usual shapes work with a sidecar.
use k8s_openapi::api::core::v1::{Pod, Service};
use kube::ResourceExt;
use serde_json::Value;
use ursa_test_kit::cluster::{KubeTestCluster, condition, wait_for};

use crate::permissions::permission_to;
use crate::{shop, timeouts};

/// The Service leads to a native sidecar by the name of its port, and names a protocol that the mesh does not know. The Pod keeps its
/// probes as they are, and has a readiness gate.
const ODD: &str = r#"
apiVersion: v1
kind: Service
metadata: { name: odd, annotations: { 80.service.kuma.io/protocol: redis } }
spec: { selector: { app: odd }, ports: [{ port: 80, targetPort: side }] }
---
apiVersion: v1
kind: Pod
metadata: { name: odd, labels: { app: odd }, annotations: { kuma.io/application-probe-proxy-port: "0" } }
spec:
  terminationGracePeriodSeconds: 1
  readinessGates: [{ conditionType: example.com/gate }]
  initContainers:
    - name: side
      image: $SHELL_IMAGE
      restartPolicy: Always
      command: [sh, -c, "echo odd > /tmp/index.html; exec busybox httpd -f -p 8080 -h /tmp"]
      ports: [{ name: side, containerPort: 8080 }]
  containers:
    - name: app
      image: $SHELL_IMAGE
      command: [sh, -c, "echo app > /tmp/index.html; exec busybox httpd -f -p 8081 -h /tmp"]
      readinessProbe: { httpGet: { path: /, port: 8081 }, periodSeconds: 1 }
"#;

#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn native_sidecar_gets_calls_only_after_the_pods_readiness_gate_opens() {
    let cluster = KubeTestCluster::shared().await;
    let mesh = cluster.mesh("gate").await;
    mesh.enable_identities().await;
    let shop = mesh.namespace("gate").await;
    shop.apply(&format!("{ODD}---{}---{}", shop::CLIENT, permission_to("odd")))
        .run()
        .await;
    let is_gated = |pod: &Pod| (condition(pod, "ContainersReady"), condition(pod, "Ready")) == (Some(true), Some(false));
    let pod = wait_for(&shop.api(), "odd", "the kubelet's probe passes, and the gate is shut", is_gated).await;
    let node = pod.spec.unwrap().node_name.unwrap();
    wait_for(
        &shop.custom("kuma.io/v1alpha1", "Dataplane"),
        "odd",
        "it names its node",
        |dataplane| dataplane.labels().get("kubernetes.io/hostname") == Some(&node),
    )
    .await;

    // The call must fail because of the gate: the client's Envoy has all that the zone knows, and no name needs resolving.
    shop.ready("client").await;
    let zone = cluster.zone().await;
    zone.wait_for(&mesh.path(&format!("/meshservices/odd.{}", shop.name)), "it exists", |_| true)
        .await;
    zone.wait_for("/_in-effect", "no proxy lags", |answer| answer["inEffect"] == true)
        .await;
    let service = shop.api::<Service>().get("odd").await.unwrap();
    let call = format!("wget -q -O- http://{}/", service.spec.unwrap().cluster_ip.unwrap());
    shop.exec("client", &call).refused("wget: ").await;

    let open = r#"{"status": {"conditions": [{"type": "example.com/gate", "status": "True"}]}}"#;
    shop.kubectl("patch pod odd --subresource status -p").arg(open).run().await;
    shop.exec("client", &format!("{call} && wget -q -O- http://odd/"))
        .prints("odd\nodd")
        .await;
}

#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn pod_with_http_lifecycle_hooks_starts_without_a_restart() {
    let cluster = KubeTestCluster::shared().await;
    let mesh = cluster.mesh("hooks").await;
    mesh.enable_identities().await;
    let shop = mesh.namespace("hooks").await;
    let pod = r#"
apiVersion: v1
kind: Pod
metadata: { name: hooks }
spec:
  terminationGracePeriodSeconds: 5
  containers:
    - name: app
      image: $SHELL_IMAGE
      command: [sh, -c, "echo app > /tmp/index.html; exec busybox httpd -f -p 8080 -h /tmp"]
      lifecycle: { postStart: { httpGet: { path: /, port: 8080 } }, preStop: { httpGet: { path: /, port: 8080 } } }"#;
    shop.apply(pod).run().await;
    let containers = shop.ready("hooks").await.status.unwrap().container_statuses.unwrap();
    assert_eq!(containers[0].restart_count, 0, "{containers:?}");
}

#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn policy_and_pod_can_be_created_before_their_mesh() {
    let cluster = KubeTestCluster::shared().await;
    let (mesh, zone) = (cluster.planned_mesh("later"), cluster.zone().await);
    let shop = mesh.namespace("early").await;
    let has = |name: String| move |list: &Value| list["items"].as_array().unwrap().iter().any(|item| item["name"] == name);
    timeouts::apply(&shop, "default", "20s").run().await;
    zone.wait_for(
        "/meshtimeouts?name=slow",
        "the zone has the policy",
        has(shop.expand("slow.$NAMESPACE")),
    )
    .await;

    shop.apply(shop::CLIENT).run().await;
    let has_address = |pod: &Pod| pod.status.as_ref().is_some_and(|status| status.pod_ip.is_some());
    wait_for(&shop.api(), "client", "the Pod has an address", has_address).await;
    shop.event("involvedObject.kind=Pod,involvedObject.name=client", "not in the mesh yet")
        .await;

    mesh.create().await;
    zone.wait_for(
        &mesh.path("/dataplanes"),
        "the Pod is in the mesh",
        has(shop.expand("client.$NAMESPACE")),
    )
    .await;
}
