//! Compares the cluster's global objects with the global control plane, and decides the next write and the status of each object.
//!
//! Invariants:
//! - A resource at the global control plane is deleted only if its Kubernetes object is missing. It is not deleted if the object's
//!   namespace or CRD has been recreated since the object existed, or if the cluster was restored to a time before the object.
//! - If a change was rolled back or overwritten at the global control plane, the zone does not send it again until a user changes an
//!   object.
//! - If a changed object asks for a rollout, that rollout also includes all other changes in the same mesh that can be rolled out,
//!   including deletions.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value, json};
use ursa_api::owned::{OwnedResource, OwnedResources, OwnedRollout};
use ursa_model::{
    Kind, Labels, ResourceKey,
    kind::rollout::{RolloutPhase, can_change},
    ownership::{self, CLUSTER, CLUSTER_ID},
};

use super::{
    desired::{Desired, chosen, document},
    known::KnownObjects,
};
use crate::progress::{Progress, Submission};

/// Kinds whose deletion stops all calls of a mesh. The zone never deletes them, so a user must do that at the global control plane.
const GUARDED: [Kind; 2] = [Kind::Mesh, Kind::MeshIdentity];

/// The status reason of an object whose change has not been sent to the global control plane yet.
pub(super) const PENDING: &str = "Pending";

/// The global objects of a cluster.
#[derive(Default)]
pub(super) struct Objects {
    pub(super) valid: BTreeMap<ResourceKey, Desired>,
    /// Keys of the objects that exist but are invalid. Their resources at the global control plane are left unchanged.
    pub(super) invalid: BTreeSet<ResourceKey>,
    /// The value of [`CLUSTER_ID`] for each kind. A kind has none while its CRD or the namespace is being deleted.
    pub(super) ids: BTreeMap<Kind, String>,
    /// The objects that the cluster has had. Only their resources may be deleted.
    pub(super) known: KnownObjects,
}

/// A write at the global control plane.
#[derive(Debug, PartialEq)]
pub(super) enum Action {
    Abort {
        mesh: String,
        name: String,
    },
    /// A changeset, as the body of `POST /changesets`.
    Change(Value),
    /// Start a rollout with this body.
    RollOut {
        mesh: String,
        name: String,
        body: Value,
    },
}

/// The next write to the global control plane and the objects' statuses, as decided by comparing the two sides. After it performs the
/// write, the caller must compare again.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) action: Option<Action>,
    /// Keys of the objects whose content `action` sends to the global control plane.
    pub(super) submitted: BTreeSet<ResourceKey>,
    /// The status of each valid object before `action` is performed.
    pub(super) statuses: BTreeMap<ResourceKey, (Progress, Submission)>,
    /// Keys of the resources that are kept at the global control plane although their Kubernetes objects no longer exist.
    pub(super) kept: Vec<ResourceKey>,
    /// Whether a rollout of this cluster is running.
    pub(super) has_rollout: bool,
}

/// Writes that go to the global control plane together.
#[derive(Default)]
struct Batch<'a> {
    put: Vec<&'a Desired>,
    delete: Vec<&'a ResourceKey>,
}

struct Planner<'a> {
    zone: &'a str,
    objects: &'a Objects,
    global: &'a OwnedResources,
    stored: BTreeMap<&'a ResourceKey, &'a OwnedResource>,
    plan: Plan,
    /// Writes that are applied without a rollout, because they cannot be rolled out or do not affect traffic.
    direct: Batch<'a>,
    /// Resources that are kept although their Kubernetes objects are missing. Their [`CLUSTER_ID`] label will be removed, so that a later
    /// pass does not delete them.
    spared: Vec<&'a OwnedResource>,
    /// The writes that can be part of a rollout, by mesh.
    meshes: BTreeMap<&'a str, Batch<'a>>,
    /// Names of the finished rollouts to retry. A rollout is retried, with all of its changes, when one of its objects has changed since it
    /// finished.
    retried: BTreeSet<&'a str>,
}

/// Compares the cluster's global-scope `objects` with `global`, the state of the global control plane. Returns the next write and the
/// status of each object.
pub(super) fn plan(zone: &str, objects: &Objects, global: &OwnedResources) -> Plan {
    let stored: BTreeMap<_, _> = global.resources.iter().map(|stored| (&stored.key, stored)).collect();
    let is_new = |object: &&Desired| {
        let differs = stored
            .get(&object.key)
            .is_none_or(|stored| object.changes_calls(&stored.labels, &stored.spec));
        differs && object.submission.content_hash != Some(object.hash(&global.history))
    };
    let retried = objects
        .valid
        .values()
        .filter(is_new)
        .filter_map(|object| object.submission.rollout.as_deref())
        .collect();
    let mut planner = Planner {
        zone,
        objects,
        global,
        stored,
        plan: Plan::default(),
        direct: Batch::default(),
        spared: Vec::new(),
        meshes: BTreeMap::new(),
        retried,
    };
    for object in objects.valid.values() {
        let status = planner.object(object);
        planner.plan.statuses.insert(object.key.clone(), status);
    }
    let is_missing = |stored: &&OwnedResource| !objects.valid.contains_key(&stored.key) && !objects.invalid.contains(&stored.key);
    global
        .resources
        .iter()
        .filter(is_missing)
        .for_each(|stored| planner.missing(stored));
    planner.finish()
}

