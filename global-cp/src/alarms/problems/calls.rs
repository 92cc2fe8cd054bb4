//! Turns the incidents of calls into problems, one for each root cause.

use std::collections::{BTreeMap, BTreeSet};

use ursa_api::alarms::AlarmSeverity;
use ursa_diagnosis::{
    FindingSubject, check,
    incident::{IncidentCauseKind, TrafficIncident},
    listed,
    services::ServiceHealth,
};
use ursa_model::Timestamp;
use ursa_traffic::{CalledServicePort, detector};

use super::{CALLS, Problem, Source, Subject, Trigger};

/// Joins the confirmed incidents into one problem for each root cause: an ingress, a change, or a service.
pub(in crate::alarms) fn of_calls(incidents: &[TrafficIncident], services: &[ServiceHealth]) -> Vec<Problem> {
    let own_root = |TrafficIncident { alarm, blame, .. }: &TrafficIncident| match (blame, &alarm.cause) {
        (IncidentCauseKind::Ingress, _) => Subject::ingress(&alarm.service.zone),
        (IncidentCauseKind::Change, Some(cause)) => Subject::of(&["change", &cause.revision.zone, &cause.revision.revision.to_string()]),
        _ => Subject::service(&alarm.mesh, &alarm.service),
    };
    let confirmed = incidents.iter().filter(|incident| incident.alarm.certain);
    let (causes, consequences): (Vec<_>, Vec<_>) = confirmed.partition(|incident| incident.root.is_none());
    let (mut groups, mut roots) = (BTreeMap::<Subject, Vec<&TrafficIncident>>::new(), BTreeMap::new());
    for incident in causes.into_iter().chain(consequences) {
        let subject = |service: &CalledServicePort| Subject::service(&incident.alarm.mesh, service);
        let root = match incident.root.as_ref().map(subject) {
            Some(called) => roots.get(&called).copied().unwrap_or(called),
            None => own_root(incident),
        };
        roots.extend(incident.services().iter().map(|service| (subject(service), root)));
        groups.entry(root).or_default().push(incident);
    }
    let workloads: BTreeMap<_, _> = services.iter().map(|one| ((&one.mesh, &one.service), &one.workloads)).collect();
    let problem = |(root, mut group): (Subject, Vec<&TrafficIncident>)| {
        group.sort_by_key(|incident| (!incident.is_acute(), incident.root.is_some(), incident.alarm.what));
        let mut problem = of_group(root, &group)?;
        for incident in group {
            let mesh = &incident.alarm.mesh;
            for service in incident.services().iter().chain(&incident.root) {
                let behind = workloads.get(&(mesh, service)).into_iter().copied().flatten();
                let behind = behind.map(|name| Subject::workload(mesh, &service.zone, &service.namespace, name));
                problem.subjects.extend(behind.chain([Subject::service(mesh, service)]));
                problem.affected.insert((mesh.clone(), service.clone()));
            }
            let callers = incident.alarm.edges.iter().map(|edge| Source::Calls(edge.from.zone.clone()));
            problem.sources.extend(callers);
        }
        Some(problem)
    };
    groups.into_iter().filter_map(problem).collect()
}

/// Describes incidents that have one root cause. The first is the worst of those nearest to that cause.
fn of_group(root: Subject, group: &[&TrafficIncident]) -> Option<Problem> {
    let first = group.first()?;
    let is_slow = group.iter().all(|incident| incident.alarm.what == detector::AlarmKind::Slow);
    let severity = if is_slow { AlarmSeverity::Warning } else { AlarmSeverity::Critical };
    let service = first.root.as_ref().unwrap_or(&first.alarm.service);
    let page = ["map", "faults"];
    let mut problem = Problem::new(CALLS, severity, root, &first.summary, &first.advice).at(&first.alarm.mesh, &service.zone, &page);
    let mut affected: BTreeSet<&CalledServicePort> = group.iter().flat_map(|incident| incident.services()).collect();
    if first.blame != IncidentCauseKind::Ingress {
        (problem.description.namespace, problem.description.service) = (service.namespace.clone(), service.name.clone());
        affected.remove(&first.alarm.service);
    }
    problem.description.reason = match affected.is_empty() {
        true => first.reason.clone(),
        false => format!(
            "{}. This affects {}",
            first.reason,
            listed(affected.iter().map(ToString::to_string))
        ),
    };
    // The root cause has no alarm of its own yet, but it is what the reader must look at.
    if let Some(called) = &first.root {
        problem.description.summary = format!("{called} causes an incident. {}", first.summary);
    }
    problem.since = Timestamp::parse_rfc3339(&first.since);
    let is_acute = group.iter().any(|incident| incident.is_acute());
    problem.trigger = if is_acute { Trigger::AtOnce } else { Trigger::Never };
    problem.doubt = group
        .iter()
        .find_map(|incident| incident.alarm.unknown.clone())
        .filter(|_| !is_acute);
    let worst = group.iter().min_by_key(|incident| (!incident.is_acute(), incident.alarm.what))?;
    problem.description.code = check::of_incident(worst).code;
    problem.harm = is_acute.then(|| worst.alarm.extent_of_harm());
    problem.description.called = Some(first.alarm.service.clone());
    // An incident with several services and several callers does not say who calls which.
    let has_pair = first.services().len() == 1 || first.alarm.callers.len() == 1;
    problem.description.caller = first.alarm.callers.first().filter(|_| has_pair).cloned();
    let has_cause = group.iter().any(|incident| incident.root.is_none());
    let nearest = Vec::from_iter(group.iter().filter(|incident| incident.root.is_none() == has_cause));
    problem.baselines = nearest.iter().flat_map(|incident| incident.baselines()).collect();
    if first.blame != IncidentCauseKind::Ingress {
        let causes = nearest
            .iter()
            .map(|one| FindingSubject::service(&one.alarm.mesh, one.root.as_ref().unwrap_or(&one.alarm.service)));
        problem.causes = causes.collect();
    }
    Some(problem)
}
