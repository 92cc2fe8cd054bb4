//! The interface to the state of a control plane. The programs implement it on ursa-store, tests in memory.

use std::{future::Future, pin::Pin, sync::Arc};

use serde_json::Value;
use tokio::sync::watch;
use ursa_model::{Resource, ZoneName};
use ursa_questions::question::DiagnosticQueryHandler;
use ursa_runtime::TaskGroup;
use ursa_state::{
    ApplyOutcome, Changeset, CommitCondition, ObservedStateView, ResourceCatalog, StoreView,
    events::{EventFilter, StoredEvent},
};

pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// How up to date a view must be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReadFreshness {
    /// The view contains every write that any node had acknowledged before the request.
    #[default]
    Linearizable,
    /// The newest view of this node, which may be behind the others.
    Stale,
}

/// Error: the store is temporarily unavailable. Nothing was changed, and the request can be retried.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the store is not available: {reason}")]
pub struct StoreUnavailable {
    /// A fixed text for the client, such as `there is no leader`.
    pub reason: &'static str,
    /// The leader's address or id, if another node is known to be the leader.
    pub leader: Option<String>,
}

/// Why a changeset was not committed, or may not have been. A failed precondition is not an error here: see [`ApplyOutcome::rejected`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    #[error(transparent)]
    Unavailable(#[from] StoreUnavailable),
    /// The changeset may still be committed. A retry with the same request id gets the first result.
    #[error("the outcome of the proposal is unknown")]
    Unknown,
    #[error("the changeset has {bytes} bytes, more than {limit}")]
    TooLarge { bytes: usize, limit: usize },
    /// There is no space to store the changeset, and nothing was changed. The text is shown to the client, and says what to do.
    #[error("{0}")]
    NoSpace(String),
    /// A node or a zone runs a version that cannot take the change, and nothing was changed. The text names it.
    #[error("{0}")]
    Unsupported(String),
}

/// An error from `ApiBackend::propose_on`. That method commits a changeset that was prepared from a possibly outdated view. The error means
/// that the changeset was not committed, or that its outcome is unknown.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProvisionalProposeError {
    /// No leader has confirmed the view, so it may have been outdated. Nothing was changed.
    #[error("no leader has confirmed this node's view")]
    Deposed,
    /// The view was outdated, and this node has caught up since. Nothing was changed. Plan the write again on this node's view, and
    /// propose it with this basis.
    #[error("this node's view was outdated")]
    Behind(CommitCondition),
    /// The leader has changed or did not respond, and the changeset may still be committed.
    #[error("the leader has changed or did not respond, so the outcome of the proposal is unknown")]
    OutcomeUnknown,
    #[error(transparent)]
    Failed(#[from] ProposeError),
}

/// Read access to the recorded events. Every read has its own deadline.
pub trait EventLogReader: Send + Sync + 'static {
    /// Up to `limit` events with ids below `than`, newest first.
    fn older(&self, filter: EventFilter, than: Option<u64>, limit: usize) -> BoxFuture<'_, Result<Vec<StoredEvent>, StoreUnavailable>>;

    /// Up to `limit` events with ids above `than`, oldest first. Also returns the id up to which the result is complete.
    fn newer(&self, filter: EventFilter, than: u64, limit: usize) -> BoxFuture<'_, Result<(Vec<StoredEvent>, u64), StoreUnavailable>>;

    /// A receiver that changes whenever new events can be read.
    fn newest(&self) -> watch::Receiver<u64>;

    /// Returns the task group that runs the tasks which stream events to clients.
    fn tasks(&self) -> &TaskGroup;
}

/// The interface through which the API reads and writes a control plane's state. Every method enforces its own timeout.
pub trait ApiBackend: Send + Sync + 'static {
    /// Returns a snapshot of both the durable resources and the observed (in-memory) resources.
    fn catalog(&self, freshness: ReadFreshness) -> BoxFuture<'_, Result<ResourceCatalog, StoreUnavailable>>;

    /// Commits a changeset and waits until this node has applied it.
    fn propose(&self, set: Changeset) -> BoxFuture<'_, Result<ApplyOutcome, ProposeError>>;

    /// Returns this node's own view, without asking the other nodes. Returns `None` if no such view is available.
    ///
    /// The view may be outdated. Use it only to prepare a write, and commit that with [`ApiBackend::propose_on`] and the returned basis. A successful commit
    /// proves that the view was current.
    fn provisional(&self) -> BoxFuture<'_, Option<(ResourceCatalog, CommitCondition)>> {
        Box::pin(std::future::ready(None))
    }

    /// Like [`ApiBackend::propose`], but commits only if the view that came with `basis` was up to date.
    fn propose_on(&self, _basis: CommitCondition, set: Changeset) -> BoxFuture<'_, Result<ApplyOutcome, ProvisionalProposeError>> {
        Box::pin(async move { Ok(self.propose(set).await?) })
    }

    /// If this node's disk refuses writes, returns the reason and what to do about it.
    fn refusing(&self) -> Option<String> {
        None
    }

    /// Returns a resource's status if the control plane computes that status on each read. With `None`, the caller uses the stored status.
    fn status(&self, _resource: &Resource) -> Option<Value> {
        None
    }

    /// Returns a receiver that wakes on each change of the observed (in-memory) resources.
    fn observed(&self) -> watch::Receiver<ObservedStateView> {
        watch::channel(ObservedStateView::default()).1
    }

    /// Returns a receiver for the store's newest view, and the task group in which to run the clients' watches. Returns `None` if watching is not supported.
    fn views(&self) -> Option<(watch::Receiver<StoreView>, TaskGroup)> {
        None
    }

    /// The recorded events; `None` if none are recorded.
    fn events(&self) -> Option<Arc<dyn EventLogReader>> {
        None
    }

    /// The service that queries running proxies, if there is one.
    fn respondent(&self) -> Option<Arc<dyn DiagnosticQueryHandler>> {
        None
    }

    /// At the global control plane, returns the zones whose Dataplanes are unknown because the zones have not connected yet. While this list is not empty, no
    /// Mesh can be deleted, because it may still have proxies.
    fn unknown_zones(&self) -> Vec<ZoneName> {
        Vec::new()
    }
}
