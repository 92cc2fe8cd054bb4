//! Upgrades of proxies. All proxies of a zone of the simulated mesh share one machine.

use std::collections::{BTreeMap, BTreeSet};

use futures::FutureExt;
use ursa_model::kind::rollout::RolloutPhase;
use ursa_questions::{
    survey::ZoneReplies,
    upgrade::{ProxyUpgradeCommand, UpgradeState, ZoneUpgrade},
};
use ursa_traffic::picture::MissingZone;

use super::mesh::{Calls, Mesh, USUAL, ZONES, request, timeout};
use crate::{
    RolloutStep, RolloutSupervisor, start,
    upgrade::{self, UpgradeRollback, UpgradeRollbackSender},
};

const MACHINE: &str = "192.0.2.1";

#[derive(Default)]
pub(super) struct Machines {
    /// The zones whose machine runs the new version.
    upgraded: BTreeSet<String>,
    /// The answer to an order to upgrade, if the machines do not follow it.
    refusal: Option<UpgradeState>,
    /// The units that have got an order.
    asked: BTreeSet<String>,
}

impl Machines {
    pub(super) fn answer(&mut self, zone: &str, order: ProxyUpgradeCommand, units: Option<&Vec<String>>) -> ZoneUpgrade {
        self.asked.extend(units.into_iter().flatten().cloned());
        let mut state = || match (order, &self.refusal) {
            (ProxyUpgradeCommand::Upgrade(_), Some(refusal)) => refusal.clone(),
            (ProxyUpgradeCommand::Upgrade(_), None) if self.upgraded.insert(zone.to_owned()) => UpgradeState::Busy("switching".to_owned()),
            (ProxyUpgradeCommand::GoBack(_), _) if self.upgraded.remove(zone) => UpgradeState::Busy("going back".to_owned()),
            (ProxyUpgradeCommand::Look, _) if !self.upgraded.contains(zone) => UpgradeState::Outdated("2".to_owned()),
            _ => UpgradeState::Done,
        };
        ZoneUpgrade {
            zone: zone.to_owned(),
            units: units.into_iter().flatten().map(|unit| (unit.clone(), state())).collect(),
        }
    }
}

fn outdated(zone: &str, units: impl IntoIterator<Item = String>) -> ZoneUpgrade {
    ZoneUpgrade {
        zone: zone.to_owned(),
        units: units
            .into_iter()
            .map(|unit| (unit, UpgradeState::Outdated("2".to_owned())))
            .collect(),
    }
}

fn all_outdated() -> ZoneReplies<ZoneUpgrade> {
    let zones = ZONES.map(|zone| outdated(zone, [MACHINE.to_owned()])).into();
    ZoneReplies {
        zones,
        missing: Vec::new(),
    }
}

fn started(waves: &str) -> Mesh {
    let mut mesh = Mesh::new(1, USUAL);
    let (_, ops, _) = upgrade::start(&request(waves), &all_outdated(), &mesh.catalog(), mesh.now()).unwrap();
    assert!(mesh.apply(ops));
    mesh
}

fn upgraded(mesh: &Mesh) -> Vec<String> {
    Vec::from_iter(mesh.machines.lock().unwrap().upgraded.iter().cloned())
}

/// Lets the machines of the stopped wave go back, and returns the rollout's last message.
fn go_back(mesh: &mut Mesh) -> String {
    let (rollout, mut seen) = (
        UpgradeRollback::all(&mesh.catalog().durable).next().unwrap(),
        UpgradeRollbackSender::default(),
    );
    let (_, op) = (0..5)
        .find_map(|_| seen.next(&rollout, mesh, mesh.now()).now_or_never().unwrap())
        .unwrap();
    assert!(mesh.apply(vec![op]) && !mesh.status().going_back);
    mesh.status().message
}

#[test]
fn percentage_wave_has_at_least_one_unit_and_exclusions_are_reported() {
    let mesh = Mesh::new(1, USUAL);
    let mut survey = all_outdated();
    survey.zones[0] = outdated("east", (0..25).map(|n| format!("shop/web-{n}")));
    survey.zones[1]
        .units
        .insert("192.0.2.9".to_owned(), UpgradeState::Blocked("nothing is staged".to_owned()));
    let plan = |waves, survey: &ZoneReplies<ZoneUpgrade>| upgrade::start(&request(waves), survey, &mesh.catalog(), mesh.now());
    let (rollout, _, warnings) = plan("east,west 10%; east", &survey).unwrap();
    let mut counts = BTreeMap::new();
    for (zone, units) in &rollout.spec.upgrades {
        units
            .values()
            .for_each(|wave| *counts.entry((*wave, zone.as_str())).or_insert(0) += 1);
    }
    assert_eq!(
        Vec::from_iter(counts),
        [((1, "east"), 3), ((1, "west"), 1), ((2, "east"), 22), ((3, "north"), 1)]
    );
    assert_eq!(warnings, ["192.0.2.9 in west is left out: nothing is staged"]);

    survey.zones.remove(0);
    assert_eq!(
        plan("east; west", &survey).unwrap().0.status.wave,
        2,
        "the first wave has nothing to upgrade"
    );
    survey.missing.push(MissingZone::new("east", "it is offline"));
    assert!(matches!(plan("east; west", &survey), Err(start::Error::Invalid(_))));
    assert!(matches!(plan("west", &ZoneReplies::default()), Err(start::Error::Conflict(_))));
}

