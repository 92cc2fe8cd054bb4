//! Checks what the nodes report in `GET /cluster` over time: the leader, the Raft term, and the ID of the store's revision history.
//!
//! The check has three rules. A term has at most one leader, whichever node is asked (section 5.2 of the Raft paper). A node's term never
//! decreases. All nodes report the same ID for the store's revision history.
use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

/// The status that a control plane node reports in `GET /cluster`, about itself and its Raft group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeStatus {
    /// The node's id.
    pub node: u64,
    /// The node's term.
    pub term: u64,
    /// Whether the node reports itself as the leader.
    pub leads: bool,
    /// The ID of the node that this node considers the Raft leader, if there is one.
    pub leader: Option<u64>,
    /// Whether the node is in contact with a majority.
    pub quorum: bool,
    /// The ID of the store's revision history. All nodes of a group must report the same ID.
    pub history: String,
    /// The node's newest revision.
    pub revision: u64,
}

impl NodeStatus {
    /// Parses the answer of `GET /cluster`. Returns `None` if a field is missing, or if the node has not been admitted to the group yet.
    #[must_use]
    pub fn of(cluster: &Value) -> Option<Self> {
        (cluster["admitted"] == true).then_some(())?;
        Some(Self {
            node: cluster["nodeId"].as_u64()?,
            term: cluster["term"].as_u64()?,
            leads: cluster["role"].as_str()? == "leader",
            leader: cluster["leader"].as_u64(),
            quorum: cluster["quorum"].as_bool()?,
            history: cluster["history"].as_str()?.to_owned(),
            revision: cluster["revision"].as_u64()?,
        })
    }
}

/// Checks the nodes' status reports, and describes each violation: two leaders in one Raft term, a term that decreased, or different
/// history IDs.
#[must_use]
pub fn wrong(seen: &[NodeStatus]) -> Vec<String> {
    let mut found = Vec::new();
    let mut leaders: BTreeMap<u64, BTreeSet<u64>> = BTreeMap::new();
    let mut terms: BTreeMap<u64, u64> = BTreeMap::new();
    let mut histories = BTreeSet::new();
    for one in seen {
        let of_term = leaders.entry(one.term).or_default();
        of_term.extend(one.leads.then_some(one.node));
        of_term.extend(one.leader);
        let before = terms.entry(one.node).or_default();
        if one.term < *before {
            found.push(format!("node {} went back from term {before} to {}", one.node, one.term));
        }
        *before = one.term.max(*before);
        histories.insert(one.history.as_str());
    }
    let many = leaders.iter().filter(|(_, nodes)| nodes.len() > 1);
    found.extend(many.map(|(term, nodes)| format!("term {term} has the leaders {nodes:?}")));
    if histories.len() > 1 {
        found.push(format!("there are {} histories: {histories:?}", histories.len()));
    }
    found
}

/// Number of terms that had a leader.
#[must_use]
pub fn terms_with_leader(seen: &[NodeStatus]) -> usize {
    seen.iter()
        .filter(|one| one.leads || one.leader.is_some())
        .map(|one| one.term)
        .collect::<BTreeSet<_>>()
        .len()
}

/// Describes how the nodes disagree about the leader, or returns `None` if they agree. `last` has the latest report of each
/// responding node.
#[must_use]
pub fn disagreement(last: &[NodeStatus]) -> Option<String> {
    let Some(first) = last.first() else {
        return Some("nobody answers".to_owned());
    };
    let agree = last
        .iter()
        .all(|one| one.quorum && one.leader.is_some() && (one.leader, one.term) == (first.leader, first.term));
    (!agree).then(|| {
        let said = last.iter().map(|one| {
            let leader = one.leader.map_or("nobody".to_owned(), |id| format!("node {id}"));
            let heard = if one.quorum { "a majority" } else { "no majority" };
            format!("node {} says that {leader} leads in term {} and hears {heard}", one.node, one.term)
        });
        said.collect::<Vec<_>>().join("; ")
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn seen(node: u64, term: u64, leader: Option<u64>) -> NodeStatus {
        NodeStatus {
            node,
            term,
            leads: leader == Some(node),
            leader,
            quorum: true,
            history: "h".into(),
            revision: 1,
        }
    }

    #[test]
    fn oracle_detects_two_leaders_or_a_decreasing_term() {
        let good = [
            seen(1, 1, Some(1)),
            seen(2, 1, Some(1)),
            seen(2, 2, None),
            seen(2, 2, Some(2)),
            seen(1, 2, Some(2)),
        ];
        assert_eq!(wrong(&good), Vec::<String>::new());
        assert_eq!(terms_with_leader(&good), 2);
        assert_eq!(
            wrong(&[seen(1, 1, Some(1)), seen(2, 1, Some(2))]),
            ["term 1 has the leaders {1, 2}"]
        );
        assert_eq!(
            wrong(&[seen(3, 1, Some(1)), seen(2, 1, Some(2))]),
            ["term 1 has the leaders {1, 2}"]
        );
        assert_eq!(wrong(&[seen(1, 3, None), seen(1, 2, None)]), ["node 1 went back from term 3 to 2"]);
        let other = NodeStatus {
            history: "other".into(),
            ..seen(2, 1, None)
        };
        assert_eq!(wrong(&[seen(1, 1, None), other]).len(), 1);
    }

    #[test]
    fn oracle_detects_final_disagreement_on_leader_or_term() {
        assert_eq!(disagreement(&[seen(1, 2, Some(2)), seen(2, 2, Some(2))]), None);
        assert!(disagreement(&[]).is_some());
        assert!(disagreement(&[seen(1, 2, None)]).is_some());
        assert!(disagreement(&[seen(1, 2, Some(2)), seen(2, 3, Some(2))]).is_some());
        let alone = NodeStatus {
            quorum: false,
            ..seen(1, 2, Some(1))
        };
        assert!(disagreement(&[alone]).unwrap().contains("hears no majority"));
    }

    #[test]
    fn node_status_is_parsed_from_the_response() {
        let mut answer = json!({"nodeId": 2, "term": 7, "role": "leader", "leader": 2, "quorum": true, "history": "h",
            "revision": 9, "admitted": true});
        let read = NodeStatus::of(&answer).unwrap();
        assert_eq!((read.node, read.term, read.leads, read.revision), (2, 7, true, 9));
        let before = std::mem::replace(&mut answer["admitted"], json!(false));
        assert_eq!(NodeStatus::of(&answer), None);
        (answer["admitted"], answer["role"]) = (before, Value::Null);
        assert_eq!(NodeStatus::of(&answer), None);
    }
}
