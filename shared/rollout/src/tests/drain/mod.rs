//! Drains of zone east, on simulated time.

use serde_json::{Value, json};
use ursa_model::Kind;
use ursa_state::WriteOp;

use self::zones::Zones;
use super::mesh::{key, lag, put};
use crate::drain::{DrainDirection, DrainPhase, DrainRecord, DrainStatus, DrainSupervisor};

mod zones;

/// The expected steps of a drill (a temporary drain): the phase, and the percentage of calls moved away from the zone.
const DRILL: [(DrainPhase, u8); 7] = [
    (DrainPhase::Draining, 10),
    (DrainPhase::Draining, 50),
    (DrainPhase::Draining, 100),
    (DrainPhase::Drained, 100),
    (DrainPhase::Undraining, 90),
    (DrainPhase::Undraining, 50),
    (DrainPhase::Undraining, 0),
];

fn state(record: &DrainRecord) -> (DrainPhase, u8) {
    (record.phase, record.shift.percent)
}

/// Starts a drain, and runs it until it reaches `step`. If the drain finishes first, starts an undrain and runs that until `step`.
fn in_step(step: (DrainPhase, u8), mut request: Value) -> Zones {
    let mut zones = Zones::new();
    request["bake"] = json!("15s");
    zones.ask("east", DrainDirection::Drain, request).unwrap();
    if state(&zones.until(|record| state(record) == step)) != step {
        zones.ask("east", DrainDirection::Undrain, json!({"bake": "15s"})).unwrap();
    }
    assert_eq!(state(&zones.until(|record| state(record) == step)), step);
    zones
}

#[test]
fn drain_plan_lists_remaining_calls_and_load_on_other_zones() {
    let mut zones = Zones::new();
    let plan = zones.plan("east");
    let stays = Vec::from_iter(plan.stays.iter().map(|one| (&*one.name, one.calls_per_second, &*one.why)));
    assert_eq!(stays, [("ledger", 300.0, "it runs nowhere else")]);
    let takers = plan.moves[0].takers.iter();
    let takers = Vec::from_iter(takers.map(|one| (&*one.zone, one.calls_per_second, one.calls_per_second_after)));
    assert_eq!(takers, [("north", 100.0, 150.0), ("west", 100.0, 150.0)]);
    assert_eq!((plan.obstacles.len(), plan.warnings.len()), (0, 0));

    zones.put_in("west", Kind::MeshService, "ledger", json!({"state": "Available"}));
    let local_only = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"localityAwareness": {"localZone": {}}}}]});
    zones.apply(vec![put(Kind::MeshLoadBalancingStrategy, "near", local_only)]);
    let plan = zones.plan("east");
    assert!(plan.stays[0].why.contains("ursa.io/multi-zone"), "{plan:?}");
    assert!(
        plan.warnings[0].starts_with("MeshLoadBalancingStrategy near: calls move only"),
        "{plan:?}"
    );
}

#[test]
fn drill_takes_every_step_and_reports_each() {
    let mut zones = Zones::new();
    zones.ask("east", DrainDirection::Drain, json!({"for": "10m"})).unwrap();
    for step in DRILL {
        assert_eq!(state(&zones.record()), step);
        zones.until(|record| state(record) != step);
    }
    let record = zones.record();
    assert_eq!(state(&record), (DrainPhase::Undrained, 0));
    assert!(record.message.contains("the drill has passed"), "{}", record.message);
    let in_east = record
        .report
        .iter()
        .map(|period| period.zones.get("east").map_or(0, |calls| calls / period.seconds));
    assert_eq!(Vec::from_iter(in_east), [100, 90, 50, 0, 0, 10, 50, 100]);
    assert_eq!((&*record.report[4].name, record.report[4].seconds), ("drained", 539));
}

