//! Fault `partition`: messages between nodes are dropped in a chosen set of directions (sender to receiver). For three nodes there are 64
//! such sets.
//!
//! A direction that is cut loses both requests and responses. `ursa_chaos::scenarios::links` applies a partition to the links.
use std::collections::BTreeSet;
use std::fmt;

/// A network partition: the set of directions that are cut, each as a pair of sender and receiver.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct NetworkPartition(BTreeSet<(u64, u64)>);

impl NetworkPartition {
    /// All possible partitions of these nodes, including the intact network.
    #[must_use]
    pub fn all(nodes: &[u64]) -> Vec<Self> {
        let ways: Vec<(u64, u64)> = nodes
            .iter()
            .flat_map(|from| nodes.iter().map(|to| (*from, *to)))
            .filter(|(from, to)| from != to)
            .collect();
        let chosen = |set: u64| {
            ways.iter()
                .enumerate()
                .filter(move |(at, _)| set >> at & 1 == 1)
                .map(|(_, way)| *way)
        };
        (0..1_u64 << ways.len()).map(|set| Self(chosen(set).collect())).collect()
    }

    /// Builds a partition around one node. If `sent` is true, messages from the node are dropped. If `heard` is true, messages to the node
    /// are dropped.
    #[must_use]
    pub fn of_one(node: u64, nodes: &[u64], sent: bool, heard: bool) -> Self {
        let others = || nodes.iter().copied().filter(|other| *other != node);
        let from = others().filter(|_| sent).map(|other| (node, other));
        let to = others().filter(|_| heard).map(|other| (other, node));
        Self(from.chain(to).collect())
    }

    /// Whether this partition drops the messages that node `from` sends to node `to`.
    #[must_use]
    pub fn cuts(&self, from: u64, to: u64) -> bool {
        self.0.contains(&(from, to))
    }

    /// Whether both directions between these two nodes work.
    #[must_use]
    pub fn joined(&self, a: u64, b: u64) -> bool {
        !self.cuts(a, b) && !self.cuts(b, a)
    }

    /// Whether this node is connected to enough others in both directions to form a majority.
    #[must_use]
    pub fn has_majority(&self, node: u64, nodes: &[u64]) -> bool {
        let with = nodes.iter().filter(|other| **other == node || self.joined(node, **other)).count();
        with > nodes.len() / 2
    }

    /// Whether any node is connected to a majority.
    #[must_use]
    pub fn leaves_a_majority(&self, nodes: &[u64]) -> bool {
        nodes.iter().any(|node| self.has_majority(*node, nodes))
    }
}

impl fmt::Display for NetworkPartition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return write!(f, "nothing is cut");
        }
        let ways: Vec<String> = self.0.iter().map(|(from, to)| format!("{from}->{to}")).collect();
        write!(f, "cut {}", ways.join(" "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODES: [u64; 3] = [1, 2, 3];

    #[test]
    fn three_nodes_have_64_partitions_of_which_37_keep_quorum() {
        let all = NetworkPartition::all(&NODES);
        assert_eq!((all.len(), all.iter().collect::<BTreeSet<_>>().len()), (64, 64));
        // A pair of nodes is connected in both directions in 1 of 4 partitions. There are three pairs, so at least one pair is connected in
        // 64 * (1 - (3/4)^3) = 37 partitions.
        assert_eq!(all.iter().filter(|p| p.leaves_a_majority(&NODES)).count(), 37);
    }

    #[test]
    fn node_with_inbound_links_cut_has_no_majority() {
        let deaf = NetworkPartition::of_one(2, &NODES, false, true);
        assert_eq!(deaf.to_string(), "cut 1->2 3->2");
        assert!(!deaf.has_majority(2, &NODES) && deaf.has_majority(1, &NODES));
        assert!(deaf.cuts(1, 2) && !deaf.cuts(2, 1) && !deaf.joined(1, 2));
        let alone = NetworkPartition::of_one(2, &NODES, true, true);
        assert_eq!(alone.to_string(), "cut 1->2 2->1 2->3 3->2");
        assert_eq!(NetworkPartition::default().to_string(), "nothing is cut");
    }
}
