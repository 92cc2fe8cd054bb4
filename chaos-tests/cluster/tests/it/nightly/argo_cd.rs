//! A real Argo CD installs both charts and some policies in one empty cluster, with the health check of `docs/reference/kubernetes.md`.
//!
//! Its controller and repository server run outside of the cluster. `chaos-tests/cluster/ecosystem/argo-cd.sh` has the functions.
use super::first_hour::code_blocks;
use super::first_hour::steps::CommandSteps;

/// Ends the processes of Argo CD, also if the test panics.
struct ArgoCdProcesses;

impl Drop for ArgoCdProcesses {
    fn drop(&mut self) {
        let _ = std::process::Command::new("bash")
            .args(["-c", "xargs kill <\"$WORK/pids\""])
            .status();
    }
}

#[tokio::test]
#[ignore = "needs an empty cluster: make test-argo-cd"]
async fn charts_stay_synced_and_health_follows_the_conditions() {
    let (steps, _processes) = (CommandSteps::new("ecosystem/argo-cd.sh"), ArgoCdProcesses);
    let blocks = code_blocks("docs/reference/kubernetes.md", "bash");
    let health_check = blocks.iter().find(|block| block.contains("argocd-cm")).unwrap();
    steps.require("start_argo_cd").await;
    steps.require(health_check).await;

    steps.require("install_global; becomes global Synced Healthy").await;
    steps.require("install_zone; becomes zone Synced Healthy").await;
    steps.require("install_policies; becomes policies Synced Healthy").await;
    steps.run("stays_synced global zone policies").await;

    steps
        .run("change_denial 's/kind: Mesh }/kind: Dataplane, labels: { app: pya } }/'")
        .await;
    steps.run("becomes policies Synced Degraded").await;
    steps.run("revert; becomes policies Synced Healthy").await;

    // A running zone would refuse the invalid SPIFFE ID.
    steps.run("stop_zone; change_denial 's|spiffe://||'").await;
    steps.run("becomes policies Synced Progressing").await;
    steps.run("install_zone; becomes zone Synced Healthy").await;
    steps.run("becomes policies Synced Degraded").await;
    steps.run("revert; becomes policies Synced Healthy").await;
    steps.assert_all_held();
}
