//! Proposals and linearizable reads on any node. If this node does not lead, they are forwarded to the leader.
//!
//! - When the leader changes, requests are retried until their deadline, so clients of a running node do not notice the change. Retries are
//!   safe: a repeated changeset gets the first result by its request id, and all other commands are idempotent.
//! - A proposal returns only when its effect is in this node's own view.
//! - Nothing is written before the store's revision history has an id, because a revision number is meaningful only together with that id.
//!   The command that sets the id is the first command in every log.
//!
//! `tests/it/group/usual.rs` and `tests/it/group/faults.rs` test this over real TLS, with nodes that crash, are partitioned, or get no responses.
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use openraft::errors::{ClientWriteError, Fatal, ForwardToLeader, LinearizableReadError, RaftError};
use openraft::impls::ProgressResponder;
use openraft::{LinearizerOption, ReadPolicy};
use tokio::sync::watch;
use ursa_runtime::Backoff;
use ursa_runtime::error::ErrorChain;
use ursa_runtime::lease::{self, Deadline};
use ursa_state::{ApplyOutcome, Changeset, HistoryId, RequestId, Revision, StoreCommand, StoreView};

use super::Store;
use super::disk_space::WriteCapacity;
use super::forward::{Route, Routes, ask_barrier, leader_timeout, pass_on, upload_time};
use crate::codec::RaftProposal;
use crate::defects::{self, InjectedDefect};
use crate::error::Error;
use crate::net::RaftPeers;
use crate::net::call::CallError;
use crate::net::wire::{Barrier, Proposed};
use crate::raft::TypeConfig;

/// Minimum and maximum backoff before a request is retried. A watch usually reports a change of leader sooner. The backoff covers the short
/// time in which a new leader cannot write yet.
const RETRY: (Duration, Duration) = (Duration::from_millis(3), Duration::from_millis(50));

/// Why a request must be retried.
enum Retry {
    /// The attempt changed nothing and should go to another node. The value is the id of that node, if known.
    Elsewhere(Option<u64>),
    /// The attempt failed, but the leader may have accepted the request. The value is the reason for the failure.
    OutcomeUnknown(String),
    /// The attempt changed nothing and can be retried later. The value is the reason for the rejection.
    NotNow(String),
}

