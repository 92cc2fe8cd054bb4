//! Forwards proposals and read barriers to the leader, directly or through another member.
use std::time::Duration;

use ursa_runtime::lease::Deadline;

use crate::codec::RaftProposal;
use crate::net::call::{CallError, Method};
use crate::net::connections::transfer_time;
use crate::net::wire::{self, Barrier, BarrierCall, ProposeHead, Proposed};
use crate::net::{PeerConnectionClass, RaftPeers};

/// How long to wait for the leader before the request is sent through another member. A working leader responds much sooner. Resending is
/// safe, because a duplicate request takes effect only once.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);

/// How the leader is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Route {
    pub(super) leader: u64,
    /// The member to call: the leader, or one that forwards the request.
    pub(super) via: u64,
}

/// Chooses the route to the leader. The first attempt is direct. After a failure, attempts alternate between another member and the direct
/// route.
#[derive(Debug, Default)]
pub(super) struct Routes {
    leader: Option<u64>,
    tried: usize,
}

impl Routes {
    pub(super) fn route(&mut self, peers: &RaftPeers, leader: u64) -> Route {
        if self.leader.replace(leader) != Some(leader) {
            self.tried = 0;
        }
        let mut ways = vec![leader];
        if leader != peers.node_id() {
            ways.extend(peers.others().into_iter().filter(|id| *id != leader));
        }
        let via = ways.get(self.tried % ways.len()).copied().unwrap_or(leader);
        self.tried += 1;
        Route { leader, via }
    }
}

pub(super) fn millis(wait: Duration) -> u64 {
    u64::try_from(wait.as_millis()).unwrap_or(u64::MAX)
}

pub(super) async fn pass_on(peers: &RaftPeers, route: Route, proposal: &RaftProposal, deadline: Deadline) -> Result<Proposed, CallError> {
    let wait = deadline.remaining().min(leader_timeout(peers) + upload_time(proposal));
    let head = ProposeHead {
        wait_ms: millis(wait),
        relay: route.via != route.leader,
    };
    let payload = wire::encode_with(&head, proposal.encoded());
    let answer = peers
        .call(route.via, PeerConnectionClass::Requests, Method::Propose, payload, wait)
        .await?;
    wire::decode(&answer).map_err(CallError::InvalidResponse)
}

pub(super) async fn ask_barrier(peers: &RaftPeers, route: Route, deadline: Deadline) -> Barrier {
    let wait = deadline.remaining().min(leader_timeout(peers));
    let call = BarrierCall {
        wait_ms: millis(wait),
        relay: route.via != route.leader,
    };
    let answer = peers
        .call(route.via, PeerConnectionClass::Requests, Method::Barrier, wire::encode(&call), wait)
        .await;
    let answer = answer.and_then(|bytes| wire::decode(&bytes).map_err(CallError::InvalidResponse));
    answer.unwrap_or_else(|error| Barrier::NoQuorum { reason: error.to_string() })
}

/// Returns how long to wait for a response from the leader: [`LEADER_TIMEOUT`], or at least two leader leases if the latency between the
/// members is high. That is enough, because a read barrier takes up to four round trips, and one lease lasts five.
pub(super) fn leader_timeout(peers: &RaftPeers) -> Duration {
    match peers.shared.clock.scale() {
        1 => LEADER_TIMEOUT,
        _ => LEADER_TIMEOUT.max(peers.shared.lease() * 2),
    }
}

/// Returns the time that a proposal needs on slow links to reach the leader, and from there the followers.
pub(super) fn upload_time(proposal: &RaftProposal) -> Duration {
    transfer_time(proposal.size()) * 2
}
