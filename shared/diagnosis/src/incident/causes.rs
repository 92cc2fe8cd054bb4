//! Names the causes that the history of changes does not show: a deploy, a canary's permissions, a host outside of the mesh, or the application.

use serde::{Deserialize, Serialize};
use ursa_model::Timestamp;
use ursa_traffic::{CalledServicePort, Reason, deploys, detector::AlarmKind};

use super::{IncidentCauseKind, TrafficIncident, paths::Paths};
use crate::{IncidentEvidence, listed, services::ServiceHealth};

/// The start of new instances of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "Deploy")]
pub struct RecentDeploy {
    /// The start of the deploy, in RFC 3339.
    pub at: String,
    /// The first new instances.
    pub instances: Vec<String>,
    /// The version in their labels. Empty if they have none.
    pub version: String,
}

/// Returns advice about the application that fits the way in which the calls end.
pub(super) fn advice(incident: &TrafficIncident) -> String {
    let service = CalledServicePort {
        zone: String::new(),
        ..incident.alarm.service.clone()
    };
    // The called sidecar answers so if the application does not.
    let is_unavailable = |reason| matches!(reason, Reason::Status(503) | Reason::GrpcStatus(14) | Reason::Closed);
    if incident.alarm.what == AlarmKind::Slow {
        format!("`ursactl traffic {service} --by path` shows the slow requests")
    } else if incident.is_mostly(|reason| matches!(reason, Reason::Abandoned | Reason::Stalled | Reason::Timeout)) {
        "Read its log, and see what it waits for, such as a lock or its disk".to_owned()
    } else if incident.is_mostly(|reason| is_unavailable(reason) || reason.is_undelivered()) {
        "Read its log, and see that it listens at its port".to_owned()
    } else {
        format!("Read its log; `ursactl tap {service} --failed` shows the requests")
    }
}

/// Blames the deploy of the service with which the incident began. Returns whether there is one.
pub(super) fn explain_by_deploy(incident: &mut TrafficIncident, service: Option<&ServiceHealth>, evidence: &IncidentEvidence) -> bool {
    let (alarm, called) = (&incident.alarm, &incident.alarm.service);
    let is_own = |deploys::WorkloadDeploy { mesh, workload, .. }: &deploys::WorkloadDeploy| {
        let is_behind = service.is_some_and(|service| service.workloads.contains(&workload.workload));
        is_behind && (mesh, &workload.zone, &workload.namespace) == (&alarm.mesh, &called.zone, &called.namespace)
    };
    let mut all = evidence
        .findings
        .iter()
        .flat_map(|zone| &zone.findings)
        .flat_map(|zone| &zone.deploys);
    // The start of one instance does not explain the failures of another. A longer list of instances may be incomplete.
    let culprit = service.and_then(|service| super::instances::culprit(incident, service, evidence));
    let has_culprit = |deploy: &deploys::WorkloadDeploy| match (&deploy.started[..], &culprit) {
        ([only], Some(name)) => only == name || only.starts_with(&format!("{name}.")),
        _ => true,
    };
    let Some(deploy) = all.rfind(|deploy| is_own(deploy) && deploy.precedes(alarm.since) && has_culprit(deploy)) else {
        return false;
    };
    let version = if deploy.version.is_empty() {
        String::new()
    } else {
        format!(" (version {})", deploy.version)
    };
    let event = match &deploy.ended {
        ended if ended.is_empty() => "started".to_owned(),
        ended if *ended == deploy.started => "started again".to_owned(),
        ended => format!("replaced {}", listed(ended)),
    };
    let reason = format!("this began when {}{version} {event}", listed(&deploy.started));
    incident.explain(
        IncidentCauseKind::Deploy,
        &reason,
        format!("If that was a deploy, roll it back. {}", advice(incident)),
    );
    incident.deploy = Some(RecentDeploy {
        at: Timestamp(deploy.at.saturating_mul(1000)).rfc3339(),
        instances: deploy.started.clone(),
        version: deploy.version.clone(),
    });
    true
}

/// Names the route that sends calls to a canary whose permissions refuse them. Returns whether there is one.
pub(super) fn explain_by_route(incident: &mut TrafficIncident, paths: &Paths<'_>) -> bool {
    let edge = incident.alarm.edges.first();
    let Some((caller, (route, parent))) = edge.and_then(|edge| Some((edge.from.to_string(), paths.route_to(edge)?))) else {
        return false;
    };
    let parent = CalledServicePort {
        zone: String::new(),
        ..parent
    };
    let (kind, name) = (route.kind(), route.display_name());
    incident.explain(
        IncidentCauseKind::Unknown,
        &format!("{kind} {name} sends calls of {parent} there, but the permissions do not let them in"),
        format!(
            "Let them in with `ursactl allow {caller} {parent}`, or change the route. `ursactl why {caller} {parent}` checks each step"
        ),
    );
    true
}

/// Names the callers and the hosts of an incident outside of the mesh. Returns whether it knows a host.
pub(super) fn explain_by_host(incident: &mut TrafficIncident) -> bool {
    let alarm = &incident.alarm;
    let hosts = match alarm.service.is_host() {
        true => alarm.service.name.clone(),
        false => listed(
            alarm
                .counts
                .hosts
                .iter()
                .filter(|host| host.failed > 0 || host.blocked > 0)
                .map(ToString::to_string),
        ),
    };
    if hosts.is_empty() {
        return false;
    }
    let callers = listed(alarm.callers.iter().map(|caller| format!("{caller} in {}", caller.zone)));
    let reason = format!("the calls go from {callers} to {hosts}, outside of the mesh");
    incident.explain(
        IncidentCauseKind::Outside,
        &reason,
        format!("Check that server, and the network to it. {}", incident.why_command()),
    );
    true
}
