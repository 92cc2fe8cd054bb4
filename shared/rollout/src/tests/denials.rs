//! Tests rollouts that refuse callers while the zones have no earlier calls, or restart during the bake time.

use std::time::Duration;

use serde_json::json;
use ursa_model::{
    Kind,
    kind::rollout::{RolloutGate, RolloutPhase},
};
use ursa_state::WriteOp;

use super::mesh::{Calls, Mesh, USUAL, ZONES, put, request};
use crate::start;

const GOOD: Calls = Calls {
    failed: 0.0,
    refused: 0.0,
    ..USUAL
};
const DENIED: Calls = Calls { refused: 1.0, ..GOOD };
const CLOSED: Calls = Calls {
    failed: 1.0,
    is_pooled: true,
    ..GOOD
};

/// A policy for the inbounds of a workload.
fn policy(kind: Kind, workload: &str) -> WriteOp {
    let target = json!({"kind": "Dataplane", "labels": {"kuma.io/workload": workload}});
    put(kind, workload, json!({"targetRef": target, "rules": [{"default": {}}]}))
}

fn permission() -> WriteOp {
    policy(Kind::MeshTrafficPermission, "payments")
}

/// Starts a rollout as `ursactl lock` does, just after the zones have restarted. The calls to `payments` then become `changed`.
fn lock(changes: &[WriteOp], changed: Calls, ignore: &[RolloutGate]) -> Mesh {
    let mut mesh = Mesh::new(1, GOOD);
    (mesh.changed, mesh.refusal) = (changed, 403);
    mesh.restart_zones();
    let request = start::NewRollout {
        bake: Duration::from_secs(60),
        min_calls: 0,
        ignore: ignore.iter().copied().collect(),
        ..request("east")
    };
    mesh.start(&request, changes).unwrap();
    mesh
}

#[test]
fn denials_roll_back_an_access_policy_even_without_a_baseline() {
    for kind in [Kind::MeshTrafficPermission, Kind::MeshTLS] {
        for (changed, result) in [(DENIED, "were refused"), (CLOSED, "failed")] {
            let status = lock(&[policy(kind, "payments")], changed, &[]).finish();
            let calls =
                format!("calls from web in east to payments:main in east {result} (100.0 %) after the rollout changed who may call");
            assert!(
                status.phase == RolloutPhase::TakenBack && status.message.ends_with(&calls),
                "{status:?}"
            );
        }
    }
}

#[test]
fn denials_only_pause_a_rollout_that_cannot_cause_them() {
    let timeout = || policy(Kind::MeshTimeout, "payments");
    for changes in [vec![timeout()], vec![timeout(), policy(Kind::MeshTrafficPermission, "search")]] {
        for changed in [DENIED, CLOSED] {
            let status = lock(&changes, changed, &[]).finish();
            assert!(
                status.phase == RolloutPhase::Paused && status.message.contains("no earlier calls"),
                "{status:?}"
            );
        }
    }
}

#[test]
fn errors_of_the_application_only_pause_a_change_of_access_without_a_baseline() {
    for changed in [DENIED, Calls { failed: 1.0, ..GOOD }] {
        let mut mesh = lock(&[permission()], changed, &[]);
        mesh.refusal = 404;
        assert_eq!(mesh.finish().phase, RolloutPhase::Paused);
    }
}

#[test]
fn denials_roll_nothing_back_if_their_gate_is_ignored() {
    for (changed, phase) in [(DENIED, RolloutPhase::Succeeded), (CLOSED, RolloutPhase::Paused)] {
        assert_eq!(lock(&[permission()], changed, &[RolloutGate::Refused]).finish().phase, phase);
    }
}

#[test]
fn denials_roll_back_at_once_but_closed_connections_need_confirmation() {
    for (changed, is_rolled_back) in [(DENIED, true), (CLOSED, false)] {
        let mut mesh = lock(&[permission()], Calls { rate: 0.0, ..GOOD }, &[]);
        mesh.pass(20);
        mesh.changed = changed;
        mesh.pass(1);
        mesh.changed.rate = 0.0;
        assert_eq!(mesh.finish().phase == RolloutPhase::TakenBack, is_rolled_back, "{changed:?}");
    }
}

