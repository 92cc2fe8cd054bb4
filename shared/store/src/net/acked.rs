//! Tracks how much of the log each member has acknowledged. A member that restarts with a shorter log is rejected, because the group may
//! have relied on the missing entries.
//!
//! Each node records on its own disk which entries it has acknowledged (`raft::confirmed`), and does not start if its log is shorter. This
//! module is a second check, for example in case that record was lost together with the log. A leader knows which index each follower has
//! acknowledged. The leader stores that index when it loses contact with the follower, and includes the index in every `Hello` message.
//!
//! - An index is recorded for a member only if that member has acknowledged the entry and the group has committed it. Raft never truncates
//!   such entries.
//! - A follower with a shortened log never causes the leader to stop.
//!
//! `tests/it/group/shortened.rs` removes the end of a follower's log, both with and without the file in which the follower records what it has
//! acknowledged.
use std::collections::BTreeMap;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::PeerCallRejection;
use super::peers::Shared;
use crate::log::{EntryId, PersistedVote};

/// The newest committed entry that a member has acknowledged, with the id of the process that acknowledged it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AckedIndex {
    #[serde(rename = "boot")]
    pub(crate) instance_id: Uuid,
    pub(crate) term: u64,
    pub(crate) index: u64,
}

impl AckedIndex {
    fn id(&self) -> EntryId {
        EntryId {
            term: self.term,
            index: self.index,
        }
    }
}

#[derive(Debug, Default)]
struct Member {
    /// The newest entry that the member acknowledged to this node, and the Raft vote that made this node the leader at that time.
    acked: Option<(PersistedVote, EntryId)>,
    settled: Option<AckedIndex>,
    /// Set if the member has restarted without entries that it had acknowledged. Holds the instance id of the member's process, and the
    /// error to send to that process.
    lacks: Option<(Uuid, PeerCallRejection)>,
}

/// The acknowledged indexes of all members.
#[derive(Debug, Default)]
pub(crate) struct AckedIndexes {
    members: Mutex<BTreeMap<u64, Member>>,
}

impl AckedIndexes {
    pub(crate) fn new(known: BTreeMap<u64, AckedIndex>) -> Self {
        let member = |settled| Member {
            settled: Some(settled),
            ..Member::default()
        };
        let members = known.into_iter().map(|(node, settled)| (node, member(settled)));
        Self {
            members: Mutex::new(members.collect()),
        }
    }

    /// Newest entry that `node` has acknowledged to the leader with this vote.
    pub(crate) fn acked(&self, node: u64, vote: PersistedVote) -> Option<EntryId> {
        let members = self.members.lock();
        members.get(&node)?.acked.filter(|(by, _)| *by == vote).map(|(_, upto)| upto)
    }

    /// Records that the process `instance_id` of `node` has acknowledged the entries up to `upto`. `vote` identifies the leader that got
    /// the acknowledgement, and `committed` is that leader's newest committed entry.
    pub(crate) fn ack(&self, node: u64, instance_id: Uuid, vote: PersistedVote, upto: EntryId, committed: Option<EntryId>) {
        let mut members = self.members.lock();
        let member = members.entry(node).or_default();
        match &mut member.acked {
            Some((by, known)) if *by == vote => *known = (*known).max(upto),
            acked => *acked = Some((vote, upto)),
        }
        member.settle(instance_id, vote, committed);
    }

    /// Returns the newest entry that `node` has acknowledged and that is also committed. `committed` is the leader's newest committed
    /// entry.
    pub(crate) fn settled(&self, node: u64, instance_id: Uuid, vote: PersistedVote, committed: Option<EntryId>) -> Option<AckedIndex> {
        let mut members = self.members.lock();
        let member = members.get_mut(&node)?;
        member.settle(instance_id, vote, committed);
        member.settled
    }

    /// Returns, for each member, the newest committed log entry that the member has acknowledged.
    pub(crate) fn all(&self) -> BTreeMap<u64, AckedIndex> {
        let members = self.members.lock();
        members.iter().filter_map(|(node, member)| Some((*node, member.settled?))).collect()
    }

