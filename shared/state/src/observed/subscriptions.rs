//! Parses only the subscriptions of a ZoneInsight or DataplaneInsight. Parsing a whole insight takes 25 µs, which is too slow for callers that read all
//! insights after each change.

use serde::Deserialize;
use ursa_model::Resource;

/// The fields of a subscription that can change, without the counts of sent and acknowledged responses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SubscriptionTimes {
    pub id: Option<String>,
    pub connect_time: Option<String>,
    pub disconnect_time: Option<String>,
    status: Option<Status>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
struct Status {
    total: Option<Counts>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Counts {
    responses_rejected: Option<String>,
}

impl SubscriptionTimes {
    pub fn is_open(&self) -> bool {
        self.connect_time.is_some() && self.disconnect_time.is_none()
    }

    /// The number of responses that the subscriber has rejected. It is a decimal string, as stored in the insight.
    pub fn rejected(&self) -> Option<&str> {
        self.status.as_ref()?.total.as_ref()?.responses_rejected.as_deref()
    }
}

/// The subscriptions of an insight, oldest first.
pub fn subscriptions(insight: &Resource) -> Vec<SubscriptionTimes> {
    #[derive(Deserialize)]
    struct Insight {
        subscriptions: Vec<SubscriptionTimes>,
    }
    insight
        .spec
        .read()
        .map(|Insight { subscriptions }| subscriptions)
        .unwrap_or_default()
}
