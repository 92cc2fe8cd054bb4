//! Tests which refusals are a notice, and which are an alarm.

use ursa_model::kind::mesh_traffic_permission::DENY_IN_ALL_ZONES;

use super::*;
use crate::{CheckStatus, check, recovery::AlarmRecoveryEvidence};

const PERMISSION: Type = Type::MeshTrafficPermission;
const REPORT: &str = "spiffe://default.east.mesh.local/workload/report";
const REFUSALS: [Reason; 3] = [DENIED, Reason::GrpcStatus(7), Reason::Closed];

fn kind_of(reason: Reason) -> AlarmKind {
    if reason.is_refusal() {
        AlarmKind::Refused
    } else {
        AlarmKind::Failed
    }
}

/// A mesh in which `report` may call `backend` too.
fn mesh() -> Mesh {
    let mut mesh = Mesh::new();
    let networking = json!({"address": "192.0.2.3", "inbound": [{"port": 80}]});
    mesh.proxy("report-1", labels("east", &[("kuma.io/workload", "report")]), networking);
    mesh.store(PERMISSION, "report", Labels::new(), permission("allow", REPORT));
    mesh
}

fn denying(entry: Value) -> Value {
    json!({"rules": [{"default": {"deny": [entry]}}]})
}

/// Lets the calls of one more caller end with `reason`.
fn add_caller(mesh: &Mesh, evidence: &mut IncidentEvidence, workload: &str, reason: Reason) {
    let mut degraded = findings(&mut outage(mesh, 0, kind_of(reason), reason)).edges.remove(0);
    degraded.edge.from.workload = workload.to_owned();
    let findings = findings(evidence);
    let index = findings.edges.len();
    findings.changes.iter_mut().for_each(|change| change.edges.push((index, SECONDS)));
    findings.edges.push(degraded);
}

fn pages(evidence: &IncidentEvidence) -> bool {
    let alarms = of(evidence).alarms;
    assert_eq!(alarms.len(), 1, "{alarms:#?}");
    assert_eq!(
        alarms[0].blame == IncidentCauseKind::Denial,
        !alarms[0].alarm.certain,
        "{alarms:#?}"
    );
    check::of_incident(&alarms[0]).verdict == CheckStatus::Failed
}

#[test]
fn denial_is_a_notice_that_names_the_caller_the_policy_and_its_author() {
    for (reason, zone) in REFUSALS.into_iter().flat_map(|reason| [(reason, "east"), (reason, "west")]) {
        let mut mesh = mesh();
        let unchanged = revision(&mesh);
        mesh.store(PERMISSION, "shut", Labels::new(), permission("deny", FRONTEND));
        let mut evidence = outage(&mesh, unchanged, kind_of(reason), reason);
        findings(&mut evidence).edges[0].edge.to.zone = zone.to_owned();
        assert!(!pages(&evidence), "{reason:?} in {zone}");
        let found = check::of_incident(&of(&evidence).alarms[0]);
        let message =
            format!("Calls from frontend to backend in {zone} are denied. MeshTrafficPermission shut, written by ada, denies them");
        assert_eq!((found.message, found.advice), (message, String::new()));
    }
}

