//! Stores the services that each workload has called, and removes old entries ([`ursa_zone_world::called`]). This module does no I/O.

use std::collections::BTreeMap;

use ursa_model::labels::WritingControlPlane;
use ursa_state::{WriteOp, records};
use ursa_zone_world::{
    called::{CalledDestinations, UnixDay, is_expired},
    world::ZoneSnapshot,
};

/// Returns the store operations that record `calls`, the services that workloads have called. If `sweeps` is set, the operations also
/// remove all expired records and the records of deleted meshes. An unreadable record stays until all its calls must have expired.
pub fn ops(world: &ZoneSnapshot, calls: &[CalledDestinations], today: UnixDay, sweeps: bool) -> Vec<WriteOp> {
    let is_due = |called: &&CalledDestinations| called.has_expired_calls(today) || world.mesh(&called.workload.mesh).is_none();
    let due = sweeps.then(|| world.memory.iter().filter(is_due)).into_iter().flatten();
    let mut changed: BTreeMap<String, CalledDestinations> = due.map(|called| (called.workload.config_name(), called.clone())).collect();
    for new in calls {
        let name = new.workload.config_name();
        let stored = world.memory.get(&name);
        changed
            .entry(name)
            .or_insert_with(|| stored.unwrap_or(new).clone())
            .add(new.clone());
    }
    let unreadable = &world.memory.unreadable;
    changed.retain(|name, _| !unreadable.contains_key(name.as_str()));
    let expired = unreadable.iter().filter(|(_, day)| sweeps && is_expired(**day, today));
    let ops = changed.into_iter().filter_map(|(name, called)| op(world, &name, called, today));
    ops.chain(expired.filter_map(|(name, _)| records::key(name)).map(WriteOp::delete))
        .collect()
}

fn op(world: &ZoneSnapshot, name: &str, mut called: CalledDestinations, today: UnixDay) -> Option<WriteOp> {
    let stored = world.memory.get(name);
    called.forget(today);
    if called.is_empty() || world.mesh(&called.workload.mesh).is_none() {
        return stored.and(records::key(name)).map(WriteOp::delete);
    }
    let text = (stored != Some(&called)).then(|| called.text())?;
    records::put(WritingControlPlane::Zone(world.zone.as_str()), name, &text).map(WriteOp::Put)
}
