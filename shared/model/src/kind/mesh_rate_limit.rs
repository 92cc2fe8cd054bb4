//! MeshRateLimit: limits the rate of requests or connections at an inbound. Each proxy counts separately. Source: Kuma, `pkg/plugins/policies/meshratelimit`.
//! As in Kuma, `rules` need a `targetRef` of kind Dataplane. A `to` item of kind Mesh is accepted, but has no effect.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{
    ResourceSpec,
    caller::{PerCallerRule, validate_rules, warn_of_rules},
    common::{TargetItem, TargetKind, TargetRef, validate_items, validate_target_ref},
    mesh_http_route::{HeaderModifier, HeaderValue},
};
use crate::{duration::GoDuration, validate::FieldViolations};

/// Envoy's minimum interval for refilling a token bucket.
const SHORTEST_INTERVAL: Duration = Duration::from_millis(50);

/// Limits the requests or connections that each proxy accepts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MeshRateLimit {
    /// The proxies that the policy applies to. With `rules`, the kind must be `Dataplane`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target_ref: Option<TargetRef>,
    /// Has no effect, because the called proxies enforce the limit. Use `rules`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub to: Vec<TargetItem<RateLimitConf>>,
    /// The limits of inbound traffic. A caller that a rule names has a separate count.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rules: Vec<PerCallerRule<RateLimitConf>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RateLimitConf {
    /// The limits. Each proxy has its own count, so three proxies accept three times as much.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub local: Option<LocalRateLimit>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalRateLimit {
    /// The limit of HTTP and gRPC requests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http: Option<LocalHttpLimit>,
    /// The limit of new connections. A connection above it is closed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tcp: Option<LocalTcpLimit>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LocalHttpLimit {
    /// Turns the limit off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disabled: Option<bool>,
    /// The allowed rate of requests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_rate: Option<RatePerInterval>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_rate_limit: Option<OnRateLimit>,
    /// Applies the limit to each client address separately. Only for gateways.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub per_client: Option<bool>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LocalTcpLimit {
    /// Turns the limit off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disabled: Option<bool>,
    /// The allowed rate of new connections.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connection_rate: Option<RatePerInterval>,
}

/// `num` requests or connections in each `interval`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RatePerInterval {
    /// The number of requests or connections in each interval.
    pub num: u32,
    /// The length of the interval. It must be above 50ms.
    pub interval: GoDuration,
}

/// The response to a request that exceeds the limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OnRateLimit {
    /// The status of the response. Defaults to 429. Envoy also uses 429 for any value below 400.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub headers: Option<AddedHeaders>,
}

/// Additional headers. `set` replaces an existing header, and `add` appends to it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddedHeaders {
    /// Headers that replace those of the same name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub set: Option<Vec<HeaderValue>>,
    /// Headers that are added beside those of the same name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub add: Option<Vec<HeaderValue>>,
}

impl AddedHeaders {
    pub(super) fn validate(&self, at: &str, out: &mut FieldViolations) {
        if self.set.is_some() || self.add.is_some() {
            let modifier = HeaderModifier {
                set: self.set.clone(),
                add: self.add.clone(),
                remove: None,
            };
            modifier.validate(at, out);
        }
    }
}

impl RatePerInterval {
    fn validate(self, at: &str, out: &mut FieldViolations) {
        if self.num == 0 {
            out.add(format!("{at}.num"), "must be greater than 0");
        }
        if self.interval.0 <= SHORTEST_INTERVAL {
            out.add(format!("{at}.interval"), "must be greater than: 50ms");
        }
    }
}

impl RateLimitConf {
    fn validate(&self, at: &str, out: &mut FieldViolations) {
        let at = format!("{at}.local");
        let Some(local) = &self.local else {
            out.add(at, "must be defined");
            return;
        };
        if local.http.is_none() && local.tcp.is_none() {
            out.add(&at, "must have at least one defined: tcp, http");
        }
        if let Some(http) = &local.http {
            http.validate(&format!("{at}.http"), out);
        }
        if let Some(tcp) = &local.tcp {
            let at = format!("{at}.tcp");
            if tcp.disabled.is_none() && tcp.connection_rate.is_none() {
                out.add(&at, "must have at least one defined: disabled, connectionRate");
            }
            if let Some(rate) = tcp.connection_rate {
                rate.validate(&format!("{at}.connectionRate"), out);
            }
        }
    }
}

/// Whether Envoy knows this status. An unknown status makes Envoy reject the whole route configuration. Source: Envoy, `type/v3/http_status.proto`.
pub fn is_status(code: u32) -> bool {
    matches!(code, 100 | 200..=208 | 226 | 300..=305 | 307 | 308 | 400..=417 | 421..=424 | 426 | 428 | 429 | 431 | 500..=508 | 510 | 511)
}

impl LocalHttpLimit {
    fn validate(&self, at: &str, out: &mut FieldViolations) {
        if self.disabled.is_none() && self.request_rate.is_none() && self.on_rate_limit.is_none() && self.per_client.is_none() {
            out.add(at, "must have at least one defined: disabled, requestRate, onRateLimit");
        }
        if let Some(rate) = self.request_rate {
            rate.validate(&format!("{at}.requestRate"), out);
        }
        let Some(answer) = &self.on_rate_limit else { return };
        match answer.status {
            Some(0) => out.add(format!("{at}.onRateLimit.status"), "must be greater than 0"),
            Some(code) if !is_status(code) => out.add(format!("{at}.onRateLimit.status"), "must be a registered HTTP status"),
            _ => {}
        }
        if let Some(headers) = &answer.headers {
            headers.validate(&format!("{at}.onRateLimit.headers"), out);
        }
    }
}

