//! MeshTrafficPermission: which callers and requests a proxy's inbounds let in. A proxy that has an identity denies every call that no permission allows.
//! Source: Kuma, `pkg/plugins/policies/meshtrafficpermission`.

use serde::{Deserialize, Serialize};

pub use self::access::{GrpcCallMatch, PermissionMatch, RequestPathMatch, RequestPathType};
pub use super::caller::{
    CallerMatch, MAX_MATCHES, MAX_SPIFFE_ID, SniMatch, SniMatchType, SpiffeIdMatch, SpiffeIdMatchType, check_spiffe_id,
};
use super::{
    ResourceSpec,
    caller::warn_of_callers,
    common::{TargetKind, TargetRef, validate_len, validate_target_ref},
    external_auth::ExternalAuth,
    literal::Patterns,
};
use crate::validate::FieldViolations;

mod access;

/// The label of the policies that `ursactl deny` writes. All policies of one denial have the same value.
pub const DENIAL: &str = "ursa.io/denial";
/// With this label set to `true`, each exact SPIFFE ID in a policy's `deny` lists matches its path in every trust domain.
pub const DENY_IN_ALL_ZONES: &str = "ursa.io/deny-in-all-zones";
/// With this label set to `true`, a policy's `allowWithShadowDeny` reports only the callers that no other permission allows.
pub const AUDIT: &str = "ursa.io/audit";
/// Maximum number of rules of one policy.
const MAX_RULES: usize = 1024;

/// Says which callers may call a service. A proxy that has an identity refuses everybody until a policy allows them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MeshTrafficPermission {
    /// The proxies whose inbounds the policy applies to; absent means the whole mesh.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target_ref: Option<TargetRef>,
    /// The permissions for inbound traffic.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rules: Vec<PermissionRule>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PermissionRule {
    #[serde(default)]
    pub default: PermissionConf,
}

/// The callers that a rule allows or denies. A request matches a list if it matches any entry of that list. If a request is both allowed
/// and denied, it is denied.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PermissionConf {
    /// The callers and requests that are denied. A `deny` wins over every `allow`, even in another policy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub deny: Vec<PermissionMatch>,
    /// Callers that are allowed, but logged as if they were denied.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allow_with_shadow_deny: Vec<PermissionMatch>,
    /// The callers and requests that are allowed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allow: Vec<PermissionMatch>,
    /// An external authorization service. An HTTP request passes only if this service allows it too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub external_auth: Option<ExternalAuth>,
}

impl PermissionConf {
    /// Whether the rule authorizes individual requests, and not only callers.
    pub fn decides_requests(&self) -> bool {
        self.external_auth.is_some() || self.lists().iter().flat_map(|(_, list)| *list).any(PermissionMatch::names_requests)
    }

