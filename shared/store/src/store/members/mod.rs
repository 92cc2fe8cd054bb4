//! Membership changes of a running group. A node joins as a learner with a one-time token, and is promoted to a voter once it has caught
//! up. A member can also move to another address, become the leader, and leave.
//!
//! - The leader makes one change at a time.
//! - A change is rejected unless a majority of the resulting voters responds.
//! - The id of a node that has left is never used again.
//! - Every request can be repeated. A change that is already made is reported as done.
//!
//! [`ledger`] stores the tokens and the removed nodes, and [`rules`] checks whether a change is allowed. [`leader`] runs on the leader,
//! [`follow`] on every node, and [`join`] on a joining node. `tests/it/group/membership.rs` covers the whole life of a group.
mod follow;
mod join;
mod leader;
mod ledger;
mod rules;

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use ursa_model::Timestamp;
use ursa_runtime::Backoff;
use ursa_runtime::lease::Deadline;
use uuid::Uuid;

pub(crate) use follow::run as follow;
pub(crate) use join::run as join;
pub use ledger::MembershipLedger;

use super::Store;
use crate::error::Error;
use crate::level::FeatureLevelRange;
use crate::net::call::{CallError, Method};
use crate::net::{PeerConnectionClass, wire};

/// Minimum and maximum backoff before a request is sent again while there is no leader.
const RETRY: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(300));

/// A membership change that an operator requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "change", rename_all = "snake_case")]
pub enum MemberChange {
    /// Allow a new node to join. The response contains the node's join token. An earlier token for this node becomes invalid.
    Invite {
        /// The id of the new node, which must never have been used. With `None`, the leader chooses an id.
        node: Option<u64>,
        /// `host:port` at which the other members will reach the new node.
        address: String,
        valid_ms: u64,
    },
    /// Make a learner a voter once it has caught up.
    Promote {
        node: u64,
        /// An existing voter that the promoted node replaces. It leaves in the same step, so that the number of voters never drops.
        #[serde(default)]
        instead_of: Option<u64>,
    },
    /// Remove a node permanently.
    Remove { node: u64 },
    /// Change the address of a member.
    Move { node: u64, address: String },
    /// Transfer leadership to the voter `to`. If `to` is `None`, the voter with the newest entries takes over.
    Transfer { to: Option<u64> },
}

/// Result of a successful membership change.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "done", rename_all = "snake_case")]
pub enum MemberChangeOutcome {
    Invited {
        /// The id of the new node.
        node: u64,
        /// The join token. Give it only to the new node. The group stores only its digest.
        token: String,
        until: Timestamp,
    },
    Promoted,
    Removed,
    Moved,
    Leads {
        node: u64,
    },
}

/// The debug output omits the join token, which is a secret.
impl std::fmt::Debug for MemberChangeOutcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Invited { node, until, .. } => {
                let mut shown = f.debug_struct("Invited");
                shown.field("node", node).field("until", until).finish_non_exhaustive()
            }
            Self::Promoted => f.write_str("Promoted"),
            Self::Removed => f.write_str("Removed"),
            Self::Moved => f.write_str("Moved"),
            Self::Leads { node } => f.debug_struct("Leads").field("node", node).finish(),
        }
    }
}

/// Why a membership change is refused. Nothing was changed. Each message tells the operator what to do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(tag = "objection", rename_all = "snake_case")]
pub enum MemberChangeRefusal {
    #[error("node {node} is a member already")]
    IsMember { node: u64 },
    #[error("node {node} is not a member: GET /cluster lists the members; a new node joins with a token first")]
    NoMember { node: u64 },
    #[error("node {node} has no vote: promote it first")]
    NoVoter { node: u64 },
    #[error(
        "node {node} has left the group, and an id is never used twice: give the new node an id that was never used, and an empty folder"
    )]
    HasLeft { node: u64 },
    #[error("{address:?} is not host:port")]
    NoAddress { address: String },
    #[error("{address} is the address of node {node}: give each node its own, or move that node first; remove it if it is lost for good")]
    AddressTaken { address: String, node: u64 },
    #[error(
        "the voters would be {voters:?}, of which a majority of {needed} must answer, and of them only {answering:?} do: bring a voter back, or add \
         and promote a new node first"
    )]
    LosesQuorum {
        voters: Vec<u64>,
        answering: Vec<u64>,
        needed: usize,
    },
    #[error("node {node} is the only voter: add and promote another node first")]
    LastVoter { node: u64 },
    #[error(
        "node {node} lacks {behind} entries of the log and did not catch up in time: wait until it has, and check that it is running and reachable"
    )]
    Lags { node: u64, behind: u64 },
    #[error("node {node} does not answer the leader: check that it is running and reachable")]
    Silent { node: u64 },
    #[error("another change of the members is under way: try again when it is done")]
    UnderWay,
    #[error("node {node} was given no token: an administrator adds it first, with this id (POST /cluster/members)")]
    NotInvited { node: u64 },
    #[error("the token is not the one that node {node} was given last: use that one, or create a new one")]
    WrongToken { node: u64 },
    #[error(
        "the token of node {node} was used already, by a node with another data folder: create a new one, for an id that was never used"
    )]
    TokenUsed { node: u64 },
    #[error("the token of node {node} was valid until {}: create a new one", until.rfc3339())]
    TokenExpired { node: u64, until: Timestamp },
    #[error(
        "node {node} runs a version that knows feature levels {min} to {max}, and the group is at level {level}: install the version that the \
         members run, then start it again"
    )]
    OtherLevel { node: u64, level: u32, min: u32, max: u32 },
    #[error("a token is valid for at least a second and at most 30 days")]
    BadValidity,
    #[error("this is a group of one without a cluster configuration: configure `cluster` on this node first")]
    Alone,
}