#[test]
fn degraded_calls_in_any_step_roll_the_drain_back() {
    for step in DRILL {
        let mut zones = in_step(step, json!({"for": "1m"}));
        let (failing, back) = if step.0 == DrainPhase::Undraining {
            ("east", 100)
        } else {
            ("west", 0)
        };
        zones.failing.insert(failing);
        let record = zones.finish();
        assert_eq!(state(&record), (DrainPhase::RolledBack, back), "{step:?}: {}", record.message);
        assert!(record.message.contains("to web failed"), "{}", record.message);
        assert!(record.message.ends_with(&format!("in zone {failing}")), "{}", record.message);
    }
}

#[test]
fn only_latency_beyond_the_allowance_rolls_back() {
    for (request, end) in [
        (json!({}), DrainPhase::RolledBack),
        (json!({"extraLatency": "1s"}), DrainPhase::Drained),
        (json!({"ignore": ["slow"]}), DrainPhase::Drained),
    ] {
        let mut zones = Zones::new();
        zones.far_latency = 500.0;
        zones.ask("east", DrainDirection::Drain, request.clone()).unwrap();
        assert_eq!(zones.finish().phase, end, "{request}");
    }
}

#[test]
fn drain_continues_if_the_drained_zone_begins_to_fail() {
    let mut zones = in_step(DRILL[0], json!({}));
    zones.failing.insert("east");
    let record = zones.finish();
    assert_eq!(state(&record), (DrainPhase::Drained, 100));
    assert!(record.message.ends_with("still only in this zone: ledger"), "{}", record.message);
}

#[test]
fn drain_that_moves_no_calls_needs_force_and_fails_as_drill() {
    let mut zones = Zones::new();
    zones.apply(vec![WriteOp::delete(key(Kind::MeshMultiZoneService, "web"))]);
    let why = zones.ask("east", DrainDirection::Drain, json!({})).unwrap_err();
    assert!(why.contains("no call would move"), "{why}");
    zones
        .ask("east", DrainDirection::Drain, json!({"force": true, "for": "1m"}))
        .unwrap();
    let record = zones.finish();
    assert!(record.message.contains("the drill has failed (no calls"), "{}", record.message);
}

#[test]
fn calls_that_stay_in_the_zone_pause_a_drain_and_fail_a_drill() {
    let mut zones = in_step(DRILL[0], json!({}));
    zones.is_stuck = true;
    let record = zones.finish();
    assert_eq!(state(&record), (DrainPhase::Paused, 100));
    assert!(
        record.message.contains("from shop in east to web still go to east"),
        "{}",
        record.message
    );
    zones.ask("east", DrainDirection::Drain, json!({"now": true})).unwrap();
    assert_eq!(state(&zones.record()), (DrainPhase::Drained, 100));

    let mut zones = in_step(DRILL[0], json!({"for": "1m"}));
    zones.is_stuck = true;
    let record = zones.finish();
    assert_eq!(state(&record), (DrainPhase::Undrained, 0));
    assert!(
        record.message.contains("the drill has failed (calls from shop"),
        "{}",
        record.message
    );
}

#[test]
fn new_leader_restarts_the_bake_time_and_finishes_the_drill() {
    for step in DRILL {
        let mut zones = in_step(step, json!({"for": "10m"}));
        zones.pass(10);
        zones.is_leaderless = true;
        zones.pass(200);
        (zones.is_leaderless, zones.supervisor) = (false, DrainSupervisor::default());
        zones.pass(10);
        assert_eq!(state(&zones.record()), step, "the bake time begins again");
        let record = zones.finish();
        assert_eq!((state(&record), record.problem), ((DrainPhase::Undrained, 0), None), "{step:?}");
    }
}

#[test]
fn new_leader_keeps_the_baseline_from_before_the_drain() {
    let mut zones = in_step(DRILL[1], json!({}));
    zones.is_leaderless = true;
    zones.failing.insert("west");
    zones.pass(400);
    (zones.is_leaderless, zones.supervisor) = (false, DrainSupervisor::default());
    assert_eq!(state(&zones.finish()), (DrainPhase::RolledBack, 0));
}