    /// Merges the acknowledged indexes that another member reports.
    pub(crate) fn told(&self, acked: &BTreeMap<u64, AckedIndex>) {
        let mut members = self.members.lock();
        for (node, settled) in acked {
            let known = &mut members.entry(*node).or_default().settled;
            if known.is_none_or(|known| known.id() < settled.id()) {
                *known = Some(*settled);
            }
        }
    }

    /// Records that member `node` has lost log entries that it had acknowledged. `instance_id` identifies the member's current process,
    /// which is rejected with `refusal` from now on.
    pub(crate) fn lacks(&self, node: u64, instance_id: Uuid, refusal: PeerCallRejection) {
        self.members.lock().entry(node).or_default().lacks = Some((instance_id, refusal));
    }

    /// Checks that member `node` still has all log entries that it acknowledged. `instance_id` identifies the member's current process, and
    /// `end` is the last entry that its log had when that process started.
    ///
    /// # Errors
    /// [`PeerCallRejection::Shortened`].
    pub(crate) fn check(&self, node: u64, instance_id: Uuid, end: Option<Option<EntryId>>) -> Result<(), PeerCallRejection> {
        let members = self.members.lock();
        let Some(member) = members.get(&node) else { return Ok(()) };
        if let Some((_, refusal)) = member.lacks.as_ref().filter(|(of, _)| *of == instance_id) {
            return Err(refusal.clone());
        }
        match (member.settled, end) {
            // Compare only with entries that an earlier process of the member acknowledged. The current process reported `end` at its
            // start, and may have acknowledged more entries since.
            (Some(settled), Some(end)) if settled.instance_id != instance_id && end < Some(settled.id()) => {
                Err(PeerCallRejection::Shortened {
                    node,
                    had: settled.index,
                    has: end.map(|end| end.index),
                })
            }
            _ => Ok(()),
        }
    }
}

impl Member {
    fn settle(&mut self, instance_id: Uuid, vote: PersistedVote, committed: Option<EntryId>) {
        let acked = self.acked.filter(|(by, _)| *by == vote).map(|(_, upto)| upto);
        if let (Some(upto), Some(committed)) = (acked, committed)
            && self.settled.is_none_or(|settled| settled.id() < upto.min(committed))
        {
            let EntryId { term, index } = upto.min(committed);
            self.settled = Some(AckedIndex { instance_id, term, index });
        }
    }
}

impl Shared {
    /// The instance id that this node has recorded for the process of member `node`.
    fn boot_of(&self, node: u64) -> Uuid {
        self.known
            .instance_of(node)
            .map(|instance| instance.instance_id)
            .unwrap_or_default()
    }

    /// See [`AckedIndexes::ack`].
    pub(crate) fn acked(&self, node: u64, vote: PersistedVote, upto: EntryId, committed: Option<EntryId>) {
        self.acked.ack(node, self.boot_of(node), vote, upto, committed);
    }

    /// Durably stores the newest committed entry that follower `node` has acknowledged. Call it when contact with the follower is lost.
    pub(crate) async fn lost_sight(&self, node: u64, vote: PersistedVote, committed: Option<EntryId>) {
        let Some(settled) = self.acked.settled(node, self.boot_of(node), vote, committed) else {
            return;
        };
        if let Err(refusal) = self.known.note_acked(node, settled).await {
            tracing::debug!(peer = node, %refusal, "cannot record a member's acknowledged log index");
        }
    }