impl ResourceSpec for MeshRateLimit {
    fn validate(&self, out: &mut FieldViolations) {
        if let Some(target) = &self.target_ref {
            let kinds = [TargetKind::Mesh, TargetKind::Dataplane];
            validate_target_ref("targetRef", target, &kinds, !self.rules.is_empty(), out);
        }
        if !self.rules.is_empty() && !self.to.is_empty() {
            out.add("", "field 'to' must be empty when 'rules' is defined");
        }
        if self.rules.is_empty() && self.to.is_empty() {
            out.add("", "at least one of 'to' or 'rules' has to be defined");
        }
        let is_of_mesh = self.target_ref.as_ref().is_none_or(|target| target.kind == TargetKind::Mesh);
        if is_of_mesh && !self.rules.is_empty() {
            out.add(
                "rules",
                format!(
                    "must not be defined with targetRef of kind Mesh: write kind Dataplane, which without labels means all proxies; {}",
                    crate::read::MIGRATE_HINT
                ),
            );
        }
        if !is_of_mesh && !self.to.is_empty() {
            out.add("to", "must not be defined with targetRef of kind Dataplane");
        }
        validate_items("to", &self.to, &[TargetKind::Mesh], out, |to, at, out| to.default.validate(at, out));
        validate_rules(&self.rules, out, |rule, at, out| {
            let of_caller = rule.matches.iter().any(|m| m.spiffe_id.is_some());
            if of_caller && rule.default.local.as_ref().is_some_and(|local| local.tcp.is_some()) {
                out.add(
                    format!("{at}.local.tcp"),
                    "can't be specified when matches contain spiffeID because this field cannot be conditioned on source identity",
                );
            }
            rule.default.validate(at, out);
        });
    }

    fn warn(&self, out: &mut Vec<String>) {
        if !self.to.is_empty() {
            out.push(
                "to has no effect: the called proxies enforce the limit, so select those with targetRef of kind Dataplane, and write rules"
                    .to_owned(),
            );
        }
        warn_of_rules(&self.rules, out);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::Kind;

    fn canonical(spec: Value) -> Result<Value, Vec<String>> {
        (Kind::MeshRateLimit.descriptor().canonical)(spec).map_err(|v| v.0.into_iter().map(|v| v.field).collect())
    }

    fn of_proxies(rule: Value) -> Value {
        json!({"targetRef": {"kind": "Dataplane"}, "rules": [rule]})
    }

    #[test]
    fn spec_with_every_field_round_trips() {
        let http = json!({
            "disabled": false, "requestRate": {"num": 5, "interval": "1s"},
            "onRateLimit": {"status": 423, "headers": {"set": [{"name": "x-a", "value": "1"}], "add": [{"name": "x-b", "value": "2"}]}}
        });
        let tcp = json!({"disabled": true, "connectionRate": {"num": 1, "interval": "1m0s"}});
        let all = of_proxies(json!({"default": {"local": {"http": http, "tcp": tcp}}}));
        assert_eq!(canonical(all.clone()), Ok(all));
        let caller = json!({"spiffeID": {"type": "Exact", "value": "spiffe://a/b"}});
        let by_caller = of_proxies(json!({"matches": [caller], "default": {"local": {"http": http}}}));
        assert_eq!(canonical(by_caller.clone()), Ok(by_caller));
        let of_gateways = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"local": {"http": http}}}]});
        assert_eq!(canonical(of_gateways.clone()), Ok(of_gateways));
    }

    #[test]
    fn invalid_spec_error_names_the_field() {
        let rate = json!({"num": 1, "interval": "1s"});
        let http = |conf: Value| of_proxies(json!({"default": {"local": {"http": conf}}}));
        let caller = json!({"spiffeID": {"type": "Exact", "value": "spiffe://a/b"}});
        for (spec, want) in [
            (json!({}), ""),
            (json!({"rules": [{"default": {"local": {"http": {"requestRate": rate}}}}]}), "rules"),
            (
                json!({"targetRef": {"kind": "Dataplane"}, "to": [{"targetRef": {"kind": "Mesh"}, "default": {"local": {"tcp": {"disabled": true}}}}]}),
                "to",
            ),
            (of_proxies(json!({"default": {}})), "rules[0].default.local"),
            (of_proxies(json!({"default": {"local": {}}})), "rules[0].default.local"),
            (http(json!({})), "rules[0].default.local.http"),
            (
                http(json!({"requestRate": {"num": 0, "interval": "1s"}})),
                "rules[0].default.local.http.requestRate.num",
            ),
            (
                http(json!({"requestRate": {"num": 1, "interval": "50ms"}})),
                "rules[0].default.local.http.requestRate.interval",
            ),
            (
                http(json!({"requestRate": {"num": 1}})),
                "rules[0].default.local.http.requestRate.interval",
            ),
            (
                http(json!({"onRateLimit": {"status": 0}})),
                "rules[0].default.local.http.onRateLimit.status",
            ),
            (
                http(json!({"onRateLimit": {"status": 1000}})),
                "rules[0].default.local.http.onRateLimit.status",
            ),
            (
                http(json!({"onRateLimit": {"headers": {"set": [{"name": "a b", "value": ""}]}}})),
                "rules[0].default.local.http.onRateLimit.headers.set[0].name",
            ),
            (of_proxies(json!({"default": {"local": {"tcp": {}}}})), "rules[0].default.local.tcp"),
            (
                of_proxies(json!({"matches": [caller], "default": {"local": {"tcp": {"connectionRate": rate}}}})),
                "rules[0].default.local.tcp",
            ),
            (
                of_proxies(json!({"matches": [{}], "default": {"local": {"tcp": {"connectionRate": rate}}}})),
                "rules[0].matches[0]",
            ),
        ] {
            assert_eq!(canonical(spec.clone()).unwrap_err(), [want], "{spec}");
        }
    }
}
