//! The Pods that most tests need: a Service `web`, and a Pod `client` that calls it.
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use ursa_test_kit::cluster::{KubeTestCluster, KubeTestMesh, TestCommand, TestNamespace};
use ursa_test_kit::patience;

/// The Service `web` at port 80, and its Deployment, whose Pods answer `hello`.
const WEB: &str = r#"
apiVersion: v1
kind: Service
metadata: { name: web }
spec: { selector: { app: web }, ports: [{ name: http, port: 80, targetPort: http }] }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: web }
spec:
  replicas: $REPLICAS
  selector: { matchLabels: { app: web } }
  template:
    metadata: { labels: { app: web } }
    spec:
      # The program ignores SIGTERM, so it serves for this long.
      terminationGracePeriodSeconds: $GRACE
      containers:
        - name: app
          image: $SHELL_IMAGE
          command: [sh, -c, "echo hello > /tmp/index.html; exec busybox httpd -f -p 8080 -h /tmp"]
          ports: [{ name: http, containerPort: 8080 }]
          # On a busy machine, slow answers must not make the only Pod unready.
          readinessProbe: { httpGet: { path: /, port: http }, periodSeconds: 1, timeoutSeconds: 10, failureThreshold: 10 }
"#;

/// The Pod `client`, which does nothing by itself.
pub const CLIENT: &str = r#"
apiVersion: v1
kind: Pod
metadata: { name: client, labels: { app: client } }
spec:
  terminationGracePeriodSeconds: 1
  containers: [{ name: app, image: $SHELL_IMAGE, command: [sh, -c, "trap exit TERM; sleep 86400 & wait"] }]
"#;

/// Returns the manifests of `web`. On a busy machine, kube-proxy and the mesh need longer to lead calls away from a Pod that stops.
pub fn web(replicas: u32) -> String {
    let grace = patience::scaled(Duration::from_secs(5)).as_secs();
    WEB.replace("$REPLICAS", &replicas.to_string())
        .replace("$GRACE", &grace.to_string())
}

/// Creates a mesh with mutual TLS, in which every proxy may call every other.
pub async fn secure_mesh<'a>(cluster: &'a KubeTestCluster, name: &str) -> KubeTestMesh<'a> {
    let mesh = cluster.mesh(name).await;
    tokio::join!(mesh.enable_identities(), mesh.allow_all());
    mesh
}

/// Starts `web` and `client`, and waits until all Pods of `web` answer. Returns those Pods.
pub async fn start(shop: &TestNamespace<'_>, replicas: u32) -> Vec<Pod> {
    shop.apply(&format!("{}---{CLIENT}", web(replicas))).run().await;
    let (pods, client) = (shop.rolled_out("web").await, shop.ready("client").await);
    assert!(pods.iter().chain([&client]).all(has_sidecar), "a Pod has no sidecar");
    all_answer(shop).await;
    pods
}

/// Waits until 20 calls in a row succeed. They go to the Pods of `web` in turn.
pub async fn all_answer(shop: &TestNamespace<'_>) {
    let calls = "for i in $(busybox seq 20); do wget -q -O- http://web/ || exit; done";
    shop.exec("client", calls).prints(&"hello\n".repeat(20)).await;
}

/// Returns the command that prints the status line, the headers and the body with which `url` answers the client.
pub fn response(shop: &TestNamespace<'_>, url: &str) -> TestCommand {
    shop.exec("client", &format!("wget -S -O- {url} 2>&1 || true"))
}

pub fn has_sidecar(pod: &Pod) -> bool {
    let spec = pod.spec.as_ref().unwrap();
    let mut containers = spec.init_containers.iter().flatten().chain(&spec.containers);
    containers.any(|container| container.name == "kuma-sidecar")
}

pub fn address(pod: &Pod) -> &str {
    pod.status.as_ref().unwrap().pod_ip.as_ref().unwrap()
}

/// Returns an IP address and a port as a URL has them.
pub fn socket(ip: &str, port: u16) -> String {
    std::net::SocketAddr::new(ip.parse().unwrap(), port).to_string()
}
