//! Explains alarms. For each alarm it finds the cause: a change, the application, an instance, an ingress, a certificate or a clock.
//!
//! The alarms of all services behind one unreachable ingress become one incident. If a service fails because one of its dependencies fails, its incident names
//! that dependency as the root cause.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use ursa_model::{Resource, Timestamp};
use ursa_rollout::refusals::DenialClassifier;
use ursa_traffic::{
    CalledServicePort, CallingWorkload, Reason, TrafficEdge,
    alarms::{self, TrafficAlarm},
    detector::AlarmKind,
    monitor::FAILING_SECONDS,
    picture::MissingZone,
    report::MAX_INTERVAL_SECONDS,
    verdict::{Assessment, HealthEvidence},
};

use crate::{
    IncidentEvidence, evidence, health, listed,
    recovery::AlarmBaseline,
    services::{self, ServiceHealth},
    why::ReceivingProxy,
};

mod avoided;
mod causes;
mod changes;
mod denials;
mod effects;
mod ingress;
mod instances;
mod intended;
mod paths;
#[cfg(test)]
mod tests;
mod tls;

pub use avoided::AvoidedInstance;
pub use causes::RecentDeploy;
pub use changes::{ChangeDiagnosis, ChangedResource, ResourceHistory};
use paths::Paths;

/// Tolerance in seconds when alarms are linked by cause. An alarm can still count as the cause of another alarm if it began at most this
/// much later. An alarm begins with the first report of bad calls, and one proxy can report a whole interval after another.
const ROOT_LATER: u64 = MAX_INTERVAL_SECONDS + 10;
/// Maximum number of proxies that are asked whether their authorization service answers.
const MAX_PROBES: usize = 4;
/// Starting and terminating Pods explain a share of failed scrapes below this one.
const MAX_UNREADY_SHARE: f64 = 0.8;

/// The response of `GET /traffic/alarms`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "Incidents")]
pub struct IncidentList {
    pub alarms: Vec<TrafficIncident>,
    /// Number of caller-service pairs that have no baseline of normal traffic yet.
    pub new_edges: usize,
    pub missing: Vec<MissingZone>,
}

/// The kind of cause of an incident.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "Blame")]
pub enum IncidentCauseKind {
    /// A configuration change caused the incident. The alarm's `cause` field identifies the change.
    Change,
    Application,
    /// One instance of the service.
    Instance,
    /// Another service, which the affected service calls, caused the incident. The incident's `root` field names that service.
    Dependency,
    /// The ingress of the service's zone, or the network path to it.
    Ingress,
    /// The callers exceed the limits of their circuit breaker.
    Limit,
    Certificate,
    Clock,
    /// New instances of the service. The incident's `deploy` field names them.
    Deploy,
    /// A host outside of the mesh.
    Outside,
    /// The permissions refuse the calls on purpose. Such an incident is always a notice.
    Denial,
    #[default]
    #[serde(other)]
    Unknown,
}

/// An alarm with its explanation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "Incident")]
pub struct TrafficIncident {
    #[serde(flatten)]
    pub alarm: TrafficAlarm,
    /// The start, in RFC 3339.
    pub since: String,
    /// What happens, as in `Calls to pay in west fail: 100%, usually almost none`.
    #[serde(default)]
    pub summary: String,
    #[serde(default)]
    pub blame: IncidentCauseKind,
    /// Why it happens, in one sentence without a full stop.
    #[serde(default)]
    pub reason: String,
    /// What to do.
    #[serde(default)]
    pub advice: String,
    /// The service that is the root cause, if this incident results from the failure of another service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub root: Option<CalledServicePort>,
    /// All affected services, if the incident is about an ingress.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<CalledServicePort>,
    /// The resources that changed in the revision that is the alarm's suspected cause. Lists only the changes that this control plane
    /// knows.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<ChangedResource>,
    /// The deploy with which the incident began.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deploy: Option<RecentDeploy>,
    /// The instances that adaptive round robin avoids.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub avoided: Vec<AvoidedInstance>,
    /// Whether the permissions refused these calls on purpose, and have been changed since.
    #[serde(skip)]
    pub denial_has_ended: bool,
}

