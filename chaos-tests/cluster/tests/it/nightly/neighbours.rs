//! A real Traefik and a real Prometheus call Pods at their addresses, as `docs/guides/keep-ingress-and-prometheus.md` says.
//!
//! Their manifests are in `chaos-tests/cluster/neighbours`. They mount the programs `TRAEFIK_BIN` and `PROMETHEUS_BIN` from the node.
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};
use ursa_test_kit::cluster::{KubeTestCluster, KubeTestMesh, TestCommand, TestNamespace, setting, wait};
use ursa_test_kit::workloads::{CallSpec, Code, ServerFault, WorkloadClient, WorkloadProtocol, WorkloadServer};

use super::two_nodes::traffic::enter;
use crate::leaving::set_tls_mode;
use crate::shop::{self, CLIENT, address, response, socket};

fn manifest(name: &str) -> String {
    let text = std::fs::read_to_string(format!("{}/chaos-tests/cluster/neighbours/{name}.yaml", setting("REPOSITORY", "."))).unwrap();
    text.replace("$TRAEFIK_BIN", &setting("TRAEFIK_BIN", "/usr/bin/traefik"))
        .replace("$PROMETHEUS_BIN", &setting("PROMETHEUS_BIN", "/usr/bin/prometheus"))
}

/// Starts Traefik in `kube-system`, with an Ingress from its port 8000 to the Service `web` of `shop`. It ends with that namespace.
pub async fn start_traefik(shop: &TestNamespace<'_>) -> Pod {
    let owner = shop.kubectl("get namespace $NAMESPACE -o jsonpath={.metadata.uid}").run().await;
    let objects = shop.expand(&manifest("traefik")).replace("$OWNER", owner.trim());
    // To validate a List, kubectl would download all schemas of the cluster.
    TestCommand::new("kubectl apply --validate=false -f -").stdin(objects).run().await;
    let pod = shop.expand("-n kube-system pod/traefik-$NAMESPACE");
    TestCommand::new("kubectl wait --for=condition=Ready --timeout=5s")
        .args(&pod)
        .prints("condition met")
        .await;
    serde_json::from_str(&TestCommand::new("kubectl get -o json").args(&pod).run().await).unwrap()
}

/// Permits one ServiceAccount to call the Pods of `shop`.
async fn permit(shop: &TestNamespace<'_>, account: &str) {
    shop.apply(&manifest("permission").replace("$ACCOUNT", account)).run().await;
}

async fn expect_counted(cluster: &KubeTestCluster, mesh: &KubeTestMesh<'_>, from: &str, to: &str) {
    let is_counted = |traffic: &Value| {
        let mut edges = traffic["edges"].as_array().into_iter().flatten();
        edges.any(|edge| edge["from"].to_string().contains(from) && edge["to"].to_string().contains(to) && edge["calls"].as_u64() > Some(0))
    };
    let path = format!("/traffic?window=1h&mesh={}", mesh.name);
    cluster.zone().await.wait_for(&path, "the calls are counted", is_counted).await;
}

#[tokio::test]
#[ignore = "needs a cluster: make test-neighbours"]
async fn traefik_needs_only_a_sidecar_and_a_permission() {
    let cluster = KubeTestCluster::shared().await;
    let mesh = cluster.mesh("traefik").await;
    let all = json!({"type": "Mesh", "name": mesh.name, "labels": {"ursa.io/destinations": "all"}});
    cluster.global().await.put(&mesh.path(""), &all).await;
    mesh.enable_identities().await;
    let shop = mesh.namespace("traefik").await;
    let browser = CLIENT.replace("app: client", "kuma.io/sidecar-injection: disabled");
    shop.apply(&format!("{}---{browser}", shop::web(2))).run().await;
    let url = format!("http://{}/", socket(address(&start_traefik(&shop).await), 8000));
    shop.rolled_out("web").await;
    response(&shop, &url).prints("HTTP/1.1 403").await;

    permit(&shop, "kube-system/sa/traefik-$NAMESPACE").await;
    let twenty = format!("for i in $(busybox seq 20); do wget -q -O- {url} || exit; done");
    shop.exec("client", &twenty).prints(&"hello\n".repeat(20)).await;
    let calls = shop.keep_calling("client", &url).await;
    shop.kubectl("rollout restart deployment/web").run().await;
    shop.rolled_out("web").await;
    calls.assert_none_failed().await;
    expect_counted(&cluster, &mesh, "traefik", "web").await;
}

