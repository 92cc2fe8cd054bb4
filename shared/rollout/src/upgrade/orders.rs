//! Orders the units of one wave to upgrade or to go back, a few at a time, and follows their states.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use ursa_model::{
    Kind, Resource, Timestamp,
    kind::rollout::{Rollout, RolloutStatus},
};
use ursa_questions::{
    question::{self, DiagnosticQueryHandler},
    survey::ZoneReplies,
    upgrade::{ProxyUpgradeCommand, UpgradeState, ZoneUpgrade, is_machine},
};
use ursa_state::{StoreView, WriteOp, WritePrecondition};

use super::units_in;
use crate::{ActiveRollout, RolloutStep, sample::seconds, waves::some_of};

/// Maximum number of units of one zone that are upgraded at the same time.
const AT_ONCE: usize = 10;
/// Maximum number of machines of one zone that go back at the same time. It is higher, because calls may be failing.
const BACK_AT_ONCE: usize = 100;
/// Seconds without progress after which a wave is stuck, if none of its units is switching.
const BLOCKED_FOR: u64 = 120;
/// Seconds without progress after which a wave is stuck in any case. Kubernetes gives a Deployment as long by default.
const BUSY_FOR: u64 = 600;
/// Minimum number of seconds between two stored reports of a wave's progress.
const REPORT_EVERY: u64 = 10;

/// A zone and one of its units.
type Unit = (String, String);

/// The progress of one wave's machines and workloads, as the leader has seen it.
#[derive(Debug, Default)]
pub(crate) struct Orders {
    /// The last state of each unit that has an order and is not settled.
    open: BTreeMap<Unit, UpgradeState>,
    /// The workloads that their zone cannot upgrade now, each with the time of that answer. They take turns after all others. A machine
    /// keeps its place, because the new version may be what blocks it.
    deferred: BTreeMap<Unit, Timestamp>,
    /// The units that are done, or have failed.
    settled: BTreeSet<Unit>,
    /// A sentence about each unit that has failed.
    failures: Vec<String>,
    /// When a unit last made progress.
    moved: Option<Timestamp>,
}

impl Orders {
    /// Gives `order` to the next units. Returns whether all are settled.
    async fn advance<'a>(
        &mut self,
        mesh: &str,
        order: ProxyUpgradeCommand,
        units: impl Iterator<Item = (&'a str, &'a str)>,
        zones: &dyn DiagnosticQueryHandler,
        now: Timestamp,
    ) -> bool {
        let most = if matches!(order, ProxyUpgradeCommand::GoBack(_)) {
            BACK_AT_ONCE
        } else {
            AT_ONCE
        };
        let mut asked: BTreeMap<String, Vec<String>> = BTreeMap::new();
        let mut units = Vec::from_iter(units.map(|(zone, unit)| (zone.to_owned(), unit.to_owned())));
        units.retain(|unit| !self.settled.contains(unit));
        units.sort_by_cached_key(|unit| (self.deferred.get(unit).copied(), !self.open.contains_key(unit)));
        for (zone, unit) in units {
            let own = asked.entry(zone).or_default();
            own.extend((own.len() < most).then_some(unit));
        }
        if asked.is_empty() {
            return true;
        }
        let question = question::UpgradeQuery {
            mesh: mesh.to_owned(),
            order,
            units: asked.clone(),
        };
        let survey: ZoneReplies<ZoneUpgrade> = ZoneReplies::ask(zones, question).await;
        self.moved.get_or_insert(now);
        for (zone, units) in asked {
            let answer = survey.zones.iter().find(|answer| answer.zone == zone);
            let missing = survey.missing.iter().find(|missing| missing.zone == zone);
            let silence =
                || UpgradeState::Blocked(missing.map_or_else(|| "its zone does not answer".to_owned(), |missing| missing.reason.clone()));
            for unit in units {
                let (state, unit) = (answer.and_then(|answer| answer.units.get(&unit)), (zone.clone(), unit));
                match state {
                    Some(UpgradeState::Blocked(_)) if !is_machine(&unit.1) => self.deferred.insert(unit.clone(), now),
                    _ => self.deferred.remove(&unit),
                };
                self.note(unit, state.cloned().unwrap_or_else(silence), now);
            }
        }
        false
    }

    fn note(&mut self, unit: Unit, state: UpgradeState, now: Timestamp) {
        let before = self.open.remove(&unit);
        // A workload that replaces its only Pod has none for a moment, and then looks done. So it must say that twice.
        let is_done = state == UpgradeState::Done && (is_machine(&unit.1) || before == Some(UpgradeState::Done));
        if is_done || (matches!(state, UpgradeState::Busy(_)) && before.as_ref() != Some(&state)) {
            self.moved = Some(now);
        }
        match state {
            UpgradeState::Failed(why) => self.failures.push(format!("{} in {}: {why}", unit.1, unit.0)),
            _ if is_done => {}
            state => return drop(self.open.insert(unit, state)),
        }
        self.settled.insert(unit);
    }

    /// Names the units that the wave waits for, and the state of the one that is furthest behind.
    fn waiting(&self) -> Option<String> {
        let open = Vec::from_iter(self.open.iter().filter_map(|((zone, unit), state)| match state {
            UpgradeState::Busy(how) => Some((1, format!("{unit} in {zone}"), how)),
            UpgradeState::Outdated(why) | UpgradeState::Blocked(why) | UpgradeState::Unstaged(why) => {
                Some((0, format!("{unit} in {zone}"), why))
            }
            UpgradeState::Failed(_) | UpgradeState::Done => None,
        }));
        let (_, name, why) = open.iter().min_by_key(|(rank, ..)| *rank)?;
        Some(match open.len() {
            1 => format!("{name}: {why}"),
            _ => format!("{} ({name}: {why})", some_of(open.iter().map(|(_, name, _)| name.as_str()))),
        })
    }

    /// Says what the wave waits for, if it has made no progress for too long.
    fn stuck(&self, now: Timestamp) -> Option<String> {
        let is_busy = self.open.values().any(|state| matches!(state, UpgradeState::Busy(_)));
        let limit = if is_busy { BUSY_FOR } else { BLOCKED_FOR };
        let waiting = self.waiting().filter(|_| seconds(self.moved.unwrap_or(now), now) >= limit)?;
        Some(format!("nothing has happened for {} minutes at {waiting}", limit / 60))
    }

    /// Upgrades the next units of the current wave, and returns the step that is due. That is [`RolloutStep::Watch`] once all are done.
    pub(crate) async fn upgrade(
        &mut self,
        rollout: &ActiveRollout,
        zones: &dyn DiagnosticQueryHandler,
        now: Timestamp,
    ) -> Option<RolloutStep> {
        let ActiveRollout { resource, spec, status } = rollout;
        let order = ProxyUpgradeCommand::Upgrade(resource.created.0);
        let is_settled = self.advance(resource.mesh(), order, units_in(spec, status.wave), zones, now).await;
        if let Some(first) = self.failures.first() {
            return Some(RolloutStep::RollBack(format!("the new version does not work at {first}")));
        }
        if is_settled {
            return Some(RolloutStep::Watch);
        }
        if let Some(why) = self.stuck(now) {
            self.moved = None;
            return Some(RolloutStep::Pause(why));
        }
        let (done, all) = (self.settled.len(), units_in(spec, status.wave).count());
        let report = format!("{done} of {all} are upgraded; waiting for {}", self.waiting()?);
        (seconds(resource.modified, now) >= REPORT_EVERY && !status.message.ends_with(&report)).then_some(RolloutStep::Report(report))
    }
}

