//! The interfaces that a control plane implements to use zone sync: the content to send, the storage, and the authentication of zones. This
//! crate has no store and no keys of its own.

use std::{fmt, time::Duration};

use futures::future::BoxFuture;
use tokio::sync::watch;
use ursa_model::ZoneName;
use ursa_state::{ApplyOutcome, Changeset, ControlPlaneRole, ObservedStateStore, ResourceCatalog, StoreView};

/// Provides the control plane's durable and in-memory (observed) resources, and a notification for every change. Each clone tracks changes
/// independently.
#[derive(Clone, Debug)]
pub struct ResourceSource {
    role: ControlPlaneRole,
    durable: watch::Receiver<StoreView>,
    observed: ObservedStateStore,
    observed_changes: watch::Receiver<ursa_state::ObservedStateView>,
}

impl ResourceSource {
    /// Creates a source. `durable` must publish a revision before the write that created it returns ([`ChangesetSink::apply`]).
    pub fn new(role: ControlPlaneRole, durable: watch::Receiver<StoreView>, observed: ObservedStateStore) -> Self {
        let observed_changes = observed.subscribe();
        Self {
            role,
            durable,
            observed,
            observed_changes,
        }
    }

    /// The newest state. Marks it as seen by [`ResourceSource::changed`].
    pub fn catalog(&mut self) -> ResourceCatalog {
        ResourceCatalog {
            role: self.role,
            durable: self.durable.borrow_and_update().clone(),
            observed: self.observed_changes.borrow_and_update().clone(),
        }
    }

    /// The newest state, without marking it as seen.
    pub fn peek(&self) -> ResourceCatalog {
        ResourceCatalog {
            role: self.role,
            durable: self.durable.borrow().clone(),
            observed: self.observed_changes.borrow().clone(),
        }
    }

    /// Returns a receiver of the durable resources alone.
    pub fn views(&self) -> watch::Receiver<StoreView> {
        self.durable.clone()
    }

    /// Returns the handle for writing to the observed tier, which holds the resources that are kept only in memory.
    pub fn observed(&self) -> &ObservedStateStore {
        &self.observed
    }

    /// Waits until the durable or the in-memory state has changed since the last call of [`ResourceSource::catalog`]. Returns `false` once the
    /// store is closed, after which nothing changes. Cancel-safe.
    pub async fn changed(&mut self) -> bool {
        tokio::select! {
            durable = self.durable.changed() => durable.is_ok(),
            observed = self.observed_changes.changed() => observed.is_ok(),
        }
    }
}

/// Why a changeset was not stored, or why that is unknown.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangesetSinkError {
    /// The changeset was not stored, or the outcome is unknown. It may be proposed again with the same request id.
    #[error("the store is not available: {0}")]
    Unavailable(String),
    /// The changeset was not stored, because a disk is full or read-only. It may be proposed again, and succeeds once there is space.
    #[error("the store has no room: {0}")]
    NoSpace(String),
    /// The store will never accept the changeset.
    #[error("the store refused it: {0}")]
    Refused(String),
}

/// A place to store what a peer sent.
pub trait ChangesetSink: Send + Sync + 'static {
    /// Stores a changeset durably. When it returns, the views given to [`ResourceSource`] contain it.
    fn apply(&self, set: Changeset) -> BoxFuture<'_, Result<ApplyOutcome, ChangesetSinkError>>;

    /// Linearizable read barrier: returns once the views given to [`ResourceSource`] contain every write that was answered before this call. The first
    /// response on a new stream waits for it.
    fn barrier(&self) -> BoxFuture<'_, Result<(), ChangesetSinkError>>;
}

/// Why a zone's authentication failed. The messages never contain any part of a token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ZoneAuthDenied {
    /// A token is required, but the zone sent none.
    Missing,
    /// The token is rejected, for this reason.
    Invalid(String),
    /// The token is valid, but for another zone.
    OtherZone { token_zone: String },
}

impl fmt::Display for ZoneAuthDenied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Missing => f.write_str("a zone token is required in metadata authorization"),
            Self::Invalid(why) => write!(f, "the zone token is not accepted: {why}"),
            Self::OtherZone { token_zone } => write!(f, "the token is for zone {token_zone:?}"),
        }
    }
}

/// Authenticates zones. It is called once per stream and per health check, so it must be quick and do no I/O.
pub trait ZoneAuth: Send + Sync + 'static {
    /// Checks that `token` is valid for `zone`. `token` is the value of the metadata `authorization`, without `Bearer `.
    ///
    /// # Errors
    /// [`ZoneAuthDenied`], whose message is sent to the peer.
    fn check(&self, zone: &ZoneName, token: Option<&str>) -> Result<(), ZoneAuthDenied>;

    /// Returns the reason if a token that was accepted at `accepted` has since been revoked, or has lost its signing key.
    fn revoked(&self, _token: &str, _accepted: time::OffsetDateTime) -> Option<ZoneAuthDenied> {
        None
    }
}

/// Reports this node's contact with its group. A node that has had no quorum for a long time may have stale state.
pub trait QuorumMonitor: Send + Sync + 'static {
    /// Returns the time since this node last had contact with a quorum, on a monotonic clock. For a leader, that is the last response of a
    /// majority. For a follower, it is the last message from its leader. Before the first contact it counts from startup, and for a single node it
    /// is zero. It must be quick and do no I/O.
    fn since_contact(&self) -> Duration;
}

/// The `QuorumMonitor` implementation for a single-node group, which always has a quorum.
#[derive(Clone, Copy, Debug, Default)]
pub struct SingleNodeQuorum;

impl QuorumMonitor for SingleNodeQuorum {
    fn since_contact(&self) -> Duration {
        Duration::ZERO
    }
}
