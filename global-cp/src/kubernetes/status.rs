//! Reads the needed fields of `GET /cluster`, from any node's REST API or from this node's diagnostics port.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use http_body_util::{BodyExt, Full, Limited};
use hyper::{Method, body::Bytes};
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use serde::Deserialize;
use ursa_runtime::lease::within;

use super::plan::Member;
use ursa_plane::commands::admin::AdminApiClient;

/// Request timeout. A node responds at once, whatever state the group is in.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_ANSWER: usize = 4 * 1024 * 1024;

/// A node's role, and its view of the group.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Status {
    pub(super) node_id: u64,
    role: String,
    leader: Option<u64>,
    /// Whether the node has found the other nodes since its start.
    pub(super) recovered: bool,
    members: Vec<Listed>,
}

#[derive(Deserialize)]
struct Listed {
    id: u64,
    address: String,
    healthy: bool,
}

impl Status {
    /// Reads the status from any ready node.
    pub(super) async fn of_group(admin: &AdminApiClient) -> Result<Self> {
        let asking = admin.call(Method::GET, "/cluster", None);
        let answer = within(REQUEST_TIMEOUT, asking).await.context("the group")??;
        serde_json::from_value(answer).context("cannot parse the cluster status")
    }

    /// Reads the status of this Pod's node from its diagnostics port.
    pub(super) async fn of_this_node(diagnostics_port: u16) -> Result<Self> {
        let client = Client::builder(TokioExecutor::new()).build_http::<Full<Bytes>>();
        let uri = format!("http://127.0.0.1:{diagnostics_port}/cluster").parse()?;
        let asking = async {
            let answer = client.get(uri).await.context("the node does not answer yet")?;
            ensure!(answer.status().is_success(), "the node answers {}", answer.status());
            let body = Limited::new(answer.into_body(), MAX_ANSWER).collect().await;
            let body = body.map_err(|error| anyhow::anyhow!("the answer of the node breaks off: {error}"))?;
            serde_json::from_slice(&body.to_bytes()).context("cannot parse the node's status")
        };
        within(REQUEST_TIMEOUT, asking).await.context("the node")?
    }

    /// Whether this Raft node is a learner that has found the other nodes, and so should now be promoted to a voter.
    pub(super) fn needs_vote(&self) -> bool {
        self.role == "learner" && self.recovered
    }

    pub(super) fn leads(&self) -> bool {
        self.leader == Some(self.node_id)
    }

    pub(super) fn members(self) -> Vec<Member> {
        let member = |Listed { id, address, healthy }| Member { id, address, healthy };
        self.members.into_iter().map(member).collect()
    }
}
