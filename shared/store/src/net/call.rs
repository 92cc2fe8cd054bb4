//! Types for calls between nodes: the methods, the classes of connections, and the errors.
use std::time::Duration;

use tonic::{Code, Status};

use super::PeerCallRejection;

/// The purpose of a connection to another member. Each class has its own connection, which is opened on first use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PeerConnectionClass {
    /// Heartbeats, votes, leadership transfers.
    Control,
    /// Entries of the log.
    Append,
    /// Snapshots.
    Snapshots,
    /// Proposals and read barriers that are forwarded to the leader, `Hello` requests, and membership changes.
    Requests,
    /// Calls to the program's other gRPC services, which are not part of the store.
    OtherServices,
}

/// The unary gRPC methods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Method {
    Append,
    Vote,
    PreVote,
    TransferLeader,
    Propose,
    ProposeIfCurrent,
    Barrier,
    Hello,
    Members,
    SnapshotAt,
}

/// Why a call got no usable response.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum CallError {
    /// The call did not reach the other side.
    #[error("not reached: {0}")]
    Unreachable(String),
    /// The other side runs a version without this method, so the call had no effect.
    #[error("the node does not know this call")]
    Unimplemented,
    /// The connection broke. The call may have had its effect.
    #[error("broken off: {0}")]
    Broken(String),
    /// The deadline has passed. The call may have had its effect.
    #[error("no answer within {0:?}")]
    Timeout(Duration),
    /// The other side refused the call before it did anything.
    #[error(transparent)]
    Refused(PeerCallRejection),
    /// A response arrived but cannot be used: it cannot be decoded, or its sender's identity differs from the one recorded for that member.
    /// The call may have had its effect.
    #[error("invalid response: {0}")]
    InvalidResponse(PeerCallRejection),
}

/// Translates a gRPC status. tonic reports `Unavailable` when there is no connection, and other codes when a connection breaks during a
/// call.
pub(crate) fn call_error(status: &Status) -> CallError {
    let text = ursa_runtime::error::ErrorChain(status).to_string();
    match status.code() {
        Code::Unavailable => CallError::Unreachable(text),
        Code::Unimplemented => CallError::Unimplemented,
        _ => CallError::Broken(text),
    }
}
