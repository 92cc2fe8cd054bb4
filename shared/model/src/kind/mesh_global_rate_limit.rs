//! MeshGlobalRateLimit: a request rate limit for a service, shared by all its proxies in all zones.
//!
//! The shape follows Kong Mesh's kind of this name, with Kuma 3's `rules`. There is no `backend`, because the control planes do the counting.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{
    ResourceSpec,
    caller::{PerCallerRule, validate_rules, warn_of_rules},
    common::{TargetKind, TargetRef, validate_target_ref},
    mesh_rate_limit::{AddedHeaders, RatePerInterval},
};
use crate::validate::FieldViolations;

/// Minimum interval of a rate limit. With a shorter interval, the request counts from other zones would arrive too late.
const SHORTEST_INTERVAL: Duration = Duration::from_secs(1);
const LONGEST_INTERVAL: Duration = Duration::from_secs(31 * 24 * 3600);
/// The HTTP status that Envoy returns for a request that exceeds the limit.
const STATUS: u32 = 429;

/// Limits the requests that a service accepts in all zones together. All selected proxies share one count.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MeshGlobalRateLimit {
    /// The proxies that the policy applies to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target_ref: Option<TargetRef>,
    /// The limits of inbound requests. A caller that a rule names has a separate count.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rules: Vec<PerCallerRule<GlobalRateLimitConf>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GlobalRateLimitConf {
    /// The limit of HTTP and gRPC requests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http: Option<GlobalHttpLimit>,
    /// Whether requests above the rate are rejected or only counted. Default: `Limit`, which rejects them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mode: Option<RateLimitMode>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GlobalHttpLimit {
    /// Exempts the selected proxies from the limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disabled: Option<bool>,
    /// The allowed rate of requests. The interval can be 1 s to 31 days.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_rate: Option<RatePerInterval>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_rate_limit: Option<OnGlobalRateLimit>,
}

/// The response to a request that exceeds the limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OnGlobalRateLimit {
    /// The status of the response. Default 429.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub headers: Option<AddedHeaders>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RateLimitMode {
    /// Requests above the rate are refused.
    #[default]
    Limit,
    /// Requests above the rate are only counted.
    Shadow,
}

impl GlobalRateLimitConf {
    fn validate(&self, at: &str, out: &mut FieldViolations) {
        if self.http.is_none() && self.mode.is_none() {
            out.add(at, "must have at least one defined: http, mode");
        }
        let Some(http) = &self.http else { return };
        let at = format!("{at}.http");
        if http.disabled.is_none() && http.request_rate.is_none() && http.on_rate_limit.is_none() {
            out.add(&at, "must have at least one defined: disabled, requestRate, onRateLimit");
        }
        if let Some(rate) = http.request_rate {
            if rate.num == 0 {
                out.add(format!("{at}.requestRate.num"), "must be greater than 0");
            }
            if !(SHORTEST_INTERVAL..=LONGEST_INTERVAL).contains(&rate.interval.0) {
                out.add(format!("{at}.requestRate.interval"), "must be between 1s and 744h (31 days)");
            }
        }
        let Some(answer) = &http.on_rate_limit else { return };
        if answer.status.is_some_and(|status| status != STATUS) {
            out.add(
                format!("{at}.onRateLimit.status"),
                "must be 429 or left out: Envoy knows no other one here; MeshRateLimit takes others",
            );
        }
        if let Some(headers) = &answer.headers {
            headers.validate(&format!("{at}.onRateLimit.headers"), out);
        }
    }
}

impl ResourceSpec for MeshGlobalRateLimit {
    fn validate(&self, out: &mut FieldViolations) {
        match &self.target_ref {
            Some(target) => validate_target_ref("targetRef", target, &[TargetKind::Dataplane], true, out),
            None => out.add(
                "targetRef",
                "must be defined: kind Dataplane, with the labels of one service, because all proxies that it selects share one count",
            ),
        }
        if self.rules.is_empty() {
            out.add("rules", "must not be empty");
        }
        validate_rules(&self.rules, out, |rule, at, out| rule.default.validate(at, out));
    }

    fn warn(&self, out: &mut Vec<String>) {
        warn_of_rules(&self.rules, out);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::Kind;

    fn canonical(spec: Value) -> Result<Value, Vec<String>> {
        (Kind::MeshGlobalRateLimit.descriptor().canonical)(spec).map_err(|v| v.0.into_iter().map(|v| v.field).collect())
    }

    fn of_proxies(default: Value) -> Value {
        json!({"targetRef": {"kind": "Dataplane"}, "rules": [{"default": default}]})
    }

    #[test]
    fn spec_with_every_field_round_trips() {
        let headers = json!({"set": [{"name": "x-a", "value": "1"}], "add": [{"name": "x-b", "value": "2"}]});
        let all = of_proxies(json!({"mode": "Shadow", "http": {
            "disabled": false, "requestRate": {"num": 5, "interval": "1s"}, "onRateLimit": {"status": 429, "headers": headers}}}));
        assert_eq!(canonical(all.clone()), Ok(all));
    }

    #[test]
    fn invalid_spec_error_names_the_field() {
        let rate = |num: u32, interval: &str| of_proxies(json!({"http": {"requestRate": {"num": num, "interval": interval}}}));
        let good = json!({"http": {"requestRate": {"num": 1, "interval": "1s"}}});
        for (spec, want) in [
            (json!({"rules": [{"default": good}]}), "targetRef"),
            (json!({"targetRef": {"kind": "Dataplane"}}), "rules"),
            (of_proxies(json!({})), "rules[0].default"),
            (of_proxies(json!({"http": {}})), "rules[0].default.http"),
            (rate(0, "1s"), "rules[0].default.http.requestRate.num"),
            (rate(1, "999ms"), "rules[0].default.http.requestRate.interval"),
            (rate(1, "745h"), "rules[0].default.http.requestRate.interval"),
            (
                of_proxies(json!({"http": {"onRateLimit": {"status": 423}}})),
                "rules[0].default.http.onRateLimit.status",
            ),
        ] {
            assert_eq!(canonical(spec.clone()), Err(vec![want.to_owned()]), "{spec}");
        }
    }
}
