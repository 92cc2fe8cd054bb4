//! Introduces a newly started process of this node to the other members, and handles members that do not recognise it.
//!
//! A member may record this node's new process only after this node has durably stored the instance id that the member knew before.
//!
//! An admitted node is evicted in two cases. Either a member knows it by an instance id that is not recorded in its data folder, or more
//! than half of the other members report a different identity for it. In the second case a single report is not enough, because the
//! reporting member may itself run on an old copy of its folder.
use std::sync::atomic::Ordering;

use bytes::Bytes;
use ursa_proto::peer;
use uuid::Uuid;

use super::Refusal;
use super::known::MAX_POSSIBLE;
use super::peers::{Shared, malformed, sixteen};

/// Parses the instance ids that a sender lists.
///
/// # Errors
/// [`Refusal::Malformed`].
pub(super) fn instance_ids(past: &peer::Past) -> Result<Vec<Uuid>, Refusal> {
    if past.boots.len() > MAX_POSSIBLE {
        return Err(malformed("too many boots"));
    }
    past.boots.iter().map(|id| Ok(Uuid::from_bytes(sixteen(id)?))).collect()
}

impl Shared {
    /// The list of this node's own instance ids that is sent to member `node`.
    pub(super) fn past_for(&self, node: u64) -> peer::Past {
        let instance_ids = self.known.possible(node);
        peer::Past {
            boots: instance_ids
                .iter()
                .map(|instance_id| Bytes::copy_from_slice(instance_id.as_bytes()))
                .collect(),
        }
    }

    /// Handles a rejection from member `node`. If the member asks this node to introduce its new process, stores the instance id that the
    /// member knew before. The member will then accept the next call.
    pub(super) async fn introduced(&self, node: u64, refusal: Refusal) -> Refusal {
        if let Refusal::Introduce { node: it, known } = &refusal
            && *it == self.node
            && let Err(failed) = self.known.introduce(node, *known, self.me.instance_id).await
        {
            return failed;
        }
        refusal
    }

    /// Checks the identity that the calling member has recorded for this node. If the check succeeds, the member may record this node's
    /// current process.
    ///
    /// # Errors
    /// The calling member has recorded another data folder for this node, or a process that this node's folder has no record of.
    pub(super) async fn check_known_as(&self, call: &peer::Call) -> Result<(), Refusal> {
        let caller = call.from.as_ref().map(|sender| sender.node).unwrap_or_default();
        if !call.to_folder.is_empty() && Uuid::from_bytes(sixteen(&call.to_folder)?) != self.me.folder {
            let refusal = Refusal::OtherFolder { node: self.node };
            self.told_of_me(caller, &refusal);
            return Err(refusal);
        }
        let known = match call.to_boot.len() {
            0 => None,
            _ => Some(Uuid::from_bytes(sixteen(&call.to_boot)?)),
        };
        if known == Some(self.me.instance_id) {
            return Ok(());
        }
        let possible = self.known.possible(caller);
        match known {
            Some(known) if !possible.is_empty() && !possible.contains(&known) => {
                if self.known.was_ours(known) {
                    // The calling member knows an outdated process of this node, although it once knew a later one. So that member runs on
                    // an old copy of its data folder.
                    return Err(Refusal::OlderCopy { node: caller });
                }
                let refusal = Refusal::OlderCopy { node: self.node };
                self.evict(&refusal);
                return Err(refusal);
            }
            _ => {}
        }
        self.known.introduce(caller, known, self.me.instance_id).await
    }

    /// Handles a rejection from member `by` that concerns this node's identity. If this node is not admitted yet and the member has
    /// recorded another data folder for it, this node stops at once. An admitted node treats a single such rejection as a mistake of that
    /// member.
    pub(super) fn told_of_me(&self, by: u64, refusal: &Refusal) {
        if !refusal.evicts(self.node) {
            return;
        }
        if let Refusal::HasLeft { history, .. } = refusal {
            // The refusal says that this node was removed. Believe it only if it comes from this node's own group.
            if self.history.read().is_none_or(|ours| ours == *history) {
                self.evict(refusal);
            }
            return;
        }
        if matches!(refusal, Refusal::Shortened { .. } | Refusal::Level { .. }) {
            // One report is enough here. A member that runs on an old copy of its folder can report a log index or feature level that is
            // too low, but never one that is too high.
            self.evict(refusal);
            return;
        }
        let placed = self.admitted.load(Ordering::Acquire);
        let copy = !matches!(refusal, Refusal::OtherFolder { .. });
        if !placed || copy && self.roster.evicted_by(by) {
            self.evict(refusal);
        }
    }

    fn evict(&self, refusal: &Refusal) {
        self.evicted.send_if_modified(|told| {
            let new = told.is_none();
            told.get_or_insert_with(|| refusal.clone());
            new
        });
    }
}
