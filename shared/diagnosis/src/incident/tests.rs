//! Tests what an alarm blames, at a global control plane in the mesh of [`crate::why::tests`]. All calls from `frontend` to `backend` go wrong.

use serde_json::{Value, json};
use ursa_model::{Kind as Type, Labels};
use ursa_traffic::{
    CallCounts, DegradationReport, TrafficWindow,
    cause::{ChangeId, ChangedEdgeCounts},
    detector::{AnomalyLevel, EdgeAnomaly, EdgeHealth},
    findings::{ChangeImpact, DegradedEdge, FailingEdge},
};

use super::*;
use crate::why::tests::{FRONTEND, Mesh, NOW, labels, permission};

mod avoided;
mod blamed_change;
mod ingress;
mod intended;
mod lost_alarm;

const SECONDS: u64 = NOW.0 / 1000;
const ERROR: Reason = Reason::Status(500);
const DENIED: Reason = Reason::Status(403);

fn revision(mesh: &Mesh) -> u64 {
    mesh.catalog().durable.revision()
}

/// The evidence a minute after the calls began to end with `reason`. Each revision after `unchanged` touched them two seconds before.
fn outage(mesh: &Mesh, unchanged: u64, kind: AlarmKind, reason: Reason) -> IncidentEvidence {
    let (since, edge) = (SECONDS + 2, mesh.why("frontend", "backend").ends.unwrap().edge);
    let mut counts = CallCounts {
        requests: 600,
        ..CallCounts::default()
    };
    if kind != AlarmKind::Slow {
        *if reason.is_refusal() {
            &mut counts.status_4xx
        } else {
            &mut counts.status_5xx
        } = 600;
        counts.add_reason(reason, 600);
    }
    let trouble = EdgeAnomaly {
        kind,
        level: AnomalyLevel::Alarm,
        since,
        usual: 0.0,
        measured: None,
        share: 1.0,
        bad: 600,
        recovering: None,
    };
    let change = |revision: u64| ChangeImpact {
        revision: ChangeId {
            revision,
            after: revision - 1,
            zone: String::new(),
        },
        edges: vec![(0, SECONDS)],
        others: ChangedEdgeCounts::default(),
        services: Vec::new(),
    };
    let findings = DegradationReport {
        edges: vec![DegradedEdge {
            last_bad: None,
            quiet_since: None,
            edge,
            troubles: vec![trouble],
            health: EdgeHealth::of_outage(since, since, since + 60),
            usual_p95: None,
            counts,
            seconds: None,
            caller: Default::default(),
        }],
        changes: (unchanged + 1..=revision(mesh)).map(change).collect(),
        ..DegradationReport::default()
    };
    let mut evidence = IncidentEvidence::new(mesh.catalog(), None, None, Timestamp(NOW.0 + 62_000));
    evidence.findings = vec![TrafficWindow {
        findings: Some(findings),
        ..TrafficWindow::default()
    }];
    evidence
}

fn findings(evidence: &mut IncidentEvidence) -> &mut DegradationReport {
    evidence.findings[0].findings.as_mut().unwrap()
}

fn incident(mesh: &Mesh, unchanged: u64, reason: Reason) -> TrafficIncident {
    let kind = if reason.is_refusal() {
        AlarmKind::Refused
    } else {
        AlarmKind::Failed
    };
    of(&outage(mesh, unchanged, kind, reason)).alarms.remove(0)
}

