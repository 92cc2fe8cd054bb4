//! Turns the diagnosis into the problems that a person on call must know. Does no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use ursa_api::alarms::{AlarmDescription, AlarmSeverity};
use ursa_diagnosis::{
    AlarmTrigger, CheckFinding, CheckStatus, FindingCode, FindingSubject, IncidentEvidence, LostProxy,
    check::{
        self, NamedCheckResult, ZoneChecks,
        plane::{self, SelfCheckInput},
        proxies::{self, WorkloadHealthIndex, WorkloadKey},
    },
    health::{HealthState, NamedHealth},
    incident,
    recovery::{AlarmBaseline, AlarmRecoveryEvidence},
    service_calls,
};
use ursa_model::{
    Kind, Resource, Timestamp,
    kind::rollout::{Rollout, RolloutPhase, RolloutStatus},
};
use ursa_questions::survey::ZoneReplies;
use ursa_rollout::drain::{self, ZoneDrain};
use ursa_state::StoreView;
use ursa_traffic::{CalledServicePort, CallingWorkload, alarms::AlarmImpact, picture::MissingZone};

mod calls;

pub(super) use calls::of_calls;

/// The topic of an alarm about a rollback.
pub(super) const ROLLBACK: &str = "Rollback";
/// The topic of an alarm about bad calls or an ingress.
const CALLS: &str = "Calls";
/// How long a rollback or the loss of a proxy counts as a problem, in milliseconds.
const EVENT_LASTS: u64 = 3600 * 1000;
/// The checks whose findings become one problem for each incident, zone or workload.
const ITEMIZED: [&str; 3] = ["calls", "zones", "connections"];
/// Maximum number of subjects that an alarm follows, of its roots, of its sources, and of its findings.
pub(super) const MAX_SUBJECTS: usize = 256;

/// The hash of something that can be affected, such as a service or a check. It is stored, so its computation must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Subject(pub(super) u64);

impl Subject {
    pub(super) fn of(parts: &[&str]) -> Self {
        let digest = Sha256::digest(parts.join("\0"));
        Self(digest.iter().take(8).fold(0, |hash, byte| (hash << 8) | u64::from(*byte)))
    }

    /// Returns the hash as an id for users.
    pub(super) fn short(self) -> String {
        format!("{:08x}", self.0 >> 32)
    }

    fn service(mesh: &str, service: &CalledServicePort) -> Self {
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
    pub(super) description: AlarmDescription,
    /// The root cause.
    pub(super) root: Subject,
    /// The root cause, and everything that it affects.
    pub(super) subjects: BTreeSet<Subject>,
    pub(super) sources: BTreeSet<Source>,
    pub(super) trigger: Trigger,
    pub(super) since: Option<Timestamp>,
    /// Where the problem has its causes. Silences and receivers select by them.
    pub(super) causes: Vec<FindingSubject>,
    /// The services with bad calls, each with its mesh. Receivers select by them too.
    pub(super) affected: BTreeSet<(String, CalledServicePort)>,
    /// The description of each finding, by its subject. An alarm is sent again when one is added.
    pub(super) findings: BTreeMap<Subject, AlarmDescription>,
    /// How bad the calls are.
    pub(super) harm: Option<AlarmImpact>,
    /// The failure rates and latencies before the alarm. It resolves only when the calls return to them.
    pub(super) baselines: Vec<AlarmBaseline>,
    /// Why it is not known whether the problem lasts.
    pub(super) doubt: Option<String>,
    /// The id of the silence that covers the problem.
    pub(super) silence: Option<String>,
}

impl Problem {
    pub(super) fn new(topic: &str, severity: AlarmSeverity, root: Subject, summary: impl Into<String>, advice: &str) -> Self {
        Self {
            description: AlarmDescription {
                topic: topic.to_owned(),
                severity,
                summary: summary.into(),
                advice: advice.to_owned(),
                ..AlarmDescription::default()
            },
            root,
            subjects: [root].into(),
            sources: BTreeSet::new(),
            trigger: Trigger::WhenSettled,
            since: None,
            causes: Vec::new(),
            affected: BTreeSet::new(),
            findings: BTreeMap::new(),
            harm: None,
            baselines: Vec::new(),
            doubt: None,
            silence: None,
        }
    }

