//! Tests each check with the responses of a healthy and of a faulty control plane.
use super::*;

fn facts(answers: &[(&'static str, Value)]) -> Facts {
    Facts {
        now: OffsetDateTime::from_unix_timestamp(1_800_000_000).ok(),
        ..Facts::of(answers.iter().cloned().collect()).unwrap()
    }
}

/// Runs the check `name` on the given responses. Returns its worst verdict and its messages.
fn judged(name: &str, answers: &[(&'static str, Value)]) -> (Option<CheckStatus>, String) {
    let (_, check) = CHECKS.iter().find(|(known, _)| *known == name).unwrap();
    let found = check(&facts(answers));
    let worst = [CheckStatus::Failed, CheckStatus::Warning, CheckStatus::Unknown, CheckStatus::Ok];
    let worst = worst
        .into_iter()
        .find(|verdict| found.iter().any(|finding| finding.verdict == *verdict));
    let texts: Vec<String> = found.into_iter().map(|finding| finding.message).collect();
    (worst, texts.join("\n"))
}

#[test]
fn proxies_of_a_disconnected_zone_are_compared_with_its_last_version() {
    let time = "2026-01-01T00:00:00Z";
    let open = json!({"connectTime": time, "version": {"kumaDp": {"version": "2.13.0"}}});
    let closed = json!({"connectTime": time, "disconnectTime": time, "version": {"kumaCp": {"version": "2.13.0"}}});
    let proxy = json!({"name": "a", "labels": {"kuma.io/zone": "east"}, "dataplaneInsight": {"subscriptions": [open]}});
    let zone = json!({"name": "east", "zone": {}, "zoneInsight": {"subscriptions": [closed]}});
    let responses = [
        ("/", json!({"version": "2.14.0"})),
        ("/zones/_overview", json!({"items": [zone]})),
        ("/dataplanes/_overview", json!({"items": [proxy]})),
    ];
    assert_eq!(judged("versions", &responses).0, Some(CheckStatus::Ok));
}

#[test]
fn each_check_detects_its_fault() {
    let list = |items: Value| json!({"items": items});
    let connected = |version: &str| json!({"subscriptions": [{"connectTime": "2026-01-01T00:00:00Z", "version": {"kumaCp": {"version": version}, "kumaDp": {"version": version}}}]});
    let gone = json!({"subscriptions": [{"connectTime": "2026-01-01T00:00:00Z", "disconnectTime": "2026-01-02T00:00:00Z"}]});
    let proxy = |name: &str, insight: &Value| json!({"name": name, "labels": {"kuma.io/zone": "east"}, "dataplaneInsight": insight});
    let refusing = json!({"subscriptions": [{"connectTime": "2026-01-01T00:00:00Z", "status": {"total": {"responsesRejected": "2"}}}]});
    let zone = |insight: &Value| list(json!([{"name": "east", "zone": {}, "zoneInsight": insight}]));
    let identity = |status: &str| {
        list(json!([{"name": "x", "status": {"conditions": [{"type": "Ready", "status": status, "message": "no Secret"}]}}]))
    };
    let zones = "/zones/_overview";
    let proxies = "/dataplanes/_overview";
    for (check, bad, wanted, says, good) in [
        (
            "identities",
            vec![
                ("/meshidentities", identity("True")),
                (
                    NOT_ISSUED,
                    list(json!([{"subject": {"name": "x"}, "zone": "east", "message": "there is no Secret ca"}])),
                ),
            ],
            CheckStatus::Warning,
            "in zone east within the last hour: there is no Secret ca",
            vec![("/meshidentities", identity("True"))],
        ),
        (
            "identities",
            vec![("/meshidentities", identity("False"))],
            CheckStatus::Failed,
            "no Secret",
            vec![("/meshidentities", identity("True"))],
        ),
        (
            "connections",
            vec![(proxies, list(json!([proxy("a", &gone), proxy("b", &connected("1"))])))],
            CheckStatus::Failed,
            "1 of 2 proxies are offline: a",
            vec![(proxies, list(json!([proxy("b", &connected("1"))])))],
        ),
        (
            "versions",
            vec![
                (proxies, list(json!([proxy("a", &connected("1")), proxy("b", &connected("2"))]))),
                (zones, zone(&connected("2"))),
            ],
            CheckStatus::Warning,
            "older than their control plane: a",
            vec![
                (proxies, list(json!([proxy("b", &connected("2"))]))),
                ("/", json!({"version": "3.0.0-preview.ursa.2"})),
            ],
        ),
    ] {
        let (verdict, text) = judged(check, &bad);
        assert!(verdict == Some(wanted) && text.contains(says), "{check}: {verdict:?} {text}");
        let (verdict, text) = judged(check, &good);
        assert_eq!(verdict, Some(CheckStatus::Ok), "{check}: {text}");
    }
    let (verdict, text) = judged("configuration", &[(proxies, list(json!([proxy("a", &refusing)])))]);
    assert!(
        verdict == Some(CheckStatus::Warning) && text.contains("of a have refused"),
        "{text}"
    );
}

#[test]
fn clock_of_this_machine_comes_before_the_reported_clocks() {
    let reported = json!({"check": "clocks", "verdict": "warning", "message": "node 3"});
    let facts = Facts {
        own_clock: ClockSkew::new(600_000),
        ..facts(&[(HEALTH, json!({"verdict": "warning", "checks": [reported], "zones": []}))])
    };
    let found = Vec::from_iter(planes::clocks(&facts).into_iter().map(|finding| finding.message));
    let own = "The clock of this machine is 10 min ahead of that of the control plane";
    assert_eq!(found, [own, "node 3"]);
}

#[test]
fn checks_report_nothing_without_data() {
    let found: Vec<CheckFinding> = CHECKS.iter().flat_map(|(_, check)| check(&facts(&[]))).collect();
    assert_eq!(found, []);
}

#[test]
fn every_check_of_the_control_plane_is_shown_once() {
    let check = |name: &str| json!({"check": name, "verdict": "failed", "message": name});
    let health = json!({"verdict": "failed", "checks": [check("newer"), check("zones")], "zones": []});
    let found = findings(&Facts::of([(HEALTH, health)].into()).unwrap());
    let failed = found.iter().filter(|one| one.finding.message == one.check);
    assert_eq!(Vec::from_iter(failed.map(|one| &one.check)), ["zones", "newer"]);
}

#[test]
fn client_skips_checks_that_the_control_plane_runs() {
    let check = |name: &str| json!({"check": name, "verdict": "failed", "message": name});
    let health = json!({"verdict": "failed", "checks": [check("disk"), check("zone-checks/disk")], "zones": []});
    let cluster = json!({"quorum": true, "leader": 1, "diskRefuses": "no space"});
    let found = findings(&Facts::of([(HEALTH, health), ("/cluster", cluster)].into()).unwrap());
    assert_eq!(
        Vec::from_iter(found.iter().map(|one| &one.finding.message)),
        ["disk", "zone-checks/disk"]
    );
}

#[test]
fn advised_command_gets_the_users_context_flag() {
    let offer = json!({"check": "retries", "verdict": "warning", "message": "", "advice": "printf %s '{}' | ursactl apply -f -"});
    let mut facts = facts(&[(HEALTH, json!({"verdict": "warning", "checks": [offer], "zones": []}))]);
    facts.access.context = Some("my global".into());
    assert!(findings(&facts)[0].finding.advice.ends_with("apply -f - --context 'my global'"));
}
