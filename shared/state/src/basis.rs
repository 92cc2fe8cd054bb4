//! How a write proves afterwards that the view on which it was planned was up to date, so that it needs no read barrier first.

use crate::change::Revision;

/// The condition under which a write that was planned on a node's own view may be committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitCondition {
    /// The view is the leader's. The write must be committed in this Raft term.
    Leader { term: u64 },
    /// The view is a follower's. The leader's view must have this revision when the write arrives.
    Follower { revision: Revision },
    /// The view is a follower's, and has all that the leader of this term had after the request began. The write must be committed in
    /// this term.
    CaughtUp { term: u64 },
}