    /// Returns the problem for a finding, unless the table of codes says that it is not sent. A failure with an unknown code is sent.
    fn of_finding(topic: &str, root: Subject, finding: &CheckFinding, page: &[&str]) -> Option<Self> {
        let severity = match (
            FindingCode::find(&finding.code).map_or(AlarmTrigger::Failures, FindingCode::sent),
            finding.verdict,
        ) {
            (AlarmTrigger::Failures | AlarmTrigger::Warnings, CheckStatus::Failed) => AlarmSeverity::Critical,
            (AlarmTrigger::AsWarning, CheckStatus::Failed) | (AlarmTrigger::AsWarning | AlarmTrigger::Warnings, CheckStatus::Warning) => {
                AlarmSeverity::Warning
            }
            _ => return None,
        };
        let about = &finding.subject;
        let mut problem = Self::new(topic, severity, root, &finding.message, &finding.advice).at(&about.mesh, &about.zone, page);
        (problem.description.code, problem.description.namespace) = (finding.code.clone(), about.namespace.clone());
        // A policy can have the name of a service, but the silence of that service does not cover it.
        problem.causes = vec![about.scope()];
        Some(problem)
    }

    pub(super) fn code(mut self, code: FindingCode) -> Self {
        code.name().clone_into(&mut self.description.code);
        self
    }

    /// Records the present description as that of the finding which `parts` identify.
    fn remember(&mut self, parts: &[&str]) {
        let key = Subject::of(&[&self.root.0.to_string(), &parts.join("/")]);
        self.findings.insert(key, self.description.clone());
    }

    fn at(mut self, mesh: &str, zone: &str, page: &[&str]) -> Self {
        (self.description.mesh, self.description.zone) = (mesh.to_owned(), zone.to_owned());
        self.description.page = page.iter().map(|segment| (*segment).to_owned()).collect();
        self.causes = vec![FindingSubject::mesh(mesh).in_zone(zone)];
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
    pub(super) missing: Vec<MissingZone>,
    pub(super) recovery: Arc<AlarmRecoveryEvidence>,
    /// The lost workloads that no longer count as a problem, although they have not come back.
    pub(super) given_up: BTreeSet<Subject>,
}

/// The report of one node of the global control plane about itself. Each node stores its report for the leader.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct NodeReport {
    /// The names of the receivers in the node's settings.
    pub(super) receivers: BTreeSet<String>,
    /// The findings about the node's disk and certificate that do not pass.
    pub(super) checks: Vec<NamedCheckResult>,
    pub(super) made: Timestamp,
}

impl NodeReport {
    const CHECKS: [&str; 2] = ["disk", "certificate"];

    pub(super) fn new(receivers: BTreeSet<String>, own: &SelfCheckInput, made: Timestamp) -> Self {
        let mut checks = plane::of(own, made);
        checks.retain(|one| Self::CHECKS.contains(&one.check.as_str()) && one.finding.verdict >= CheckStatus::Warning);
        Self { receivers, checks, made }
    }

