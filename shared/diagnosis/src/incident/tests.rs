//! Tests what an alarm blames, at a global control plane in the mesh of [`crate::why::tests`]. All calls from `frontend` to `backend` go wrong.

use std::time::Duration;

use serde_json::{Value, json};
use ursa_model::{Kind as Type, Labels, ResourceKey};
use ursa_rollout::{ActiveRollout, RolloutStep, start};
use ursa_state::WriteOp;
use ursa_traffic::{
    CallCounts, DegradationReport, TrafficWindow,
    cause::{ChangeId, ChangedEdgeCounts},
    detector::{AnomalyLevel, EdgeAnomaly, EdgeHealth},
    findings::{ChangeImpact, DegradedEdge, FailingEdge},
};

use super::*;
use crate::why::tests::{FRONTEND, Mesh, NOW, labels, permission};

mod avoided;
mod ingress;
mod intended;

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

fn timeout(field: &str, time: &str) -> Option<Value> {
    outbound(json!({"http": {field: time}}))
}

fn route(default: Value) -> Option<Value> {
    let target = json!({"kind": "MeshService", "labels": {"kuma.io/display-name": "backend"}});
    let rule = json!({"matches": [{"path": {"type": "PathPrefix", "value": "/"}}], "default": default});
    Some(json!({"to": [{"targetRef": target, "rules": [rule]}]}))
}

fn steering() -> Option<Value> {
    route(json!({"backendRefs": [{"kind": "MeshService", "labels": {"kuma.io/display-name": "backend"}, "port": 8080}]}))
}

#[test]
fn deletion_of_a_route_is_blamed_only_if_the_route_is_older_than_the_failures() {
    let mut mesh = Mesh::new();
    mesh.store(Type::MeshHTTPRoute, "x", Labels::new(), steering().unwrap());
    let unchanged = revision(&mesh);
    mesh.delete(Type::MeshHTTPRoute, "x");
    for (later, blame) in [(0, IncidentCauseKind::Application), (50, IncidentCauseKind::Change)] {
        let mut evidence = outage(&mesh, unchanged, AlarmKind::Failed, ERROR);
        findings(&mut evidence).edges[0].troubles[0].since += later;
        assert_eq!(of(&evidence).alarms[0].blame, blame, "the failures began {later} s later");
    }
}