fn summary(alarm: &TrafficAlarm) -> String {
    format!("Calls to {} {}: {}", alarm.service, alarm.verb(), alarm.extent())
}

impl TrafficIncident {
    /// Creates the incident of an alarm, without an explanation.
    fn new(alarm: TrafficAlarm) -> Self {
        Self {
            since: Timestamp(alarm.since.saturating_mul(1000)).rfc3339(),
            summary: summary(&alarm),
            blame: IncidentCauseKind::Unknown,
            reason: String::new(),
            advice: String::new(),
            root: None,
            services: Vec::new(),
            changes: Vec::new(),
            deploy: None,
            avoided: Vec::new(),
            denial_has_ended: false,
            alarm,
        }
    }

    /// Whether the incident is a confirmed alarm, rather than a notice, and its calls are still bad.
    pub fn is_acute(&self) -> bool {
        self.alarm.certain && self.alarm.recovering.is_none() && self.alarm.unknown.is_none()
    }

    /// Whether the incident only says that callers avoid an instance.
    pub fn is_avoidance_notice(&self) -> bool {
        !self.alarm.certain && !self.avoided.is_empty()
    }

    /// Says what the newest calls show.
    pub fn assessment(&self) -> Assessment {
        let TrafficAlarm {
            counts,
            recovering,
            unknown,
            ..
        } = &self.alarm;
        match (unknown, recovering) {
            (Some(unknown), _) => Assessment::unknown(unknown),
            (_, Some(_)) => Assessment::of(HealthEvidence::Calls(
                (counts.calls() - counts.failed()).saturating_sub(counts.refused()),
            )),
            _ => Assessment::bad(&self.summary),
        }
    }

    /// Returns what the calls must return to before the incident is over.
    pub fn baselines(&self) -> Vec<AlarmBaseline> {
        AlarmBaseline::of(&self.alarm)
    }

    /// The affected services.
    pub fn services(&self) -> &[CalledServicePort] {
        match self.services.is_empty() {
            true => std::slice::from_ref(&self.alarm.service),
            false => &self.services,
        }
    }

    /// Sets the explanation. The symptoms of the calls are added to `reason`.
    fn explain(&mut self, blame: IncidentCauseKind, reason: &str, advice: impl Into<String>) {
        let symptoms = self.alarm.symptoms().map(|symptoms| format!(": {symptoms}")).unwrap_or_default();
        let mut letters = reason.chars();
        let first = letters.next().map(|first| first.to_ascii_uppercase());
        self.reason = first.into_iter().chain(letters).collect::<String>() + &symptoms;
        (self.blame, self.advice) = (blame, advice.into());
    }

    /// Whether at least half of the alarm's failed or refused calls had a reason for which `is_wanted` returns `true`.
    fn is_mostly(&self, is_wanted: impl Fn(Reason) -> bool) -> bool {
        let is_own = |reason: Reason| reason.is_refusal() == (self.alarm.what == AlarmKind::Refused);
        let wanted = self.alarm.counts.calls_with(|reason| is_own(reason) && is_wanted(reason));
        wanted > 0 && wanted * 2 >= self.alarm.counts.calls_with(is_own)
    }

    /// Returns the `ursactl` command that diagnoses the first affected caller-service pair step by step.
    pub(crate) fn why_command(&self) -> String {
        let command = |TrafficEdge { from, to, .. }: &TrafficEdge| {
            let to = CalledServicePort {
                zone: String::new(),
                ..to.clone()
            };
            match from.is_outside() {
                true => format!(
                    "`ursactl tap {} --from {from}` shows the callers without a sidecar",
                    to.without_port()
                ),
                false => format!("`ursactl why {from} {to}` checks each step"),
            }
        };
        let edge = self.alarm.edges.first().filter(|edge| edge.to != CalledServicePort::passthrough());
        edge.map_or_else(
            || "`ursactl traffic passthrough` lists the hosts. Check them, and each MeshPassthrough".to_owned(),
            command,
        )
    }
}

