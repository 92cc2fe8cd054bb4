//! Containers of proxies restart while the zone is scaled to zero.

mod nightly {
    use k8s_openapi::api::core::v1::Pod;
    use kube::ResourceExt;
    use ursa_test_kit::cluster::{KubeTestCluster, TestNamespace, wait_for, wait_for_list};

    use crate::installation::zone_release;
    use crate::shop::{self, secure_mesh};

    /// Sends two requests on one connection, the second once the file `/tmp/go` exists. The responses go to `/tmp/open`.
    const OPEN_CONNECTION: &str = r"get() { printf 'GET / HTTP/1.1\r\nHost: web\r\n\r\n'; }
        ( (get; until [ -e /tmp/go ]; do sleep 0.1; done; get; sleep 600) | busybox nc web 80) >/tmp/open 2>&1 </dev/null &";

    /// Stops the proxy in one container of a Pod, and waits until the kubelet has restarted it and it is ready.
    async fn restart(namespace: &TestNamespace<'_>, pod: &str, container: &str) {
        let debug = format!("debug {pod} --target={container} --profile=baseline --image=$SHELL_IMAGE -- sh -c");
        namespace.kubectl(&debug).arg("kill 1").run().await;
        let is_back = |pod: &Pod| {
            let status = pod.status.as_ref().unwrap();
            let mut all = [&status.init_container_statuses, &status.container_statuses]
                .into_iter()
                .flatten()
                .flatten();
            all.any(|status| status.name == container && status.restart_count > 0 && status.ready)
        };
        wait_for(&namespace.api(), pod, "its proxy has restarted and is ready", is_back).await;
    }

    #[tokio::test]
    #[ignore = "needs a cluster: make test-kubernetes"]
    async fn proxies_restart_without_the_zone_and_no_call_notices_its_return() {
        let cluster = KubeTestCluster::exclusive().await;
        let (system, mesh) = (cluster.system(), secure_mesh(&cluster, "outage").await);
        let shop = mesh.namespace("outage").await;
        let web = shop::start(&shop, 1).await[0].name_any();
        let release = zone_release(&cluster).await;
        let ingress = system.rolled_out(&format!("{release}-zone-ingress")).await[0].name_any();

        let scale = |replicas: u32| system.kubectl(&format!("scale deployment {release}-zone-cp --replicas={replicas}"));
        scale(0).run().await;
        let selector = "app.kubernetes.io/name=ursa-zone";
        wait_for_list(&system.api(), selector, "no control plane runs", <[Pod]>::is_empty).await;
        tokio::join!(
            restart(&shop, &web, "kuma-sidecar"),
            restart(&shop, "client", "kuma-sidecar"),
            restart(&system, &ingress, "zone-ingress"),
        );
        shop::all_answer(&shop).await;

        let calls = shop.keep_calling("client", "http://web/").await;
        shop.exec("client", OPEN_CONNECTION).run().await;
        let responses = shop.exec("client", "busybox grep -c hello /tmp/open");
        responses.prints("1").await;
        scale(2).run().await;
        system.rolled_out(&format!("{release}-zone-cp")).await;
        cluster.zone_serves().await;
        let names_all = |health: &serde_json::Value| {
            let mut checks = health["checks"].as_array().unwrap().iter();
            let notice = checks.find(|check| check["code"] == "stored-config").map(ToString::to_string);
            notice.is_some_and(|notice| [&web, "client", &ingress].iter().all(|pod| notice.contains(pod)))
        };
        let zone = cluster.zone().await;
        zone.wait_for("/_health", "the check names the three proxies", names_all).await;
        zone.wait_for("/_in-effect", "no proxy lags", |answer| answer["inEffect"] == true)
            .await;
        calls.assert_none_failed().await;
        shop.exec("client", ": >/tmp/go").run().await;
        responses.prints("2").await;
    }
}