    /// Handles a follower that lacks the entry `prev`, although it had acknowledged that entry to this leader. The follower's messages are
    /// rejected from then on.
    pub(crate) fn found_short(&self, node: u64, had: EntryId, prev: EntryId) -> PeerCallRejection {
        let refusal = PeerCallRejection::Shortened {
            node,
            had: had.index,
            has: prev.index.checked_sub(1),
        };
        self.acked.lacks(node, self.boot_of(node), refusal.clone());
        self.refused(node, &refusal);
        refusal
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VOTE: PersistedVote = PersistedVote {
        term: 2,
        node_id: 1,
        committed: true,
    };

    fn id(term: u64, index: u64) -> EntryId {
        EntryId { term, index }
    }

    fn instance_id(n: u128) -> Uuid {
        Uuid::from_u128(n)
    }

    fn short(had: u64, has: Option<u64>) -> Result<(), PeerCallRejection> {
        Err(PeerCallRejection::Shortened { node: 3, had, has })
    }

    #[test]
    fn member_that_lacks_committed_entries_is_refused() {
        let acked = AckedIndexes::default();
        acked.ack(3, instance_id(1), VOTE, id(2, 9), Some(id(2, 7)));
        // The process that acknowledged the entries is accepted, although it started with an empty log. It received the entries after its
        // start.
        assert_eq!(acked.check(3, instance_id(1), Some(None)), Ok(()));
        assert_eq!(acked.check(3, instance_id(2), Some(Some(id(2, 6)))), short(7, Some(6)));
        assert_eq!(acked.check(3, instance_id(2), Some(None)), short(7, None));
        // A restarted member may lack entries 8 and 9. They are not committed, so Raft may have truncated them.
        assert_eq!(acked.check(3, instance_id(2), Some(Some(id(2, 7)))), Ok(()));
        // A member that does not report the end of its log is accepted without the check for lost entries.
        assert_eq!(acked.check(3, instance_id(2), None), Ok(()));
        // The leader has committed more entries in the meantime.
        assert_eq!(acked.settled(3, instance_id(1), VOTE, Some(id(2, 12))).unwrap().index, 9);
        assert_eq!(acked.check(3, instance_id(2), Some(Some(id(2, 8)))), short(9, Some(8)));
    }

    #[test]
    fn acknowledgements_count_once_they_are_committed() {
        let acked = AckedIndexes::default();
        acked.ack(3, instance_id(1), VOTE, id(2, 9), Some(id(2, 4)));
        let next = PersistedVote { term: 3, ..VOTE };
        assert_eq!((acked.acked(3, VOTE), acked.acked(3, next)), (Some(id(2, 9)), None));
        // The next leader has truncated the log, as Raft allows.
        acked.ack(3, instance_id(1), next, id(3, 6), Some(id(3, 6)));
        assert_eq!((acked.acked(3, VOTE), acked.acked(3, next)), (None, Some(id(3, 6))));
        assert_eq!(acked.check(3, instance_id(2), Some(Some(id(3, 6)))), Ok(()));
        assert_eq!(acked.check(3, instance_id(2), Some(Some(id(2, 9)))), short(6, Some(9)));
    }

    #[test]
    fn acknowledged_indexes_are_learned_from_other_members() {
        let teller = AckedIndexes::default();
        teller.ack(3, instance_id(1), VOTE, id(2, 9), Some(id(2, 9)));
        let acked = AckedIndexes::default();
        acked.told(&teller.all());
        assert_eq!(acked.check(3, instance_id(2), Some(Some(id(2, 8)))), short(9, Some(8)));
        let older = AckedIndex {
            instance_id: instance_id(0),
            term: 1,
            index: 3,
        };
        acked.told(&BTreeMap::from([(3, older)]));
        assert_eq!(acked.all(), teller.all());
        assert_eq!(AckedIndexes::new(teller.all()).all(), teller.all());
    }

    #[test]
    fn member_with_a_truncated_log_is_rejected_until_it_restarts() {
        let acked = AckedIndexes::default();
        let refusal = short(9, Some(4)).unwrap_err();
        acked.lacks(3, instance_id(1), refusal.clone());
        assert_eq!(acked.check(3, instance_id(1), None), Err(refusal));
        assert_eq!(acked.check(3, instance_id(2), None), Ok(()));
    }
}
