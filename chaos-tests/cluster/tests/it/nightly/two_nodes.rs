//! A node is drained, and a node dies, under steady calls. That node has the active zone control plane, an ingress and a backend.
//!
//! `deploy/test-bed/clusters/two-nodes.sh` runs these tests, with the CNI plugin. They have the first node's network and the machine's
//! processes, and these variables:
//!
//! | variable | meaning |
//! |---|---|
//! | `SECOND_NODE` | the name of the node that is drained or killed |
//! | `KILL_NODE`, `START_NODE` | shell commands that cut its power, and start it unless it runs |
//! | `ECHO_IMAGE` | an image with `echo-workload` |
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod};
use kube::{Api, ResourceExt};
use tokio::time::Instant;
use ursa_test_kit::cluster::{KubeTestCluster, TestCommand, TestNamespace, condition, wait_for, wait_for_list};
use ursa_test_kit::patience;
use ursa_test_kit::workloads::{WorkloadProtocol, WorkloadServer};

use self::traffic::Traffic;

pub(super) mod traffic;

/// Kubernetes marks the Pods of a silent node as not ready after `--node-monitor-grace-period` (50 s), and checks every 5 s.
/// Source: <https://kubernetes.io/docs/reference/command-line-tools-reference/kube-controller-manager/>.
const NODE_IS_NOT_READY: Duration = Duration::from_secs(55);
/// The duration of the Lease in `zone-cp/kubernetes/src/active.rs`.
const LEASE: Duration = Duration::from_secs(10);
/// The time that Ursa gets to react, before `SLACK`.
const REACTION: Duration = Duration::from_secs(10);
/// Callers eject a failing instance for at most 30 s. Calls that succeed for longer prove that the instance is removed.
const EJECTION: Duration = Duration::from_secs(35);

const ACTIVE: &str = "ursa.io/active";
const CONTROL_PLANE: &str = "app.kubernetes.io/name=ursa-zone";
const INGRESS: &str = "app.kubernetes.io/name=ursa-zone-ingress";

/// The backends have no `preStop` and no disruption budget, and exit at once on SIGTERM. They stay on a dead node, however slow the test.
const PODS: &str = r#"
apiVersion: v1
kind: Service
metadata: { name: web }
spec:
  selector: { app: web }
  ports:
    - { name: http, port: 8080, appProtocol: http }
    - { name: grpc, port: 8081, appProtocol: grpc }
    - { name: tcp, port: 8082, appProtocol: tcp }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: web }
spec:
  replicas: 2
  selector: { matchLabels: { app: web } }
  template:
    metadata: { labels: { app: web } }
    spec:
      tolerations: [{ key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute }]
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector: { matchLabels: { app: web } }
      containers:
        - name: http
          image: $ECHO_IMAGE
          # A gRPC server also answers HTTP/1.1.
          command: [echo-workload, --listen, "0.0.0.0:8080", --protocol, grpc, --zone, east, --instance, $(NODE)]
          env: &env [{ name: NODE, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }]
          readinessProbe: { tcpSocket: { port: 8080 }, periodSeconds: 2, timeoutSeconds: 10 }
        - name: grpc
          image: $ECHO_IMAGE
          command: [echo-workload, --listen, "0.0.0.0:8081", --protocol, grpc, --zone, east, --instance, $(NODE)]
          env: *env
          readinessProbe: { tcpSocket: { port: 8081 }, periodSeconds: 2, timeoutSeconds: 10 }
        - name: tcp
          image: $ECHO_IMAGE
          command: [echo-workload, --listen, "0.0.0.0:8082", --protocol, tcp, --zone, east, --instance, $(NODE)]
          env: *env
          readinessProbe: { tcpSocket: { port: 8082 }, periodSeconds: 2, timeoutSeconds: 10 }
"#;

/// A Pod that only waits, on the first node. Its last argument lets the test find its process.
const CLIENT: &str = r#"
apiVersion: v1
kind: Pod
metadata: { name: $POD }
spec:
  terminationGracePeriodSeconds: 1
  affinity:
    nodeAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        nodeSelectorTerms: [{ matchExpressions: [{ key: kubernetes.io/hostname, operator: NotIn, values: [$SECOND_NODE] }] }]
  containers: [{ name: app, image: $SHELL_IMAGE, command: [sh, -c, "while sleep 60; do :; done", $NAMESPACE-$POD] }]
"#;

