//! Graceful shutdowns under load: of the leader, of a zone ingress, of sidecars, and of every program in turn.
//!
//! A program that gets SIGTERM must hand over its work and then exit with code 0. It is restarted before the next program gets the signal.
use std::time::Duration;

use futures::future::try_join_all;
use tokio::time::Instant;
use ursa_harness::mesh::bring_up::start_proxy;
use ursa_harness::mesh::topology::{DemoProxy, port};
use ursa_harness::mesh::{DemoMesh, START_TIMEOUT, WAIT_TIMEOUT, final_checks};
use ursa_harness::oracles::leadership;
use ursa_harness::processes::fleet::ShutdownResult;
use ursa_harness::processes::{POLL, PollOutcome, wait_through};
use ursa_harness::report::milliseconds;
use ursa_harness::times::DurationHistogram;

use crate::scenarios::background::BackgroundTraffic;
use crate::scenarios::{cluster, leader, outage};

/// Time limit for the graceful shutdown of a process.
const GRACE: Duration = Duration::from_secs(60);
/// Longest time without an accepted write while leadership is handed over.
const HANDOVER_LIMIT: Duration = Duration::from_millis(300);
/// Number of writes to wait for before and after the leadership hand-over, so that the gap in accepted writes can be measured.
const AROUND: usize = 30;

/// Sends SIGTERM to the leader, checks that it hands over leadership before it exits, and restarts it.
///
/// # Errors
/// If the cluster stops accepting writes, or the node does not come back.
pub async fn leader(demo: &mut DemoMesh, background: &BackgroundTraffic) -> anyhow::Result<()> {
    demo.allowed.extend(leader::ALLOWED);
    demo.allowed.extend(outage::GONE);
    background.until_further(AROUND).await?;
    let leader = cluster::leader(demo).await?;
    final_checks::counters_before_the_end_of(demo, &leader.name()).await;
    let probe = background.probe().await?;
    let asked = Instant::now();
    let ending = demo.fleet.terminate(&leader.name(), GRACE).await?;
    let successor = cluster::leader_without(demo, Some(leader.id)).await?;
    background.until_further(AROUND).await?;
    let pause = probe.longest_pause(asked, Instant::now());
    probe.stop();
    ended(demo, &ending);
    let what = format!(
        "SIGTERM to the leader {}: {} leads, and writes go on",
        leader.name(),
        successor.name()
    );
    demo.timed(&what, pause, HANDOVER_LIMIT);
    restart(demo, &leader.name()).await
}

/// Sends SIGTERM to each node of the global control plane in turn, and restarts it. The initial leader comes last.
///
/// # Errors
/// If a node does not become ready again.
pub async fn globals(demo: &mut DemoMesh, background: &BackgroundTraffic, slack: u32) -> anyhow::Result<()> {
    let (probe, begin) = (background.probe().await?, Instant::now());
    let first = cluster::leader(demo).await?;
    let followers: Vec<_> = demo.topology.globals.iter().filter(|g| g.id != first.id).cloned().collect();
    for follower in followers {
        background.until_further(AROUND).await?;
        final_checks::counters_before_the_end_of(demo, &follower.name()).await;
        let ending = demo.fleet.terminate(&follower.name(), GRACE).await?;
        ended(demo, &ending);
        restart(demo, &follower.name()).await?;
    }
    leader(demo, background).await?;
    let (pause, limit) = (probe.longest_pause(begin, Instant::now()), leadership::LIMIT * slack);
    probe.stop();
    demo.report.check(
        &format!(
            "every node was restarted: writes never paused for longer than a fail-over, {}",
            milliseconds(limit)
        ),
        pause <= limit,
        milliseconds(pause),
    );
    Ok(())
}

/// Sends SIGTERM to each zone's control plane in turn, and restarts it.
///
/// # Errors
/// If a control plane does not become ready again.
pub async fn zones(demo: &mut DemoMesh) -> anyhow::Result<()> {
    for zone in demo.topology.zones.clone() {
        outage::restart_zone(demo, &zone.name, outage::ProcessStopMethod::Asked(GRACE)).await?;
    }
    Ok(())
}

/// Starts a second ingress in a zone, and sends SIGTERM to the first. With `both`, it then sends SIGTERM to the second.
///
/// # Errors
/// If an ingress does not start or is not used in time.
pub async fn ingress(demo: &mut DemoMesh, zone: &str, both: bool) -> anyhow::Result<()> {
    let first = demo.topology.zone(zone).ingress.clone();
    let second = demo.topology.join(&format!("{}-2", first.name));
    let start = Instant::now();
    start_proxy(demo, &second).await?;
    demo.fleet.wait_ready(&second.name, START_TIMEOUT).await?;
    demo.fleet.remember_new_envoys();
    wait_addressed(demo, &second, true).await?;
    demo.report.did(
        &format!("a second ingress, {}, is ready and known to the callers elsewhere", second.name),
        start.elapsed(),
    );
    end_ingress(demo, &first).await?;
    if both {
        end_ingress(demo, &second).await?;
    }
    Ok(())
}

