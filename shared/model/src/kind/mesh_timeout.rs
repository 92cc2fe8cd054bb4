//! MeshTimeout: timeouts of outbound (`to`) or inbound (`rules`) traffic. Every configuration field is optional, so that a merge of policies can tell which
//! fields are unset. The defaults are applied after the merge, in `ursa-policy`. Source: Kuma, `pkg/plugins/policies/meshtimeout`.

use serde::{Deserialize, Serialize};

use super::{
    ResourceSpec,
    caller::{PerCallerRule, validate_rules, warn_of_rules},
    common::{DESTINATIONS_AND_ROUTES, TargetItem, TargetKind, TargetRef, validate_items, validate_target_ref},
};
use crate::{duration::GoDuration, validate::FieldViolations};

/// Limits how long connections, requests and idle streams last.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MeshTimeout {
    /// The proxies that the policy applies to; absent means the whole mesh.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target_ref: Option<TargetRef>,
    /// The timeouts of outbound traffic, by destination.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub to: Vec<TargetItem<MeshTimeoutConf>>,
    /// The timeouts of inbound traffic, by caller. A policy has either `rules` or `to`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rules: Vec<PerCallerRule<MeshTimeoutConf>>,
    /// The settings for inbound traffic in Kuma 2's format. Kuma 3 uses `rules` instead.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub from: Vec<TargetItem<MeshTimeoutConf>>,
}

/// The timeouts. Zero disables a timeout, but `connectionTimeout` must not be zero.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MeshTimeoutConf {
    /// Maximum time to open a connection. It must not be zero.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connection_timeout: Option<GoDuration>,
    /// Closes a TCP connection after this time without data. For HTTP, it closes only the proxy's own idle connections.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idle_timeout: Option<GoDuration>,
    /// The timeouts of HTTP and gRPC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http: Option<HttpTimeouts>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HttpTimeouts {
    /// Maximum time from the end of the request to the end of the response, including retries. `0s` means no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_timeout: Option<GoDuration>,
    /// Ends a request after this time without data. Pings do not count as data. A new mesh has 30 minutes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stream_idle_timeout: Option<GoDuration>,
    /// Maximum lifetime of a request or stream, even while it sends data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_stream_duration: Option<GoDuration>,
    /// The age at which a connection is drained and closed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_connection_duration: Option<GoDuration>,
    /// Maximum time to receive the headers of a request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_headers_timeout: Option<GoDuration>,
}

impl MeshTimeoutConf {
    fn validate(&self, at: &str, out: &mut FieldViolations) {
        if self.connection_timeout.is_none() && self.idle_timeout.is_none() && self.http.is_none() {
            out.add(at, "at least one timeout should be configured");
            return;
        }
        if self.connection_timeout.is_some_and(|d| d.0.is_zero()) {
            out.add(format!("{at}.connectionTimeout"), "must be greater than zero when defined");
        }
        // A section with only requestHeadersTimeout counts as empty, because a Kuma zone would reject such a policy.
        if let Some(http) = &self.http
            && http.request_timeout.is_none()
            && http.stream_idle_timeout.is_none()
            && http.max_stream_duration.is_none()
            && http.max_connection_duration.is_none()
        {
            out.add(format!("{at}.http"), "at least one timeout in this section should be configured");
        }
    }

    /// Validates a rule that applies only to specific callers. Such a rule must not set connection or listener timeouts, because these
    /// cannot depend on the caller.
    fn validate_for_callers(&self, at: &str, out: &mut FieldViolations) {
        let http = self.http.clone().unwrap_or_default();
        for (field, set) in [
            ("connectionTimeout", self.connection_timeout.is_some()),
            ("idleTimeout", self.idle_timeout.is_some()),
            ("http.requestHeadersTimeout", http.request_headers_timeout.is_some()),
            ("http.maxStreamDuration", http.max_stream_duration.is_some()),
            ("http.maxConnectionDuration", http.max_connection_duration.is_some()),
        ] {
            if set {
                out.add(
                    format!("{at}.{field}"),
                    "can't be specified when matches contain spiffeID because this field cannot be conditioned on source identity",
                );
            }
        }
    }
}

