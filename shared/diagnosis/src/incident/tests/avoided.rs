//! Tests the reports about instances that adaptive round robin avoids.

use ursa_traffic::{
    diverted::{AvoidanceCause, DivertedCalls},
    findings::DivertingEdge,
};

use super::*;
use crate::{CheckStatus, check};

const HOST: &str = "192.0.2.77:80";

/// Returns the evidence of an outage, in which a third of the calls were also diverted.
fn diverting(mesh: &Mesh, cause: AvoidanceCause) -> IncidentEvidence {
    let mut evidence = outage(mesh, revision(mesh), AlarmKind::Failed, ERROR);
    let mut counts = CallCounts {
        requests: 600,
        ..CallCounts::default()
    };
    counts.add_diverted(HOST, DivertedCalls::new(cause, 200));
    let findings = findings(&mut evidence);
    findings.diverting = vec![DivertingEdge {
        edge: findings.edges[0].edge.clone(),
        since: SECONDS,
        counts,
        seconds: 60,
    }];
    evidence
}

#[test]
fn avoided_instance_is_a_notice_and_a_warning_although_no_call_fails() {
    for (cause, words, code) in [
        (AvoidanceCause::Failing, "has failed more often", "instance-failing"),
        (AvoidanceCause::Slow, "has been slower", "instance-slow"),
    ] {
        let mut evidence = diverting(&Mesh::new(), cause);
        findings(&mut evidence).edges.clear();
        let [notice] = &of(&evidence).alarms[..] else {
            panic!("one incident")
        };
        assert!(!notice.alarm.certain && notice.summary.ends_with(&format!("avoid {HOST}")));
        let expected = format!("{HOST} {words} than the others, so 33% of the recent calls went to other instances");
        assert!(notice.reason.contains(&expected), "{}", notice.reason);
        let mut checks = check::of(&evidence).checks;
        checks.retain(|one| one.finding.message.contains(HOST));
        let found = Vec::from_iter(checks.iter().map(|one| (one.code(), one.finding.verdict)));
        assert_eq!(found, [(code, CheckStatus::Warning)]);
    }
}

#[test]
fn alarm_stays_an_alarm_and_names_the_avoided_instance() {
    let incidents = of(&diverting(&Mesh::new(), AvoidanceCause::Failing)).alarms;
    let [alarm] = &incidents[..] else { panic!("{incidents:?}") };
    assert!(alarm.is_acute() && alarm.avoided[0].diverted_calls == 200);
    assert!(alarm.reason.contains(&format!("Callers avoid {HOST}")), "{}", alarm.reason);
}