/// Stops one ingress, checks that callers dropped its endpoint before it exited, and restarts it.
async fn end_ingress(demo: &mut DemoMesh, ingress: &DemoProxy) -> anyhow::Result<()> {
    let asked = Instant::now();
    let withdrawn = async {
        wait_addressed(demo, ingress, false).await?;
        Ok::<_, anyhow::Error>(asked.elapsed())
    };
    let (withdrawn, ending) = tokio::join!(withdrawn, demo.fleet.terminate(&ingress.name, GRACE));
    let (withdrawn, ending) = (withdrawn?, ending?);
    ended(demo, &ending);
    demo.report.check(
        &format!("{} is withdrawn at the callers before it ends", ingress.name),
        withdrawn < ending.took,
        format!(
            "withdrawn after {}, ended after {}",
            milliseconds(withdrawn),
            milliseconds(ending.took)
        ),
    );
    demo.fleet.restart(&ingress.name)?;
    demo.fleet.wait_ready(&ingress.name, START_TIMEOUT).await?;
    demo.fleet.remember_new_envoys();
    wait_addressed(demo, ingress, true).await
}

/// Waits until the callers in other zones have the ingress among their endpoints. If `wanted` is false, waits until they no longer have it.
async fn wait_addressed(demo: &DemoMesh, ingress: &DemoProxy, wanted: bool) -> anyhow::Result<()> {
    let address = ingress.at(port::INGRESS).to_string();
    let callers: Vec<&DemoProxy> = demo
        .topology
        .sidecars()
        .filter(|p| p.zone != ingress.zone && p.workload == "frontend")
        .collect();
    let what = format!("{} is {} at its callers", ingress.name, if wanted { "known" } else { "withdrawn" });
    wait_through(&what, WAIT_TIMEOUT, POLL, async || {
        let lists = try_join_all(callers.iter().map(async |c| demo.envoy(c).endpoints().await)).await?;
        let everywhere = lists.iter().all(|list| list.values().any(|a| a.contains(&address)) == wanted);
        Ok(PollOutcome::when(everywhere, (), || format!("{lists:?}")))
    })
    .await?;
    Ok(())
}

/// Sends SIGTERM to each backend's sidecar in turn, and restarts it. A backend with only one instance first gets a second.
///
/// # Errors
/// If a sidecar does not become ready again.
pub async fn sidecars(demo: &mut DemoMesh) -> anyhow::Result<()> {
    for zone in demo.topology.zones.clone() {
        let spare = zone.spares.iter().find(|p| !p.is_ingress());
        if let Some(spare) = spare {
            outage::join_sidecar(demo, &spare.name, None).await?;
        }
    }
    let backends: Vec<DemoProxy> = demo.topology.sidecars().filter(|p| p.workload == "backend").cloned().collect();
    let (mut ends, mut returns) = (DurationHistogram::default(), DurationHistogram::default());
    for backend in backends {
        let ending = demo.fleet.terminate(&backend.name, GRACE).await?;
        ends.record(ending.took);
        ended(demo, &ending);
        let start = Instant::now();
        demo.fleet.restart(&backend.name)?;
        demo.fleet.wait_ready(&backend.name, START_TIMEOUT).await?;
        outage::wait_called(demo, &backend).await?;
        returns.record(start.elapsed());
        demo.fleet.remember_new_envoys();
    }
    demo.report.times(vec![
        leader::row("SIGTERM to sidecars in turn", "until it has ended", ends),
        leader::row("SIGTERM to sidecars in turn", "until it is called again", returns),
    ]);
    Ok(())
}

fn ended(demo: &mut DemoMesh, ending: &ShutdownResult) {
    demo.report.did(&format!("SIGTERM to {}: {}", ending.name, ending.how), ending.took);
    if !ending.clean {
        demo.report.check(
            &format!("{} shuts down gracefully on SIGTERM", ending.name),
            false,
            ending.how.clone(),
        );
    }
}

async fn restart(demo: &mut DemoMesh, name: &str) -> anyhow::Result<()> {
    let start = Instant::now();
    demo.fleet.restart(name)?;
    demo.fleet.wait_ready(name, START_TIMEOUT).await?;
    demo.report.did(&format!("{name} is back"), start.elapsed());
    Ok(())
}