    /// Returns the lists `allow`, `allowWithShadowDeny` and `deny`, each with its field name.
    fn lists(&self) -> [(&'static str, &[PermissionMatch]); 3] {
        [
            ("allow", &self.allow),
            ("allowWithShadowDeny", &self.allow_with_shadow_deny),
            ("deny", &self.deny),
        ]
    }
}

impl MeshTrafficPermission {
    /// Finds the paths and header names that are written as patterns.
    fn patterns(&self) -> Patterns {
        let mut found = Patterns::default();
        for (i, PermissionRule { default: conf }) in self.rules.iter().enumerate() {
            for (field, list) in conf.lists() {
                let paths = list.iter().enumerate().filter_map(|(j, entry)| Some((j, entry.path.as_ref()?)));
                // Skip a path that `validate` refuses, so that it is reported once.
                for (j, path) in paths.filter(|(_, path)| path.check().is_ok()) {
                    found.path(format!("rules[{i}].default.{field}[{j}].path.value"), &path.value, "Prefix");
                }
            }
            if let Some(auth) = &conf.external_auth {
                auth.find_patterns(&format!("rules[{i}].default.externalAuth"), &mut found);
            }
        }
        found
    }
}

impl ResourceSpec for MeshTrafficPermission {
    fn validate(&self, out: &mut FieldViolations) {
        if let Some(target) = &self.target_ref {
            validate_target_ref(
                "targetRef",
                target,
                &[TargetKind::Mesh, TargetKind::Dataplane],
                !self.rules.is_empty(),
                out,
            );
        }
        if self.rules.is_empty() {
            out.add("rules", "policy must define rules");
        }
        validate_len("rules", &self.rules, MAX_RULES, out);
        for (i, rule) in self.rules.iter().enumerate() {
            let at = format!("rules[{i}].default");
            let conf = &rule.default;
            if let Some(auth) = &conf.external_auth {
                auth.validate(&format!("{at}.externalAuth"), false, out);
            } else if conf.deny.is_empty() && conf.allow.is_empty() && conf.allow_with_shadow_deny.is_empty() {
                out.add(at, "at least one of 'allow', 'allowWithShadowDeny', 'deny' has to be defined");
                continue;
            }
            for (field, list) in conf.lists() {
                validate_len(&format!("{at}.{field}"), list, MAX_MATCHES, out);
                for (j, caller) in list.iter().enumerate() {
                    caller.validate(&format!("{at}.{field}[{j}]"), out);
                }
            }
        }
    }

    fn validate_new(&self, out: &mut FieldViolations) {
        out.0.extend(self.patterns().refused.0);
        for (i, PermissionRule { default: conf }) in self.rules.iter().enumerate() {
            for (field, list) in conf.lists().into_iter().filter(|(field, _)| *field != "deny") {
                let ids = list
                    .iter()
                    .enumerate()
                    .filter_map(|(j, entry)| Some((j, entry.spiffe_id.as_ref()?)));
                for (j, SpiffeIdMatch { value, .. }) in ids.filter(|(_, id)| id.ends_within_segment()) {
                    out.add(
                        format!("rules[{i}].default.{field}[{j}].spiffeID.value"),
                        format!("is a prefix that also allows \"{value}-other\": write \"{value}/\" to match a path, or use type Exact"),
                    );
                }
            }
        }
    }