#[test]
fn change_is_blamed_only_if_it_can_cause_the_failures() {
    let (request, idle) = (|time| timeout("requestTimeout", time), |time| timeout("streamIdleTimeout", time));
    let (allow, deny) = (Some(permission("allow", FRONTEND)), Some(deny_all()));
    let abort = inbound(json!({"http": [{"abort": {"httpStatus": 500, "percentage": 100}}]}));
    let limit = inbound(json!({"local": {"http": {"requestRate": {"num": 1, "interval": "1s"}}}}));
    let mut of_others = deny.clone().unwrap();
    of_others["targetRef"] = json!({"kind": "Dataplane", "labels": {"kuma.io/workload": "other"}});
    let mut of_caller = of_others.clone();
    of_caller["targetRef"]["labels"]["kuma.io/workload"] = json!("frontend");
    let headers = |edit: Value| route(json!({"filters": [{"type": "RequestHeaderModifier", "requestHeaderModifier": edit}]}));
    let (adds, removes) = (
        headers(json!({"add": [{"name": "team", "value": "a"}]})),
        headers(json!({"remove": ["team"]})),
    );
    for (kind, before, after, reason, is_blamed) in [
        (Type::MeshHTTPRoute, None, steering(), Reason::Timeout, true),
        (Type::MeshHTTPRoute, None, adds.clone(), Reason::Timeout, false),
        (Type::MeshHTTPRoute, None, adds.clone(), Reason::GrpcStatus(13), false),
        (Type::MeshHTTPRoute, None, adds.clone(), Reason::Status(404), true),
        (Type::MeshHTTPRoute, steering(), adds, Reason::Timeout, true),
        (Type::MeshHTTPRoute, None, removes.clone(), ERROR, true),
        (Type::MeshHTTPRoute, None, removes, Reason::Timeout, false),
        (Type::MeshTimeout, None, request("400ms"), Reason::Timeout, true),
        (Type::MeshTimeout, request("5s"), request("400ms"), Reason::Timeout, true),
        (Type::MeshTimeout, request("1m"), None, Reason::Timeout, true),
        (Type::MeshTimeout, request("1s"), request("2s"), Reason::Timeout, false),
        (Type::MeshTimeout, request("400ms"), None, Reason::Timeout, false),
        (Type::MeshTimeout, None, request("400ms"), ERROR, false),
        (Type::MeshTimeout, None, idle("10m"), Reason::Timeout, false),
        (Type::MeshTimeout, idle("10m"), None, Reason::Timeout, false),
        (Type::MeshTrafficPermission, None, deny.clone(), DENIED, true),
        (Type::MeshTrafficPermission, allow.clone(), None, Reason::Closed, true),
        (Type::MeshTrafficPermission, None, deny.clone(), ERROR, false),
        (Type::MeshTrafficPermission, deny, None, DENIED, false),
        (Type::MeshTrafficPermission, None, allow, DENIED, false),
        (Type::MeshTrafficPermission, None, Some(of_others), DENIED, false),
        (Type::MeshFaultInjection, None, abort.clone(), ERROR, true),
        (Type::MeshFaultInjection, None, abort.clone(), Reason::Status(502), false),
        (Type::MeshFaultInjection, None, abort.clone(), Reason::GrpcStatus(2), true),
        (Type::MeshFaultInjection, None, abort.clone(), Reason::GrpcStatus(13), false),
        (Type::MeshTrafficPermission, None, Some(of_caller), DENIED, false),
        (Type::MeshFaultInjection, abort, None, ERROR, false),
        (Type::MeshRateLimit, None, limit.clone(), Reason::Status(429), true),
        (Type::MeshRateLimit, None, limit, ERROR, false),
        (Type::MeshAccessLog, None, outbound(json!({"backends": []})), ERROR, false),
        (Type::Zone, None, Some(json!({})), Reason::Status(503), false),
        (Type::Zone, Some(json!({})), None, Reason::Status(503), false),
        (Type::MeshTrust, Some(json!({"trustDomain": "north"})), None, ERROR, false),
    ] {
        let mut mesh = Mesh::new();
        before.iter().for_each(|spec| mesh.store(kind, "x", Labels::new(), spec.clone()));
        let unchanged = revision(&mesh);
        match after.clone() {
            Some(spec) => mesh.store(kind, "x", Labels::new(), spec),
            None => mesh.delete(kind, "x"),
        }
        let found = incident(&mesh, unchanged, reason);
        let verdicts = [
            found.blame == IncidentCauseKind::Change,
            found.alarm.cause.is_some(),
            found.advice.contains("rollback"),
        ];
        assert_eq!(verdicts, [is_blamed; 3], "{kind} {before:?} {after:?} {reason:?}: {}", found.reason);
    }
}

#[test]
fn policy_is_not_blamed_for_a_service_without_instances() {
    for (state, status, is_blamed) in [
        ("Available", None, true),
        ("Unavailable", None, false),
        ("Unavailable", Some(json!({"withoutSidecar": {"refused": 1}})), true),
    ] {
        let mut mesh = Mesh::new();
        let key = ResourceKey::new(Type::MeshService, "default", "backend-east").unwrap();
        let service = mesh.catalog().get(&key).cloned().unwrap();
        let (mut labels, mut spec) = (service.labels.clone(), service.spec.to_value());
        labels.insert("kuma.io/managed-by".to_owned(), "k8s-controller".to_owned());
        spec["state"] = json!(state);
        mesh.apply(WriteOp::Put(ursa_state::PutOp {
            key,
            labels,
            spec,
            status,
            owner: None,
            expect: Default::default(),
        }));
        mesh.store(Type::MeshTLS, "x", Labels::new(), inbound(json!({"mode": "Permissive"})).unwrap());
        let unchanged = revision(&mesh);
        mesh.delete(Type::MeshTLS, "x");
        let found = incident(&mesh, unchanged, Reason::NoEndpoint);
        assert_eq!(found.blame == IncidentCauseKind::Change, is_blamed, "{state}: {}", found.reason);
    }
}