/// Explains an incident without looking at the calls that its service makes. `change` is what the changes before it explain.
fn explain_alone(
    incident: &mut TrafficIncident,
    service: Option<&ServiceHealth>,
    change: Option<ChangeDiagnosis>,
    paths: &Paths<'_>,
    evidence: &IncidentEvidence,
) {
    let why = incident.why_command();
    if let Some((blame, reason, advice)) = tls::explain(incident, service, evidence) {
        return incident.explain(blame, &reason, advice);
    }
    let is_full = incident.is_mostly(|reason| reason == Reason::Overflow);
    let limits = if is_full { paths.limits(&incident.alarm) } else { String::new() };
    if let Some(mut change) = change {
        incident.changes = change.changes;
        if incident.alarm.cause.is_some() && !limits.is_empty() {
            change.advice = format!("{limits}. {}", change.advice);
        }
        return incident.explain(change.blame, &change.reason, change.advice);
    }
    if is_full {
        let limits = if limits.is_empty() {
            "Envoy's default limits apply"
        } else {
            &limits
        };
        let advice = "Raise `connectionLimits` in a MeshCircuitBreaker, or see why the service answers slowly";
        return incident.explain(
            IncidentCauseKind::Limit,
            &format!("the callers' circuit breaker is full ({limits})"),
            advice,
        );
    }
    // An application's own refusals are a notice, because they are often the right answer.
    let is_denied =
        incident.alarm.what == AlarmKind::Refused && incident.alarm.counts.has_denials() && paths.may_deny(&incident.alarm, service);
    incident.alarm.certain &= incident.alarm.what != AlarmKind::Refused || is_denied;
    incident.alarm.certain &= !may_be_of_unready_pods(incident, service, paths);
    // A proxy denies a TCP call by closing it, so the caller counts a failure.
    let is_closed = incident.alarm.what == AlarmKind::Failed && incident.is_mostly(|reason| reason == Reason::Closed);
    let is_shut_out = (is_closed || is_denied) && paths.denies_all(&incident.alarm);
    if is_shut_out && causes::explain_by_route(incident, paths) {
        return;
    }
    if is_shut_out && is_closed {
        let callers = BTreeSet::from_iter(incident.alarm.edges.iter().map(|edge| edge.from.to_string()));
        let reason = format!("the mesh denies the calls from {}", listed(callers));
        return incident.explain(IncidentCauseKind::Unknown, &reason, why);
    }
    if explain_by_authorizer(incident, paths, evidence)
        || causes::explain_by_host(incident)
        || (!is_denied && causes::explain_by_deploy(incident, service, evidence))
    {
        return;
    }
    let is_down = |service: &&ServiceHealth| service.proxies.is_some_and(|proxies| proxies.ready == 0);
    // An application that answers runs, even if its proxy has lost the control plane. A proxy answers with 503 or UNAVAILABLE in its place.
    let is_of_application = |reason: Reason| reason.is_answer() && !matches!(reason, Reason::Status(503) | Reason::GrpcStatus(14));
    if service.filter(is_down).is_some() && incident.alarm.what == AlarmKind::Failed && !incident.is_mostly(is_of_application) {
        incident.explain(
            IncidentCauseKind::Application,
            "no proxy of the service is connected and ready",
            format!("Start it. {why}"),
        );
    } else if let Some((fault, advice)) = service.and_then(|service| instances::refusal(incident, service, evidence)) {
        incident.explain(IncidentCauseKind::Application, fault, format!("{advice}. {why}"));
    } else if let Some(instance) = service.and_then(|service| instances::culprit(incident, service, evidence)) {
        let advice = format!(
            "Restart it; `ursactl describe proxy {instance}` shows its state. {}",
            instances::remedy(incident)
        );
        incident.explain(IncidentCauseKind::Instance, &format!("only the instance {instance} fails"), advice);
    } else if incident.alarm.what == AlarmKind::Slow {
        let reason = "no configuration change matches, so the application or its machine is slow";
        incident.explain(
            IncidentCauseKind::Application,
            reason,
            "Look at the load of the service, and at what it calls. If only one instance is slow, callers avoid it with adaptive round robin",
        );
    } else if is_denied || incident.is_mostly(Reason::is_undelivered) || incident.alarm.symptoms().is_none() {
        incident.explain(IncidentCauseKind::Unknown, "no configuration change matches", why);
    } else {
        let reason = "no configuration change matches, so look at the application";
        let advice = causes::advice(incident);
        incident.explain(IncidentCauseKind::Application, reason, format!("{advice}. {why}"));
    }
}

