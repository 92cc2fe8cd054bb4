//! Counts completed membership changes, over one run or many.
use std::fmt;
use std::ops::AddAssign;

use serde::{Deserialize, Serialize};

/// Counters of membership changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembershipCounters {
    /// Number of nodes that joined the Raft group and caught up with its log.
    pub joined: u64,
    pub promoted: u64,
    pub removed: u64,
    /// Dead voters that were replaced by another node.
    pub replaced: u64,
    pub moved: u64,
    /// Nodes that lost their data folder.
    pub wiped: u64,
    /// How often the Raft group refused to readmit a node that had lost its data folder.
    pub refused: u64,
}

impl AddAssign for MembershipCounters {
    fn add_assign(&mut self, other: Self) {
        self.joined += other.joined;
        self.promoted += other.promoted;
        self.removed += other.removed;
        self.replaced += other.replaced;
        self.moved += other.moved;
        self.wiped += other.wiped;
        self.refused += other.refused;
    }
}

impl fmt::Display for MembershipCounters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "nodes: {} joined, {} promoted, {} removed, {} replaced, {} moved, {} wiped and {} times refused",
            self.joined, self.promoted, self.removed, self.replaced, self.moved, self.wiped, self.refused
        )
    }
}
