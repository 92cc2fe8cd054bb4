//! Turns the diagnosis into the problems that a person on call must know. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use ursa_api::alarms::{Description, Severity};
use ursa_diagnosis::{
    Evidence, Finding, Verdict,
    check::{
        self, Check, ZoneChecks,
        plane::{self, PlaneState},
    },
    health::{self, Named, State},
    incident::{self, Blame, Incident},
    listed, service_calls,
    services::ServiceHealth,
};
use ursa_model::{
    Kind, Resource, Timestamp,
    kind::rollout::{Phase, RolloutStatus},
    labels,
};
use ursa_questions::survey::Survey;
use ursa_rollout::drain::{self, Drain};
use ursa_state::View;
use ursa_traffic::{Callee, Caller, detector, picture::Missing};

/// The topic of an alarm about a rollback.
pub(super) const ROLLBACK: &str = "Rollback";
/// The topic of an alarm about bad calls or an ingress.
const CALLS: &str = "Calls";
/// How long a rollback or the death of a proxy counts as a problem, in milliseconds.
const EVENT_LASTS: u64 = 3600 * 1000;
/// The checks whose findings become one problem for each incident, zone or workload. Any other check is one problem as a whole.
const ITEMIZED: [&str; 3] = ["calls", "zones", "connections"];

/// The hash of something that can be affected, such as a service or a check. It is stored, so its computation must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Subject(pub(super) u64);

impl Subject {
    pub(super) fn of(parts: &[&str]) -> Self {
        let digest = Sha256::digest(parts.join("\0"));
        Self(digest.iter().take(8).fold(0, |hash, byte| (hash << 8) | u64::from(*byte)))
    }

    fn service(mesh: &str, service: &Callee) -> Self {
        Self::of(&[&service.kind, mesh, &service.zone, &service.namespace, &service.name])
    }

    fn workload(mesh: &str, zone: &str, namespace: &str, name: &str) -> Self {
        Self::of(&["workload", mesh, zone, namespace, name])
    }

    fn ingress(zone: &str) -> Self {
        Self::of(&["ingress", zone])
    }
}

/// Where the knowledge of a problem comes from. While a source is unavailable, the absence of its problems proves nothing.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Source {
    /// A zone's statistics of calls.
    Calls(String),
    /// A zone's own checks.
    Checks(String),
    /// The state of a zone's proxies.
    Proxies(String),
    /// A node of the global control plane.
    Node(u64),
}

/// When a problem opens an alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Trigger {
    AtOnce,
    /// The problem must last for the settle time, so that a restart wakes nobody.
    WhenSettled,
    /// The problem only keeps an alarm open.
    Never,
}

/// Something that is wrong now.
#[derive(Clone, Debug)]
pub(super) struct Problem {
    pub(super) description: Description,
    /// The root cause.
    pub(super) root: Subject,
    /// The root cause, and everything that it affects.
    pub(super) subjects: BTreeSet<Subject>,
    pub(super) sources: BTreeSet<Source>,
    pub(super) trigger: Trigger,
    pub(super) since: Option<Timestamp>,
}

impl Problem {
    pub(super) fn new(topic: &str, severity: Severity, root: Subject, summary: impl Into<String>, advice: &str) -> Self {
        Self {
            description: Description {
                topic: topic.to_owned(),
                severity,
                summary: summary.into(),
                advice: advice.to_owned(),
                ..Description::default()
            },
            root,
            subjects: [root].into(),
            sources: BTreeSet::new(),
            trigger: Trigger::WhenSettled,
            since: None,
        }
    }

    fn at(mut self, mesh: &str, zone: &str, page: &[&str]) -> Self {
        (self.description.mesh, self.description.zone) = (mesh.to_owned(), zone.to_owned());
        self.description.page = page.iter().map(|segment| (*segment).to_owned()).collect();
        self
    }
}

/// The result of one pass over all alarms and checks.
#[derive(Clone, Debug, Default)]
pub(super) struct Observation {
    /// The problems, the most severe first.
    pub(super) problems: Vec<Problem>,
    pub(super) unavailable: BTreeSet<Source>,
    /// The zones that did not answer a question.
    pub(super) missing: Vec<Missing>,
}

