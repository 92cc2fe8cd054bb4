//! Tests which changes the gates roll back, and which they let pass.

use futures::FutureExt;
use serde_json::json;
use ursa_model::{
    Kind,
    kind::rollout::{RolloutGate, RolloutPhase},
};

use super::mesh::{Calls, Mesh, USUAL, ZONES, put, request, timeout};
use crate::RolloutProgress;

fn started(seed: u64, usual: Calls, changed: Calls) -> Mesh {
    let mut mesh = Mesh::new(seed, usual);
    mesh.changed = changed;
    mesh.start(&request("east; west; rest"), &[timeout("t", 1)]).unwrap();
    mesh
}

/// Returns the usual calls for a seed: 2 to 50 calls a second on each edge, of which up to 1 % fail.
fn usual(seed: u8) -> Calls {
    Calls {
        rate: [2.0, 5.0, 10.0, 20.0, 50.0][usize::from(seed % 5)],
        failed: [0.0, 0.002, 0.01][usize::from(seed % 3)],
        ..USUAL
    }
}

#[test]
fn at_least_57_of_60_bad_changes_are_rolled_back_early() {
    let (mut stopped, mut hurt, mut all) = (0, 0.0, 0.0);
    for seed in 0..60 {
        let usual = usual(seed);
        let changed = match seed % 8 {
            0 => Calls { failed: 0.98, ..usual },
            1 => Calls { failed: 0.3, ..usual },
            2 => Calls { failed: 0.1, ..usual },
            3 => Calls { refused: 0.98, ..usual },
            4 => Calls { refused: 0.3, ..usual },
            5 => Calls { latency: 200.0, ..usual },
            6 => Calls { latency: 60.0, ..usual },
            _ => Calls { rate: 0.0, ..usual },
        };
        let mut mesh = started(seed.into(), usual, changed);
        let began = mesh.now();
        let status = mesh.finish();
        stopped += usize::from(status.phase == RolloutPhase::TakenBack && status.wave == 1);
        // Run for as long as a good rollout takes.
        mesh.pass(900_u64.saturating_sub((mesh.now().0 - began.0) / 1000));
        (hurt, all) = (hurt + mesh.hurt, all + mesh.all);
        assert!(status.phase == RolloutPhase::Succeeded || mesh.get(Kind::MeshTimeout, "t").is_none());
    }
    println!(
        "{stopped} of 60 were rolled back in wave 1; {:.2} % of the calls were hurt",
        100.0 * hurt / all
    );
    assert!(stopped >= 57 && hurt < 0.02 * all, "{stopped}, {hurt} of {all}");
}

#[test]
fn at_least_59_of_60_good_changes_succeed() {
    let mut others = Vec::new();
    for seed in 0..60 {
        let usual = usual(seed);
        let mut mesh = started(1000 + u64::from(seed), usual, Calls { latency: 22.0, ..usual });
        // In every second mesh, an instance restarts and fails calls for three seconds.
        mesh.pass(10 * u64::from(seed));
        mesh.changed.failed = if seed % 2 == 0 { 0.3 } else { usual.failed };
        mesh.pass(3);
        mesh.changed.failed = usual.failed;
        others.extend(Some(mesh.finish()).filter(|status| status.phase != RolloutPhase::Succeeded));
    }
    println!("{} of 60 did not succeed: {others:?}", others.len());
    assert!(others.len() <= 1, "{others:?}");
}

#[test]
fn progress_names_a_zone_without_statistics_from_the_first_second() {
    let mut mesh = started(1, USUAL, USUAL);
    mesh.offline.insert("north");
    for second in 0..5 {
        let (rollout, catalog) = (mesh.rollout().unwrap(), mesh.catalog());
        let progress = RolloutProgress::of(&rollout.resource, &catalog, Some(&mesh), mesh.now());
        let missing = progress.now_or_never().unwrap().calls.unwrap().missing;
        assert_eq!(Vec::from_iter(missing.iter().map(|one| &one.zone)), ["north"], "second {second}");
        mesh.pass(1);
    }
}

