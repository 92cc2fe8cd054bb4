//! Constant traffic between pairs of workloads during a scenario: [`RATE`] requests per second and pair, open loop, without retries. A single failed
//! request fails the scenario.
use futures::future::join_all;

use super::load::{LoadGenerator, LoadPlan, LoadStats};

/// Requests per second of each pair.
pub const RATE: u32 = 200;
/// Most unanswered requests of a pair: those of one second, which is the [default timeout](super::LIMIT).
/// So it matters only with a longer timeout, under which a slow machine's backlog would grow until every request fails.
const BACKLOG: usize = RATE as usize;

/// The running traffic of all pairs. Dropping it stops the traffic and discards the statistics.
#[derive(Debug)]
pub struct ProxyPairTraffic(Vec<(String, LoadGenerator)>);

impl ProxyPairTraffic {
    /// Starts a load for each pair.
    #[must_use]
    pub fn start(plans: Vec<LoadPlan>) -> Self {
        let start = |plan: LoadPlan| (plan.name.clone(), LoadGenerator::with_backlog(plan, BACKLOG));
        Self(plans.into_iter().map(start).collect())
    }

    /// Stops all loads and returns the outcome of each pair.
    pub async fn stop(self) -> Vec<(String, LoadStats)> {
        join_all(self.0.into_iter().map(async |(name, load)| (name, load.stop().await))).await
    }
}