/// Why a membership change failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum MemberChangeError {
    /// The change is not allowed. Nothing was changed.
    #[error(transparent)]
    Refused(#[from] MemberChangeRefusal),
    /// The change is not possible at the moment, or its outcome is unknown. It is safe to repeat the request.
    #[error(transparent)]
    Store(#[from] Error),
}

/// A node that wants to join.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Newcomer {
    pub(crate) node: u64,
    pub(crate) folder: Uuid,
    pub(crate) levels: FeatureLevelRange,
}

/// A membership request from one node to another.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "ask", rename_all = "snake_case")]
pub(crate) enum MemberCall {
    Change {
        wanted: MemberChange,
        /// How long the calling node waits for the response, in milliseconds.
        wait_ms: u64,
    },
    /// A join request from a node that is not a member yet.
    Join { token: String },
}

/// The response to a [`MemberCall`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "answer", rename_all = "snake_case")]
pub(crate) enum MemberAnswer {
    Done {
        done: MemberChangeOutcome,
    },
    Joined,
    Objected {
        objection: MemberChangeRefusal,
    },
    NotLeader {
        leader: Option<u64>,
        address: String,
    },
    /// The change is not possible now, or its outcome is unknown.
    NotNow {
        reason: String,
    },
}

impl Store {
    /// Returns `members` without the nodes that have left the Raft group. Returns `None` if the stored list of those nodes cannot be read
    /// now.
    pub(crate) async fn without_left(&self, members: &BTreeMap<u64, String>) -> Option<BTreeMap<u64, String>> {
        let ledger = MembershipLedger::of(&self.read().await.ok()?).ok()?;
        let members = members.iter().filter(|(id, _)| !ledger.left().contains(id));
        Some(members.map(|(id, address)| (*id, address.clone())).collect())
    }

    /// Changes the members of the group, through the leader. Returns when the change is made.
    ///
    /// # Errors
    /// See [`MemberChangeError`].
    pub fn change_members(
        &self,
        wanted: MemberChange,
        deadline: Deadline,
    ) -> BoxFuture<'_, Result<MemberChangeOutcome, MemberChangeError>> {
        Box::pin(async move {
            let Some(peers) = self.peers().cloned() else {
                return Err(MemberChangeRefusal::Alone.into());
            };
            let mut leads = peers.leader();
            let mut backoff = Backoff::new(RETRY.0, RETRY.1);
            let (mut hint, mut last) = (None, "nobody leads".to_owned());
            loop {
                if let Some(why) = self.why_stopped() {
                    return Err(Error::Stopped(why).into());
                }
                let leader: Option<u64> = hint.take().or(*leads.borrow_and_update());
                let answer = match leader {
                    None => MemberAnswer::NotLeader {
                        leader: None,
                        address: String::new(),
                    },
                    Some(leader) if leader == peers.node_id() => self.carry_out(&wanted, deadline).await,
                    Some(leader) => {
                        let call = MemberCall::Change {
                            wanted: wanted.clone(),
                            wait_ms: u64::try_from(deadline.remaining().as_millis()).unwrap_or(u64::MAX),
                        };
                        let wait = deadline.remaining();
                        let answer = peers
                            .call(leader, PeerConnectionClass::Requests, Method::Members, wire::encode(&call), wait)
                            .await;
                        match answer.and_then(|bytes| wire::decode(&bytes).map_err(CallError::Refused)) {
                            Ok(answer) => answer,
                            Err(error) => MemberAnswer::NotNow { reason: error.to_string() },
                        }
                    }
                };
                match answer {
                    MemberAnswer::Done { done } => return Ok(done),
                    MemberAnswer::Objected { objection } => return Err(objection.into()),
                    MemberAnswer::NotLeader { leader: to, .. } => hint = to.filter(|to| Some(*to) != leader),
                    MemberAnswer::NotNow { reason } => last = reason,
                    MemberAnswer::Joined => "an answer to another question".clone_into(&mut last),
                }
                if deadline.has_passed() {
                    return Err(Error::Unavailable(last).into());
                }
                if hint.is_none() {
                    tokio::select! {
                        biased;
                        () = deadline.passed() => {}
                        _ = leads.changed() => {}
                        _ = backoff.wait(&self.inner.closing) => {}
                    }
                }
            }
        })
    }
}