#[test]
fn rollback_reason_names_the_calls_and_their_figures() {
    let mut mesh = started(1, Calls { failed: 0.0, ..USUAL }, Calls { failed: 0.5, ..USUAL });
    mesh.pass(8);
    let progress = RolloutProgress::of(&mesh.rollout().unwrap().resource, &mesh.catalog(), Some(&mesh), mesh.now())
        .now_or_never()
        .unwrap();
    assert!(
        progress.summary.starts_with("wave 1 of 3 (east), ") && progress.summary.ends_with("next step in 5 min"),
        "{progress:?}"
    );
    let calls = progress.calls.unwrap();
    assert!(
        calls.with.failed_share > 0.3 && calls.before.calls > 1000 && calls.without.calls > 200,
        "{calls:?}"
    );
    assert_eq!((calls.before.failed, calls.without.failed, calls.findings.len()), (0, 0, 1));
    let message = mesh.finish().message;
    assert!(message.starts_with("rolled back after "), "{message}");
    assert!(
        message.contains("calls from web in east to payments:main in east failed (") && message.ends_with("against 0.0 % before"),
        "{message}"
    );
}

#[test]
fn bad_change_is_rolled_back_although_callers_avoid_its_instance() {
    let diverting = Calls { diverted: 0.3, ..USUAL };
    let status = started(1, USUAL, diverting).finish();
    assert_eq!(status.phase, RolloutPhase::TakenBack);
    assert!(
        status.message.contains("or were diverted from a bad instance"),
        "{}",
        status.message
    );
    assert_eq!(started(1, diverting, diverting).finish().phase, RolloutPhase::Succeeded);
}

#[test]
fn rollback_reason_names_a_caller_even_if_only_the_total_is_significant() {
    let reason = |seed| {
        let usual = Calls {
            rate: 20.0,
            failed: 0.0,
            ..USUAL
        };
        let mut mesh = Mesh::new(seed, usual);
        mesh.changed.failed = 0.015;
        mesh.start(&request("rest"), &[timeout("t", 1)]).unwrap();
        mesh.finish().message
    };
    let reasons: Vec<String> = (0..20).map(reason).collect();
    assert!(
        reasons.iter().any(|reason| reason.contains("calls to payments failed")),
        "{reasons:#?}"
    );
    assert!(reasons.iter().all(|reason| reason.contains("calls from web in")), "{reasons:#?}");
}

#[test]
fn wave_in_which_no_call_ever_worked_pauses() {
    let broken = Calls { failed: 1.0, ..USUAL };
    let status = started(2, broken, broken).finish();
    assert!(
        status.phase == RolloutPhase::Paused && status.message.contains("as before the wave"),
        "{status:?}"
    );
}

#[test]
fn failures_in_all_zones_pause_without_rolling_back() {
    let mut mesh = started(2, USUAL, USUAL);
    mesh.pass(100);
    (mesh.usual.failed, mesh.changed.failed) = (0.4, 0.4);
    let status = mesh.finish();
    assert!(
        status.phase == RolloutPhase::Paused && status.message.contains("without the changes"),
        "{status:?}"
    );
}

#[test]
fn only_calls_that_the_changes_apply_to_count() {
    let inbound = |workload: &str| {
        let target = json!({"kind": "Dataplane", "labels": {"kuma.io/workload": workload}});
        put(
            Kind::MeshTimeout,
            "t",
            json!({"targetRef": target, "rules": [{"default": {"idleTimeout": "1s"}}]}),
        )
    };
    // In every case, calls to `payments` fail. No service calls `web`, so a change to `web` cannot be tested.
    for (workload, phase) in [
        ("payments", RolloutPhase::TakenBack),
        ("search", RolloutPhase::Succeeded),
        ("web", RolloutPhase::Paused),
    ] {
        let mut mesh = Mesh::new(3, USUAL);
        mesh.changed.failed = 0.5;
        mesh.start(&request("east"), &[inbound(workload)]).unwrap();
        assert_eq!(mesh.finish().phase, phase, "{workload}");
    }
}

#[test]
fn gate_can_be_ignored() {
    let mut mesh = Mesh::new(4, USUAL);
    mesh.changed.refused = 0.9;
    let mut asked = request("east");
    asked.ignore.insert(RolloutGate::Refused);
    mesh.start(&asked, &[timeout("t", 1)]).unwrap();
    assert_eq!(mesh.finish().phase, RolloutPhase::Succeeded);
}

#[test]
fn older_zone_rolls_back_only_on_a_new_envoy_rejection() {
    let rejected = |times: &str| json!({"status": {"total": {"responsesRejected": times}}});
    let mut mesh = Mesh::new(5, USUAL);
    mesh.older = ZONES.into();
    mesh.connect("east", "web", rejected("3"));
    mesh.start(&request("east"), &[timeout("t", 1)]).unwrap();
    mesh.pass(20);
    assert_eq!(mesh.status().phase, RolloutPhase::Running);
    mesh.connect("east", "web", rejected("4"));
    let status = mesh.finish();
    assert!(
        status.phase == RolloutPhase::TakenBack && status.message.contains("configuration of web in east"),
        "{status:?}"
    );
}

