//! Tests the health verdicts at a global control plane, in the mesh of [`crate::why::tests`]: `frontend` of zone east may call `backend` of east and west.

use std::time::Duration;

use serde_json::json;
use ursa_model::{Kind, Labels, Timestamp, kind::dataplane::NO_SERVICE_PORT, labels::LISTENER_ZONE_INGRESS};
use ursa_rollout::start;
use ursa_state::WriteOp;

use crate::{
    CheckStatus, IncidentEvidence, LostProxy, check,
    health::HealthState,
    service_calls,
    why::{
        CallStep,
        calls::rollout_advice,
        tests::{Mesh, NOW, labels},
    },
};

const PAST: &str = "2026-12-01T00:00:00Z";

fn mesh() -> Mesh {
    let mut mesh = Mesh::new();
    for zone in ["east", "west"] {
        mesh.store(Kind::Zone, zone, Labels::new(), json!({}));
    }
    mesh
}

fn evidence(mesh: &Mesh) -> IncidentEvidence {
    IncidentEvidence::new(mesh.catalog(), None, None, NOW)
}

fn state(evidence: &IncidentEvidence, name: &str) -> (HealthState, String) {
    let mut all = service_calls::of(evidence, &[]).items.into_iter();
    let health = all.find(|service| service.name == name).unwrap().health;
    (health.state, health.reason)
}

fn failures(evidence: &IncidentEvidence) -> Vec<String> {
    let findings = check::of(evidence).checks.into_iter().map(|check| check.finding);
    findings
        .filter(|finding| finding.verdict == CheckStatus::Failed)
        .map(|finding| finding.message)
        .collect()
}

#[test]
fn service_is_offline_without_its_proxies_and_unknown_without_its_zone() {
    let mesh = mesh();
    assert_eq!(
        (check::of(&evidence(&mesh)).verdict, state(&evidence(&mesh), "backend-west").0),
        (CheckStatus::Ok, HealthState::Online)
    );
    mesh.offline("backend-west");
    assert_eq!(state(&evidence(&mesh), "backend-west").0, HealthState::Offline);
    assert_eq!(failures(&evidence(&mesh)), ["1 of 3 proxies are offline: backend-west in west"]);
    let left = json!({"subscriptions": [{"connectTime": PAST, "disconnectTime": PAST}]});
    mesh.observe(Kind::ZoneInsight, "west", Labels::new(), left);
    assert_eq!(
        state(&evidence(&mesh), "backend-west"),
        (HealthState::Unknown, "zone west is not connected".to_owned())
    );
    assert!(matches!(&failures(&evidence(&mesh))[..], [zone] if zone.starts_with("Zone west is not connected")));
}

/// Returns the code and the verdict of each finding that does not pass.
fn codes(mesh: &Mesh) -> Vec<String> {
    let found = check::of(&evidence(mesh)).checks.into_iter().map(|check| check.finding);
    found
        .filter(|one| one.verdict > CheckStatus::Ok)
        .map(|one| format!("{} {:?}", one.code, one.verdict))
        .collect()
}

#[test]
fn lost_instance_a_lost_workload_and_a_cut_off_zone_are_one_finding_each() {
    let (mesh, networking) = (mesh(), json!({"address": "192.0.2.9"}));
    mesh.proxy("backend-2", labels("west", &[("kuma.io/workload", "backend")]), networking.clone());
    mesh.proxy("gate-1", labels("west", &[(LISTENER_ZONE_INGRESS, "enabled")]), networking);
    for (proxy, wanted) in [
        ("backend-2", "instance-offline Warning"),
        ("backend-west", "proxies-offline Failed"),
        ("gate-1", "proxies-cut-off Failed"),
    ] {
        mesh.offline(proxy);
        assert_eq!(codes(&mesh), [wanted]);
    }
}

#[test]
fn many_findings_of_one_mesh_do_not_hide_another_meshs() {
    let finding = |mesh: &str| crate::CheckFinding::new(CheckStatus::Failed, mesh, "").about(crate::FindingSubject::mesh(mesh));
    let mut kept = check::NamedCheckResult::all("guards", [vec![finding("a"); 100], vec![finding("b")]].concat());
    assert!(kept.any(|one| one.finding.message == "b" && one.finding.code == "guards"));
}

#[test]
fn failure_is_not_hidden_by_many_warnings() {
    let finding = |verdict, message| crate::CheckFinding::new(verdict, message, "");
    let found = [
        vec![finding(CheckStatus::Warning, "early"); 100],
        vec![finding(CheckStatus::Failed, "last")],
    ]
    .concat();
    let kept = Vec::from_iter(check::NamedCheckResult::all("guards", found).map(|one| one.finding.message));
    assert_eq!((kept.len(), kept[0].as_str()), (24, "last"));
    assert!(kept[23].starts_with("78 more checks of this kind do not pass"), "{kept:?}");
}

