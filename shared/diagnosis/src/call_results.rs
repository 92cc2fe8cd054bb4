//! The last steps of `why`: the results of such calls in the last minute, and their alarms.

use ursa_traffic::{CallCounts, Reason, TrafficWindow, alarms::describe_silence, detector::AlarmKind, picture::TrafficStats};

use crate::{
    CheckStatus, IncidentEvidence, check, incident,
    why::{CallFinding, CallProxyPair, CallStep},
};

/// Length of the newest period whose calls decide the verdict, in seconds. A proxy reports at least once in this time.
pub const LATEST_SECONDS: u64 = 10;
/// Minimum number of bad calls in the newest period from which the calls alone prove a failure.
const MIN_BAD_CALLS: u64 = 3;

/// The statuses that result if the caller or the application speaks another protocol than the port declares: TLS gives 400, and gRPC at an
/// `http` port gives 404, 415, 502 or 505.
const WRONG_PROTOCOL: [u16; 5] = [400, 404, 415, 502, 505];
const PROTOCOL_ADVICE: &str = "Check the protocol that the port declares: TLS needs `tcp`, and gRPC needs `grpc`";

/// Sums the calls between `ends` in the zones' windows.
pub fn counted(ends: &CallProxyPair, windows: &[TrafficWindow]) -> CallCounts {
    let mut sum = CallCounts::default();
    for flow in windows.iter().flat_map(|zone| &zone.flows) {
        if ends.includes(&flow.edge) {
            sum.add_calls(&flow.counts);
        } else if ends.edge.to.is_host() && flow.edge.from == ends.edge.from {
            sum.add_calls(&flow.counts.of_host(&ends.edge.to.name));
        }
    }
    sum
}

/// Returns the findings for the calls between `ends`, and for alarms about these calls. `evidence` has the calls of the last minute, and
/// `latest` those of the last [`LATEST_SECONDS`] seconds. Only the newest calls can give the verdict `Failed`, because an older fault may be fixed.
pub fn findings(ends: &CallProxyPair, evidence: &IncidentEvidence, latest: &[TrafficWindow]) -> Vec<CallFinding> {
    let incidents = incident::of(evidence).alarms.into_iter();
    let own = Vec::from_iter(incidents.filter(|incident| incident.alarm.edges.iter().any(|edge| ends.includes(edge))));
    let denial_has_ended = own.iter().any(|incident| incident.denial_has_ended);
    let alarm = |mut incident: incident::TrafficIncident| {
        // Remove the `ursactl why` command from the advice, because the user has just run it.
        if let Some(rest) = incident.advice.strip_suffix(&incident.why_command()) {
            incident.advice = rest.trim_end_matches(['.', ' ']).to_owned();
        }
        let finding = check::of_incident(&incident);
        let verdict = if incident.alarm.unknown.is_some() {
            CheckStatus::Unknown
        } else {
            finding.verdict
        };
        CallFinding::new(CallStep::Alarm, verdict, finding.message, finding.advice)
    };
    let mut alarms: Vec<CallFinding> = own.into_iter().map(alarm).collect();
    // An alarm leaves out a caller that has stopped while others go on.
    let degraded = evidence
        .findings
        .iter()
        .flat_map(|zone| &zone.findings)
        .flat_map(|zone| &zone.edges);
    let mut failed =
        degraded.filter(|one| ends.includes(&one.edge) && one.troubles.iter().any(|trouble| trouble.kind == AlarmKind::Failed));
    let silence = failed.find_map(|one| Some(describe_silence(one.quiet_since?, AlarmKind::Failed, &one.counts)));
    if let Some(silence) = silence.filter(|_| alarms.is_empty()) {
        alarms.push(CallFinding::new(
            CallStep::Alarm,
            CheckStatus::Unknown,
            format!("There was {silence}"),
            "",
        ));
    }
    let mut calls = match evidence.missing.iter().find(|missing| missing.zone == ends.edge.from.zone) {
        Some(missing) => {
            let message = format!("The calls from zone {} are not known: {}", missing.zone, missing.reason);
            CallFinding::unchecked(CallStep::Calls, message, "")
        }
        None => of_calls(ends, &counted(ends, &evidence.calls), &counted(ends, latest), denial_has_ended),
    };
    // An alarm names the cause of the same failures, so it is the step at which the call ends.
    if calls.has_failed() && alarms.iter().any(CallFinding::has_failed) {
        calls.verdict = CheckStatus::Warning;
    }
    [calls].into_iter().chain(alarms).collect()
}

