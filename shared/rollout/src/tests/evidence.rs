//! Tests which calls count for a wave: those that its proxies served, after they ran the changes, in a time that was reported.

use std::time::Duration;

use futures::FutureExt;
use serde_json::json;
use ursa_model::{
    Kind,
    kind::{
        dataplane_insight::LagCause,
        rollout::{RolloutGate, RolloutPhase},
    },
};
use ursa_questions::in_effect::LaggingProxy;
use ursa_state::WriteOp;

use super::mesh::{Calls, Mesh, USUAL, lag, put, request, timeout};
use crate::{RolloutProgress, start};

const POOLED: Calls = Calls {
    is_pooled: true,
    failed: 0.0,
    ..USUAL
};

/// A change of the proxies of `payments`.
fn permission() -> WriteOp {
    let target = json!({"kind": "Dataplane", "labels": {"kuma.io/workload": "payments"}});
    put(
        Kind::MeshTrafficPermission,
        "t",
        json!({"targetRef": target, "rules": [{"default": {}}]}),
    )
}

fn quick(waves: &str) -> start::NewRollout {
    start::NewRollout {
        bake: Duration::from_secs(10),
        ..request(waves)
    }
}

#[track_caller]
fn ends(mesh: &mut Mesh, phase: RolloutPhase, part: &str) {
    let status = mesh.finish();
    assert!(status.phase == phase && status.message.contains(part), "{status:?}");
}

#[test]
fn call_counts_for_the_zone_that_served_it() {
    for (wave, phase, part) in [
        (
            "west",
            RolloutPhase::TakenBack,
            "calls from web in east to payments:main in east were refused",
        ),
        ("east", RolloutPhase::Paused, "only 0 calls"),
    ] {
        let mut mesh = Mesh::new(1, USUAL);
        mesh.serve_payments_in(["west", "north", "north"]);
        mesh.changed.refused = 0.9;
        mesh.start(&request(wave), &[permission()]).unwrap();
        ends(&mut mesh, phase, part);
        assert_eq!(mesh.status().wave, 1);
    }
}

#[test]
fn calls_that_a_drain_has_just_moved_further_away_are_not_slow() {
    for (latency, phase) in [(100.0, RolloutPhase::Succeeded), (600.0, RolloutPhase::TakenBack)] {
        let mut mesh = Mesh::new(2, USUAL);
        mesh.serve_payments_in(["east", "west", "north"]);
        mesh.pass(100);
        mesh.serve_payments_in(["west", "north", "east"]);
        mesh.changed.latency = latency;
        mesh.start(&request("rest"), &[permission()]).unwrap();
        ends(&mut mesh, phase, "");
    }
}

#[test]
fn bake_time_and_the_calls_count_from_when_the_proxies_run_the_changes() {
    let mut mesh = Mesh::new(3, USUAL);
    // The proxy still runs the bad change of an earlier rollout.
    (mesh.lagging, mesh.changed.failed) = (vec![lag("web")], 1.0);
    mesh.start(&quick("east"), &[timeout("t", 1)]).unwrap();
    mesh.pass(8);
    let (rollout, catalog) = (mesh.rollout().unwrap(), mesh.catalog());
    let progress = RolloutProgress::of(&rollout.resource, &catalog, Some(&mesh), mesh.now());
    let summary = progress.now_or_never().unwrap().summary;
    assert!(summary.ends_with("no calls yet, waiting for web in east"), "{summary}");
    (mesh.lagging, mesh.changed) = (Vec::new(), USUAL);
    mesh.pass(9);
    assert_eq!((mesh.status().phase, mesh.status().wave), (RolloutPhase::Running, 1));
    ends(&mut mesh, RolloutPhase::Succeeded, "");
}

