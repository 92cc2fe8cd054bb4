//! MeshCircuitBreaker: connection limits and outlier detection, for outbound (`to`) and inbound (`rules`) traffic.
//! Source: Kuma, `pkg/plugins/policies/meshcircuitbreaker`.

use serde::{Deserialize, Serialize};

use super::{
    ResourceSpec,
    common::{DESTINATIONS, MAX_ITEMS, TargetItem, TargetKind, TargetRef, validate_items, validate_len, validate_target_ref},
    mesh_http_route::IntOrString,
};
use crate::{duration::GoDuration, validate::FieldViolations};

/// Limits concurrent connections and requests, and ejects failing endpoints for a while.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MeshCircuitBreaker {
    /// The proxies that the policy applies to; absent means the whole mesh.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target_ref: Option<TargetRef>,
    /// The settings for outbound traffic, by destination.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub to: Vec<TargetItem<CircuitBreakerConf>>,
    /// The settings for inbound traffic.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rules: Vec<CircuitBreakerRule>,
    /// The settings for inbound traffic in Kuma 2's format. Kuma 3 uses `rules` instead.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub from: Vec<TargetItem<CircuitBreakerConf>>,
}

/// A rule that applies to all inbound traffic. Unlike the rules of some other policies, it has no `matches` field.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CircuitBreakerRule {
    /// The settings, for all callers of an instance together.
    #[serde(default)]
    pub default: CircuitBreakerConf,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CircuitBreakerConf {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connection_limits: Option<ConnectionLimits>,
    /// Ejects endpoints whose calls fail: they get no calls for a while.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outlier_detection: Option<OutlierDetection>,
}

/// Connection and request limits. Each proxy applies them to each upstream cluster separately.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ConnectionLimits {
    /// Maximum number of open connections. Default 1,000,000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_connections: Option<u32>,
    /// Maximum number of connection pools.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_connection_pools: Option<u32>,
    /// Maximum number of requests that wait for a connection. Default 1,000,000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_pending_requests: Option<u32>,
    /// Maximum number of concurrent retries. It replaces the retry budget.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_retries: Option<u32>,
    /// Maximum number of concurrent requests. Default 1,000,000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_requests: Option<u32>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OutlierDetection {
    /// Turns outlier detection off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disabled: Option<bool>,
    /// The interval at which the proxy evaluates the endpoints, and ends ejections.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interval: Option<GoDuration>,
    /// How long an ejection lasts. It is multiplied by the number of the endpoint's consecutive ejections.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base_ejection_time: Option<GoDuration>,
    /// Maximum percentage of endpoints that may be ejected, 0 to 100. Default 10, which ejects none of fewer than ten endpoints.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_ejection_percent: Option<u32>,
    /// Counts failed connections, resets and timeouts separately from error responses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub split_external_and_local_errors: Option<bool>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detectors: Option<OutlierDetectors>,
    /// If a smaller percentage of endpoints is healthy, Envoy sends requests to all endpoints (panic mode). 0 to 100.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub healthy_panic_threshold: Option<IntOrString>,
}

/// The outlier detectors. A detector that is absent is disabled.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OutlierDetectors {
    /// Ejects an endpoint after consecutive failures, such as 5xx responses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub total_failures: Option<ConsecutiveFailures>,
    /// Ejects an endpoint after consecutive responses with status 502, 503 or 504.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway_failures: Option<ConsecutiveFailures>,
    /// Ejects an endpoint after consecutive failed connections, resets or timeouts. It needs `splitExternalAndLocalErrors`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub local_origin_failures: Option<ConsecutiveFailures>,
    /// Ejects an endpoint whose success rate is far below that of the others.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub success_rate: Option<SuccessRateDetector>,
    /// Ejects an endpoint whose share of failed requests reaches a threshold.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure_percentage: Option<FailurePercentageDetector>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsecutiveFailures {
    /// The number of consecutive failures that ejects an endpoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consecutive: Option<u32>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SuccessRateDetector {
    /// The detector works only if this many endpoints reach `requestVolume`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub minimum_hosts: Option<u32>,
    /// An endpoint is evaluated only if it got this many requests in one interval.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_volume: Option<u32>,
    /// An endpoint is ejected if its success rate is this many standard deviations below the mean. Must be greater than 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standard_deviation_factor: Option<IntOrString>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FailurePercentageDetector {
    /// The detector works only if this many endpoints reach `requestVolume`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub minimum_hosts: Option<u32>,
    /// An endpoint is evaluated only if it got this many requests in one interval.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_volume: Option<u32>,
    /// The percentage of failed requests at which an endpoint is ejected, 0 to 100.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub threshold: Option<u32>,
}

fn greater_than_zero(at: String, value: Option<u32>, out: &mut FieldViolations) {
    if value == Some(0) {
        out.add(at, "must be greater than 0");
    }
}

