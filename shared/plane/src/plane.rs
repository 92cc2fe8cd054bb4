//! The state of one control plane as the REST API and KDS see it: the replicated store and the observed tier.

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::watch;
use ursa_backend::{
    ApiBackend, BoxFuture, CONTROL_PLANE, EventLogReader, ProposeError, ProvisionalProposeError, ReadFreshness, StoreUnavailable,
};
use ursa_model::{
    Kind, Resource, ResourceKey, ZoneName,
    capabilities::{CapabilityScope, ReleaseCapability},
};
use ursa_questions::question::DiagnosticQueryHandler;
use ursa_runtime::{CancellationToken, TaskGroup};
use ursa_state::{
    ApplyOutcome, Changeset, CommitCondition, ControlPlaneRole, ObservedStateStore, ObservedStateView, ResourceCatalog, Revision,
    StoreView,
    observed::{ObservedReplicaOwner, OfflineAwareViewBuilder},
};
use ursa_store::{Error, Store};
use ursa_sync::{ChangesetSink, ChangesetSinkError, ResourceSource};

use crate::capabilities;

/// A function that computes the status of a resource.
type Status = dyn Fn(&Resource) -> Option<Value> + Send + Sync;

/// A second storage for resources besides the store: in Kubernetes, the API server.
pub trait SecondaryResourceStore: Send + Sync + 'static {
    /// Waits until this storage has the resources with these keys, as of `revision`.
    fn hold(&self, keys: Vec<ResourceKey>, revision: Revision) -> BoxFuture<'_, Result<(), String>>;
}

/// The store and the observed tier of a control plane. Clones share them.
#[derive(Clone)]
pub struct ControlPlane {
    pub role: ControlPlaneRole,
    pub store: Store,
    pub observed: ObservedStateStore,
    events: Option<Arc<dyn EventLogReader>>,
    /// Owns the tasks of clients that watch lists.
    clients: Option<TaskGroup>,
    status: Arc<OnceLock<Box<Status>>>,
    copies: Arc<OnceLock<Box<dyn SecondaryResourceStore>>>,
    respondent: Arc<OnceLock<Arc<dyn DiagnosticQueryHandler>>>,
    /// The latest snapshot of the observed state, in the form that is served to readers such as the REST API.
    shown: Arc<Mutex<OfflineAwareViewBuilder>>,
    shown_changes: Arc<watch::Sender<ObservedStateView>>,
}

impl ControlPlane {
    pub fn new(role: ControlPlaneRole, store: Store, observed: ObservedStateStore) -> Self {
        Self {
            role,
            store,
            observed,
            events: None,
            clients: None,
            status: Arc::default(),
            copies: Arc::default(),
            respondent: Arc::default(),
            shown: Arc::default(),
            shown_changes: Arc::new(watch::Sender::new(ObservedStateView::default())),
        }
    }

    /// Sets a function that computes a resource's status on request, instead of the stored status. Only the first call counts.
    pub fn show_status(&self, status: impl Fn(&Resource) -> Option<Value> + Send + Sync + 'static) {
        let _is_first = self.status.set(Box::new(status)).is_ok();
    }

    /// Registers `copies` as the secondary store. Client writes then wait until the secondary store has them too. Writes that are synced
    /// from the global do not wait, because the global sends them again if they are missing. Only the first call has an effect.
    pub fn set_secondary_store(&self, copies: impl SecondaryResourceStore) {
        let _is_first = self.copies.set(Box::new(copies)).is_ok();
    }

    /// Sets the component that answers queries about running proxies. Only the first call has an effect.
    pub fn answer_questions(&self, respondent: Arc<dyn DiagnosticQueryHandler>) {
        let _is_first = self.respondent.set(respondent).is_ok();
    }

    /// Adds the events that `GET /events` reads.
    pub(crate) fn with_events(mut self, events: Option<Arc<dyn EventLogReader>>) -> Self {
        self.events = events;
        self
    }

    /// Enables watches on lists. The watches run in the task group `tasks`.
    pub(crate) fn with_clients(mut self, tasks: &TaskGroup) -> Self {
        self.clients = Some(tasks.clone());
        self
    }

    /// Returns the observed state for readers such as the REST API. A zone appears offline if no node currently confirms its state. The
    /// result is cached until the next change.
    fn shown(&self) -> ObservedStateView {
        let newest = self.observed.view();
        self.shown.lock().of(&newest)
    }

