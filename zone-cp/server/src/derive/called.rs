//! Stores the services that each workload has called, and removes old entries ([`ursa_zone_world::called`]). This module does no I/O.

use std::collections::BTreeMap;

use ursa_model::{
    Kind, Labels, ResourceKey,
    labels::{Site, computed},
};
use ursa_state::{Expect, Op, Put};
use ursa_zone_world::{
    called::{Called, Day},
    world::World,
};

/// Returns the store operations that record `calls`, the services that workloads have called. If `sweeps` is set, the operations also
/// remove all expired records and the records of deleted meshes.
pub fn ops(world: &World, calls: &[Called], today: Day, sweeps: bool) -> Vec<Op> {
    let is_due = |called: &&Called| called.has_expired_calls(today) || world.mesh(&called.workload.mesh).is_none();
    let due = sweeps.then(|| world.memory.iter().filter(is_due)).into_iter().flatten();
    let mut changed: BTreeMap<String, Called> = due.map(|called| (called.workload.config_name(), called.clone())).collect();
    for new in calls {
        let name = new.workload.config_name();
        let stored = world.memory.get(&name);
        changed
            .entry(name)
            .or_insert_with(|| stored.unwrap_or(new).clone())
            .add(new.clone());
    }
    changed
        .into_iter()
        .filter_map(|(name, called)| op(world, &name, called, today))
        .collect()
}

fn op(world: &World, name: &str, mut called: Called, today: Day) -> Option<Op> {
    let (key, stored) = (ResourceKey::new(Kind::Config, "", name).ok()?, world.memory.get(name));
    called.forget(today);
    if called.is_empty() || world.mesh(&called.workload.mesh).is_none() {
        return stored.map(|_| Op::delete(key));
    }
    let put = || Put {
        labels: computed(Site::Zone(world.zone.as_str()), Kind::Config, "", name, Labels::new(), None),
        key,
        spec: called.spec(),
        status: None,
        owner: None,
        expect: Expect::Any,
    };
    (stored != Some(&called)).then(put).map(Op::Put)
}