#[test]
fn zone_or_network_loss_pauses_or_finishes_the_drill() {
    let steps = DRILL.into_iter().filter(|step| step.0 != DrainPhase::Drained);
    let faults = [("east", true), ("east", false), ("west", true), ("west", false)];
    for (step, (zone, is_offline)) in steps.flat_map(|step| faults.map(|fault| (step, fault))) {
        // Inject the fault either before the zone has stored the step, or during the step's bake time.
        for seconds in [0, 5] {
            let (mut zones, case) = (in_step(step, json!({})), format!("{step:?}, {zone}, {is_offline}, {seconds}"));
            let goal = zones.record().goal;
            let end = if goal == DrainDirection::Drain {
                (DrainPhase::Drained, 100)
            } else {
                (DrainPhase::Undrained, 0)
            };
            zones.pass(seconds);
            if is_offline { &mut zones.offline } else { &mut zones.cut_off }.insert(zone);
            let record = zones.finish();
            if goal == DrainDirection::Drain || zone == "east" {
                assert_eq!(state(&record), (DrainPhase::Paused, step.1), "{case}");
            }
            if state(&record) != end {
                assert_eq!(record.phase, DrainPhase::Paused, "{case}");
                assert!(record.message.contains(&format!("zone {zone}")), "{case}: {}", record.message);
            }
            (zones.offline, zones.cut_off) = Default::default();
            zones.pass(2);
            zones.ask("east", goal, json!({})).unwrap();
            assert_eq!(state(&zones.finish()), end, "{case}");
        }
    }
}

#[test]
fn drill_that_loses_a_zone_never_sends_calls_back_to_an_offline_one() {
    for (step, zone) in DRILL.into_iter().flat_map(|step| [(step, "east"), (step, "west")]) {
        let mut zones = in_step(step, json!({"for": "1m"}));
        zones.offline.insert(zone);
        let end = if zone == "east" {
            (DrainPhase::Paused, step.1)
        } else {
            (DrainPhase::Undrained, 0)
        };
        assert_eq!(state(&zones.finish()), end, "{step:?}, {zone}");
    }
    let mut zones = in_step(DRILL[1], json!({}));
    (zones.offline, zones.failing) = (["east"].into(), ["west"].into());
    zones.pass(200);
    assert_eq!(state(&zones.record()), (DrainPhase::Paused, 50));
    assert!(
        zones
            .ask("east", DrainDirection::Undrain, json!({}))
            .unwrap_err()
            .contains("offline")
    );
}

#[test]
fn drain_needs_force_if_zones_are_offline_or_too_old() {
    let mut zones = Zones::new();
    (zones.older, zones.offline) = (["west"].into(), ["north"].into());
    zones.pass(1);
    let why = zones.ask("east", DrainDirection::Drain, json!({})).unwrap_err();
    for part in ["zone north is offline", "callers in zone west do not follow", "--force"] {
        assert!(why.contains(part), "{why}");
    }
    zones.ask("east", DrainDirection::Drain, json!({"force": true})).unwrap();
    assert_eq!(zones.finish().phase, DrainPhase::Drained);
    zones.pass(1);
    assert_eq!(DrainStatus::of("east", &zones.catalog()).not_following.len(), 2);
}

#[test]
fn drains_that_together_would_empty_a_service_need_force() {
    let mut zones = Zones::new();
    for zone in ["north", "west"] {
        zones.ask(zone, DrainDirection::Drain, json!({})).unwrap();
    }
    let why = zones.ask("east", DrainDirection::Drain, json!({})).unwrap_err();
    assert!(why.contains("web (north is drained too, west is drained too)"), "{why}");
    zones.is_stuck = true;
    zones.ask("east", DrainDirection::Drain, json!({"force": true})).unwrap();
    assert_eq!(zones.finish().phase, DrainPhase::Drained);
}

