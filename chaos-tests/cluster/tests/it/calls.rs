//! Pods call each other through their sidecars, with mutual TLS.
use k8s_openapi::api::batch::v1::Job;
use kube::ResourceExt;
use ursa_test_kit::cluster::{CommandFailure, KubeTestCluster, ZONE, wait, wait_for, wait_for_list};

use crate::shop::{self, secure_mesh};

#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn rollout_fails_no_call() {
    let cluster = KubeTestCluster::shared().await;
    let shop = secure_mesh(&cluster, "rollout").await.namespace("rollout").await;
    let old = shop::start(&shop, 2).await;
    let table = shop.kubectl("get meshservice web --no-headers");
    let shows_both = async || {
        let row = table.output().await?.stdout;
        let cells = Vec::from_iter(row.split_whitespace());
        let is_right = cells.contains(&ZONE) && cells.windows(2).any(|pair| pair == ["Available", "2"]);
        if is_right { Ok(()) } else { Err(CommandFailure(row.clone())) }
    };
    wait("kubectl shows the zone, the state and both Pods of the service")
        .until(shows_both)
        .await;

    let calls = shop.keep_calling("client", "http://web/").await;
    shop.kubectl("rollout restart deployment/web").run().await;
    let new = shop.rolled_out("web").await;
    assert!(new.iter().all(|pod| old.iter().all(|before| before.uid() != pod.uid())));
    calls.at_least(100).await;
    calls.assert_none_failed().await;
}

#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn pods_of_a_headless_service_are_called_by_address_and_by_one_name() {
    let cluster = KubeTestCluster::shared().await;
    let shop = secure_mesh(&cluster, "headless").await.namespace("headless").await;
    let pods = shop::start(&shop, 1).await;
    let before_the_service = format!("wget -q -O- http://{}/", shop::socket(shop::address(&pods[0]), 8080));
    shop.exec("client", &before_the_service).prints("hello").await;
    let headless = "
apiVersion: v1
kind: Service
metadata: { name: each }
spec: { clusterIP: None, selector: { app: web }, ports: [{ port: 80, targetPort: http, appProtocol: http }] }";
    shop.apply(headless).run().await;
    // Port 80 is the Service's. The Pod listens on another one, so only the sidecar can make this call succeed.
    let by_address = format!("wget -q -O- http://{}/", shop::socket(shop::address(&pods[0]), 80));
    shop.exec("client", &by_address).prints("hello").await;
    let by_name = format!("wget -q -O- http://each.$NAMESPACE.svc.{ZONE}.mesh.local/");
    shop.exec("client", &by_name).prints("hello").await;
}

#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn job_calls_a_service_ends_and_leaves_no_dataplane() {
    let cluster = KubeTestCluster::shared().await;
    let shop = secure_mesh(&cluster, "job").await.namespace("job").await;
    let job = r#"
apiVersion: batch/v1
kind: Job
metadata: { name: once }
spec:
  template:
    spec:
      restartPolicy: Never
      containers: [{ name: app, image: $SHELL_IMAGE, command: [sh, -c, "until wget -q -O- http://web/; do sleep 1; done"] }]"#;
    shop.apply(&format!("{}---{job}", shop::web(1))).run().await;
    let is_complete = |job: &Job| {
        let mut conditions = job.status.iter().flat_map(|status| status.conditions.iter().flatten());
        conditions.any(|condition| condition.type_ == "Complete" && condition.status == "True")
    };
    wait_for(&shop.api(), "once", "the Job is complete", is_complete).await;
    let dataplanes = shop.custom("kuma.io/v1alpha1", "Dataplane");
    wait_for_list(&dataplanes, "", "only web has a Dataplane", |all| {
        all.len() == 1 && all[0].name_any().starts_with("web-")
    })
    .await;
}
