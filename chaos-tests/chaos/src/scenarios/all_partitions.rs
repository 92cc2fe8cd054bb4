//! Runs all 64 directed partitions of three nodes, in random order. For each partition, the scenario checks that the expected node leads in
//! time ([`ursa_harness::oracles::leadership`]). The Raft group is healthy before each partition, and must recover after it.
use std::time::Duration;

use rand::seq::SliceRandom;
use tokio::time::Instant;
use ursa_harness::faults::NetworkPartition;
use ursa_harness::mesh::START_TIMEOUT;
use ursa_harness::oracles;
use ursa_harness::oracles::leadership::{
    self, ExpectedLeadership, FaultInjectionAttempts, LIMIT, LeadershipViolation, PartitionObservation,
};
use ursa_harness::report::milliseconds;
use ursa_harness::times::DurationHistogram;

use crate::scenarios::cluster::{self, RaftNodeView};
use crate::scenarios::leader::row;
use crate::scenarios::stage::ScenarioContext;

/// Minimum duration of each partition. It is long enough that any election which the partition causes has started.
const LASTS: Duration = Duration::from_millis(1500);

/// Runs `count` of the 64 partitions, chosen at random. Runs all of them if `count` is 64 or more.
///
/// # Errors
/// If the cluster does not recover from a partition.
pub async fn run(stage: &mut ScenarioContext<'_>, count: usize) -> anyhow::Result<()> {
    let nodes = cluster::ids(stage.demo);
    let mut all = NetworkPartition::all(&nodes);
    all.shuffle(&mut stage.rng);
    all.truncate(count);
    let limit = LIMIT * stage.slack;
    let (mut elections, mut wrongs, mut counts) = (DurationHistogram::default(), Vec::new(), [0; 3]);
    for partition in &all {
        let (expected, seen, wrong) = tried(stage, partition, &nodes).await?;
        counts[expected as usize] += 1;
        if let (ExpectedLeadership::Fails, Some(took)) = (expected, seen.accepted) {
            elections.record(took);
        }
        wrongs.extend(wrong.map(|why| format!("{partition}, {} led: {why}", seen.before.0)));
    }
    stage.demo.report.verdict(
        oracles::LEADERSHIP,
        &format!(
            "{} directed partitions: who has a majority leads within {}, who keeps it stays",
            all.len(),
            milliseconds(limit)
        ),
        wrongs.is_empty(),
        format!(
            "in {} the leader kept a majority, in {} another one had it, in {} nobody{}",
            counts[0],
            counts[1],
            counts[2],
            wrongs.iter().map(|w| format!("; {w}")).collect::<String>()
        ),
    );
    let times = row(
        "directed partitions",
        "until the next accepted write, the leader cut off",
        elections,
    );
    stage.demo.report.times(vec![times]);
    Ok(())
}

/// Runs one random partition, and reports a separate check for it.
///
/// # Errors
/// If the cluster does not recover.
pub async fn any(stage: &mut ScenarioContext<'_>) -> anyhow::Result<()> {
    let nodes = cluster::ids(stage.demo);
    let mut all = NetworkPartition::all(&nodes);
    all.shuffle(&mut stage.rng);
    let Some(partition) = all.pop() else { return Ok(()) };
    let (_, seen, wrong) = tried(stage, &partition, &nodes).await?;
    stage.demo.report.verdict(
        oracles::LEADERSHIP,
        &format!("{partition}: the right one leads, in time"),
        wrong.is_none(),
        wrong.map_or_else(|| format!("{seen:?}"), |why| why.to_string()),
    );
    Ok(())
}

/// Applies the partition and checks the outcome. If an unexpected election occurs, restores the original leader and tries once more.
async fn tried(
    stage: &mut ScenarioContext<'_>,
    partition: &NetworkPartition,
    nodes: &[u64],
) -> anyhow::Result<(ExpectedLeadership, PartitionObservation, Option<LeadershipViolation>)> {
    let mut tries = FaultInjectionAttempts::default();
    loop {
        let (expected, seen) = one(stage, partition, nodes).await?;
        let wrong = leadership::wrong(expected, &seen, stage.slack);
        if tries.counts(wrong.as_ref()) {
            return Ok((expected, seen, wrong));
        }
        stage.tried_again(&partition.to_string(), &wrong.map(|why| why.to_string()).unwrap_or_default());
        stage.lead(seen.before.0).await?;
    }
}

async fn one(
    stage: &mut ScenarioContext<'_>,
    partition: &NetworkPartition,
    nodes: &[u64],
) -> anyhow::Result<(ExpectedLeadership, PartitionObservation)> {
    let limit = LIMIT * stage.slack;
    let of = |standing: RaftNodeView| (standing.leader.unwrap_or_default(), standing.term);
    let (leader, before) = stage.leader().await?;
    let expected = leadership::expected(partition, nodes, leader.id);
    let probe = stage.background.probe().await?;
    stage
        .demo
        .report
        .injected("partition", &format!("{partition} while {} leads", leader.id));
    let begin = Instant::now();
    stage.links.cut(partition);
    let accepted = match expected {
        ExpectedLeadership::Nothing => None,
        // Wait much longer than the time limit, so that the report shows the real recovery time even if the check fails.
        ExpectedLeadership::Stays | ExpectedLeadership::Fails => probe
            .accepted_after(begin, "a write is accepted", limit.max(START_TIMEOUT))
            .await
            .ok(),
    };
    if let Some(left) = LASTS.checked_sub(begin.elapsed()) {
        stage.last(left).await;
    }
    probe.stop();
    let after = stage.whole(&partition.to_string()).await?;
    let seen = PartitionObservation {
        before: of(before),
        after: of(after),
        accepted,
    };
    Ok((expected, seen))
}
