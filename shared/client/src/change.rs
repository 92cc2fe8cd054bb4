//! Administrative requests that several command-line programs send to a running control plane: changes of its nodes, and decisions on pending
//! deletions. This module does no I/O.

use hyper::Method;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

/// The characters that are percent-encoded in a path segment: all except letters, digits and `-._~`.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// An administrative change. The request may be repeated. The control plane refuses a change that would lose its quorum, and gives the reason.
#[derive(Clone, Debug)]
pub enum AdminChangeRequest {
    /// Invite a node to join. The fields are its id, its address, and the lifetime of the join token. If the id is `None`, the control plane chooses one.
    AddNode(Option<u64>, String, String),
    /// Promote a node that has joined to a voter. If a second node is given, that node is removed in the same step.
    PromoteNode(u64, Option<u64>),
    RemoveNode(u64),
    /// Change the address of a node.
    MoveNode(u64, String),
    /// Transfer leadership to the given node. With `None`, the node with the most recent log becomes the leader.
    TransferLead(Option<u64>),
    /// Confirm a zone's pending deletions, which are the resources that the zone no longer sent after it reconnected. If a kind is given,
    /// only resources of that kind are deleted.
    ConfirmDeletions(String, Option<String>),
    /// Cancel a zone's pending deletions: keep the resources that the zone no longer sent after it reconnected.
    CancelDeletions(String),
}

impl AdminChangeRequest {
    /// Method, path and body of the request.
    pub fn request(&self) -> (Method, String, Option<Value>) {
        let node = |id: &u64| format!("/cluster/members/{id}");
        let held = |zone: &str| format!("/held-removals/{}", part(zone));
        match self {
            Self::AddNode(id, address, valid_for) => {
                let body = json!({"id": id, "address": address, "validFor": valid_for});
                (Method::POST, "/cluster/members".to_owned(), Some(body))
            }
            Self::PromoteNode(id, instead_of) => (Method::POST, node(id) + "/promote", Some(json!({"insteadOf": instead_of}))),
            Self::RemoveNode(id) => (Method::DELETE, node(id), None),
            Self::MoveNode(id, address) => (Method::PUT, node(id), Some(json!({"address": address}))),
            Self::TransferLead(to) => (Method::POST, "/cluster/leader".to_owned(), Some(json!({"id": to}))),
            Self::ConfirmDeletions(zone, kind) => {
                let kind = kind.as_ref().map_or_else(String::new, |kind| format!("?kind={}", part(kind)));
                (Method::POST, held(zone) + "/confirm" + &kind, None)
            }
            Self::CancelDeletions(zone) => (Method::POST, held(zone) + "/keep", None),
        }
    }

    /// Returns the message for the operator, given the control plane's response.
    pub fn told(&self, answer: &Value) -> String {
        match self {
            Self::AddNode(..) => {
                let until = answer["validUntil"].as_str().unwrap_or_default();
                format!("The token lets node {} join, once, until {until}.", answer["id"])
            }
            Self::PromoteNode(id, _) => format!("Node {id} has a vote."),
            Self::RemoveNode(id) => format!("Node {id} has left. Stop it permanently; its id is never used again."),
            Self::MoveNode(id, address) => format!("Node {id} is reached at {address} from now on."),
            Self::TransferLead(_) => format!("Node {} leads.", answer["id"]),
            Self::ConfirmDeletions(zone, _) => format!("Deleting {} resources of {zone}.", answer["confirmed"]),
            Self::CancelDeletions(zone) => format!("The resources that {zone} lacks are kept until you confirm their deletion."),
        }
    }
}

/// Percent-encodes `text` for use as one path segment or query value.
pub fn part(text: &str) -> String {
    utf8_percent_encode(text, ENCODED).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_segments_are_percent_encoded() {
        assert_eq!(part("a/../b c?ö"), "a%2F..%2Fb%20c%3F%C3%B6");
        let (_, path, _) = AdminChangeRequest::ConfirmDeletions("a/b".to_owned(), Some("c&d".to_owned())).request();
        assert_eq!(path, "/held-removals/a%2Fb/confirm?kind=c%26d");
    }
}
