//! New Pods of an ingress and of a Gateway refuse their configuration, and do not replace the good ones.
mod disruptive {
    use k8s_openapi::api::core::v1::Pod;
    use kube::ResourceExt;
    use serde_json::json;
    use ursa_test_kit::cluster::{KubeTestCluster, TestNamespace, condition, wait_for_list};

    use crate::gateway_api::install_crds;
    use crate::installation::{install_zone, zone_release};
    use crate::shop::{self, response, secure_mesh};

    const GATEWAY: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: { name: edge, labels: { kuma.io/mesh: $MESH } }
spec: { gatewayClassName: ursa, listeners: [{ name: http, port: 80, protocol: HTTP }] }
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: { name: edge, labels: { kuma.io/mesh: $MESH } }
spec: { parentRefs: [{ name: edge }], rules: [{ backendRefs: [{ name: web, port: 80 }] }] }";

    /// Envoy refuses this log in a Pod without the folder.
    const LOG: &str = "
apiVersion: kuma.io/v1alpha1
kind: MeshAccessLog
metadata: { name: $WORKLOAD, labels: { kuma.io/mesh: $MESH } }
spec:
  targetRef: { kind: Dataplane, labels: { kuma.io/workload: $WORKLOAD } }
  rules: [{ default: { backends: [{ type: File, file: { path: /logs/access } }] } }]";

    /// Gives a Deployment's only Pod an access log, and then rolls out a Pod that lacks its folder. Returns the good Pod and the held one.
    async fn hold(space: &TestNamespace<'_>, system: &TestNamespace<'_>, name: &str, container: &str) -> [String; 2] {
        space.rolled_out(name).await;
        let container = json!({"name": container, "volumeMounts": [{"name": "logs", "mountPath": "/logs"}]});
        let patch = json!({"spec": {"template": {"spec": {"containers": [container], "volumes": [{"name": "logs", "emptyDir": {}}]}}}});
        space
            .kubectl(&format!("patch deployment {name} -p"))
            .arg(patch.to_string())
            .run()
            .await;
        let good = space.rolled_out(name).await[0].name_any();
        system.apply(&LOG.replace("$WORKLOAD", name)).run().await;
        system
            .kubectl(&format!("wait --for condition=Ready meshaccesslog/{name} --timeout 5s"))
            .prints("met")
            .await;
        space.kubectl(&format!("rollout undo deployment/{name}")).run().await;
        let is_new = |pod: &Pod| pod.name_any().starts_with(name) && pod.name_any() != good;
        let pods = wait_for_list(&space.api(), "", "there is a new Pod", |all: &[Pod]| all.iter().any(is_new)).await;
        let held = pods.into_iter().find(is_new).unwrap().name_any();
        space.kubectl("logs").arg(&held).prints("gets no calls").await;
        [good, held]
    }

    #[tokio::test]
    #[ignore = "needs a cluster: make nightly"]
    async fn ready_pods_stay_ready_while_config_is_rejected_across_zone_restart() {
        let cluster = KubeTestCluster::exclusive().await;
        install_crds().await;
        let (mesh, release) = (secure_mesh(&cluster, "held").await, zone_release(&cluster).await);
        let (shop, system) = (mesh.namespace("held").await, mesh.system());
        let values = shop.expand("--set meshes[0].name=$MESH,ingress.replicas=1,gateway.namespaces={$NAMESPACE}");
        install_zone(&cluster, &release, &values).await;
        shop.apply(GATEWAY).run().await;
        shop::start(&shop, 1).await;
        let ingress = format!("{release}-zone-ingress-{}", mesh.name);
        let (ingresses, gateways) = tokio::join!(
            Box::pin(hold(&system, &system, &ingress, "zone-ingress")),
            Box::pin(hold(&shop, &system, "edge-ursa", "kuma-sidecar"))
        );

        response(&shop, "http://edge-ursa/").prints("hello").await;
        let calls = shop.keep_calling("client", "http://edge-ursa/").await;
        system.kubectl("delete pod -l ursa.io/active").run().await;
        cluster.zone_serves().await;
        let both = [(&system, ingresses), (&shop, gateways)];
        for (space, [_, held]) in &both {
            let path = mesh.path(&format!("/dataplanes/{held}.{}/clusters", space.name));
            cluster
                .zone()
                .await
                .wait_for(&path, "the held proxy has reconnected", |_| true)
                .await;
        }
        // These calls take longer than the pause of a proxy's long poll and the period of its probe.
        let later = shop.keep_calling("client", "http://edge-ursa/").await;
        later.at_least(100).await;
        tokio::join!(calls.assert_none_failed(), later.assert_none_failed());
        for (space, names) in &both {
            for (name, is_ready) in names.iter().zip([true, false]) {
                let pod = space.api::<Pod>().get(name).await.unwrap();
                assert_eq!(
                    (condition(&pod, "Ready"), pod.metadata.deletion_timestamp),
                    (Some(is_ready), None),
                    "{name}"
                );
            }
        }

        system.kubectl(&format!("delete meshaccesslog edge-ursa {ingress}")).run().await;
        for (space, [_, held]) in &both {
            space.ready(held).await;
        }
        shop.kubectl("delete gateway edge").run().await;
        install_zone(&cluster, &release, "").await;
        cluster.ending.not_at_rest("the namespace has the events of the refusals");
    }
}