#[test]
fn deny_entry_is_intended_only_if_it_names_the_caller_at_the_called_port() {
    let id = |kind: &str, value: &str| json!({"spiffeID": {"type": kind, "value": value}});
    let admin = json!({"type": "Prefix", "value": "/admin"});
    let with = |mut base: Value, key: &str, value: Value| {
        base[key] = value;
        base
    };
    let exact = denying(id("Exact", FRONTEND));
    let target = |workload: &str, section: &str| {
        let target = json!({"kind": "Dataplane", "labels": {"kuma.io/workload": workload}, "sectionName": section});
        with(exact.clone(), "targetRef", target)
    };
    let of_path = denying(with(id("Exact", FRONTEND), "path", admin.clone()));
    let of_west = denying(id("Exact", &FRONTEND.replace("east", "west")));
    let none = ("tier", "");
    for (spec, label, reason, is_alarm) in [
        (target("backend", "http"), none, DENIED, false),
        (denying(id("Prefix", FRONTEND)), none, DENIED, false),
        (of_path.clone(), none, DENIED, false),
        (of_west.clone(), (DENY_IN_ALL_ZONES, "true"), DENIED, false),
        (denying(id("Prefix", "spiffe://default.")), none, DENIED, true),
        (denying(id("Prefix", FRONTEND.trim_end_matches("end"))), none, Reason::Closed, true),
        (denying(json!({"path": admin})), none, DENIED, true),
        (of_path, none, Reason::Closed, true),
        (of_west, none, Reason::Closed, true),
        (target("backend", "admin"), none, Reason::Closed, true),
        (target("other", "http"), none, Reason::Closed, true),
        (exact.clone(), ("kuma.io/effect", "shadow"), Reason::Closed, true),
        (exact.clone(), none, ERROR, true),
    ] {
        let mut mesh = mesh();
        let unchanged = revision(&mesh);
        mesh.store(PERMISSION, "shut", [(label.0.to_owned(), label.1.to_owned())].into(), spec.clone());
        let evidence = outage(&mesh, unchanged, kind_of(reason), reason);
        assert_eq!(pages(&evidence), is_alarm, "{spec} {label:?} {reason:?}");
    }
}

#[test]
fn denial_neither_hides_nor_explains_the_outage_of_another_caller() {
    for (denied, other, removes_allow) in [
        (DENIED, DENIED, true),
        (Reason::Closed, Reason::Closed, true),
        (Reason::Closed, Reason::Closed, false),
        (DENIED, ERROR, false),
    ] {
        let mut mesh = mesh();
        let unchanged = revision(&mesh);
        mesh.store(PERMISSION, "shut", Labels::new(), permission("deny", FRONTEND));
        if removes_allow {
            mesh.delete(PERMISSION, "report");
        }
        let mut evidence = outage(&mesh, unchanged, kind_of(denied), denied);
        add_caller(&mesh, &mut evidence, "report", other);
        let [alarm, notice] = &of(&evidence).alarms[..] else {
            panic!("{:#?}", of(&evidence));
        };
        assert!(alarm.is_acute() && notice.blame == IncidentCauseKind::Denial, "{alarm:#?}");
        assert_eq!(Vec::from_iter(alarm.alarm.callers.iter().map(ToString::to_string)), ["report"]);
        assert!(!alarm.advice.contains("shut") && alarm.alarm.others.is_empty(), "{alarm:#?}");
        assert_eq!(alarm.advice.contains("MeshTrafficPermission report`"), removes_allow, "{alarm:#?}");
    }
}

#[test]
fn denial_is_known_without_the_proxies_of_the_caller_or_of_the_service() {
    let mut mesh = mesh();
    let mut spec = permission("deny", "spiffe://default.east.mesh.local/workload/gone");
    spec["targetRef"] = json!({"kind": "Dataplane", "labels": {"kuma.io/workload": "backend"}, "sectionName": "http"});
    mesh.store(PERMISSION, "shut", Labels::new(), spec);
    let mut evidence = outage(&mesh, revision(&mesh), AlarmKind::Failed, Reason::Closed);
    findings(&mut evidence).edges[0].edge.from.workload = "gone".to_owned();
    assert!(pages(&evidence), "the caller's identity is not known");
    findings(&mut evidence).edges[0].caller.identities = ["spiffe://default.east.mesh.local/workload/gone".to_owned()].into();
    assert!(!pages(&evidence));
    evidence.catalog.observed = Default::default();
    assert!(!pages(&evidence));
}