impl<'a> Planner<'a> {
    fn active(&self) -> impl Iterator<Item = &'a OwnedRollout> + use<'a> {
        self.global.rollouts.iter().filter(|rollout| rollout.status.phase.is_active())
    }

    fn owner_labels(&self, kind: Kind) -> Labels {
        let id = self.objects.ids.get(&kind).map(|id| (CLUSTER_ID.to_owned(), id.clone()));
        id.into_iter().chain([(CLUSTER.to_owned(), self.zone.to_owned())]).collect()
    }

    fn has_owner_labels(&self, stored: &OwnedResource) -> bool {
        self.owner_labels(stored.key.kind())
            .iter()
            .all(|(key, value)| stored.labels.get(key) == Some(value))
    }

    /// Queues the write that an object needs, and returns its status.
    fn object(&mut self, object: &'a Desired) -> (Progress, Submission) {
        let (key, hash) = (&object.key, Some(object.hash(&self.global.history)));
        let submitted = |rollout: Option<&str>| Submission {
            content_hash: hash.clone(),
            rollout: rollout.map(str::to_owned),
            in_effect: None,
        };
        let unchanged = |progress| (progress, object.submission.clone());
        let waiting = || {
            unchanged(Progress::Reconciling(
                PENDING,
                "It is being passed to the global control plane".into(),
            ))
        };
        if let Some(rollout) = self.active().find(|rollout| rollout.change(key).is_some()) {
            let reason = if rollout.status.phase == RolloutPhase::Paused {
                "RolloutPaused"
            } else {
                "RollingOut"
            };
            let message = format!(
                "Rollout {} is in wave {}: {}",
                rollout.name, rollout.status.wave, rollout.status.message
            );
            return match self.is_still_wanted(rollout) {
                true => (Progress::Reconciling(reason, message), submitted(Some(&rollout.name))),
                false => waiting(),
            };
        }
        let stored = self.stored.get(key).copied();
        if let Some(stored) = stored.filter(|stored| object.equals(&stored.labels, &stored.spec)) {
            if self.has_owner_labels(stored) {
                return (self.in_zones(stored), submitted(None));
            }
            self.direct.put.push(object);
            return waiting();
        }
        let rollout = object.submission.rollout.as_deref();
        if object.submission.content_hash == hash && !rollout.is_some_and(|name| self.retried.contains(name)) {
            return unchanged(self.why_not_stored(rollout));
        }
        match can_change(key.kind()) && stored.is_none_or(|stored| object.changes_calls(&stored.labels, &stored.spec)) {
            true => self.meshes.entry(key.mesh()).or_default().put.push(object),
            false => self.direct.put.push(object),
        }
        waiting()
    }

    /// Explains why a write that the global control plane accepted is not in effect: its rollout was undone, or somebody overwrote it.
    fn why_not_stored(&self, rollout: Option<&str>) -> Progress {
        let found = self.global.rollouts.iter().find(|known| Some(known.name.as_str()) == rollout);
        match rollout.filter(|_| found.is_none_or(|found| found.status.phase != RolloutPhase::Succeeded)) {
            Some(name) => {
                let why = found.map_or("", |found| &found.status.message);
                Progress::Stalled(
                    "RolledBack",
                    format!("Rollout {name} was undone, and is not tried again until the object changes. {why}"),
                )
            }
            None => Progress::Stalled(
                "Overridden",
                "Somebody changed or deleted it at the global control plane. The zone does not submit it again until the object changes"
                    .into(),
            ),
        }
    }

    /// Returns a status that says whether the zones have received a stored resource.
    fn in_zones(&self, stored: &OwnedResource) -> Progress {
        let lacking = self
            .global
            .zones
            .iter()
            .filter(|zone| zone.stored < Some(stored.revision) || zone.refused.iter().any(|one| one.revision == stored.revision));
        let (pending, unknown): (Vec<_>, Vec<_>) = lacking.partition(|zone| zone.online && zone.reports);
        let names = |zones: Vec<&ursa_api::applied::ZoneSyncState>| Vec::from_iter(zones.into_iter().map(|zone| zone.name.clone()));
        if !pending.is_empty() {
            return Progress::Reconciling(
                "WaitingForZones",
                format!("These zones do not have it yet: {}", names(pending).join(", ")),
            );
        }
        Progress::Ready {
            message: format!(
                "Revision {} is in {} of {} zones",
                stored.revision,
                self.global.zones.len() - unknown.len(),
                self.global.zones.len()
            ),
            warnings: stored.warnings.clone(),
            proxies: stored.proxies,
            missing_in: Some(names(unknown)),
        }
    }

