//! Checks who may control a rollout, and protects the resources of a running rollout from conflicting writes.
//!
//! While a rollout runs, the store has the old versions of the rollout's resources, and zones have the new versions. So even a write that
//! changes nothing in the store can conflict with the rollout. Conflicts are detected from the operations of a write. Therefore, if a
//! request names a resource of a rollout, the write must include an operation for that resource, even one that changes nothing.

use std::collections::BTreeSet;

use ursa_model::{Resource, ResourceKey, Timestamp, kind::rollout::Rollout};
use ursa_rollout::{ActiveRollout, RolloutStep};
use ursa_state::{PutOp, ResourceCatalog, ResourceChange, WriteOp, WritePrecondition};

use crate::{base::Error, routing::RequestContext};

/// Rejects the request unless the caller has permission for every change in the rollout.
pub(crate) fn require_all(call: &RequestContext, stored: &Resource) -> Result<(), Error> {
    if call.api().read_only {
        return Err(Error::read_only("this control plane takes no writes by its API"));
    }
    let spec: Rollout = stored.spec().unwrap_or_default();
    if spec.is_upgrade() {
        return call.require_admin("upgrades of proxies");
    }
    for change in &spec.changes {
        if let Some(key) = change.key(stored.mesh()) {
            call.require_change(&key, change.spec.as_ref())?;
        }
    }
    Ok(())
}

/// Whether an active rollout creates, changes or deletes the resource.
pub(crate) fn is_in_rollout(catalog: &ResourceCatalog, key: &ResourceKey) -> bool {
    ActiveRollout::all(&catalog.durable).any(|rollout| rollout.changes(key))
}

/// Builds a store operation that changes nothing: it writes the stored resource again, or deletes a resource that is absent.
pub(crate) fn keep(catalog: &ResourceCatalog, key: ResourceKey) -> WriteOp {
    match catalog.get(&key) {
        Some(stored) => WriteOp::Put(PutOp {
            key,
            labels: stored.labels.clone(),
            spec: stored.spec.to_value(),
            status: stored.status_value(),
            owner: stored.owner.clone(),
            expect: WritePrecondition::Version(stored.version),
        }),
        None => WriteOp::Delete {
            key,
            expect: WritePrecondition::Absent,
        },
    }
}

/// The rollouts that a forced write aborts. Each entry also has the key of the first resource that the write and that rollout have in
/// common.
pub(crate) struct Aborts(Vec<(ActiveRollout, ResourceKey)>);

impl Aborts {
    /// Finds the active rollouts that conflict with `ops`, because they change the same resources. Fails with 409 if there is such a
    /// rollout and the request lacks `force=true`.
    pub(crate) fn of(call: &RequestContext, ops: &[WriteOp]) -> Result<Self, Error> {
        let mut aborts = Vec::new();
        for rollout in ActiveRollout::all(&call.catalog.durable) {
            let is_own_step = ops.first().is_some_and(|op| *op.key() == rollout.resource.key);
            let Some(op) = ops.iter().find(|op| !is_own_step && rollout.changes(op.key())) else {
                continue;
            };
            if !call.query.flag("force")? {
                return Err(refusal(&rollout, op));
            }
            require_all(call, &rollout.resource)?;
            aborts.push((rollout, op.key().clone()));
        }
        Ok(Self(aborts))
    }

    /// The names of the rollouts, as `mesh/name`.
    pub(crate) fn names(&self) -> Vec<String> {
        let rollouts = self.0.iter().map(|(rollout, _)| &rollout.resource);
        rollouts.map(|stored| format!("{}/{}", stored.mesh(), stored.name())).collect()
    }

    /// Returns one warning for each aborted rollout. The warnings go into the response to the write or to its dry run.
    pub(crate) fn warnings(&self, dry_run: bool) -> Vec<String> {
        let verb = if dry_run { "would be" } else { "is" };
        let warning = |(rollout, key): &(ActiveRollout, ResourceKey)| {
            let name = rollout.resource.name();
            format!("rollout {name} {verb} aborted, because it changes {key}: all its changes are undone in all zones")
        };
        self.0.iter().map(warning).collect()
    }

    /// Returns the changes that the zones will see. These are `changes`, plus one change for each other resource of an aborted rollout,
    /// because the zones revert those resources to their stored versions.
    pub(crate) fn at_zones(&self, catalog: &ResourceCatalog, mut changes: Vec<ResourceChange>) -> Vec<ResourceChange> {
        let mut keys: BTreeSet<ResourceKey> = self.0.iter().flat_map(|(rollout, _)| rollout.keys()).collect();
        for change in &changes {
            keys.remove(&change.key);
        }
        changes.extend(keys.into_iter().map(|key| ResourceChange {
            before: catalog.get(&key).cloned(),
            after: catalog.get(&key).cloned(),
            key,
        }));
        changes
    }

    /// Appends the ops that abort the rollouts.
    pub(crate) fn append_to(&self, ops: &mut Vec<WriteOp>, catalog: &ResourceCatalog) {
        for (rollout, key) in &self.0 {
            // Skip the abort if the write deletes the rollout's mesh. That deletes the rollout too, so the abort would fail.
            let owner = rollout.resource.owner.as_ref();
            if !ops.iter().any(|op| matches!(op, WriteOp::Delete { key, .. } if Some(key) == owner)) {
                let step = RolloutStep::Abort(format!("{key} was changed with force"));
                ops.extend(rollout.ops(&step, catalog, Timestamp::now()));
            }
        }
    }
}

/// Builds the 409 error for a write to a resource that a running rollout also changes. The error tells the user how to proceed.
fn refusal(rollout: &ActiveRollout, op: &WriteOp) -> Error {
    let (mesh, name) = (rollout.resource.mesh(), rollout.resource.name());
    let mut changes = rollout.spec.changes.iter();
    let change = changes.find(|change| change.key(mesh).as_ref() == Some(op.key()));
    let is_same = change.is_some_and(|change| match op {
        WriteOp::Put(put) => change.spec.as_ref() == Some(&put.spec) && change.labels == put.labels,
        WriteOp::Delete { .. } => change.spec.is_none(),
    });
    let promote = match is_same {
        true => format!(". The rollout makes the same change: `ursactl rollout promote {name} --all --mesh {mesh}` finishes it now"),
        false => String::new(),
    };
    let why = rollout.conflict_message(op.key());
    Error::conflict(format_args!(
        "{why}. With --force (force=true at the API) this write aborts it{promote}"
    ))
}