/// Calls to this service pass an ingress Pod, which is also the zone's egress.
const EXTERNAL: &str = "
apiVersion: kuma.io/v1alpha1
kind: MeshExternalService
metadata: { name: outside, labels: { kuma.io/mesh: $MESH } }
spec: { match: { port: 80, protocol: http }, endpoints: [{ address: $ADDRESS, port: $PORT }] }";

fn variable(name: &str) -> String {
    std::env::var(name).unwrap_or_else(|_| panic!("{name} is not set: run `make test-kubernetes CHECKS=nodes`"))
}

async fn run_variable(name: &str) {
    TestCommand::new("sh -c").arg(variable(name)).run().await;
}

fn client(name: &str) -> String {
    CLIENT.replace("$POD", name).replace("$SECOND_NODE", &variable("SECOND_NODE"))
}

fn is_on_second_node(pod: &Pod) -> bool {
    pod.spec.as_ref().and_then(|spec| spec.node_name.clone()) == Some(variable("SECOND_NODE"))
}

fn is_ready(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_none() && condition(pod, "Ready") == Some(true)
}

async fn second_node_is(cluster: &KubeTestCluster, ready: &str) {
    let has_status = |node: &Node| {
        let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
        conditions.any(|condition| condition.type_ == "Ready" && condition.status == ready)
    };
    let nodes = Api::all(cluster.client.clone());
    wait_for(&nodes, &variable("SECOND_NODE"), &format!("Ready is {ready}"), has_status).await;
}

/// Waits until `selector` selects exactly two Pods, both ready, and returns them.
async fn two_ready(namespace: &TestNamespace<'_>, selector: &str) -> Vec<Pod> {
    let accept = |pods: &[Pod]| pods.len() == 2 && pods.iter().all(is_ready);
    wait_for_list(&namespace.api(), selector, &format!("two Pods with {selector} are ready"), accept).await
}

async fn active_pod(system: &TestNamespace<'_>) -> Pod {
    let accept = |pods: &[Pod]| matches!(pods, [pod] if is_ready(pod));
    wait_for_list(&system.api(), ACTIVE, "one Pod is active", accept).await.remove(0)
}

/// Puts one Pod of the control plane and one ingress on each node, with the active Pod on the second. Only the chart's affinities spread them.
async fn spread(system: &TestNamespace<'_>) {
    for selector in [CONTROL_PLANE, INGRESS] {
        let mut pods = two_ready(system, selector).await;
        if is_on_second_node(&pods[0]) == is_on_second_node(&pods[1]) {
            system.kubectl("delete pod").arg(pods[0].name_any()).run().await;
            pods = two_ready(system, selector).await;
        }
        assert_ne!(is_on_second_node(&pods[0]), is_on_second_node(&pods[1]), "{selector} is not spread");
    }
    let active = active_pod(system).await;
    if !is_on_second_node(&active) {
        // Keep the Pod's replacement pending. It would otherwise start during the `preStop`, and could get the Lease.
        system.kubectl("cordon -l kubernetes.io/hostname").run().await;
        system.kubectl("delete pod").arg(active.name_any()).run().await;
        active_pod(system).await;
        system.kubectl("uncordon -l kubernetes.io/hostname").run().await;
    }
    let pods = two_ready(system, CONTROL_PLANE).await;
    assert!(is_on_second_node(&active_pod(system).await), "the standby Pod has not taken over");
    assert!(!pods.iter().all(is_on_second_node), "the control plane is not spread");
}

