//! Kills the leader again and again while clients write, zones are connected and workloads call each other ([`BackgroundTraffic`]).
//!
//! A failover is timed from the signal until any node first acknowledges a write that was sent after the signal.
use std::collections::BTreeMap;

use anyhow::Context as _;
use nix::sys::signal::Signal;
use tokio::time::Instant;
use ursa_harness::client::TestHttpClient;
use ursa_harness::mesh::topology::DemoGlobalNode;
use ursa_harness::mesh::{DemoMesh, START_TIMEOUT, WAIT_TIMEOUT, final_checks};
use ursa_harness::oracles;
use ursa_harness::processes::logs::AllowedLogLine;
use ursa_harness::processes::{POLL, PollOutcome, wait_through};
use ursa_harness::report::{TimingRow, milliseconds};
use ursa_harness::times::DurationHistogram;
use ursa_harness::zone_streams::{self, ZoneSyncStream};

use crate::scenarios::background::BackgroundTraffic;
use crate::scenarios::cluster;
use crate::scenarios::outage;

/// Number of acknowledged writes to wait for between two kills of the leader, so that each kill happens under load.
const BETWEEN: usize = 50;

/// The warnings that the remaining nodes may log while one node is down or unreachable.
pub const ALLOWED: [AllowedLogLine; 6] = [
    AllowedLogLine {
        process: "global-",
        text: "WARN h2::proto::streams::recv: recv_reset; remotely-reset pending-accept streams reached limit",
        reason: "calls that their sender gave up while a link was silent arrive all at once when that ends",
    },
    AllowedLogLine {
        process: "global-",
        text: "WARN openraft::core::raft_core: ",
        reason: "openraft tells of every vote that a dead or unheard node does not give, and of answers of an earlier term",
    },
    AllowedLogLine {
        process: "global-",
        text: "WARN openraft::raft: failed to forward IO completion",
        reason: "a node that was told to stop while it wrote",
    },
    AllowedLogLine {
        process: "global-",
        text: "WARN openraft::raft::responder::impls::progress_responder: ProgressResponder.complete_tx.send",
        reason: "a client gave up waiting before its write was done",
    },
    AllowedLogLine {
        process: "global-",
        text: "ursa_store::background: no majority responds to this leader: it is muted",
        reason: "a leader that the scenario cut off, or whose followers it ended",
    },
    AllowedLogLine {
        process: "global-",
        text: "ursa_sync::server::up: the node of the zone's earlier connection did not confirm that it closed",
        reason: "the node that the zone was connected to is dead",
    },
];

/// Kills the leader `rounds` times. After each kill, a write must be accepted again. The killed node is restarted and catches up
/// before the next kill.
///
/// # Errors
/// If the cluster does not recover at all.
pub async fn kill(demo: &mut DemoMesh, background: &BackgroundTraffic, rounds: u32) -> anyhow::Result<()> {
    demo.allowed.extend(ALLOWED);
    demo.allowed.extend(outage::GONE);
    let (mut pauses, mut returns) = (DurationHistogram::default(), DurationHistogram::default());
    for round in 1..=rounds {
        background.until_further(BETWEEN).await?;
        let leader = cluster::leader(demo).await?;
        let nodes = survivors(demo, &leader)?;
        let witness = nodes.first().context("nobody survives the leader")?;
        let doomed = cluster::instance(&demo.api(&leader.name(), leader.ip)?).await?;
        let before = zone_streams::streams(witness).await?;
        final_checks::counters_before_the_end_of(demo, &leader.name()).await;

        let probe = background.probe().await?;
        let killed = Instant::now();
        demo.fleet.signal(&leader.name(), Signal::SIGKILL)?;
        let what = format!("a write is accepted after the death of {}", leader.name());
        let pause = probe.accepted_after(killed, &what, START_TIMEOUT).await?;
        probe.stop();
        pauses.record(pause);
        let successor = cluster::leader_without(demo, Some(leader.id)).await?;
        demo.report.did(
            &format!(
                "kill -9 of the leader {}, {round} of {rounds}: next write accepted; {} leads",
                leader.name(),
                successor.name()
            ),
            pause,
        );
        background.until_further(BETWEEN).await?;
        streams_stood(demo, witness, &before, &doomed, &leader).await?;

        let start = Instant::now();
        demo.fleet.wait_gone(&leader.name(), WAIT_TIMEOUT).await?;
        demo.fleet.restart(&leader.name())?;
        demo.fleet.wait_ready(&leader.name(), START_TIMEOUT).await?;
        caught_up(demo, &leader, witness).await?;
        returns.record(start.elapsed());
    }
    if demo.judges_times {
        let limit = oracles::leadership::LIMIT * demo.slack;
        demo.report.verdict(
            oracles::LEADERSHIP,
            &format!(
                "after each of {rounds} deaths of the leader a write is accepted within {}",
                milliseconds(limit)
            ),
            pauses.max() <= limit && pauses.count() == u64::from(rounds),
            format!("longest {}", milliseconds(pauses.max())),
        );
    }
    let group = "kill -9 of the leader";
    demo.report.times(vec![
        row(group, "until the next accepted write", pauses),
        row(group, "the node is back and has caught up", returns),
    ]);
    Ok(())
}

