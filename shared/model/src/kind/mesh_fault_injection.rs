//! MeshFaultInjection: a proxy aborts, delays or throttles some inbound requests, to test how callers handle failures. Source: Kuma,
//! `pkg/plugins/policies/meshfaultinjection`. As in Kuma, a `to` item of kind Mesh is accepted, but has no effect.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{
    ResourceSpec,
    caller::{PerCallerRule, validate_rules, warn_of_rules},
    common::{TargetItem, TargetKind, TargetRef, validate_items, validate_len, validate_target_ref},
    mesh_http_route::IntOrString,
};
use crate::{duration::GoDuration, validate::FieldViolations};

/// Maximum number of faults in one list. Each fault adds a filter to the proxy.
pub const MAX_FAULTS: usize = 4;

/// Makes inbound requests fail, wait or arrive slowly, to test their callers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MeshFaultInjection {
    /// The proxies that the policy applies to; absent means the whole mesh.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target_ref: Option<TargetRef>,
    /// Has no effect, because the called proxies inject the faults. Use `rules`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub to: Vec<TargetItem<FaultInjectionConf>>,
    /// The faults of inbound requests, by caller.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rules: Vec<PerCallerRule<FaultInjectionConf>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultInjectionConf {
    /// Faults are applied in this order, until one of them aborts the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http: Option<Vec<HttpFaultConf>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HttpFaultConf {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub abort: Option<AbortFault>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delay: Option<DelayFault>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub response_bandwidth: Option<ResponseBandwidth>,
}

/// Aborts the request: the proxy responds, and the application does not receive the request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AbortFault {
    /// The status of the response, 200 to 599.
    pub http_status: u32,
    /// Percentage of requests to abort, 0 to 100. Quote a decimal: "0.5".
    pub percentage: IntOrString,
}

/// Delays the request before the application receives it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DelayFault {
    /// How long the request waits.
    pub value: GoDuration,
    /// Percentage of requests to delay, 0 to 100. Quote a decimal: "0.5".
    pub percentage: IntOrString,
}

/// Limits the bandwidth of the response body.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResponseBandwidth {
    /// The bandwidth limit, such as `10kbps`. The unit `kbps` means KiB per second. The others are `Mbps` and `Gbps`.
    pub limit: String,
    /// Percentage of requests to throttle, 0 to 100. Quote a decimal: "0.5".
    pub percentage: IntOrString,
}

impl ResponseBandwidth {
    /// Returns the bandwidth limit in KiB per second. As in Kuma, `kbps` means KiB per second. Returns `None` if the limit is not a
    /// positive number with a unit.
    pub fn kibibytes(&self) -> Option<u64> {
        let units = [("kbps", 1), ("Mbps", 1_000), ("Gbps", 1_000_000)];
        let (number, factor) = units
            .iter()
            .find_map(|(unit, factor)| Some((self.limit.strip_suffix(unit)?, factor)))?;
        let number = number.strip_suffix(' ').unwrap_or(number);
        let is_number = number.bytes().all(|c| c.is_ascii_digit());
        number.parse::<u64>().ok().filter(|n| is_number && *n > 0)?.checked_mul(*factor)
    }
}

impl FaultInjectionConf {
    fn validate(&self, at: &str, out: &mut FieldViolations) {
        for (i, fault) in self.http.iter().flatten().enumerate() {
            if let Some(abort) = &fault.abort {
                let at = format!("{at}.http[{i}].abort");
                // Kuma also accepts 1xx, but Envoy rejects it.
                if !(200..600).contains(&abort.http_status) {
                    out.add(format!("{at}.httpStatus"), "must be in inclusive range [200, 599]");
                }
                abort.percentage.validate_percentage(&format!("{at}.percentage"), out);
            }
            if let Some(delay) = &fault.delay {
                delay
                    .percentage
                    .validate_percentage(&format!("{at}.http[{i}].delay.percentage"), out);
            }
            if let Some(bandwidth) = &fault.response_bandwidth {
                let at = format!("{at}.http[{i}].responseBandwidth");
                if bandwidth.kibibytes().is_none() {
                    out.add(
                        format!("{at}.limit"),
                        "must be a number above 0 with the unit kbps, Mbps or Gbps, such as 10kbps",
                    );
                }
                bandwidth.percentage.validate_percentage(&format!("{at}.percentage"), out);
            }
        }
    }

    fn validate_written(&self, at: &str, out: &mut FieldViolations) {
        validate_len(&format!("{at}.http"), self.http.as_deref().unwrap_or_default(), MAX_FAULTS, out);
    }
}

impl ResourceSpec for MeshFaultInjection {
    fn validate(&self, out: &mut FieldViolations) {
        if let Some(target) = &self.target_ref {
            let kinds = [TargetKind::Mesh, TargetKind::Dataplane];
            validate_target_ref("targetRef", target, &kinds, !self.rules.is_empty(), out);
        }
        validate_rules(&self.rules, out, |rule, at, out| rule.default.validate(at, out));
        let is_of_mesh = self.target_ref.as_ref().is_none_or(|target| target.kind == TargetKind::Mesh);
        if !is_of_mesh && !self.to.is_empty() {
            out.add("to", "must not be defined with targetRef of kind Dataplane");
            return;
        }
        validate_items("to", &self.to, &[TargetKind::Mesh], out, |to, at, out| to.default.validate(at, out));
    }

