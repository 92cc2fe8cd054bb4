//! Pods that meet other parts of Kubernetes when they get their sidecar: quotas, `kubectl debug`, and a control plane that is down.
use ursa_test_kit::cluster::{KubeTestCluster, TestCommand, TestNamespace};

use crate::shop::{CLIENT, has_sidecar};

/// Returns the dry run of a Pod of the class `Guaranteed`. It prints the CPU limits of the injected containers.
fn limited_pod(shop: &TestNamespace<'_>) -> TestCommand {
    let pod = "{ apiVersion: v1, kind: Pod, metadata: { name: limited },
  spec: { containers: [{ name: app, image: $SHELL_IMAGE, resources: { limits: { cpu: 200m, memory: 64Mi } } }] } }";
    let limits = "--dry-run=server -o jsonpath=cpu=({.spec.initContainers[*].resources.limits.cpu})";
    shop.apply(&format!("---\n{pod}")).args(limits)
}

#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn sidecar_gets_a_cpu_limit_only_where_a_quota_needs_one() {
    let cluster = KubeTestCluster::shared().await;
    let shop = cluster.mesh("quota").await.namespace("quota").await;
    assert_eq!(limited_pod(&shop).run().await, "cpu=()");

    shop.kubectl("create quota all --hard=limits.cpu=4,limits.memory=4Gi").run().await;
    limited_pod(&shop).prints("cpu=(1 1)").await;
    let warnings = limited_pod(&shop).output().await.unwrap().stderr;
    assert!(warnings.contains("ResourceQuota") && warnings.contains("Guaranteed"), "{warnings}");

    let range = "
apiVersion: v1
kind: LimitRange
metadata: { name: all }
spec: { limits: [{ type: Container, min: { memory: 32Mi }, max: { cpu: 500m } }] }";
    shop.apply(range).run().await;
    limited_pod(&shop).prints("cpu=(500m 500m)").await;
}

/// The Pod opts in by its own label, which the copy loses too.
#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn kubectl_debug_copy_of_an_injected_pod_starts() {
    let cluster = KubeTestCluster::shared().await;
    let mesh = cluster.mesh("debug").await;
    let (shop, plain) = (mesh.namespace("debug").await, cluster.namespace("debug").await);
    let opts_in = format!("app: client, kuma.io/sidecar-injection: enabled, kuma.io/mesh: {}", mesh.name);
    for (namespace, pod) in [(&shop, CLIENT.to_owned()), (&plain, CLIENT.replace("app: client", &opts_in))] {
        namespace.apply(&pod).run().await;
        let debug = "debug client --copy-to copy --profile general --image $SHELL_IMAGE -- sleep 86400";
        namespace.kubectl(debug).run().await;
    }
    for namespace in [&shop, &plain] {
        assert!(has_sidecar(&namespace.ready("copy").await));
    }
}

mod nightly {
    use ursa_test_kit::cluster::{KubeTestCluster, TestCommand, setting};

    use crate::shop::{self, CLIENT, secure_mesh};