/// Whether the calls may fail only because their caller also picks Pods that are not ready, as Prometheus does in each deploy.
fn may_be_of_unready_pods(incident: &TrafficIncident, service: Option<&ServiceHealth>, paths: &Paths<'_>) -> bool {
    incident.alarm.what == AlarmKind::Failed
        && incident.alarm.share < MAX_UNREADY_SHARE
        && service.and_then(|service| service.proxies).is_some_and(|proxies| proxies.ready > 0)
        && incident.is_mostly(|reason| matches!(reason, Reason::Unreachable | Reason::Closed | Reason::Status(503)))
        && paths.has_only_unlisted_ports(&incident.alarm)
}

/// Blames the authorization service of the incident's service, if it cannot answer. Returns whether it has done so.
fn explain_by_authorizer(incident: &mut TrafficIncident, paths: &Paths<'_>, evidence: &IncidentEvidence) -> bool {
    let Some(asked) = paths.authorizers(&incident.alarm) else {
        return false;
    };
    let ports = &asked.called.authorizers;
    let silent = ports.iter().find(|port| evidence.unanswering.contains(port));
    let root = silent.or(ports.first()).map(|port| evidence::callee(port.clone()).without_port());
    match (asked.failure, root.as_ref().filter(|_| silent.is_some())) {
        (Some(failure), _) => incident.explain(IncidentCauseKind::Dependency, &failure.message, failure.advice),
        (None, Some(root)) => {
            let advice = format!("Read the log of {root}, and see that it listens at its port");
            incident.explain(
                IncidentCauseKind::Dependency,
                &format!("its authorization service {root} does not answer"),
                advice,
            );
        }
        (None, None) => return false,
    }
    incident.root = root;
    true
}

/// Returns the called proxies whose counters show whether an authorization service causes an alarm: one for each such service.
pub fn authorization_probes(evidence: &IncidentEvidence) -> Vec<ReceivingProxy> {
    let (paths, mut probes) = (Paths::of_meshes(evidence), Vec::<ReceivingProxy>::new());
    for alarm in alarms::of(&evidence.findings) {
        let asked = paths.get(alarm.mesh.as_str()).and_then(|paths| paths.authorizers(&alarm));
        let called = asked.filter(|asked| asked.failure.is_none()).map(|asked| asked.called);
        probes.extend(called.filter(|called| probes.iter().all(|known| known.authorizers != called.authorizers)));
        if probes.len() == MAX_PROBES {
            break;
        }
    }
    probes
}

