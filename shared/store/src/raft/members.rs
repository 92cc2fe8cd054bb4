//! Reads and changes the list of members in the Raft core, with plain ids and addresses.
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use ursa_runtime::error::ErrorChain;
use ursa_runtime::lease::{self, Deadline};

use super::{Raft, TypeConfig};
use crate::codec::MemberAddress;

/// The state of the Raft group as one node sees it. Only the leader knows which members respond and how much of the log each of them has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct GroupState {
    /// Voters and learners, with addresses.
    pub(crate) nodes: BTreeMap<u64, String>,
    pub(crate) voters: BTreeSet<u64>,
    /// Members that answered recently, including this node.
    pub(crate) answering: BTreeSet<u64>,
    /// The voters that have not responded since this node became leader.
    pub(crate) unheard: BTreeSet<u64>,
    /// For each member: the highest index up to which its log is known to match the leader's log.
    pub(crate) matched: BTreeMap<u64, u64>,
    pub(crate) last: u64,
}

/// Why a change of the Raft membership failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Failed {
    NotLeader(Option<u64>),
    UnderWay,
    /// The outcome is unknown: the change may still take effect.
    Unknown(String),
}

/// One change of the membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    AddLearner(u64, MemberAddress),
    /// Sets the voters. A previous voter that is not among them leaves the group.
    Voters(BTreeSet<u64>),
    RemoveLearner(u64),
    Set(u64, MemberAddress),
}

/// Returns the current [`GroupState`]. A member is included in `answering` if it has responded within the duration `patience`.
pub(crate) fn group_state(raft: &Raft, patience: Duration) -> GroupState {
    let metrics = raft.metrics().borrow_watched().clone();
    let membership = metrics.membership_config.membership();
    let heard = metrics.heartbeat.iter().flatten();
    let ever = |id: &u64| heard.clone().any(|(node, at)| node == id && at.is_some());
    let unheard = membership.voter_ids().filter(|id| *id != metrics.id && !ever(id)).collect();
    let heard = heard.filter(|(_, at)| at.as_ref().is_some_and(|at| at.real_age() < patience));
    let replication = metrics.replication.iter().flatten();
    GroupState {
        nodes: membership.nodes().map(|(id, peer)| (*id, peer.address.clone())).collect(),
        voters: membership.voter_ids().collect(),
        answering: heard.map(|(id, _)| *id).chain([metrics.id]).collect(),
        unheard,
        matched: replication.filter_map(|(id, at)| Some((*id, at.as_ref()?.index))).collect(),
        last: metrics.last_log_index.unwrap_or_default(),
    }
}

/// Waits until member `node` has the log entry at `index`, until this node is no longer the leader, or until the deadline. Returns whether
/// member `node` has the entry.
pub(crate) async fn caught_up(raft: &Raft, node: u64, index: u64, deadline: Deadline) -> bool {
    let mut metrics = raft.metrics();
    loop {
        {
            let now = metrics.borrow_watched();
            let at = now.replication.as_ref().and_then(|all| all.get(&node).cloned().flatten());
            if at.is_some_and(|at| at.index >= index) {
                return true;
            }
            if now.replication.is_none() {
                return false;
            }
        }
        match lease::within(deadline.remaining(), metrics.changed()).await {
            Ok(Ok(())) => {}
            _ => return false,
        }
    }
}

/// Applies one change to the Raft membership, and waits until the change is committed.
pub(crate) async fn change(raft: &Raft, step: Step, deadline: Deadline) -> Result<(), Failed> {
    let (change, retain) = match step {
        Step::AddLearner(node, peer) => (ChangeMembers::AddNodes(BTreeMap::from([(node, peer)])), true),
        Step::Voters(voters) => (ChangeMembers::ReplaceAllVoters(voters), false),
        Step::RemoveLearner(node) => (ChangeMembers::RemoveNodes(BTreeSet::from([node])), false),
        Step::Set(node, peer) => (ChangeMembers::SetNodes(BTreeMap::from([(node, peer)])), true),
    };
    match lease::within(deadline.remaining(), raft.change_membership(change, retain)).await {
        Err(expired) => Err(Failed::Unknown(expired.to_string())),
        Ok(Ok(_)) => Ok(()),
        Ok(Err(RaftError::Fatal(fatal))) => Err(Failed::Unknown(ErrorChain(&fatal).to_string())),
        Ok(Err(RaftError::APIError(error))) => Err(failed(error)),
    }
}

fn failed(error: ClientWriteError<TypeConfig>) -> Failed {
    match error {
        ClientWriteError::ForwardToLeader(to) => Failed::NotLeader(to.leader_id),
        ClientWriteError::ChangeMembershipError(ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_)) => {
            Failed::UnderWay
        }
        error => Failed::Unknown(ErrorChain(&error).to_string()),
    }
}