impl Store {
    /// Proposes a changeset through the leader. When this returns, the changeset is committed, and applied on this node. Concurrent
    /// proposals share a disk sync.
    ///
    /// A changeset without a request id gets one, so that it can be retried when the leader changes. If the future is dropped, the
    /// changeset may or may not be committed.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn propose(&self, mut set: Changeset) -> BoxFuture<'_, Result<ApplyOutcome, Error>> {
        Box::pin(async move {
            if set.id == RequestId::default() {
                set.id = RequestId(uuid::Uuid::new_v4().as_u128());
            }
            let applied = self.submit(&StoreCommand::Change(set)).await?;
            match applied.rejected {
                Some((op, reason)) => Err(Error::Rejected {
                    op,
                    reason,
                    revision: applied.revision,
                }),
                None => Ok(applied),
            }
        })
    }

    /// Deletes the history of changes before the revision `floor`, on all nodes.
    ///
    /// # Errors
    /// The same errors as for [`Store::propose`].
    pub fn compact(&self, floor: Revision) -> BoxFuture<'_, Result<ApplyOutcome, Error>> {
        Box::pin(async move { self.submit(&StoreCommand::Compact { floor }).await })
    }

    pub(crate) fn submit<'a>(&'a self, command: &'a StoreCommand) -> BoxFuture<'a, Result<ApplyOutcome, Error>> {
        Box::pin(async move {
            let proposal = self.proposal(command)?;
            let timeout = self.outlasting_a_failover(self.inner.config.propose_timeout);
            match self.inner.peers.clone() {
                None => self.submit_alone(proposal, Deadline::after(timeout)).await,
                Some(peers) => {
                    let deadline = Deadline::after(timeout + upload_time(&proposal));
                    self.submit_to_group(&peers, proposal, deadline).await
                }
            }
        })
    }

    /// Encodes a command as a proposal. Fails if the command is invalid or too large, if this node has stopped, or if there is no space.
    pub(super) fn proposal(&self, command: &StoreCommand) -> Result<RaftProposal, Error> {
        let proposal = RaftProposal::at(command, self.feature_level()).map_err(|error| Error::Invalid(error.to_string()))?;
        let (bytes, limit) = (proposal.size(), self.inner.config.max_changeset_bytes);
        if bytes > limit {
            return Err(Error::TooLarge { bytes, limit });
        }
        if let Some(why) = self.why_stopped() {
            return Err(Error::Stopped(why));
        }
        if let Some(why) = self.refusing() {
            return Err(Error::NoSpace(why));
        }
        if let StoreCommand::Change(set) = command {
            self.may_grow(set)?;
        }
        Ok(proposal)
    }

    /// Commits a proposal in a Raft group that has only this node.
    async fn submit_alone(&self, proposal: RaftProposal, deadline: Deadline) -> Result<ApplyOutcome, Error> {
        match self.submit_here(proposal, deadline, None).await {
            Ok(Proposed::Done { applied, .. }) => Ok(applied),
            Ok(Proposed::NotLeader { leader }) => Err(self.not_leader(leader)),
            Ok(Proposed::Unknown { reason }) => Err(Error::Unknown(reason)),
            Ok(Proposed::TooLarge { bytes, limit }) => Err(Error::TooLarge { bytes, limit }),
            Ok(Proposed::Invalid { reason }) => Err(Error::Invalid(reason)),
            Ok(Proposed::NoSpace { reason }) => Err(Error::NoSpace(reason)),
            // The proposal may have been accepted.
            Err(fatal) => Err(Error::Unknown(self.died(&fatal))),
        }
    }

    async fn submit_to_group(&self, peers: &RaftPeers, proposal: RaftProposal, deadline: Deadline) -> Result<ApplyOutcome, Error> {
        let mut leads = peers.leader();
        let mut backoff = Backoff::new(RETRY.0, RETRY.1);
        let (mut doubt, mut hint, mut not_now) = (None, None, None);
        let mut routes = Routes::default();
        loop {
            if let Some(why) = self.why_stopped() {
                return Err(if doubt.is_some() {
                    Error::Unknown(why)
                } else {
                    Error::Stopped(why)
                });
            }
            let hinted = hint.is_some();
            let leader = hint.take().or(*leads.borrow_and_update());
            let retry = match leader {
                None => Retry::Elsewhere(None),
                Some(leader) => {
                    // Abandon the attempt when the leader changes, because a deposed leader would not answer before the deadline.
                    let route = routes.route(peers, leader);
                    #[cfg(feature = "defects")]
                    let proposal = match (&doubt, defects::on(InjectedDefect::ResentUnderNewId)) {
                        (Some(_), true) => proposal.under_new_id(),
                        _ => proposal.clone(),
                    };
                    let attempt = self.attempt(peers, route, proposal.clone(), deadline);
                    tokio::select! {
                        biased;
                        done = attempt => match done {
                            Ok((index, applied)) => return self.seen_here(index, deadline).await.map(|()| applied),
                            Err(Ok(retry)) => retry,
                            // This attempt was refused, but an earlier one may have been accepted.
                            Err(Err(Error::NoSpace(why))) if doubt.is_some() => Retry::OutcomeUnknown(why),
                            Err(Err(error)) => return Err(error),
                        },
                        () = replaced(&mut leads, leader) => Retry::OutcomeUnknown("the leader changed".to_owned()),
                    }
                }
            };
            match retry {
                Retry::Elsewhere(to) => hint = to.filter(|to| Some(*to) != leader),
                Retry::OutcomeUnknown(reason) => doubt = Some(reason),
                Retry::NotNow(reason) => not_now = Some(reason),
            }
            if deadline.has_passed() {
                return Err(match (doubt, not_now) {
                    (Some(reason), _) => Error::Unknown(reason),
                    (None, Some(reason)) => Error::Unavailable(reason),
                    (None, None) => self.not_leader(*leads.borrow()),
                });
            }
            // Follow only one redirect without a pause. Otherwise two nodes that each name the other as leader would cause a busy loop.
            if hint.is_none() || hinted {
                self.pause(&mut leads, &mut backoff, deadline).await;
            }
        }
    }

    /// Makes one attempt to commit a proposal. Returns `Err(Ok(reason))` if the caller should retry, and `Err(Err(error))` if the failure
    /// is final.
    async fn attempt(
        &self,
        peers: &RaftPeers,
        route: Route,
        proposal: RaftProposal,
        deadline: Deadline,
    ) -> Result<(u64, ApplyOutcome), Result<Retry, Error>> {
        let proposed = if route.via == peers.node_id() {
            let here = self.submit_here(proposal, deadline, None).await;
            here.map_err(|fatal| Ok(Retry::OutcomeUnknown(self.died(&fatal))))?
        } else {
            pass_on(peers, route, &proposal, deadline).await.map_err(|error| Ok(retry(error)))?
        };
        match proposed {
            Proposed::Done { index, applied } => Ok((index, applied)),
            Proposed::NotLeader { leader } => Err(Ok(Retry::Elsewhere(leader))),
            Proposed::Unknown { reason } => Err(Ok(Retry::OutcomeUnknown(reason))),
            Proposed::TooLarge { bytes, limit } => Err(Err(Error::TooLarge { bytes, limit })),
            Proposed::Invalid { reason } => Err(Err(Error::Invalid(reason))),
            Proposed::NoSpace { reason } => Err(Err(Error::NoSpace(reason))),
        }
    }

    /// Handles a proposal that another node has forwarded. If `relay` is set, that node cannot reach the leader, and this node passes the
    /// proposal on.
    pub(crate) async fn submit_for(&self, proposal: RaftProposal, deadline: Deadline, relay: bool) -> Proposed {
        let (bytes, limit) = (proposal.size(), self.inner.config.max_changeset_bytes);
        if bytes > limit {
            return Proposed::TooLarge { bytes, limit };
        }
        if let Some((peers, route)) = self.onward(relay) {
            let passed = pass_on(&peers, route, &proposal, deadline).await;
            return passed.unwrap_or_else(|error| Proposed::Unknown { reason: error.to_string() });
        }
        match self.submit_here(proposal, deadline, None).await {
            Ok(proposed) => proposed,
            Err(fatal) => Proposed::Unknown { reason: self.died(&fatal) },
        }
    }

    /// Like [`Store::barrier`], but handles a request from another node.
    pub(crate) async fn barrier_for(&self, deadline: Deadline, relay: bool) -> Barrier {
        match self.onward(relay) {
            Some((peers, route)) => ask_barrier(&peers, route, deadline).await,
            None => match self.inner.peers.clone() {
                Some(peers) => {
                    let route = Route {
                        leader: peers.node_id(),
                        via: peers.node_id(),
                    };
                    self.barrier_by(&peers, route, deadline).await
                }
                None => self.barrier().await,
            },
        }
    }

    /// Returns the route on which to relay another node's request to the leader. Returns `None` if this node should handle the request
    /// itself.
    fn onward(&self, relay: bool) -> Option<(RaftPeers, Route)> {
        let peers = self.inner.peers.clone().filter(|_| relay)?;
        let leader = *self.inner.leader.borrow();
        let leader = leader.filter(|leader| *leader != peers.node_id())?;
        Some((peers, Route { leader, via: leader }))
    }

    /// Proposes to the Raft core of this node. If `term` is given, the proposal is accepted only if this node leads in that term.
    pub(super) async fn submit_here(
        &self,
        proposal: RaftProposal,
        deadline: Deadline,
        term: Option<u64>,
    ) -> Result<Proposed, Fatal<TypeConfig>> {
        if !self.is_named(&proposal, deadline).await {
            let leader = self.inner.leader.borrow().filter(|leader| *leader != self.inner.config.node_id);
            return Ok(Proposed::NotLeader { leader });
        }
        match self.room_known().await {
            WriteCapacity::Enough | WriteCapacity::NotKnown(_) => {}
            // This leader's disk has no room for the write, so the node is about to transfer leadership. See `background::space`.
            WriteCapacity::Elsewhere(_) => return Ok(Proposed::NotLeader { leader: None }),
            WriteCapacity::Nowhere(reason) => return Ok(Proposed::NoSpace { reason }),
        }
        let raft = &self.inner.raft;
        let write = async {
            match term {
                None => raft.client_write(proposal).await.map_err(Some),
                Some(term) => {
                    let (responder, answer) = ProgressResponder::complete_only();
                    let write = raft.write(proposal).with_leader(crate::raft::led_in(term)).responder(responder);
                    write.await.map_err(|fatal| Some(RaftError::Fatal(fatal)))?;
                    // When the Raft core shuts down or crashes, it drops its pending requests without a response.
                    answer.await.map_err(|_| None)?.map_err(|error| Some(RaftError::APIError(error)))
                }
            }
        };
        let answer = match lease::within(deadline.remaining(), write).await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(Some(error))) => Err(error),
            Ok(Err(None)) => {
                return Ok(Proposed::Unknown {
                    reason: self.why_stopped().unwrap_or_else(|| "the node stopped meanwhile".to_owned()),
                });
            }
            Err(expired) => {
                return Ok(Proposed::Unknown {
                    reason: expired.to_string(),
                });
            }
        };
        Ok(match answer {
            Ok(answer) => match answer.data {
                Some(applied) => Proposed::Done {
                    index: answer.log_id.index,
                    applied,
                },
                None => Proposed::Unknown {
                    reason: "applied, but without a result".to_owned(),
                },
            },
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(to))) => Proposed::NotLeader { leader: elsewhere(&to) },
            Err(RaftError::APIError(
                error @ (ClientWriteError::LogEntryDiscarded(_)
                | ClientWriteError::ChangeMembershipError(_)
                | ClientWriteError::PreconditionFailed(_)),
            )) => Proposed::Unknown { reason: error.to_string() },
            Err(RaftError::Fatal(fatal)) => return Err(fatal),
        })
    }

    /// Waits until the id of the store's revision history is committed, which must happen before any other write. Returns `false` if the
    /// deadline passes first, or if another node becomes the leader.
    async fn is_named(&self, proposal: &RaftProposal, deadline: Deadline) -> bool {
        let named = |view: &StoreView| view.history_id() != HistoryId::default();
        if named(&self.inner.views.borrow()) || matches!(proposal.command().as_deref(), Ok(StoreCommand::Init { .. })) {
            return true;
        }
        let (mut views, mut leads) = (self.inner.views.clone(), self.leader());
        let me = self.inner.config.node_id;
        tokio::select! {
            biased;
            named = async { views.wait_for(named).await.is_ok() } => named,
            () = async { drop(leads.wait_for(|leader| *leader != Some(me)).await) } => false,
            () = deadline.passed() => false,
        }
    }

    /// Waits until the entry at `index` is applied on this node.
    pub(super) async fn seen_here(&self, index: u64, deadline: Deadline) -> Result<(), Error> {
        self.applied_here(index, deadline)
            .await
            .map_err(|error| Error::Unknown(format!("the write is committed, but not applied on this node yet: {error}")))
    }

    /// Waits until the entry at `index` is applied on this node. If the deadline passes and this node's disk refuses writes, the error says
    /// so.
    async fn applied_here(&self, index: u64, deadline: Deadline) -> Result<(), Error> {
        if self.applied_index() >= index {
            return Ok(());
        }
        let (mut applied, mut failure) = (self.inner.applied.clone(), self.inner.log.failure());
        let reached = async {
            tokio::select! {
                biased;
                reached = applied.wait_for(|applied| applied.is_some_and(|applied| applied.index >= index)) => reached.is_ok(),
                // Stop waiting when the log fails or closes. Nothing is applied after that, and a graceful shutdown would wait for this
                // caller.
                _ = failure.wait_for(Option::is_some) => false,
            }
        };
        match lease::within(deadline.remaining(), reached).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(Error::Stopped(self.why_stopped().unwrap_or_default())),
            Err(expired) => Err(Error::Unavailable(match self.refusing() {
                Some(why) => format!("this node is behind, because its disk refuses writes ({why}): ask another one"),
                None => expired.to_string(),
            })),
        }
    }

    /// Waits before the next attempt. Returns when the leader changes or after a short backoff.
    async fn pause(&self, leads: &mut watch::Receiver<Option<u64>>, backoff: &mut Backoff, deadline: Deadline) {
        tokio::select! {
            biased;
            () = deadline.passed() => {}
            _ = leads.changed() => {}
            _ = backoff.wait(&self.inner.closing) => {}
        }
    }

    /// Returns a view that contains everything that was acknowledged on any node before this call.
    ///
    /// # Errors
    /// [`Error::NotLeader`], [`Error::Unavailable`] without a quorum, [`Error::Stopped`].
    pub fn read(&self) -> BoxFuture<'_, Result<StoreView, Error>> {
        Box::pin(async move {
            let deadline = Deadline::after(self.outlasting_a_failover(self.inner.config.read_timeout));
            let Some(peers) = self.inner.peers.clone() else {
                let barrier = lease::within(deadline.remaining(), self.barrier()).await;
                let index = match barrier.map_err(|expired| Error::Unavailable(expired.to_string()))? {
                    Barrier::At { index } => index,
                    Barrier::NotLeader { leader } => return Err(self.not_leader(leader)),
                    Barrier::NoQuorum { reason } => return Err(self.stopped_or(Error::Unavailable(reason))),
                };
                self.applied_here(index, deadline).await?;
                return Ok(self.view());
            };
            let mut leads = peers.leader();
            let mut backoff = Backoff::new(RETRY.0, RETRY.1);
            let (mut hint, mut not_now) = (None, None);
            let mut routes = Routes::default();
            loop {
                if let Some(why) = self.why_stopped() {
                    return Err(Error::Stopped(why));
                }
                let hinted = hint.is_some();
                let leader = hint.take().or(*leads.borrow_and_update());
                if let Some(leader) = leader {
                    let route = routes.route(&peers, leader);
                    let barrier = tokio::select! {
                        biased;
                        barrier = self.barrier_by(&peers, route, deadline) => barrier,
                        () = replaced(&mut leads, leader) => Barrier::NotLeader { leader: None },
                    };
                    match barrier {
                        Barrier::At { index } => {
                            if !defects::on(InjectedDefect::FollowerReadsEarly) {
                                self.applied_here(index, deadline).await?;
                            }
                            return Ok(self.view());
                        }
                        Barrier::NotLeader { leader: to } => hint = to.filter(|to| *to != leader),
                        Barrier::NoQuorum { reason } => not_now = Some(reason),
                    }
                }
                if deadline.has_passed() {
                    return Err(match not_now {
                        Some(reason) => Error::Unavailable(reason),
                        None => self.not_leader(*leads.borrow()),
                    });
                }
                // Follow only one redirect without a pause. Otherwise two nodes that each name the other as leader would cause a busy loop.
                if hint.is_none() || hinted {
                    self.pause(&mut leads, &mut backoff, deadline).await;
                }
            }
        })
    }

    /// Returns a read barrier that was requested after this call began. Concurrent callers share one request.
    async fn barrier_by(&self, peers: &RaftPeers, route: Route, deadline: Deadline) -> Barrier {
        let share = self.inner.barriers.lock().entry((route.leader, route.via)).or_default().clone();
        let shared = share.join(|| {
            let (inner, peers) = (Arc::downgrade(&self.inner), peers.clone());
            async move {
                let deadline = Deadline::after(leader_timeout(&peers));
                if route.via != peers.node_id() {
                    return ask_barrier(&peers, route, deadline).await;
                }
                let Some(store) = inner.upgrade().map(Self::from) else {
                    return expired("it was closed");
                };
                let barrier = lease::within(deadline.remaining(), store.barrier()).await;
                barrier.unwrap_or_else(expired)
            }
        });
        lease::within(deadline.remaining(), shared).await.unwrap_or_else(expired)
    }

    /// Returns the index that a node must have applied to read everything acknowledged so far. This node must be the leader. It uses Raft's
    /// read index instead of the leader's lease, because a lease depends on clocks. In a single-node group it costs nothing.
    pub(crate) async fn barrier(&self) -> Barrier {
        if defects::on(InjectedDefect::DeposedLeaderReads) && self.inner.raft.is_leader() {
            let index = self.inner.applied.borrow().map_or(0, |applied| applied.index);
            return Barrier::At { index };
        }
        // Use the configured lease, without scaling it for latency. The Raft core measures this timeout on its own clock, and that clock
        // already runs slower when the latency between members is high.
        let lease = crate::raft::lease(&self.inner.config.timings);
        let option = LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(lease);
        match self.inner.raft.get_read_linearizer(option).await {
            Ok(linearizer) => Barrier::At {
                index: linearizer.read_log_id().index(),
            },
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(to))) => Barrier::NotLeader { leader: elsewhere(&to) },
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(error))) => Barrier::NoQuorum { reason: error.to_string() },
            Err(RaftError::Fatal(fatal)) => Barrier::NoQuorum { reason: self.died(&fatal) },
        }
    }

    fn stopped_or(&self, error: Error) -> Error {
        self.why_stopped().map_or(error, Error::Stopped)
    }

    fn not_leader(&self, leader: Option<u64>) -> Error {
        let addresses = self.inner.peers.as_ref().map(RaftPeers::members).unwrap_or_default();
        let address = leader.and_then(|id| addresses.get(&id).cloned()).unwrap_or_default();
        Error::NotLeader { leader, address }
    }

    pub(crate) fn died(&self, fatal: &Fatal<TypeConfig>) -> String {
        self.inner.fatal.notify_one();
        self.why_stopped().unwrap_or_else(|| ErrorChain(fatal).to_string())
    }
}

