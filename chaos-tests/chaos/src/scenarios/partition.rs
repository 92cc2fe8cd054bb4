//! Network faults between the nodes of the global control plane, and between zones and nodes. They cover every way in which a
//! link can fail.
//!
//! Each fault ends before the next one begins, and every node must then accept writes again. The faults mainly test two
//! mechanisms. With pre-vote, a follower that was cut off must not raise the term when it returns. With check-quorum, a leader
//! that cannot reach a majority must step down.
use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context as _;
use tokio::time::Instant;
use ursa_harness::faults::{LinkFaults, NetworkPartition};
use ursa_harness::mesh::topology::DemoGlobalNode;
use ursa_harness::mesh::{DemoMesh, START_TIMEOUT, WAIT_TIMEOUT};
use ursa_harness::oracles::leadership::FaultInjectionAttempts;
use ursa_harness::processes::{POLL, PollOutcome, wait_through};
use ursa_harness::report::milliseconds;
use ursa_harness::zone_streams;

use crate::scenarios::cluster;
use crate::scenarios::stage::ScenarioContext;

/// Duration of a fault: several election timeouts. It is long enough that any election which the fault causes has started.
const DISTURBED: Duration = Duration::from_secs(3);
/// Number of writes that must be acknowledged while a fault is active, for faults that the cluster should tolerate without stopping.
const DURING: usize = 60;

/// Runs all network faults one after another, `rounds` times.
///
/// # Errors
/// If the cluster does not recover from a fault.
pub async fn run(stage: &mut ScenarioContext<'_>, rounds: u32) -> anyhow::Result<()> {
    for _ in 0..rounds {
        leader_alone(stage).await.context("the leader is cut off")?;
        leader_deaf(stage).await.context("the leader does not hear")?;
        follower_alone(stage).await.context("a follower is cut off")?;
        follower_deaf(stage).await.context("a follower does not hear")?;
        slow(stage).await.context("the links are slow")?;
        resets(stage).await.context("the links are cut")?;
        zone_silent(stage).await.context("a zone's link is half open")?;
    }
    Ok(())
}

async fn elects_another(stage: &mut ScenarioContext<'_>, what: &str, (sent, heard): (bool, bool)) -> anyhow::Result<()> {
    let old = cluster::leader(stage.demo).await?;
    let probe = stage.background.probe().await?;
    let begin = Instant::now();
    stage
        .links
        .cut(&NetworkPartition::of_one(old.id, &cluster::ids(stage.demo), sent, heard));
    stage.check_writes_resume(probe, begin, what).await;
    let (new, _) = wait_through("another node leads", START_TIMEOUT, POLL, async || {
        let new = cluster::leader_without(stage.demo, Some(old.id)).await?;
        Ok(PollOutcome::when(new.id != old.id, new.clone(), || format!("{} still", new.name())))
    })
    .await?;
    stage.demo.report.note(&format!("{what}: {} follows {}", new.name(), old.name()));
    stage.background.until_further(DURING).await?;
    deposed(stage.demo, &old, what).await?;
    stage.whole(what).await?;
    Ok(())
}

/// Checks that a leader that is cut off notices it, and answers no linearizable read.
async fn deposed(demo: &mut DemoMesh, old: &DemoGlobalNode, what: &str) -> anyhow::Result<()> {
    let start = Instant::now();
    wait_through(
        &format!("{} knows that it hears no majority", old.name()),
        WAIT_TIMEOUT,
        POLL,
        async || {
            let standing = cluster::standing(demo, old).await?;
            Ok(PollOutcome::when(!standing.quorum, (), || format!("{standing:?}")))
        },
    )
    .await?;
    demo.report
        .did(&format!("{} knows that it hears no majority", old.name()), start.elapsed());
    let api = demo.api(&old.name(), old.ip)?.with_deadline(Duration::from_secs(2));
    let read = api.get("/meshes/default").await;
    let answered = read.as_ref().is_ok_and(|answer| answer.status.is_success());
    demo.report.check(
        &format!("{what}: the old leader {} answers no linearizable read", old.name()),
        !answered,
        read.map_or_else(|error| error.to_string(), |answer| answer.status.to_string()),
    );
    Ok(())
}

async fn leader_alone(stage: &mut ScenarioContext<'_>) -> anyhow::Result<()> {
    elects_another(stage, "the leader is cut off from both others", (true, true)).await
}

async fn leader_deaf(stage: &mut ScenarioContext<'_>) -> anyhow::Result<()> {
    elects_another(stage, "the leader can send but hears nothing", (false, true)).await
}

