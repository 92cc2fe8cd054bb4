//! The joining node's side of a join. The node presents its token to the configured members until one admits it or refuses it permanently.
//! If the token is refused, startup fails with the reason. If the group is unreachable, the node keeps trying.
use std::collections::BTreeSet;
use std::time::Duration;

use ursa_runtime::{Backoff, CancellationToken};

use super::{MemberAnswer, MemberCall, MemberChangeRefusal};
use crate::net::call::{CallError, Method};
use crate::net::{PeerConnectionClass, RaftPeers, wire};

/// Timeout for the response of one member. It is long enough to commit a membership change.
const ANSWER: Duration = Duration::from_secs(10);
const BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));

/// Asks the other members to admit this node with the join token. Returns `true` once this node is admitted, or `false` if `cancel` is
/// cancelled first.
///
/// # Errors
/// The reason why the group permanently refuses this node.
pub(crate) async fn run(peers: &RaftPeers, token: &str, cancel: &CancellationToken) -> Result<bool, MemberChangeRefusal> {
    let call = MemberCall::Join { token: token.to_owned() };
    let payload = wire::encode(&call);
    let mut backoff = Backoff::new(BACKOFF.0, BACKOFF.1);
    loop {
        let mut asked = BTreeSet::new();
        let mut next: Vec<u64> = peers.others();
        while let Some(node) = next.pop() {
            if !asked.insert(node) {
                continue;
            }
            let answer = peers
                .call(node, PeerConnectionClass::Requests, Method::Members, payload.clone(), ANSWER)
                .await;
            match answer.and_then(|bytes| wire::decode(&bytes).map_err(CallError::Refused)) {
                Ok(MemberAnswer::Joined) => {
                    tracing::info!(node = peers.node_id(), "this node has joined the Raft group");
                    return Ok(true);
                }
                Ok(MemberAnswer::Objected {
                    objection: MemberChangeRefusal::UnderWay,
                }) => {}
                Ok(MemberAnswer::Objected { objection }) => return Err(objection),
                Ok(MemberAnswer::NotLeader { leader, address }) => {
                    // Ignore a redirect to this node itself. If this node was the leader before it lost its previous data folder, the
                    // members may still name it as the leader.
                    if let Some(leader) = leader.filter(|leader| *leader != peers.node_id()) {
                        peers.learn(leader, &address);
                        next.push(leader);
                    }
                }
                Ok(MemberAnswer::NotNow { reason }) => tracing::info!(peer = node, reason, "not admitted to the group yet"),
                Ok(MemberAnswer::Done { .. }) => {}
                Err(error) => tracing::debug!(peer = node, %error, "a member did not answer the request to join"),
            }
        }
        if !backoff.wait(cancel).await {
            return Ok(false);
        }
    }
}