#[test]
fn failed_handshakes_roll_back_only_a_mesh_tls_change_of_that_port() {
    let tls = |workload| policy(Kind::MeshTLS, workload);
    for (changes, ignore, phase) in [
        (vec![tls("payments")], None, RolloutPhase::TakenBack),
        (vec![tls("search"), permission()], None, RolloutPhase::Succeeded),
        (vec![tls("payments")], Some(RolloutGate::Refused), RolloutPhase::Succeeded),
        (vec![tls("payments")], Some(RolloutGate::Volume), RolloutPhase::Succeeded),
    ] {
        let mut mesh = lock(&changes, GOOD, ignore.as_slice());
        mesh.handshakes_fail_from = 0;
        let status = mesh.finish();
        let names_port = status
            .message
            .contains("connections to payments:main in east failed the TLS handshake");
        assert_eq!((status.phase, names_port), (phase, phase == RolloutPhase::TakenBack), "{status:?}");
    }
}

#[test]
fn failed_handshakes_that_began_before_the_wave_roll_nothing_back() {
    let mut mesh = Mesh::new(1, GOOD);
    mesh.handshakes_fail_from = 0;
    mesh.start(&request("east"), &[policy(Kind::MeshTLS, "payments")]).unwrap();
    assert_eq!(mesh.finish().phase, RolloutPhase::Succeeded);
}

#[test]
fn wave_waits_for_a_zone_that_restarts_at_the_end_of_the_bake_time() {
    for (later, phase) in [(GOOD, RolloutPhase::Succeeded), (DENIED, RolloutPhase::TakenBack)] {
        let mut mesh = lock(&[permission()], GOOD, &[]);
        mesh.pass(50);
        mesh.offline.insert("east");
        mesh.pass(30);
        mesh.offline.clear();
        mesh.restart_zones();
        mesh.pass(20);
        assert_eq!(mesh.status().phase, RolloutPhase::Running);
        mesh.changed = later;
        assert_eq!(mesh.finish().phase, phase);
    }
}

#[test]
fn wave_pauses_if_its_zone_stays_offline() {
    let mut mesh = lock(&[permission()], GOOD, &[]);
    mesh.pass(50);
    mesh.offline.insert("east");
    let status = mesh.finish();
    assert!(
        status.phase == RolloutPhase::Paused && status.message.contains("zone east reported no traffic"),
        "{status:?}"
    );
}

#[test]
fn stored_denial_of_one_caller_stops_no_rollout_but_a_denial_of_everybody_does() {
    let web = ZONES.map(|zone| json!({"spiffeID": {"type": "Exact", "value": format!("spiffe://default.{zone}.mesh.local/workload/web")}}));
    let everybody = json!([{"spiffeID": {"type": "Prefix", "value": "spiffe://default."}}]);
    for (deny, phase) in [(json!(web), RolloutPhase::Succeeded), (everybody, RolloutPhase::TakenBack)] {
        for changed in [DENIED, CLOSED] {
            let mut mesh = Mesh::new(1, GOOD);
            let identity = json!({"selector": {"dataplane": {"matchLabels": {}}},
                "provider": {"type": "Bundled", "bundled": {"autogenerate": {"enabled": true}}}});
            assert!(mesh.apply(vec![put(Kind::MeshIdentity, "identity", identity)]));
            let request = start::NewRollout {
                min_calls: 0,
                ..request("east")
            };
            mesh.start(&request, &[policy(Kind::MeshTimeout, "payments")]).unwrap();
            let target = json!({"kind": "Dataplane", "labels": {"kuma.io/workload": "payments"}});
            let denial = json!({"targetRef": target, "rules": [{"default": {"deny": deny}}]});
            assert!(mesh.apply(vec![put(Kind::MeshTrafficPermission, "shut", denial)]));
            (mesh.changed, mesh.refusal) = (changed, 403);
            let status = mesh.finish();
            assert_eq!(status.phase, phase, "{changed:?}: {status:?}");
        }
    }
}