    fn with_observed(&self, durable: StoreView) -> ResourceCatalog {
        ResourceCatalog {
            role: self.role,
            durable,
            observed: self.shown(),
        }
    }

    /// If this node is the leader, returns its own view and its Raft term. Commit what was planned on that view with
    /// [`ApiBackend::propose_on`] and [`CommitCondition::Leader`].
    pub async fn lead(&self) -> Option<(ResourceCatalog, u64)> {
        match self.provisional().await? {
            (catalog, CommitCondition::Leader { term }) => Some((catalog, term)),
            (_, CommitCondition::Follower { .. } | CommitCondition::CaughtUp { .. }) => None,
        }
    }

    /// Publishes the observed state to readers such as the REST API after each change, until cancelled.
    pub fn run_shown(self, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut changes = self.observed.subscribe();
            loop {
                changes.mark_unchanged();
                self.shown_changes.send_replace(self.shown());
                tokio::select! {
                    biased;
                    () = cancel.cancelled() => return,
                    _ = changes.changed() => {}
                }
            }
        })
    }

    /// Returns the source from which KDS reads the durable and the observed tier.
    pub fn source(&self) -> ResourceSource {
        ResourceSource::new(self.role, self.store.subscribe(), self.observed.clone())
    }

    /// Proposes a changeset. A failed precondition is not an error. It is returned in [`ApplyOutcome::rejected`].
    ///
    /// # Errors
    /// Any store error except [`Error::Rejected`].
    pub fn propose_to_store(&self, set: Changeset) -> BoxFuture<'_, Result<ApplyOutcome, Error>> {
        Box::pin(async move {
            let new = capabilities::new_to(&self.store, self.role, &set.ops);
            // A node that cannot store a log entry would block all later writes.
            if let Some(why) = self.refused_by_node(new.iter().copied().filter(|one| one.part == CapabilityScope::Kind)) {
                return Err(Error::Invalid(why));
            }
            let applied = self.store.propose(set).await.or_else(rejected)?;
            self.raise_level_for(&new).await;
            Ok(applied)
        })
    }

    /// Returns the reason if another node cannot take one of these capabilities.
    fn refused_by_node<'a>(&self, mut used: impl Iterator<Item = &'a ReleaseCapability>) -> Option<String> {
        let peers = self.store.peers()?;
        used.find_map(|capability| {
            let status = peers.status();
            let level = |node: u64| (node, status.get(&node).and_then(|peer| Some(peer.levels?.max)));
            capabilities::refused_by_node(&Vec::from_iter(peers.others().into_iter().map(level)), capability)
        })
    }

    /// Asks the other nodes for their versions if what this node knows of them would refuse a user's change.
    async fn refresh_versions(&self, set: &Changeset) {
        let Some(peers) = self.store.peers() else { return };
        let new = capabilities::new_to(&self.store, self.role, &set.ops);
        if set.actor != CONTROL_PLANE && self.refused_by_node(new.into_iter()).is_some() {
            peers.ask_levels().await;
        }
    }

    /// Refuses a user's change if a node or a zone would ignore a part that protects. Returns the parts that need a higher feature level.
    fn check_capabilities(&self, set: &Changeset) -> Result<Vec<&'static ReleaseCapability>, ProposeError> {
        let new = capabilities::new_to(&self.store, self.role, &set.ops);
        let by_zone = || {
            let has_mesh = self.role == ControlPlaneRole::Global && set.ops.iter().any(|op| op.key().kind() == Kind::Mesh);
            has_mesh.then(|| capabilities::refused_by_zone(&self.source().peek(), &set.ops))?
        };
        // The default resources are written before all nodes may have started.
        match self.refused_by_node(new.iter().copied()).or_else(by_zone) {
            Some(why) if set.actor != CONTROL_PLANE => Err(ProposeError::Unsupported(why)),
            _ => Ok(new),
        }
    }

    /// Raises the feature level after a write that needs it. The leader of a group does that in the background.
    async fn raise_level_for(&self, new: &[&ReleaseCapability]) {
        if new.is_empty() {
            return;
        }
        if let Some(peers) = self.store.peers() {
            peers.check_level_now();
        } else if let Err(error) = self.store.raise_level().await {
            tracing::warn!(%error, "the feature level is not raised until the next start");
        }
    }

    /// Proposes a changeset, and waits until the [`SecondaryResourceStore`] has it too, if there is one.
    ///
    /// # Errors
    /// Fails as [`ControlPlane::propose_to_store`] does. Returns [`Error::Unknown`] if the write to the secondary store fails, although the change is
    /// already committed in the primary store.
    pub fn propose_everywhere(&self, set: Changeset) -> BoxFuture<'_, Result<ApplyOutcome, Error>> {
        Box::pin(async move {
            let Some(copies) = self.copies.get() else {
                return self.propose_to_store(set).await;
            };
            let keys = set.ops.iter().map(|op| op.key().clone()).collect();
            let applied = self.propose_to_store(set).await?;
            if applied.rejected.is_none() {
                copies.hold(keys, applied.revision).await.map_err(Error::Unknown)?;
            }
            Ok(applied)
        })
    }

    /// Converts a store error into the error for a failed read. If this node's disk rejects writes, the message tells the client to ask
    /// another node, because this node's data is out of date.
    fn not_read(&self, error: Error) -> StoreUnavailable {
        match error {
            Error::Unavailable(_) if self.store.refusing().is_some() => StoreUnavailable {
                reason: "the disk of this node refuses writes, so the node is behind: ask another node, and make room here",
                leader: None,
            },
            other => unavailable(other),
        }
    }
}