/// Returns a service that the incident's service calls, and whose failures can explain the incident although they have no alarm yet.
fn failing_dependency(
    incident: &TrafficIncident,
    service: Option<&ServiceHealth>,
    evidence: &IncidentEvidence,
) -> Option<CalledServicePort> {
    let alarm = &incident.alarm;
    let is_suspect = incident.blame == IncidentCauseKind::Application
        && alarm.unknown.is_none()
        && alarm.what != AlarmKind::Slow
        && !incident.is_mostly(Reason::is_undelivered);
    let workloads = &service.filter(|_| is_suspect)?.workloads;
    let is_own = |TrafficEdge { mesh, from, to }: &TrafficEdge| {
        let own = &alarm.service;
        let is_caller = *mesh == alarm.mesh && from.zone == own.zone && from.namespace == own.namespace;
        is_caller && workloads.contains(&from.workload) && to.without_port() != *own
    };
    let failing = evidence
        .findings
        .iter()
        .flat_map(|zone| &zone.findings)
        .flat_map(|zone| &zone.failing);
    let worst = failing.filter(|one| is_own(&one.edge)).max_by_key(|one| one.bad)?;
    // A few failed calls cannot explain many. A tenth is enough, because the service's newest calls may not be reported yet.
    let rate = |calls: u64| f64::from(u32::try_from(calls).unwrap_or(u32::MAX));
    let is_enough = rate(worst.bad) * 10.0 >= alarm.calls_per_second * alarm.share * rate(FAILING_SECONDS);
    is_enough.then(|| worst.edge.to.without_port())
}

/// Returns, for each incident, the index of the incident that directly causes it, if any. The causing incident must be about a service that
/// the affected service calls. It must also have begun at most `ROOT_LATER` seconds after the incident that it causes.
fn direct_roots(incidents: &[TrafficIncident], services: &[Option<&ServiceHealth>]) -> Vec<Option<usize>> {
    let mut by_caller: BTreeMap<(&str, &CallingWorkload), Vec<usize>> = BTreeMap::new();
    for (index, TrafficIncident { alarm, .. }) in incidents.iter().enumerate() {
        let callers: BTreeSet<&CallingWorkload> = alarm.edges.iter().map(|edge| &edge.from).collect();
        callers
            .into_iter()
            .for_each(|caller| by_caller.entry((&alarm.mesh, caller)).or_default().push(index));
    }
    let root = |(incident, service): (&TrafficIncident, &Option<&ServiceHealth>)| {
        let TrafficAlarm {
            mesh,
            service: own,
            since,
            cause,
            ..
        } = &incident.alarm;
        let is_passed_on = matches!(
            incident.blame,
            IncidentCauseKind::Application | IncidentCauseKind::Deploy | IncidentCauseKind::Change | IncidentCauseKind::Unknown
        ) && !incident.is_mostly(Reason::is_undelivered);
        let callers = service.filter(|_| is_passed_on)?.workloads.iter().map(|workload| CallingWorkload {
            zone: own.zone.clone(),
            namespace: own.namespace.clone(),
            workload: workload.clone(),
        });
        let revision = |cause: &Option<ursa_traffic::cause::SuspectedCause>| cause.as_ref().map(|cause| cause.revision.clone());
        let fits = |index: &usize| {
            let other = &incidents[*index].alarm;
            // Neither an old alarm without calls nor an import's 404s explain calls that fail now.
            let is_current =
                (other.unknown.is_none() || incident.alarm.unknown.is_some()) && (other.certain || other.what != AlarmKind::Refused);
            is_current
                && other.service != *own
                && other.since <= since + ROOT_LATER
                && (cause.is_none() || revision(cause) == revision(&other.cause))
        };
        let mut called = callers.flat_map(|caller| by_caller.get(&(mesh.as_str(), &caller)).cloned().unwrap_or_default());
        called.find(fits)
    };
    incidents.iter().zip(services).map(root).collect()
}

