//! Makes the links between nodes go down and up again, faster than the group can stabilize.
//!
//! Nothing may be lost, and an unstable follower must not depose the leader. Once the leader's links are stable, writes must resume within
//! the time limit. The up and down intervals are random, and about as long as an election timeout, because that is the worst case. The
//! intervals come from a separate random generator: their number depends on the machine's speed, and must not affect the later random
//! choices of the run.
use std::time::Duration;

use rand::RngExt as _;
use tokio::time::Instant;
use ursa_harness::faults::{LinkFaults, NetworkPartition};
use ursa_harness::oracles::leadership::FaultInjectionAttempts;
use ursa_harness::report::milliseconds;

use crate::scenarios::cluster;
use crate::scenarios::stage::ScenarioContext;

/// How long the links go up and down.
const LASTS: Duration = Duration::from_secs(8);
/// Range of the time for which a link stays up or down, in milliseconds.
const PERIOD: std::ops::Range<u64> = 50..800;

/// Flaps a follower's links, flaps the leader's links and resets connections, `rounds` times.
///
/// # Errors
/// If the cluster does not recover.
pub async fn run(stage: &mut ScenarioContext<'_>, rounds: u32) -> anyhow::Result<()> {
    for _ in 0..rounds {
        follower(stage, LASTS).await?;
        leader(stage, LASTS).await?;
        resets(stage, LASTS).await?;
    }
    Ok(())
}

/// Makes a follower's links go up and down, and checks that the leader does not change.
///
/// # Errors
/// If the cluster does not recover.
pub async fn follower(stage: &mut ScenarioContext<'_>, lasts: Duration) -> anyhow::Result<()> {
    let mut tries = FaultInjectionAttempts::default();
    while tries.due() {
        let (leader, before) = stage.leader().await?;
        let follower = stage.another(leader.id)?;
        let what = format!("the links of the follower {} come and go", follower.name());
        stage.demo.report.injected("flapping", &what);
        let nodes = cluster::ids(stage.demo);
        let ways = [
            NetworkPartition::of_one(follower.id, &nodes, true, true),
            NetworkPartition::of_one(follower.id, &nodes, false, true),
            NetworkPartition::of_one(follower.id, &nodes, true, false),
        ];
        flap(stage, lasts, &ways).await;
        let after = stage.whole(&what).await?;
        stage.same_leader(&mut tries, before, after, &what);
    }
    Ok(())
}

/// The leader's links go up and down. In the end all nodes agree on a leader, and writes continue as soon as the links are stable.
///
/// # Errors
/// If the cluster does not recover.
pub async fn leader(stage: &mut ScenarioContext<'_>, lasts: Duration) -> anyhow::Result<()> {
    let (leader, before) = stage.leader().await?;
    let what = format!("the links of the leader {} come and go", leader.name());
    stage.demo.report.injected("flapping", &what);
    let nodes = cluster::ids(stage.demo);
    let probe = stage.background.probe().await?;
    let begin = Instant::now();
    let healed = flap(stage, lasts, &[NetworkPartition::of_one(leader.id, &nodes, true, true)]).await;
    let pause = probe.longest_pause(begin, healed);
    stage.check_writes_resume(probe, healed, &format!("{what}, and then stay")).await;
    let after = stage.whole(&what).await?;
    stage.demo.report.fact(
        &what,
        format!(
            "longest time without an accepted write {}; term {}, then {}",
            milliseconds(pause),
            before.term,
            after.term
        ),
    );
    Ok(())
}

/// Alternately cuts and heals the links for the time `lasts`. Returns the moment at which they were last healed.
async fn flap(stage: &mut ScenarioContext<'_>, lasts: Duration, ways: &[NetworkPartition]) -> Instant {
    let (begin, mut chance) = (Instant::now(), stage.chance());
    let (mut turn, mut healed) = (0, begin);
    while begin.elapsed() < lasts {
        stage.links.cut(&ways[turn % ways.len()]);
        stage.last(Duration::from_millis(chance.random_range(PERIOD))).await;
        stage.links.heal();
        healed = Instant::now();
        stage.last(Duration::from_millis(chance.random_range(PERIOD))).await;
        turn += 1;
    }
    healed
}

/// All connections between nodes are reset again and again.
async fn resets(stage: &mut ScenarioContext<'_>, lasts: Duration) -> anyhow::Result<()> {
    let what = "all connections between nodes are reset again and again";
    stage.demo.report.injected("flapping", what);
    let (begin, mut chance) = (Instant::now(), stage.chance());
    while begin.elapsed() < lasts {
        stage.links.between_nodes(LinkFaults::CUT);
        stage.links.between_nodes(LinkFaults::HEALTHY);
        stage.last(Duration::from_millis(chance.random_range(PERIOD))).await;
    }
    stage.whole(what).await?;
    Ok(())
}