    fn validate_written(&self, _: &Value, out: &mut FieldViolations) {
        for (i, rule) in self.rules.iter().enumerate() {
            rule.default.validate_written(&format!("rules[{i}].default"), out);
        }
        for (i, to) in self.to.iter().enumerate() {
            to.default.validate_written(&format!("to[{i}].default"), out);
        }
    }

    fn warn(&self, out: &mut Vec<String>) {
        let instead = "the called proxies inject the faults, so select those with targetRef of kind Dataplane, and write rules";
        if !self.to.is_empty() {
            out.push(format!("to has no effect: {instead}"));
        } else if self.rules.is_empty() {
            out.push(format!("rules are missing, so that there are no faults: {instead}"));
        }
        warn_of_rules(&self.rules, out);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::{IntOrString, ResponseBandwidth};
    use crate::Kind;

    fn canonical(spec: Value) -> Result<Value, Vec<String>> {
        (Kind::MeshFaultInjection.descriptor().canonical)(spec).map_err(|v| v.0.into_iter().map(|v| v.field).collect())
    }

    fn http(faults: Value) -> Value {
        json!({"targetRef": {"kind": "Dataplane"}, "rules": [{"default": {"http": faults}}]})
    }

    #[test]
    fn spec_with_every_field_round_trips() {
        let conf = json!({"http": [
            {"abort": {"httpStatus": 503, "percentage": "2.5"}, "delay": {"value": "5s", "percentage": 5}},
            {"responseBandwidth": {"limit": "50Mbps", "percentage": 100}}
        ]});
        let matches = json!([{"spiffeID": {"type": "Exact", "value": "spiffe://a/b"}}]);
        let rules = json!({"targetRef": {"kind": "Dataplane", "sectionName": "http"}, "rules": [{"matches": matches, "default": conf}]});
        assert_eq!(canonical(rules.clone()), Ok(rules));
        let to = json!({"targetRef": {"kind": "Mesh"}, "to": [{"targetRef": {"kind": "Mesh"}, "default": conf}]});
        assert_eq!(canonical(to.clone()), Ok(to));
    }

    #[test]
    fn invalid_spec_error_names_the_field() {
        let abort = |status: u32, percentage: Value| http(json!([{}, {"abort": {"httpStatus": status, "percentage": percentage}}]));
        for (spec, want) in [
            (abort(199, json!(1)), "rules[0].default.http[1].abort.httpStatus"),
            (abort(600, json!(1)), "rules[0].default.http[1].abort.httpStatus"),
            (abort(503, json!(101)), "rules[0].default.http[1].abort.percentage"),
            (abort(503, json!("half")), "rules[0].default.http[1].abort.percentage"),
            (
                http(json!([{"delay": {"value": "1s", "percentage": -1}}])),
                "rules[0].default.http[0].delay.percentage",
            ),
            (
                http(json!([{"responseBandwidth": {"limit": "10", "percentage": 1}}])),
                "rules[0].default.http[0].responseBandwidth.limit",
            ),
            (
                json!({"targetRef": {"kind": "Dataplane"}, "to": [{"targetRef": {"kind": "Mesh"}, "default": {}}]}),
                "to",
            ),
            (
                json!({"to": [{"targetRef": {"kind": "MeshService", "labels": {"a": "b"}}, "default": {}}]}),
                "to[0].targetRef.kind",
            ),
            (json!({"rules": [{"matches": [{}], "default": {}}]}), "rules[0].matches[0]"),
        ] {
            assert_eq!(canonical(spec.clone()).unwrap_err(), [want], "{spec}");
        }
        let many = http(json!([{}, {}, {}, {}, {}]));
        assert!(canonical(many.clone()).is_ok(), "a peer may have it");
        let refused = Kind::MeshFaultInjection.written(&many).map(drop).unwrap_err();
        assert_eq!(refused.0[0].field, "rules[0].default.http");
    }

    #[test]
    fn fault_without_effect_gets_a_warning() {
        let warnings = |spec: Value| Kind::MeshFaultInjection.written(&spec).unwrap().warnings;
        let to = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"http": []}}]});
        assert!(warnings(to)[0].starts_with("to has no effect"));
        assert!(warnings(json!({}))[0].starts_with("rules are missing"));
        assert_eq!(warnings(http(json!([{}]))), Vec::<String>::new());
        let of_caller =
            json!({"rules": [{"matches": [{"spiffeID": {"type": "Prefix", "value": "spiffe://a/b"}}], "default": {"http": []}}]});
        assert!(warnings(of_caller)[0].starts_with("rules[0].matches[0].spiffeID.value is a prefix that also matches"));
    }

    #[test]
    fn bandwidth_limits_parse_with_units() {
        let read = |limit: &str| {
            ResponseBandwidth {
                limit: limit.into(),
                percentage: IntOrString::Int(100),
            }
            .kibibytes()
        };
        for (limit, want) in [
            ("10kbps", Some(10)),
            ("5 Mbps", Some(5_000)),
            ("1Gbps", Some(1_000_000)),
            ("0kbps", None),
            ("kbps", None),
            ("+1kbps", None),
            ("1GMbps", None),
            ("18446744073709551615Gbps", None),
        ] {
            assert_eq!(read(limit), want, "{limit}");
        }
    }
}