    /// Whether this report is worth a write. New figures alone are written only once an hour.
    pub(super) fn replaces(&self, stored: &Self) -> bool {
        let verdicts = |report: &Self| Vec::from_iter(report.checks.iter().map(|one| (one.check.clone(), one.finding.verdict)));
        let is_outdated = self.checks != stored.checks && self.made.0 > stored.made.0 + EVENT_LASTS;
        is_outdated || self.receivers != stored.receivers || verdicts(self) != verdicts(stored)
    }
}

impl Observation {
    pub(super) fn of(
        evidence: &IncidentEvidence,
        own: &SelfCheckInput,
        zones: &ZoneReplies<ZoneChecks>,
        nodes: BTreeMap<u64, NodeReport>,
    ) -> Self {
        let (report, incidents) = (check::of(evidence), incident::of(evidence).alarms);
        let mut seen = Self {
            recovery: AlarmRecoveryEvidence::of(evidence).into(),
            ..Self::default()
        };
        if !incidents.is_empty() {
            seen.problems = of_calls(&incidents, &service_calls::of(evidence, &incidents).items);
        }
        report.zones.iter().for_each(|zone| seen.add_zone(zone));
        seen.add_own(own, nodes, evidence.now);
        seen.problems.extend(of_checks(&report.checks, &zones.zones));
        seen.problems.extend(of_rollbacks(&evidence.catalog.durable, evidence.now));
        seen.add_proxies(evidence, &WorkloadHealthIndex::of(evidence));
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
            let mut problem = Problem::new("Store", AlarmSeverity::Critical, root, summary, advice).at("", "", &["nodes"]);
            problem.description.reason = failure.to_string();
            problem.code(FindingCode::Store)
        });
        Self {
            problems: Vec::from_iter(problem),
            ..Self::default()
        }
    }

    fn add_zone(&mut self, zone: &NamedHealth) {
        let name = zone.name.as_str();
        let (topic, root, source) = match zone.health.state {
            HealthState::Online | HealthState::Degraded => return,
            HealthState::Failing => (CALLS, Subject::ingress(name), Some(Source::Proxies(name.to_owned()))),
            _ => {
                self.unavailable.insert(Source::Proxies(name.to_owned()));
                ("Zone", Subject::of(&["zone", name]), None)
            }
        };
        let finding = check::zones(std::slice::from_ref(zone)).pop();
        if let Some(problem) = finding.and_then(|finding| Problem::of_finding(topic, root, &finding, &["zones", name])) {
            self.problems.push(Problem {
                sources: source.into_iter().collect(),
                since: zone.health.since.as_deref().and_then(Timestamp::parse_rfc3339),
                ..problem
            });
        }
    }

    /// Adds one problem for each zone whose proxies are cut off, and one for each other workload that is offline or behind.
    fn add_proxies(&mut self, evidence: &IncidentEvidence, workloads: &WorkloadHealthIndex) {
        for finding in workloads.cut_off_zones() {
            let (zone, source) = (finding.subject.zone.as_str(), Source::Proxies(finding.subject.zone.clone()));
            let is_down = self.problems.iter().any(|other| other.root == Subject::ingress(zone));
            let problem = Problem::of_finding("Proxies", Subject::of(&["cut-off", zone]), &finding, &["zones", zone]);
            self.problems.extend(problem.map(|problem| Problem {
                trigger: if is_down { Trigger::Never } else { Trigger::WhenSettled },
                sources: [source.clone()].into(),
                ..problem
            }));
            self.unavailable.insert(source);
        }
        for (workload, instances) in &workloads.proxies {
            let found = proxies::connections([instances.as_slice()]);
            let Some(mut problem) = found.into_iter().find_map(|finding| of_workload(workload, finding)) else {
                continue;
            };
            let state = if proxies::has_instance(instances) {
                HealthState::Behind
            } else {
                HealthState::Offline
            };
            if let Some(first) = instances.iter().find(|proxy| proxy.health.state == state) {
                problem.description.reason = format!("{}: {}", first.name, first.health.reason);
            }
            problem.remember(&[state.name()]);
            self.problems.push(problem);
        }
        for lost in &evidence.lost {
            let problem = of_lost_proxy(lost, workloads);
            let is_recent = Timestamp::parse_rfc3339(&lost.time).is_some_and(|time| time.0 + EVENT_LASTS > evidence.now.0);
            match is_recent && !lost.is_forgotten {
                true => self.problems.extend(problem),
                false => self.given_up.extend(problem.map(|problem| problem.root)),
            }
        }
    }

    /// Adds the findings about the global control plane, and the other nodes that are not well.
    fn add_own(&mut self, own: &SelfCheckInput, mut nodes: BTreeMap<u64, NodeReport>, now: Timestamp) {
        let this = own.cluster.as_ref().map(|cluster| cluster.node_id);
        let mut checks = plane::of(own, now);
        checks.retain(|one| one.check != "members" && !NodeReport::CHECKS.contains(&one.check.as_str()));
        let mut all = Vec::from_iter(checks.iter().map(|check| of_check(check, None)));
        nodes.extend(this.map(|id| (id, NodeReport::new(BTreeSet::new(), own, now))));
        for (id, report) in nodes {
            all.extend(report.checks.into_iter().map(|mut check| {
                check.finding.subject = FindingSubject::named("Node", &id.to_string());
                check.finding.message.insert_str(0, &format!("At global node {id}: "));
                of_check(&check, Some(Source::Node(id)))
            }));
        }
        self.problems.extend(joined(all));
        for member in own.cluster.iter().flat_map(|cluster| &cluster.members) {
            if !member.this_node && (!member.healthy || member.problem.is_some()) {
                let fault = if member.healthy { "has a problem" } else { "does not respond" };
                let summary = format!("Node {} of the global control plane {fault}", member.id);
                let root = Subject::of(&["node", &member.id.to_string()]);
                let mut problem =
                    Problem::new("Node", AlarmSeverity::Warning, root, summary, "Start it, or see its log").at("", "", &["nodes"]);
                problem.description.reason = format!("At {}: {}", member.address, member.fault().unwrap_or_default());
                self.problems.push(problem.code(FindingCode::Members));
                self.unavailable.insert(Source::Node(member.id));
            }
        }
    }
}

