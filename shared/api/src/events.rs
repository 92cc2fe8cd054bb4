//! The items of `GET /events`.
use serde::{Deserialize, Serialize};
use ursa_state::events::{EventDetails, EventSeverity, EventSubject, StoredEvent};

/// One event. `time` is when it last happened, in RFC 3339.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "Event")]
pub struct EventBody {
    pub id: u64,
    pub time: String,
    pub first_time: String,
    pub count: u64,
    #[serde(rename = "type")]
    pub severity: EventSeverity,
    pub reason: String,
    pub subject: EventSubject,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub zone: String,
    pub node: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    pub message: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub details: Option<EventDetails>,
}

impl From<&StoredEvent> for EventBody {
    fn from(event: &StoredEvent) -> Self {
        Self {
            id: event.id,
            time: event.time.rfc3339(),
            first_time: event.first.rfc3339(),
            count: event.count,
            severity: event.severity,
            reason: event.reason.clone(),
            subject: event.subject.clone(),
            zone: event.zone.clone(),
            node: event.node,
            revision: event.revision,
            message: event.message.clone(),
            details: event.details.clone(),
        }
    }
}
