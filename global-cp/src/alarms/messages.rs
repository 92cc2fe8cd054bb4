//! Writes an alarm as an alert for Alertmanager, or as a message for Slack. Does no I/O.

use serde_json::{Map, Value, json};
use ursa_api::alarms::{AlarmDescription, AlarmSeverity};
use ursa_model::Timestamp;
use ursa_traffic::verdict::{Assessment, HealthEvidence};

use super::{ledger::Record, problems::ROLLBACK};

/// How long Alertmanager keeps an alert that is not repeated, in milliseconds. With its own default of five minutes, an outage of the global
/// control plane would soon resolve all alerts.
pub(super) const ALERT_LASTS: u64 = 3600 * 1000;

fn link(record: &Record, gui: &str) -> String {
    format!("{gui}#/alarms/{}", record.id)
}

fn without_empty(fields: &[(&str, &str)]) -> Map<String, Value> {
    let given = fields.iter().filter(|(_, value)| !value.is_empty());
    given.map(|(name, value)| ((*name).to_owned(), json!(value))).collect()
}

/// Returns the alerts of an alarm. `history` is the history id of the store.
///
/// Alertmanager notifies again only for new labels, so each escalation is a further alert. The earlier ones stay until the alarm ends,
/// because their end would be reported as a recovery.
pub(super) fn alerts(record: &Record, gui: &str, history: &str, now: Timestamp) -> Vec<Value> {
    let earlier = record
        .escalations
        .iter()
        .map(|next| (next.number.saturating_sub(1), next.earlier_code.as_str()));
    let newest = (
        record.escalations.last().map_or(0, |last| last.number),
        record.description.code.as_str(),
    );
    earlier
        .chain([newest])
        .map(|stage| alert(record, stage, gui, history, now))
        .collect()
}

/// Ends those of Alertmanager's `active` alerts that the store with this `history` id has sent, and that are not among `known`.
pub(super) fn orphans(active: &[Value], history: &str, known: &[Record]) -> Vec<Value> {
    let is_lost = |alert: &&Value| alert["annotations"]["history"] == history && known.iter().all(|one| alert["labels"]["alarm"] != one.id);
    let ended = |alert: &Value| {
        let (mut annotations, start) = (alert["annotations"].clone(), &alert["startsAt"]);
        annotations["ending"] = json!("The global control plane was restored. If the problem lasts, it has a new alarm");
        json!({"labels": alert["labels"], "annotations": annotations, "startsAt": start, "endsAt": alert["updatedAt"]})
    };
    active.iter().filter(is_lost).map(ended).collect()
}

/// Returns an alert for `POST /api/v2/alerts`. Source: Alertmanager, <https://github.com/prometheus/alertmanager/blob/main/docs/alerts_api.md>.
///
/// Alertmanager shortens an alert only if the new end is in its past (`Alert.Merge`). An alarm is resolved one settle time after its end, so
/// the clocks may differ by that much.
fn alert(record: &Record, (escalation, code): (u32, &str), gui: &str, history: &str, now: Timestamp) -> Value {
    let (about, acknowledged) = (&record.description, record.acknowledged.clone().unwrap_or_default());
    let end = record.ended.unwrap_or(Timestamp(now.0 + ALERT_LASTS));
    let labels = without_empty(&[
        ("alertname", &format!("UrsaAlarm{}", about.topic)),
        ("alarm", &record.id),
        ("code", code),
        ("escalation", &if escalation > 0 { escalation.to_string() } else { String::new() }),
        ("severity", about.severity.name()),
        ("mesh", &about.mesh),
        ("zone", &about.zone),
        ("namespace", &about.namespace),
        ("service", &about.service),
    ]);
    let annotations = without_empty(&[
        ("summary", &about.summary),
        ("description", &about.reason),
        ("advice", &about.advice),
        ("acknowledged_by", &acknowledged.by),
        ("comment", &acknowledged.comment),
        ("ending", &record.ending.as_ref().map(|_| ending(record, end)).unwrap_or_default()),
        ("history", history),
    ]);
    // A zone's clock may be ahead, and an alert must not start after its end.
    let start = record.since.unwrap_or(record.opened).min(record.opened).min(end);
    json!({
        "labels": labels, "annotations": annotations, "startsAt": start.rfc3339(), "endsAt": end.rfc3339(), "generatorURL": link(record, gui),
    })
}