#[test]
fn harmful_change_is_found_among_harmless_ones_for_as_long_as_it_is_in_effect() {
    let mut mesh = Mesh::new();
    let unchanged = revision(&mesh);
    for minutes in 10..20 {
        let idle = timeout("streamIdleTimeout", &format!("{minutes}m"));
        mesh.store(Type::MeshTimeout, "idle", Labels::new(), idle.unwrap());
    }
    mesh.store(Type::MeshTimeout, "short", Labels::new(), timeout("requestTimeout", "1ms").unwrap());
    let bad = revision(&mesh);
    let found = incident(&mesh, unchanged, Reason::Timeout);
    assert!(
        found
            .reason
            .starts_with(&format!("Most likely because of revision {bad} (MeshTimeout short)")),
        "{found:?}"
    );
    assert_eq!(found.alarm.others, []);
    mesh.delete(Type::MeshTimeout, "short");
    let mut evidence = outage(&mesh, unchanged, AlarmKind::Failed, Reason::Timeout);
    let explained = |evidence: &IncidentEvidence| {
        let found = of(evidence).alarms.remove(0);
        assert!(found.alarm.cause.is_none() && !found.advice.contains("rollback"), "{found:?}");
        (found.blame, found.reason.contains("undone"))
    };
    assert_eq!(
        explained(&evidence),
        (IncidentCauseKind::Application, false),
        "the calls have gone on failing"
    );
    findings(&mut evidence).edges[0].last_bad = Some(SECONDS + 4);
    assert_eq!(explained(&evidence), (IncidentCauseKind::Change, true), "the calls have stopped");
    assert!(!of(&evidence).alarms[0].is_acute());
    evidence.now = Timestamp(NOW.0 + 5_000);
    assert_eq!(explained(&evidence), (IncidentCauseKind::Unknown, true));
    let mut silent = evidence.clone();
    findings(&mut silent).edges[0].quiet_since = Some(SECONDS + 4);
    assert_eq!(
        explained(&silent),
        (IncidentCauseKind::Change, true),
        "nobody calls, so waiting shows nothing"
    );
    findings(&mut evidence).edges[0].troubles[0].recovering = Some(4);
    assert_eq!(explained(&evidence), (IncidentCauseKind::Change, true));
}

#[test]
fn slow_calls_are_blamed_on_a_delay_and_not_on_the_removal_of_a_bad_policy() {
    let mut mesh = Mesh::new();
    let blame = |mesh: &Mesh| of(&outage(mesh, revision(mesh) - 1, AlarmKind::Slow, ERROR)).alarms[0].blame;
    let delay = inbound(json!({"http": [{"delay": {"value": "1s", "percentage": 100}}]}));
    mesh.store(Type::MeshFaultInjection, "x", Labels::new(), delay.unwrap());
    assert_eq!(blame(&mesh), IncidentCauseKind::Change);
    for kind in [Type::MeshTimeout, Type::MeshHTTPRoute] {
        mesh.store(kind, "bad", Labels::new(), timeout("requestTimeout", "1ms").unwrap());
        mesh.delete(kind, "bad");
        assert_eq!(blame(&mesh), IncidentCauseKind::Application);
    }
}

#[test]
fn refusals_after_a_lock_get_the_advice_to_allow_the_caller() {
    for (own, is_lock) in [
        ([("ursa.io/unlocked".into(), "recording".into())].into(), true),
        (Labels::new(), false),
    ] {
        let mut mesh = Mesh::new();
        mesh.store(Type::MeshTrafficPermission, "all", own, permission("allow", FRONTEND));
        let unchanged = revision(&mesh);
        mesh.delete(Type::MeshTrafficPermission, "all");
        let advice = incident(&mesh, unchanged, DENIED).advice;
        assert_eq!(advice.contains("`ursactl allow CALLER SERVICE`"), is_lock, "{advice}");
    }
}

#[test]
fn zone_change_is_diagnosed_from_its_synced_copy() {
    let mut mesh = Mesh::new();
    mesh.store(Type::MeshTrafficPermission, "shut", labels("east", &[]), deny_all());
    let reason = |zone: &str, after: u64| {
        let mut evidence = outage(&mesh, revision(&mesh) - 1, AlarmKind::Refused, DENIED);
        let (revision, zone) = (32, zone.to_owned());
        findings(&mut evidence).changes[0].revision = ChangeId { revision, after, zone };
        of(&evidence).alarms.remove(0).reason
    };
    assert!(reason("east", 31).contains("revision 32 of zone east (MeshTrafficPermission shut)"));
    for unproven in [reason("east", 32), reason("west", 31)] {
        assert!(unproven.starts_with("No configuration change matches"), "{unproven}");
    }
}

