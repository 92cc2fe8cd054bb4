//! Turns planned writes into a new Rollout.
//!
//! Invariants: two active rollouts never change the same resource, and a zone can store all changes of one rollout in one log entry.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use ursa_model::{
    FieldViolations, Kind, Labels, Resource, ResourceKey, Timestamp,
    duration::GoDuration,
    kind::rollout::{MAX_CHANGES, Rollout, RolloutChange, RolloutGate, RolloutStatus, can_change},
    labels, name,
    share::FULL_PERCENT,
};
use ursa_state::{ResourceCatalog, WriteOp, WritePrecondition};

use crate::{ActiveRollout, waves};

/// Maximum number of active rollouts.
pub const MAX_ACTIVE: usize = 8;
/// Maximum size of a rollout's changes, as JSON. A zone stores up to 2 MiB in one log entry, and may receive two versions of each resource.
pub const MAX_BYTES: usize = 512 * 1024;
/// Number of ended rollouts that are kept in each mesh.
pub const KEPT: usize = 20;
/// Minimum bake time (how long each wave is monitored). Sidecars report their call statistics at most once every 2 s.
const SHORTEST_BAKE: Duration = Duration::from_secs(5);
/// Maximum bake time (how long each wave is monitored). The health checks need traffic statistics from before the wave, and zones keep
/// those for only one day.
const LONGEST_BAKE: Duration = Duration::from_secs(12 * 3600);

/// A user's request for a rollout.
#[derive(Clone, Debug)]
pub struct NewRollout {
    pub mesh: String,
    /// The rollout's name. If it is empty, the name of the first resource is used.
    pub name: String,
    /// The waves, in the format of [`waves`].
    pub waves: String,
    pub bake: Duration,
    pub min_calls: u64,
    pub ignore: BTreeSet<RolloutGate>,
}

impl NewRollout {
    pub const BAKE: Duration = Duration::from_secs(300);
    pub const MIN_CALLS: u64 = 100;
}

/// Why a rollout does not start.
#[derive(Clone, Debug)]
pub enum Error {
    /// The request must be corrected.
    Invalid(FieldViolations),
    /// Another rollout must end first.
    Conflict(String),
}

/// Returns the new Rollout in its first wave, and the ops that store it. `writes` are the validated puts and deletes to roll out; they are not applied here.
///
/// # Errors
/// An [`Error`] if the request is invalid, or conflicts with another rollout.
pub fn start(
    request: &NewRollout,
    writes: &[WriteOp],
    catalog: &ResourceCatalog,
    now: Timestamp,
) -> Result<(ActiveRollout, Vec<WriteOp>), Error> {
    // Check every write for a conflict with an active rollout. Even a write that equals the stored resource conflicts, because the other
    // rollout is about to change that resource.
    for other in ActiveRollout::all(&catalog.durable) {
        if let Some(key) = writes.iter().map(WriteOp::key).find(|key| other.changes(key)) {
            return Err(Error::Conflict(other.conflict_message(key)));
        }
    }
    let mut found = FieldViolations::default();
    let changes = changes(&request.mesh, writes, catalog, &mut found);
    let spec = Rollout {
        changes,
        ..spec(request, catalog, &mut found)
    };
    if spec.waves.iter().any(|wave| wave.percent < FULL_PERCENT)
        && let Some(change) = spec.changes.iter().find(|change| change.kind.descriptor().policy.is_none())
    {
        found.add(
            "waves",
            format!("only policies can go to a share of the proxies, not a {}", change.kind),
        );
    }
    let name = match spec.changes.first() {
        Some(first) if request.name.is_empty() => first.name.clone(),
        _ => request.name.clone(),
    };
    store(&request.mesh, &name, spec, found, catalog, now)
}

/// Returns a rollout with the waves and gates of `request`, which changes nothing yet. Adds problems to `found`.
pub(crate) fn spec(request: &NewRollout, catalog: &ResourceCatalog, found: &mut FieldViolations) -> Rollout {
    let waves = waves::parse(&request.waves, &catalog.durable).unwrap_or_else(|why| {
        found.add("waves", why.to_string());
        Vec::new()
    });
    if !(SHORTEST_BAKE..=LONGEST_BAKE).contains(&request.bake) {
        found.add("bake", "must be from 5s to 12h");
    }
    Rollout {
        waves,
        bake: GoDuration(request.bake),
        min_calls: request.min_calls,
        ignore: request.ignore.clone(),
        ..Rollout::default()
    }
}

