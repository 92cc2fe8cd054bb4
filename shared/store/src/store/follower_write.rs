//! Lets a follower validate a write against its own view, without a read barrier first. Such a write takes two round trips instead of four.
//!
//! The follower sends the revision of its view with the proposal. The leader takes its own view as for a write of its own
//! ([`super::leader_write`]), and proposes in that term only if both revisions are equal. Equal revisions mean equal resources, so the
//! commit proves for the follower's view what it would prove for the leader's.
//!
//! If the leader's view is newer, the leader responds with its term and revision. The follower waits for that revision, validates again,
//! and asks only for the same term. So a write takes three round trips while others write too.
use std::time::Duration;

use futures::future::BoxFuture;
use ursa_runtime::lease::{self, Deadline};
use ursa_state::{ApplyOutcome, Changeset, CommitCondition, StoreCommand, StoreView};

use super::Store;
use super::forward::{leader_timeout, millis, upload_time};
use super::leader_write::{LeaderWriteError, outcome};
use super::submit::replaced;
use crate::codec::RaftProposal;
use crate::defects::{self, InjectedDefect};
use crate::net::call::{CallError, Method};
use crate::net::wire::{self, IfCurrent, IfCurrentHead, OnlyAt, Proposed};
use crate::net::{PeerConnectionClass, RaftPeers};

impl Store {
    /// Returns this node's view, and the basis with which [`Store::propose_on`] commits a write that was planned on it. Returns `None` if
    /// the write needs a read barrier, as while no leader is in contact.
    pub fn provisional(&self) -> BoxFuture<'_, Option<(CommitCondition, StoreView)>> {
        Box::pin(async move {
            if let Some((term, view)) = self.lead().await {
                return Some((CommitCondition::Leader { term }, view));
            }
            self.heard_leader()?;
            let view = self.view();
            Some((CommitCondition::Follower { revision: view.revision() }, view))
        })
    }

    /// Returns the leader, if it is another node that has just been heard.
    fn heard_leader(&self) -> Option<(&RaftPeers, u64)> {
        let (peers, leader) = (self.inner.peers.as_ref()?, (*self.inner.leader.borrow())?);
        let shared = &peers.shared;
        let is_heard = shared.leader_heard.lock().is_some_and(|at| at.elapsed() <= shared.lease());
        (leader != peers.node_id() && is_heard && self.refusing().is_none()).then_some((peers, leader))
    }

    /// Like [`Store::propose`], but only if the view that [`Store::provisional`] returned with `basis` was up to date. Give the changeset
    /// a request id, so that it can be retried safely.
    ///
    /// # Errors
    /// See [`LeaderWriteError`].
    pub fn propose_on(&self, basis: CommitCondition, set: Changeset) -> BoxFuture<'_, Result<ApplyOutcome, LeaderWriteError>> {
        match basis {
            CommitCondition::Leader { term } => self.propose_in(term, set),
            CommitCondition::Follower { revision } => Box::pin(self.forward_if_current(OnlyAt::Revision(revision), set)),
            CommitCondition::CaughtUp { term } => Box::pin(self.forward_if_current(OnlyAt::Term(term), set)),
        }
    }

    async fn forward_if_current(&self, only_at: OnlyAt, set: Changeset) -> Result<ApplyOutcome, LeaderWriteError> {
        let mut leads = self.leader();
        leads.mark_unchanged();
        let (peers, leader) = self.heard_leader().ok_or(LeaderWriteError::Deposed)?;
        let proposal = self.proposal(&StoreCommand::Change(set)).map_err(LeaderWriteError::Failed)?;
        let deadline = Deadline::after(self.outlasting_a_failover(self.inner.config.propose_timeout) + upload_time(&proposal));
        let wait = deadline.remaining().min(leader_timeout(peers) + upload_time(&proposal));
        let answer = tokio::select! {
            biased;
            answer = ask(peers, leader, only_at, &proposal, wait) => answer,
            () = replaced(&mut leads, leader) => return Err(LeaderWriteError::OutcomeUnknown("the leader changed".to_owned())),
        };
        match answer {
            Ok(IfCurrent::Behind { term, revision }) => {
                Err(match self.wait_applied(revision, Deadline::after(leader_timeout(peers))).await {
                    Ok(_) => LeaderWriteError::Behind(CommitCondition::CaughtUp { term }),
                    Err(_) => LeaderWriteError::Deposed,
                })
            }
            Ok(IfCurrent::Proposed(proposed)) => {
                if let Proposed::Done { index, .. } = &proposed {
                    self.seen_here(*index, deadline).await.map_err(LeaderWriteError::Failed)?;
                }
                outcome(proposed, deadline)
            }
            Err(CallError::Refused(_) | CallError::Unimplemented) => Err(LeaderWriteError::Deposed),
            Err(error) => Err(LeaderWriteError::OutcomeUnknown(error.to_string())),
        }
    }

    /// Handles a proposal that a follower has planned on its own view.
    pub(crate) async fn submit_if_current(&self, proposal: RaftProposal, only_at: OnlyAt, deadline: Deadline) -> IfCurrent {
        let (bytes, limit) = (proposal.size(), self.inner.config.max_changeset_bytes);
        if bytes > limit {
            return IfCurrent::Proposed(Proposed::TooLarge { bytes, limit });
        }
        let term = match only_at {
            OnlyAt::Term(term) => term,
            OnlyAt::Revision(theirs) => match lease::within(deadline.remaining(), self.lead()).await {
                Ok(Some((term, view))) if view.revision() == theirs || defects::on(InjectedDefect::OutdatedFollowerWrites) => term,
                Ok(Some((term, view))) => {
                    let revision = view.revision();
                    return IfCurrent::Behind { term, revision };
                }
                Ok(None) | Err(_) => return IfCurrent::Proposed(Proposed::NotLeader { leader: None }),
            },
        };
        let proposed = self.submit_here(proposal, deadline, Some(term)).await;
        IfCurrent::Proposed(proposed.unwrap_or_else(|fatal| Proposed::Unknown { reason: self.died(&fatal) }))
    }
}

async fn ask(peers: &RaftPeers, leader: u64, only_at: OnlyAt, proposal: &RaftProposal, wait: Duration) -> Result<IfCurrent, CallError> {
    let wait_ms = millis(wait);
    let payload = wire::encode_with(&IfCurrentHead { wait_ms, only_at }, proposal.encoded());
    let answer = peers.call(leader, PeerConnectionClass::Requests, Method::ProposeIfCurrent, payload, wait);
    wire::decode(&answer.await?).map_err(CallError::InvalidResponse)
}
