//! Checks zones, proxies, services, calls, rollouts and policies, for `GET /_health` and `ursactl check`. A check that does not apply gives no finding.
//!
//! [`of`] checks the mesh, and [`plane`] the control plane itself. A global control plane adds the findings of its zones with
//! [`HealthReport::add_zones`], so a new check needs no code to appear there.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};
use ursa_model::{Kind, Resource, Timestamp, kind::rollout::RolloutPhase};
use ursa_rollout::{
    ActiveRollout,
    drain::{self, ZoneDrain},
};
use ursa_state::records::UnreadableRecord;
use ursa_traffic::{detector, verdict::Assessment};

use crate::{
    CheckFinding, CheckStatus, FindingCode, FindingSubject, IncidentEvidence, hazards,
    health::{self, HealthState, HealthStatus, NamedHealth},
    hidden_zones,
    incident::{self, TrafficIncident},
    listed, service_calls,
    services::ServiceHealthList,
    why::calls::{describe_rollout, rollout_advice},
};

pub mod authorities;
mod first_calls;
mod identities;
pub mod limits;
mod mistaken_labels;
mod modules;
pub mod of_events;
mod of_zones;
pub mod plane;
pub mod production;
pub mod proxies;
mod reachable;
pub mod retries;
mod rewrites;
mod shared_identities;
pub mod tokens;
pub mod up_to_date;
pub mod wide_scopes;
pub mod zone_secrets;

pub use identities::unready_identities;
pub use of_zones::ZoneChecks;

/// Maximum number of findings of one check. If a check has more, one finding counts the others.
const MAX_FINDINGS: usize = 24;
/// How long the health check keeps warning about a lost proxy, in milliseconds.
const LOST_FOR: u64 = 3600 * 1000;
/// Maximum number of incidents that get a finding of their own.
const INCIDENTS: usize = 20;

/// The response of `GET /_health`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct HealthReport {
    /// The worst verdict of the checks.
    pub verdict: CheckStatus,
    pub checks: Vec<NamedCheckResult>,
    /// The health of each zone. Empty at a zone control plane.
    pub zones: Vec<NamedHealth>,
    /// Whether `checks` includes the checks of the control plane's nodes, disk, pending deletions and identities. `ursactl` 0.7 reads it.
    #[serde(default)]
    pub checks_itself: bool,
    /// Always true: the findings have codes, and include all checks that need no client. `ursactl` 0.7 reads it.
    #[serde(default)]
    pub has_codes: bool,
    /// The zones whose own checks are not known.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unchecked_zones: Vec<String>,
    /// Whether `checks` includes the production checklist.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub checks_production: bool,
}

impl HealthReport {
    /// Adds the checks of the control plane itself.
    pub fn add_own(&mut self, checks: Vec<NamedCheckResult>) {
        self.checks_itself = true;
        self.extend(checks);
    }

    /// Adds checks, and updates the verdict.
    pub fn extend(&mut self, checks: impl IntoIterator<Item = NamedCheckResult>) {
        self.checks.extend(checks);
        self.verdict = self
            .checks
            .iter()
            .map(|check| check.finding.verdict)
            .max()
            .unwrap_or(CheckStatus::Ok);
    }
}

/// A finding, with the name of the check that has made it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "Check")]
pub struct NamedCheckResult {
    pub check: String,
    #[serde(flatten)]
    pub finding: CheckFinding,
}

impl NamedCheckResult {
    /// Attaches the name of a check to its findings. If there are too many, it keeps the worst, and counts the others in one more finding.
    pub fn all(name: &str, mut findings: Vec<CheckFinding>) -> impl Iterator<Item = Self> + use<> {
        if findings.len() > MAX_FINDINGS {
            // Meshes and zones take turns, so that one with many findings hides no other.
            let mut counts = BTreeMap::<_, usize>::new();
            findings.sort_by_cached_key(|finding| {
                let count = counts
                    .entry((finding.verdict, finding.code.clone(), finding.subject.scope()))
                    .or_default();
                *count += 1;
                (Reverse(finding.verdict), *count)
            });
            let rest = findings.split_off(MAX_FINDINGS - 1);
            findings.extend(
                rest.first()
                    .map(|next| match rest.iter().filter(|one| one.verdict > CheckStatus::Ok).count() {
                        0 => CheckFinding::ok(format!("{} more checks of this kind pass", rest.len())),
                        more => CheckFinding {
                            message: format!("{more} more checks of this kind do not pass. The first: {}", next.message),
                            ..next.clone()
                        },
                    }),
            );
        }
        let check = name.to_owned();
        findings.into_iter().map(move |mut finding| {
            if finding.code.is_empty() && finding.verdict > CheckStatus::Ok {
                finding.code.clone_from(&check);
            }
            let check = check.clone();
            Self { check, finding }
        })
    }

