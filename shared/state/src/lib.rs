//! What a committed changeset does: revisions, preconditions, ownership, history, request ids. Pure and deterministic: no
//! Raft, no disk, no clock, no randomness, no floats, no hash-map order, because every replica runs it and runs it again at replay.
//!
//! - [`change`]: the vocabulary: [`Command`], [`Changeset`], [`Op`] and what comes of them.
//! - [`state`]: [`State::apply`], the one function that changes anything; [`snapshot`]: all of it as bytes.
//! - [`view`]: [`View`], an immutable view at one revision; all consumers work on views.
//! - [`history`]: what earlier revisions changed; [`past`]: reading it.
//! - [`recovery`]: a history that goes on from another one, after a restore or the loss of a majority; [`origin`]: where it comes from.
//! - [`weight`]: how much a resource counts. - `preview`: what a changeset would do.
//! - `requests`: which requests were answered already. - `tagged`: reading commands without a detour.
//! - [`observed`]: the observed tier, kept in memory and never a Raft entry.
//! - [`catalog`]: both tiers behind one set of reads. - [`events`]: what happened, in words for people.
//! - [`question`]: what a running proxy is asked, and who answers.
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests may wait and measure")
)]

pub mod catalog;
pub mod change;
pub mod events;
pub mod history;
pub mod observed;
pub mod origin;
pub mod past;
mod preview;
pub mod question;
pub mod recovery;
mod requests;
pub mod snapshot;
pub mod state;
pub mod survey;
mod tagged;
pub mod view;
pub mod weight;

pub use catalog::{Catalog, Role};
pub use change::{
    Applied, Change, Changeset, Command, Expect, GlobalRevision, HistoryId, Mode, Op, OpError, OpResult, Put, RequestId, Revision,
    RevisionChanges, pieces,
};
pub use history::{Kept, MAX_BYTES, MAX_REVISIONS, RECENT};
pub use observed::{Authority, Observed, ObservedView};
pub use origin::{By, HistoryOrigin};
pub use past::{LogEntry, Operation, Past, PastError, Retention, Wanted};
pub use recovery::{GAP, RecoveryOrigin};
pub use requests::{MAX_REQUESTS, MIN_REQUESTS, REQUEST_MILLIS};
pub use snapshot::SnapshotError;
pub use state::State;
pub use view::{Compacted, View};
