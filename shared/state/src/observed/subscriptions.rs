//! Reads the subscriptions of a ZoneInsight or DataplaneInsight without parsing it. Parsing takes 25 µs, and some callers look at all insights after
//! each change.

use serde_json::Value;
use ursa_model::Resource;

/// What can change of a subscription, besides the counts of what was sent and accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Subscription<'a> {
    pub id: Option<&'a str>,
    pub connect_time: Option<&'a str>,
    pub disconnect_time: Option<&'a str>,
    /// How many responses were rejected, as text.
    pub rejected: Option<&'a str>,
}

impl Subscription<'_> {
    pub fn is_open(&self) -> bool {
        self.connect_time.is_some() && self.disconnect_time.is_none()
    }
}

/// The subscriptions of an insight, oldest first.
pub fn subscriptions(insight: &Resource) -> impl Iterator<Item = Subscription<'_>> {
    let all = insight.spec.get("subscriptions").and_then(Value::as_array);
    all.into_iter().flatten().map(|one| Subscription {
        id: one["id"].as_str(),
        connect_time: one["connectTime"].as_str(),
        disconnect_time: one["disconnectTime"].as_str(),
        rejected: one["status"]["total"]["responsesRejected"].as_str(),
    })
}
