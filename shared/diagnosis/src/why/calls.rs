//! The last steps of the diagnosis: rollouts that affect the call, the results of such calls in the last minute, and their alarms.

use ursa_model::{Kind, Kri};
use ursa_policy::Matched;
use ursa_rollout::{Active, Scope};
use ursa_state::Catalog;
use ursa_traffic::{Counts, Edge, Reason, Window, picture::Figures};

use super::{CallEndpoints, Finding, Step};
use crate::{Evidence, Verdict, check, evidence, incident, listed};

/// Length of the newest period whose calls decide the verdict, in seconds. A proxy reports at least once in this time.
pub const LATEST: u64 = 10;
/// Minimum number of bad calls in the newest period from which the calls alone prove a failure.
const MIN_BAD_CALLS: u64 = 3;

/// Returns a finding for each rollout whose changes already apply to the call. The other diagnosis steps evaluate the policies with these
/// changes applied.
pub(super) fn rollouts(catalog: &Catalog, ends: &CallEndpoints) -> Vec<Finding> {
    let to_backend = |port: &Kri| Edge {
        to: evidence::callee(port.clone()),
        ..ends.edge.clone()
    };
    let edges = Vec::from_iter(ends.backends.iter().map(to_backend).chain([ends.edge.clone()]));
    let of_mesh = Active::all(&catalog.durable).filter(|rollout| rollout.resource.mesh() == ends.edge.mesh);
    let reaching = of_mesh.filter(|rollout| {
        let scope = Scope::of(rollout, catalog);
        edges.iter().any(|edge| scope.has_changes(edge))
    });
    let finding = |rollout: Active| Finding::warning(Step::Rollout, check::describe_rollout(&rollout), check::rollout_advice(&rollout));
    reaching.map(finding).collect()
}

/// Names a caller's MeshCircuitBreakers for a port and their limits, as in `MeshCircuitBreaker tight sets maxRequests 2`.
pub(crate) fn limits(matched: &Matched, port: &Kri) -> String {
    let rule = matched.outbound.get(&Kind::MeshCircuitBreaker).and_then(|rules| rules.get(port));
    let Some((rule, limits)) = rule.and_then(|rule| Some((rule, rule.conf.get("connectionLimits")?.as_object()?))) else {
        return String::new();
    };
    let names = listed(rule.origins.iter().map(|origin| &origin.policy.name));
    let mut limits = Vec::from_iter(limits.iter().filter_map(|(field, value)| Some((value.as_u64()?, field))));
    limits.sort_unstable();
    let values = listed(limits.iter().map(|(value, field)| format!("{field} {value}")));
    format!("MeshCircuitBreaker {names} sets {values}")
}

/// Names a caller's MeshTimeouts for a port and their values, as in `MeshTimeout slow sets requestTimeout 2s`.
pub(super) fn timeouts(matched: &Matched, port: &Kri) -> String {
    let Some(rule) = matched.outbound.get(&Kind::MeshTimeout).and_then(|rules| rules.get(port)) else {
        return String::new();
    };
    let fields = [
        "/http/requestTimeout",
        "/http/streamIdleTimeout",
        "/http/maxStreamDuration",
        "/idleTimeout",
    ];
    let value = |field: &&str| {
        Some(format!(
            "{} {}",
            field.rsplit('/').next()?,
            rule.conf.pointer(field)?.as_str().filter(|time| *time != "0s")?
        ))
    };
    let names = listed(rule.origins.iter().map(|origin| &origin.policy.name));
    format!("MeshTimeout {names} sets {}", listed(fields.iter().filter_map(value)))
}

/// Sums the calls between `ends` in the zones' windows.
pub fn counted(ends: &CallEndpoints, windows: &[Window]) -> Counts {
    let mut sum = Counts::default();
    let flows = windows.iter().flat_map(|zone| &zone.flows);
    flows
        .filter(|flow| ends.includes(&flow.edge))
        .for_each(|flow| sum.add_calls(&flow.counts));
    sum
}

