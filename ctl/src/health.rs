//! Computes the health of a proxy, a zone or another resource from API responses. Does no I/O.
use serde_json::Value;
use time::OffsetDateTime;

use crate::moment::{age, parse};
use crate::resource::{items, text};
use crate::table::Cell;
use crate::terminal::Colour;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    Online,
    /// It is connected, and part of it does not work.
    Degraded,
    Offline,
    /// This control plane does not know.
    Unknown,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Health {
    pub state: State,
    /// Why it does not work; empty if it does.
    pub reason: String,
}

impl State {
    pub(crate) fn cell(self) -> Cell {
        match self {
            Self::Online => Cell::from("online").colour(Colour::Green),
            Self::Degraded => Cell::from("degraded").colour(Colour::Yellow),
            Self::Offline => Cell::from("offline").colour(Colour::Red),
            Self::Unknown => Cell::from("unknown"),
        }
    }
}

/// The newest connection in an insight, and whether it is open.
pub(crate) fn connection(insight: &Value) -> Option<(&Value, bool)> {
    let all = items(insight, "/subscriptions");
    let is_open = |s: &&Value| !text(s, "/connectTime").is_empty() && text(s, "/disconnectTime").is_empty();
    all.iter()
        .rfind(is_open)
        .map(|s| (s, true))
        .or_else(|| all.last().map(|s| (s, false)))
}

fn offline(insight: &Value, never: &str) -> Option<Health> {
    let reason = match connection(insight) {
        Some((_, true)) => return None,
        Some((last, false)) => format!("it disconnected {} ago", age(text(last, "/disconnectTime"))),
        None => never.to_owned(),
    };
    Some(Health {
        state: State::Offline,
        reason,
    })
}

/// Computes a Dataplane's health from its overview. A Dataplane that was removed because its proxy died has only the field `lost`.
pub(crate) fn of_proxy(overview: &Value) -> Health {
    if let Some(lost) = overview.get("lost") {
        return Health {
            state: State::Offline,
            reason: format!("lost {} ago: {}", age(text(lost, "/time")), text(lost, "/message")),
        };
    }
    let insight = &overview["dataplaneInsight"];
    if let Some(offline) = offline(insight, "it was never connected") {
        return offline;
    }
    let mut reasons = Vec::new();
    let (mut all, mut closed) = (0, 0);
    for (list, what) in [("inbound", "inbound"), ("listeners", "listener")] {
        for place in items(overview, &format!("/dataplane/networking/{list}")) {
            all += 1;
            let unready = text(place, "/state") == "NotReady" || place.pointer("/health/ready") == Some(&Value::Bool(false));
            if unready {
                closed += 1;
                reasons.push(format!("{what} {} is not ready", place["port"]));
            }
        }
    }
    let ends = parse(text(insight, "/mTLS/certificateExpirationTime"));
    if ends.is_some_and(|ends| ends < OffsetDateTime::now_utc()) {
        reasons.push("its certificate has expired".to_owned());
    }
    let state = match reasons.is_empty() {
        true => State::Online,
        false if all > 0 && closed == all => State::Offline,
        false => State::Degraded,
    };
    Health {
        state,
        reason: reasons.join("; "),
    }
}

/// Computes a Zone's health from its overview.
pub(crate) fn of_zone(overview: &Value) -> Health {
    if overview.pointer("/zone/enabled") == Some(&Value::Bool(false)) {
        return Health {
            state: State::Offline,
            reason: "it is disabled".to_owned(),
        };
    }
    // A zone control plane does not know other zones, and a global one has no data on a zone that never connected.
    if connection(&overview["zoneInsight"]).is_none() {
        return Health {
            state: State::Unknown,
            reason: "it was never connected, or this is not the global control plane".to_owned(),
        };
    }
    offline(&overview["zoneInsight"], "").unwrap_or(Health {
        state: State::Online,
        reason: String::new(),
    })
}

/// Returns a message for each status condition that is `False`.
pub(crate) fn of_conditions(resource: &Value) -> Vec<String> {
    let failed = |condition: &&Value| text(condition, "/status") == "False";
    let told = |condition: &Value| {
        let why = match text(condition, "/message") {
            "" => text(condition, "/reason"),
            message => message,
        };
        format!("{}: {why}", text(condition, "/type"))
    };
    items(resource, "/status/conditions").iter().filter(failed).map(told).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn proxy(subscriptions: Value, inbound: Value) -> Health {
        of_proxy(&json!({"dataplane": {"networking": {"inbound": inbound}}, "dataplaneInsight": {"subscriptions": subscriptions}}))
    }

    #[test]
    fn a_proxy_works_if_it_is_connected_and_its_inbounds_are_ready() {
        let open = json!([{"connectTime": "2026-01-01T00:00:00Z"}]);
        let (good, bad) = (json!({"port": 80}), json!({"port": 81, "state": "NotReady"}));
        assert_eq!(proxy(open.clone(), json!([good])).state, State::Online);
        let part = proxy(open.clone(), json!([good, bad]));
        assert_eq!((part.state, part.reason.as_str()), (State::Degraded, "inbound 81 is not ready"));
        assert_eq!(proxy(open, json!([bad])).state, State::Offline);
        let gone = proxy(
            json!([{"connectTime": "2026-01-01T00:00:00Z", "disconnectTime": "2026-01-02T00:00:00Z"}]),
            json!([good]),
        );
        assert!(
            gone.state == State::Offline && gone.reason.starts_with("it disconnected"),
            "{gone:?}"
        );
        assert_eq!(of_proxy(&json!({})).reason, "it was never connected");
    }

    #[test]
    fn conditions_say_why() {
        let resource = json!({"status": {"conditions": [
            {"type": "Ready", "status": "False", "reason": "X", "message": "no key"}, {"type": "Other", "status": "True"}]}});
        assert_eq!(of_conditions(&resource), ["Ready: no key"]);
        assert_eq!(of_zone(&json!({"zone": {"enabled": false}})).reason, "it is disabled");
    }
}