    /// Returns the finding's code. For a passing finding without one, that is the name of its check.
    pub fn code(&self) -> &str {
        if self.finding.code.is_empty() {
            &self.check
        } else {
            &self.finding.code
        }
    }
}

/// Runs the checks of the mesh.
pub fn of(evidence: &IncidentEvidence) -> HealthReport {
    let incidents = incident::of(evidence).alarms;
    let (mut zone_healths, workloads) = (health::of_zones(evidence), proxies::WorkloadHealthIndex::of(evidence));
    // An ingress that is cut off together with all other proxies may still work. Only calls and probes can tell.
    let is_only_cut_off =
        |zone: &str| workloads.cut_off.get(zone).is_some_and(|calls| !calls.is_bad()) && evidence.cannot_reach(zone).next().is_none();
    for zone in &mut zone_healths {
        if zone.health.state != HealthState::Offline && is_only_cut_off(&zone.name) {
            zone.health = HealthStatus::new(HealthState::Degraded, "no proxy reaches its control plane");
        }
    }
    let initial = |kind| retries::initial(evidence, kind);
    let all = [
        (
            "zones",
            match &evidence.here {
                None => zones(&zone_healths),
                Some(here) if is_only_cut_off(here) => Vec::new(),
                Some(_) => own_ingress(evidence),
            },
        ),
        ("authorities", authorities::findings(evidence)),
        ("retries", retries::old_defaults(&initial(Kind::MeshRetry))),
        (
            "limits",
            limits::old_defaults(&initial(Kind::MeshCircuitBreaker), &initial(Kind::MeshTimeout)),
        ),
        ("hidden-zones", hidden_zones::findings(evidence)),
        ("connections", workloads.findings()),
        ("lost-proxies", lost(evidence)),
        ("calls", calls(evidence, &incidents, &service_calls::of(evidence, &incidents))),
        (
            "instances",
            incidents.iter().filter(|one| one.is_avoidance_notice()).map(of_incident).collect(),
        ),
        ("handshakes", crate::proxy_faults::findings(evidence)),
        ("addresses", crate::proxy_faults::addresses(evidence)),
        ("module", modules::findings(evidence)),
        ("collectors", crate::proxy_faults::collectors(evidence)),
        ("hot-restarts", crate::proxy_faults::hot_restarts(evidence)),
        ("stale-configs", crate::proxy_faults::stale_configs(evidence)),
        ("reachable-backends", reachable::findings(evidence)),
        ("objects", crate::objects::findings(evidence)),
        ("identities", identities::findings(evidence)),
        ("shared-identities", shared_identities::findings(evidence)),
        ("authorization", crate::why::authorizers::void_checks(evidence)),
        ("zone-secrets", zone_secrets::findings(evidence)),
        ("disclosed-secrets", zone_secrets::disclosed(evidence)),
        ("labels", mistaken_labels::findings(evidence)),
        ("rewrites", rewrites::findings(evidence)),
        ("rollouts", rollouts(evidence)),
        ("drains", drains(evidence)),
        ("destinations", first_calls::findings(evidence)),
    ];
    let all = all.into_iter().chain(hazards::checks(evidence));
    let all = all.chain(of_events::checks(evidence)).chain(up_to_date::checks(evidence));
    let checks: Vec<NamedCheckResult> = all.flat_map(|(name, findings)| NamedCheckResult::all(name, findings)).collect();
    HealthReport {
        verdict: checks.iter().map(|check| check.finding.verdict).max().unwrap_or(CheckStatus::Ok),
        checks,
        zones: zone_healths,
        checks_itself: false,
        has_codes: true,
        unchecked_zones: Vec::new(),
        checks_production: false,
    }
}

const INGRESS_ADVICE: &str = "Start the ingress, or check the network and the firewall before it";

