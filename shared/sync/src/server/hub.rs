//! Provides the content for all zones' streams: one distributor for each class of zones that is connected.
//!
//! The hub follows the store, and publishes the newest snapshot of each class through a `watch`. The first snapshot that a subscriber sees is at
//! least as new as the store was when it subscribed.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use ursa_model::{Kind, ResourceKey, Timestamp, kind::StorageTier};
use ursa_state::{ControlPlaneRole, GlobalRevision, ResourceCatalog, observed::ObservedStateChange};

use crate::{
    distribution::{KdsSnapshot, KdsSnapshotBuilder},
    driver::Contents,
    mapping::{KdsMappingError, KdsPeerClass},
    metrics::SyncMetrics,
    ports::ResourceSource,
};

/// Maximum number of changed resources with which a zone can resume. A zone that missed more gets complete sets, which are cheaper because
/// they are already encoded.
const MAX_RESUMED: usize = 2000;

/// Keeps one distributor for each class of connected zones, and publishes its snapshots to their streams.
pub(super) struct Hub {
    source: ResourceSource,
    metrics: SyncMetrics,
    classes: Mutex<BTreeMap<KdsPeerClass, OfClass>>,
    problems: Mutex<BTreeMap<ResourceKey, KdsMappingError>>,
}

struct OfClass {
    distributor: KdsSnapshotBuilder,
    newest: watch::Sender<KdsSnapshot>,
}

/// A stream's subscription to the hub. It yields the newest snapshot of the resources to send to the zone.
pub(super) struct Subscription {
    newest: watch::Receiver<KdsSnapshot>,
    started: bool,
}

impl Contents for Subscription {
    async fn next(&mut self) -> Option<KdsSnapshot> {
        if self.started {
            self.newest.changed().await.ok()?;
        }
        self.started = true;
        Some(self.newest.borrow_and_update().clone())
    }
}

impl Hub {
    pub(super) fn new(source: ResourceSource, metrics: SyncMetrics) -> Self {
        Self {
            source,
            metrics,
            classes: Mutex::default(),
            problems: Mutex::default(),
        }
    }

    pub(super) fn subscribe(&self, class: &KdsPeerClass) -> Subscription {
        let catalog = self.source.peek();
        let mut classes = self.classes.lock();
        let of_class = classes.entry(class.clone()).or_insert_with(|| OfClass {
            distributor: KdsSnapshotBuilder::new(class.clone()),
            newest: watch::Sender::new(KdsSnapshot::default()),
        });
        let newest = of_class.newest.subscribe();
        of_class.refresh(&catalog);
        Subscription { newest, started: false }
    }

    /// Returns the resources that a class of zones was sent at an earlier revision of the store, so that a zone can resume from there.
    /// Returns `None` if no zone of that class is connected.
    pub(super) fn at(&self, class: &KdsPeerClass, at: GlobalRevision) -> Option<KdsSnapshot> {
        self.classes.lock().get(class)?.distributor.at(at, MAX_RESUMED)
    }

    /// Keeps all classes up to date until cancelled.
    pub(super) async fn run(&self, cancel: CancellationToken) {
        let mut source = self.source.clone();
        let mut last = source.catalog();
        self.forget_zones(&last, None);
        loop {
            tokio::select! {
                biased;
                () = cancel.cancelled() => return,
                alive = source.changed() => if !alive { return },
            }
            let catalog = source.catalog();
            self.refresh(&catalog);
            if catalog.durable.revision() != last.durable.revision() {
                self.forget_zones(&catalog, Some(&last));
            }
            last = catalog;
        }
    }

    fn refresh(&self, catalog: &ResourceCatalog) {
        let mut problems = BTreeMap::new();
        {
            let mut classes = self.classes.lock();
            classes.retain(|_, of_class| of_class.newest.receiver_count() > 0);
            for of_class in classes.values_mut() {
                of_class.refresh(catalog);
                problems.extend(of_class.distributor.problems().iter().map(|(k, p)| (k.clone(), p.clone())));
            }
        }
        let mut known = self.problems.lock();
        if *known != problems {
            for (key, problem) in problems.iter().filter(|(key, problem)| known.get(key) != Some(problem)) {
                tracing::warn!(resource = %key, "{problem}");
            }
            let quarantined = problems
                .values()
                .filter(|p| matches!(p, KdsMappingError::Quarantined { .. }))
                .count();
            self.metrics.quarantined.set(i64::try_from(quarantined).unwrap_or(i64::MAX));
            *known = problems;
        }
    }

    /// Resources that should be sent to zones but cannot be, and why.
    pub(super) fn problems(&self) -> Vec<KdsMappingError> {
        self.problems.lock().values().cloned().collect()
    }

    /// Deletes a zone's observed resources when its Zone is deleted. In the durable tier, cascading deletion does the same.
    fn forget_zones(&self, catalog: &ResourceCatalog, last: Option<&ResourceCatalog>) {
        let deleted = match last.map(|last| catalog.durable.changes_since(last.durable.revision())) {
            Some(Ok(mut changes)) => changes.any(|c| c.changes.iter().any(|c| c.key.kind() == Kind::Zone && c.after.is_none())),
            _ => true,
        };
        if !deleted {
            return;
        }
        self.source.observed().update(Timestamp::now(), |view| {
            let zones: BTreeSet<ResourceKey> = catalog.durable.list(Kind::Zone).map(|z| z.key.clone()).collect();
            let observed = ursa_model::kind::ALL
                .iter()
                .copied()
                .filter(|k| ControlPlaneRole::Global.tier(*k) == StorageTier::Observed);
            let orphans = observed.flat_map(|kind| view.list(kind)).filter(|r| {
                r.owner
                    .as_ref()
                    .is_some_and(|owner| owner.kind() == Kind::Zone && !zones.contains(owner))
            });
            orphans.map(|r| ObservedStateChange::Delete(r.key.clone())).collect::<Vec<_>>()
        });
    }
}

impl OfClass {
    fn refresh(&mut self, catalog: &ResourceCatalog) {
        let distribution = self.distributor.update(catalog.clone());
        self.newest.send_if_modified(|newest| {
            let changed = newest.sequence() != distribution.sequence() || newest.at() != distribution.at();
            *newest = distribution;
            changed
        });
    }
}
