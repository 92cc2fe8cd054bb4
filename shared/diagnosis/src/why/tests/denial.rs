//! Tests that a denial of `ursactl deny` lasts, that lifting it restores what was before, and what a lost caller can still do.

use std::collections::BTreeSet;

use super::{
    pair::{apply, deploy, run},
    *,
};
use crate::{
    LostProxy,
    unreached::{self, PropagationCheckScope},
    why::{MeshDiagnosisState, PredictedCallOutcome, after_key_removal, after_revocation},
};

fn works(mesh: &Mesh, caller: &str) -> bool {
    mesh.why(caller, "backend").answer().works
}

fn permissions(mesh: &Mesh) -> Vec<(String, Value)> {
    let all = mesh.catalog().list_in(Kind::MeshTrafficPermission, "default");
    all.iter()
        .map(|one| (one.name().to_owned(), Value::clone(&one.spec.value())))
        .collect()
}

fn allow_all_zones(mesh: &mut Mesh) {
    let everybody = json!({"rules": [{"default": {"allow": [{"spiffeID": {"type": "Prefix", "value": "spiffe://default."}}]}}]});
    mesh.store(Kind::MeshTrafficPermission, "everybody", Labels::new(), everybody);
}

fn start(mesh: &Mesh, zone: &str, workload: &str) {
    let networking = json!({"address": "192.0.2.3", "transparentProxying": {"redirectPortOutbound": 15001}});
    mesh.proxy(
        &format!("{workload}-{zone}"),
        labels(zone, &[("kuma.io/workload", workload)]),
        networking,
    );
}

/// Returns whether the permission step lets a caller in.
fn is_let_in(mesh: &Mesh, caller: &str) -> bool {
    let steps = mesh.why(caller, "backend-east").steps;
    steps.iter().find(|finding| finding.step == CallStep::Permission).unwrap().verdict == CheckStatus::Ok
}

/// Adds the lost proxy `report-1`, which was lost this many hours ago.
fn lose_report(mesh: &mut Mesh, hours: u64) {
    mesh.lost = vec![LostProxy {
        mesh: "default".into(),
        name: "report-1".into(),
        zone: "east".into(),
        workload: "report".into(),
        time: Timestamp(NOW.0 - hours * 3_600_000).rfc3339(),
        ..LostProxy::default()
    }];
}

#[test]
fn denial_survives_a_second_apply_of_the_permission() {
    let mut mesh = Mesh::new();
    let in_git = run(&mut mesh, "allow frontend backend").unwrap().items;
    let denial = run(&mut mesh, "deny frontend backend").unwrap();
    assert!(denial.items[0]["name"].as_str().unwrap().starts_with("deny-frontend-to-backend-"));
    in_git.iter().for_each(|policy| apply(&mut mesh, policy));
    assert!(!works(&mesh, "frontend"));
}

#[test]
fn lifting_a_denial_restores_the_earlier_permissions() {
    for (deny, lift) in [
        ("deny frontend orders", "deny frontend orders.shop --lift"),
        ("deny frontend orders", "allow frontend orders"),
        ("deny frontend", "deny frontend --lift"),
    ] {
        let mut mesh = Mesh::new();
        mesh.delete(Kind::MeshTrafficPermission, "frontend");
        deploy(&mut mesh, "orders", "shop");
        run(&mut mesh, "allow frontend orders:80").unwrap();
        run(&mut mesh, "deny frontend orders:9000").unwrap();
        let before = permissions(&mesh);
        run(&mut mesh, deny).unwrap();
        assert_ne!(permissions(&mesh), before);
        let lifted = run(&mut mesh, lift).unwrap();
        assert_eq!(permissions(&mesh), before, "{lift}");
        assert_eq!(lifted.denied_by.difference(&lifted.denial).count(), 1, "{lift}");
    }
}

