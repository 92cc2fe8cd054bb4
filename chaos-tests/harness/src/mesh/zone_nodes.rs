//! Runs a zone's control plane as a Raft group of several nodes.
use anyhow::Context as _;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::topology::{DemoGlobalNode, DemoZone, port};
use super::{DemoMesh, START_TIMEOUT};
use crate::processes::{POLL, PollOutcome, wait_through};

/// Adds the other nodes of a zone's control plane to the Raft group of its first node. Each node joins with a token, and then becomes a
/// voter.
///
/// # Errors
/// If a node does not join the Raft group, or does not become a voter.
pub async fn join(demo: &mut DemoMesh, zone: &DemoZone) -> anyhow::Result<()> {
    let start = Instant::now();
    let api = demo.zone(zone)?;
    for (id, ip) in zone.nodes().skip(1) {
        let invited = json!({"id": id, "address": format!("{ip}:{}", port::CLUSTER)});
        let answer = api.post("/cluster/members", &invited).await?.success()?.json::<Value>()?;
        let token = answer["token"].as_str().context("no token for the node")?;
        demo.places.builder().write(demo.places.token_file(&zone.node(id)), token)?;
        demo.fleet.start(demo.places.zone_node(&demo.topology, zone, (id, ip))?)?;
        demo.fleet.wait_ready(&zone.node(id), START_TIMEOUT).await?;
    }
    whole(demo, zone).await?;
    demo.report.did(
        &format!("the nodes of zone {} share its store, and each has a vote", zone.name),
        start.elapsed(),
    );
    Ok(())
}

/// The nodes of a zone's control plane.
#[must_use]
pub fn nodes(zone: &DemoZone) -> Vec<DemoGlobalNode> {
    zone.nodes().map(|(id, ip)| DemoGlobalNode { id, ip }).collect()
}

/// Waits until all nodes of the zone's control plane are Raft voters and report the same leader. Returns that leader.
///
/// # Errors
/// If the nodes do not agree in time.
pub async fn whole(demo: &DemoMesh, zone: &DemoZone) -> anyhow::Result<DemoGlobalNode> {
    let nodes = nodes(zone);
    let (active, _) = wait_through("all nodes of the zone agree on the active one", START_TIMEOUT, POLL, async || {
        let mut leaders = Vec::new();
        for node in &nodes {
            let seen = demo.diagnostics(node.ip).get_json("/cluster").await?;
            let votes = ["leader", "follower"].iter().any(|role| seen["role"] == *role);
            if !votes || seen["quorum"] != json!(true) {
                return Ok(PollOutcome::NotYet(format!("{seen}")));
            }
            leaders.push(seen["leader"].as_u64());
        }
        let first = leaders.first().copied().flatten();
        Ok(match first {
            Some(leader) if leaders.iter().all(|known| *known == first) => PollOutcome::Ready(leader),
            _ => PollOutcome::NotYet(format!("{leaders:?}")),
        })
    })
    .await?;
    nodes.into_iter().find(|node| node.id == active).context("a leader that is no node")
}