/// Checks the zones of a global control plane.
pub fn zones(zones: &[NamedHealth]) -> Vec<CheckFinding> {
    let judge = |NamedHealth { name, health }: &NamedHealth| match health.state {
        HealthState::Online | HealthState::Degraded => CheckFinding::ok(format!("Zone {name} is connected")),
        HealthState::Failing => CheckFinding::new(
            CheckStatus::Failed,
            format!("Other zones cannot call zone {name}: {}", health.reason),
            INGRESS_ADVICE,
        )
        .code(FindingCode::IngressDown),
        _ if health.disabled => CheckFinding::new(CheckStatus::Warning, format!("Zone {name} is disabled"), "Enable it, or delete it"),
        _ => {
            let since = health.since.as_ref().map(|since| format!(" at {since}")).unwrap_or_default();
            let message = format!(
                "Zone {name} is not connected: {}{since}; its proxies keep their last configuration",
                health.reason
            );
            CheckFinding::new(
                CheckStatus::Failed,
                message,
                format!("Start its control plane; `ursactl events zone {name}` says what happened, such as a refused token"),
            )
            .code(FindingCode::ZoneOffline)
        }
    };
    let finding = |zone: &NamedHealth| judge(zone).about(FindingSubject::zone(&zone.name));
    match zones {
        [] => vec![CheckFinding::new(
            CheckStatus::Warning,
            "There are no zones",
            "`ursactl zone enroll NAME` creates a token for a new zone",
        )],
        zones if zones.len() <= MAX_FINDINGS => zones.iter().map(finding).collect(),
        zones => {
            let (connected, mut found): (Vec<_>, Vec<_>) = zones.iter().map(finding).partition(|one| one.verdict == CheckStatus::Ok);
            let summary = format!("{} of {} zones are connected", connected.len(), zones.len());
            found.extend((!connected.is_empty()).then(|| CheckFinding::ok(summary)));
            found
        }
    }
}

/// Checks the local zone's ingress. Applies only at a zone control plane.
fn own_ingress(evidence: &IncidentEvidence) -> Vec<CheckFinding> {
    let Some(here) = &evidence.here else { return Vec::new() };
    let finding = |problem: String| {
        let is_ingress = |proxy: &Arc<Resource>| proxy.label(ursa_model::labels::LISTENER_ZONE_INGRESS).is_some();
        // A zone does not see the calls from other zones, so it cannot tell a dead ingress from one that has lost its control plane.
        if evidence.list(Kind::Dataplane).iter().any(is_ingress) && !evidence.has_no_tunnel(here) {
            let message = format!("Calls from other zones may fail: {problem}");
            return CheckFinding::new(
                CheckStatus::Warning,
                message,
                "`ursactl check` at the global control plane says whether they do",
            );
        }
        CheckFinding::new(
            CheckStatus::Failed,
            format!("Other zones cannot call this zone: {problem}"),
            INGRESS_ADVICE,
        )
    };
    Vec::from_iter(health::ingress_problem(evidence, here).map(|problem| finding(problem).code(FindingCode::IngressDown)))
}

fn lost(evidence: &IncidentEvidence) -> Vec<CheckFinding> {
    let is_recent = |time: &str| Timestamp::parse_rfc3339(time).is_some_and(|time| time.0 + LOST_FOR > evidence.now.0);
    let names: Vec<String> = evidence
        .lost
        .iter()
        .filter(|lost| is_recent(&lost.time) && !lost.is_forgotten)
        .map(|lost| format!("{} in {}", lost.name_in_zone(), lost.zone))
        .collect();
    let message = format!(
        "Proxies that were lost in the last hour, and may still run with an old configuration: {}",
        listed(&names)
    );
    let advice = "`ursactl events --warnings` says where they ran, and whether they are refused. If one is gone for good: `ursactl proxies --forget NAME`";
    Vec::from_iter((!names.is_empty()).then(|| CheckFinding::new(CheckStatus::Warning, message, advice)))
}

/// Returns the finding for an incident. A notice and a recovery are warnings.
pub fn of_incident(incident: &TrafficIncident) -> CheckFinding {
    let alarm = &incident.alarm;
    let verdict = match incident.assessment() {
        _ if !alarm.certain => CheckStatus::Warning,
        Assessment::Good { .. } => CheckStatus::Warning,
        other => CheckStatus::from(&other),
    };
    let code = match alarm.what {
        detector::AlarmKind::Slow if incident.is_avoidance_notice() => FindingCode::InstanceSlow,
        _ if incident.is_avoidance_notice() => FindingCode::InstanceFailing,
        _ if !alarm.certain => FindingCode::Calls,
        detector::AlarmKind::Slow => FindingCode::CallsSlow,
        detector::AlarmKind::Refused => FindingCode::CallsDenied,
        detector::AlarmKind::Failed => FindingCode::CallsFail,
    };
    let finding = CheckFinding::new(verdict, format!("{}. {}", incident.summary, incident.reason), &incident.advice);
    finding.code(code).about(FindingSubject::service(&alarm.mesh, &alarm.service))
}