/// Builds and explains the incidents. Alarms come before notices, and root causes before their consequences.
pub fn of(evidence: &IncidentEvidence) -> IncidentList {
    let judge = DenialClassifier::new(&evidence.catalog);
    let (rest, notices) = intended::separate(evidence, &judge);
    let evidence = &rest;
    let mut incidents: Vec<TrafficIncident> = alarms::of(&evidence.findings).into_iter().map(TrafficIncident::new).collect();
    let all = if incidents.is_empty() && avoided::edges(evidence).next().is_none() {
        Vec::new()
    } else {
        services::by_proxies(evidence)
    };
    let all: BTreeMap<_, _> = all.iter().map(|one| ((one.mesh.clone(), one.service.clone()), one)).collect();
    let service = |TrafficIncident { alarm, .. }: &TrafficIncident| all.get(&(alarm.mesh.clone(), alarm.service.clone())).copied();
    let services: Vec<Option<&ServiceHealth>> = incidents.iter().map(service).collect();
    let mut ingresses = BTreeMap::new();
    let (paths, here) = (Paths::of_meshes(evidence), evidence.here.as_deref().unwrap_or_default());
    let history = ResourceHistory {
        view: &evidence.catalog.durable,
        here,
        now: evidence.now,
    };
    for (incident, service) in incidents.iter_mut().zip(&services) {
        let Some(paths) = paths.get(incident.alarm.mesh.as_str()) else {
            continue;
        };
        let edges = incident.alarm.edges.clone();
        let applies = |resource: &Resource| paths.applies(resource, &edges, *service) && !judge.denies_only_others(resource, &edges);
        let change = history.examine(&mut incident.alarm, applies);
        incident.summary = summary(&incident.alarm);
        let zone = incident.alarm.service.zone.clone();
        let known = ingresses
            .entry(zone)
            .or_insert_with_key(|zone| health::ingress_problem(evidence, zone));
        match ingress::problem(incident, *service, known.as_ref(), evidence) {
            Some(problem) => {
                incident.alarm.cause = None;
                incident.alarm.counts.reasons.clear();
                incident.explain(
                    IncidentCauseKind::Ingress,
                    &problem,
                    "Start the ingress, or check the network and the firewall between the zones",
                );
            }
            None => explain_alone(incident, *service, change, paths, evidence),
        }
    }
    let roots = direct_roots(&incidents, &services);
    for ((incident, service), root) in incidents.iter_mut().zip(&services).zip(&roots) {
        if let Some(called) = failing_dependency(incident, *service, evidence).filter(|_| root.is_none()) {
            let reason = format!("this is a consequence, because the calls to {called} fail");
            incident.explain(IncidentCauseKind::Dependency, &reason, format!("Fix {called} first"));
            incident.root = Some(called);
        }
    }
    for index in 0..incidents.len() {
        // If failing services call each other in a cycle, there is no root cause.
        let chain = std::iter::successors(roots[index], |root| roots[*root]).take(incidents.len());
        let Some(root) = chain.last().filter(|root| roots[*root].is_none()) else {
            continue;
        };
        let TrafficIncident { alarm, blame, root, .. } = &incidents[root];
        let (root, verb) = root
            .clone()
            .map_or((alarm.service.clone(), alarm.verb()), |deeper| (deeper, "fail"));
        let advice = match blame {
            IncidentCauseKind::Ingress => format!("Fix the ingress of zone {} first", root.zone),
            _ => format!("Fix {root} first"),
        };
        let reason = format!("this is a consequence, because the calls to {root} {verb}");
        incidents[index].explain(IncidentCauseKind::Dependency, &reason, advice);
        incidents[index].root = Some(root);
    }
    for (incident, service) in incidents.iter_mut().zip(&services) {
        intended::mention(incident, *service, &notices);
    }
    let mut alarms = ingress::join(incidents);
    alarms.extend(notices);
    avoided::add(&mut alarms, &all, evidence);
    alarms.retain(|incident| incident.alarm.certain || incident.alarm.unknown.is_none());
    alarms.sort_by_key(|incident| (!incident.is_acute(), !incident.alarm.certain, incident.root.is_some()));
    let findings = evidence.findings.iter().filter_map(|window| window.findings.as_ref());
    IncidentList {
        alarms,
        new_edges: findings.map(|findings| findings.new_edges).sum(),
        missing: evidence.missing.clone(),
    }
}
