//! The members of the group, as far as this node knows. Only their calls are accepted: a certificate of the cluster alone is not enough.
//!
//! After an outage, this node's log may not list a member that was added meanwhile and is now the leader. So besides the members in the
//! log, two more kinds of nodes count as members: the nodes in this node's configuration, and the nodes that other members list in `Hello`
//! messages.
use std::collections::{BTreeMap, BTreeSet};

use parking_lot::RwLock;
use tokio::sync::watch;
use ursa_state::HistoryId;

use super::{PeerCallRejection, RaftPeers};

/// The members of the Raft group, as far as this node knows.
#[derive(Debug)]
pub(crate) struct Roster {
    node: u64,
    configured: BTreeSet<u64>,
    state: RwLock<State>,
    /// All members except this node.
    others: watch::Sender<BTreeSet<u64>>,
}

#[derive(Debug, Default)]
struct State {
    /// The members in the newest membership entry of the log, committed or not.
    effective: BTreeSet<u64>,
    /// The nodes that are recorded as having left the Raft group. Such a node counts as removed only when the log's newest membership entry
    /// no longer lists it.
    left: BTreeSet<u64>,
    /// Whether the record of the nodes that have left cannot be read, so that `left` may lack some.
    is_left_unknown: bool,
    history: HistoryId,
    /// For each other member: the list of members that it has reported.
    told: BTreeMap<u64, BTreeSet<u64>>,
    /// The members that reject this node's identity.
    evicted_by: BTreeSet<u64>,
}

impl Roster {
    pub(crate) fn new(node: u64, configured: BTreeSet<u64>) -> Self {
        let others = configured.iter().copied().filter(|id| *id != node).collect();
        Self {
            node,
            configured,
            state: RwLock::default(),
            others: watch::Sender::new(others),
        }
    }

    /// Replaces the set of all members except this node.
    pub(crate) fn set_others(&self, now: BTreeSet<u64>) {
        self.others.send_if_modified(|others| {
            let changed = *others != now;
            *others = now;
            changed
        });
    }

    /// Checks whether `node` is a member.
    ///
    /// # Errors
    /// [`PeerCallRejection::NotMember`], [`PeerCallRejection::HasLeft`].
    pub(crate) fn check(&self, node: u64) -> Result<(), PeerCallRejection> {
        let state = self.state.read();
        if state.left.contains(&node) && !state.effective.contains(&node) {
            let history = state.history;
            return Err(PeerCallRejection::HasLeft { node, history });
        }
        // A node that has left may still be in the configuration, and may still report itself as a member.
        let is_trusted = |id: &u64| !state.is_left_unknown || state.effective.contains(id);
        let told = || state.told.iter().any(|(by, told)| is_trusted(by) && told.contains(&node));
        if (self.configured.contains(&node) && is_trusted(&node)) || state.effective.contains(&node) || told() {
            Ok(())
        } else {
            Err(PeerCallRejection::NotMember { node, here: self.node })
        }
    }

    /// Stores the members that are listed in the newest membership entry of the Raft log.
    pub(crate) fn set_effective(&self, members: BTreeSet<u64>) {
        self.state.write().effective = members;
    }

    /// Sets the nodes that have left the group. `history` is the group's history id.
    pub(crate) fn set_left(&self, left: BTreeSet<u64>, history: HistoryId) {
        let mut state = self.state.write();
        (state.left, state.history, state.is_left_unknown) = (left, history, false);
    }

    /// Accepts only the members in the log, and the nodes that they report, until the next [`Self::set_left`].
    pub(crate) fn set_left_unknown(&self) {
        self.state.write().is_left_unknown = true;
    }

    /// Whether the node has left the group. Such a node gets no hello messages, and cannot be added again.
    pub(crate) fn has_left(&self, node: u64) -> bool {
        let state = self.state.read();
        state.left.contains(&node) && !state.effective.contains(&node)
    }