    /// Decides whether to delete or keep a resource whose object is missing.
    fn missing(&mut self, stored: &'a OwnedResource) {
        let (key, kind) = (&stored.key, stored.key.kind());
        if self.active().any(|rollout| rollout.change(key).is_some()) {
            return;
        }
        let was_deleted = self.objects.ids.contains_key(&kind) && self.has_owner_labels(stored) && self.objects.known.contains(key);
        if GUARDED.contains(&kind) || !was_deleted {
            return self.plan.kept.push(key.clone());
        }
        let deleted_it = |rollout: &&OwnedRollout| {
            rollout
                .change(key)
                .is_some_and(|change| change.spec.is_none() && change.replaces == Some(stored.revision))
        };
        let undone: Vec<&OwnedRollout> = self.global.rollouts.iter().filter(deleted_it).collect();
        if !undone.is_empty() && !undone.iter().any(|rollout| self.retried.contains(rollout.name.as_str())) {
            self.spared.push(stored);
        } else if can_change(kind) {
            self.meshes.entry(key.mesh()).or_default().delete.push(key);
        } else {
            self.direct.delete.push(key);
        }
    }

    /// Whether every change in a rollout still matches the cluster's current objects.
    fn is_still_wanted(&self, rollout: &OwnedRollout) -> bool {
        rollout.changes.iter().all(|change| {
            let key = change.key(&rollout.mesh);
            match (key.as_ref().and_then(|key| self.objects.valid.get(key)), &change.spec) {
                (Some(object), Some(spec)) => !object.changes_calls(&change.labels, spec),
                (None, None) => key.is_some_and(|key| !self.objects.invalid.contains(&key)),
                _ => false,
            }
        })
    }

    fn body(&self, batch: &Batch<'_>) -> Map<String, Value> {
        let put = batch.put.iter().map(|object| {
            let labels = object
                .labels
                .clone()
                .into_iter()
                .chain(self.owner_labels(object.key.kind()))
                .collect();
            document(&object.key, &labels, &object.spec)
        });
        let delete = batch
            .delete
            .iter()
            .map(|key| json!({"type": key.kind().name(), "mesh": key.mesh(), "name": key.name()}));
        Map::from_iter([("put".to_owned(), put.collect()), ("delete".to_owned(), delete.collect())])
    }

    /// Chooses the next write to the global control plane. Direct changes are written before a rollout is started, because the rollout may
    /// need a Mesh that they create.
    fn finish(mut self) -> Plan {
        self.plan.has_rollout = self.active().next().is_some();
        if let Some(outdated) = self.active().find(|rollout| !self.is_still_wanted(rollout)) {
            self.plan.action = Some(Action::Abort {
                mesh: outdated.mesh.clone(),
                name: outdated.name.clone(),
            });
            return self.plan;
        }
        let mut rollout = None;
        for (mesh, batch) in std::mem::take(&mut self.meshes) {
            let mut asked = batch.put.iter().filter_map(|object| Some((&object.key, object.rollout.as_ref()?)));
            let Some((first, settings)) = asked.next() else {
                self.direct.put.extend(batch.put);
                self.direct.delete.extend(batch.delete);
                continue;
            };
            match asked.find(|(_, other)| *other != settings) {
                Some((other, _)) => self.stall(
                    &batch,
                    &format!("{first} and {other} changed together, and their rollout annotations differ"),
                ),
                None => rollout = rollout.or(Some((mesh, settings, batch))),
            }
        }
        let mut body = self.body(&self.direct);
        if let Some(Value::Array(put)) = body.get_mut("put") {
            put.extend(self.spared.iter().map(|stored| {
                let labels = chosen(&stored.labels)
                    .into_iter()
                    .chain([(CLUSTER.to_owned(), self.zone.to_owned())])
                    .collect();
                document(&stored.key, &labels, &stored.spec)
            }));
        }
        let keys = |batch: &Batch<'_>| batch.put.iter().map(|object| object.key.clone()).collect();
        if self.direct.put.len() + self.direct.delete.len() + self.spared.len() > 0 {
            (self.plan.action, self.plan.submitted) = (Some(Action::Change(body.into())), keys(&self.direct));
        } else if let Some((mesh, settings, batch)) = rollout {
            let name = format!("{}{}", ownership::rollout_prefix(self.zone), self.global.revision);
            let body = self
                .body(&batch)
                .into_iter()
                .chain(settings.clone())
                .chain([("name".to_owned(), json!(name))]);
            let (mesh, body) = (mesh.to_owned(), Value::Object(body.collect()));
            (self.plan.action, self.plan.submitted) = (Some(Action::RollOut { mesh, name, body }), keys(&batch));
        }
        self.plan
    }

    fn stall(&mut self, batch: &Batch<'_>, why: &str) {
        for object in &batch.put {
            let stalled = Progress::Stalled("RolloutsDiffer", why.to_owned());
            self.plan.statuses.insert(object.key.clone(), (stalled, object.submission.clone()));
        }
    }
}