/// Returns the message for a Slack webhook, or `None` if there is nothing to say. `sent` is the version that it got before.
///
/// Slack shows the blocks, and interprets nothing in `plain_text`. A section has at most 3,000 characters. The field `text` is for push
/// notifications, and for servers that know no blocks.
pub(super) fn slack(record: &Record, sent: Option<u32>, gui: &str) -> Option<Value> {
    let (text, link) = (lines(record, sent)?.join("\n"), link(record, gui));
    Some(json!({
        "text": format!("{}\n{link}", without_markup(&text)),
        "blocks": [
            {"type": "section", "text": {"type": "plain_text", "text": text, "emoji": false}},
            {"type": "section", "text": {"type": "mrkdwn", "text": format!("<{link}|Open alarm {}>", record.id)}},
        ],
    }))
}

/// Says why an alarm has ended.
fn ending(record: &Record, ended: Timestamp) -> String {
    let minutes = ended
        .0
        .saturating_sub(record.since.unwrap_or(record.opened).0)
        .div_ceil(60_000)
        .max(1);
    match &record.ending {
        None => format!("This is over. It lasted about {minutes} min."),
        Some(
            accepted @ Assessment::Good {
                proof: HealthEvidence::Accepted,
            },
        ) => format!("Nothing has improved, but {accepted}."),
        Some(good @ Assessment::Good { .. }) => format!("This is over: {good}. It lasted about {minutes} min."),
        Some(doubt) => format!("The service may still be broken: {doubt}."),
    }
}

fn lines(record: &Record, sent: Option<u32>) -> Option<Vec<String>> {
    let AlarmDescription {
        summary,
        reason,
        advice,
        mesh,
        ..
    } = &record.description;
    // A rollback is an event, so its end is no news.
    let is_event = record.description.topic == ROLLBACK;
    let is_known = sent.is_some();
    let is_worse = record.ended.is_none() && sent < record.escalations.last().map(|last| last.version);
    let title = match (record.ended, is_known) {
        _ if record.ending == Some(Assessment::of(HealthEvidence::Accepted)) => "Accepted",
        _ if record.ending.as_ref().is_some_and(|ending| !ending.is_good()) => "Closed without evidence",
        (None, true) if is_worse => "Worse",
        (Some(_), true) if is_event => return None,
        (Some(_), true) => "Resolved",
        (Some(_), false) if !is_event => "Resolved before it could be sent",
        (None, true) if record.acknowledged.is_some() => "Acknowledged",
        (None, true) => "No longer acknowledged",
        _ if record.description.severity == AlarmSeverity::Critical => "Critical",
        _ => "Warning",
    };
    let mut lines = vec![match mesh.as_str() {
        "" | "default" => format!("{title}: {summary}"),
        mesh => format!("{title}: {summary} (mesh {mesh})"),
    }];
    lines.extend(record.ended.filter(|_| !is_event).map(|ended| ending(record, ended)));
    if !is_known || is_worse {
        lines.extend((!reason.is_empty()).then(|| reason.clone()));
        let needs_action = record.ended.is_none() || is_event;
        lines.extend((needs_action && !advice.is_empty()).then(|| format!("What to do: {advice}")));
    }
    if let Some(acknowledged) = record.acknowledged.as_ref().filter(|_| record.ended.is_none()) {
        let colon = if acknowledged.comment.is_empty() { "" } else { ": " };
        lines.push(format!("{} takes care of it{colon}{}", acknowledged.by, acknowledged.comment));
    }
    Some(lines)
}

/// Escapes Slack's three control characters. A zero-width space also breaks up mentions and Markdown links, which other servers interpret.
fn without_markup(text: &str) -> String {
    let escaped = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    escaped.replace('@', "@\u{200b}").replace("](", "]\u{200b}(")
}
