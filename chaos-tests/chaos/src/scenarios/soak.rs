//! Random faults, one after another and sometimes two at once, for as long as requested.
//!
//! The same seed chooses the same faults, with the same parameters and in the same order, on any machine. For this, each fault
//! has its own random generator. The node that a fault affects still depends on which node leads.
use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tokio::time::Instant;
use ursa_harness::faults::{LinkFaults, NetworkPartition, kill};
use ursa_harness::mesh::{START_TIMEOUT, WAIT_TIMEOUT};

use crate::scenarios::cluster;
use crate::scenarios::stage::{ScenarioContext, split};
use crate::scenarios::{all_partitions, clocks, disks, flapping, leader, outage, pauses, power};

/// The possible faults. The group must recover completely after each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    KillLeader,
    KillFollower,
    KillDuringPartition,
    PauseLeader,
    PauseFollower,
    Partition,
    FlappingFollower,
    FlappingLeader,
    SlowLinks,
    SlowDisks,
    PowerLoss,
    Clock,
    RestartZone,
}

const FAULTS: [Fault; 13] = [
    Fault::KillLeader,
    Fault::KillFollower,
    Fault::KillDuringPartition,
    Fault::PauseLeader,
    Fault::PauseFollower,
    Fault::Partition,
    Fault::FlappingFollower,
    Fault::FlappingLeader,
    Fault::SlowLinks,
    Fault::SlowDisks,
    Fault::PowerLoss,
    Fault::Clock,
    Fault::RestartZone,
];

/// The random generator that chooses the faults.
struct Chance(StdRng);

impl Chance {
    /// Chooses the next fault, and creates a random generator for it.
    fn pick(&mut self) -> Option<(Fault, StdRng)> {
        let fault = FAULTS.choose(&mut self.0).copied()?;
        Some((fault, split(&mut self.0)))
    }
}

/// Runs `rounds` faults. If `lasts` is set, runs faults until that time has passed instead.
///
/// # Errors
/// If the cluster does not recover from a fault.
pub async fn run(stage: &mut ScenarioContext<'_>, rounds: u32, lasts: Option<Duration>) -> anyhow::Result<()> {
    stage.demo.allowed.extend(leader::ALLOWED);
    stage.demo.allowed.extend(outage::GONE);
    let begin = Instant::now();
    let mut done = 0;
    let mut chance = Chance(stage.chance());
    while lasts.map_or(done < rounds, |lasts| begin.elapsed() < lasts) {
        let Some((fault, rng)) = chance.pick() else { break };
        stage.rng = rng;
        one(stage, fault)
            .await
            .map_err(|error| error.context(format!("fault {done}, {fault:?}")))?;
        done += 1;
    }
    stage.demo.report.fact("faults of chance", done.to_string());
    Ok(())
}

async fn one(stage: &mut ScenarioContext<'_>, fault: Fault) -> anyhow::Result<()> {
    let lasts = Duration::from_millis(stage.rng.random_range(500..5_000));
    match fault {
        Fault::KillLeader => kill_one(stage, true, None).await,
        Fault::KillFollower => kill_one(stage, false, None).await,
        Fault::KillDuringPartition => {
            let of_leader = stage.rng.random_bool(0.5);
            kill_one(stage, of_leader, Some(lasts)).await
        }
        Fault::PauseLeader => pauses::leader(stage).await,
        Fault::PauseFollower => pauses::follower(stage).await,
        Fault::Partition => all_partitions::any(stage).await,
        Fault::FlappingFollower => flapping::follower(stage, lasts).await,
        Fault::FlappingLeader => flapping::leader(stage, lasts).await,
        Fault::SlowLinks => {
            stage.demo.report.injected("slow links", "10 ms each way between the nodes");
            stage.links.between_nodes(LinkFaults::slow(Duration::from_millis(10)));
            stage.last(lasts).await;
            stage.whole("slow links").await?;
            Ok(())
        }
        Fault::SlowDisks => disks::slow(stage).await,
        Fault::PowerLoss => {
            let count = stage.rng.random_range(1..=stage.demo.topology.globals.len());
            power::lose(stage, count).await.map(drop)
        }
        Fault::Clock => {
            let (seconds, of_leader) = (stage.rng.random_range(clocks::ANY), stage.rng.random_bool(0.5));
            clocks::jump(stage, seconds, of_leader).await
        }
        Fault::RestartZone => {
            stage.demo.report.injected("kill", "the control plane of zone west");
            outage::restart_zone(stage.demo, "west", outage::ProcessStopMethod::Killed).await?;
            stage.whole("a zone's control plane was killed").await?;
            Ok(())
        }
    }
}

/// Kills a node, possibly while it is cut off from the others, and starts it again.
async fn kill_one(stage: &mut ScenarioContext<'_>, of_leader: bool, cut_off: Option<Duration>) -> anyhow::Result<()> {
    let (leading, _) = stage.leader().await?;
    let node = if of_leader { leading } else { stage.another(leading.id)? };
    let name = node.name();
    if let Some(lasts) = cut_off {
        stage
            .demo
            .report
            .injected("partition", &format!("{name} is cut off from both others"));
        stage
            .links
            .cut(&NetworkPartition::of_one(node.id, &cluster::ids(stage.demo), true, true));
        stage.last(lasts).await;
    }
    stage.demo.report.injected("kill", &name);
    let probe = match cut_off {
        None => Some(stage.background.probe().await?),
        Some(_) => None,
    };
    let killed = Instant::now();
    kill::begin(&stage.demo.fleet, &name, WAIT_TIMEOUT).await?;
    if let Some(probe) = probe {
        stage.check_writes_resume(probe, killed, &format!("{name} is killed")).await;
    }
    stage.background.until_further(10).await?;
    kill::end(&stage.demo.fleet, &name)?;
    stage.links.heal();
    stage.demo.fleet.wait_ready(&name, START_TIMEOUT).await?;
    stage.whole("a node was killed").await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    /// Chooses 50 faults with a fixed seed. Returns each fault with the first number from the fault's own random generator. It also draws
    /// `drawn` more numbers from each generator, to simulate a fault that makes more random choices.
    fn picked(drawn: u32) -> Vec<(Fault, u64)> {
        let mut chance = Chance(StdRng::seed_from_u64(3));
        let picks = std::iter::from_fn(|| chance.pick()).take(50);
        picks
            .map(|(fault, mut rng)| {
                let first = rng.random();
                let _more: Vec<u64> = (0..drawn).map(|_| rng.random()).collect();
                (fault, first)
            })
            .collect()
    }

    #[test]
    fn fault_sequence_is_independent_of_random_draws_within_faults() {
        assert_eq!(picked(0), picked(17));
        let mut firsts: Vec<u64> = picked(0).into_iter().map(|(_, first)| first).collect();
        firsts.dedup();
        assert_eq!(firsts.len(), 50, "each has a chance of its own");
    }
}
