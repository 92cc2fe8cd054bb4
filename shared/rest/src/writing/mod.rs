//! Writes: single resources, changesets, rollbacks, rollouts, drains and CA rotations.
mod authorities;
mod changesets;
mod check;
mod drains;
mod forget;
mod held;
mod owned;
mod ownership;
mod plan;
mod resource;
mod rollback;
pub(crate) mod rollback_plan;
mod rollout_guard;
mod rollouts;
mod rules;
mod upgrades;
mod write;

pub use write::propose_error;
pub(crate) use write::{Write, WriteId, commit_with, rejected};

pub(crate) fn routes(api: &crate::ApiContext) -> Vec<crate::ApiRoute> {
    let all = [
        authorities::routes(),
        changesets::routes(),
        drains::routes(),
        forget::routes(),
        held::routes(),
        owned::routes(),
        resource::routes(api),
        rollback::routes(),
        rollouts::routes(api),
        upgrades::routes(api),
    ];
    all.into_iter().flatten().collect()
}
