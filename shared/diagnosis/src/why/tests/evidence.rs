//! Tests what real calls and Envoy's counters add to the verdict.

use ursa_traffic::{CallCounts, Reason, TrafficWindow, ledger::EdgeTraffic};

use super::*;
use crate::{
    IncidentEvidence,
    why::{
        CallProxyPair, ExplanationBody, PredictedCallOutcome,
        counters::{EnvoyCounters, EnvoyCountersResult, refusals},
    },
};

fn counts(calls: u64, bad: u64, reason: Reason) -> CallCounts {
    let (status_4xx, status_5xx) = if reason.is_refusal() { (bad, 0) } else { (0, bad) };
    let mut counts = CallCounts {
        requests: calls,
        status_4xx,
        status_5xx,
        ..CallCounts::default()
    };
    counts.add_reason(reason, bad);
    counts
}

#[test]
fn why_does_not_predict_success_while_most_calls_fail() {
    let mesh = Mesh::new();
    let (error, denial, missing) = (Reason::GrpcStatus(13), Reason::Status(403), Reason::Status(404));
    for (service, reason, minute, latest, outcome) in [
        ("backend", error, (83, 78), (20, 20), PredictedCallOutcome::Fails),
        ("backend", error, (600, 60), (100, 60), PredictedCallOutcome::Fails),
        ("backend", error, (83, 60), (20, 0), PredictedCallOutcome::Works),
        ("backend", error, (83, 78), (0, 0), PredictedCallOutcome::MayFail),
        ("backend", error, (1, 1), (1, 1), PredictedCallOutcome::MayFail),
        ("backend", error, (600, 3), (100, 1), PredictedCallOutcome::Works),
        ("backend", denial, (83, 78), (20, 20), PredictedCallOutcome::Fails),
        (
            "http://backend:8080/open",
            denial,
            (83, 78),
            (20, 20),
            PredictedCallOutcome::MayFail,
        ),
        ("backend", missing, (83, 78), (20, 20), PredictedCallOutcome::MayFail),
    ] {
        let ends = mesh.why("frontend", service).ends.unwrap();
        let window = |(calls, bad)| TrafficWindow {
            flows: vec![EdgeTraffic {
                edge: ends.edge.clone(),
                counts: counts(calls, bad, reason),
                ..EdgeTraffic::default()
            }],
            ..TrafficWindow::default()
        };
        let mut evidence = IncidentEvidence::new(mesh.catalog(), None, None, NOW);
        evidence.calls = vec![window(minute)];
        let answer = ExplanationBody::of(crate::call_results::findings(&ends, &evidence, &[window(latest)]));
        assert_eq!(answer.outcome, outcome, "{minute:?} {latest:?}: {answer:#?}");
        assert_eq!(answer.headline.contains("should work"), outcome == PredictedCallOutcome::Works);
    }
}

fn reading(name: &str, value: u64) -> EnvoyCounters {
    let stats = json!({"stats": [{"name": name, "value": value}, {"name": "x", "value": 9}, {"histograms": {}}]});
    EnvoyCounters::parse(stats.to_string().as_bytes()).unwrap()
}

fn messages(ends: &CallProxyPair, minute: &CallCounts, caller: &EnvoyCountersResult, called: EnvoyCounters) -> Vec<(CheckStatus, String)> {
    let found = refusals(ends, minute, caller, Some(&Ok(called))).into_iter();
    found.map(|finding| (finding.verdict, finding.message)).collect()
}

#[test]
fn only_counters_that_have_grown_lately_are_reported() {
    let ends = Mesh::new().why("frontend", "backend").ends.unwrap();
    let caller = Ok(reading(&format!("cluster.{}.upstream_cx_connect_fail", ends.cluster), 30));
    let denied = |value| reading("http.self_inbound_dp_http.rbac.denied", value);
    let errors = counts(9, 3, Reason::Status(500));
    assert_eq!(messages(&ends, &errors, &caller, denied(7).since(&denied(7))), []);
    let wanted = [
        "Right now, backend-east is counting calls that no permission allowed, of any caller",
        "In the last minute, frontend-1 has counted connections that could not be made: up to 3",
    ];
    assert_eq!(
        messages(&ends, &counts(9, 3, Reason::Unreachable), &caller, denied(8).since(&denied(7))),
        wanted.map(|message| (CheckStatus::Warning, message.to_owned()))
    );
    let silent = messages(&ends, &errors, &Err("it is offline".to_owned()), EnvoyCounters::default());
    assert!(
        silent[0].0 == CheckStatus::Unknown && silent[0].1.contains("it is offline"),
        "{silent:?}"
    );
    assert!(EnvoyCounters::parse(b"no JSON").is_err());
}