#[test]
fn lift_needs_no_caller_or_service_and_refuses_an_unknown_denial() {
    let mut mesh = Mesh::new();
    assert_eq!(
        run(&mut mesh, "deny job backend:http --not-running").unwrap().full_names,
        "job backend:http"
    );
    assert!(
        run(&mut mesh, "deny job backend --lift")
            .unwrap_err()
            .contains("there is no denial")
    );
    for service in ["backend-east", "backend-west"] {
        mesh.delete(Kind::MeshService, service);
    }
    assert_eq!(run(&mut mesh, "deny job backend:http --lift").unwrap().denial.len(), 1);
}

#[test]
fn denial_covers_a_later_zone_unless_it_names_one() {
    for (command, is_let_in_later) in [
        ("deny frontend backend", false),
        ("deny frontend", false),
        ("deny east/frontend backend", true),
        (&format!("deny {FRONTEND}"), true),
    ] {
        let mut mesh = Mesh::new();
        allow_all_zones(&mut mesh);
        run(&mut mesh, command).unwrap();
        mesh.store(
            Kind::MeshTrust,
            "trust-north",
            labels("north", &[]),
            json!({"trustDomain": "default.north.mesh.local"}),
        );
        start(&mesh, "north", "frontend");
        start(&mesh, "north", "frontend-2");
        let callers = ["east/frontend", "north/frontend", "north/frontend-2"];
        assert_eq!(
            callers.map(|caller| is_let_in(&mesh, caller)),
            [false, is_let_in_later, true],
            "{command}"
        );
    }
}

#[test]
fn lost_caller_may_call_until_it_is_denied_or_its_certificate_expires() {
    let mut mesh = Mesh::new();
    allow_all_zones(&mut mesh);
    lose_report(&mut mesh, 25);
    ends(&mesh.why("report", "backend"), CallStep::Caller, "no valid certificate", "");
    lose_report(&mut mesh, 1);
    let answer = mesh.why("report", "backend").answer();
    let until = Timestamp(NOW.0 + 23 * 3_600_000).rfc3339();
    assert!(
        answer.outcome == PredictedCallOutcome::Unknown && answer.headline.contains(&until),
        "{answer:#?}"
    );
    assert!(answer.steps[0].advice.contains("`ursactl deny report`"));
    assert!(run(&mut mesh, "allow report backend").unwrap_err().contains("no caller"));
    run(&mut mesh, "deny report").unwrap();
    ends(
        &mesh.why("report", "backend"),
        CallStep::Permission,
        "deny-report-",
        "To lift the denial",
    );
    assert!(works(&mesh, "frontend"));
}

#[test]
fn disconnected_caller_with_a_valid_certificate_may_still_call() {
    let mesh = Mesh::new();
    let mut left = insight();
    left["subscriptions"][0]["disconnectTime"] = json!(EARLIER);
    mesh.observe(Kind::DataplaneInsight, "frontend-1", Labels::new(), left);
    let answer = mesh.why("frontend", "backend").answer();
    assert!(
        answer.outcome == PredictedCallOutcome::Unknown && answer.headline.contains("2036-12-01"),
        "{answer:#?}"
    );
}

#[test]
fn revocation_names_the_identities_of_the_token_and_warns_without_a_certificate() {
    let mut mesh = Mesh::new();
    let effect = |mesh: &Mesh, holder: &str, workload: &str| {
        let token = ursa_api::tokens::TokenInfo {
            holder: holder.into(),
            workload: workload.into(),
            ..Default::default()
        };
        after_revocation(&MeshDiagnosisState::new(&mesh.catalog(), "default", None, NOW), &token)
    };
    for (holder, workload, paths) in [
        ("frontend", "frontend", &["/workload/frontend"][..]),
        ("gone-1", "frontend", &["/workload/frontend"]),
        ("job-1", "job", &["/workload/job"]),
        ("job-1.shop", "job", &[]),
        ("job-1", "", &[]),
        ("", "", &[]),
    ] {
        assert_eq!(Vec::from_iter(effect(&mesh, holder, workload).paths), paths, "{holder}, {workload}");
    }
    let bound = Timestamp(NOW.0 + 24 * 3_600_000 + 60_000).rfc3339();
    assert!(after_key_removal(&MeshDiagnosisState::new(&mesh.catalog(), "default", None, NOW)).contains(&bound));
    mesh.delete(Kind::MeshIdentity, "identity");
    let warning = effect(&mesh, "job", "job").warning.unwrap();
    assert!(
        warning.contains("as long as it runs") && warning.contains("--not-running"),
        "{warning}"
    );
}

