//! Steps 5 to 8: leaders are killed, the global control plane goes down and returns, and programs are shut down. Traffic
//! continues throughout, and no request may fail.
//!
//! The faults themselves are in [`ursa_chaos::scenarios`], whose scenarios repeat them longer and harder.
use anyhow::Context as _;
use ursa_chaos::scenarios::background::{BackgroundTraffic, open_the_way};
use ursa_chaos::scenarios::outage::{self, ProcessStopMethod};
use ursa_chaos::scenarios::{graceful, leader};
use ursa_harness::mesh::DemoMesh;

/// Pause after a fault, so that delayed effects become visible. It is measured in requests of each background traffic flow, and this many
/// requests take 2 s.
const CALM: u32 = 400;

/// Runs steps 5 to 8.
///
/// # Errors
/// If a wait times out.
pub async fn run(demo: &mut DemoMesh) -> anyhow::Result<()> {
    if demo.topology.is_cluster() {
        kills(demo).await.context("step 5")?;
    }
    outage(demo).await.context("steps 6 and 7")?;
    ends(demo).await.context("step 8")?;
    demo.apply("mesh-http-route-90-10.yaml").await?;
    Ok(())
}

async fn kills(demo: &mut DemoMesh) -> anyhow::Result<()> {
    let rounds = demo.kills;
    demo.report.step(&format!(
        "5. kill -9 of the leader, {rounds} times, under constant writes and traffic"
    ));
    open_the_way(demo).await?;
    let background = BackgroundTraffic::start(demo, Some("kills")).await?;
    let done = leader::kill(demo, &background, rounds).await;
    background.finish(demo, "leaders die").await;
    done
}

async fn outage(demo: &mut DemoMesh) -> anyhow::Result<()> {
    demo.report
        .step("6. The global control plane is down: zone west restarts, and a new sidecar joins it");
    open_the_way(demo).await?;
    let background = BackgroundTraffic::start(demo, None).await?;
    let done = async {
        outage::kill_globals(demo).await?;
        background.pass(CALM).await;
        outage::restart_zone(demo, "west", ProcessStopMethod::Killed).await?;
        background.pass(CALM).await;
        outage::join_sidecar(demo, "backend-west-2", None).await?;
        demo.report.step("7. The global control plane returns");
        outage::globals_return(demo).await
    }
    .await;
    background.finish(demo, "the global is down and returns").await;
    done
}

async fn ends(demo: &mut DemoMesh) -> anyhow::Result<()> {
    demo.report.step("8. Graceful shutdowns");
    let cluster = demo.topology.is_cluster();
    let background = BackgroundTraffic::start(demo, cluster.then_some("ends")).await?;
    let done = async {
        if cluster {
            graceful::leader(demo, &background).await?;
        }
        graceful::ingress(demo, "west", false).await?;
        graceful::sidecars(demo).await
    }
    .await;
    background.finish(demo, "graceful shutdowns").await;
    done
}
