//! Tests what is blamed while an ingress has lost its control plane.

use super::*;

/// Returns the blame, the advice and whether `check` finds the ingress down, when a third of the calls to zone west end with `reason`, and
/// the others with `rest`. The ingress and the service's proxy have lost their control plane.
fn behind_disconnected_ingress(reason: Reason, rest: Reason) -> (IncidentCauseKind, String, bool) {
    let mut mesh = Mesh::new();
    mesh.store(Type::Zone, "west", Labels::new(), json!({}));
    let (edge, networking) = (mesh.why("frontend", "backend").ends.unwrap().edge, json!({"address": "192.0.2.9"}));
    let mut evidence = outage(&mesh, revision(&mesh), AlarmKind::Failed, reason);
    mesh.proxy(
        "gate-1",
        labels("west", &[(ursa_model::labels::LISTENER_ZONE_INGRESS, "enabled")]),
        networking.clone(),
    );
    mesh.proxy("other-1", labels("west", &[]), networking);
    mesh.offline("gate-1");
    mesh.offline("backend-west");
    let mut flow = ursa_traffic::ledger::EdgeTraffic {
        edge,
        ..Default::default()
    };
    flow.edge.to.zone = "west".to_owned();
    (flow.counts.requests, flow.counts.status_5xx) = (300, 300);
    flow.counts.add_reason(reason, 100);
    flow.counts.add_reason(rest, 200);
    findings(&mut evidence).edges[0].edge = flow.edge.clone();
    evidence.catalog = mesh.catalog();
    evidence.calls = vec![TrafficWindow {
        flows: vec![flow],
        ..TrafficWindow::default()
    }];
    let is_down = crate::check::of(&evidence)
        .checks
        .iter()
        .any(|check| check.code() == "ingress-down");
    let at_zone = IncidentEvidence::new(mesh.catalog(), Some("west"), None, NOW);
    let own = crate::check::of(&at_zone)
        .checks
        .into_iter()
        .find(|check| check.code() == "ingress-down");
    assert_eq!(
        own.unwrap().finding.verdict,
        crate::CheckStatus::Warning,
        "a zone sees no such calls"
    );
    let incident = of(&evidence).alarms.remove(0);
    (incident.blame, incident.advice, is_down)
}

#[test]
fn disconnected_ingress_is_down_only_if_no_call_is_answered() {
    for reason in [ERROR, Reason::GrpcStatus(13), Reason::BrokeOff] {
        let (blame, advice, is_down) = behind_disconnected_ingress(reason, Reason::Timeout);
        assert!(
            blame == IncidentCauseKind::Application && !is_down && !advice.contains("Start"),
            "{reason:?}: {advice}"
        );
    }
    let (blame, advice, is_down) = behind_disconnected_ingress(Reason::Unreachable, ERROR);
    assert!(
        blame == IncidentCauseKind::Application && !is_down && advice.starts_with("Start it"),
        "{advice}"
    );
    let (blame, _, is_down) = behind_disconnected_ingress(Reason::Unreachable, Reason::Timeout);
    assert!(blame == IncidentCauseKind::Ingress && is_down);
}