/// Cuts the links of one follower, and checks that writes continue. The leader and the term must not change, even when the follower
/// reconnects.
async fn leaves_the_leader(stage: &mut ScenarioContext<'_>, what: &str, (sent, heard): (bool, bool)) -> anyhow::Result<()> {
    let mut tries = FaultInjectionAttempts::default();
    while tries.due() {
        let (leading, before) = stage.leader().await?;
        let follower = stage.another(leading.id)?;
        let begin = Instant::now();
        stage
            .links
            .cut(&NetworkPartition::of_one(follower.id, &cluster::ids(stage.demo), sent, heard));
        // Keep the fault long enough for many elections, so that a disruptive follower would be elected or raise the term.
        wait_through("the follower has had time to stand for election", START_TIMEOUT, POLL, async || {
            Ok(PollOutcome::when(begin.elapsed() > DISTURBED, (), || "not yet".into()))
        })
        .await?;
        stage.background.until_further(DURING).await?;
        let after = stage.whole(what).await?;
        stage.same_leader(&mut tries, before, after, what);
    }
    Ok(())
}

async fn follower_alone(stage: &mut ScenarioContext<'_>) -> anyhow::Result<()> {
    leaves_the_leader(stage, "a follower is cut off", (true, true)).await
}

async fn follower_deaf(stage: &mut ScenarioContext<'_>) -> anyhow::Result<()> {
    leaves_the_leader(stage, "a follower can send but hears nothing", (false, true)).await
}

async fn slow(stage: &mut ScenarioContext<'_>) -> anyhow::Result<()> {
    // Simulate a round-trip time of 36 ms, close to the 40 ms that the default timeouts support. The Raft group tolerates this only if the
    // leader needs just one round trip for each exchange with a follower. A longer round-trip time needs longer timeouts.
    let each = Duration::from_millis(18);
    let (leading, before) = stage.leader().await?;
    stage.links.between_nodes(LinkFaults::slow(each));
    stage.background.until_further(DURING).await?;
    let after = stage.whole("slow links").await?;
    // If an election happened, only report it: a busy machine adds delay, which may cause an election. The wait above has already shown
    // that writes continue.
    stage.demo.report.fact(
        &format!(
            "{} each way between the nodes: {DURING} further writes, and elections",
            milliseconds(each)
        ),
        format!(
            "term {}, then {}; node {} led, then {}",
            before.term,
            after.term,
            leading.id,
            after.leader.unwrap_or_default()
        ),
    );
    Ok(())
}

/// Every connection between nodes is reset once: nothing is lost, and writes continue.
async fn resets(stage: &mut ScenarioContext<'_>) -> anyhow::Result<()> {
    let probe = stage.background.probe().await?;
    let begin = Instant::now();
    stage.links.between_nodes(LinkFaults::CUT);
    stage.links.between_nodes(LinkFaults::HEALTHY);
    stage
        .check_writes_resume(probe, begin, "every connection between nodes is reset")
        .await;
    stage.whole("resets").await?;
    Ok(())
}

/// Time limit for a zone with a half-open link to move its stream to another node. The zone detects the fault when answers stop.
const HALF_OPEN_LIMIT: Duration = Duration::from_secs(90);

/// Silently drops all traffic between a zone and the node that serves its sync stream. The zone must connect to another node, and receive
/// new changes.
async fn zone_silent(stage: &mut ScenarioContext<'_>) -> anyhow::Result<()> {
    let (demo, links) = (&mut *stage.demo, stage.links);
    let nodes = demo.nodes()?;
    let mut instances = BTreeMap::new();
    for (node, global) in nodes.iter().zip(&demo.topology.globals) {
        instances.insert(cluster::instance(node).await?, global.id);
    }
    let streams = zone_streams::streams(&nodes[0]).await?;
    let before = streams.get("east").context("zone east has no stream")?.clone();
    let holder = *instances.get(&before.instance).context("a stream at a node that is none of ours")?;
    let begin = Instant::now();
    let link = links.zone_to("east", holder).context("no such link")?;
    link.set(LinkFaults::SILENT);
    wait_through("zone east has a stream to another node", HALF_OPEN_LIMIT, POLL, async || {
        let now = zone_streams::streams(&nodes[0]).await?;
        let east = now.get("east");
        Ok(PollOutcome::when(east.is_some_and(|s| s.instance != before.instance), (), || {
            format!("{east:?}")
        }))
    })
    .await?;
    demo.report
        .did("a zone's stream was half open; the zone has found another node", begin.elapsed());
    // Now cut the zone off from all nodes. It must keep working, and reconnect by itself afterwards.
    links.of_zone("east", LinkFaults::CUT);
    stage.background.until_further(DURING).await?;
    links.of_zone("east", LinkFaults::HEALTHY);
    let begin = Instant::now();
    wait_through("zone east is back", WAIT_TIMEOUT, POLL, async || {
        let now = zone_streams::streams(&nodes[0]).await?;
        Ok(PollOutcome::when(now.contains_key("east"), (), || format!("{now:?}")))
    })
    .await?;
    demo.report
        .did("zone east was cut off from every node; it is back", begin.elapsed());
    stage.whole("a zone's links").await?;
    Ok(())
}
