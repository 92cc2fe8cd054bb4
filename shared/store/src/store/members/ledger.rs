//! The ledger: the Raft group's record of which nodes were given a join token, and which nodes have left. It is stored as a resource that
//! no API shows, so it is replicated and included in snapshots, backups and the revision history. Only the digest of a token is stored. The
//! id of a node that has left is never deleted from the ledger.
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use ursa_model::{Timestamp, labels::WritingControlPlane};
use ursa_state::{
    Changeset, RequestId, StoreView, WriteOp, WritePrecondition,
    records::{self, InternalRecordKind, StoredRecord, UnreadableRecord},
};
use uuid::Uuid;

use super::MemberChangeRefusal;
use crate::error::Error;
use crate::store::Store;

const NAME: &str = InternalRecordKind::Members.name();
/// How long a used or expired join token is remembered, in milliseconds. A node that presents such a token then gets a precise error.
const REMEMBERED_MS: u64 = 30 * 24 * 60 * 60 * 1000;

/// The stored record of a join token that was issued for a new node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Invitation {
    digest: String,
    pub(super) address: String,
    until: Timestamp,
    /// The id of the data folder of the node that used this token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    used_by: Option<Uuid>,
}

/// The record of the group's join tokens and of the nodes that have left the group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembershipLedger {
    #[serde(default)]
    pub(super) invited: BTreeMap<u64, Invitation>,
    #[serde(default)]
    pub(super) left: BTreeSet<u64>,
    /// The version of the stored resource that holds the ledger, or `None` if the ledger was never stored.
    #[serde(skip)]
    version: Option<u64>,
}

fn digest(token: &str) -> String {
    Sha256::digest(token.as_bytes()).iter().map(|byte| format!("{byte:02x}")).collect()
}

impl StoredRecord for MembershipLedger {
    const KIND: InternalRecordKind = InternalRecordKind::Members;
}

impl MembershipLedger {
    /// Reads the ledger from a view.
    ///
    /// # Errors
    /// The ledger cannot be parsed, for example because a newer version wrote it.
    pub(crate) fn of(view: &StoreView) -> Result<Self, UnreadableRecord> {
        let mut ledger = Self::load(view, NAME)?.unwrap_or_default();
        ledger.version = records::get(view, NAME).map(|stored| stored.version);
        Ok(ledger)
    }

    /// The nodes that have left.
    pub(crate) fn left(&self) -> &BTreeSet<u64> {
        &self.left
    }

    /// Returns a node id that no current, former or invited member has used.
    pub(super) fn next_id(&self, members: impl Iterator<Item = u64>) -> u64 {
        let used = members.chain(self.left.iter().copied()).chain(self.invited.keys().copied());
        used.max().unwrap_or_default().saturating_add(1)
    }

    /// Creates a join token for a node. It replaces any earlier token for that node.
    pub(super) fn invite(&mut self, node: u64, address: String, now: Timestamp, valid_ms: u64) -> (String, Timestamp) {
        self.invited.retain(|_, one| one.until.0.saturating_add(REMEMBERED_MS) > now.0);
        let token = format!("{node}.{}{}", Uuid::new_v4().simple(), Uuid::new_v4().simple());
        let until = Timestamp(now.0.saturating_add(valid_ms));
        let invitation = Invitation {
            digest: digest(&token),
            address,
            until,
            used_by: None,
        };
        self.invited.insert(node, invitation);
        (token, until)
    }

    /// Redeems the join token of `node`, whose data folder has the id `folder`. Returns the node's address, and `true` if the token was not
    /// used before.
    ///
    /// # Errors
    /// The reason why the node may not join.
    pub(super) fn take(&mut self, node: u64, token: &str, folder: Uuid, now: Timestamp) -> Result<(String, bool), MemberChangeRefusal> {
        if self.left.contains(&node) {
            return Err(MemberChangeRefusal::HasLeft { node });
        }
        let one = self.invited.get_mut(&node).ok_or(MemberChangeRefusal::NotInvited { node })?;
        if one.digest != digest(token) {
            return Err(MemberChangeRefusal::WrongToken { node });
        }
        match one.used_by {
            Some(by) if by == folder => Ok((one.address.clone(), false)),
            Some(_) => Err(MemberChangeRefusal::TokenUsed { node }),
            None if one.until <= now => Err(MemberChangeRefusal::TokenExpired { node, until: one.until }),
            None => {
                one.used_by = Some(folder);
                Ok((one.address.clone(), true))
            }
        }
    }
}

