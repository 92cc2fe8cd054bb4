//! Constant traffic between pairs of workloads during a scenario: [`RATE`] requests per second and pair, open loop, without retries. A single failed
//! request fails the scenario.
use futures::future::join_all;

use super::load::{Load, Outcome, Plan};

/// Requests per second of each pair.
pub const RATE: u32 = 200;

/// The running traffic of all pairs. Dropping it stops the traffic and discards the statistics.
#[derive(Debug)]
pub struct Pairs(Vec<(String, Load)>);

impl Pairs {
    /// Starts a load for each pair.
    #[must_use]
    pub fn start(plans: Vec<Plan>) -> Self {
        Self(plans.into_iter().map(|plan| (plan.name.clone(), Load::start(plan))).collect())
    }

    /// Stops all loads and returns the outcome of each pair.
    pub async fn stop(self) -> Vec<(String, Outcome)> {
        join_all(self.0.into_iter().map(async |(name, load)| (name, load.stop().await))).await
    }
}
