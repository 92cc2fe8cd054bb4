//! A rollout that gives proxies a new version. It has the waves and gates of any rollout, but delivers a wave by orders to the zones.
//!
//! The plan is fixed at the start, and stored in the rollout. The leader repeats its orders until each unit is done, so a paused rollout
//! or a disconnected zone starts nothing, and a new leader needs no other state.

use std::collections::BTreeMap;

use ursa_model::{
    FieldViolations, Kind, Resource, Timestamp,
    kind::rollout::{Rollout, RolloutStatus, percent_in},
    share::FULL_PERCENT,
};
use ursa_questions::{
    survey::ZoneReplies,
    upgrade::{UpgradeState, ZoneUpgrade, unit_of},
};
use ursa_state::{ResourceCatalog, WriteOp};

use crate::{
    ActiveRollout,
    start::{self, Error, NewRollout},
    waves,
};

mod orders;

pub(crate) use orders::{Orders, stop_if_undone};
pub use orders::{UpgradeRollback, UpgradeRollbackSender};

/// The default name of the rollout.
pub const NAME: &str = "upgrade-proxies";
/// Maximum number of machines and workloads in one rollout. Further ones are left for the next rollout.
pub const MAX_UNITS: usize = 10_000;
/// Maximum number of warnings about single units.
const MAX_WARNINGS: usize = 20;

/// Plans the upgrade of the outdated units in `survey`. Returns the new rollout, the ops that store it, and warnings about what it leaves out.
///
/// # Errors
/// An [`Error`] if the request is invalid, nothing can be upgraded, or another upgrade runs in the mesh.
pub fn start(
    request: &NewRollout,
    survey: &ZoneReplies<ZoneUpgrade>,
    catalog: &ResourceCatalog,
    now: Timestamp,
) -> Result<(ActiveRollout, Vec<WriteOp>, Vec<String>), Error> {
    let is_busy = |stored: &Resource| {
        let status = stored.status::<RolloutStatus>().unwrap_or_default();
        status.going_back || (status.phase.is_active() && stored.spec::<Rollout>().is_ok_and(|spec| spec.is_upgrade()))
    };
    if let Some(other) = catalog.durable.list_in(Kind::Rollout, &request.mesh).find(|stored| is_busy(stored)) {
        let (name, mesh) = (other.name(), other.mesh());
        return Err(Error::Conflict(format!(
            "rollout {name} is still changing proxies: see `ursactl rollout status {name} --mesh {mesh}`"
        )));
    }
    let mut found = FieldViolations::default();
    let mut spec = start::spec(request, catalog, &mut found);
    let mut warnings = left_out(survey);
    for missing in survey
        .missing
        .iter()
        .filter(|missing| spec.waves.iter().any(|wave| wave.zones.contains(&missing.zone)))
    {
        found.add("waves", format!("zone {} cannot take part: {}", missing.zone, missing.reason));
    }
    let mut room = MAX_UNITS;
    for zone in &survey.zones {
        let outdated = zone.units.iter().filter(|(_, state)| matches!(state, UpgradeState::Outdated(_)));
        let mut outdated = Vec::from_iter(outdated.map(|(unit, _)| unit));
        if outdated.len() > room {
            let more = outdated.split_off(room).len();
            warnings.push(format!(
                "{more} of zone {} are left for a second run, because a rollout has at most {MAX_UNITS}",
                zone.zone
            ));
        }
        room -= outdated.len();
        // A share is rounded up, so that the first wave tries the new version even in a small zone.
        let reached = |wave| (usize::from(percent_in(spec.first_waves(wave), &zone.zone)) * outdated.len()).div_ceil(FULL_PERCENT.into());
        let reached = Vec::from_iter((1..=spec.waves.len()).map(reached));
        let wave_of = |(at, unit): (usize, &&String)| ((*unit).clone(), reached.partition_point(|count| *count <= at) + 1);
        let planned: BTreeMap<_, _> = outdated.iter().enumerate().map(wave_of).collect();
        spec.upgrades.extend((!planned.is_empty()).then(|| (zone.zone.clone(), planned)));
    }
    if found.is_empty() && !spec.is_upgrade() {
        let why = match warnings.first() {
            Some(first) => format!("no proxy can be upgraded: {first}; `ursactl upgrade proxies` lists all"),
            None => "all proxies are up to date. On machines, first stage the new bundle with `ursactl vm stage`".to_owned(),
        };
        return Err(Error::Conflict(why));
    }
    let name = if request.name.is_empty() { NAME } else { &request.name };
    let (rollout, ops) = start::store(&request.mesh, name, spec, found, catalog, now)?;
    Ok((rollout, ops, warnings))
}

/// Returns a sentence for each zone and unit that cannot take part.
fn left_out(survey: &ZoneReplies<ZoneUpgrade>) -> Vec<String> {
    let zones = survey
        .missing
        .iter()
        .map(|missing| format!("zone {} is left out: {}", missing.zone, missing.reason));
    let units = survey.zones.iter().flat_map(|zone| {
        zone.units.iter().filter_map(|(unit, state)| match state {
            UpgradeState::Outdated(_) | UpgradeState::Done => None,
            UpgradeState::Busy(why) | UpgradeState::Blocked(why) | UpgradeState::Failed(why) | UpgradeState::Unstaged(why) => {
                Some(format!("{unit} in {} is left out: {why}", zone.zone))
            }
        })
    });
    let mut all = Vec::from_iter(zones.chain(units));
    if all.len() > MAX_WARNINGS {
        let more = all.split_off(MAX_WARNINGS).len();
        all.push(format!("{more} more are left out: `ursactl upgrade proxies` lists them"));
    }
    all
}

/// Returns the wave in which a proxy gets the new version, if it does.
pub(crate) fn wave_of(spec: &Rollout, dataplane: &Resource) -> Option<usize> {
    spec.upgrades.get(dataplane.zone()?)?.get(&unit_of(dataplane)).copied()
}

/// Returns the zone and the name of each unit of a wave.
pub(crate) fn units_in(spec: &Rollout, wave: usize) -> impl Iterator<Item = (&str, &str)> {
    spec.upgrades.iter().flat_map(move |(zone, units)| {
        let own = units.iter().filter(move |(_, own)| **own == wave);
        own.map(move |(unit, _)| (zone.as_str(), unit.as_str()))
    })
}

/// Describes a wave with its units, as in `east 10%: shop/web, 10.0.0.7`.
pub(crate) fn describe(spec: &Rollout, wave: usize) -> String {
    let zones = spec.first_waves(wave).last().map(waves::describe).unwrap_or_default();
    match waves::some_of(units_in(spec, wave).map(|(_, unit)| unit)) {
        _ if !spec.is_upgrade() => zones,
        units if units.is_empty() => format!("{zones}: nothing to upgrade"),
        units => format!("{zones}: {units}"),
    }
}