/// Returns the rollout in its first wave, and the ops that store it. Fails if `found` has problems.
pub(crate) fn store(
    mesh: &str,
    name: &str,
    spec: Rollout,
    mut found: FieldViolations,
    catalog: &ResourceCatalog,
    now: Timestamp,
) -> Result<(ActiveRollout, Vec<WriteOp>), Error> {
    let key = name::check_resource_name(name).map_err(|why| why.to_string());
    let key = key.and_then(|()| ResourceKey::new(Kind::Rollout, mesh, name).map_err(|why| why.to_string()));
    let key = match key {
        Ok(key) if found.is_empty() => key,
        Err(why) if !name.is_empty() => {
            found.add("name", why);
            return Err(Error::Invalid(found));
        }
        _ => return Err(Error::Invalid(found)),
    };
    let labels = labels::computed(
        labels::WritingControlPlane::Global,
        Kind::Rollout,
        key.mesh(),
        key.name(),
        Labels::new(),
        None,
    );
    let mut rollout = ActiveRollout {
        resource: Arc::new(Resource::unstored(key, labels, serde_json::to_value(&spec).unwrap_or_default())),
        spec,
        status: RolloutStatus::default(),
    };
    check_others(&rollout, catalog).map_err(Error::Conflict)?;
    rollout.status = rollout.begin_wave(rollout.spec.upgrade_after(0).unwrap_or(1), "", catalog, now);
    let mut ops = make_room(&rollout.resource.key, catalog);
    ops.push(rollout.put(&rollout.status, WritePrecondition::Absent));
    Ok((rollout, ops))
}

/// Converts the writes to the rollout's changes, and skips those that change nothing. Adds problems to `found`.
fn changes(mesh: &str, writes: &[WriteOp], catalog: &ResourceCatalog, found: &mut FieldViolations) -> Vec<RolloutChange> {
    let mut changes: Vec<RolloutChange> = Vec::new();
    for write in writes.iter().filter(|write| !changes_nothing(write, catalog)) {
        let key = write.key();
        if !can_change(key.kind()) {
            found.add(
                key.to_string(),
                format!("a rollout cannot change a {}: apply it by itself first", key.kind()),
            );
        } else if key.mesh() != mesh {
            found.add(key.to_string(), format!("is not in mesh {mesh}: a rollout changes one mesh"));
        } else if changes.iter().take(MAX_CHANGES).any(|other| other.key(mesh).as_ref() == Some(key)) {
            found.add(key.to_string(), "is both written and deleted");
        }
        let put = match write {
            WriteOp::Put(put) => Some(put),
            WriteOp::Delete { .. } => None,
        };
        changes.push(RolloutChange {
            kind: key.kind(),
            name: key.name().to_owned(),
            labels: put.map(|put| put.labels.clone()).unwrap_or_default(),
            spec: put.map(|put| put.spec.clone()),
            replaces: catalog.get(key).map(|stored| stored.mod_revision),
        });
    }
    let bytes = serde_json::to_vec(&changes).map_or(0, |json| json.len());
    if changes.is_empty() {
        found.add("put", "the resources are stored like this already: there is nothing to roll out");
    } else if changes.len() > MAX_CHANGES || bytes > MAX_BYTES {
        let has = format!("{} resources with {} KiB", changes.len(), bytes / 1024);
        found.add(
            "put",
            format!(
                "{has} change; a rollout has at most {MAX_CHANGES} with {} KiB: split it",
                MAX_BYTES / 1024
            ),
        );
    }
    changes
}

/// Whether the write would leave the store unchanged.
fn changes_nothing(write: &WriteOp, catalog: &ResourceCatalog) -> bool {
    match (write, catalog.get(write.key())) {
        (WriteOp::Put(put), Some(stored)) => put.spec == stored.spec && put.labels == stored.labels,
        (WriteOp::Delete { .. }, None) => true,
        _ => false,
    }
}

fn check_others(new: &ActiveRollout, catalog: &ResourceCatalog) -> Result<(), String> {
    let others: Vec<ActiveRollout> = ActiveRollout::all(&catalog.durable).collect();
    for other in &others {
        if other.resource.key == new.resource.key {
            return Err(format!(
                "a rollout with the name {} runs already: choose another name",
                other.resource.name()
            ));
        }
    }
    if others.len() >= MAX_ACTIVE {
        return Err(format!(
            "{MAX_ACTIVE} rollouts run already: wait for one to end, or abort one (`ursactl rollout status`)"
        ));
    }
    Ok(())
}

/// Returns the ops that delete ended rollouts: the one that has the same name as `new`, and the oldest ones beyond `KEPT`.
fn make_room(new: &ResourceKey, catalog: &ResourceCatalog) -> Vec<WriteOp> {
    let has_ended = |stored: &&Arc<Resource>| {
        let status = stored.status::<RolloutStatus>().unwrap_or_default();
        !status.phase.is_active() && !status.going_back
    };
    let mut ended: Vec<_> = catalog.durable.list_in(Kind::Rollout, new.mesh()).filter(has_ended).collect();
    ended.sort_by_key(|stored| std::cmp::Reverse(stored.mod_revision));
    let gone = ended
        .into_iter()
        .enumerate()
        .filter(|(age, stored)| *age >= KEPT || stored.key == *new);
    gone.map(|(_, stored)| WriteOp::Delete {
        key: stored.key.clone(),
        expect: WritePrecondition::Version(stored.version),
    })
    .collect()
}