/// Returns the findings for the calls between `ends`, and for alarms about these calls. `evidence` has the calls of the last minute, and
/// `latest` those of the last [`LATEST`] seconds. Only the newest calls can give the verdict `Failed`, because an older fault may be fixed.
pub fn findings(ends: &CallEndpoints, evidence: &Evidence, latest: &[Window]) -> Vec<Finding> {
    let incidents = incident::of(evidence).alarms.into_iter();
    let own = incidents.filter(|incident| incident.alarm.edges.iter().any(|edge| ends.includes(edge)));
    let alarm = |mut incident: incident::Incident| {
        // Remove the `ursactl why` command from the advice, because the user has just run it.
        if let Some(rest) = incident.advice.strip_suffix(&incident.why_command()) {
            incident.advice = rest.trim_end_matches(['.', ' ']).to_owned();
        }
        let finding = check::of_incident(&incident);
        Finding::new(Step::Alarm, finding.verdict, finding.message, finding.advice)
    };
    let alarms: Vec<Finding> = own.map(alarm).collect();
    let mut calls = match evidence.missing.iter().find(|missing| missing.zone == ends.edge.from.zone) {
        Some(missing) => {
            let message = format!("The calls from zone {} are not known: {}", missing.zone, missing.reason);
            Finding::unchecked(Step::Calls, message, "")
        }
        None => of_calls(ends, &counted(ends, &evidence.calls), &counted(ends, latest)),
    };
    // An alarm names the cause of the same failures, so it is the step at which the call ends.
    if calls.has_failed() && alarms.iter().any(Finding::has_failed) {
        calls.verdict = Verdict::Warning;
    }
    [calls].into_iter().chain(alarms).collect()
}

fn of_calls(ends: &CallEndpoints, minute: &Counts, latest: &Counts) -> Finding {
    let bad = |counts: &Counts| counts.failed() + counts.refused();
    match (minute.calls(), bad(minute)) {
        (0, _) => {
            let message = format!("In the last minute, {} reported no such call to confirm that", ends.edge.from);
            return Finding::ok(Step::Calls, message);
        }
        (calls, 0) => return Finding::ok(Step::Calls, format!("In the last minute, none of {calls} calls failed")),
        _ => {}
    }
    let figures = Figures::of(minute, 0, ursa_traffic::monitor::MINUTE);
    let Figures {
        calls, failed, refused, ..
    } = figures;
    let message = format!(
        "In the last minute, {failed} of {calls} calls failed and {refused} were refused: {}",
        figures.why()
    );
    let mut message = message.trim_end_matches(": ").to_owned();
    let advice = [(Reason::Timeout, &ends.timeouts), (Reason::Overflow, &ends.limits)].into_iter();
    let advice = advice.filter(|(reason, text)| minute.reasons.contains_key(reason) && !text.is_empty());
    let advice = Vec::from_iter(advice.map(|(_, text)| text.as_str())).join(". ");
    if latest.calls() > 0 {
        message += &format!(
            ". In the last {LATEST} seconds, {} of {} calls went wrong",
            bad(latest),
            latest.calls()
        );
    }
    // A status such as 404 can be a normal answer. A denial proves nothing about one path, because all paths are counted together.
    let proving = latest.failed() + if ends.names_path { 0 } else { latest.calls_with(Reason::is_denial) };
    let newest = if latest.calls() > 0 { latest } else { minute };
    if proving >= MIN_BAD_CALLS && proving * 2 > latest.calls() {
        Finding::failed(Step::Calls, message, advice)
    } else if bad(newest) * 2 > newest.calls() || newest.failed() * 10 >= newest.calls() {
        Finding::may_fail(Step::Calls, message, advice)
    } else {
        Finding::warning(Step::Calls, message, advice)
    }
}
