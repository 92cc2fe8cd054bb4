//! Pending deletions: resources that a zone no longer sent after it reconnected, and that are not deleted yet.
use serde::{Deserialize, Serialize};

/// The response of `GET /held-removals`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct DeletionList {
    pub total: usize,
    pub items: Vec<DeletionsView>,
    /// Nodes that did not respond. Their pending deletions are missing from this list.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unreachable_nodes: Vec<u64>,
}

/// The pending deletions of one resource kind from one peer, as the REST API returns them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct DeletionsView {
    /// The peer whose initial full sync lacked the resources. It is a zone's name or, at a zone control plane, `global`.
    pub peer: String,
    pub kind: String,
    pub count: usize,
    /// At most 100 of the missing resources, as `mesh/name`.
    pub names: Vec<String>,
    /// The time at which the earliest of these resources went missing.
    pub since: String,
    /// The trigger for the deletion: `time` if the resources are deleted automatically at the time in `ends`, or `operator` if an
    /// administrator must confirm it.
    pub waits_for: String,
    /// The time at which the earliest of the missing resources will be deleted, unless the peer sends that resource again. Absent if an
    /// administrator must decide, the deletion was cancelled, or the peer is not connected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ends: Option<String>,
    /// Whether the peer is connected. While it is not, the countdown is paused and the deletions cannot be confirmed.
    pub connected: bool,
    pub kept: bool,
    /// The node to which the peer is connected.
    pub node: u64,
}
