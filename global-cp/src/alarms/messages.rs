//! Writes an alarm as an alert for Alertmanager, or as a message for Slack. Does no I/O.

use serde_json::{Map, Value, json};
use ursa_api::alarms::{Description, Severity};
use ursa_model::Timestamp;

use super::{ledger::Record, problems::ROLLBACK};

/// How long Alertmanager keeps an alert that is not repeated, in milliseconds. With its own default of five minutes, an outage of the global
/// control plane would soon resolve all alerts.
const ALERT_LASTS: u64 = 3600 * 1000;

fn link(record: &Record, gui: &str) -> String {
    format!("{gui}#/alarms/{}", record.id)
}

fn without_empty(fields: &[(&str, &str)]) -> Map<String, Value> {
    let given = fields.iter().filter(|(_, value)| !value.is_empty());
    given.map(|(name, value)| ((*name).to_owned(), json!(value))).collect()
}

/// Returns an alert for `POST /api/v2/alerts`. Source: Alertmanager, <https://github.com/prometheus/alertmanager/blob/main/docs/alerts_api.md>.
///
/// Alertmanager shortens an alert only if the new end is in its past (`Alert.Merge`). An alarm is resolved one settle time after its end, so
/// the clocks may differ by that much.
pub(super) fn alert(record: &Record, gui: &str, now: Timestamp) -> Value {
    let (about, acknowledged) = (&record.description, record.acknowledged.clone().unwrap_or_default());
    let end = record.ended.unwrap_or(Timestamp(now.0 + ALERT_LASTS));
    let labels = without_empty(&[
        ("alertname", &format!("UrsaAlarm{}", about.topic)),
        ("alarm", &record.id),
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
    ]);
    // A zone's clock may be ahead, and an alert must not start after its end.
    let start = record.since.unwrap_or(record.opened).min(record.opened).min(end);
    json!({
        "labels": labels, "annotations": annotations, "startsAt": start.rfc3339(), "endsAt": end.rfc3339(), "generatorURL": link(record, gui),
    })
}

/// Returns the message for a Slack webhook, or `None` if there is nothing to say. `is_known` says that the alarm was sent there before.
///
/// Slack shows the blocks, and interprets nothing in `plain_text`. A section has at most 3,000 characters. The field `text` is for push
/// notifications, and for servers that know no blocks.
pub(super) fn slack(record: &Record, is_known: bool, gui: &str) -> Option<Value> {
    let (text, link) = (lines(record, is_known)?.join("\n"), link(record, gui));
    Some(json!({
        "text": format!("{}\n{link}", without_markup(&text)),
        "blocks": [
            {"type": "section", "text": {"type": "plain_text", "text": text, "emoji": false}},
            {"type": "section", "text": {"type": "mrkdwn", "text": format!("<{link}|Open alarm {}>", record.id)}},
        ],
    }))
}

fn lines(record: &Record, is_known: bool) -> Option<Vec<String>> {
    let Description {
        summary,
        reason,
        advice,
        mesh,
        ..
    } = &record.description;
    // A rollback is an event, so its end is no news.
    let is_event = record.description.topic == ROLLBACK;
    let title = match (record.ended, is_known) {
        (Some(_), true) if is_event => return None,
        (Some(_), true) => "Resolved",
        (Some(_), false) if !is_event => "Resolved before it could be sent",
        (None, true) if record.acknowledged.is_some() => "Acknowledged",
        (None, true) => "No longer acknowledged",
        _ if record.description.severity == Severity::Critical => "Critical",
        _ => "Warning",
    };
    let mut lines = vec![match mesh.as_str() {
        "" | "default" => format!("{title}: {summary}"),
        mesh => format!("{title}: {summary} (mesh {mesh})"),
    }];
    if let Some(ended) = record.ended.filter(|_| !is_event) {
        let minutes = ended.0.saturating_sub(record.since.unwrap_or(record.opened).0).div_ceil(60_000);
        lines.push(format!("This is over. It lasted about {} min.", minutes.max(1)));
    }
    if !is_known {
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