#[test]
fn disconnected_proxies_pause_the_rollout() {
    let mut mesh = started(6, USUAL, USUAL);
    for proxy in ["payments", "search"] {
        mesh.connect("east", proxy, json!({"disconnectTime": "2027-01-01T00:00:00Z"}));
    }
    let status = mesh.finish();
    assert!(
        status.phase == RolloutPhase::Paused && status.message.contains("only 1 of 3 proxies"),
        "{status:?}"
    );
}

#[test]
fn rejection_is_seen_across_reconnects_and_compared_with_unchanged_proxies() {
    let stream = |time: &str, rejected: &str| json!({"connectTime": time, "status": {"total": {"responsesRejected": rejected}}});
    for (also_in_west, phase) in [("0", RolloutPhase::TakenBack), ("1", RolloutPhase::Paused)] {
        let mut mesh = Mesh::new(5, USUAL);
        mesh.older = ZONES.into();
        mesh.connect("east", "web", stream("2027-01-01T00:00:00Z", "3"));
        mesh.start(&request("east"), &[timeout("t", 1)]).unwrap();
        mesh.connect("east", "web", stream("2027-01-02T00:00:00Z", "0"));
        mesh.connect("east", "search", stream("2027-01-01T00:00:00Z", "1"));
        mesh.connect("west", "search", stream("2027-01-01T00:00:00Z", also_in_west));
        assert_eq!(mesh.finish().phase, phase);
    }
}

#[test]
fn change_that_makes_all_calls_slow_is_rolled_back_after_a_small_first_wave_too() {
    for waves in ["east 9%; east,west", "rest 1%; rest 3%; rest 6%; rest 9%"] {
        let mut mesh = Mesh::new(7, USUAL);
        (0..200).for_each(|number| mesh.add_proxy(ZONES[number % 3], &format!("web-{number}"), "web"));
        mesh.changed.latency = 400.0;
        let mut asked = request(waves);
        asked.min_calls = 0;
        mesh.start(&asked, &[timeout("t", 1)]).unwrap();
        assert_eq!(mesh.finish().phase, RolloutPhase::TakenBack, "{waves}");
    }
}

#[test]
fn wave_that_changes_no_proxy_is_skipped() {
    let mut mesh = Mesh::new(8, USUAL);
    let target = json!({"kind": "Dataplane", "labels": {"kuma.io/zone": "west"}});
    let to = json!([{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "1h"}}]);
    let change = put(Kind::MeshTimeout, "t", json!({"targetRef": target, "to": to}));
    mesh.start(&request("east; west; rest"), &[change]).unwrap();
    mesh.pass(10);
    assert_eq!(mesh.status().wave, 2);
    assert_eq!(mesh.finish().phase, RolloutPhase::Succeeded);
}

#[test]
fn rollout_that_changes_no_proxy_at_all_pauses() {
    let mut mesh = Mesh::new(8, USUAL);
    let target = json!({"kind": "Dataplane", "labels": {"kuma.io/workload": "misspelt"}});
    let to = json!([{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "1h"}}]);
    let change = put(Kind::MeshTimeout, "t", json!({"targetRef": target, "to": to}));
    mesh.start(&request("east; rest"), &[change]).unwrap();
    let status = mesh.finish();
    assert_eq!((status.phase, status.wave), (RolloutPhase::Paused, 1));
}

#[test]
fn caller_that_has_ended_its_work_stops_no_rollout() {
    let mut mesh = Mesh::new(9, USUAL);
    mesh.usual.rate = 0.0;
    mesh.changed.rate = 0.0;
    mesh.pass(15);
    let mut asked = request("rest");
    asked.min_calls = 0;
    mesh.start(&asked, &[timeout("t", 1)]).unwrap();
    mesh.usual.rate = USUAL.rate;
    let status = mesh.finish();
    assert_eq!(status.phase, RolloutPhase::Succeeded, "{status:?}");
}

