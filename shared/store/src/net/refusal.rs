//! Reasons why two nodes refuse to talk to each other, mostly configuration mistakes. They are sent to the other node, and each text says
//! what to do. A refused call had no effect.
use serde::{Deserialize, Serialize};
use ursa_state::HistoryId;
use uuid::Uuid;

/// Why a call was refused. `Display` is written for the operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(tag = "refusal", rename_all = "snake_case")]
pub enum PeerCallRejection {
    /// A different member responds at the configured address of a member.
    #[error("at the address of node {asked} node {is} answers: correct the address of node {asked} in the list of members")]
    OtherNode { asked: u64, is: u64 },
    /// The caller's node id differs from the one in its certificate.
    #[error("node {says} came with the certificate of node {is}: give each node its own certificate")]
    OtherCertificate { says: u64, is: u64 },
    /// The certificate is not from this cluster's CA, or names no node of the cluster.
    #[error(
        "the certificate of the other side is not one of this cluster ({reason}): give all nodes certificates of the same cluster CA, and \
         check that the addresses of the members are theirs"
    )]
    ForeignCertificate { reason: String },
    /// The node's certificate expired while the node was down, or a clock is wrong.
    #[error(
        "the certificate of {whose} has expired: make a new one (`global-cp pki node`) and put its files in the place of the old ones, where \
         they are found within a minute; if it should still be valid, correct the clocks"
    )]
    Expired { whose: String },
    /// The two nodes belong to different Raft groups, which were founded or restored separately.
    #[error(
        "node {node} belongs to history {theirs}, this node to {ours}: they hold different data and are never mixed; decide which one is \
         right, and let the other node rejoin with an empty data folder (under a new id, if its own was ever removed there)"
    )]
    OtherHistory { node: u64, ours: HistoryId, theirs: HistoryId },
    /// The node has lost its original data folder, whose id the group has recorded.
    #[error(
        "the group knows node {node} with another data folder; a node that has lost its folder has also lost its votes and log entries, and must \
         not vote: run it on that very folder if it still exists (a backup of it will not do, it is older), or remove node {node} from the \
         group and add a new one with an empty folder under an id that was never used"
    )]
    OtherFolder { node: u64 },
    /// The node runs on an old copy of its data folder.
    #[error(
        "the data folder of node {node} is not the one that the group has seen last: it is a copy or a restored backup, or another copy has run \
         since; run the node in one place only, on the folder it ran on last, or remove it from the group and add a new one with an empty folder \
         under an id that was never used"
    )]
    OlderCopy { node: u64 },
    /// The log of the node is shorter than what the node had acknowledged.
    #[error(
        "node {node} has come back without entries of its log that it had confirmed (it had those up to {had}, it has {}): its log was cut \
         short, so it must neither vote nor be counted on: put back the files of its data folder as they were, or remove node {node} from the \
         group and add a new one with an empty folder under an id that was never used",
        has.map_or_else(|| "none".to_owned(), |has| format!("those up to {has}"))
    )]
    Shortened { node: u64, had: u64, has: Option<u64> },
    /// The node's program does not know the feature level of the group.
    #[error(
        "node {node} runs a version that knows feature levels {min} to {max}, and the group is at level {level}: install the version that the \
         other nodes run on node {node}"
    )]
    Level { node: u64, level: u32, min: u32, max: u32 },
    /// Two processes run on copies of one data folder.
    #[error("node {node} runs twice, on copies of one data folder: stop one of them for good")]
    Doubled { node: u64 },
    /// The node is new or has just restarted, so the rejecting member does not know its current instance id. The node must durably store
    /// the id in `known`, and then retry. Only then does the member record the current id.
    #[error("node {node} has just started and introduces itself")]
    Introduce {
        node: u64,
        /// The instance id that the rejecting member has recorded for the node so far.
        known: Option<Uuid>,
    },
    /// The node has a certificate of the cluster but is not a member of the group.
    #[error(
        "node {node} is not a member of the group as far as node {here} knows: add it to the group first; if it has been added while node {here} \
         was unreachable, add it to the list of members of node {here} too"
    )]
    NotMember { node: u64, here: u64 },
    /// The node has left the group.
    #[error(
        "node {node} was removed from the group of history {history}, takes no part in it any more, and its id is not used again: stop it for \
         good; to use the machine anew, give it an empty folder and an id that was never used, and add that one"
    )]
    HasLeft { node: u64, history: HistoryId },
    /// Two nodes that are founding the group are configured with different lists of members.
    #[error(
        "node {node} is configured with the members {theirs}, this node with {ours}: give all nodes the same list of members, then the group \
         is founded"
    )]
    OtherMembers { node: u64, ours: String, theirs: String },
    /// The call needs a write, and the disk refuses it.
    #[error("the disk of node {node} refuses writes at the moment ({reason})")]
    DiskRefuses { node: u64, reason: String },
    /// The node has started for the first time, and has not been admitted to the group yet.
    #[error("node {node} has not been admitted to the group yet")]
    NotReady { node: u64 },
    /// The store of the node is closed or closing.
    #[error("the store of node {node} has stopped")]
    Stopped { node: u64 },
    /// The call cannot be decoded.
    #[error("the call cannot be understood ({reason}): check that all nodes run compatible versions")]
    Malformed { reason: String },
}

impl PeerCallRejection {
    /// Whether the cause is temporary and needs no action.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::NotReady { .. } | Self::Stopped { .. } | Self::Introduce { .. } | Self::DiskRefuses { .. } => true,
            Self::OtherNode { .. }
            | Self::OtherCertificate { .. }
            | Self::ForeignCertificate { .. }
            | Self::Expired { .. }
            | Self::OtherHistory { .. }
            | Self::OtherFolder { .. }
            | Self::OlderCopy { .. }
            | Self::Shortened { .. }
            | Self::Level { .. }
            | Self::Doubled { .. }
            | Self::NotMember { .. }
            | Self::HasLeft { .. }
            | Self::OtherMembers { .. }
            | Self::Malformed { .. } => false,
        }
    }

    /// Whether this refusal means that the group does not accept the identity of `node`.
    pub fn evicts(&self, node: u64) -> bool {
        match self {
            Self::OtherFolder { node: it }
            | Self::OlderCopy { node: it }
            | Self::Shortened { node: it, .. }
            | Self::Doubled { node: it }
            | Self::HasLeft { node: it, .. } => *it == node,
            // Evict a node only if its version is too old for the group's feature level. If its version is too new for the reported level,
            // the member that reported the level may have outdated information.
            Self::Level { node: it, level, max, .. } => *it == node && level > max,
            _ => false,
        }
    }
}