fn unavailable(error: Error) -> StoreUnavailable {
    match error {
        Error::NotLeader { leader, .. } => StoreUnavailable {
            reason: "this node is not the leader",
            leader: leader.map(|id| id.to_string()),
        },
        Error::Stopped(_) => StoreUnavailable {
            reason: "the store has stopped",
            leader: None,
        },
        Error::Full { .. } | Error::NoSpace(_) => StoreUnavailable {
            reason: "a disk refuses writes: make room in its file system, or make it writable again",
            leader: None,
        },
        Error::Unavailable(_) | Error::Unknown(_) | Error::Rejected { .. } | Error::TooLarge { .. } | Error::Invalid(_) => {
            StoreUnavailable {
                reason: "the store has no quorum or did not answer in time",
                leader: None,
            }
        }
    }
}

impl ApiBackend for ControlPlane {
    fn catalog(&self, freshness: ReadFreshness) -> BoxFuture<'_, Result<ResourceCatalog, StoreUnavailable>> {
        Box::pin(async move {
            let durable = match freshness {
                ReadFreshness::Linearizable => self.store.read().await.map_err(|error| self.not_read(error))?,
                ReadFreshness::Stale => self.store.view(),
            };
            Ok(self.with_observed(durable))
        })
    }

    fn status(&self, resource: &Resource) -> Option<Value> {
        self.status.get()?(resource)
    }

    /// Subscribes to the observed state. On a global control plane, this is the view that [`ControlPlane::run_shown`] publishes. In a zone, it is
    /// the observed tier itself.
    fn observed(&self) -> watch::Receiver<ObservedStateView> {
        match self.role {
            ControlPlaneRole::Global => self.shown_changes.subscribe(),
            ControlPlaneRole::Zone => self.observed.subscribe(),
        }
    }

    fn views(&self) -> Option<(watch::Receiver<StoreView>, TaskGroup)> {
        Some((self.store.subscribe(), self.clients.clone()?))
    }

    fn events(&self) -> Option<Arc<dyn EventLogReader>> {
        self.events.clone()
    }

    fn respondent(&self) -> Option<Arc<dyn DiagnosticQueryHandler>> {
        self.respondent.get().cloned()
    }

    /// At the global control plane, returns the zones for which no node has up-to-date observed state. The Dataplanes of these zones may
    /// have changed unnoticed.
    fn unknown_zones(&self) -> Vec<ZoneName> {
        if self.role != ControlPlaneRole::Global {
            return Vec::new();
        }
        let observed = self.observed.view();
        let known = |zone: &str| {
            observed
                .copy_of(zone)
                .is_some_and(|copy| copy.holder != ObservedReplicaOwner::Nobody)
        };
        self.store
            .view()
            .list(Kind::Zone)
            .filter(|z| !known(z.name()))
            .filter_map(|z| z.name().parse().ok())
            .collect()
    }

    fn propose(&self, set: Changeset) -> BoxFuture<'_, Result<ApplyOutcome, ProposeError>> {
        Box::pin(async move {
            self.refresh_versions(&set).await;
            self.check_capabilities(&set)?;
            self.propose_everywhere(set).await.map_err(not_proposed)
        })
    }

    fn provisional(&self) -> BoxFuture<'_, Option<(ResourceCatalog, CommitCondition)>> {
        Box::pin(async move {
            // With a secondary store, do not offer this fast path. A write that uses the provisional view would not wait until the
            // secondary store has the change.
            if self.copies.get().is_some() {
                return None;
            }
            let (basis, durable) = self.store.provisional().await?;
            Some((self.with_observed(durable), basis))
        })
    }

    fn refusing(&self) -> Option<String> {
        self.store.refusing().map(|why| Error::NoSpace(why).to_string())
    }

    fn propose_on(&self, basis: CommitCondition, set: Changeset) -> BoxFuture<'_, Result<ApplyOutcome, ProvisionalProposeError>> {
        Box::pin(async move {
            self.refresh_versions(&set).await;
            let new = self.check_capabilities(&set)?;
            match self.store.propose_on(basis, set).await {
                Ok(applied) => {
                    self.raise_level_for(&new).await;
                    Ok(applied)
                }
                Err(ursa_store::LeaderWriteError::Deposed) => Err(ProvisionalProposeError::Deposed),
                Err(ursa_store::LeaderWriteError::Behind(basis)) => Err(ProvisionalProposeError::Behind(basis)),
                Err(ursa_store::LeaderWriteError::OutcomeUnknown(_)) => Err(ProvisionalProposeError::OutcomeUnknown),
                Err(ursa_store::LeaderWriteError::Failed(error)) => {
                    rejected(error).map_err(|error| ProvisionalProposeError::Failed(not_proposed(error)))
                }
            }
        })
    }
}

