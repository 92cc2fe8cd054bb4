//! Adds the checks of all zones to the report of the global control plane.
//!
//! Invariants:
//! - The report's verdict is at least as bad as that of every zone. A zone that gives no answer is unknown.
//! - Zones with the same finding share one line, and the number of lines does not grow with the number of zones.
//! - The global control plane runs the checks of the mesh for all zones. A zone's finding of such a check is shown only if the global's own
//!   findings of that check are less severe. Otherwise it would repeat them in other words.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use ursa_questions::question::{self, DiagnosticQuery, DiagnosticReply};
use ursa_questions::survey::ZoneReplies;

use super::{HealthReport, NamedCheckResult};
use crate::{
    CheckFinding, CheckStatus, FindingCode,
    finding::named_zones,
    health::{HealthState, HealthStatus},
};

/// The name of the check that says which zones have answered. A zone's check has this name, a slash and its own name.
const NAME: &str = "zone-checks";

/// A zone's answer to `DiagnosticQuery::Checks`: the findings that its own `GET /_health` has.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ZoneChecks {
    pub zone: String,
    /// The findings about the mesh.
    pub of_mesh: Vec<NamedCheckResult>,
    /// The findings about the zone's control plane.
    pub own: Vec<NamedCheckResult>,
    /// The resources that the zone holds although the global control plane lacks them, in words.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held: Option<String>,
    /// The findings of the production checklist about the zone's control plane.
    #[serde(default)]
    pub production: Vec<CheckFinding>,
}

impl DiagnosticReply for ZoneChecks {
    type To = question::HealthFindingsQuery;
    const QUESTION: fn(Self::To) -> DiagnosticQuery = DiagnosticQuery::Checks;
}

impl HealthReport {
    /// Adds the findings of the zones that are not ok, and marks the zones that hold resources as behind.
    pub fn add_zones(&mut self, survey: &ZoneReplies<ZoneChecks>) {
        let mut worst = BTreeMap::<&str, CheckStatus>::new();
        for NamedCheckResult { check, finding } in &self.checks {
            let verdict = worst.entry(check).or_insert(CheckStatus::Ok);
            *verdict = finding.verdict.max(*verdict);
        }
        let mut alike = BTreeMap::<_, Vec<&str>>::new();
        // A zone does not see the calls that reach it from other zones.
        let is_milder = |one: &NamedCheckResult| {
            matches!(
                FindingCode::find(one.code()),
                Some(FindingCode::InstanceOffline | FindingCode::ProxiesOffline | FindingCode::ProxiesCutOff)
            )
        };
        if self.checks.iter().any(is_milder) {
            worst.extend([("connections", CheckStatus::Failed), ("zones", CheckStatus::Failed)]);
        }
        // A zone cannot tell whether an application or a proxy of another zone has refused its calls.
        if self
            .checks
            .iter()
            .any(|one| one.code() == FindingCode::Calls.name() && one.finding.verdict == CheckStatus::Warning)
        {
            worst.insert("calls", CheckStatus::Failed);
        }
        let mut passing = Vec::new();
        for zone in &survey.zones {
            let is_worse =
                |one: &&NamedCheckResult| one.finding.verdict > worst.get(one.check.as_str()).copied().unwrap_or(CheckStatus::Ok);
            let is_problem = |one: &&NamedCheckResult| one.finding.verdict > CheckStatus::Ok;
            passing.extend((!zone.of_mesh.iter().chain(&zone.own).any(|one| is_problem(&one))).then_some(&zone.zone));
            for one in zone.own.iter().filter(is_problem).chain(zone.of_mesh.iter().filter(is_worse)) {
                let CheckFinding {
                    verdict,
                    message,
                    advice,
                    subject,
                    ..
                } = &one.finding;
                let key = (one.check.as_str(), *verdict, message, advice, one.code(), subject);
                alike.entry(key).or_default().push(&zone.zone);
            }
        }
        let mut by_check = BTreeMap::<&str, Vec<CheckFinding>>::new();
        for ((check, verdict, message, advice, code, subject), zones) in alike {
            by_check.entry(check).or_default().push(CheckFinding {
                code: code.to_owned(),
                subject: match zones[..] {
                    [zone] if subject.zone.is_empty() => subject.clone().in_zone(zone),
                    _ => subject.clone(),
                },
                ..CheckFinding::new(verdict, format!("In {}: {message}", named_zones(&zones)), advice)
            });
        }
        // Remove a line such as "No deletion is pending" if a zone contradicts it. The lines about single zones and nodes stay true.
        let contradicted: BTreeSet<&str> = ["deletions", "identities", "connections", "calls"].into();
        let is_contradicted = |check: &str| contradicted.contains(check) && by_check.contains_key(check);
        // Only a zone knows whether it can issue certificates.
        let is_unknown = |check: &str| check == "identities" && !survey.missing.is_empty();
        self.checks
            .retain(|one| one.finding.verdict > CheckStatus::Ok || !(is_contradicted(&one.check) || is_unknown(&one.check)));
        let mut answers = unknown(survey);
        answers.extend((!passing.is_empty()).then(|| match survey.zones.len() + survey.missing.len() {
            all if all == passing.len() => CheckFinding::ok(format!("{all} of {all} zones pass their own checks")),
            _ => CheckFinding::ok(format!("The own checks of {} pass", named_zones(&passing))),
        }));
        let findings = by_check
            .into_iter()
            .flat_map(|(check, found)| NamedCheckResult::all(&format!("{NAME}/{check}"), found));
        self.extend(NamedCheckResult::all(NAME, answers).chain(findings));
        self.unchecked_zones = survey.missing.iter().map(|missing| missing.zone.clone()).collect();
        self.mark_behind(survey);
    }

