//! Lets the leader validate a write against its local view, without a read barrier first.
//!
//! A write is validated against a view: which version it replaces, whether its mesh exists, whether its token is valid. That view must
//! contain everything that was acknowledged before the write was requested. A read barrier guarantees this, but costs a round trip to a
//! majority. The leader can skip the barrier, because a commit in the same term proves afterwards that the node was still the leader when
//! it read the view:
//!
//! - If an entry of term T is committed, a majority accepted it after the view was read. So no later leader had been elected by then, and
//!   everything acknowledged so far was acknowledged by the leader of T or an earlier one.
//! - The view of the leader of T contains its own acknowledged writes. Once it has applied an entry of T, the view also contains the writes
//!   of earlier leaders.
//! - A follower may already serve an entry that this leader has committed but not yet applied. So the leader reads the view only after it
//!   has applied all committed entries. It uses the larger of two commit indexes: the one sent to the followers, and the one recorded in
//!   its own log. The recorded one can lag, because the log's queue may be full while a disk stalls.
//!
//! A changeset that was validated this way is committed in the same term or not at all. A result that commits nothing, such as a refusal or
//! "not found", proves nothing. The caller must compute such a result again after a read barrier. `src/tests/early.rs` tests a leader
//! that does not know that it was deposed, and `src/tests/early.rs` of `ursa-rest` tests such a node behind the REST API.
use futures::future::BoxFuture;
use ursa_runtime::lease::Deadline;
use ursa_state::{ApplyOutcome, Changeset, CommitCondition, StoreCommand, StoreView};

use super::Store;
use super::submit::replaced;
use crate::defects::{self, InjectedDefect};
use crate::error::Error;
use crate::net::wire::Proposed;

/// Why [`Store::propose_in`] or [`Store::propose_on`] did not commit a changeset, or cannot confirm that it did.
#[derive(Debug)]
pub enum LeaderWriteError {
    /// No leader could confirm the view on which the write was planned. Nothing was changed. Validate the write again after a read barrier.
    Deposed,
    /// The follower's view was outdated, and this node has caught up since. Nothing was changed. Validate the write again on
    /// [`Store::view`], and propose it with this basis.
    Behind(CommitCondition),
    /// The changeset may have been accepted, and another leader may still commit it. This is like [`Error::Unknown`], but there is still
    /// time to send the changeset again.
    OutcomeUnknown(String),
    /// The error that [`Store::propose`] would have returned.
    Failed(Error),
}

impl Store {
    /// Returns the term and the current view if this node believes that it is the leader, and has applied everything that earlier leaders
    /// committed. The call first waits until the entries that this node has committed are applied.
    ///
    /// If [`Store::propose_in`] then succeeds in that term, the view was up to date. It contained everything that was acknowledged, or
    /// returned by a linearizable read, before this call.
    pub fn lead(&self) -> BoxFuture<'_, Option<(u64, StoreView)>> {
        Box::pin(async move {
            let term = self.inner.raft.as_leader().ok()?.term();
            let told = self.inner.peers.as_ref().and_then(|peers| peers.shared.told_committed());
            let committed = self.inner.log.state().committed.max(told);
            let mut applied = self.inner.applied.clone();
            let applied = *applied.wait_for(|applied| *applied >= committed).await.ok()?;
            let all = applied?.term == term || defects::on(InjectedDefect::EarlyBeforeApplied);
            all.then(|| (term, self.view()))
        })
    }

    #[cfg(test)]
    pub(crate) fn noted_committed(&self) -> Option<crate::log::EntryId> {
        self.inner.log.state().committed
    }

    #[cfg(test)]
    pub(crate) fn applied_term(&self) -> Option<u64> {
        self.inner.applied.borrow().map(|applied| applied.term)
    }

    /// Like [`Store::propose`], but only if this node leads in `term`. Give the changeset a request id, so that it can be retried safely.
    ///
    /// # Errors
    /// See [`LeaderWriteError`].
    pub fn propose_in(&self, term: u64, set: Changeset) -> BoxFuture<'_, Result<ApplyOutcome, LeaderWriteError>> {
        Box::pin(async move {
            let proposal = self.proposal(&StoreCommand::Change(set)).map_err(LeaderWriteError::Failed)?;
            let deadline = Deadline::after(self.inner.config.propose_timeout);
            let only = (!defects::on(InjectedDefect::EarlyInAnyTerm)).then_some(term);
            let here = self.submit_here(proposal, deadline, only);
            let proposed = match self.inner.peers.clone() {
                None => here.await,
                Some(peers) => {
                    let mut leads = peers.leader();
                    leads.mark_unchanged();
                    tokio::select! {
                        biased;
                        proposed = here => proposed,
                        // Stop waiting when the leader changes, because a deposed leader would not answer before the deadline.
                        () = replaced(&mut leads, peers.node_id()) => return Err(LeaderWriteError::OutcomeUnknown("the leader changed".to_owned())),
                    }
                }
            };
            let proposed = proposed.map_err(|fatal| LeaderWriteError::Failed(Error::Unknown(self.died(&fatal))))?;
            outcome(proposed, deadline)
        })
    }
}

/// Converts the leader's response to the result of a write that was planned without a read barrier.
pub(super) fn outcome(proposed: Proposed, deadline: Deadline) -> Result<ApplyOutcome, LeaderWriteError> {
    match proposed {
        Proposed::Done { applied, .. } => match applied.rejected {
            Some((op, reason)) => Err(LeaderWriteError::Failed(Error::Rejected {
                op,
                reason,
                revision: applied.revision,
            })),
            None => Ok(applied),
        },
        Proposed::NotLeader { .. } => Err(LeaderWriteError::Deposed),
        // The deadline has passed, so there is no time to retry.
        Proposed::Unknown { reason } if deadline.has_passed() => Err(LeaderWriteError::Failed(Error::Unknown(reason))),
        Proposed::Unknown { reason } => Err(LeaderWriteError::OutcomeUnknown(reason)),
        Proposed::NoSpace { reason } => Err(LeaderWriteError::Failed(Error::NoSpace(reason))),
        Proposed::TooLarge { bytes, limit } => Err(LeaderWriteError::Failed(Error::TooLarge { bytes, limit })),
        Proposed::Invalid { reason } => Err(LeaderWriteError::Failed(Error::Invalid(reason))),
    }
}