fn expired(reason: impl ToString) -> Barrier {
    Barrier::NoQuorum {
        reason: reason.to_string(),
    }
}

/// Returns when a node other than `leader` leads.
pub(super) async fn replaced(leads: &mut watch::Receiver<Option<u64>>, leader: u64) {
    loop {
        if leads.changed().await.is_err() {
            return std::future::pending().await;
        }
        if leads.borrow_and_update().is_some_and(|now| now != leader) {
            return;
        }
    }
}

/// Returns the id of the current leader, if the Raft core knows it.
fn elsewhere(to: &ForwardToLeader<TypeConfig>) -> Option<u64> {
    to.leader_id
}

fn retry(error: CallError) -> Retry {
    match error {
        CallError::Refused(refusal) => Retry::NotNow(refusal.to_string()),
        CallError::Unimplemented => Retry::NotNow(error.to_string()),
        // The outcome is also unknown for `Unreachable`, because tonic reports that error when a connection times out in the middle of a
        // call.
        error @ (CallError::Unreachable(_) | CallError::Broken(_) | CallError::Timeout(_) | CallError::InvalidResponse(_)) => {
            Retry::OutcomeUnknown(error.to_string())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PeerCallRejection;

    /// A failed call counts as "nothing was changed" only if the other node explicitly refused it. After any other error, the outcome is
    /// unknown.
    #[test]
    fn invalid_response_makes_the_outcome_unknown() {
        let refusal = PeerCallRejection::NotReady { node: 2 };
        assert!(matches!(retry(CallError::Refused(refusal.clone())), Retry::NotNow(_)));
        let doubtful = [
            CallError::InvalidResponse(refusal),
            CallError::Unreachable(String::new()),
            CallError::Broken(String::new()),
            CallError::Timeout(std::time::Duration::from_secs(2)),
        ];
        assert!(doubtful.into_iter().all(|error| matches!(retry(error), Retry::OutcomeUnknown(_))));
    }
}