fn outbound(conf: Value) -> Option<Value> {
    Some(json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": conf}]}))
}

/// A permission that shuts out everybody. A denial of one caller would be no alarm.
fn deny_all() -> Value {
    json!({"rules": [{"default": {"deny": [{"spiffeID": {"type": "Prefix", "value": "spiffe://default."}}]}}]})
}

fn inbound(conf: Value) -> Option<Value> {
    Some(json!({"rules": [{"default": conf}]}))
}

#[test]
fn full_circuit_breaker_is_named_with_its_limit() {
    let mut mesh = Mesh::new();
    let limits = outbound(json!({"connectionLimits": {"maxRequests": 2, "maxConnections": 1024}}));
    mesh.store(Type::MeshCircuitBreaker, "tight", Labels::new(), limits.unwrap());
    let named = "MeshCircuitBreaker tight sets maxRequests 2, maxConnections 1024";
    let found = incident(&mesh, revision(&mesh), Reason::Overflow);
    assert!(found.blame == IncidentCauseKind::Limit && found.reason.contains(named), "{found:?}");
    let found = incident(&mesh, revision(&mesh) - 1, Reason::Overflow);
    assert!(
        found.blame == IncidentCauseKind::Change && found.advice.contains(named),
        "{found:?}"
    );
}

#[test]
fn failing_dependency_is_blamed_before_it_has_an_alarm() {
    let mesh = Mesh::new();
    let mut evidence = outage(&mesh, revision(&mesh), AlarmKind::Failed, ERROR);
    let mut edge = findings(&mut evidence).edges[0].edge.clone();
    (edge.from.workload, edge.to.name) = ("backend".to_owned(), "pay".to_owned());
    for (bad, blame) in [(3, IncidentCauseKind::Application), (150, IncidentCauseKind::Dependency)] {
        findings(&mut evidence).failing = vec![FailingEdge { edge: edge.clone(), bad }];
        let found = of(&evidence).alarms.remove(0);
        assert_eq!(
            (found.blame, found.reason.contains("pay in east")),
            (blame, bad == 150),
            "{found:?}"
        );
    }
}

#[test]
fn dependency_is_the_root_although_its_caller_reports_late() {
    let mesh = Mesh::new();
    for (later, blame) in [
        (MAX_INTERVAL_SECONDS + 2, IncidentCauseKind::Dependency),
        (55, IncidentCauseKind::Application),
    ] {
        let mut evidence = outage(&mesh, revision(&mesh), AlarmKind::Failed, ERROR);
        let mut deeper = findings(&mut evidence).edges[0].clone();
        (deeper.edge.from.workload, deeper.edge.to.name) = ("backend".to_owned(), "pay".to_owned());
        deeper.troubles[0].since += later;
        findings(&mut evidence).edges.push(deeper);
        let alarms = of(&evidence).alarms;
        let found = alarms.iter().find(|found| found.alarm.service.name == "backend").unwrap();
        assert_eq!(found.blame, blame, "{later} s later: {found:?}");
    }
}

#[test]
fn dead_authorization_service_is_the_cause_and_not_the_application_that_it_protects() {
    let mut mesh = Mesh::new();
    mesh.add_authorizer(false);
    let mut evidence = outage(&mesh, revision(&mesh), AlarmKind::Failed, Reason::Status(503));
    assert_eq!(of(&evidence).alarms[0].blame, IncidentCauseKind::Application, "opa answers");
    let probes = authorization_probes(&evidence);
    assert_eq!(probes[0].proxy.name(), "backend-east");
    evidence.unanswering = probes[0].authorizers.clone();
    let without_application = of(&evidence).alarms.remove(0);
    mesh.offline("opa-1");
    for found in [without_application, incident(&mesh, revision(&mesh), Reason::GrpcStatus(14))] {
        assert!(
            found.blame == IncidentCauseKind::Dependency && found.reason.contains("authorization service"),
            "{found:?}"
        );
        assert_eq!(found.root.unwrap().name, "opa");
    }
    assert!(authorization_probes(&outage(&mesh, revision(&mesh), AlarmKind::Failed, ERROR)).is_empty());
}

#[test]
fn denied_calls_alarm_only_if_the_mesh_may_have_denied_them() {
    let limit = inbound(json!({"local": {"http": {"requestRate": {"num": 1, "interval": "1s"}}}}));
    for (policy, status, is_alarm) in [
        (None, 404, false),
        (None, 403, false),
        (None, 429, false),
        (Some((Type::MeshTrafficPermission, deny_all())), 403, true),
        (Some((Type::MeshRateLimit, limit.clone().unwrap())), 429, true),
        (Some((Type::MeshRateLimit, limit.unwrap())), 404, false),
    ] {
        let mut mesh = Mesh::new();
        policy
            .into_iter()
            .for_each(|(kind, spec)| mesh.store(kind, "x", Labels::new(), spec));
        let found = incident(&mesh, revision(&mesh), Reason::Status(status));
        assert_eq!(
            (found.is_acute(), found.advice.contains("tap backend --failed")),
            (is_alarm, !is_alarm),
            "{found:?}"
        );
    }
}

#[test]
fn rarely_hit_rate_limit_is_not_blamed_for_application_refusals() {
    use ursa_traffic::intercepted::{FEATURE, InterceptedRequests};
    let mut mesh = Mesh::new();
    let limit = inbound(json!({"local": {"http": {"requestRate": {"num": 1, "interval": "1s"}}}}));
    mesh.store(Type::MeshRateLimit, "x", Labels::new(), limit.unwrap());
    let pages = |mesh: &Mesh, feature: &str, counted: Option<(u64, u64)>| {
        let mut insight = crate::why::tests::insight();
        insight["metadata"] = json!({"features": [feature]});
        mesh.observe(Type::DataplaneInsight, "backend-east", Labels::new(), insight);
        let mut evidence = outage(mesh, revision(mesh), AlarmKind::Refused, Reason::Status(429));
        let workload = crate::caller(&mesh.why("frontend", "backend").ends.unwrap().called.unwrap().proxy);
        evidence.findings[0].zone = "east".to_owned();
        findings(&mut evidence).intercepted = counted.map(|(requests, ago)| {
            vec![InterceptedRequests {
                mesh: "default".to_owned(),
                workload,
                ago,
                requests,
            }]
        });
        of(&evidence).alarms[0].is_acute()
    };
    assert_eq!(
        [(9, 0), (300, 0), (300, 600)].map(|counted| pages(&mesh, FEATURE, Some(counted))),
        [false, true, false]
    );
    assert!(pages(&mesh, FEATURE, None), "an older zone");
    assert!(pages(&mesh, "", Some((9, 0))), "an older sidecar");
    mesh.delete(Type::MeshTrafficPermission, "frontend");
    assert!(pages(&mesh, FEATURE, Some((9, 0))), "a certain denial needs no count");
}

#[test]
fn some_undelivered_scrapes_are_a_notice_and_all_other_failures_an_alarm() {
    let mesh = Mesh::new();
    for (is_listed, share, reason, is_alarm) in [
        (false, 0.5, Reason::Unreachable, false),
        (false, 1.0, Reason::Unreachable, true),
        (false, 0.5, ERROR, true),
        (true, 0.5, Reason::Unreachable, true),
    ] {
        let mut evidence = outage(&mesh, revision(&mesh), AlarmKind::Failed, reason);
        let degraded = &mut findings(&mut evidence).edges[0];
        degraded.edge.from.zone = degraded.edge.to.zone.clone();
        (degraded.troubles[0].share, degraded.counts.requests) = (share, if share < 1.0 { 1200 } else { 600 });
        if !is_listed {
            degraded.edge.to.port = "metrics".into();
        }
        assert_eq!(of(&evidence).alarms[0].is_acute(), is_alarm, "{is_listed} {share} {reason:?}");
    }
}

#[test]
fn closed_connections_are_blamed_on_the_application_only_if_the_caller_is_allowed() {
    let mut mesh = Mesh::new();
    assert_eq!(
        incident(&mesh, revision(&mesh), Reason::Closed).blame,
        IncidentCauseKind::Application
    );
    mesh.delete(Type::MeshTrafficPermission, "frontend");
    let reason = incident(&mesh, revision(&mesh), Reason::Closed).reason;
    assert!(reason.starts_with("The mesh denies the calls from frontend"), "{reason}");
}