/// Converts the error for a failed precondition into an `Ok` result. Other errors stay errors.
fn rejected(error: Error) -> Result<ApplyOutcome, Error> {
    match error {
        Error::Rejected { op, reason, revision } => Ok(ApplyOutcome {
            revision,
            results: Vec::new(),
            rejected: Some((op, reason)),
        }),
        other => Err(other),
    }
}

fn not_proposed(error: Error) -> ProposeError {
    match error {
        Error::TooLarge { bytes, limit } => ProposeError::TooLarge { bytes, limit },
        Error::Unknown(_) => ProposeError::Unknown,
        full @ (Error::NoSpace(_) | Error::Full { .. }) => ProposeError::NoSpace(full.to_string()),
        other => ProposeError::Unavailable(unavailable(other)),
    }
}

/// Converts a store error for zone sync. Set `elsewhere` if another node may have disk space. A full disk is then reported as unavailable, so that the peer
/// connects to another node.
fn not_stored(error: &Error, elsewhere: bool) -> ChangesetSinkError {
    let why = error.to_string();
    match error {
        Error::TooLarge { .. } | Error::Invalid(_) => ChangesetSinkError::Refused(why),
        Error::Full { .. } => ChangesetSinkError::NoSpace(why),
        Error::NoSpace(_) if !elsewhere => ChangesetSinkError::NoSpace(why),
        _ => ChangesetSinkError::Unavailable(why),
    }
}

impl ChangesetSink for ControlPlane {
    fn apply(&self, set: Changeset) -> BoxFuture<'_, Result<ApplyOutcome, ChangesetSinkError>> {
        Box::pin(async move {
            self.propose_to_store(set).await.map_err(|error| {
                let elsewhere = self.store.peers().is_some() && self.store.refusing().is_some();
                not_stored(&error, elsewhere)
            })
        })
    }

    fn barrier(&self) -> BoxFuture<'_, Result<(), ChangesetSinkError>> {
        Box::pin(async move {
            self.store
                .read()
                .await
                .map(drop)
                .map_err(|e| ChangesetSinkError::Unavailable(e.to_string()))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn store_full_makes_a_zone_wait_and_disk_full_switches_node() {
        let full = Error::Full {
            bytes: 9,
            growth: 2,
            limit: 10,
        };
        let no_space = Error::NoSpace("no space left".to_owned());
        // The store's size limit is the same on every node, so another node would reject the write too.
        assert!(matches!(not_stored(&full, true), ChangesetSinkError::NoSpace(_)));
        assert!(matches!(not_stored(&no_space, false), ChangesetSinkError::NoSpace(why) if why.contains("make room")));
        assert!(matches!(not_stored(&no_space, true), ChangesetSinkError::Unavailable(_)));
        assert!(matches!(
            not_stored(&Error::TooLarge { bytes: 9, limit: 1 }, true),
            ChangesetSinkError::Refused(_)
        ));
        assert!(matches!(
            not_stored(&Error::Unknown(String::new()), false),
            ChangesetSinkError::Unavailable(_)
        ));
    }
}
