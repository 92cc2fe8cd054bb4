//! Which changes the gates roll back, and which they let pass.

use futures::FutureExt;
use serde_json::json;
use ursa_model::{
    Kind,
    kind::rollout::{Gate, Phase},
};

use super::mesh::{Calls, Mesh, USUAL, put, request, timeout};
use crate::Progress;

fn started(seed: u64, usual: Calls, changed: Calls) -> Mesh {
    let mut mesh = Mesh::new(seed, usual);
    mesh.changed = changed;
    mesh.start(&request("east; west; rest"), &[timeout("t", 1)]).unwrap();
    mesh
}

/// Meshes with 2 to 50 calls a second on each edge, of which up to 1 % fail.
fn usual(seed: u8) -> Calls {
    Calls {
        rate: [2.0, 5.0, 10.0, 20.0, 50.0][usize::from(seed % 5)],
        failed: [0.0, 0.002, 0.01][usize::from(seed % 3)],
        ..USUAL
    }
}

#[test]
fn of_60_bad_changes_57_are_taken_back_in_their_first_wave() {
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
        stopped += usize::from(status.phase == Phase::TakenBack && status.wave == 1);
        // The time that a good rollout takes.
        mesh.pass(900_u64.saturating_sub((mesh.now().0 - began.0) / 1000));
        (hurt, all) = (hurt + mesh.hurt, all + mesh.all);
        assert!(status.phase == Phase::Succeeded || mesh.get(Kind::MeshTimeout, "t").is_none());
    }
    println!(
        "{stopped} of 60 were rolled back in wave 1; {:.2} % of the calls were hurt",
        100.0 * hurt / all
    );
    assert!(stopped >= 57 && hurt < 0.02 * all, "{stopped}, {hurt} of {all}");
}

#[test]
fn of_60_good_changes_59_succeed() {
    let mut others = Vec::new();
    for seed in 0..60 {
        let usual = usual(seed);
        let mut mesh = started(1000 + u64::from(seed), usual, Calls { latency: 22.0, ..usual });
        // In every second one, an instance restarts and fails calls for three seconds.
        mesh.pass(10 * u64::from(seed));
        mesh.changed.failed = if seed % 2 == 0 { 0.3 } else { usual.failed };
        mesh.pass(3);
        mesh.changed.failed = usual.failed;
        others.extend(Some(mesh.finish()).filter(|status| status.phase != Phase::Succeeded));
    }
    println!("{} of 60 did not succeed: {others:?}", others.len());
    assert!(others.len() <= 1, "{others:?}");
}

#[test]
fn the_reason_names_the_calls_and_the_numbers() {
    let mut mesh = started(1, Calls { failed: 0.0, ..USUAL }, Calls { failed: 0.5, ..USUAL });
    mesh.pass(8);
    let progress = Progress::of(&mesh.rollout().unwrap().resource, &mesh.catalog(), Some(&mesh), mesh.now())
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
        message.contains("calls from web in east to payments in east failed (") && message.ends_with("against 0.0 % before"),
        "{message}"
    );
}

#[test]
fn trouble_in_all_zones_pauses_and_takes_nothing_back() {
    let mut mesh = started(2, USUAL, USUAL);
    mesh.pass(100);
    (mesh.usual.failed, mesh.changed.failed) = (0.4, 0.4);
    let status = mesh.finish();
    assert!(
        status.phase == Phase::Paused && status.message.contains("without the changes"),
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
    // Calls to `payments` fail in each case. Nobody calls `web`.
    for (workload, phase) in [("payments", Phase::TakenBack), ("search", Phase::Succeeded), ("web", Phase::Paused)] {
        let mut mesh = Mesh::new(3, USUAL);
        mesh.changed.failed = 0.5;
        mesh.start(&request("east"), &[inbound(workload)]).unwrap();
        assert_eq!(mesh.finish().phase, phase, "{workload}");
    }
}

#[test]
fn a_gate_can_be_ignored() {
    let mut mesh = Mesh::new(4, USUAL);
    mesh.changed.refused = 0.9;
    let mut asked = request("east");
    asked.ignore.insert(Gate::Refused);
    mesh.start(&asked, &[timeout("t", 1)]).unwrap();
    assert_eq!(mesh.finish().phase, Phase::Succeeded);
}

#[test]
fn only_a_new_refusal_of_an_envoy_with_the_changes_takes_it_back() {
    let rejected = |times: &str| json!({"status": {"total": {"responsesRejected": times}}});
    let mut mesh = Mesh::new(5, USUAL);
    mesh.connect("east", "web", rejected("3"));
    mesh.start(&request("east"), &[timeout("t", 1)]).unwrap();
    mesh.connect("west", "web", rejected("1"));
    mesh.pass(20);
    assert_eq!(mesh.status().phase, Phase::Running);
    mesh.connect("east", "web", rejected("4"));
    let status = mesh.finish();
    assert!(
        status.phase == Phase::TakenBack && status.message.contains("configuration of web in east"),
        "{status:?}"
    );
}

#[test]
fn proxies_that_leave_pause_it() {
    let mut mesh = started(6, USUAL, USUAL);
    for proxy in ["payments", "search"] {
        mesh.connect("east", proxy, json!({"disconnectTime": "2027-01-01T00:00:00Z"}));
    }
    let status = mesh.finish();
    assert!(
        status.phase == Phase::Paused && status.message.contains("only 1 of 3 proxies"),
        "{status:?}"
    );
}