#[test]
fn lifted_denial_stays_a_notice_unless_the_calls_go_on_failing() {
    let mut mesh = mesh();
    mesh.store(PERMISSION, "shut", Labels::new(), permission("deny", FRONTEND));
    mesh.delete(PERMISSION, "shut");
    let mut evidence = outage(&mesh, revision(&mesh), AlarmKind::Failed, Reason::Closed);
    for (later, is_alarm) in [(4, false), (60, true)] {
        findings(&mut evidence).edges[0].last_bad = Some(SECONDS + later);
        assert_eq!(pages(&evidence), is_alarm, "the last bad call came {later} s later");
        assert_eq!(of(&evidence).alarms[0].summary.ends_with("were denied"), !is_alarm);
    }
}

#[test]
fn refused_stranger_is_a_notice_and_a_former_caller_an_alarm() {
    let everybody = json!({"rules": [{"default": {"allow": [{"spiffeID": {"type": "Prefix", "value": "spiffe://default."}}]}}]});
    for reason in REFUSALS {
        for (removed, never_worked, is_alarm) in [
            (everybody.clone(), true, false),
            (everybody.clone(), false, true),
            (permission("allow", "spiffe://default.east.mesh.local/workload/new"), true, true),
        ] {
            let mut mesh = mesh();
            let networking = json!({"address": "192.0.2.4", "inbound": [{"port": 80}]});
            mesh.proxy("new-1", labels("east", &[("kuma.io/workload", "new")]), networking);
            mesh.store(PERMISSION, "open", Labels::new(), removed.clone());
            let unchanged = revision(&mesh);
            mesh.delete(PERMISSION, "open");
            let mut evidence = outage(&mesh, unchanged, kind_of(reason), reason);
            let degraded = &mut findings(&mut evidence).edges[0];
            (degraded.edge.from.workload, degraded.caller.never_worked) = ("new".to_owned(), never_worked);
            assert_eq!(pages(&evidence), is_alarm, "{reason:?} {removed} {never_worked}");
        }
    }
    let mesh = mesh();
    let mut evidence = outage(&mesh, revision(&mesh), AlarmKind::Failed, Reason::Closed);
    findings(&mut evidence).edges[0].caller.never_worked = true;
    assert!(pages(&evidence), "an allowed caller is no stranger");
}

/// The evidence of refusals that began half a minute before the mesh's resources were written, and ended `last_bad` seconds after.
fn earlier_refusals(mesh: &Mesh, reason: Reason, last_bad: u64) -> IncidentEvidence {
    let mut evidence = outage(mesh, revision(mesh), kind_of(reason), reason);
    let degraded = &mut findings(&mut evidence).edges[0];
    (degraded.troubles[0].since, degraded.last_bad) = (SECONDS - 30, Some(SECONDS + last_bad));
    evidence
}

#[test]
fn refusals_before_a_first_permission_are_not_blamed_on_the_application() {
    for reason in REFUSALS {
        let mut mesh = mesh();
        let found = of(&earlier_refusals(&mesh, reason, 4)).alarms.remove(0);
        let message = "Calls from frontend to backend in east were not allowed. MeshTrafficPermission frontend lets them in now";
        assert_eq!((check::of_incident(&found).message.as_str(), found.alarm.certain), (message, false));

        let blame = |evidence: IncidentEvidence| of(&evidence).alarms[0].blame;
        assert_ne!(blame(earlier_refusals(&mesh, reason, 60)), IncidentCauseKind::Denial, "they go on");
        mesh.store(
            PERMISSION,
            "frontend",
            [("team".into(), "a".into())].into(),
            permission("allow", FRONTEND),
        );
        assert_ne!(
            blame(earlier_refusals(&mesh, reason, 4)),
            IncidentCauseKind::Denial,
            "they were allowed before"
        );
    }
}

