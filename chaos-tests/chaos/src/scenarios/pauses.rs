//! Pauses processes (SIGSTOP, SIGCONT): the leader, a follower, all nodes at once, a zone's control plane.
//!
//! Nothing may be lost, and a node that still believes it is the leader after a pause must not answer a read with old content. Readers run
//! at every node all the time.
use std::time::Duration;

use tokio::time::Instant;
use ursa_harness::faults::pause;
use ursa_harness::mesh::topology::DemoGlobalNode;
use ursa_harness::oracles;
use ursa_harness::oracles::leadership::FaultInjectionAttempts;

use crate::scenarios::stage::ScenarioContext;

/// Duration of a pause: several election timeouts.
const LONG: Duration = Duration::from_secs(3);

/// Pauses the leader, a follower, all nodes and a zone control plane, `rounds` times.
///
/// # Errors
/// If the cluster does not recover.
pub async fn run(stage: &mut ScenarioContext<'_>, rounds: u32) -> anyhow::Result<()> {
    for _ in 0..rounds {
        leader(stage).await?;
        follower(stage).await?;
        all(stage).await?;
        zone(stage).await?;
    }
    Ok(())
}

/// Pauses the leader, and checks that the other nodes elect a new one.
///
/// # Errors
/// If the other nodes do not continue without the leader.
pub async fn leader(stage: &mut ScenarioContext<'_>) -> anyhow::Result<()> {
    let (leader, before) = stage.leader().await?;
    let name = leader.name();
    let probe = stage.background.probe().await?;
    stage.demo.report.injected("pause", &format!("the leader {name}"));
    let begin = Instant::now();
    pause::begin(&stage.demo.fleet, &name)?;
    // To the other nodes, a paused leader looks like a network partition, so the time limit for partitions applies.
    stage
        .check_writes_resume(probe, begin, &format!("the leader {name} stands still"))
        .await;
    stage.last(LONG).await;
    pause::end(&stage.demo.fleet, &name)?;
    let after = stage.whole("the leader stood still").await?;
    stage.demo.report.verdict(
        oracles::LEADERSHIP,
        &format!("the leader {name} stands still: another one takes over"),
        after.term > before.term,
        format!("term {}, then {}", before.term, after.term),
    );
    Ok(())
}

/// A follower is paused and continues later; the other nodes are not affected.
///
/// # Errors
/// If the cluster does not recover.
pub async fn follower(stage: &mut ScenarioContext<'_>) -> anyhow::Result<()> {
    let mut tries = FaultInjectionAttempts::default();
    while tries.due() {
        let (leader, before) = stage.leader().await?;
        let follower = stage.another(leader.id)?.name();
        stage.demo.report.injected("pause", &format!("the follower {follower}"));
        pause::begin(&stage.demo.fleet, &follower)?;
        stage.last(LONG).await;
        let writes = stage.background.until_further(20).await;
        pause::end(&stage.demo.fleet, &follower)?;
        writes?;
        let after = stage.whole("a follower stood still").await?;
        stage.same_leader(&mut tries, before, after, &format!("{follower} stands still"));
    }
    Ok(())
}

/// Pauses all nodes at once, as if their machine were suspended.
async fn all(stage: &mut ScenarioContext<'_>) -> anyhow::Result<()> {
    let names: Vec<String> = stage.demo.topology.globals.iter().map(DemoGlobalNode::name).collect();
    stage.demo.report.injected("pause", "every global node");
    for name in &names {
        pause::begin(&stage.demo.fleet, name)?;
    }
    stage.last(LONG).await;
    for name in &names {
        pause::end(&stage.demo.fleet, name)?;
    }
    stage.whole("all nodes stood still").await?;
    Ok(())
}

/// A zone's control plane is paused; its proxies are not affected.
async fn zone(stage: &mut ScenarioContext<'_>) -> anyhow::Result<()> {
    let zone = stage.demo.topology.zone("west").control_plane();
    stage.demo.report.injected("pause", &zone);
    pause::begin(&stage.demo.fleet, &zone)?;
    stage.last(LONG).await;
    pause::end(&stage.demo.fleet, &zone)?;
    stage.whole("a zone's control plane stood still").await?;
    Ok(())
}