impl Observation {
    pub(super) fn of(evidence: &Evidence, own: &PlaneState, zones: &Survey<ZoneChecks>) -> Self {
        let (report, incidents) = (check::of(evidence), incident::of(evidence).alarms);
        let mut seen = Self::default();
        if !incidents.is_empty() {
            seen.problems = of_calls(&incidents, &service_calls::of(evidence, &incidents).items);
        }
        report.zones.iter().for_each(|zone| seen.add_zone(zone));
        seen.add_own(own, evidence.now);
        seen.problems.extend(of_checks(&report.checks, &zones.zones));
        seen.problems.extend(of_rollbacks(&evidence.catalog.durable, evidence.now));
        seen.problems
            .extend(of_proxies(evidence).into_iter().chain(of_lost_proxies(evidence)));
        seen.problems.sort_by_key(|problem| std::cmp::Reverse(problem.description.severity));
        let of_calls = evidence.missing.iter().map(|missing| Source::Calls(missing.zone.clone()));
        let of_checks = zones.missing.iter().map(|missing| Source::Checks(missing.zone.clone()));
        seen.unavailable.extend(of_calls.chain(of_checks));
        seen.missing = evidence.missing.iter().chain(&zones.missing).cloned().collect();
        seen.missing.sort_by(|a, b| a.zone.cmp(&b.zone));
        seen.missing.dedup_by(|a, b| a.zone == b.zone);
        seen
    }

    /// Returns the observation that a node can use the store, or why it cannot.
    pub(super) fn of_store(node: u64, failure: Option<impl ToString>) -> Self {
        let problem = failure.map(|failure| {
            let summary = format!("Node {node} of the global control plane cannot use its store, so other alarms may not reach you");
            let root = Subject::of(&["store", &node.to_string()]);
            let advice = "`ursactl check` shows the nodes and their disks. Proxies keep their configuration meanwhile";
            let mut problem = Problem::new("Store", Severity::Critical, root, summary, advice).at("", "", &["nodes"]);
            problem.description.reason = failure.to_string();
            problem
        });
        Self {
            problems: Vec::from_iter(problem),
            ..Self::default()
        }
    }

    fn add_zone(&mut self, zone: &Named) {
        let name = zone.name.as_str();
        let (topic, root, source) = match zone.health.state {
            State::Online => return,
            State::Failing => (CALLS, Subject::ingress(name), Some(Source::Proxies(name.to_owned()))),
            _ => {
                self.unavailable.insert(Source::Proxies(name.to_owned()));
                ("Zone", Subject::of(&["zone", name]), None)
            }
        };
        if let Some(Finding { message, advice, .. }) = check::zones(std::slice::from_ref(zone)).pop().filter(has_failed) {
            self.problems.push(Problem {
                sources: source.into_iter().collect(),
                since: zone.health.since.as_deref().and_then(Timestamp::parse_rfc3339),
                ..Problem::new(topic, Severity::Critical, root, message, &advice).at("", name, &["zones", name])
            });
        }
    }

    /// Adds the failed checks of this node, and the other nodes that are not well.
    fn add_own(&mut self, own: &PlaneState, now: Timestamp) {
        let source = own.cluster.as_ref().map(|cluster| Source::Node(cluster.node_id));
        let checks = plane::of(own, now);
        let failed = checks
            .iter()
            .map(|check| (Subject::of(&["global", &check.check]), check, "", source.clone()));
        self.problems.extend(join_findings(failed));
        for member in own.cluster.iter().flat_map(|cluster| &cluster.members) {
            if !member.this_node && (!member.healthy || member.problem.is_some()) {
                let fault = if member.healthy { "has a problem" } else { "does not respond" };
                let summary = format!("Node {} of the global control plane {fault}", member.id);
                let root = Subject::of(&["node", &member.id.to_string()]);
                let mut problem = Problem::new("Node", Severity::Warning, root, summary, "Start it, or see its log").at("", "", &["nodes"]);
                problem.description.reason = format!("At {}: {}", member.address, member.fault().unwrap_or_default());
                self.problems.push(problem);
                self.unavailable.insert(Source::Node(member.id));
            }
        }
    }
}

fn has_failed(finding: &Finding) -> bool {
    finding.verdict == Verdict::Failed
}