#[test]
fn refusals_stay_an_outage_if_a_permission_ended_just_before_them() {
    for (pause, is_outage) in [(10, true), (3600, false)] {
        let mut mesh = mesh();
        mesh.delete(PERMISSION, "frontend");
        mesh.clock = Timestamp(NOW.0 + (pause + 30) * 1000);
        mesh.store(PERMISSION, "again", Labels::new(), permission("allow", FRONTEND));
        let mut evidence = outage(&mesh, revision(&mesh), AlarmKind::Failed, Reason::Closed);
        let degraded = &mut findings(&mut evidence).edges[0];
        (degraded.troubles[0].since, degraded.last_bad) = (SECONDS + pause, Some(SECONDS + pause + 30));
        assert_eq!(pages(&evidence), is_outage, "{pause} s");
    }
}

#[test]
fn why_does_not_fail_by_the_refusals_before_a_permission() {
    let mesh = mesh();
    let ends = mesh.why("frontend", "backend").ends.unwrap();
    let fails = |reason, last_bad, newest| {
        let mut evidence = earlier_refusals(&mesh, reason, last_bad);
        let DegradedEdge { edge, counts, .. } = findings(&mut earlier_refusals(&mesh, newest, 0)).edges.remove(0);
        evidence.calls = vec![TrafficWindow {
            flows: vec![ursa_traffic::ledger::EdgeTraffic {
                edge,
                counts,
                ..Default::default()
            }],
            ..TrafficWindow::default()
        }];
        let found = crate::call_results::findings(&ends, &evidence, &evidence.calls);
        found.iter().any(|finding| finding.has_failed())
    };
    for reason in REFUSALS {
        assert!(!fails(reason, 4, reason), "{reason:?}");
        assert!(fails(reason, 60, reason), "{reason:?} goes on");
        assert!(fails(reason, 4, ERROR), "{reason:?} has given way to errors");
    }
}

#[test]
fn canary_that_refuses_the_callers_of_its_service_is_an_alarm() {
    let named = |name: &str| json!({"kind": "MeshService", "labels": {"kuma.io/display-name": name}});
    let at_backend = json!({"kind": "Dataplane", "labels": {"kuma.io/workload": "backend"}});
    for (path, is_allowed, is_alarm) in [("/", true, true), ("/admin", true, false), ("/", false, false)] {
        let mut mesh = mesh();
        let mut allowed = permission(
            "allow",
            if is_allowed {
                "spiffe://default.east.mesh.local/workload/new"
            } else {
                REPORT
            },
        );
        allowed["targetRef"] = at_backend.clone();
        mesh.store(PERMISSION, "stable", Labels::new(), allowed);
        for name in ["new", "next"] {
            let networking = json!({"address": "192.0.2.4", "inbound": [{"port": 8080, "name": "http", "protocol": "http"}]});
            mesh.proxy(name, labels("east", &[("kuma.io/workload", name)]), networking);
        }
        let service = json!({"selector": {"dataplaneLabels": {"matchLabels": {"kuma.io/workload": "next"}}},
            "ports": [{"port": 8080, "name": "http", "targetPort": 8080, "appProtocol": "http"}]});
        mesh.store(
            Type::MeshService,
            "next",
            labels("east", &[("kuma.io/display-name", "next")]),
            service,
        );
        let mut evidence = outage(&mesh, revision(&mesh), AlarmKind::Refused, DENIED);

        let mut canary = named("next");
        canary["port"] = json!(8080);
        let rule = json!({"matches": [{"path": {"type": "PathPrefix", "value": path}}], "default": {"backendRefs": [canary]}});
        let route = json!({"to": [{"targetRef": named("backend"), "rules": [rule]}]});
        mesh.store(Type::MeshHTTPRoute, "canary", Labels::new(), route);
        evidence.catalog = mesh.catalog();
        let degraded = &mut findings(&mut evidence).edges[0];
        (degraded.edge.from.workload, degraded.edge.to.name) = ("new".to_owned(), "next".to_owned());
        degraded.caller.never_worked = true;
        assert_eq!(pages(&evidence), is_alarm, "{path} {is_allowed}");
        let found = of(&evidence).alarms.remove(0);
        let names_route = found.reason.starts_with("MeshHTTPRoute canary sends calls of backend there");
        assert_eq!(
            names_route && found.advice.contains("`ursactl allow new backend`"),
            is_alarm,
            "{found:#?}"
        );
    }
}