/// Arranges the Pods, and returns once the calls succeed. The server is the one outside of the mesh.
async fn arrange(cluster: &KubeTestCluster) -> (TestNamespace<'_>, Traffic, WorkloadServer) {
    let (system, node) = (cluster.system(), variable("SECOND_NODE"));
    run_variable("START_NODE").await;
    second_node_is(cluster, "True").await;
    system.kubectl("uncordon").arg(&node).run().await;
    spread(&system).await;
    cluster.zone_serves().await;

    // The chart's ingress serves this mesh.
    let mut mesh = cluster.planned_mesh("");
    mesh.name = "default".to_owned();
    mesh.enable_identities().await;
    mesh.allow_all().await;
    let shop = mesh.namespace("nodes").await;
    shop.apply(&PODS.replace("$ECHO_IMAGE", &variable("ECHO_IMAGE"))).run().await;
    shop.apply(&client("client")).run().await;
    let pod = shop.ready("client").await;
    let containers = pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten());
    let containers = Vec::from_iter(containers.map(|container| container.name.as_str()));
    assert!(!containers.contains(&"kuma-init"), "the CNI plugin is off: {containers:?}");
    shop.rolled_out("web").await;

    let host = pod.status.and_then(|status| status.host_ip).expect("a ready Pod has a node");
    let outside = WorkloadServer::start("outside", WorkloadProtocol::Http1, format!("{host}:0").parse().unwrap()).await;
    let external = EXTERNAL
        .replace("$ADDRESS", &host)
        .replace("$PORT", &outside.address().port().to_string());
    mesh.system().apply(&external).run().await;
    let lookup = shop.exec(
        "client",
        "nslookup -type=A outside.extsvc.mesh.local. | busybox grep -o '242[.][0-9.]*'",
    );
    let external = lookup.prints("242.").await;
    let web = shop.kubectl("get service web -o jsonpath={.spec.clusterIP}").run().await;
    let traffic = Traffic::start(&format!("{}-client", shop.name), &web, external.trim(), &node).await;
    (shop, traffic, outside)
}

#[tokio::test]
#[ignore = "needs a cluster with two nodes: make test-kubernetes CHECKS=nodes"]
async fn node_drain_loses_no_call() {
    let cluster = KubeTestCluster::exclusive().await;
    let (shop, traffic, _outside) = Box::pin(arrange(&cluster)).await;
    let system = cluster.system();

    let drained = Instant::now();
    let drain = system.kubectl("drain --ignore-daemonsets --delete-emptydir-data");
    drain.arg(variable("SECOND_NODE")).run().await;
    for (namespace, selector) in [(&system, CONTROL_PLANE), (&system, INGRESS), (&shop, "app=web")] {
        assert!(!two_ready(namespace, selector).await.iter().any(is_on_second_node), "{selector}");
    }
    traffic.continue_until(Instant::now() + REACTION).await;

    let results = traffic.stop(drained).await;
    println!("{results}");
    assert_eq!(results.last_failure(), None, "{results}");
}

#[tokio::test]
#[ignore = "needs a cluster with two nodes: make test-kubernetes CHECKS=nodes"]
async fn calls_recover_after_node_failure_and_after_its_return() {
    let cluster = KubeTestCluster::exclusive().await;
    let (shop, traffic, _outside) = Box::pin(arrange(&cluster)).await;
    let system = cluster.system();
    let backends = shop.rolled_out("web").await;
    let victim = backends.into_iter().find(is_on_second_node).expect("a backend runs on each node");

    run_variable("KILL_NODE").await;
    let died = Instant::now();
    let has_moved = |pods: &[Pod]| matches!(pods, [pod] if !is_on_second_node(pod));
    wait_for_list(&system.api(), ACTIVE, "the standby Pod is active", has_moved).await;
    let taken_over = died.elapsed();
    shop.apply(&client("late")).prints("pod/late").await;
    let admitted = died.elapsed();
    // The backends accept only mutual TLS, so this call proves the sidecar. Only the first node can answer it.
    shop.ready("late").await;
    shop.exec("late", "wget -q -O /dev/null http://web:8080/ && echo answered")
        .prints("answered")
        .await;
    println!(
        "active after {taken_over:.1?}; a new Pod is admitted after {admitted:.1?}, and calls after {:.1?}",
        died.elapsed()
    );

    second_node_is(&cluster, "Unknown").await;
    let limit = NODE_IS_NOT_READY + patience::scaled(REACTION);
    traffic.continue_until(died + limit + EJECTION).await;

    // The calls go on while the node starts, and until its backend gets calls again.
    run_variable("START_NODE").await;
    let back = Instant::now();
    shop.ready(&victim.name_any()).await;
    let call = shop.kubectl("exec -c http").arg(victim.name_any());
    call.args("-- echo-workload --call grpc://web:8081").prints("").await;
    traffic.second_node_answers(back).await;
    for selector in [CONTROL_PLANE, INGRESS] {
        two_ready(&system, selector).await;
    }

    let results = traffic.stop(died).await;
    println!("the node started again after {:.1?}\n{results}", back - died);
    assert!(taken_over < LEASE + patience::scaled(REACTION), "the take-over took {taken_over:?}");
    assert!(
        results.last_failure().is_none_or(|last| last < limit),
        "calls failed after {limit:?}:\n{results}"
    );
}