    #[tokio::test]
    #[ignore = "needs a cluster: make test-kubernetes"]
    async fn injected_pod_respects_user_range_resolver_and_resources() {
        let cluster = KubeTestCluster::shared().await;
        let shop = secure_mesh(&cluster, "fit").await.namespace("fit").await;
        let namespace = |verb: &str| TestCommand::new(&format!("kubectl {verb} namespace {} --overwrite", shop.name));
        namespace("annotate")
            .arg("openshift.io/sa.scc.uid-range=1000650000/10000")
            .run()
            .await;
        let resolver = "\nspec:\n  dnsPolicy: None\n  dnsConfig: { nameservers: [127.0.0.1] }";
        shop.apply(&format!("{}---{}", shop::web(1), CLIENT.replace("\nspec:", resolver)))
            .run()
            .await;
        shop.ready("client").await;
        let address = shop.kubectl("get service web -o jsonpath={.spec.clusterIP}").run().await;
        let address = std::net::SocketAddr::new(address.parse().unwrap(), 80);
        shop::response(&shop, &format!("http://{address}/")).prints("hello").await;
        let user = shop.kubectl("get pod client -o jsonpath={.spec.initContainers[*].securityContext.runAsUser}");
        user.prints("1000659999").await;

        let whole =
            "---\n{ apiVersion: v1, kind: Pod, metadata: { name: whole }, spec: { resources: { requests: { cpu: 100m, memory: 1Gi } },
  containers: [{ name: app, image: $SHELL_IMAGE, resources: { requests: { cpu: 100m, memory: 1Gi } } }] } }";
        let whole = shop.apply(whole).args("--dry-run=server -o jsonpath={.spec.resources.requests}");
        assert_eq!(whole.run().await, r#"{"cpu":"150m","memory":"1088Mi"}"#);
        if !setting("ZONE_VALUES", "").contains("cni.enabled") {
            namespace("label").arg("pod-security.kubernetes.io/enforce=baseline").run().await;
            whole.refused("set cni.enabled=true").await;
        }
    }

    #[tokio::test]
    #[ignore = "needs a cluster: make test-kubernetes"]
    async fn access_logs_reach_kubectl_and_do_not_fill_the_volume_of_a_sidecar() {
        let cluster = KubeTestCluster::shared().await;
        let mesh = secure_mesh(&cluster, "logs").await;
        let shop = mesh.namespace("logs").await;
        // Each line has 600 kB.
        let format = format!("format: {{ type: Plain, plain: '{}' }}", "%REQ(:PATH)%".repeat(20));
        let policy = format!(
            "---\n{{ apiVersion: kuma.io/v1alpha1, kind: MeshAccessLog, metadata: {{ name: log, labels: {{ kuma.io/mesh: {} }} }},
  spec: {{ to: [{{ targetRef: {{ kind: MeshService, labels: {{ kuma.io/display-name: web }} }}, default: {{ backends: [
    {{ type: File, file: {{ path: /tmp/access.log, {format} }} }}, {{ type: File, file: {{ path: /dev/stdout, {format} }} }}] }} }}] }} }}",
            mesh.name
        );
        let warnings = shop.apply(&policy).output().await.unwrap().stderr;
        assert!(warnings.contains("applies only to callers in namespace"), "{warnings}");
        shop::start(&shop, 1).await;
        shop.exec("client", "wget -q -O- http://web/?logged").run().await;
        let log = shop.kubectl("logs client -c kuma-sidecar").prints(&"/?logged".repeat(20)).await;
        assert!(log.contains("starting main dispatch loop"), "Envoy's own log is missing: {log}");
        let calls = format!(
            "for i in $(busybox seq 120); do wget -q -O- http://web/{}; done; true",
            "a".repeat(30_000)
        );
        shop.exec("client", &calls).run().await;
        // The sidecar's image has no shell, so another container reads the volume.
        let reader = r#"{"spec": {"ephemeralContainers": [{"name": "reader", "image": "$SHELL_IMAGE", "command": ["sleep", "600"],
            "volumeMounts": [{"name": "ursa-sidecar", "mountPath": "/volume"}]}]}}"#;
        let patch = kube::api::Patch::Strategic(serde_json::from_str::<serde_json::Value>(&shop.expand(reader)).unwrap());
        let pods = shop.api::<k8s_openapi::api::core::v1::Pod>();
        pods.patch_ephemeral_containers("client", &Default::default(), &patch)
            .await
            .unwrap();
        let is_small = "cd /volume; busybox ls -l access.log.1 && [ ! -e ursa/envoy.log ] && set -- $(busybox du -sm .) && [ $1 -le 34 ] && echo small";
        shop.kubectl("exec client -c reader -- sh -c").arg(is_small).prints("small").await;
    }

    mod disruptive {
        use ursa_test_kit::cluster::{KubeTestCluster, wait};

        use crate::installation::zone_release;

        #[tokio::test]
        #[ignore = "needs a cluster: make test-kubernetes"]
        async fn pod_that_opts_out_is_created_while_the_control_plane_is_down() {
            let cluster = KubeTestCluster::exclusive().await;
            let shop = cluster.mesh("down").await.namespace("down").await;
            let (system, deployment) = (cluster.system(), format!("{}-zone-cp", zone_release(&cluster).await));
            let replicas = format!("get deployment {deployment} -o jsonpath={{.spec.replicas}}");
            let replicas = system.kubectl(&replicas).run().await;
            let scale = |replicas: &str| system.kubectl(&format!("scale deployment {deployment} --replicas {replicas}"));
            let pod = || shop.kubectl("run new --image $SHELL_IMAGE --dry-run=server");

            scale("0").run().await;
            system.rolled_out(&deployment).await;
            let is_down = async || match pod().output().await {
                Err(failure) if failure.0.contains("failed calling webhook") => Ok(()),
                other => Err(other),
            };
            wait("a Pod of the mesh is refused").until(is_down).await;
            let opted_out = pod().args("--labels kuma.io/sidecar-injection=disabled").output().await;
            scale(&replicas).run().await;
            system.rolled_out(&deployment).await;
            cluster.zone_serves().await;
            opted_out.unwrap();
        }
    }
}
