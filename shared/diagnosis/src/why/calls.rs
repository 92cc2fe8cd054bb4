//! The last steps of the diagnosis: rollouts that affect the call, the results of such calls in the last minute, and their alarms.

use ursa_model::{Kind, Kri};
use ursa_policy::Matched;
use ursa_rollout::{Active, Scope};
use ursa_state::Catalog;
use ursa_traffic::{Edge, Reason, picture::Figures};

use super::{CallEndpoints, Finding, Step};
use crate::{Evidence, check, hidden_zones, incident, listed};

/// Returns a finding for each rollout whose changes already apply to the calls of `edge` (one caller and one service). The other diagnosis
/// steps evaluate the policies with these changes applied.
pub(super) fn rollouts(catalog: &Catalog, edge: &Edge) -> Vec<Finding> {
    let of_mesh = Active::all(&catalog.durable).filter(|rollout| rollout.resource.mesh() == edge.mesh);
    let reaching = of_mesh.filter(|rollout| Scope::of(rollout, catalog).has_changes(edge));
    let finding = |rollout: Active| Finding::warning(Step::Rollout, check::describe_rollout(&rollout), check::rollout_advice(&rollout));
    reaching.map(finding).collect()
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

/// Returns the last minute's statistics for the caller and service in `ends`, or `None` if there were no calls.
pub fn last_minute(ends: &CallEndpoints, evidence: &Evidence) -> Option<Figures> {
    let flow = evidence
        .calls
        .iter()
        .flat_map(|zone| &zone.flows)
        .find(|flow| flow.edge == ends.edge)?;
    Some(Figures::of(&flow.counts, flow.open, ursa_traffic::monitor::MINUTE)).filter(|figures| figures.calls > 0)
}

/// Returns the findings for the last minute's calls between `ends`, and for alarms about these calls. The verdict is `Failed` only if there
/// is an alarm, or if a hidden zone has no tunnel to its relay. Failed calls alone do not give that verdict, because the fault may already
/// be fixed.
pub fn findings(ends: &CallEndpoints, evidence: &Evidence) -> Vec<Finding> {
    let missing = evidence.missing.iter().find(|missing| missing.zone == ends.edge.from.zone);
    let calls = match (last_minute(ends, evidence), missing) {
        (_, Some(missing)) => Finding::unknown(
            Step::Calls,
            format!("The calls from zone {} are not known: {}", missing.zone, missing.reason),
            "",
        ),
        (None, _) => Finding::ok(Step::Calls, format!("In the last minute, {} made no such call", ends.edge.from)),
        (Some(figures), _) if figures.failed + figures.refused == 0 => {
            Finding::ok(Step::Calls, format!("In the last minute, none of {} calls failed", figures.calls))
        }
        (Some(figures), _) => {
            let Figures {
                calls, failed, refused, ..
            } = figures;
            let message = format!(
                "In the last minute, {failed} of {calls} calls failed and {refused} were refused: {}",
                figures.why()
            );
            let has_timeouts = figures.reasons.iter().any(|count| count.reason == Reason::Timeout);
            Finding::warning(
                Step::Calls,
                message.trim_end_matches(": "),
                if has_timeouts { ends.timeouts.as_str() } else { "" },
            )
        }
    };
    let incidents = incident::of(evidence).alarms.into_iter();
    let own = incidents.filter(|incident| incident.alarm.edges.contains(&ends.edge));
    let alarms = own.map(|mut incident| {
        // Remove the `ursactl why` command from the advice, because the user has just run it.
        if let Some(rest) = incident.advice.strip_suffix(&incident.why_command()) {
            incident.advice = rest.trim_end_matches(['.', ' ']).to_owned();
        }
        check::of_incident(&incident)
    });
    let alarms = alarms.map(|finding| Finding::new(Step::Alarm, finding.verdict, finding.message, finding.advice));
    let zone = &ends.edge.to.zone;
    let tunnel = (*zone != ends.edge.from.zone && evidence.has_no_tunnel(zone)).then(|| {
        let message = format!("Hidden zone {zone} has no tunnel to its relay");
        Finding::failed(Step::Gateway, message, hidden_zones::TUNNEL_ADVICE)
    });
    tunnel.into_iter().chain([calls]).chain(alarms).collect()
}