fn of_calls(ends: &CallProxyPair, minute: &CallCounts, latest: &CallCounts, denial_has_ended: bool) -> CallFinding {
    let bad = |counts: &CallCounts| counts.failed() + counts.refused();
    match (minute.calls(), bad(minute)) {
        (_, 0) if latest.stalls() > 0 => {
            let advice = "See what the service waits for, such as a lock or its disk";
            return CallFinding::may_fail(
                CallStep::Calls,
                "The caller's open connections wait for answers, and get none",
                advice,
            );
        }
        (0, _) if ends.edge.to.is_host() => {
            return CallFinding::unchecked(
                CallStep::Calls,
                "No connection of the last minute shows whether that server answers",
                "",
            );
        }
        (opened, 0) if ends.is_tcp => {
            let (sent, received) = (minute.sent_bytes, minute.received_bytes);
            let message = format!(
                "In the last minute, the caller opened {opened} connections, sent {sent} bytes and received {received}. \
                 Ursa cannot see inside TCP connections, so the queries in them may be slow or fail"
            );
            return CallFinding::ok(CallStep::Calls, message);
        }
        (0, _) => {
            let message = format!("In the last minute, {} reported no such call to confirm that", ends.edge.from);
            return CallFinding::ok(CallStep::Calls, message);
        }
        (calls, 0) => return CallFinding::ok(CallStep::Calls, format!("In the last minute, none of {calls} calls failed")),
        _ => {}
    }
    let figures = TrafficStats::of(minute, 0, ursa_traffic::monitor::MINUTE);
    let TrafficStats {
        calls, failed, refused, ..
    } = figures;
    let message = format!(
        "In the last minute, {failed} of {calls} calls failed and {refused} were refused: {}",
        figures.why()
    );
    let mut message = message.trim_end_matches(": ").to_owned();
    let advice = [(Reason::Timeout, &ends.timeouts), (Reason::Overflow, &ends.limits)].into_iter();
    let advice = advice.filter(|(reason, text)| minute.reasons.contains_key(reason) && !text.is_empty());
    let mismatched = minute.calls_with(|reason| matches!(reason, Reason::Status(status) if WRONG_PROTOCOL.contains(&status)));
    let protocol = (mismatched * 10 >= minute.calls() * 9).then_some(PROTOCOL_ADVICE);
    let advice = Vec::from_iter(advice.map(|(_, text)| text.as_str()).chain(protocol)).join(". ");
    if latest.calls() > 0 {
        message += &format!(
            ". In the last {LATEST_SECONDS} seconds, {} of {} calls went wrong",
            bad(latest),
            latest.calls()
        );
    }
    // A status such as 404 can be a normal answer. A denial proves nothing about one path, because all paths are counted together.
    let proving = if denial_has_ended {
        message += ". The permissions have changed since then";
        // A proxy denies a TCP call by closing it.
        latest.failed().saturating_sub(latest.calls_with(|reason| reason == Reason::Closed))
    } else {
        latest.failed() + if ends.names_path { 0 } else { latest.calls_with(Reason::is_denial) }
    };
    let newest = if latest.calls() > 0 { latest } else { minute };
    if proving >= MIN_BAD_CALLS && proving * 2 > latest.calls() {
        CallFinding::failed(CallStep::Calls, message, advice)
    } else if bad(newest) * 2 > newest.calls() || newest.failed() * 10 >= newest.calls() {
        CallFinding::may_fail(CallStep::Calls, message, advice)
    } else {
        CallFinding::warning(CallStep::Calls, message, advice)
    }
}