#[test]
fn limit_that_was_hit_is_named() {
    let ends = Mesh::new().why("frontend", "backend").ends.unwrap();
    let (overflows, errors) = (counts(9, 3, Reason::Overflow), counts(9, 3, Reason::Status(500)));
    for (counter, name) in [("active", "`maxRequests`"), ("retry", "the retry budget or `maxRetries`")] {
        let caller = Ok(reading(&format!("cluster.{}.upstream_rq_{counter}_overflow", ends.cluster), 30));
        let wanted = format!("In the last minute, frontend-1 has hit {name}: up to 3 times");
        assert_eq!(
            messages(&ends, &overflows, &caller, EnvoyCounters::default()),
            [(CheckStatus::Warning, wanted)]
        );
        assert_eq!(
            messages(&ends, &errors, &caller, EnvoyCounters::default()),
            [],
            "the counter is old"
        );
    }
    let refusing = Ok(reading("listener.0.0.0.0_15001.downstream_global_cx_overflow", 3));
    let resetting = reading("overload.envoy.overload_actions.reset_high_memory_stream.count", 3);
    assert!(resetting.has_refusals("self_inbound_dp_http"));
    let found = messages(&ends, &errors, &refusing, resetting);
    assert!(
        found[0].1.contains("backend-east has reset") && found[1].1.contains("frontend-1 has refused"),
        "{found:?}"
    );
    // The connections that fill the limit stay open, so no counter grows.
    let full = reading("cluster.self_inbound_dp_http.circuit_breakers.default.cx_open", 1);
    assert!(full.has_refusals("self_inbound_dp_http"));
    let wanted = "Right now, backend-east is hitting `maxConnections`, for all callers together";
    let found = messages(&ends, &errors, &Ok(EnvoyCounters::default()), full.since(&full));
    assert_eq!(found, [(CheckStatus::Warning, wanted.to_owned())]);
}

#[test]
fn authorization_service_whose_application_is_dead_is_the_cause() {
    let mut mesh = Mesh::new();
    mesh.add_authorizer(false);
    let ends = mesh.why("frontend", "backend").ends.unwrap();
    let errors = reading("http.self_inbound_dp_http.ext_authz.error", 4);
    let found = messages(&ends, &counts(9, 9, Reason::Status(503)), &Ok(EnvoyCounters::default()), errors);
    let wanted = "The authorization service opa in east does not answer backend-east, so requests get 503";
    assert_eq!(found, [(CheckStatus::Failed, wanted.to_owned())]);
}

#[test]
fn all_400_responses_suggest_a_protocol_mismatch() {
    let mesh = Mesh::new();
    let ends = mesh.why("frontend", "backend").ends.unwrap();
    for (bad, status, is_named) in [(20, 400, true), (5, 400, false), (20, 500, false)] {
        let flow = EdgeTraffic {
            edge: ends.edge.clone(),
            counts: counts(20, bad, Reason::Status(status)),
            ..EdgeTraffic::default()
        };
        let mut evidence = IncidentEvidence::new(mesh.catalog(), None, None, NOW);
        evidence.calls = vec![TrafficWindow {
            flows: vec![flow],
            ..TrafficWindow::default()
        }];
        let found = crate::call_results::findings(&ends, &evidence, &[]);
        assert_eq!(found[0].advice.contains("protocol"), is_named, "{found:?}");
    }
}