fn calls(evidence: &IncidentEvidence, incidents: &[TrafficIncident], services: &ServiceHealthList) -> Vec<CheckFinding> {
    let own = Vec::from_iter(incidents.iter().filter(|incident| !incident.is_avoidance_notice()));
    let mut found: Vec<CheckFinding> = own.iter().copied().take(INCIDENTS).map(of_incident).collect();
    if let Some(next) = own.get(INCIDENTS) {
        let message = format!("There are {} more alarms", own.len() - INCIDENTS);
        found.push(CheckFinding::new(
            of_incident(next).verdict,
            message,
            "`ursactl traffic` lists them",
        ));
    }
    let with_incident: std::collections::BTreeSet<_> = own.iter().flat_map(|incident| incident.services()).collect();
    let failing = services
        .items
        .iter()
        .filter(|one| service_calls::bad_calls(one).is_some() && !with_incident.contains(&one.service));
    let failing: Vec<String> = failing.map(|one| one.service.to_string()).collect();
    if !failing.is_empty() {
        let message = format!("Calls have failed or were denied in the last minute: to {}", listed(&failing));
        found.push(CheckFinding::new(CheckStatus::Warning, message, "`ursactl traffic` says how"));
    }
    let calls: u64 = evidence
        .calls
        .iter()
        .flat_map(|zone| &zone.flows)
        .map(|flow| flow.counts.calls())
        .sum();
    if found.is_empty() && !evidence.calls.is_empty() {
        found.push(CheckFinding::ok(format!(
            "There is no alarm; {calls} calls were counted in the last minute"
        )));
    }
    let unknown = |missing: &ursa_traffic::picture::MissingZone| {
        CheckFinding::new(
            CheckStatus::Unknown,
            format!("The calls from zone {} are not known: {}", missing.zone, missing.reason),
            "",
        )
        .about(FindingSubject::zone(&missing.zone))
    };
    found.extend(evidence.missing.iter().map(unknown));
    found
}

/// Returns the finding for an internal record that cannot be read.
pub fn of_record(why: &UnreadableRecord) -> CheckFinding {
    let finding = CheckFinding::new(CheckStatus::Warning, why.to_string(), why.advice());
    finding
        .code(FindingCode::Records)
        .about(FindingSubject::named(Kind::Config.name(), &why.name))
}

fn rollouts(evidence: &IncidentEvidence) -> Vec<CheckFinding> {
    let finding = |rollout: ActiveRollout| {
        let verdict = if rollout.status.phase == RolloutPhase::Paused {
            CheckStatus::Warning
        } else {
            CheckStatus::Ok
        };
        CheckFinding::new(verdict, describe_rollout(&rollout), rollout_advice(&rollout))
    };
    let of_stored = |stored: &Arc<Resource>| Some(finding(ActiveRollout::of(stored)?).about(FindingSubject::of(stored)));
    evidence.list(Kind::Rollout).iter().filter_map(of_stored).collect()
}

/// Returns a finding for each drained zone, whose calls are shifted to other zones. The finding reminds the operator that the drain is
/// still in effect.
fn drains(evidence: &IncidentEvidence) -> Vec<CheckFinding> {
    let finding = |ZoneDrain { zone, record, .. }: ZoneDrain| {
        let verdict = if record.is_running() {
            CheckStatus::Ok
        } else {
            CheckStatus::Warning
        };
        let advice = format!("`ursactl zone drain-status {zone}` shows its calls; `ursactl zone undrain {zone}` brings them back");
        let is_shown = record.shift.percent > 0 || record.phase == drain::DrainPhase::Paused;
        is_shown.then(|| CheckFinding::new(verdict, format!("Zone {zone}: {}", record.message), advice).about(FindingSubject::zone(&zone)))
    };
    // The check `records` reports the others.
    let readable = ZoneDrain::all(&evidence.catalog.durable).filter(|drain| drain.unreadable.is_none());
    readable.filter_map(finding).collect()
}