/// Joins the confirmed incidents into one problem for each root cause: an ingress, a change, or a service.
pub(super) fn of_calls(incidents: &[Incident], services: &[ServiceHealth]) -> Vec<Problem> {
    let own_root = |Incident { alarm, blame, .. }: &Incident| match (blame, &alarm.cause) {
        (Blame::Ingress, _) => Subject::ingress(&alarm.service.zone),
        (Blame::Change, Some(cause)) => Subject::of(&["change", &cause.revision.zone, &cause.revision.revision.to_string()]),
        _ => Subject::service(&alarm.mesh, &alarm.service),
    };
    let confirmed = incidents.iter().filter(|incident| incident.alarm.certain);
    let (causes, consequences): (Vec<_>, Vec<_>) = confirmed.partition(|incident| incident.root.is_none());
    let (mut groups, mut roots) = (BTreeMap::<Subject, Vec<&Incident>>::new(), BTreeMap::new());
    for incident in causes.into_iter().chain(consequences) {
        let subject = |service: &Callee| Subject::service(&incident.alarm.mesh, service);
        let root = match incident.root.as_ref().map(subject) {
            Some(called) => roots.get(&called).copied().unwrap_or(called),
            None => own_root(incident),
        };
        roots.extend(incident.services().iter().map(|service| (subject(service), root)));
        groups.entry(root).or_default().push(incident);
    }
    let workloads: BTreeMap<_, _> = services.iter().map(|one| ((&one.mesh, &one.service), &one.workloads)).collect();
    let problem = |(root, group): (Subject, Vec<&Incident>)| {
        let mut problem = of_group(root, &group)?;
        for incident in group {
            let mesh = &incident.alarm.mesh;
            for service in incident.services().iter().chain(&incident.root) {
                let behind = workloads.get(&(mesh, service)).into_iter().copied().flatten();
                let behind = behind.map(|name| Subject::workload(mesh, &service.zone, &service.namespace, name));
                problem.subjects.extend(behind.chain([Subject::service(mesh, service)]));
            }
            let callers = incident.alarm.edges.iter().map(|edge| Source::Calls(edge.from.zone.clone()));
            problem.sources.extend(callers);
        }
        Some(problem)
    };
    groups.into_iter().filter_map(problem).collect()
}

/// Describes incidents that have one root cause. The first is nearest to that cause.
fn of_group(root: Subject, group: &[&Incident]) -> Option<Problem> {
    let first = group.first()?;
    let is_slow = group.iter().all(|incident| incident.alarm.what == detector::Kind::Slow);
    let severity = if is_slow { Severity::Warning } else { Severity::Critical };
    let service = first.root.as_ref().unwrap_or(&first.alarm.service);
    let page = ["map", "faults"];
    let mut problem = Problem::new(CALLS, severity, root, &first.summary, &first.advice).at(&first.alarm.mesh, &service.zone, &page);
    let mut affected: BTreeSet<&Callee> = group.iter().flat_map(|incident| incident.services()).collect();
    if first.blame != Blame::Ingress {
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
    Some(problem)
}

/// Returns one problem for each failed check of the mesh, and one for each failed check of a zone's control plane.
pub(super) fn of_checks(of_mesh: &[Check], zones: &[ZoneChecks]) -> Vec<Problem> {
    let is_whole = |check: &&Check| !ITEMIZED.contains(&check.check.as_str());
    let root = |zone: &str, check: &Check| Subject::of(&["check", zone, &check.check]);
    let mut all = Vec::from_iter(of_mesh.iter().filter(is_whole).map(|check| (root("", check), check, "", None)));
    for ZoneChecks { zone, of_mesh, own, .. } in zones {
        let shared = of_mesh.iter().filter(is_whole).map(|check| (root("", check), check));
        let checks = shared.chain(own.iter().map(|check| (root(zone, check), check)));
        all.extend(checks.map(|(root, check)| (root, check, zone.as_str(), Some(Source::Checks(zone.clone())))));
    }
    join_findings(all.into_iter())
}

/// Makes one problem of the failed findings with the same root. Each finding comes with the zone that has made it, or with an empty text.
fn join_findings<'a>(all: impl Iterator<Item = (Subject, &'a Check, &'a str, Option<Source>)>) -> Vec<Problem> {
    let mut problems = BTreeMap::<Subject, Problem>::new();
    for (root, Check { finding, .. }, zone, source) in all.filter(|(_, check, ..)| has_failed(&check.finding)) {
        let problem = problems.entry(root).or_insert_with(|| {
            let place = if zone.is_empty() {
                String::new()
            } else {
                format!("In zone {zone}: ")
            };
            Problem::new("Check", Severity::Critical, root, place + &finding.message, &finding.advice).at("", zone, &[])
        });
        if !problem.description.summary.ends_with(&finding.message) {
            problem.description.reason = "`ursactl check` shows all findings of this kind".to_owned();
        }
        problem.sources.extend(source);
    }
    problems.into_values().collect()
}

fn of_workload(mesh: &str, of: &Caller, is_ingress: bool, summary: String, advice: &str) -> Problem {
    let root = match is_ingress {
        true => Subject::ingress(&of.zone),
        false => Subject::workload(mesh, &of.zone, &of.namespace, &of.workload),
    };
    let mut problem = Problem::new("Proxies", Severity::Warning, root, summary, advice).at(mesh, &of.zone, &["dataplanes"]);
    (problem.description.namespace, problem.description.service) = (of.namespace.clone(), of.workload.clone());
    problem.sources.insert(Source::Proxies(of.zone.clone()));
    problem
}

