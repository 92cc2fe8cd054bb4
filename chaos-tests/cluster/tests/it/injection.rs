//! Pods that meet other parts of Kubernetes when they get their sidecar: quotas, `kubectl debug`, and a control plane that is down.
use ursa_test_kit::cluster::{Cluster, Command, Namespace};

use crate::shop::{CLIENT, has_sidecar};

/// Returns the dry run of a Pod of the class `Guaranteed`. It prints the CPU limits of the injected containers.
fn limited_pod(shop: &Namespace<'_>) -> Command {
    let pod = "{ apiVersion: v1, kind: Pod, metadata: { name: limited },
  spec: { containers: [{ name: app, image: $SHELL_IMAGE, resources: { limits: { cpu: 200m, memory: 64Mi } } }] } }";
    let limits = "--dry-run=server -o jsonpath=cpu=({.spec.initContainers[*].resources.limits.cpu})";
    shop.apply(&format!("---\n{pod}")).args(limits)
}

#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn a_sidecar_gets_a_cpu_limit_only_where_a_quota_needs_one() {
    let cluster = Cluster::shared().await;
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
async fn the_copy_of_kubectl_debug_starts() {
    let cluster = Cluster::shared().await;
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
    mod disruptive {
        use ursa_test_kit::cluster::{Cluster, wait};

        use crate::installation::zone_release;

        #[tokio::test]
        #[ignore = "needs a cluster: make test-kubernetes"]
        async fn a_pod_that_opts_out_is_created_while_the_control_plane_is_down() {
            let cluster = Cluster::exclusive().await;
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
