//! Introduces a newly started process of this node to the other members, and handles members that do not recognise it.
//!
//! Each process of this node has a random instance id. After a restart, a member may record the new id only after this node has durably
//! stored the old id that the member knew.
//!
//! The group evicts an admitted node in two cases. In the first, a member has recorded an instance id for the node, and the node's data
//! folder does not contain that id. In the second, more than half of the other members report a different identity for the node. A single
//! report is not enough there, because the reporting member may itself run on an old copy of its folder.
use std::sync::atomic::Ordering;

use bytes::Bytes;
use ursa_proto::peer;
use uuid::Uuid;

use super::PeerCallRejection;
use super::known::MAX_POSSIBLE;
use super::peers::{Shared, malformed, sixteen};

/// Parses the instance ids that a sender lists.
///
/// # Errors
/// [`PeerCallRejection::Malformed`].
pub(super) fn instance_ids(past: &peer::Past) -> Result<Vec<Uuid>, PeerCallRejection> {
    if past.boots.len() > MAX_POSSIBLE {
        return Err(malformed("too many boots"));
    }
    past.boots.iter().map(|id| Ok(Uuid::from_bytes(sixteen(id)?))).collect()
}

impl Shared {
    /// Builds the list of this node's instance ids (one for each start of the process) that member `node` may have recorded. The list is
    /// sent to that member.
    pub(super) fn past_for(&self, node: u64) -> peer::Past {
        let instance_ids = self.known.possible(node);
        peer::Past {
            boots: instance_ids
                .iter()
                .map(|instance_id| Bytes::copy_from_slice(instance_id.as_bytes()))
                .collect(),
        }
    }

    /// Handles a rejection from member `node`. A `PeerCallRejection::Introduce` means that the member still knows this node by the instance id of an
    /// earlier process. In that case this function stores the earlier id, and the member then accepts the next call.
    pub(super) async fn introduced(&self, node: u64, refusal: PeerCallRejection) -> PeerCallRejection {
        if let PeerCallRejection::Introduce { node: it, known } = &refusal
            && *it == self.node
            && let Err(failed) = self.known.introduce(node, *known, self.me.instance_id).await
        {
            return failed;
        }
        refusal
    }

    /// Checks that the data folder and the instance id which the caller has recorded for this node really belong to this node. If they do,
    /// the caller may record this node's current instance id.
    ///
    /// # Errors
    /// The calling member has recorded another data folder for this node, or a process that this node's folder has no record of.
    pub(super) async fn check_known_as(&self, call: &peer::Call) -> Result<(), PeerCallRejection> {
        let caller = call.from.as_ref().map(|sender| sender.node).unwrap_or_default();
        if !call.to_folder.is_empty() && Uuid::from_bytes(sixteen(&call.to_folder)?) != self.me.folder {
            let refusal = PeerCallRejection::OtherFolder { node: self.node };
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
                    // The caller has recorded the instance id of an old process of this node, although the caller had already recorded a
                    // newer one before. So the caller runs on an old copy of its data folder.
                    return Err(PeerCallRejection::OlderCopy { node: caller });
                }
                let refusal = PeerCallRejection::OlderCopy { node: self.node };
                self.evict(&refusal);
                return Err(refusal);
            }
            _ => {}
        }
        self.known.introduce(caller, known, self.me.instance_id).await
    }

    /// Handles a rejection in which member `by` disputes this node's identity. Before this node is admitted, it stops at once if the member
    /// has recorded another data folder for it. After admission, it treats a single such rejection as a mistake of that member.
    pub(super) fn told_of_me(&self, by: u64, refusal: &PeerCallRejection) {
        if !refusal.evicts(self.node) {
            return;
        }
        if let PeerCallRejection::HasLeft { history, .. } = refusal {
            // The refusal says that this node was removed. Believe it only if it comes from this node's own group.
            if self.history.read().is_none_or(|ours| ours == *history) {
                self.evict(refusal);
            }
            return;
        }
        if matches!(refusal, PeerCallRejection::Shortened { .. } | PeerCallRejection::Level { .. }) {
            // One member's report is enough to evict this node in these two cases. Even if that member runs on an old copy of its data
            // folder, the log index or feature level that it reports can only be too low, never too high.
            self.evict(refusal);
            return;
        }
        let placed = self.admitted.load(Ordering::Acquire);
        let copy = !matches!(refusal, PeerCallRejection::OtherFolder { .. });
        if !placed || copy && self.roster.evicted_by(by) {
            self.evict(refusal);
        }
    }

    fn evict(&self, refusal: &PeerCallRejection) {
        self.evicted.send_if_modified(|told| {
            let new = told.is_none();
            told.get_or_insert_with(|| refusal.clone());
            new
        });
    }
}