#[test]
fn zone_that_has_lost_its_ingress_fails_also_after_the_dataplane_is_gone() {
    let mut mesh = mesh();
    let mut lost = evidence(&mesh);
    lost.lost.push(LostProxy {
        zone: "west".to_owned(),
        ingress: true,
        ..LostProxy::default()
    });
    assert_eq!(failures(&lost), [""; 0], "another ingress has taken over");
    mesh.delete(Kind::MeshZoneAddress, "ingress-west");
    lost.catalog = mesh.catalog();
    assert_eq!(
        failures(&lost),
        ["Other zones cannot call zone west: the ingress of zone west disconnected, and has not come back"]
    );
    mesh.proxy(
        "gate-1",
        labels("west", &[(LISTENER_ZONE_INGRESS, "enabled")]),
        json!({"address": "192.0.2.9"}),
    );
    mesh.offline("gate-1");
    assert!(failures(&evidence(&mesh))[0].ends_with("the ingress of zone west is offline"));
}

#[test]
fn pod_of_a_job_that_has_ended_is_no_failure() {
    let mesh = mesh();
    let networking = json!({"address": "10.1.0.4", "inbound": [{"port": NO_SERVICE_PORT, "state": "NotReady"}]});
    mesh.proxy("job-1", labels("east", &[]), networking);
    let checks = check::of(&evidence(&mesh));
    let of_proxies = checks.checks.iter().find(|check| check.check == "connections").unwrap();
    assert_eq!(
        of_proxies.finding.message,
        "3 of 4 proxies are connected and ready; the others are idle"
    );
    assert_eq!(checks.verdict, CheckStatus::Ok);
    mesh.offline("job-1");
    assert_eq!(failures(&evidence(&mesh)), ["1 of 4 proxies are offline: job-1 in east"]);
}

#[test]
fn ingress_that_is_replaced_is_no_failure_unless_it_takes_too_long_or_was_the_last() {
    for phase in ["starting", "draining", "draining.1f2e"] {
        let mesh = mesh();
        let ingress = |name, phase: &[(&str, &str)], state| {
            let labels = labels("west", &[&[(LISTENER_ZONE_INGRESS, "enabled")], phase].concat());
            let listener = json!({"type": "ZoneIngress", "address": "192.0.2.9", "port": 10001, "state": state});
            mesh.proxy(name, labels, json!({"address": "192.0.2.9", "listeners": [listener]}));
        };
        ingress("gate-1", &[("ursa.io/phase", phase)], "NotReady");
        assert!(failures(&evidence(&mesh))[0].ends_with("the ingress of zone west is offline"));
        ingress("gate-2", &[], "Ready");
        assert_eq!(failures(&evidence(&mesh)), [""; 0], "{phase}");
        mesh.offline("gate-1");
        assert_eq!(failures(&evidence(&mesh)), [""; 0], "{phase}");
        let later = IncidentEvidence::new(mesh.catalog(), None, None, Timestamp(NOW.0 + 120_000));
        assert_eq!(failures(&later), ["1 of 5 proxies are offline: gate-1 in west"]);
    }
}

#[test]
fn pod_that_is_replaced_is_no_failure_unless_it_takes_too_long() {
    let networking = json!({"address": "10.1.0.4", "inbound": [{"port": 80, "state": "NotReady"}]});
    let failure = ["1 of 4 proxies are offline: web-1 in east"];
    for phase in ["starting", "terminating"] {
        let mesh = mesh();
        mesh.proxy("web-1", labels("east", &[]), networking.clone());
        assert_eq!(failures(&evidence(&mesh)), failure);
        mesh.proxy("web-1", labels("east", &[("ursa.io/pod-phase", phase)]), networking.clone());
        assert_eq!(failures(&evidence(&mesh)), [""; 0], "{phase}");
        mesh.offline("web-1");
        assert_eq!(failures(&evidence(&mesh)), [""; 0], "{phase}");
        let later = IncidentEvidence::new(mesh.catalog(), None, None, Timestamp(NOW.0 + 120_000));
        assert_eq!(failures(&later), failure);
    }
}

/// Adds a Pod of the workload `kw` in the namespace `shop`, and the service that a headless Service creates for that Pod.
fn add_pod(mesh: &mut Mesh, zone: &str, name: &str) {
    let own = [
        ("k8s.kuma.io/namespace", "shop"),
        ("kuma.io/display-name", name),
        ("kuma.io/workload", "kw"),
    ];
    let networking = json!({"address": "10.1.0.4", "inbound": [{"port": 80}], "transparentProxying": {"redirectPortOutbound": 15001}});
    mesh.proxy(&format!("{name}-x7"), labels(zone, &own), networking);
    let service = json!({"state": "Available", "selector": {"dataplaneRef": {"name": format!("{name}.shop")}}, "ports": [{"port": 80}]});
    mesh.store(Kind::MeshService, name, labels(zone, &own[..2]), service);
}