#[test]
fn leader_step_and_user_request_never_both_apply() {
    let mut zones = in_step(DRILL[0], json!({}));
    let late = zones.record().put("east", &zones.catalog().durable).unwrap();
    zones.ask("east", DrainDirection::Undrain, json!({"now": true})).unwrap();
    assert!(!zones.apply(vec![late]));
    assert_eq!(state(&zones.record()), (DrainPhase::Undrained, 0));
}

#[test]
fn drain_step_pauses_until_it_has_traffic_statistics() {
    type Fault = fn(&mut Zones);
    let faults: [(Fault, &str); 3] = [
        (|zones| zones.is_idle = true, "no call that this step could move"),
        (|zones| zones.late = 1, "has not reported the calls of the bake time"),
        (
            |zones| zones.lagging = vec![lag("shop")],
            "proxy shop in east does not run the step",
        ),
    ];
    for (step, (fault, why)) in [DRILL[1], DRILL[5]].into_iter().flat_map(|step| faults.map(|fault| (step, fault))) {
        let mut zones = in_step(step, json!({}));
        fault(&mut zones);
        let record = zones.finish();
        assert!(
            state(&record) == (DrainPhase::Paused, 50) && record.message.contains(why),
            "{record:?}"
        );
        (zones.is_idle, zones.late, zones.lagging) = Default::default();
        zones.ask("east", record.goal, json!({})).unwrap();
        assert_eq!(zones.finish().shift.percent, if step == DRILL[1] { 100 } else { 0 });
    }
}

#[test]
fn step_in_which_no_call_ever_worked_pauses() {
    let mut zones = Zones::new();
    zones.failing = ["east", "west", "north"].into();
    zones.pass(100);
    zones.ask("east", DrainDirection::Drain, json!({})).unwrap();
    let record = zones.finish();
    assert!(
        record.phase == DrainPhase::Paused && record.message.contains("could move have failed"),
        "{record:?}"
    );
}

#[test]
fn forced_drain_needs_neither_calls_nor_every_proxy() {
    let mut zones = Zones::new();
    (zones.is_idle, zones.lagging) = (true, vec![lag("shop")]);
    zones.ask("east", DrainDirection::Drain, json!({"force": true})).unwrap();
    assert_eq!(state(&zones.finish()), (DrainPhase::Drained, 100));
}

#[test]
fn drain_of_a_relay_names_the_calls_that_still_need_its_ingress() {
    for request in [json!({}), json!({"now": true})] {
        let mut zones = Zones::new();
        zones.hide("west", "east");
        let plan = zones.plan("east");
        let relayed = plan.stays.iter().find(|one| one.name == "web in west");
        assert!(relayed.is_some_and(|one| one.why.contains("this zone's ingress")), "{plan:?}");
        assert!(plan.warnings[0].starts_with("zone east is a relay"), "{plan:?}");
        zones.ask("east", DrainDirection::Drain, request).unwrap();
        let record = zones.finish();
        assert!(
            record.phase == DrainPhase::Drained && record.message.contains("keep its ingress running"),
            "{record:?}"
        );
    }
}

#[test]
fn unreachable_zone_takes_over_no_calls() {
    let mut zones = Zones::new();
    zones.unreachable = vec![("west", "west"), ("west", "north")];
    let takers = zones.plan("east").moves.remove(0).takers;
    assert_eq!(Vec::from_iter(takers.iter().map(|one| &*one.zone)), ["north"]);
    zones.unreachable.push(("east", "north"));
    let why = zones.ask("east", DrainDirection::Drain, json!({"now": true})).unwrap_err();
    assert!(
        why.contains("web (the ingress of north does not respond, west has no tunnel to its relay)"),
        "{why}"
    );
}

#[test]
fn late_reported_degradation_still_rolls_the_drain_back() {
    let mut zones = in_step(DRILL[1], json!({}));
    zones.failing.insert("west");
    zones.pass(3);
    zones.late = 1;
    zones.pass(85);
    assert_eq!(state(&zones.record()), DRILL[1]);
    zones.late = 0;
    assert_eq!(state(&zones.finish()), (DrainPhase::RolledBack, 0));
}
