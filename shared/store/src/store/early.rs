//! Writes that the leader decides on its own view, without a read barrier first.
//!
//! A write is decided on a view: which version it replaces, whether its mesh exists, whether its token is valid. That view must contain
//! everything that was acknowledged before the write was requested. A read barrier guarantees this, at the price of a round trip to a
//! majority. The leader can do without, because a commit in the same term proves afterwards that it still led:
//!
//! - If an entry of term T is committed, a majority accepted it after the view was read. So no later leader had been elected by then, and
//!   everything acknowledged so far was acknowledged by the leader of T or an earlier one.
//! - The leader of T has its own acknowledged writes in its view, and those of earlier leaders once it has applied an entry of T.
//! - A follower may already show an entry that this leader has committed and not yet applied. So the view is read only after everything
//!   committed is applied. Raft tells the followers what is committed before it notes that in the leader's log, whose queue may be full
//!   while a disk stalls. So the larger of the two indexes counts.
//!
//! A changeset that was decided this way is committed in its term by this call, or not at all. An answer that commits nothing (a refusal,
//! "not found") proves nothing and must be decided again after a read barrier. `tests/group/early.rs` has a deposed leader that does not
//! know it, and `src/tests/early.rs` of `ursa-rest` such a node behind the REST API.
use futures::future::BoxFuture;
use ursa_runtime::lease::Deadline;
use ursa_state::{Applied, Changeset, Command, View};

use super::Store;
use super::submit::replaced;
use crate::defects::{self, Defect};
use crate::error::Error;
use crate::net::wire::Proposed;

/// Why [`Store::propose_in`] did not commit a changeset, or cannot confirm that it did.
#[derive(Debug)]
pub enum NotEarly {
    /// This node no longer leads in that term. Nothing was changed. Decide again, after a read barrier.
    Deposed,
    /// The changeset may have been accepted, and another leader may still commit it. Like [`Error::Unknown`], but it is worth sending it
    /// again.
    Doubt(String),
    /// The error that [`Store::propose`] would have returned.
    Failed(Error),
}

impl Store {
    /// Returns the term and the view if this node leads, as far as it knows, and has applied everything that its predecessors committed.
    /// Waits until everything that it has committed is applied. If [`Store::propose_in`] then succeeds in that term, the view contained
    /// everything that was acknowledged, or shown by a linearizable read, before this call.
    pub fn lead(&self) -> BoxFuture<'_, Option<(u64, View)>> {
        Box::pin(async move {
            let term = self.inner.raft.as_leader().ok()?.term();
            let told = self.inner.peers.as_ref().and_then(|peers| peers.shared.told_committed());
            let committed = self.inner.log.state().committed.max(told);
            let mut applied = self.inner.applied.clone();
            let applied = *applied.wait_for(|applied| *applied >= committed).await.ok()?;
            let all = applied?.term == term || defects::on(Defect::EarlyBeforeApplied);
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

    /// Like [`Store::propose`], if this node leads in `term`. The changeset should have a request id, by which it can be sent again.
    ///
    /// # Errors
    /// See [`NotEarly`].
    pub fn propose_in(&self, term: u64, set: Changeset) -> BoxFuture<'_, Result<Applied, NotEarly>> {
        Box::pin(async move {
            let proposal = self.proposal(&Command::Change(set)).map_err(NotEarly::Failed)?;
            let deadline = Deadline::after(self.inner.config.propose_timeout);
            let only = Some(term).filter(|_| !defects::on(Defect::EarlyInAnyTerm));
            let here = self.submit_here(proposal, deadline, only);
            let proposed = match self.inner.peers.clone() {
                None => here.await,
                Some(peers) => {
                    let mut leads = peers.leader();
                    leads.mark_unchanged();
                    tokio::select! {
                        biased;
                        proposed = here => proposed,
                        // The deposed leader would not answer before the deadline.
                        () = replaced(&mut leads, peers.node_id()) => return Err(NotEarly::Doubt("the leader changed".to_owned())),
                    }
                }
            };
            match proposed {
                Ok(Proposed::Done { applied, .. }) => match applied.rejected {
                    Some((op, reason)) => Err(NotEarly::Failed(Error::Rejected {
                        op,
                        reason,
                        revision: applied.revision,
                    })),
                    None => Ok(applied),
                },
                Ok(Proposed::NotLeader { .. }) => Err(NotEarly::Deposed),
                // The deadline has passed, so there is no time to retry.
                Ok(Proposed::Unknown { reason }) if deadline.has_passed() => Err(NotEarly::Failed(Error::Unknown(reason))),
                Ok(Proposed::Unknown { reason }) => Err(NotEarly::Doubt(reason)),
                Ok(Proposed::NoSpace { reason }) => Err(NotEarly::Failed(Error::NoSpace(reason))),
                Ok(Proposed::TooLarge { bytes, limit }) => Err(NotEarly::Failed(Error::TooLarge { bytes, limit })),
                Ok(Proposed::Invalid { reason }) => Err(NotEarly::Failed(Error::Invalid(reason))),
                Err(fatal) => Err(NotEarly::Failed(Error::Unknown(self.died(&fatal)))),
            }
        })
    }
}
