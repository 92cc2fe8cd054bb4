//! Introduces a newly started process of this node to the other members, and handles members that do not recognise it.
//!
//! This node durably stores the instance id under which a member knew it, before that member may record the new process.
//!
//! An admitted node is evicted in two cases. Either a member presents an instance id that this folder does not know, or more than half of
//! the others report a different identity for the node. A single report is not enough, because the reporting member may itself run on an
//! old copy of its folder.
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
    /// The instance ids that are sent to `node`.
    pub(super) fn past_for(&self, node: u64) -> peer::Past {
        let instance_ids = self.known.possible(node);
        peer::Past {
            boots: instance_ids
                .iter()
                .map(|instance_id| Bytes::copy_from_slice(instance_id.as_bytes()))
                .collect(),
        }
    }

    /// If the refusal asks for an introduction, stores the instance id under which `node` knows this node. `node` will then accept the next
    /// call.
    pub(super) async fn introduced(&self, node: u64, refusal: Refusal) -> Refusal {
        if let Refusal::Introduce { node: it, known } = &refusal
            && *it == self.node
            && let Err(failed) = self.known.introduce(node, *known, self.me.instance_id).await
        {
            return failed;
        }
        refusal
    }

    /// Checks that the caller knows this node under a valid identity. After a successful return, the caller may record the current process.
    ///
    /// # Errors
    /// The caller knows another folder, or a process that this folder has no record of.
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
                    // The caller once knew a later process of this node, so it is the caller that runs on an old copy of its folder.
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

    /// Handles a refusal from member `by` that concerns this node's identity. A node that is not admitted yet stops at once if the member
    /// knows it with another folder. An admitted node treats a single such refusal as a mistake of that member.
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
            // One report is enough here. A member on an old copy of its folder can only know a lower index or level, never a higher one.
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
