//! The replicated state machine: revisions, preconditions, ownership, history and request ids. Every replica runs it, and runs it again at replay, so
//! it is pure and deterministic: no Raft, disk, clock, randomness, floats or hash-map order.
//!
//! - [`change`]: [`StoreCommand`], [`Changeset`], [`WriteOp`] and their results.
//! - [`state`]: [`StoreState::apply`], which applies a log entry.
//! - [`snapshot`]: the whole state as bytes.
//! - [`view`]: [`StoreView`], an immutable view at one revision. All consumers read from views.
//! - [`history`]: stores what earlier revisions changed. [`past`] reads it.
//! - [`recovery`]: starts a new history after a restore or the loss of a majority. [`origin`] records where it came from.
//! - [`records`]: the records that control planes keep for themselves.
//! - [`weight`]: the size of a resource, for limits.
//! - `preview`: dry runs of a changeset.
//! - `requests`: the results of recent requests, for retries.
//! - `tagged`: fast deserialization of commands.
//! - [`observed`]: the observed tier, which is kept in memory and never written to the Raft log.
//! - [`catalog`]: one interface for reading both tiers.
//! - [`events`]: human-readable records of what happened.
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests may wait and measure")
)]

mod basis;
pub mod catalog;
pub mod change;
pub mod events;
pub mod history;
pub mod observed;
pub mod origin;
pub mod past;
mod preview;
pub mod records;
pub mod recovery;
mod requests;
pub mod snapshot;
pub mod state;
mod tagged;
pub mod view;
pub mod weight;

pub use basis::CommitCondition;
pub use catalog::{ControlPlaneRole, ResourceCatalog};
pub use change::{
    ApplyOutcome, Changeset, ChangesetMode, GlobalRevision, HistoryId, PutOp, RequestId, ResourceChange, Revision, RevisionChanges,
    StoreCommand, WriteOp, WriteOpError, WriteOpResult, WritePrecondition, pieces,
};
pub use history::{MAX_BYTES, MAX_REVISIONS, RECENT_REVISIONS, RetainedHistorySize};
pub use observed::{ObservedStateStore, ObservedStateView, ObservedWriteAuthority};
pub use origin::{HistoryOrigin, HistoryOriginKind};
pub use past::{ChangeOperation, HistoryReadError, HistoryReader, HistoryRetention, KeyFilter, LogEntry};
pub use recovery::{NewHistoryParams, REVISION_GAP};
pub use requests::{MAX_REQUESTS, MIN_REQUESTS, REQUEST_MILLIS};
pub use snapshot::SnapshotError;
pub use state::StoreState;
pub use view::{RevisionCompacted, StoreView};