#[test]
fn pods_are_looked_up_by_their_kubernetes_names() {
    let mut mesh = mesh();
    add_pod(&mut mesh, "east", "kw-0");
    add_pod(&mut mesh, "west", "pay");
    assert_eq!(state(&evidence(&mesh), "kw-0").0, HealthState::Online);
    let step = |caller, service, step| {
        mesh.why(caller, service)
            .steps
            .into_iter()
            .find(|found| found.step == step)
            .unwrap()
    };
    assert_eq!(step("kw.shop", "kw-0", CallStep::Proxies).verdict, CheckStatus::Ok);
    assert_eq!(
        step("kw-0", "pay.shop", CallStep::Name).verdict,
        CheckStatus::Ok,
        "as the traffic names it"
    );
    assert_eq!(step("kw-0", "http://pay.shop", CallStep::Name).verdict, CheckStatus::Failed);
    assert!(
        step("kw-0", "http://10.1.0.9:8080", CallStep::Name)
            .advice
            .contains("MeshPassthrough")
    );
}

#[test]
fn why_uses_the_rollout_version_that_reached_the_proxies() {
    let mut mesh = mesh();
    let request = start::NewRollout {
        mesh: "default".to_owned(),
        name: "r".to_owned(),
        waves: "west".to_owned(),
        bake: Duration::from_secs(60),
        min_calls: 1,
        ignore: Default::default(),
    };
    mesh.store(Kind::Mesh, "default", Labels::new(), json!({}));
    let permission = mesh.catalog().list(Kind::MeshTrafficPermission)[0].key.clone();
    let (_, ops) = start::start(&request, &[WriteOp::delete(permission)], &mesh.catalog(), NOW).unwrap();
    ops.into_iter().for_each(|op| mesh.apply(op));
    assert!(mesh.why("frontend", "backend-east").answer().works);
    let west = mesh.why("frontend", "backend-west").answer();
    assert_eq!(
        (west.ends_at, west.steps.last().unwrap().step),
        (Some(CallStep::Permission), CallStep::Rollout)
    );
    let checks = check::of(&evidence(&mesh)).checks;
    assert!(
        checks
            .iter()
            .find(|one| one.check == "rollouts")
            .unwrap()
            .finding
            .message
            .starts_with("Rollout r is changing MeshTrafficPermission frontend: wave 1")
    );
    let mut rollout = ursa_rollout::ActiveRollout::of(&mesh.catalog().list(Kind::Rollout)[0]).unwrap();
    assert!(rollout_advice(&rollout).ends_with("undoes it"));
    rollout.spec.upgrades.entry("west".to_owned()).or_default();
    assert!(rollout_advice(&rollout).ends_with("keep the new version"));
}

#[test]
fn proxies_get_a_short_time_to_reconnect_to_a_restarted_zone() {
    use ursa_state::events::{EventReason, EventSubject, NewEvent, StoredEvent};
    let at = |second: u64| Timestamp(NOW.0 + second * 1000);
    for (case, starts, left, now, fails) in [
        ("not seen yet", vec![200], None, 211, false),
        ("left with the old process", vec![200], Some(195), 211, false),
        ("too late", vec![200], None, 230, true),
        ("left long before", vec![200], Some(10), 211, true),
        ("left afterwards", vec![200], Some(205), 211, true),
        ("a crash loop", vec![140, 160, 180, 200], None, 211, true),
    ] {
        let mesh = mesh();
        mesh.proxy(
            "gate-1",
            labels("west", &[(LISTENER_ZONE_INGRESS, "enabled")]),
            json!({"address": "192.0.2.9"}),
        );
        let ended = Vec::from_iter(left.map(|left| json!({"connectTime": PAST, "disconnectTime": at(left).rfc3339()})));
        mesh.observe(Kind::DataplaneInsight, "gate-1", Labels::new(), json!({"subscriptions": ended}));
        let connections = Vec::from_iter(starts.iter().map(|start| json!({"connectTime": at(*start).rfc3339()})));
        mesh.observe(Kind::ZoneInsight, "west", Labels::new(), json!({"subscriptions": connections}));
        let events = Vec::from_iter(starts.iter().map(|start| StoredEvent {
            time: at(*start),
            ..StoredEvent::new(1, 1, NewEvent::new(EventReason::NodeStarted, EventSubject::default(), "started"))
        }));
        for here in [None, Some("west")] {
            let mut evidence = IncidentEvidence::new(mesh.catalog(), here, None, at(now));
            let before = failures(&evidence).len();
            crate::health::note_restarts(&mut evidence, &events);
            // Only a global control plane also fails the zone for its ingress.
            let excused = if fails { 0 } else { 1 + usize::from(here.is_none()) };
            assert_eq!(before - failures(&evidence).len(), excused, "{case} at {here:?}");
            let checks = check::of(&evidence).checks;
            assert_eq!(
                checks.iter().any(|one| one.finding.message.contains("reconnecting")),
                !fails,
                "{case}"
            );
        }
    }
}