    /// Stores the list of group members that member `by` has reported.
    pub(crate) fn set_reported(&self, by: u64, members: BTreeSet<u64>) {
        self.state.write().told.insert(by, members);
    }

    /// Records that member `by` accepts this node.
    pub(crate) fn knows_me(&self, by: u64) {
        let stale = self.state.read().evicted_by.contains(&by);
        if stale {
            self.state.write().evicted_by.remove(&by);
        }
    }

    /// Records that member `by` does not accept this node. Returns whether more than half of the others now refuse it.
    pub(crate) fn evicted_by(&self, by: u64) -> bool {
        let mut state = self.state.write();
        state.evicted_by.insert(by);
        let members = if state.effective.is_empty() {
            &self.configured
        } else {
            &state.effective
        };
        let others = members.iter().filter(|id| **id != self.node);
        let say = others.clone().filter(|id| state.evicted_by.contains(id)).count();
        say * 2 > others.count()
    }
}

impl RaftPeers {
    /// Returns a watch of the ids of the other members.
    pub fn watch_others(&self) -> watch::Receiver<BTreeSet<u64>> {
        self.shared.roster.others.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(ids: &[u64]) -> BTreeSet<u64> {
        ids.iter().copied().collect()
    }

    #[test]
    fn unreadable_record_lets_no_removed_node_in_and_keeps_the_members() {
        let roster = Roster::new(1, set(&[1, 2, 3]));
        roster.set_effective(set(&[1, 2]));
        roster.set_reported(2, set(&[1, 2, 4]));
        roster.set_reported(3, set(&[1, 2, 3]));
        roster.set_left_unknown();
        assert_eq!([2, 3, 4].map(|node| roster.check(node).is_ok()), [true, false, true]);
        roster.set_left(set(&[]), HistoryId(7));
        assert_eq!(roster.check(3), Ok(()));
    }

    #[test]
    fn only_configured_stored_and_reported_nodes_are_members() {
        let roster = Roster::new(1, set(&[1, 2]));
        assert_eq!(roster.check(2), Ok(()));
        let stranger = Err(PeerCallRejection::NotMember { node: 4, here: 1 });
        assert_eq!(roster.check(4), stranger);
        roster.set_effective(set(&[1, 2, 4]));
        assert_eq!(roster.check(4), Ok(()));
        roster.set_effective(set(&[1, 2]));
        assert_eq!(roster.check(4), stranger);
        roster.set_reported(2, set(&[1, 2, 4]));
        assert_eq!(roster.check(4), Ok(()));
        roster.set_reported(2, set(&[1, 2]));
        assert_eq!(roster.check(4), stranger);
    }

    #[test]
    fn node_that_left_is_refused_even_if_others_name_it() {
        let roster = Roster::new(1, set(&[1, 2, 3]));
        roster.set_effective(set(&[1, 2, 3]));
        roster.set_reported(2, set(&[1, 2, 3]));
        roster.set_left(set(&[3]), HistoryId(7));
        assert_eq!((roster.check(3), roster.has_left(3)), (Ok(()), false), "said, but not done yet");
        roster.set_effective(set(&[1, 2]));
        let left = PeerCallRejection::HasLeft {
            node: 3,
            history: HistoryId(7),
        };
        assert_eq!((roster.check(3), roster.has_left(3)), (Err(left), true));
    }

    #[test]
    fn single_member_cannot_evict_a_node() {
        let roster = Roster::new(1, set(&[1, 2, 3]));
        assert!(!roster.evicted_by(2) && !roster.evicted_by(2) && !roster.evicted_by(9));
        assert!(roster.evicted_by(3));
        roster.knows_me(2);
        assert!(!roster.evicted_by(3));
        assert!(Roster::new(1, set(&[1, 2])).evicted_by(2));
        roster.set_effective(set(&[1, 2, 3, 4, 5]));
        assert!(!roster.evicted_by(2) && roster.evicted_by(4));
    }
}