#[test]
fn lagging_proxy_pauses_the_wave_which_can_still_roll_back() {
    for after in [0, 5] {
        let mut mesh = Mesh::new(4, USUAL);
        mesh.start(&request("east"), &[permission()]).unwrap();
        mesh.pass(after);
        mesh.lagging = vec![lag("search"), lag("payments")];
        let why = "proxy payments in east does not run the changes: its Envoy has not answered";
        ends(&mut mesh, RolloutPhase::Paused, why);
        mesh.changed.failed = 0.5;
        mesh.pass(40);
        assert_eq!(mesh.status().phase, RolloutPhase::TakenBack);
    }
    for (proxy, ignore) in [("search", None), ("payments", Some(RolloutGate::Config))] {
        let (mut mesh, mut asked) = (Mesh::new(4, USUAL), quick("east"));
        mesh.lagging = vec![lag(proxy)];
        asked.ignore.extend(ignore);
        mesh.start(&asked, &[permission()]).unwrap();
        ends(&mut mesh, RolloutPhase::Succeeded, "");
    }
}

#[test]
fn older_zone_counts_as_unknown_and_unresponsive_zone_pauses() {
    let mut mesh = Mesh::new(5, USUAL);
    mesh.older.insert("east");
    mesh.start(&quick("rest"), &[permission()]).unwrap();
    ends(&mut mesh, RolloutPhase::Succeeded, "not known whether the proxies in east run it");

    let mut mesh = Mesh::new(5, USUAL);
    mesh.silent.insert("east");
    mesh.start(&quick("rest"), &[permission()]).unwrap();
    ends(&mut mesh, RolloutPhase::Paused, "zone east does not say what its proxies run");
}

#[test]
fn late_report_is_waited_for() {
    for (delay, phase, part) in [
        (50, RolloutPhase::Succeeded, ""),
        (200, RolloutPhase::Paused, "has not reported the calls of the bake time"),
    ] {
        let mut mesh = Mesh::new(6, USUAL);
        mesh.start(&quick("east"), &[timeout("t", 1)]).unwrap();
        mesh.late = 1;
        mesh.pass(delay);
        assert_eq!(mesh.status().wave, 1);
        mesh.late = 0;
        ends(&mut mesh, phase, part);
    }
}

#[test]
fn change_that_cuts_off_a_pool_is_rolled_back_within_seconds_also_after_an_outage() {
    for outage in [0, 20] {
        let mut mesh = Mesh::new(7, POOLED);
        mesh.usual.failed = 1.0;
        mesh.pass(outage);
        (mesh.usual, mesh.changed.failed) = (POOLED, 1.0);
        mesh.pass(15);
        mesh.start(&request("east"), &[permission()]).unwrap();
        mesh.pass(20);
        ends(&mut mesh, RolloutPhase::TakenBack, "failed (100.0 %), against 0.0 % before");
        assert!(mesh.hurt < 20.0 * POOLED.rate);
    }
}

#[test]
fn reused_connection_pool_is_not_mistaken_for_lost_traffic() {
    let mut mesh = Mesh::new(8, POOLED);
    mesh.usual.failed = 1.0;
    mesh.pass(20);
    mesh.usual = POOLED;
    let asked = start::NewRollout {
        min_calls: 0,
        ..quick("east")
    };
    mesh.start(&asked, &[timeout("t", 1)]).unwrap();
    ends(&mut mesh, RolloutPhase::Succeeded, "");
}

#[test]
fn refusal_counts_only_against_the_rollout_that_caused_it() {
    // A refusal that began after the proxy ran the changes is not among the lagging proxies.
    for (refusing, phase, part) in [
        (
            Some(("payments", true)),
            RolloutPhase::TakenBack,
            "refused the configuration of payments in east",
        ),
        (
            Some(("payments", false)),
            RolloutPhase::Paused,
            "payments in east does not run the changes",
        ),
        (Some(("search", true)), RolloutPhase::Succeeded, ""),
        (None, RolloutPhase::Succeeded, ""),
    ] {
        let mut mesh = Mesh::new(9, USUAL);
        mesh.start(&quick("east"), &[permission()]).unwrap();
        mesh.connect("east", "payments", json!({"status": {"total": {"responsesRejected": "1"}}}));
        mesh.lagging.extend(refusing.map(|(proxy, began_with_change)| LaggingProxy {
            cause: LagCause::Refused,
            began_with_change,
            ..lag(proxy)
        }));
        ends(&mut mesh, phase, part);
    }
}