/// Returns the step that stops the rollout, if a unit of the current wave has lost the new version. The gates have then judged the old one.
pub(crate) async fn stop_if_undone(rollout: &ActiveRollout, zones: &dyn DiagnosticQueryHandler) -> Option<RolloutStep> {
    let mut units: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (zone, unit) in units_in(&rollout.spec, rollout.status.wave) {
        units.entry(zone.to_owned()).or_default().push(unit.to_owned());
    }
    // Without units, the zones would list those of all waves.
    if units.is_empty() {
        return None;
    }
    let (mesh, order) = (rollout.resource.mesh().to_owned(), ProxyUpgradeCommand::Look);
    let survey: ZoneReplies<ZoneUpgrade> = ZoneReplies::ask(zones, question::UpgradeQuery { mesh, order, units }).await;
    survey.zones.iter().find_map(|zone| {
        let (unit, _) = zone.units.iter().find(|(_, state)| matches!(state, UpgradeState::Outdated(_)))?;
        Some(RolloutStep::RollBack(format!(
            "{unit} in {} no longer runs the new version",
            zone.zone
        )))
    })
}

/// An upgrade that was stopped, and whose last wave has machines that must go back.
#[derive(Clone, Debug)]
pub struct UpgradeRollback(ActiveRollout);

impl UpgradeRollback {
    pub fn all(view: &StoreView) -> impl Iterator<Item = Self> {
        view.list(Kind::Rollout).filter_map(|resource| {
            let status = resource.status::<RolloutStatus>().ok().filter(|status| status.going_back)?;
            let (spec, resource) = (resource.spec::<Rollout>().ok()?, resource.clone());
            Some(Self(ActiveRollout { resource, spec, status }))
        })
    }

    pub fn resource(&self) -> &Arc<Resource> {
        &self.0.resource
    }
}

/// Sends the machines of one stopped wave back to their previous version.
#[derive(Debug, Default)]
pub struct UpgradeRollbackSender(Orders);

impl UpgradeRollbackSender {
    /// Orders the next machines to go back. Once that is over, returns how it has ended, and the op that stores this.
    pub async fn next(
        &mut self,
        UpgradeRollback(rollout): &UpgradeRollback,
        zones: &dyn DiagnosticQueryHandler,
        now: Timestamp,
    ) -> Option<(String, WriteOp)> {
        let ActiveRollout { resource, spec, status } = rollout;
        let machines = units_in(spec, status.wave).filter(|(_, unit)| is_machine(unit));
        let is_settled = self
            .0
            .advance(
                resource.mesh(),
                ProxyUpgradeCommand::GoBack(resource.created.0),
                machines,
                zones,
                now,
            )
            .await;
        let stuck = if is_settled { None } else { Some(self.0.stuck(now)?) };
        let end = match self.0.failures.first().or(stuck.as_ref()) {
            None => "The machines of this wave run their previous version".to_owned(),
            Some(why) => format!("Not all machines of this wave have gone back ({why}): run `ursactl vm rollback` there"),
        };
        let status = RolloutStatus {
            message: format!("{}. {end}", status.message),
            going_back: false,
            ..status.clone()
        };
        Some((end, rollout.put(&status, WritePrecondition::Version(resource.version))))
    }
}
