//! Turns the refusals that a user intends into notices. [`ursa_rollout::refusals`] decides which those are.

use std::collections::{BTreeMap, BTreeSet};

use ursa_model::ResourceKey;
use ursa_rollout::refusals::{DenialClassifier, IntendedDenialReason};
use ursa_state::StoreView;
use ursa_traffic::{
    DegradationReport, TrafficWindow,
    alarms::{self, TrafficAlarm},
    findings::DegradedEdge,
};

use super::{IncidentCauseKind, ROOT_LATER, TrafficIncident};
use crate::{IncidentEvidence, listed, services::ServiceHealth};

/// Returns the evidence without the intended refusals, and a notice for each reason and service.
pub(super) fn separate(evidence: &IncidentEvidence, judge: &DenialClassifier) -> (IncidentEvidence, Vec<TrafficIncident>) {
    let (mut rest, mut notices) = (evidence.clone(), Vec::new());
    for (refusal, edges) in judge.take_intended(&mut rest.findings) {
        let alarms = alarms_of(edges).into_iter();
        notices.extend(alarms.map(|alarm| notice(alarm, &refusal, &evidence.catalog.durable)));
    }
    for findings in rest.findings.iter_mut().flat_map(|zone| &mut zone.findings) {
        findings.failing.retain(|one| !judge.is_denied(&one.edge, &Default::default()));
    }
    (rest, notices)
}

/// Returns one alarm for each service. A refused TCP connection counts as failed, so a service can have two kinds.
fn alarms_of(edges: Vec<DegradedEdge>) -> Vec<TrafficAlarm> {
    let window = TrafficWindow {
        findings: Some(DegradationReport {
            edges,
            ..DegradationReport::default()
        }),
        ..TrafficWindow::default()
    };
    let mut by_service = BTreeMap::<_, TrafficAlarm>::new();
    for alarm in alarms::of(&[window]) {
        match by_service.get_mut(&(alarm.mesh.clone(), alarm.service.clone())) {
            Some(first) => first.join(alarm),
            None => drop(by_service.insert((alarm.mesh.clone(), alarm.service.clone()), alarm)),
        }
    }
    by_service.into_values().collect()
}

fn notice(mut alarm: TrafficAlarm, refusal: &IntendedDenialReason, view: &StoreView) -> TrafficIncident {
    alarm.certain = false;
    let callers = listed(BTreeSet::from_iter(alarm.edges.iter().map(|edge| edge.from.to_string())));
    let mut incident = TrafficIncident::new(alarm);
    incident.denial_has_ended = matches!(
        refusal,
        IntendedDenialReason::Denial { is_lifted: true, .. } | IntendedDenialReason::Admitted { .. }
    );
    let (verb, reason, advice) = match refusal {
        IntendedDenialReason::Denial {
            policy,
            revision,
            is_lifted,
        } => {
            let name = display_name(view, policy);
            let author = author(view, policy, *revision);
            let by = author.map(|author| format!(", written by {author},")).unwrap_or_default();
            let (state, verb) = match is_lifted {
                true => ("were denied", "denied them until it was changed or deleted"),
                false => ("are denied", "denies them"),
            };
            let advice = if author.is_some() {
                ""
            } else {
                "`ursactl history` shows who wrote it"
            };
            (state, format!("MeshTrafficPermission {name}{by} {verb}"), advice.to_owned())
        }
        IntendedDenialReason::Stranger => (
            "are not allowed",
            "No MeshTrafficPermission lets them in, and none of them has ever worked".to_owned(),
            format!("If they should work, use `ursactl allow`. {}", incident.why_command()),
        ),
        IntendedDenialReason::Admitted { policy } => (
            "were not allowed",
            format!("MeshTrafficPermission {} lets them in now", display_name(view, policy)),
            String::new(),
        ),
    };
    incident.summary = format!("Calls from {callers} to {} {verb}", incident.alarm.service);
    (incident.blame, incident.reason, incident.advice) = (IncidentCauseKind::Denial, reason, advice);
    incident
}

fn display_name<'a>(view: &'a StoreView, policy: &'a ResourceKey) -> &'a str {
    view.get(policy).map_or(policy.name(), |stored| stored.display_name())
}

/// Returns the user who wrote a policy in `revision`. `None` if that revision is too old, or came from another control plane.
fn author<'a>(view: &'a StoreView, policy: &ResourceKey, revision: u64) -> Option<&'a str> {
    let written = view.changes_since(revision.checked_sub(1)?).ok()?.next()?;
    let is_own = written.global.is_none() && written.changes.iter().any(|change| change.key == *policy);
    Some(written.actor.as_str()).filter(|actor| is_own && !actor.is_empty())
}

/// Names the refusals of a service's own calls in its incident, if both began together. Its callers do suffer, so it stays an alarm.
pub(super) fn mention(incident: &mut TrafficIncident, service: Option<&ServiceHealth>, notices: &[TrafficIncident]) {
    let (own, workloads) = (&incident.alarm, service.map(|service| &service.workloads));
    let is_related = |TrafficIncident { alarm, .. }: &&TrafficIncident| {
        let is_caller = alarm.edges.iter().any(|edge| {
            let is_here = edge.from.zone == own.service.zone && edge.from.namespace == own.service.namespace;
            is_here && workloads.is_some_and(|workloads| workloads.contains(&edge.from.workload))
        });
        is_caller && alarm.mesh == own.mesh && alarm.since.abs_diff(own.since) <= ROOT_LATER
    };
    if let Some(notice) = notices
        .iter()
        .find(is_related)
        .filter(|_| incident.blame == IncidentCauseKind::Application)
    {
        incident.reason = format!("{}. {} at the same time: {}", incident.reason, notice.summary, notice.reason);
    }
}