    fn mark_behind(&mut self, survey: &ZoneReplies<ZoneChecks>) {
        let held: BTreeMap<&str, &String> = survey
            .zones
            .iter()
            .filter_map(|one| Some((&*one.zone, one.held.as_ref()?)))
            .collect();
        for zone in self.zones.iter_mut().filter(|zone| zone.health.state == HealthState::Online) {
            if let Some(held) = held.get(zone.name.as_str()) {
                zone.health = HealthStatus::new(
                    HealthState::Behind,
                    format!("it still applies what the global control plane lacks: {held}"),
                );
            }
        }
    }
}

/// Returns one finding for each reason why zones gave no answer.
fn unknown(survey: &ZoneReplies<ZoneChecks>) -> Vec<CheckFinding> {
    let mut by_reason = BTreeMap::<String, Vec<&str>>::new();
    for missing in &survey.missing {
        let reason = missing.reason.replace(&format!("zone {} ", missing.zone), "the zone ");
        by_reason.entry(reason).or_default().push(&missing.zone);
    }
    let finding = |(reason, zones): (String, Vec<&str>)| {
        let message = format!("The own checks of {} are not known: {reason}", named_zones(&zones));
        CheckFinding::new(
            CheckStatus::Unknown,
            message,
            "Run `ursactl check` at the control plane of the zone",
        )
    };
    by_reason.into_iter().map(finding).collect()
}

#[cfg(test)]
mod tests {
    use ursa_traffic::picture::MissingZone;

    use super::*;
    use crate::{
        check::{MAX_FINDINGS, zones},
        health::NamedHealth,
    };

    fn check(name: &str, verdict: CheckStatus, message: &str) -> Vec<NamedCheckResult> {
        NamedCheckResult::all(name, vec![CheckFinding::new(verdict, message, "")]).collect()
    }

    fn zone(name: &str, of_mesh: Vec<NamedCheckResult>, own: Vec<NamedCheckResult>) -> ZoneChecks {
        let (zone, held) = (name.to_owned(), None);
        ZoneChecks {
            zone,
            of_mesh,
            own,
            held,
            production: Vec::new(),
        }
    }