#[test]
fn rollout_pauses_if_its_effect_cannot_be_measured() {
    let end = |prepare: fn(&mut Mesh), kind, spec| {
        let mut mesh = Mesh::new(10, USUAL);
        prepare(&mut mesh);
        mesh.pass(100);
        mesh.start(&request("east"), &[put(kind, "t", spec)]).unwrap();
        let status = mesh.finish();
        assert!(
            status.phase == RolloutPhase::Paused && status.message.contains("Ursa cannot see"),
            "{status:?}"
        );
        status.message
    };
    let rules = || json!({"rules": [{"default": {}}]});
    assert!(end(|mesh| mesh.has_outcomes = false, Kind::MeshTimeout, rules()).contains("kuma-dp"));
    assert!(end(|mesh| mesh.changed.rate = 0.0, Kind::MeshTrafficPermission, rules()).contains("new connections"));
    let idle = json!({"rules": [{"default": {"idleTimeout": "1s"}}]});
    assert!(end(|mesh| mesh.changed.rate = 0.0, Kind::MeshTimeout, idle).contains("new connections"));
    assert!(end(|_| (), Kind::MeshPassthrough, json!({"default": {"passthroughMode": "None"}})).contains("outside of the mesh"));
}

#[test]
fn busy_machine_that_slows_all_calls_a_little_stops_no_rollout() {
    let mut mesh = Mesh::new(11, USUAL);
    mesh.start(&request("rest"), &[timeout("t", 1)]).unwrap();
    (mesh.usual.latency, mesh.changed.latency) = (50.0, 50.0);
    assert_eq!(mesh.finish().phase, RolloutPhase::Succeeded);
}

#[test]
fn brief_stall_stops_no_short_wave_and_a_lasting_delay_does() {
    for (start, length, end) in [
        (1, 1, RolloutPhase::Succeeded),
        (4, 2, RolloutPhase::Succeeded),
        (9, 2, RolloutPhase::Succeeded),
        (4, 100, RolloutPhase::TakenBack),
    ] {
        let mut mesh = Mesh::new(14, USUAL);
        let request = crate::start::NewRollout {
            bake: std::time::Duration::from_secs(10),
            ..request("east; rest")
        };
        mesh.start(&request, &[timeout("t", 1)]).unwrap();
        mesh.pass(start);
        mesh.changed.latency = 900.0;
        mesh.pass(length);
        mesh.changed.latency = USUAL.latency;
        let status = mesh.finish();
        assert_eq!(status.phase, end, "{length} s after {start} s: {status:?}");
    }
}

#[test]
fn long_downloads_do_not_hide_that_all_quick_calls_became_slow() {
    let usual = Calls { downloads: 0.1, ..USUAL };
    let status = started(12, usual, Calls { latency: 400.0, ..usual }).finish();
    assert_eq!((status.phase, status.wave), (RolloutPhase::TakenBack, 1), "{status:?}");
}

#[test]
fn fix_is_not_judged_slow_against_fast_errors() {
    let broken = Calls {
        failed: 1.0,
        refused: 0.0,
        latency: 2.0,
        ..USUAL
    };
    assert_eq!(started(13, broken, USUAL).finish().phase, RolloutPhase::Succeeded);
}

#[test]
fn bad_change_right_after_an_outage_is_rolled_back() {
    let usual = Calls {
        rate: 5.0,
        failed: 0.0,
        ..USUAL
    };
    for seed in 0..10 {
        let mut mesh = Mesh::new(seed, usual);
        mesh.usual.failed = 1.0;
        mesh.pass(9);
        (mesh.usual.failed, mesh.changed) = (0.0, Calls { failed: 0.25, ..usual });
        mesh.pass(5);
        let request = crate::start::NewRollout {
            bake: std::time::Duration::from_secs(30),
            ..request("east; west; rest")
        };
        mesh.start(&request, &[timeout("t", 1)]).unwrap();
        let status = mesh.finish();
        assert_eq!(status.phase, RolloutPhase::TakenBack, "{status:?}");
    }
}

#[test]
fn wave_waits_for_a_zone_that_refuses_one_of_its_changes() {
    let mesh = started(1, USUAL, USUAL);
    let rollout = mesh.rollout().unwrap();
    let changed = rollout.keys().next().unwrap();
    for (name, waiting) in [(changed.name(), &["east"][..]), ("unrelated", &[])] {
        let refused = serde_json::json!([{"type": changed.kind().name(), "mesh": changed.mesh(), "name": name}]);
        let progress =
            serde_json::json!({"history": mesh.catalog().durable.history_id().to_string(), "stored": "1000", "refused": refused});
        let insight = serde_json::json!({"subscriptions": [{"connectTime": "2027-01-01T00:00:00Z"}], "ursaProgress": progress});
        mesh.observe(
            (super::mesh::key(ursa_model::Kind::ZoneInsight, "east"), ursa_model::Labels::new()),
            insight,
        );
        assert_eq!(rollout.waiting_for(&mesh.catalog()), waiting);
    }
}