/// Returns one problem for each code, mesh, zone and namespace of the findings that are sent.
pub(super) fn of_checks(of_mesh: &[NamedCheckResult], zones: &[ZoneChecks]) -> Vec<Problem> {
    let is_whole = |check: &&NamedCheckResult| check.finding.verdict >= CheckStatus::Warning && !ITEMIZED.contains(&check.check.as_str());
    let mut all = Vec::from_iter(of_mesh.iter().filter(is_whole).map(|check| of_check(check, None)));
    for ZoneChecks { zone, of_mesh, own, .. } in zones {
        let shared = of_mesh.iter().filter(is_whole).map(|check| (check.clone(), ""));
        for (mut check, place) in shared.chain(own.iter().map(|check| (check.clone(), zone.as_str()))) {
            if !place.is_empty() {
                check.finding.subject.zone.clone_from(zone);
            }
            check.finding.message.insert_str(0, &format!("In zone {zone}: "));
            all.push(of_check(&check, Some(Source::Checks(zone.clone()))));
        }
    }
    joined(all)
}

/// Returns the problem for one finding.
fn of_check(check: &NamedCheckResult, source: Option<Source>) -> Option<Problem> {
    let (code, about) = (check.code().to_owned(), &check.finding.subject);
    let root = Subject::of(&["finding", &code, &about.mesh, &about.zone, &about.namespace]);
    let mut problem = Problem::of_finding(
        "Check",
        root,
        &CheckFinding {
            code,
            ..check.finding.clone()
        },
        &[],
    )?;
    problem.sources.extend(source);
    problem.remember(&[&about.kind, &about.name]);
    Some(problem)
}

/// Makes one problem of those with the same root and severity.
fn joined(all: Vec<Option<Problem>>) -> Vec<Problem> {
    let mut problems = BTreeMap::<(Subject, AlarmSeverity), Problem>::new();
    for one in all.into_iter().flatten() {
        let problem = problems.entry((one.root, one.description.severity)).or_insert_with(|| one.clone());
        problem.sources.extend(one.sources);
        for (key, description) in one.findings {
            if problem.findings.len() < MAX_SUBJECTS && !problem.findings.contains_key(&key) {
                let reason = &mut problem.description.reason;
                reason.extend([if reason.is_empty() { "Also: " } else { "; " }, &description.summary]);
                problem.findings.insert(key, description);
            }
        }
    }
    problems.into_values().collect()
}

fn of_workload((mesh, of, is_ingress): &WorkloadKey, mut finding: CheckFinding) -> Option<Problem> {
    let root = match is_ingress {
        true => Subject::ingress(&of.zone),
        false => Subject::workload(mesh, &of.zone, &of.namespace, &of.workload),
    };
    finding.message.insert_str(0, &format!("{of} in {}: ", of.zone));
    finding.subject = FindingSubject::named(Kind::Workload.name(), &of.workload)
        .in_mesh(mesh)
        .in_zone(&of.zone);
    finding.subject.namespace.clone_from(&of.namespace);
    let mut problem = Problem::of_finding("Proxies", root, &finding, &["dataplanes"])?;
    (problem.description.service, problem.causes) = (of.workload.clone(), vec![finding.subject]);
    problem.sources.insert(Source::Proxies(of.zone.clone()));
    Some(problem)
}