/// A row for the table of times.
#[must_use]
pub fn row(group: &str, name: &str, times: DurationHistogram) -> TimingRow {
    TimingRow {
        group: group.into(),
        name: name.into(),
        times,
    }
}

/// Clients of all nodes except one.
///
/// # Errors
/// If credentials cannot be read.
pub fn survivors(demo: &DemoMesh, without: &DemoGlobalNode) -> anyhow::Result<Vec<TestHttpClient>> {
    let others = demo.topology.globals.iter().filter(|g| g.id != without.id);
    others.map(|g| demo.api(&g.name(), g.ip)).collect()
}

/// Checks that killing the leader did not interrupt the sync streams of zones that were connected to other nodes.
async fn streams_stood(
    demo: &mut DemoMesh,
    witness: &TestHttpClient,
    before: &BTreeMap<String, ZoneSyncStream>,
    doomed: &str,
    leader: &DemoGlobalNode,
) -> anyhow::Result<()> {
    let (now, _) = wait_through("every zone has a stream", WAIT_TIMEOUT, POLL, async || {
        let now = zone_streams::streams(witness).await?;
        // Wait until the streams of the dead node have moved to other nodes.
        let all = demo
            .topology
            .zones
            .iter()
            .all(|z| now.get(&z.name).is_some_and(|s| s.instance != doomed));
        Ok(PollOutcome::when(all, now.clone(), || format!("{now:?}")))
    })
    .await?;
    let dropped: Vec<&String> = before
        .iter()
        .filter(|(_, stream)| stream.instance != doomed)
        .filter(|(zone, stream)| now.get(*zone) != Some(*stream))
        .map(|(zone, _)| zone)
        .collect();
    let stood = before.values().filter(|s| s.instance != doomed).count() - dropped.len();
    demo.report.check(
        &format!("no zone's stream to a surviving node is dropped by the death of {}", leader.name()),
        dropped.is_empty(),
        format!("{stood} of {} streams ended elsewhere; dropped {dropped:?}", before.len()),
    );
    Ok(())
}

/// Waits until a restarted node answers a linearizable read that is as new as another node's.
async fn caught_up(demo: &DemoMesh, node: &DemoGlobalNode, witness: &TestHttpClient) -> anyhow::Result<()> {
    let read = "/meshes/default";
    let want = witness.get(read).await?.success()?.revision().context("no revision in an answer")?;
    let api = demo.api(&node.name(), node.ip)?;
    wait_through(
        &format!("{} has caught up to {want}", node.name()),
        WAIT_TIMEOUT,
        POLL,
        async || {
            Ok(match api.get(read).await {
                Ok(answer) if answer.status.is_success() => {
                    let seen = answer.revision();
                    PollOutcome::when(seen >= Some(want), (), || format!("{seen:?}"))
                }
                Ok(answer) => PollOutcome::NotYet(answer.status.to_string()),
                Err(error) => PollOutcome::NotYet(error.to_string()),
            })
        },
    )
    .await?;
    Ok(())
}
