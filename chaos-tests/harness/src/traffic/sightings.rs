//! Polls the cluster status of each node of a global control plane, for [`crate::oracles::cluster_status`]. A node that does not
//! answer is skipped.
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use parking_lot::Mutex;
use tokio::task::JoinSet;

use crate::client::TestHttpClient;
use crate::oracles;
use crate::oracles::cluster_status::{self, NodeStatus};
use crate::processes::wait::RateSchedule;
use crate::report::ScenarioReport;

/// Interval of the requests to each node.
pub const PERIOD: Duration = Duration::from_millis(500);
/// Deadline of one request.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Reads a node's current cluster status.
///
/// # Errors
/// If the node does not answer as expected, or has not been admitted to the group yet.
pub async fn read_status(api: &TestHttpClient) -> anyhow::Result<NodeStatus> {
    let seen = api.get_json("/cluster").await?;
    NodeStatus::of(&seen).with_context(|| format!("{}/cluster answers {seen}", api.target()))
}

/// Polls the nodes' cluster status in the background. Dropping it stops the polling.
#[derive(Debug)]
pub struct ClusterStatusPoller {
    seen: Arc<Mutex<Vec<NodeStatus>>>,
    task: JoinSet<()>,
}

impl ClusterStatusPoller {
    /// Starts reading from each node.
    #[must_use]
    pub fn start(nodes: &[TestHttpClient]) -> Self {
        let (seen, mut task) = (Arc::<Mutex<Vec<NodeStatus>>>::default(), JoinSet::new());
        for api in nodes {
            let (api, seen) = (api.fork().with_deadline(REQUEST_TIMEOUT), seen.clone());
            task.spawn(async move {
                let mut pace = RateSchedule::every(PERIOD);
                loop {
                    pace.slot().await;
                    match read_status(&api).await {
                        Ok(one) => seen.lock().push(one),
                        Err(_away) => pace = RateSchedule::every(PERIOD),
                    }
                }
            });
        }
        Self { seen, task }
    }

    /// Describes the current Raft leader and its term, based on the most recent status reports of the nodes.
    #[must_use]
    pub fn now(&self) -> String {
        let seen = self.seen.lock();
        let newest = seen
            .iter()
            .rev()
            .take(16)
            .filter(|one| one.leader.is_some())
            .max_by_key(|one| one.term);
        match newest {
            Some(one) => format!("node {} leads in term {}", one.leader.unwrap_or_default(), one.term),
            None => "nobody leads".to_owned(),
        }
    }

    /// Stops and returns the reports.
    pub async fn stop(mut self) -> ClusterStatusLog {
        self.task.shutdown().await;
        ClusterStatusLog(std::mem::take(&mut *self.seen.lock()))
    }
}

/// All `GET /cluster` status reports that were collected from the nodes.
#[derive(Debug)]
pub struct ClusterStatusLog(Vec<NodeStatus>);

impl ClusterStatusLog {
    /// Checks the collected reports together with the final reports in `last`, and adds the verdict to `report`.
    pub fn judge(mut self, report: &mut ScenarioReport, during: &str, last: &[NodeStatus]) {
        self.0.extend_from_slice(last);
        let found = cluster_status::wrong(&self.0);
        let nodes: BTreeMap<u64, usize> = self.0.iter().fold(BTreeMap::new(), |mut counts, one| {
            *counts.entry(one.node).or_default() += 1;
            counts
        });
        report.verdict(
            oracles::LEADERSHIP,
            &format!("{during}a term has one leader, no node goes back to an older term, all have one history"),
            found.is_empty() && !self.0.is_empty(),
            match found.first() {
                Some(first) => first.clone(),
                None => format!(
                    "{} terms with a leader; looks per node {nodes:?}",
                    cluster_status::terms_with_leader(&self.0)
                ),
            },
        );
    }
}