/// Returns the problem that keeps an alarm about an offline workload open after its Dataplanes were removed, which is no recovery.
fn of_lost_proxy(lost: &LostProxy, workloads: &WorkloadHealthIndex) -> Option<Problem> {
    let workload = CallingWorkload {
        zone: lost.zone.clone(),
        namespace: String::new(),
        workload: lost.workload.clone(),
    };
    let (key, advice) = (
        (lost.mesh.clone(), workload, lost.ingress),
        "`ursactl events --reason ProxyLost` says where it ran",
    );
    let is_replaced = workloads
        .proxies
        .get(&key)
        .is_some_and(|instances| proxies::has_instance(instances));
    let finding =
        CheckFinding::new(CheckStatus::Failed, "a proxy disconnected, and has not come back", advice).code(FindingCode::ProxiesOffline);
    Some(Problem {
        trigger: Trigger::Never,
        ..of_workload(&key, finding).filter(|_| !is_replaced)?
    })
}

fn rolled_back(view: &StoreView) -> impl Iterator<Item = (&Resource, RolloutStatus)> {
    let all = view
        .list(Kind::Rollout)
        .filter_map(|stored| Some((&**stored, stored.status::<RolloutStatus>().ok()?)));
    all.filter(|(_, status)| status.phase == RolloutPhase::TakenBack)
}

/// Returns the time of the newest rollback of a rollout.
pub(super) fn last_rollback(view: &StoreView) -> Option<Timestamp> {
    rolled_back(view).map(|(stored, _)| stored.modified).max()
}

/// Returns one problem for each rollout and drain that a gate has rolled back recently.
fn of_rollbacks(view: &StoreView, now: Timestamp) -> Vec<Problem> {
    let problem = |stored: &Resource, attempt: &str, summary: String, reason: String, advice: String| {
        let root = Subject::of(&[stored.kind().name(), stored.mesh(), stored.name(), attempt]);
        let mut problem = Problem::new(ROLLBACK, AlarmSeverity::Warning, root, summary, &advice).code(FindingCode::RolledBack);
        (problem.description.reason, problem.trigger, problem.since) = (reason, Trigger::AtOnce, Some(stored.modified));
        problem
    };
    let rollouts = rolled_back(view).map(|(stored, status)| {
        let (mesh, name) = (stored.mesh(), stored.name());
        let (summary, more) = match stored.spec::<Rollout>().is_ok_and(|spec| spec.is_upgrade()) {
            true => (
                format!("The upgrade of proxies {name} was stopped"),
                "says which proxies keep the new version",
            ),
            false => (
                format!("Rollout {name} was rolled back"),
                "shows it. Correct the change, and roll it out again",
            ),
        };
        let advice = format!("`ursactl rollout status {name} --mesh {mesh}` {more}");
        problem(stored, &status.wave_started, summary, status.message, advice).at(mesh, "", &["meshes", mesh, "rollouts", name])
    });
    let drains = ZoneDrain::all(view).filter(|drain| drain.record.phase == drain::DrainPhase::RolledBack);
    let drains = drains.map(
        |ZoneDrain {
             zone, resource, record, ..
         }| {
            let goal = if record.goal == drain::DrainDirection::Drain {
                "drain"
            } else {
                "undrain"
            };
            let summary = format!("The {goal} of zone {zone} was rolled back");
            let advice = format!("`ursactl zone drain-status {zone}` shows its calls");
            problem(&resource, &record.started, summary, record.message, advice).at("", &zone, &["zones", &zone])
        },
    );
    let is_recent = |problem: &Problem| problem.since.is_some_and(|since| since.0 + EVENT_LASTS > now.0);
    rollouts.chain(drains).filter(is_recent).collect()
}