    fn offline(zone: &str) -> MissingZone {
        MissingZone::new(zone, format!("zone {zone} is offline"))
    }

    fn merged(checks: Vec<NamedCheckResult>, zones: Vec<ZoneChecks>, missing: Vec<MissingZone>) -> (CheckStatus, Vec<String>) {
        let mut report = HealthReport {
            checks_production: false,
            verdict: CheckStatus::Ok,
            checks,
            zones: Vec::new(),
            checks_itself: true,
            has_codes: true,
            unchecked_zones: Vec::new(),
        };
        report.add_zones(&ZoneReplies { zones, missing });
        (report.verdict, report.checks.into_iter().map(|one| one.finding.message).collect())
    }

    #[test]
    fn zone_check_unknown_to_the_global_is_shown() {
        let zones = vec![
            zone("east", vec![], check("newer", CheckStatus::Failed, "It is broken")),
            zone("west", vec![], vec![]),
        ];
        let (verdict, lines) = merged(vec![], zones, vec![]);
        assert_eq!(verdict, CheckStatus::Failed);
        assert_eq!(lines, ["The own checks of zone west pass", "In zone east: It is broken"]);
    }

    #[test]
    fn finding_about_the_mesh_is_shown_once() {
        let east = || vec![zone("east", check("connections", CheckStatus::Failed, "web is offline"), vec![])];
        let known = check("connections", CheckStatus::Failed, "web in east is offline");
        assert_eq!(merged(known, east(), vec![]).1, ["web in east is offline"]);
        let unaware = check("connections", CheckStatus::Ok, "All are connected");
        assert_eq!(merged(unaware, east(), vec![]).1, ["In zone east: web is offline"]);
        let harmless = CheckFinding::new(CheckStatus::Warning, "Calls still work", "").code(FindingCode::ProxiesCutOff);
        assert_eq!(
            merged(NamedCheckResult::all("connections", vec![harmless]).collect(), east(), vec![]).0,
            CheckStatus::Warning
        );
        let full = || check("disk", CheckStatus::Failed, "The disk is full");
        let both = merged(full(), vec![zone("east", vec![], full())], vec![]).1;
        assert_eq!(both, ["The disk is full", "In zone east: The disk is full"], "these are two disks");
    }

    #[test]
    fn unresponsive_zone_gives_an_unknown_status() {
        let identities = check("identities", CheckStatus::Ok, "No MeshIdentity is known to have a problem");
        let (verdict, lines) = merged(identities, vec![], vec![offline("east"), offline("west")]);
        assert_eq!(verdict, CheckStatus::Unknown);
        assert_eq!(lines, ["The own checks of zones east, west are not known: the zone is offline"]);
    }

    #[test]
    fn thousand_zones_give_a_short_report() {
        let names: Vec<String> = (0..1000).map(|number| format!("z{number}")).collect();
        let own = |name: &String| {
            let verdict = if name == "z899" {
                CheckStatus::Failed
            } else {
                CheckStatus::Warning
            };
            [
                check("deletions", CheckStatus::Warning, "It holds a drain"),
                check("disk", verdict, name),
            ]
            .concat()
        };
        let answers = names[..900].iter().map(|name| zone(name, vec![], own(name))).collect();
        let (verdict, lines) = merged(vec![], answers, names[900..].iter().map(|name| offline(name)).collect());
        assert_eq!((verdict, lines.len()), (CheckStatus::Failed, 2 + MAX_FINDINGS), "{lines:#?}");
        assert_eq!(lines[1], "In zones z0, z1, z2, z3, z4 and 895 more: It holds a drain");
        assert_eq!(lines[2], "In zone z899: z899", "the worst comes first");
        let online = |name: &String| NamedHealth {
            name: name.clone(),
            health: HealthStatus::new(HealthState::Online, ""),
        };
        let connected = zones(&Vec::from_iter(names.iter().map(online)));
        assert_eq!(connected, [CheckFinding::ok("1000 of 1000 zones are connected")]);
    }
}
