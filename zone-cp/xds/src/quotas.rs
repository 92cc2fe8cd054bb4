//! The parameters of a rate limit, which Envoy sends with each call to the rate limit service. They are stored as text in the route, so the
//! control plane need not look up the policy.

use std::time::Duration;

use serde::{Deserialize, Serialize};

pub mod cluster;

/// How long Envoy waits for the rate limit service before it allows the request.
pub const RATE_LIMIT_TIMEOUT: Duration = Duration::from_secs(1);
/// Key of the entry in Envoy's rate limit descriptor that holds the parameters of the limit.
pub const KEY: &str = "quota";
/// Longest window that a policy may set: 31 days.
const MAX_WINDOW_MS: u64 = 31 * 24 * 3600 * 1000;

/// The parameters of one rate limit. A route holds them, and Envoy sends them to the rate limit service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RateLimitParams {
    /// KRI of the policy that sets the rate, and the index of its rule.
    pub policy: String,
    pub rule: usize,
    /// The caller whose requests this limit counts, if the rule names a caller. If it is empty, one counter covers all callers that no rule
    /// names.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub caller: String,
    pub requests: u32,
    pub window_ms: u64,
    /// Requests are only counted, never refused.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shadow: bool,
    /// The policy belongs to this zone, so other zones do not share the limit.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub own: bool,
    /// Response headers for a refused request.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<(String, String)>,
}

impl RateLimitParams {
    /// Formats the terms for a route. The text has no percent sign, which Envoy could read as a format command.
    pub fn text(&self) -> String {
        serde_json::to_string(self).unwrap_or_default().replace('%', "\\u0025")
    }

    pub fn parse(text: &str) -> Option<Self> {
        let is_window = |terms: &Self| (1..=MAX_WINDOW_MS).contains(&terms.window_ms);
        serde_json::from_str(text).ok().filter(is_window)
    }

    /// Returns the name of the counter, which is the same in all zones.
    pub fn quota(&self, mesh: &str) -> String {
        format!("{mesh} {} {} {}", self.policy, self.rule, self.caller)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quota_terms_round_trip_as_text() {
        let terms = RateLimitParams {
            policy: "kri_mgrl_default___a_".into(),
            caller: "Exact spiffe://a/b%20c".into(),
            requests: 5,
            window_ms: 1000,
            headers: vec![("x-a".into(), "100 % \"yes\"".into())],
            ..RateLimitParams::default()
        };
        let text = terms.text();
        assert!(!text.contains('%'), "{text}");
        assert_eq!(RateLimitParams::parse(&text), Some(terms));
        let of_window = |ms: u64| format!(r#"{{"policy": "a", "rule": 0, "requests": 1, "window_ms": {ms}}}"#);
        assert!(RateLimitParams::parse(&of_window(MAX_WINDOW_MS)).is_some());
        for bad in [String::new(), "{}".into(), of_window(0), of_window(MAX_WINDOW_MS + 1)] {
            assert_eq!(RateLimitParams::parse(&bad), None, "{bad}");
        }
    }
}