/// Returns one problem for each workload with proxies that are offline or behind.
fn of_proxies(evidence: &Evidence) -> Vec<Problem> {
    let mut workloads = BTreeMap::<_, Vec<Named>>::new();
    for proxy in evidence.catalog.list(Kind::Dataplane) {
        let is_ingress = proxy.label(labels::LISTENER_ZONE_INGRESS).is_some();
        let key = (proxy.mesh().to_owned(), ursa_diagnosis::caller(&proxy), is_ingress);
        workloads.entry(key).or_default().push(Named {
            name: proxy.display_name().to_owned(),
            health: health::of_proxy(&evidence.catalog, None, &proxy, evidence.now),
        });
    }
    let problem = |((mesh, workload, is_ingress), proxies): ((String, Caller, bool), Vec<Named>)| {
        let finding = check::connections(&proxies).into_iter().find(has_failed)?;
        let summary = format!("{workload} in {}: {}", workload.zone, finding.message);
        let mut problem = of_workload(&mesh, &workload, is_ingress, summary, &finding.advice);
        let first = proxies
            .iter()
            .find(|proxy| matches!(proxy.health.state, State::Offline | State::Behind))?;
        problem.description.reason = format!("{}: {}", first.name, first.health.reason);
        Some(problem)
    };
    workloads.into_iter().filter_map(problem).collect()
}

/// Returns the problems that keep an alarm about an offline proxy open after its Dataplane was removed, which is no recovery.
fn of_lost_proxies(evidence: &Evidence) -> impl Iterator<Item = Problem> {
    let is_recent = |time: &str| Timestamp::parse_rfc3339(time).is_some_and(|time| time.0 + EVENT_LASTS > evidence.now.0);
    evidence.lost.iter().filter(move |lost| is_recent(&lost.time)).map(|lost| {
        let workload = Caller {
            zone: lost.zone.clone(),
            namespace: String::new(),
            workload: lost.workload.clone(),
        };
        let summary = format!("{workload} in {}: a proxy died, and has not come back", lost.zone);
        let advice = "`ursactl events --reason ProxyLost` says where it ran";
        Problem {
            trigger: Trigger::Never,
            ..of_workload(&lost.mesh, &workload, lost.ingress, summary, advice)
        }
    })
}

fn rolled_back(view: &View) -> impl Iterator<Item = (&Resource, RolloutStatus)> {
    let all = view
        .list(Kind::Rollout)
        .filter_map(|stored| Some((&**stored, stored.status::<RolloutStatus>().ok()?)));
    all.filter(|(_, status)| status.phase == Phase::TakenBack)
}

/// Returns the time of the newest rollback of a rollout.
pub(super) fn last_rollback(view: &View) -> Option<Timestamp> {
    rolled_back(view).map(|(stored, _)| stored.modified).max()
}

/// Returns one problem for each rollout and drain that a gate has rolled back recently.
fn of_rollbacks(view: &View, now: Timestamp) -> Vec<Problem> {
    let problem = |stored: &Resource, attempt: &str, summary: String, reason: String, advice: String| {
        let root = Subject::of(&[stored.kind().name(), stored.mesh(), stored.name(), attempt]);
        let mut problem = Problem::new(ROLLBACK, Severity::Warning, root, summary, &advice);
        (problem.description.reason, problem.trigger, problem.since) = (reason, Trigger::AtOnce, Some(stored.modified));
        problem
    };
    let rollouts = rolled_back(view).map(|(stored, status)| {
        let (mesh, name) = (stored.mesh(), stored.name());
        let summary = format!("Rollout {name} was rolled back");
        let advice = format!("`ursactl rollout status {name} --mesh {mesh}` shows it. Correct the change, and roll it out again");
        problem(stored, &status.wave_started, summary, status.message, advice).at(mesh, "", &["meshes", mesh, "rollouts", name])
    });
    let drains = Drain::all(view).filter(|drain| drain.record.phase == drain::Phase::RolledBack);
    let drains = drains.map(|Drain { zone, resource, record }| {
        let goal = if record.goal == drain::Goal::Drain { "drain" } else { "undrain" };
        let summary = format!("The {goal} of zone {zone} was rolled back");
        let advice = format!("`ursactl zone drain-status {zone}` shows its calls");
        problem(&resource, &record.started, summary, record.message, advice).at("", &zone, &["zones", &zone])
    });
    let is_recent = |problem: &Problem| problem.since.is_some_and(|since| since.0 + EVENT_LASTS > now.0);
    rollouts.chain(drains).filter(is_recent).collect()
}