fn duration_greater_than_zero(at: String, value: Option<GoDuration>, out: &mut FieldViolations) {
    if value.is_some_and(|d| d.0.is_zero()) {
        out.add(at, "must be greater than zero when defined");
    }
}

fn percentage(at: String, value: Option<u32>, out: &mut FieldViolations) {
    if value.is_some_and(|p| p > 100) {
        out.add(at, "must be in inclusive range [0, 100]");
    }
}

impl CircuitBreakerConf {
    fn validate(&self, at: &str, out: &mut FieldViolations) {
        if self.connection_limits.is_none() && self.outlier_detection.is_none() {
            out.add(at, "at least one of: 'connectionLimits' or 'outlierDetection' should be configured");
        }
        if let Some(limits) = &self.connection_limits {
            for (field, value) in [
                ("maxConnections", limits.max_connections),
                ("maxConnectionPools", limits.max_connection_pools),
                ("maxPendingRequests", limits.max_pending_requests),
                ("maxRetries", limits.max_retries),
                ("maxRequests", limits.max_requests),
            ] {
                greater_than_zero(format!("{at}.connectionLimits.{field}"), value, out);
            }
        }
        if let Some(outlier) = &self.outlier_detection {
            outlier.validate(&format!("{at}.outlierDetection"), out);
        }
    }
}

impl OutlierDetection {
    fn validate(&self, at: &str, out: &mut FieldViolations) {
        duration_greater_than_zero(format!("{at}.interval"), self.interval, out);
        duration_greater_than_zero(format!("{at}.baseEjectionTime"), self.base_ejection_time, out);
        percentage(format!("{at}.maxEjectionPercent"), self.max_ejection_percent, out);
        if let Some(threshold) = &self.healthy_panic_threshold {
            threshold.validate_percentage(&format!("{at}.healthyPanicThreshold"), out);
        }
        let at = format!("{at}.detectors");
        let Some(d) = &self.detectors else {
            out.add(at, "must be defined");
            return;
        };
        if *d == OutlierDetectors::default() {
            out.add(
                at,
                "must have at least one defined: totalFailures, gatewayFailures, localOriginFailures, successRate, failurePercentage",
            );
            return;
        }
        for (field, detector) in [
            ("totalFailures", &d.total_failures),
            ("gatewayFailures", &d.gateway_failures),
            ("localOriginFailures", &d.local_origin_failures),
        ] {
            greater_than_zero(
                format!("{at}.{field}.consecutive"),
                detector.as_ref().and_then(|d| d.consecutive),
                out,
            );
        }
        if let Some(rate) = &d.success_rate {
            greater_than_zero(format!("{at}.successRate.minimumHosts"), rate.minimum_hosts, out);
            greater_than_zero(format!("{at}.successRate.requestVolume"), rate.request_volume, out);
            let field = format!("{at}.successRate.standardDeviationFactor");
            match rate.standard_deviation_factor.as_ref().map(IntOrString::millionths) {
                Some(None) => out.add(field, "invalid number"),
                Some(Some(..=0)) => out.add(field, "must be greater than 0"),
                _ => {}
            }
        }
        if let Some(failures) = &d.failure_percentage {
            greater_than_zero(format!("{at}.failurePercentage.minimumHosts"), failures.minimum_hosts, out);
            greater_than_zero(format!("{at}.failurePercentage.requestVolume"), failures.request_volume, out);
            percentage(format!("{at}.failurePercentage.threshold"), failures.threshold, out);
        }
    }
}