#[test]
fn sent_alarm_does_not_wait_for_a_denied_caller() {
    let mut mesh = mesh();
    let evidence = |mesh: &Mesh, report_fails: bool| {
        let mut evidence = outage(mesh, revision(mesh), AlarmKind::Failed, Reason::Closed);
        evidence.findings[0].zone = "east".to_owned();
        if report_fails {
            add_caller(mesh, &mut evidence, "report", Reason::Closed);
        }
        evidence
    };
    let [of_frontend, of_both] = [false, true].map(|both| of(&evidence(&mesh, both)).alarms[0].baselines().remove(0));
    assert!(AlarmRecoveryEvidence::of(&evidence(&mesh, false)).assess(&of_frontend).is_bad());
    mesh.store(PERMISSION, "shut", Labels::new(), permission("deny", FRONTEND));
    assert!(AlarmRecoveryEvidence::of(&evidence(&mesh, true)).assess(&of_both).is_bad());
    let mut evidence = evidence(&mesh, false);
    assert!(AlarmRecoveryEvidence::of(&evidence).assess(&of_frontend).is_good());
    assert!(
        !AlarmRecoveryEvidence::of(&evidence).assess(&of_both).is_good(),
        "no call of report has worked yet"
    );
    let mut flow = ursa_traffic::ledger::EdgeTraffic {
        edge: findings(&mut evidence).edges[0].edge.clone(),
        ..Default::default()
    };
    (flow.edge.from.workload, flow.counts.requests) = ("report".to_owned(), 50);
    evidence.calls = vec![TrafficWindow {
        zone: "east".to_owned(),
        flows: vec![flow],
        ..TrafficWindow::default()
    }];
    assert!(AlarmRecoveryEvidence::of(&evidence).assess(&of_both).is_good());
}

#[test]
fn failures_of_a_denied_service_stay_an_alarm_that_names_the_denial() {
    let mut mesh = mesh();
    let backend = FRONTEND.replace("frontend", "backend");
    mesh.store(PERMISSION, "shut", Labels::new(), permission("deny", &backend));
    let mut evidence = outage(&mesh, revision(&mesh), AlarmKind::Failed, ERROR);
    add_caller(&mesh, &mut evidence, "backend", Reason::Closed);
    findings(&mut evidence).edges[1].edge.to.name = "pay".to_owned();
    let alarm = of(&evidence).alarms.remove(0);
    assert!(alarm.is_acute() && alarm.root.is_none(), "{alarm:#?}");
    assert!(alarm.reason.contains("Calls from backend to pay in east are denied"), "{alarm:#?}");
}

#[test]
fn earlier_denial_of_most_callers_does_not_hide_the_change_that_refuses_the_last_one() {
    let mut mesh = mesh();
    mesh.store(PERMISSION, "shut", Labels::new(), permission("deny", FRONTEND));
    let unchanged = revision(&mesh);
    mesh.delete(PERMISSION, "report");
    let mut evidence = outage(&mesh, unchanged, AlarmKind::Refused, DENIED);
    for workload in ["frontend", "frontend", "report"] {
        add_caller(&mesh, &mut evidence, workload, DENIED);
    }
    for denied in &mut findings(&mut evidence).edges[..3] {
        denied.health = EdgeHealth::of_outage(SECONDS - 16, SECONDS - 16, SECONDS + 62);
    }
    let alarm = of(&evidence).alarms.remove(0);
    assert!(alarm.advice.contains("MeshTrafficPermission report`"), "{alarm:#?}");
}