impl Store {
    /// Stores a changed ledger, unless it was changed by another node meanwhile.
    pub(super) async fn keep_ledger(&self, ledger: &MembershipLedger) -> Result<(), Error> {
        let text = serde_json::to_string(ledger).map_err(|error| Error::Invalid(error.to_string()))?;
        let mut put = records::put(WritingControlPlane::Global, NAME, &text).ok_or_else(|| Error::Invalid(NAME.to_owned()))?;
        // The store does not know whether it belongs to a zone, so this record has no labels.
        (put.labels, put.expect) = (
            Default::default(),
            ledger.version.map_or(WritePrecondition::Absent, WritePrecondition::Version),
        );
        let id = RequestId(Uuid::new_v4().as_u128());
        let set = Changeset::atomic(id, Timestamp::now(), vec![WriteOp::Put(put)]);
        self.propose(set).await.map(|_| ())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp(1_000_000);

    #[test]
    fn join_token_is_single_use_per_node_and_expires() {
        let mut ledger = MembershipLedger::default();
        let (mine, theirs) = (Uuid::from_u128(1), Uuid::from_u128(2));
        assert_eq!(ledger.take(4, "x", mine, NOW), Err(MemberChangeRefusal::NotInvited { node: 4 }));
        let (token, until) = ledger.invite(4, "a:1".to_owned(), NOW, 1000);
        assert!(token.starts_with("4.") && token.len() > 60 && until == Timestamp(1_001_000));
        assert!(!serde_json::to_string(&ledger).unwrap().contains(&token[2..]), "it is not stored");
        assert_eq!(ledger.take(4, "x", mine, NOW), Err(MemberChangeRefusal::WrongToken { node: 4 }));
        assert_eq!(ledger.take(5, &token, mine, NOW), Err(MemberChangeRefusal::NotInvited { node: 5 }));
        let expired = Err(MemberChangeRefusal::TokenExpired { node: 4, until });
        assert_eq!(ledger.clone().take(4, &token, mine, until), expired);
        assert_eq!(ledger.take(4, &token, mine, NOW), Ok(("a:1".to_owned(), true)));
        // The response may have been lost, so a node with the same data folder may use the token again, even much later.
        assert_eq!(ledger.take(4, &token, mine, Timestamp(9_000_000)), Ok(("a:1".to_owned(), false)));
        assert_eq!(ledger.take(4, &token, theirs, NOW), Err(MemberChangeRefusal::TokenUsed { node: 4 }));
        let (second, _) = ledger.invite(4, "a:1".to_owned(), NOW, 1000);
        assert_eq!(ledger.take(4, &token, mine, NOW), Err(MemberChangeRefusal::WrongToken { node: 4 }));
        ledger.left.insert(4);
        assert_eq!(ledger.take(4, &second, mine, NOW), Err(MemberChangeRefusal::HasLeft { node: 4 }));
    }

    #[test]
    fn stored_member_record_format_round_trips_unchanged() {
        let read = |text: &str| {
            MembershipLedger::of(
                &StoreView::default()
                    .preview(vec![WriteOp::Put(records::put(WritingControlPlane::Global, NAME, text).unwrap())])
                    .unwrap()
                    .0,
            )
        };
        let text =
            r#"{"invited":{"4":{"digest":"ab","address":"a:1","until":5,"used_by":"00000000-0000-0000-0000-000000000001"}},"left":[2]}"#;
        assert_eq!(serde_json::to_string(&read(text).unwrap()).unwrap(), text);
        assert!(read(r#"{"left":{}}"#).is_err());
    }

    #[test]
    fn node_ids_are_never_reused() {
        let mut ledger = MembershipLedger::default();
        assert_eq!(ledger.next_id([1, 3].into_iter()), 4);
        ledger.left.insert(6);
        assert_eq!(ledger.next_id([1, 3].into_iter()), 7);
        ledger.invite(7, "a:1".to_owned(), NOW, 1000);
        assert_eq!(
            ledger.next_id([1, 3].into_iter()),
            8,
            "two that are invited at the same time get different ones"
        );
    }

    #[test]
    fn expired_join_tokens_are_pruned() {
        let mut ledger = MembershipLedger::default();
        ledger.invite(4, "a:1".to_owned(), NOW, 1000);
        ledger.invite(5, "a:2".to_owned(), Timestamp(NOW.0 + 2000), 1000);
        assert_eq!(ledger.invited.len(), 2, "not at once");
        ledger.invite(6, "a:3".to_owned(), Timestamp(NOW.0 + 1000 + REMEMBERED_MS), 1000);
        assert_eq!(ledger.invited.keys().copied().collect::<Vec<_>>(), [5, 6]);
    }
}