#[test]
fn waves_follow_each_other_through_a_pause_and_a_change_of_leader() {
    let mut mesh = started("east; west");
    mesh.take(&RolloutStep::Pause("by hand".to_owned()));
    mesh.pass(30);
    assert_eq!(upgraded(&mesh), [""; 0]);
    mesh.take(&RolloutStep::Resume("by hand".to_owned()));
    mesh.pass(200);
    mesh.supervisor = RolloutSupervisor::default();
    mesh.pass(200);
    assert_eq!(upgraded(&mesh), ["east"], "the new leader watches the wave again");
    let second = upgrade::start(&request("west"), &all_outdated(), &mesh.catalog(), mesh.now());
    assert!(matches!(second, Err(start::Error::Conflict(_))));
    assert_eq!(mesh.finish().phase, RolloutPhase::Succeeded);
    assert_eq!(upgraded(&mesh), ["east", "north", "west"]);
}

#[test]
fn failing_wave_is_rolled_back_and_earlier_waves_stay() {
    let mut mesh = started("east; west");
    mesh.pass(10);
    mesh.take(&RolloutStep::Advance("by hand".to_owned()));
    mesh.changed = Calls { failed: 0.3, ..USUAL };
    let status = mesh.finish();
    assert_eq!((status.phase, status.wave), (RolloutPhase::TakenBack, 2), "{}", status.message);
    assert_eq!(upgraded(&mesh), ["east", "west"]);
    assert!(go_back(&mut mesh).ends_with("run their previous version"));
    assert_eq!(upgraded(&mesh), ["east"]);
}

#[test]
fn machine_that_is_rolled_back_by_hand_does_not_pass_its_wave() {
    let mut mesh = started("east; west");
    mesh.pass(10);
    assert!(mesh.machines.lock().unwrap().upgraded.remove("east"));
    let status = mesh.finish();
    assert_eq!((status.phase, status.wave), (RolloutPhase::TakenBack, 1), "{}", status.message);
    assert!(status.message.ends_with("no longer runs the new version"), "{}", status.message);
}

#[test]
fn machine_that_fails_stops_the_rollout_and_one_that_cannot_switch_pauses_it() {
    for (refusal, phase) in [
        (UpgradeState::Failed("no".to_owned()), RolloutPhase::TakenBack),
        (UpgradeState::Blocked("no".to_owned()), RolloutPhase::Paused),
    ] {
        let mut mesh = started("east; west");
        mesh.machines.lock().unwrap().refusal = Some(refusal);
        let status = mesh.finish();
        assert_eq!((status.phase, status.wave), (phase, 1));
        assert!(status.message.ends_with("192.0.2.1 in east: no"), "{}", status.message);
    }
}

#[test]
fn only_a_blocked_workload_frees_its_concurrency_slot() {
    let (blocked, busy) = (UpgradeState::Blocked("no".to_owned()), UpgradeState::Busy("soon".to_owned()));
    for (prefix, state, expected) in [("shop/web-", &blocked, 25), ("shop/web-", &busy, 10), ("192.0.2.", &blocked, 10)] {
        let (mut mesh, mut survey) = (Mesh::new(1, USUAL), all_outdated());
        survey.zones[0] = outdated("east", (0..25).map(|n| format!("{prefix}{n}")));
        let (_, ops, _) = upgrade::start(&request("east; west"), &survey, &mesh.catalog(), mesh.now()).unwrap();
        assert!(mesh.apply(ops));
        let asked = |mesh: &mut Mesh, state: &UpgradeState| {
            *mesh.machines.lock().unwrap() = Machines {
                refusal: Some(state.clone()),
                ..Machines::default()
            };
            mesh.pass(20);
            mesh.machines.lock().unwrap().asked.len()
        };
        assert_eq!(
            [asked(&mut mesh, state), asked(&mut mesh, &busy)],
            [expected, 10],
            "{prefix} {state:?}"
        );
    }
}

const FAILING: Calls = Calls { failed: 0.5, ..USUAL };
const REFUSED: Calls = Calls { refused: 0.5, ..USUAL };

#[test]
fn scrapes_of_replaced_pods_do_not_stop_an_upgrade_but_a_broken_sidecar_does() {
    for (unlisted, calls, seconds, expected) in [
        ("payments", FAILING, 40, (RolloutPhase::Running, 2)),
        ("payments", FAILING, 250, (RolloutPhase::TakenBack, 1)),
        ("payments", REFUSED, 40, (RolloutPhase::TakenBack, 1)),
        ("search", FAILING, 40, (RolloutPhase::TakenBack, 1)),
    ] {
        let mut mesh = started("east; west");
        mesh.unlist_port(unlisted);
        mesh.changed = calls;
        mesh.machines.lock().unwrap().refusal = Some(UpgradeState::Busy("restarting".to_owned()));
        mesh.pass(40);
        mesh.machines.lock().unwrap().refusal = None;
        mesh.pass(seconds);
        mesh.changed = USUAL;
        mesh.pass(330 - seconds);
        let status = mesh.status();
        assert_eq!(
            (status.phase, status.wave),
            expected,
            "{unlisted} {calls:?} {seconds}: {}",
            status.message
        );
    }
}

#[test]
fn policy_rollout_counts_failed_scrapes_at_once() {
    for calls in [FAILING, REFUSED] {
        let mut mesh = Mesh::new(1, USUAL);
        mesh.unlist_port("payments");
        mesh.start(&request("east; west"), &[timeout("t", 1)]).unwrap();
        mesh.changed = calls;
        mesh.pass(40);
        assert_eq!(mesh.status().phase, RolloutPhase::TakenBack, "{calls:?}");
    }
}
