//! The zone works while the API server does not respond.
use ursa_test_kit::cluster::{KubeTestCluster, TestCommand, setting};

use crate::timeouts;

/// Lets the API server go on when it is dropped, also in a test that fails.
struct Thaw;

impl Drop for Thaw {
    fn drop(&mut self) {
        let status = std::process::Command::new("sh")
            .args(["-c", &setting("START_API", "false")])
            .status();
        eprintln!("START_API: {status:?}");
    }
}

#[tokio::test]
#[ignore = "needs a cluster: make test-kubernetes"]
async fn change_reaches_the_zone_while_the_api_server_is_frozen() {
    let cluster = KubeTestCluster::exclusive().await;
    let (mesh, global, zone) = (cluster.mesh("frozen").await, cluster.global().await, cluster.zone().await);
    timeouts::put(&global, &mesh, "all", "33s").await;
    timeouts::wait_in_cluster(&mesh, "all-", 1, "33s").await;

    let thaw = Thaw;
    TestCommand::new("sh -c")
        .arg(setting("STOP_API", "echo STOP_API is not set; false"))
        .run()
        .await;
    timeouts::put(&global, &mesh, "all", "44s").await;
    timeouts::wait_at(&zone, &mesh, "all-", 1, "44s").await;
    let probe = TestCommand::new("kubectl get --raw /readyz --request-timeout 1s").output().await;
    assert!(probe.is_err(), "STOP_API has not frozen the API server");
    drop(thaw);
    timeouts::wait_in_cluster(&mesh, "all-", 1, "44s").await;
}
