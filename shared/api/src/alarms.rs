//! The alarms of the global control plane, for the person on call: `GET /alarms` and the routes below it.
use serde::{Deserialize, Serialize};
use ursa_traffic::{CalledServicePort, CallingWorkload, picture::MissingZone, verdict::Assessment};

/// Maximum length of a silence, in seconds.
pub const MAX_SILENCE_SECONDS: u64 = 7 * 86_400;

/// The response of `GET /alarms`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct AlarmList {
    /// The open alarms, the most urgent first, and then the recently resolved ones.
    pub items: Vec<OnCallAlarm>,
    /// Number of further problems that the list leaves out.
    pub unlisted: usize,
    /// The zones whose calls or checks are not known. They may have further problems.
    pub missing: Vec<MissingZone>,
    pub receivers: Vec<AlarmReceiverState>,
    pub silences: Vec<AlarmSilence>,
}

/// One incident: bad calls, a failed check or a rollback.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct OnCallAlarm {
    /// Identifies the alarm until it is resolved.
    pub id: String,
    pub state: AlarmState,
    #[serde(flatten)]
    pub description: AlarmDescription,
    /// When the problem began, in RFC 3339, if that is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<String>,
    /// When the problem ended, in RFC 3339.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ended: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub acknowledged: Option<AlarmAcknowledgement>,
    /// The receivers that have accepted a notification about the alarm.
    pub notified: Vec<String>,
    /// The newest notifications that receivers have accepted, oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub notifications: Vec<SentNotification>,
    /// The evidence for the state, such as the calls that have succeeded. It is absent if the summary says all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub assessment: Option<Assessment>,
    /// When the alarm last got worse and was sent again, in RFC 3339.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub escalated: Option<String>,
    /// The id of the silence that covers the alarm.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub silence: Option<String>,
    /// The services whose bad calls belong to the alarm now.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub affected: Vec<CalledServicePort>,
}

/// A notification about an alarm that a receiver has accepted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct SentNotification {
    pub receiver: String,
    /// The time of sending, in RFC 3339.
    pub at: String,
    /// The occasion of the notification: the alarm's `start`, its `end`, or an `update` because it was acknowledged or got worse.
    pub about: String,
}

/// The description of an alarm's problem: its severity, its place, its cause and advice.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
#[schemars(rename = "Description")]
pub struct AlarmDescription {
    /// The kind of problem: `Calls`, `Zone`, `Proxies`, `Node`, `Check`, `Rollback`, `Store`, `TooMany` or `Test`.
    pub topic: String,
    /// The code of the finding, such as `calls-fail`. Empty in an alarm that a release before 0.6 has opened.
    pub code: String,
    pub severity: AlarmSeverity,
    pub summary: String,
    /// The cause. Empty if the summary says all that is known.
    pub reason: String,
    pub advice: String,
    /// The affected mesh. Like `zone`, `namespace` and `service`, it is empty if the problem is not confined to one.
    pub mesh: String,
    pub zone: String,
    pub namespace: String,
    /// The affected service or workload.
    pub service: String,
    /// The path segments of the GUI's page with the details.
    pub page: Vec<String>,
    /// In an alarm about calls: the called service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub called: Option<CalledServicePort>,
    /// One of the workloads whose calls to that service are bad.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub caller: Option<CallingWorkload>,
}

/// Keeps the new alarms of a service or a zone from being sent, for a time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
#[schemars(rename = "Silence")]
pub struct AlarmSilence {
    pub id: String,
    /// The mesh. Like `zone`, `namespace` and `service`, it is empty if the silence covers all.
    pub mesh: String,
    pub zone: String,
    pub namespace: String,
    /// The name of a service or a workload.
    pub service: String,
    /// The end, in RFC 3339.
    pub until: String,
    /// The user's name. Like the comment, it is empty for a reader without a token.
    pub by: String,
    pub comment: String,
}

/// Formats what the silence covers, as in `pay.shop of mesh default in zone west`.
impl std::fmt::Display for AlarmSilence {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if self.service.is_empty() { "everything" } else { &self.service })?;
        let parts = [(".", &self.namespace), (" of mesh ", &self.mesh), (" in zone ", &self.zone)];
        parts
            .iter()
            .filter(|(_, value)| !value.is_empty())
            .try_for_each(|(before, value)| write!(f, "{before}{value}"))
    }
}

/// How urgent an alarm is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum AlarmSeverity {
    Warning,
    #[default]
    #[serde(other)]
    Critical,
}

impl AlarmSeverity {
    /// Returns the severity's name, as it appears in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}

/// Whether the problem of an alarm lasts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum AlarmState {
    Firing,
    /// The problem is gone, but not yet for long enough.
    Recovering,
    Resolved,
    /// The zone or node that reported the problem does not respond, or no call shows whether it is over.
    #[default]
    #[serde(other)]
    Unknown,
}

/// Says that a user takes care of an alarm.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
#[schemars(rename = "Acknowledgement")]
pub struct AlarmAcknowledgement {
    /// The user's name. Like the comment, it is empty for a reader without a token.
    pub by: String,
    /// The time, in RFC 3339.
    pub at: String,
    pub comment: String,
}

/// A receiver of notifications.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
#[schemars(rename = "ReceiverState")]
pub struct AlarmReceiverState {
    pub name: String,
    /// Why the last notification did not arrive.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// Names the entries of its `meshes`, `namespaces` and `services` that select nothing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// The response of `POST /alarms/_test`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct NotificationTest {
    pub receivers: Vec<AlarmReceiverState>,
}
