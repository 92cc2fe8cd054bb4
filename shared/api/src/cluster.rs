//! The nodes of a control plane: `GET /cluster` and `GET /encryption`.
use serde::{Deserialize, Serialize};

/// A node's Raft log indexes. An unknown index is `None`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "Logs")]
pub struct RaftLogIndexes {
    pub last_log: Option<u64>,
    pub applied: Option<u64>,
    pub snapshot: Option<u64>,
}

/// The response of `GET /cluster`: the state of the responding node, and its view of the other nodes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ClusterView {
    pub node_id: u64,
    pub role: String,
    pub term: u64,
    pub leader: Option<u64>,
    pub history: String,
    /// Set if this cluster's data was taken from an earlier cluster. It gives the id of the earlier cluster's revision history, and the
    /// last revision that was taken from it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<ursa_state::HistoryOrigin>,
    pub revision: u64,
    #[serde(flatten)]
    pub logs: RaftLogIndexes,
    pub purged: Option<u64>,
    /// The feature level that all nodes support and use.
    pub feature_level: u32,
    /// The number of log entries that are stored but not yet applied.
    pub lag: u64,
    pub quorum: bool,
    pub quorum_age_ms: u64,
    pub recovered: bool,
    pub admitted: bool,
    /// Why the disk of this node refuses writes, if it does.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_refuses: Option<String>,
    /// Number of times that this node has flushed its Raft log to disk since it started. `log_sync_micros` is their total duration.
    pub log_syncs: u64,
    pub log_sync_micros: u64,
    /// Size of the stored resources, without their old revisions. `store_max_bytes` is the limit for this size.
    pub store_bytes: u64,
    pub store_max_bytes: u64,
    /// Free bytes of the file system with the data folder, if known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_free_bytes: Option<u64>,
    /// Reasons why this node is not ready.
    pub not_ready: Vec<String>,
    /// When the certificate of this node expires, in seconds since 1970. Only for a node of a cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate_ends: Option<i64>,
    /// How long the leader has been waiting to commit its pending entries, as reported by the leader.
    pub commit_wait_ms: u64,
    /// This node's clock, in milliseconds since 1970.
    pub clock_ms: u64,
    /// The longest round trip between any two members.
    pub longest_round_trip_ms: u64,
    /// A warning with advice. Set if the configured Raft timings are too short for the longest round trip between two members.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timings_problem: Option<String>,
    /// The Raft heartbeat interval that this node currently uses.
    pub heartbeat_ms: u64,
    pub election_timeout_min_ms: u64,
    pub election_timeout_max_ms: u64,
    pub encryption: EncryptionView,
    pub members: Vec<MemberView>,
}

/// One node of the control plane, as the responding node sees it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct MemberView {
    pub id: u64,
    pub address: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub this_node: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub leader: bool,
    /// Whether the member has responded in the last few seconds. Always true for this node.
    pub healthy: bool,
    /// The Raft role that the member reports. `term`, `ready`, `revision` and `logs` come from the same report.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub role: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub term: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ready: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    #[serde(flatten)]
    pub logs: Option<RaftLogIndexes>,
    /// Number of log entries that the member has not applied yet, counted up to the newest entry that any member is known to have.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lag: Option<u64>,
    /// The feature levels that the member's version supports, as the member reports them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub feature_levels: Option<FeatureLevels>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub answered_ago_ms: Option<u64>,
    /// The round trip between this node and the member.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub round_trip_ms: Option<u64>,
    /// How far the member's clock is ahead of this node's; negative if it is behind.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clock_ahead_ms: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unreachable: Option<String>,
    /// A problem with the member: a connection error, or a difference between its configuration and this node's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// Whether this node has an open stream from the member for observed (in-memory) state, such as which zones are connected to the
    /// member.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub observed_connected: Option<bool>,
    /// Id of the node that forwards the member's observed (in-memory) state to this node. Set only if there is no direct stream from the
    /// member.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub heard_through: Option<u64>,
}

/// The lowest and highest feature level that a node's software version supports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct FeatureLevels {
    pub min: u32,
    pub max: u32,
}

/// The response of `GET /encryption`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct EncryptionView {
    pub enabled: bool,
    /// Whether all data is encrypted with the current `key`.
    pub settled: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// Earlier keys that are still used for some of the data.
    pub old_keys: Vec<String>,
    /// Id of the key-encryption key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_encryption_key: Option<String>,
    /// Log files that are still to be encrypted with the new key.
    pub log_files_left: u64,
    pub snapshots_left: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

impl ClusterView {
    /// Returns a warning if the leader has had pending entries for five seconds without committing any.
    pub fn stalled_leader(&self) -> Option<String> {
        let (leader, seconds) = (self.leader?, self.commit_wait_ms / 1000);
        (seconds >= 5).then(|| format!("node {leader} leads, but has committed nothing for {seconds} s"))
    }

    /// The role of a member; empty if it is unknown. The role that a member reports may be a second old, so [`Self::leader`] takes precedence.
    pub fn role_of<'a>(&self, member: &'a MemberView) -> &'a str {
        match member.role.as_deref().unwrap_or_default() {
            _ if member.leader => "leader",
            "leader" if self.leader.is_some() => "follower",
            role => role,
        }
    }
}

impl MemberView {
    /// Describes the member's problem, such as being unreachable. Returns `None` if it has no problem.
    pub fn fault(&self) -> Option<&str> {
        let known = self.problem.as_deref().or(self.unreachable.as_deref());
        known.or((!self.healthy).then_some("it does not answer"))
    }
}

/// The response of a request that changes the members or the leader.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "MemberResult")]
pub struct MemberChangeResponse {
    pub id: u64,
    /// `invited`, `promoted`, `removed`, `moved` or `leads`.
    pub done: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub valid_until: Option<String>,
}