impl ResourceSpec for MeshTimeout {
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
        if !self.rules.is_empty() && !self.to.is_empty() {
            out.add("", "fields 'to' must be empty when 'rules' is defined");
        }
        if self.rules.is_empty() && self.to.is_empty() && self.from.is_empty() {
            out.add("", "at least one of 'to' or 'rules' has to be defined");
        }
        validate_items("from", &self.from, &[TargetKind::Mesh], out, |from, at, out| {
            from.default.validate(at, out)
        });
        validate_items("to", &self.to, &DESTINATIONS_AND_ROUTES, out, |to, at, out| {
            to.default.validate(at, out)
        });
        validate_rules(&self.rules, out, |rule, at, out| {
            if rule.matches.iter().any(|m| m.spiffe_id.is_some()) {
                rule.default.validate_for_callers(at, out);
            }
            rule.default.validate(at, out);
        });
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
        (Kind::MeshTimeout.descriptor().canonical)(spec).map_err(|v| v.0.into_iter().map(|v| v.field).collect())
    }

    #[test]
    fn absent_fields_stay_absent_and_durations_use_go_format() {
        let spec = json!({
            "to": [{"targetRef": {"kind": "MeshHTTPRoute", "labels": {"a": "b"}}, "default": {"idleTimeout": "60m", "http": {"requestTimeout": "0s"}}}],
            "proxyTypes": ["Sidecar"]
        });
        let want = json!({
            "to": [{"targetRef": {"kind": "MeshHTTPRoute", "labels": {"a": "b"}}, "default": {"idleTimeout": "1h0m0s", "http": {"requestTimeout": "0s"}}}]
        });
        assert_eq!(canonical(spec), Ok(want));
    }

    #[test]
    fn kuma_2_proxy_types_are_kept() {
        let spec = json!({
            "targetRef": {"kind": "Mesh", "proxyTypes": ["Gateway"]},
            "to": [{"targetRef": {"kind": "Mesh"}, "default": {"http": {"streamIdleTimeout": "5s"}}}]
        });
        assert_eq!(canonical(spec.clone()), Ok(spec));
    }

    #[test]
    fn kuma_2_from_is_kept_only_for_mesh_targets() {
        let conf = json!({"idleTimeout": "5m0s"});
        let of = |kind: &str| json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": conf}], "from": [{"targetRef": {"kind": kind}, "default": conf}]});
        assert_eq!(canonical(of("Mesh")), Ok(of("Mesh")));
        assert_eq!(canonical(of("MeshService")), Err(vec!["from[0].targetRef.kind".to_owned()]));
        canonical(of("MeshSubset")).unwrap_err();
        let mut alone = of("Mesh");
        alone.as_object_mut().unwrap().remove("to");
        assert_eq!(canonical(alone.clone()), Ok(alone));
    }

    #[test]
    fn valid_specs_are_accepted() {
        for spec in [
            json!({"rules": [{"default": {"connectionTimeout": "10s", "http": {"requestHeadersTimeout": "1s", "maxStreamDuration": "0s"}}}]}),
            json!({"targetRef": {"kind": "Dataplane", "sectionName": "http"}, "rules": [
                {"matches": [{"spiffeID": {"type": "Prefix", "value": "spiffe://a"}}], "default": {"http": {"requestTimeout": "1s", "streamIdleTimeout": "2s"}}},
                {"matches": [{"sni": {"type": "Exact", "value": "a"}}], "default": {"connectionTimeout": "1s"}}
            ]}),
            json!({"to": [{"targetRef": {"kind": "MeshService", "labels": {"a": "b"}, "sectionName": "http"}, "default": {"connectionTimeout": "1ms"}}]}),
        ] {
            canonical(spec).unwrap();
        }
    }

    #[test]
    fn invalid_spec_error_names_the_field() {
        let conf = json!({"idleTimeout": "1s"});
        let mesh = json!({"kind": "Mesh"});
        let caller = json!({"spiffeID": {"type": "Exact", "value": "spiffe://a/b"}});
        for (spec, want) in [
            (json!({}), vec![""]),
            (
                json!({"to": [{"targetRef": mesh, "default": conf}], "rules": [{"default": conf}]}),
                vec![""],
            ),
            (json!({"to": [{"targetRef": mesh}]}), vec!["to[0].default"]),
            (
                json!({"to": [{"targetRef": mesh, "default": {"http": {}}}]}),
                vec!["to[0].default.http"],
            ),
            (
                json!({"to": [{"targetRef": mesh, "default": {"http": {"requestHeadersTimeout": "1s"}}}]}),
                vec!["to[0].default.http"],
            ),
            (
                json!({"to": [{"targetRef": mesh, "default": {"connectionTimeout": "0s"}}]}),
                vec!["to[0].default.connectionTimeout"],
            ),
            (
                json!({"to": [{"targetRef": mesh, "default": {"idleTimeout": "-1s"}}]}),
                vec!["to[0].default.idleTimeout"],
            ),
            (
                json!({"to": [{"targetRef": mesh, "default": {"idleTimeout": 5}}]}),
                vec!["to[0].default.idleTimeout"],
            ),
            (json!({"to": [{"default": conf}]}), vec!["to[0].targetRef"]),
            (
                json!({"to": [{"targetRef": {"kind": "Dataplane"}, "default": conf}]}),
                vec!["to[0].targetRef.kind"],
            ),
            (
                json!({"to": [{"targetRef": {"kind": "MeshService"}, "default": conf}]}),
                vec!["to[0].targetRef.labels"],
            ),
            (
                json!({"targetRef": {"kind": "Dataplane", "sectionName": "http"}, "to": [{"targetRef": mesh, "default": conf}]}),
                vec!["targetRef.sectionName"],
            ),
            (json!({"rules": [{"matches": [{}], "default": conf}]}), vec!["rules[0].matches[0]"]),
            (
                json!({"rules": [{"matches": [caller], "default": conf}]}),
                vec!["rules[0].default.idleTimeout"],
            ),
            (
                json!({"rules": [{"matches": [caller], "default": {"connectionTimeout": "1s", "http": {
                    "requestTimeout": "1s", "maxStreamDuration": "1s", "maxConnectionDuration": "1s", "requestHeadersTimeout": "1s"}}}]}),
                vec![
                    "rules[0].default.connectionTimeout",
                    "rules[0].default.http.requestHeadersTimeout",
                    "rules[0].default.http.maxStreamDuration",
                    "rules[0].default.http.maxConnectionDuration",
                ],
            ),
        ] {
            assert_eq!(canonical(spec.clone()).unwrap_err(), want, "{spec}");
        }
    }
}