impl ResourceSpec for MeshCircuitBreaker {
    fn validate(&self, out: &mut FieldViolations) {
        if let Some(target) = &self.target_ref {
            validate_target_ref(
                "targetRef",
                target,
                &[TargetKind::Mesh, TargetKind::Dataplane],
                !self.rules.is_empty() || !self.from.is_empty(),
                out,
            );
        }
        if self.rules.is_empty() && self.to.is_empty() && self.from.is_empty() {
            out.add("", "at least one of 'to' or 'rules' has to be defined");
        }
        validate_len("rules", &self.rules, MAX_ITEMS, out);
        validate_items("from", &self.from, &[TargetKind::Mesh], out, |from, at, out| {
            from.default.validate(at, out)
        });
        for (i, rule) in self.rules.iter().enumerate() {
            rule.default.validate(&format!("rules[{i}].default"), out);
        }
        validate_items("to", &self.to, &DESTINATIONS, out, |to, at, out| to.default.validate(at, out));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::Kind;

    fn canonical(spec: Value) -> Result<Value, Vec<String>> {
        (Kind::MeshCircuitBreaker.descriptor().canonical)(spec).map_err(|v| v.0.into_iter().map(|v| v.field).collect())
    }

    fn to_mesh(conf: Value) -> Value {
        json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": conf}]})
    }

    #[test]
    fn spec_with_every_field_round_trips() {
        let conf = json!({
            "connectionLimits": {"maxConnections": 1, "maxConnectionPools": 2, "maxPendingRequests": 3, "maxRetries": 4, "maxRequests": 5},
            "outlierDetection": {
                "disabled": false, "interval": "5s", "baseEjectionTime": "30s", "maxEjectionPercent": 0, "splitExternalAndLocalErrors": true,
                "healthyPanicThreshold": "10.5",
                "detectors": {
                    "totalFailures": {"consecutive": 10}, "gatewayFailures": {}, "localOriginFailures": {"consecutive": 1},
                    "successRate": {"minimumHosts": 5, "requestVolume": 10, "standardDeviationFactor": "1.9"},
                    "failurePercentage": {"minimumHosts": 5, "requestVolume": 10, "threshold": 85}
                }
            }
        });
        let spec =
            json!({"targetRef": {"kind": "Mesh"}, "to": [{"targetRef": {"kind": "Mesh"}, "default": conf}], "rules": [{"default": conf}]});
        assert_eq!(canonical(spec.clone()), Ok(spec));
    }

    #[test]
    fn kuma_2_from_is_kept_only_for_mesh_targets() {
        let conf = json!({"connectionLimits": {"maxConnections": 1}});
        let of = |kind: &str| json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": conf}], "from": [{"targetRef": {"kind": kind}, "default": conf}]});
        assert_eq!(canonical(of("Mesh")), Ok(of("Mesh")));
        assert_eq!(canonical(of("MeshService")), Err(vec!["from[0].targetRef.kind".to_owned()]));
        canonical(of("MeshSubset")).unwrap_err();
        let mut alone = of("Mesh");
        alone.as_object_mut().unwrap().remove("to");
        assert_eq!(canonical(alone.clone()), Ok(alone));
    }

    #[test]
    fn invalid_spec_error_names_the_field() {
        let outlier = |o: Value| {
            let mut o = o;
            o["detectors"] = json!({"totalFailures": {}});
            to_mesh(json!({"outlierDetection": o}))
        };
        let detectors = |d: Value| to_mesh(json!({"outlierDetection": {"detectors": d}}));
        for (spec, want) in [
            (json!({}), ""),
            (to_mesh(json!({})), "to[0].default"),
            (json!({"rules": [{}]}), "rules[0].default"),
            (
                to_mesh(json!({"connectionLimits": {"maxRetries": 0}})),
                "to[0].default.connectionLimits.maxRetries",
            ),
            (
                to_mesh(json!({"connectionLimits": {"maxRetries": -1}})),
                "to[0].default.connectionLimits.maxRetries",
            ),
            (to_mesh(json!({"outlierDetection": {}})), "to[0].default.outlierDetection.detectors"),
            (detectors(json!({})), "to[0].default.outlierDetection.detectors"),
            (outlier(json!({"interval": "0s"})), "to[0].default.outlierDetection.interval"),
            (
                outlier(json!({"baseEjectionTime": "0s"})),
                "to[0].default.outlierDetection.baseEjectionTime",
            ),
            (
                outlier(json!({"maxEjectionPercent": 101})),
                "to[0].default.outlierDetection.maxEjectionPercent",
            ),
            (
                outlier(json!({"healthyPanicThreshold": "100.1"})),
                "to[0].default.outlierDetection.healthyPanicThreshold",
            ),
            (
                outlier(json!({"healthyPanicThreshold": -1})),
                "to[0].default.outlierDetection.healthyPanicThreshold",
            ),
            (
                outlier(json!({"healthyPanicThreshold": "half"})),
                "to[0].default.outlierDetection.healthyPanicThreshold",
            ),
            (
                detectors(json!({"gatewayFailures": {"consecutive": 0}})),
                "to[0].default.outlierDetection.detectors.gatewayFailures.consecutive",
            ),
            (
                detectors(json!({"successRate": {"minimumHosts": 0}})),
                "to[0].default.outlierDetection.detectors.successRate.minimumHosts",
            ),
            (
                detectors(json!({"successRate": {"standardDeviationFactor": "0"}})),
                "to[0].default.outlierDetection.detectors.successRate.standardDeviationFactor",
            ),
            (
                detectors(json!({"successRate": {"standardDeviationFactor": "x"}})),
                "to[0].default.outlierDetection.detectors.successRate.standardDeviationFactor",
            ),
            (
                detectors(json!({"failurePercentage": {"threshold": 101}})),
                "to[0].default.outlierDetection.detectors.failurePercentage.threshold",
            ),
            (
                json!({"to": [{"targetRef": {"kind": "MeshHTTPRoute", "labels": {"a": "b"}}, "default": {"connectionLimits": {}}}]}),
                "to[0].targetRef.kind",
            ),
            (
                json!({"targetRef": {"kind": "Dataplane", "sectionName": "a"}, "to": [{"targetRef": {"kind": "Mesh"}, "default": {"connectionLimits": {}}}]}),
                "targetRef.sectionName",
            ),
        ] {
            assert_eq!(canonical(spec.clone()).unwrap_err(), [want], "{spec}");
        }
    }
}
