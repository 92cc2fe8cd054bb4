//! Reads the cluster status of each node before and after a check. During the check, [`ursa_harness::traffic::sightings`] records the
//! status.
use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Context as _;
use futures::future::join_all;
use ursa_harness::client::TestHttpClient;
use ursa_harness::oracles::cluster_status::{self, NodeStatus};
use ursa_harness::processes::wait::{PollOutcome, wait_through};
use ursa_harness::traffic::sightings::{PERIOD, REQUEST_TIMEOUT, read_status};

/// Time limit for the reachable nodes to report matching cluster statuses at the end of a check.
const SETTLE: Duration = Duration::from_secs(60);

/// Reads the status from every address before the check starts.
///
/// # Errors
/// If an address does not respond, or the addresses belong to different installations.
pub async fn all(nodes: &[TestHttpClient]) -> anyhow::Result<Vec<NodeStatus>> {
    let mut seen = Vec::new();
    for api in nodes {
        let one = read_status(&api.fork().with_deadline(REQUEST_TIMEOUT * 5)).await;
        seen.push(one.with_context(|| format!("{} does not respond: start the check while all nodes are up", api.target()))?);
    }
    let first = seen.first().context("no address: give at least one --address")?;
    for (api, one) in nodes.iter().zip(&seen) {
        anyhow::ensure!(
            one.history == first.history,
            "{} has the history {}, the first address has {}: these are two installations",
            api.target(),
            one.history,
            first.history
        );
    }
    Ok(seen)
}

/// Drops the status of each node that has no quorum, as if the node had not responded. If no node has a quorum, nothing is dropped.
fn counting(mut seen: Vec<NodeStatus>) -> Vec<NodeStatus> {
    if seen.iter().any(|one| one.quorum) {
        seen.retain(|one| one.quorum);
    }
    seen
}

/// Polls the nodes until their statuses agree or the time limit passes. Returns the last status of each reachable address.
pub async fn settled(nodes: &[TestHttpClient]) -> Vec<NodeStatus> {
    let clients: Vec<TestHttpClient> = nodes.iter().map(|api| api.fork().with_deadline(REQUEST_TIMEOUT)).collect();
    let mut last = Vec::new();
    let agreed = wait_through("all that answer agree", SETTLE, PERIOD, async || {
        last = counting(join_all(clients.iter().map(read_status)).await.into_iter().flatten().collect());
        let disagreement = cluster_status::disagreement(&last);
        Ok(PollOutcome::when(disagreement.is_none(), (), || disagreement.unwrap_or_default()))
    });
    // Ignore a timeout: the caller checks the statuses in either case.
    let _agreed = agreed.await;
    last
}

/// Returns the addresses that do not respond or have no contact with a majority.
pub async fn silent(nodes: &[TestHttpClient]) -> BTreeSet<String> {
    let clients: Vec<TestHttpClient> = nodes.iter().map(|api| api.fork().with_deadline(REQUEST_TIMEOUT)).collect();
    let seen = join_all(clients.iter().map(read_status)).await;
    let silent = nodes
        .iter()
        .zip(seen)
        .filter(|(_, seen)| !seen.as_ref().is_ok_and(|one| one.quorum));
    silent.map(|(api, _)| api.target().to_string()).collect()
}