#[test]
fn denial_for_the_mesh_waits_for_every_lost_proxy_but_its_caller() {
    let mut mesh = Mesh::new();
    lose_report(&mut mesh, 1);
    let other = LostProxy {
        name: "db-1".into(),
        workload: "db".into(),
        ..mesh.lost[0].clone()
    };
    mesh.lost.push(other);
    let name = run(&mut mesh, "deny report").unwrap().items[0]["name"].as_str().unwrap().to_owned();
    let answer = serde_json::from_value(json!({"zones": [{"zone": "east"}]})).unwrap();
    let awaited = |scope: &PropagationCheckScope| unreached::of(&mesh.catalog(), &answer, &mesh.lost, scope)["east"].names.clone();
    let denial = BTreeSet::from([key(Kind::MeshTrafficPermission, &name)]);
    assert_eq!(awaited(&PropagationCheckScope::Resources(denial)), ["db-1"]);
    assert_eq!(awaited(&PropagationCheckScope::All), ["report-1", "db-1"]);
}

#[test]
fn allow_keeps_the_owner_labels_of_a_stored_permission() {
    let mut mesh = Mesh::new();
    let mut policy = run(&mut mesh, "allow frontend backend").unwrap().items.remove(0);
    policy["labels"] = json!({"ursa.io/set": "git", "team": "shop", "kuma.io/effect": "shadow"});
    apply(&mut mesh, &policy);
    let again = run(&mut mesh, "allow frontend backend").unwrap();
    assert_eq!(
        (&again.items[0]["labels"], again.is_shut_out),
        (&json!({"ursa.io/set": "git", "team": "shop"}), false)
    );
    run(&mut mesh, "deny frontend").unwrap();
    assert!(run(&mut mesh, "allow frontend backend").unwrap().is_shut_out);
}

#[test]
fn denial_of_an_unknown_spiffe_id_gets_a_warning() {
    let mut mesh = Mesh::new();
    for (id, warnings) in [(FRONTEND, 0), ("spiffe://default.east.mesh.local", 1)] {
        assert_eq!(
            run(&mut mesh, &format!("deny {id} backend")).unwrap().warnings.len(),
            warnings,
            "{id}"
        );
    }
}

#[test]
fn service_with_only_a_lost_proxy_works_if_its_newest_calls_do() {
    let mut mesh = Mesh::new();
    let spec = json!({"selector": {"dataplaneLabels": {"matchLabels": {"kuma.io/workload": "report"}}}, "ports": [{"port": 80}]});
    mesh.store(Kind::MeshService, "report", labels("east", &[]), spec);
    let is_only_lost = |mesh: &Mesh| {
        let steps = mesh.why("frontend", "report").steps;
        steps
            .iter()
            .find(|finding| finding.step == CallStep::Proxies)
            .unwrap()
            .is_only_disconnected
    };
    assert!(!is_only_lost(&mesh));
    lose_report(&mut mesh, 1);
    assert!(is_only_lost(&mesh));
}

#[test]
fn denial_warns_of_callers_without_a_sidecar_only_at_an_open_port() {
    let mut mesh = Mesh::new();
    deploy(&mut mesh, "orders", "shop");
    let target = json!({"kind": "Dataplane", "labels": {"app": "orders"}, "sectionName": "web"});
    let permissive = json!({"targetRef": target, "rules": [{"default": {"mode": "Permissive"}}]});
    mesh.store(Kind::MeshTLS, "outside", Labels::new(), permissive);
    for (service, is_open) in [
        ("orders:80", true),
        ("orders", true),
        ("", true),
        ("orders:9000", false),
        ("backend", false),
    ] {
        let warnings = run(&mut mesh, format!("deny frontend {service}").trim()).unwrap().warnings;
        let warns = warnings
            .iter()
            .any(|warning| warning.contains("without a sidecar still gets into port 8000 of default.shop,"));
        assert_eq!(warns, is_open, "{service}: {warnings:?}");
    }
}