#[tokio::test]
#[ignore = "needs a cluster: make test-neighbours"]
async fn prometheus_scrapes_each_pod_itself() {
    let cluster = KubeTestCluster::shared().await;
    let mesh = cluster.mesh("scrape").await;
    mesh.enable_identities().await;
    let shop = mesh.namespace("scrape").await;
    shop.apply(&manifest("prometheus")).args("--validate=false").run().await;
    shop.ready("prometheus").await;
    let count = |query: &str| {
        shop.exec(
            "prometheus",
            &format!("wget -q -O- 'http://127.0.0.1:9090/api/v1/query?query=count({query})'"),
        )
    };
    // Only the Pod without a sidecar and the excluded port need no permission.
    count("up==1").prints(r#","2"]"#).await;
    count("up==0").prints(r#","3"]"#).await;
    permit(&shop, "$NAMESPACE/sa/prometheus").await;
    count("up==1").prints(r#","5"]"#).await;
    for pod in ["ready", "unready", "unlisted"] {
        count(&format!("who%7Bpod=%22{pod}%22,says=%22{pod}%22%7D"))
            .prints(r#","1"]"#)
            .await;
    }
    expect_counted(&cluster, &mesh, "prometheus", "unlisted").await;
}

/// The servers and callers are threads of this test, in the network namespaces of two idle Pods.
#[tokio::test]
#[ignore = "needs a cluster: make test-neighbours"]
async fn grpc_reaches_each_address_of_a_pod_and_an_undeclared_port_has_the_pods_name() {
    let cluster = KubeTestCluster::shared().await;
    let mesh = shop::secure_mesh(&cluster, "grpc").await;
    let shop = mesh.namespace("grpc").await;
    let client = CLIENT.replace(r#"wait"]"#, r#"wait", client-$NAMESPACE]"#);
    let api = client
        .replace("client", "api")
        .replace("name: app,", "name: app, ports: [{ containerPort: 9091 }],");
    let service = "
apiVersion: v1
kind: Service
metadata: { name: api }
spec: { selector: { app: api }, ports: [{ port: 9090, appProtocol: grpc }] }";
    shop.apply(&format!("{service}\n---{api}---{client}")).run().await;
    let (pod, _) = tokio::join!(shop.ready("api"), shop.ready("client"));
    let (in_api, _api) = enter(&shop.expand("api-$NAMESPACE")).await;
    let (in_client, _client) = enter(&shop.expand("client-$NAMESPACE")).await;
    for port in [9090, 9091] {
        let start = WorkloadServer::start("api", WorkloadProtocol::Grpc, socket(address(&pod), port).parse().unwrap());
        let server = in_api.spawn(start).await.unwrap();
        for own in pod.status.as_ref().unwrap().pod_ips.as_ref().unwrap() {
            let to = socket(&own.ip, port);
            let caller = in_client
                .spawn(WorkloadClient::start(WorkloadProtocol::Grpc, to.parse().unwrap()))
                .await
                .unwrap();
            wait(&format!("{to} answers"))
                .until(async || caller.call(CallSpec::default()).await.is_ok())
                .await;
            server.fail(ServerFault::GrpcStatus(Code::NotFound));
            assert_eq!(caller.call(CallSpec::default()).await.grpc_status, Some(Code::NotFound), "{to}");
            server.recover();
        }
    }
    expect_counted(&cluster, &mesh, &shop.name, "api").await;

    shop.exec("client", &format!("wget -q http://{}/", socket(address(&pod), 9191)))
        .refused("wget")
        .await;
    let is_named = |traffic: &Value| traffic.to_string().contains(&shop.expand(".$NAMESPACE.pod.mesh.local"));
    let path = format!("/traffic?window=1h&mesh={}", mesh.name);
    cluster.zone().await.wait_for(&path, "the host has the Pod's name", is_named).await;
}

mod disruptive {
    use super::*;

    #[tokio::test]
    #[ignore = "needs a cluster: make test-neighbours"]
    async fn known_pods_and_external_servers_stay_reachable_during_zone_outage() {
        let cluster = KubeTestCluster::exclusive().await;
        let shop = shop::secure_mesh(&cluster, "outage").await.namespace("outage").await;
        let outside = cluster.namespace("outside").await;
        outside.apply(&shop::web(1)).run().await;
        // A call in plain text would succeed.
        set_tls_mode(&shop, "Permissive").await;
        shop.apply(&CLIENT.replace("name: client", "name: controller, annotations: { kuma.io/gateway: enabled }"))
            .run()
            .await;
        shop.ready("controller").await;
        let (pods, others) = (shop::start(&shop, 2).await, outside.rolled_out("web").await);
        let call_from = |from: &str, pod: &Pod| shop.exec(from, &format!("wget -q -O- http://{}/", socket(address(pod), 8080)));
        let call = |pod: &Pod| call_from("client", pod);
        assert_eq!(call_from("controller", &pods[0]).run().await.trim(), "hello");
        assert_eq!(call(&pods[0]).run().await.trim(), "hello");

        let (system, zone) = (
            cluster.system(),
            format!("deployment/{}-zone-cp", crate::installation::zone_release(&cluster).await),
        );
        let replicas = system.kubectl(&format!("get {zone} -o jsonpath={{.spec.replicas}}")).run().await;
        system.kubectl(&format!("scale {zone} --replicas=0")).run().await;
        system
            .kubectl("wait --for=delete pod -l app.kubernetes.io/component=control-plane --timeout=2m")
            .run()
            .await;
        call(&others[0]).prints("hello").await;
        call_from("controller", &others[0]).prints("hello").await;
        assert_eq!(call_from("controller", &pods[0]).run().await.trim(), "hello");
        call_from("controller", &pods[1]).refused("wget").await;
        assert_eq!(call(&pods[0]).run().await.trim(), "hello");
        system.kubectl(&format!("scale {zone} --replicas={replicas}")).run().await;
        cluster.zone_serves().await;
        call(&pods[1]).prints("hello").await;
        call_from("controller", &pods[1]).prints("hello").await;
        assert_eq!(call(&pods[0]).run().await.trim(), "hello");
    }
}
