//! Tests when an alarm resolves that its zone no longer reports.

use super::*;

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
