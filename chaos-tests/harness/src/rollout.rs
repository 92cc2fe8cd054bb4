//! Polls the API of a global control plane until a rollout has ended or paused.
use std::time::Duration;

use serde_json::Value;

use crate::client::TestHttpClient;
use crate::processes::{PollOutcome, wait_through};

/// Poll interval for a rollout's status.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The REST API path of the rollouts in the mesh `default`.
pub const ROLLOUTS: &str = "/meshes/default/rollouts";

/// Waits until a rollout has ended or paused, and returns its status. A node that does not answer is asked again.
///
/// # Errors
/// If the rollout is still running after `limit`.
pub async fn settled(api: &TestHttpClient, name: &str, limit: Duration) -> anyhow::Result<Value> {
    let look = async || {
        let status = api.get_json(&format!("{ROLLOUTS}/{name}")).await?["status"].take();
        Ok(PollOutcome::when(status["phase"] != "Running", status.clone(), || {
            status.to_string()
        }))
    };
    Ok(wait_through(&format!("rollout {name} ends"), limit, POLL_INTERVAL, look).await?.0)
}