#[test]
fn faults_that_a_sidecar_reports_are_named() {
    let with = |faults: &[(&str, &str)]| {
        let mesh = Mesh::new();
        let networking = json!({"address": "192.0.2.1", "inbound": [{"port": 8080, "name": "http", "protocol": "http"}]});
        mesh.proxy(
            "backend-east",
            labels("east", &[&[("kuma.io/workload", "backend")], faults].concat()),
            networking,
        );
        let report = crate::check::of(&IncidentEvidence::new(mesh.catalog(), None, None, NOW));
        (mesh.why("frontend", "backend"), format!("{:?}", report.checks))
    };
    let (why, check) = with(&[("faults.ursa.io/port-8080", "loopback-only")]);
    ends(&why, CallStep::Port, "only on a loopback address", "serviceAddress");
    assert!(check.contains("are offline: backend-east"), "{check}");
    let (why, check) = with(&[("faults.ursa.io/port-8080", "not-listening"), ("faults.ursa.io/address", "lost")]);
    ends(&why, CallStep::Port, "does not have the address", "networking.address");
    assert!(check.contains("backend-east (192.0.2.1)"), "{check}");
    let (_, check) = with(&[("faults.ursa.io/collector", "failing")]);
    assert!(
        check.contains("collector: backend-east") && !check.contains("are offline"),
        "{check}"
    );
    let (why, check) = with(&[("faults.ursa.io/handshakes-8080", "failing")]);
    let refused = "without the mesh's TLS at backend-east:8080";
    assert!(why.steps.iter().any(|step| step.message.contains(refused)), "{why:?}");
    assert!(check.contains(refused) && !check.contains("are offline"), "{check}");
}

#[test]
fn invalid_responses_are_named_while_callers_get_502() {
    let ends = Mesh::new().why("frontend", "backend").ends.unwrap();
    let called = reading("cluster.self_inbound_dp_http.upstream_cx_protocol_error", 30).unchanged();
    let found = |status| {
        messages(
            &ends,
            &counts(9, 3, Reason::Status(status)),
            &Ok(EnvoyCounters::default()),
            called.clone(),
        )
    };
    assert!(found(502)[0].1.contains("invalid HTTP: up to 3 times"));
    assert_eq!(found(500), [], "the counter is old");
}

#[test]
fn only_later_successful_calls_override_a_proxy_disconnect() {
    let mesh = Mesh::new();
    for (ago, (calls, bad), works) in [(60, (20, 0), true), (60, (0, 0), false), (60, (20, 10), false), (3, (20, 0), false)] {
        let left = json!({"connectTime": EARLIER, "disconnectTime": Timestamp(NOW.0 - ago * 1000).rfc3339()});
        mesh.observe(
            Kind::DataplaneInsight,
            "backend-east",
            Labels::new(),
            json!({"subscriptions": [left]}),
        );
        let mut explanation = mesh.why("frontend", "backend");
        explanation.apply_call_evidence(&crate::Assessment::of_calls(&counts(calls, bad, Reason::Unreachable)));
        assert_eq!(explanation.answer().works, works, "{ago} s, {bad} of {calls}");
    }
}

#[test]
fn mesh_passthrough_decides_calls_to_external_hosts() {
    let mut mesh = Mesh::new();
    let outcome = |mesh: &Mesh, host| mesh.why("frontend", host).answer().outcome;
    assert_eq!(
        outcome(&mesh, "api.example.test"),
        PredictedCallOutcome::Unknown,
        "it is not redirected"
    );
    let own = labels("east", &[("kuma.io/workload", "frontend"), ursa_model::proxy_faults::CAPTURES_ALL]);
    mesh.proxy(
        "frontend-1",
        own,
        json!({"address": "192.0.2.2", "transparentProxying": {"redirectPortOutbound": 15001}}),
    );
    assert_eq!(outcome(&mesh, "https://other.test/"), PredictedCallOutcome::Works);
    let entries = json!([{"type": "Domain", "value": "*.example.test", "port": 443, "protocol": "tls"},
        {"type": "CIDR", "value": "198.51.100.0/25", "port": 5432}]);
    mesh.store(
        Kind::MeshPassthrough,
        "x",
        Labels::new(),
        json!({"default": {"appendMatch": entries}}),
    );
    for (host, expected) in [
        ("https://backend.example.test/", PredictedCallOutcome::Works),
        ("http://api.example.test:443/", PredictedCallOutcome::Fails),
        ("https://other.test/", PredictedCallOutcome::Fails),
        ("198.51.100.7:5432", PredictedCallOutcome::Works),
        ("198.51.100.200:5432", PredictedCallOutcome::Fails),
        ("db.example.test:5432", PredictedCallOutcome::Unknown),
    ] {
        assert_eq!(outcome(&mesh, host), expected, "{host}");
    }
}
