//! Increases the round-trip time between the running nodes of the global control plane. The scenario then kills the leader, cuts a link,
//! and restores the original round-trip time.
//!
//! Nothing may be lost. Once the nodes have adapted their timeouts to the round trip, the leader must not change. After a fault,
//! writes must continue within a limit that grows with the round trip.
use std::time::Duration;

use nix::sys::signal::Signal;
use tokio::time::Instant;
use ursa_harness::faults::{LinkFaults, NetworkPartition};
use ursa_harness::mesh::{START_TIMEOUT, WAIT_TIMEOUT};
use ursa_harness::oracles;
use ursa_harness::oracles::leadership::FaultInjectionAttempts;
use ursa_harness::processes::{POLL, PollOutcome, wait_through};
use ursa_harness::report::milliseconds;

use crate::scenarios::cluster;
use crate::scenarios::stage::ScenarioContext;

/// The round trips in milliseconds, one for each round.
const ROUND_TRIPS: [u64; 3] = [280, 80, 150];
/// How long the leader must stay the same.
const CALM: Duration = Duration::from_secs(8);
/// Maximum time without an accepted write after a fault, as a multiple of the leader's lease duration. A failover and a write take up to
/// five lease durations, and a tied election adds two.
const LEASES: u32 = 10;

/// Runs the faults `rounds` times, each time with another round-trip time.
///
/// # Errors
/// If the cluster does not recover.
pub async fn run(stage: &mut ScenarioContext<'_>, rounds: u32) -> anyhow::Result<()> {
    for (_, millis) in (0..rounds).zip(ROUND_TRIPS.into_iter().cycle()) {
        let (far, what) = (
            LinkFaults::slow(Duration::from_millis(millis / 2)),
            format!("the nodes are {millis} ms apart"),
        );
        stage.demo.report.injected("distance", &what);
        stage.links.between_nodes(far);
        let limit = lease_at(stage, millis).await? * LEASES * stage.slack;
        let mut tries = FaultInjectionAttempts::default();
        while tries.due() {
            let before = cluster::whole(stage.demo).await?;
            stage.last(CALM).await;
            let after = cluster::whole(stage.demo).await?;
            stage.same_leader(&mut tries, before, after, &what);
        }

        let (leader, _) = stage.leader().await?;
        let fault = format!("{what}, and the leader dies");
        stage.demo.report.injected("distance", &fault);
        stage.demo.fleet.signal(&leader.name(), Signal::SIGKILL)?;
        writes_go_on(stage, limit, &fault).await;
        stage.demo.fleet.wait_gone(&leader.name(), WAIT_TIMEOUT).await?;
        stage.demo.fleet.restart(&leader.name())?;
        stage.demo.fleet.wait_ready(&leader.name(), START_TIMEOUT).await?;

        let (leader, _) = stage.leader().await?;
        let fault = format!("{what}, and the leader is cut off");
        stage.demo.report.injected("distance", &fault);
        let alone = NetworkPartition::of_one(leader.id, &cluster::ids(stage.demo), true, true);
        stage.links.cut_and_delay(&alone, far.there);
        writes_go_on(stage, limit, &fault).await;
        stage.links.between_nodes(far);
        cluster::whole(stage.demo).await?;
        stage.whole(&what).await?;
    }
    Ok(())
}

/// Waits until every node has measured the round trip and lengthened its lease. Returns the longest lease.
async fn lease_at(stage: &ScenarioContext<'_>, round_trip_ms: u64) -> anyhow::Result<Duration> {
    let (lease, _) = wait_through("the timings follow the round trip", START_TIMEOUT, POLL, async || {
        let mut leases = Vec::new();
        for node in &stage.demo.topology.globals {
            let status = stage.demo.diagnostics(node.ip).get_json("/cluster").await?;
            let is_measured = status["longestRoundTripMs"].as_u64() >= Some(round_trip_ms);
            leases.push(status["electionTimeoutMaxMs"].as_u64().filter(|_| is_measured).unwrap_or_default());
        }
        let (all_follow, longest) = (leases.iter().all(|lease| *lease > 5 * round_trip_ms), leases.iter().max());
        Ok(PollOutcome::when(all_follow, longest.copied().unwrap_or_default(), || {
            format!("{leases:?}")
        }))
    })
    .await?;
    Ok(Duration::from_millis(lease))
}

/// Checks that the cluster accepts a new write within `limit`. Writes that were sent before this call do not count.
async fn writes_go_on(stage: &mut ScenarioContext<'_>, limit: Duration, fault: &str) {
    let probe = stage.background.slow_probe(limit);
    let took = probe
        .accepted_after(Instant::now(), "a write is accepted", limit.max(START_TIMEOUT))
        .await;
    probe.stop();
    stage.demo.report.verdict(
        oracles::LEADERSHIP,
        &format!("{fault}: writes go on within {}", milliseconds(limit)),
        took.as_ref().is_ok_and(|took| *took <= limit),
        took.map_or_else(|error| format!("{error:#}"), milliseconds),
    );
}
