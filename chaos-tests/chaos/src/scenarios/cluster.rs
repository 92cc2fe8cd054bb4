//! Reads the state of the global control plane's nodes: which node leads, and which node serves each zone's stream. It changes
//! nothing, and queries only nodes that are up.
use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context as _;
use serde_json::Value;
use ursa_harness::client::TestHttpClient;
use ursa_harness::mesh::topology::DemoGlobalNode;
use ursa_harness::mesh::{DemoMesh, START_TIMEOUT, WAIT_TIMEOUT};
use ursa_harness::processes::{POLL, PollOutcome, wait_through, wait_until};

/// Timeout for one request that queries a node's state.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The node that leads. Waits until there is one.
///
/// # Errors
/// If no node becomes leader in time.
pub async fn leader(demo: &DemoMesh) -> anyhow::Result<DemoGlobalNode> {
    leader_without(demo, None).await
}

/// Waits until there is a leader, and returns it. The node `left_out` is not asked. If two nodes disagree, the answer with the
/// higher term counts.
///
/// # Errors
/// If no node becomes leader in time.
pub async fn leader_without(demo: &DemoMesh, left_out: Option<u64>) -> anyhow::Result<DemoGlobalNode> {
    let globals = &demo.topology.globals;
    if let [only] = globals.as_slice() {
        return Ok(only.clone());
    }
    let (leader, _) = wait_until("a leader", WAIT_TIMEOUT, POLL, async || {
        let mut best: Option<RaftNodeView> = None;
        for global in globals.iter().filter(|g| Some(g.id) != left_out) {
            best = best.max(standing(demo, global).await.ok());
        }
        Ok(match best.and_then(|b| b.leader) {
            Some(id) => PollOutcome::Ready(id),
            None => PollOutcome::NotYet("no node names one".into()),
        })
    })
    .await?;
    globals
        .iter()
        .find(|g| g.id == leader)
        .cloned()
        .context("a leader that is no node of ours")
}

/// The ids of all nodes.
#[must_use]
pub fn ids(demo: &DemoMesh) -> Vec<u64> {
    demo.topology.globals.iter().map(|g| g.id).collect()
}

/// Waits until every node answers a linearizable read, and all report the same leader and term. Returns that report.
///
/// # Errors
/// If the nodes do not agree in time.
pub async fn whole(demo: &DemoMesh) -> anyhow::Result<RaftNodeView> {
    let (nodes, globals) = (demo.nodes()?, &demo.topology.globals);
    let (seen, _) = wait_through("all nodes agree on the leader and read", START_TIMEOUT, POLL, async || {
        let mut seen = Vec::new();
        for (node, global) in nodes.iter().zip(globals) {
            let read = node.fork().with_deadline(REQUEST_TIMEOUT).get("/meshes/default").await;
            let standing = standing(demo, global).await?;
            read.with_context(|| format!("{}: {standing:?}", global.name()))?
                .success()
                .with_context(|| format!("{}: {standing:?}", global.name()))?;
            seen.push(standing);
        }
        let first = seen.first().copied().context("no node")?;
        let agreed = seen
            .iter()
            .all(|s| s.leader.is_some() && s.quorum && (s.leader, s.term) == (first.leader, first.term));
        Ok(PollOutcome::when(agreed, first, || format!("{seen:?}")))
    })
    .await?;
    Ok(seen)
}

/// A node's view of the Raft group. Values are ordered by term first, so the greater value is the newer one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RaftNodeView {
    /// The node's current term.
    pub term: u64,
    /// The leader that the node knows.
    pub leader: Option<u64>,
    /// Whether the node is in contact with a majority and with the leader.
    pub quorum: bool,
}

/// Asks a node's diagnostics port, which also answers without a majority.
///
/// # Errors
/// If the node does not answer as expected.
pub async fn standing(demo: &DemoMesh, node: &DemoGlobalNode) -> anyhow::Result<RaftNodeView> {
    let seen = demo
        .diagnostics(node.ip)
        .with_deadline(REQUEST_TIMEOUT)
        .get_json("/cluster")
        .await?;
    standing_in(&seen).with_context(|| format!("/cluster of {} answers {seen}", node.name()))
}

fn standing_in(seen: &Value) -> Option<RaftNodeView> {
    Some(RaftNodeView {
        term: seen["term"].as_u64()?,
        leader: seen["leader"].as_u64(),
        quorum: seen["quorum"].as_bool()?,
    })
}

/// Returns the revision that each online zone has last reported, according to the global control plane node `node`.
///
/// # Errors
/// If the node does not answer.
pub async fn zone_revisions(node: &TestHttpClient) -> anyhow::Result<BTreeMap<String, u64>> {
    Ok(revisions_in(&node.get_json("/zones/_overview").await?))
}

fn revisions_in(overview: &Value) -> BTreeMap<String, u64> {
    let number = |v: &Value| v.as_u64().or_else(|| v.as_str()?.parse().ok());
    let items = overview["items"].as_array();
    items
        .into_iter()
        .flatten()
        .filter_map(|zone| {
            Some((
                zone["name"].as_str()?.to_owned(),
                number(&zone["zoneInsight"]["ursaProgress"]["stored"])?,
            ))
        })
        .collect()
}

/// The instance id of a node, which is different after each start.
///
/// # Errors
/// If the node does not answer.
pub async fn instance(node: &TestHttpClient) -> anyhow::Result<String> {
    let index = node.get_json("/").await?;
    Ok(index["instanceId"].as_str().context("no instanceId at /")?.to_owned())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn leader_of_the_later_term_wins() {
        let seen = |term: u64, leader: Value| standing_in(&json!({"term": term, "leader": leader, "quorum": true})).unwrap();
        assert_eq!(seen(3, json!(1)).max(seen(4, json!(2))).leader, Some(2));
        assert_eq!(seen(4, Value::Null).max(seen(4, json!(2))).leader, Some(2));
        assert!(standing_in(&json!({"term": 1})).is_none());
    }

    #[test]
    fn stored_revisions_are_read_from_zone_overviews() {
        let overview =
            json!({"items": [{"name": "east", "zoneInsight": {"ursaProgress": {"stored": "752", "sent": "753"}}}, {"name": "west"}]});
        assert_eq!(revisions_in(&overview), BTreeMap::from([("east".to_owned(), 752)]));
    }
}
