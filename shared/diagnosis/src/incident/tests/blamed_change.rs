//! Tests which change of the configuration an alarm blames.

use std::time::Duration;

use ursa_model::ResourceKey;
use ursa_rollout::{ActiveRollout, RolloutStep, start};
use ursa_state::WriteOp;

use super::*;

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
fn changed_target_port_of_the_called_service_is_blamed_although_the_zone_suspects_no_change() {
    for (name, is_blamed) in [("backend-east", true), ("backend-west", false)] {
        let mut mesh = Mesh::new();
        let key = ResourceKey::new(Type::MeshService, "default", name).unwrap();
        let stored = mesh.catalog().get(&key).unwrap().clone();
        let mut spec = stored.spec.value().into_owned();
        spec["ports"][0]["targetPort"] = json!(8018);
        mesh.store(Type::MeshService, name, stored.labels.clone(), spec);
        let incident = incident(&mesh, revision(&mesh), DENIED);
        let is_named = incident.reason.contains("port 8080 leads to 8018, and no longer to 8080");
        assert_eq!(
            (incident.blame == IncidentCauseKind::Change, is_named),
            (is_blamed, is_blamed),
            "{}",
            incident.reason
        );
    }
}