    fn warn(&self, out: &mut Vec<String>) {
        out.extend(self.patterns().warnings);
        for (i, PermissionRule { default: conf }) in self.rules.iter().enumerate() {
            for (field, list) in conf.lists() {
                let mut callers: Vec<CallerMatch> = list.iter().map(PermissionMatch::caller).collect();
                // `validate_new` reports these.
                for caller in callers.iter_mut().filter(|_| field != "deny") {
                    caller.spiffe_id.take_if(|id| id.ends_within_segment());
                }
                warn_of_callers(&format!("rules[{i}].default.{field}"), &callers, out);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::Kind;

    fn fields(spec: Value) -> Vec<String> {
        (Kind::MeshTrafficPermission.descriptor().canonical)(spec)
            .unwrap_err()
            .0
            .into_iter()
            .map(|v| v.field)
            .collect()
    }

    fn allow(caller: Value) -> Value {
        json!({"rules": [{"default": {"allow": [caller]}}]})
    }

    #[test]
    fn demo_permission_is_canonical() {
        let spec = json!({
            "targetRef": {"kind": "Dataplane", "labels": {"kuma.io/workload": "backend"}},
            "rules": [{"default": {"allow": [{"spiffeID": {"type": "Exact", "value": "spiffe://default.east.mesh.local/workload/frontend"}}]}}]
        });
        assert_eq!((Kind::MeshTrafficPermission.descriptor().canonical)(spec.clone()), Ok(spec));
    }

    #[test]
    fn valid_specs_are_accepted() {
        for caller in [
            json!({"spiffeID": {"type": "Prefix", "value": "spiffe://trust.domain"}}),
            json!({"spiffeID": {"type": "Exact", "value": "spiffe://td/ns/a-b/sa/c.d_E"}, "sni": {"type": "Exact", "value": "sni.msvc.default.west.backend.http"}}),
            json!({"spiffeID": {"type": "Prefix", "value": "spiffe://td/ns/shop/"}}),
            json!({"spiffeID": {"type": "Prefix", "value": "spiffe://td/"}}),
            json!({"sni": {"type": "Exact", "value": "a.b"}, "unknown": 1}),
        ] {
            (Kind::MeshTrafficPermission.descriptor().canonical)(allow(caller)).unwrap();
        }
        (Kind::MeshTrafficPermission.descriptor().canonical)(json!({
            "targetRef": {"kind": "Dataplane", "sectionName": "http"},
            "rules": [{"default": {"deny": [{"sni": {"type": "Exact", "value": "a"}}]}}]
        }))
        .unwrap();
    }

    #[test]
    fn allowed_prefix_that_ends_mid_segment_is_refused_if_new() {
        for (list, kind, value, is_refused) in [
            ("allow", "Prefix", "spiffe://td/workload/shop", true),
            ("allow", "Prefix", "spiffe://td/workload/shop-", true),
            ("allowWithShadowDeny", "Prefix", "spiffe://td/ns", true),
            ("allow", "Prefix", "spiffe://td/ns/shop/", false),
            ("allow", "Prefix", "spiffe://td/", false),
            ("allow", "Prefix", "spiffe://default.", false),
            ("allow", "Exact", "spiffe://td/workload/shop", false),
            ("deny", "Prefix", "spiffe://td/workload/shop", false),
        ] {
            let spec = json!({"rules": [{"default": {list: [{"spiffeID": {"type": kind, "value": value}}]}}]});
            let written = Kind::MeshTrafficPermission.written(&spec).unwrap();
            assert_eq!(!written.harmful.is_empty(), is_refused, "{spec}");
            assert_eq!((Kind::MeshTrafficPermission.descriptor().canonical)(spec), Ok(written.spec));
        }
    }

    #[test]
    fn denied_prefix_that_ends_mid_segment_gets_a_warning() {
        let warnings = |kind: &str, value: &str| {
            let deny = json!([{"spiffeID": {"type": kind, "value": value}}]);
            let written = Kind::MeshTrafficPermission.written(&json!({"rules": [{"default": {"deny": deny}}]}));
            written.unwrap().warnings
        };
        assert_eq!(
            warnings("Prefix", "spiffe://td/ns/shop"),
            [
                "rules[0].default.deny[0].spiffeID.value is a prefix that also matches \"spiffe://td/ns/shop-other\": \
              write \"spiffe://td/ns/shop/\" to match a path, or use type Exact"
            ]
        );
        assert_eq!(warnings("Prefix", "spiffe://td").len(), 1);
        for (kind, value) in [
            ("Prefix", "spiffe://td/ns/shop/"),
            ("Prefix", "spiffe://default."),
            ("Exact", "spiffe://td/ns/shop"),
        ] {
            assert_eq!(warnings(kind, value), Vec::<String>::new(), "{value}");
        }
    }

    #[test]
    fn path_that_no_request_can_match_is_rejected() {
        let path = |value: &str| allow(json!({"path": {"type": "Prefix", "value": value}}));
        for good in ["/", "/api/", "/users/@me", "/caf\u{e9}/a b"] {
            (Kind::MeshTrafficPermission.descriptor().canonical)(path(good)).unwrap();
        }
        for bad in [
            "", "admin", "/admin/*", "/a/{id}", "/a%2Fb", "/a?b", "/a;b", "/a//b", "/a/../b", "/a ", "/a\\b",
        ] {
            assert_eq!(fields(path(bad)), ["rules[0].default.allow[0].path.value"], "{bad}");
        }
        for (entry, field) in [
            (json!({"method": "get"}), "method"),
            (json!({"grpc": {"service": "/shop.Cart"}}), "grpc.service"),
            (json!({"grpc": {"service": "shop.Cart", "method": "*"}}), "grpc.method"),
            (json!({"grpc": {"service": "shop.Cart"}, "method": "POST"}), "grpc"),
        ] {
            assert_eq!(fields(allow(entry)), [format!("rules[0].default.allow[0].{field}")]);
        }
    }

    #[test]
    fn external_authorization_names_its_faulty_field() {
        for (field, value) in [
            ("timeout", json!("0s")),
            ("pathPrefix", json!("/check")),
            ("maxBodyBytes", json!(0)),
            ("protocol", json!("TCP")),
        ] {
            let mut auth = json!({"backendRef": {"kind": "MeshService", "labels": {"app": "opa"}}, "protocol": "GRPC"});
            auth[field] = value;
            let found = fields(json!({"rules": [{"default": {"externalAuth": auth}}]}));
            assert_eq!(found, [format!("rules[0].default.externalAuth.{field}")]);
        }
    }

    #[test]
    fn invalid_spec_error_names_the_field() {
        assert_eq!(fields(json!({})), ["rules"]);
        assert_eq!(fields(json!({"rules": []})), ["rules"]);
        assert_eq!(fields(json!({"rules": [{}]})), ["rules[0].default"]);
        assert_eq!(fields(json!({"rules": [{"default": {"allow": []}}]})), ["rules[0].default"]);
        assert_eq!(fields(allow(json!({}))), ["rules[0].default.allow[0]"]);
        assert_eq!(
            fields(allow(json!({"sni": {"type": "Exact", "value": ""}}))),
            ["rules[0].default.allow[0].sni.value"]
        );
        assert_eq!(
            fields(allow(json!({"sni": {"type": "Exact", "value": "*.a"}}))),
            ["rules[0].default.allow[0].sni.value"]
        );
        assert_eq!(
            fields(allow(json!({"sni": {"type": "Prefix", "value": "a"}}))),
            ["rules[0].default.allow[0].sni.type"]
        );
        assert_eq!(
            fields(allow(json!({"spiffeID": {"value": "spiffe://a"}}))),
            ["rules[0].default.allow[0].spiffeID.type"]
        );
        for bad in [
            "",
            "spiffe://",
            "spiffe:///a",
            "SPIFFE://a",
            "http://a/b",
            "spiffe://a/",
            "spiffe://a//b",
            "spiffe://a/../b",
            "spiffe://A/b",
            "spiffe://a/b c",
            "spiffe://a:8080/b",
            "spiffe://u@a/b",
            "spiffe://a/b?c",
        ] {
            assert_eq!(
                fields(allow(json!({"spiffeID": {"type": "Exact", "value": bad}}))),
                ["rules[0].default.allow[0].spiffeID.value"],
                "{bad}"
            );
        }
        for bad in ["spiffe:///", "spiffe://a//", "spiffe://a/b//", "spiffe://a/./"] {
            assert_eq!(
                fields(allow(json!({"spiffeID": {"type": "Prefix", "value": bad}}))),
                ["rules[0].default.allow[0].spiffeID.value"],
                "{bad}"
            );
        }
        let long = format!("spiffe://a/{}", "b".repeat(MAX_SPIFFE_ID));
        assert_eq!(
            fields(allow(json!({"spiffeID": {"type": "Prefix", "value": long}}))),
            ["rules[0].default.allow[0].spiffeID.value"]
        );
        assert_eq!(
            fields(
                json!({"targetRef": {"kind": "MeshService"}, "rules": [{"default": {"deny": [{"sni": {"type": "Exact", "value": "a"}}]}}]})
            ),
            ["targetRef.kind"]
        );
        assert_eq!(
            fields(json!({"targetRef": {"kind": "Mesh", "labels": {"a": "b"}, "sectionName": "x"}, "rules": [{"default": {}}]})),
            ["targetRef.labels", "targetRef.sectionName", "rules[0].default"]
        );
        let many = vec![json!({"sni": {"type": "Exact", "value": "a"}}); MAX_MATCHES + 1];
        assert_eq!(fields(json!({"rules": [{"default": {"deny": many}}]})), ["rules[0].default.deny"]);
    }
}