#[test]
fn rollout_is_blamed_by_name_while_running_and_after_commit() {
    for end in [RolloutStep::Commit(String::new()), RolloutStep::Abort(String::new())] {
        let mut mesh = Mesh::new();
        mesh.store(Type::Mesh, "default", Labels::new(), json!({}));
        mesh.store(Type::Zone, "east", Labels::new(), json!({}));
        let request = start::NewRollout {
            mesh: "default".to_owned(),
            name: "tighten".to_owned(),
            waves: "east".to_owned(),
            bake: Duration::from_secs(60),
            min_calls: 1,
            ignore: BTreeSet::new(),
        };
        let (unchanged, key) = (
            revision(&mesh),
            ResourceKey::new(Type::MeshTrafficPermission, "default", "frontend"),
        );
        let (_, ops) = start::start(&request, &[WriteOp::delete(key.unwrap())], &mesh.catalog(), NOW).unwrap();
        ops.into_iter().for_each(|op| mesh.apply(op));
        let named = "Most likely because of rollout tighten (MeshTrafficPermission frontend)";
        let found = incident(&mesh, unchanged, DENIED);
        assert!(
            found.reason.starts_with(named) && found.advice.contains("rollout abort tighten"),
            "{found:?}"
        );
        let rollout = ActiveRollout::all(&mesh.catalog().durable).next().unwrap();
        rollout.ops(&end, &mesh.catalog(), NOW).into_iter().for_each(|op| mesh.apply(op));
        let found = incident(&mesh, unchanged, DENIED);
        let is_named = found.reason.starts_with(named) && found.advice.contains("ursactl rollback");
        assert_eq!(
            (is_named, found.blame == IncidentCauseKind::Change),
            (end != RolloutStep::Abort(String::new()), is_named),
            "{found:?}"
        );
    }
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
fn alarm_lost_by_its_zone_resolves_only_after_successful_calls() {
    let mesh = Mesh::new();
    let mut evidence = outage(&mesh, revision(&mesh), AlarmKind::Failed, ERROR);
    evidence.findings[0].zone = "east".to_owned();
    let baseline = of(&evidence).alarms[0].baselines().remove(0);
    let verdict =
        |evidence: &IncidentEvidence| crate::CheckStatus::from(&crate::recovery::AlarmRecoveryEvidence::of(evidence).assess(&baseline));
    findings(&mut evidence).edges[0].quiet_since = Some(14 * 3600 + 120);
    assert_eq!(
        of(&evidence).alarms[0].assessment(),
        Assessment::unknown("no call since 14:02:00 UTC; the last 600 failed")
    );
    let edge = findings(&mut evidence).edges.remove(0).edge;
    for (caller, requests, status_5xx, expected) in [
        ("frontend", 0, 0, crate::CheckStatus::Unknown),
        ("other", 100, 0, crate::CheckStatus::Unknown),
        ("frontend", 100, 10, crate::CheckStatus::Failed),
        ("frontend", 100, 1, crate::CheckStatus::Ok),
    ] {
        let mut flow = ursa_traffic::ledger::EdgeTraffic {
            edge: edge.clone(),
            ..Default::default()
        };
        (flow.edge.from.workload, flow.counts.requests, flow.counts.status_5xx) = (caller.to_owned(), requests, status_5xx);
        evidence.calls = vec![TrafficWindow {
            zone: "east".to_owned(),
            flows: vec![flow],
            ..TrafficWindow::default()
        }];
        assert_eq!(verdict(&evidence), expected, "{caller}: {status_5xx} of {requests}");
    }
}

#[test]
fn alarm_lost_by_its_zone_is_not_resolved_by_unrelated_evidence() {
    let mesh = Mesh::new();
    let mut evidence = outage(&mesh, revision(&mesh), AlarmKind::Failed, ERROR);
    evidence.findings[0].zone = "east".to_owned();
    findings(&mut evidence).edges[0].counts.status_5xx = 120;
    let mut baseline = of(&evidence).alarms[0].baselines().remove(0);
    findings(&mut evidence).edges[0].edge.to.port = "grpc".to_owned();
    baseline.widen(&of(&evidence).alarms[0].baselines()[0]);
    let edge = findings(&mut evidence).edges.remove(0).edge;
    findings(&mut evidence).ended.push(ursa_traffic::findings::EndedAlarm {
        mesh: edge.mesh.clone(),
        service: edge.to.without_port(),
        kind: AlarmKind::Failed,
        at: SECONDS + 600,
        proof: Some(HealthEvidence::Calls(9)),
    });
    let mut is_over = |remembers_since: u64, ports: [&str; 2], requests: u64| {
        let flows = ports.map(|port| {
            let mut flow = ursa_traffic::ledger::EdgeTraffic {
                edge: edge.clone(),
                ..Default::default()
            };
            (flow.edge.to.port, flow.counts.requests) = (port.to_owned(), requests);
            flow
        });
        evidence.calls = vec![TrafficWindow {
            zone: "east".to_owned(),
            flows: flows.into(),
            ..TrafficWindow::default()
        }];
        findings(&mut evidence).remembers_since = remembers_since;
        crate::recovery::AlarmRecoveryEvidence::of(&evidence).assess(&baseline).is_good()
    };
    assert!(is_over(SECONDS, ["http", "grpc"], 0), "the zone remembers it");
    assert_eq!(
        [0, 5, 50].map(|requests| is_over(SECONDS + 60, ["http", "grpc"], requests)),
        [false, false, true]
    );
    assert!(!is_over(SECONDS + 60, ["http", "admin"], 50));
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
