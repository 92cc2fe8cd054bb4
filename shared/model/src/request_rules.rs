//! Fallback policies for zones that cannot authorize individual requests: Kuma, and Ursa versions without path permissions and external authorization. Such a
//! zone would ignore the unknown fields, and so allow too much. It gets a stricter policy instead. The table of capabilities
//! decides which zone that is.

use serde_json::Value;

use crate::{
    Kind,
    kind::{
        caller::{SpiffeIdMatch, SpiffeIdMatchType},
        mesh_http_route::{HttpRouteConf, MeshHTTPRoute},
        mesh_jwt::MeshJwt,
        mesh_traffic_permission::{MeshTrafficPermission, PermissionConf, PermissionMatch, PermissionRule},
    },
};

/// The characters with which a trust domain can begin (SPIFFE-ID standard, 2.1).
const FIRST_CHARACTERS: &str = "abcdefghijklmnopqrstuvwxyz0123456789-._";

/// An audience that no token has.
pub(crate) const NO_AUDIENCE: &str = "ursa:this-zone-cannot-check-claims";

/// The form in which KDS sends a policy to a zone that cannot authorize single requests.
#[derive(Debug, PartialEq)]
pub enum OldZonePolicyFallback {
    /// The policy is sent unchanged, because it has no rules for individual requests.
    Unchanged,
    Stricter(Value),
    /// The policy is not sent to the zone, because it contains only entries that allow specific requests.
    Withheld,
}

/// Returns the form in which a policy is sent to a zone that cannot authorize individual requests.
pub fn fallback(kind: Kind, spec: &Value) -> OldZonePolicyFallback {
    let stricter = match kind {
        Kind::MeshTrafficPermission => serde::Deserialize::deserialize(spec).ok().and_then(permission),
        Kind::MeshHTTPRoute => serde::Deserialize::deserialize(spec).ok().and_then(route),
        Kind::MeshJWT => serde::Deserialize::deserialize(spec).ok().and_then(tokens),
        _ => None,
    };
    stricter.unwrap_or(OldZonePolicyFallback::Unchanged)
}

fn stricter(spec: &impl serde::Serialize) -> OldZonePolicyFallback {
    serde_json::to_value(spec).map_or(OldZonePolicyFallback::Withheld, OldZonePolicyFallback::Stricter)
}

/// Builds the stricter form of a permission. Entries that allow only specific requests are removed. A caller that is denied some requests
/// is denied all requests. A rule with external authorization denies every caller.
fn permission(mut policy: MeshTrafficPermission) -> Option<OldZonePolicyFallback> {
    policy.rules.iter().find(|rule| rule.default.decides_requests())?;
    let mut denies_everybody = false;
    for PermissionRule { default: lists } in &mut policy.rules {
        denies_everybody |= lists.external_auth.take().is_some();
        denies_everybody |= lists.deny.iter().any(|entry| entry.names_requests() && !entry.names_callers());
        lists.allow.retain(|entry| !entry.names_requests());
        lists.allow_with_shadow_deny.retain(|entry| !entry.names_requests());
        lists.deny.retain(PermissionMatch::names_callers);
        for entry in &mut lists.deny {
            (entry.method, entry.path, entry.grpc) = (None, None, None);
        }
    }
    if denies_everybody {
        let default = PermissionConf {
            deny: everybody(),
            ..PermissionConf::default()
        };
        policy.rules = vec![PermissionRule { default }];
    }
    policy.rules.retain(|rule| rule.default != PermissionConf::default());
    Some(if policy.rules.is_empty() {
        OldZonePolicyFallback::Withheld
    } else {
        stricter(&policy)
    })
}

/// Prefixes that together match every SPIFFE ID. Kuma refuses the prefix `spiffe://` alone.
fn everybody() -> Vec<PermissionMatch> {
    let entry = |first| PermissionMatch {
        spiffe_id: Some(SpiffeIdMatch {
            kind: SpiffeIdMatchType::Prefix,
            value: format!("spiffe://{first}"),
        }),
        ..PermissionMatch::default()
    };
    FIRST_CHARACTERS.chars().map(entry).collect()
}

/// Makes each provider that requires claims refuse every token.
fn tokens(mut policy: MeshJwt) -> Option<OldZonePolicyFallback> {
    let mut is_changed = false;
    let providers = policy.rules.iter_mut().flat_map(|rule| rule.default.providers.iter_mut().flatten());
    for provider in providers.filter(|provider| !provider.claims.is_empty()) {
        is_changed = true;
        provider.claims.clear();
        provider.audiences = vec![NO_AUDIENCE.to_owned()];
    }
    is_changed.then(|| stricter(&policy))
}

/// Removes the backends of each rule that has external authorization. The rule keeps its matches, so the gateway responds to those requests with 500.
fn route(mut policy: MeshHTTPRoute) -> Option<OldZonePolicyFallback> {
    let mut is_changed = false;
    let rules = policy.to.iter_mut().flat_map(|to| &mut to.rules);
    for rule in rules.filter(|rule| rule.default.external_auth().next().is_some()) {
        is_changed = true;
        rule.default = HttpRouteConf {
            filters: Some(Vec::new()),
            backend_refs: Some(Vec::new()),
            ..HttpRouteConf::default()
        };
    }
    is_changed.then(|| stricter(&policy))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn id(name: &str) -> Value {
        json!({"type": "Exact", "value": format!("spiffe://td/{name}")})
    }

    fn of(lists: Value) -> OldZonePolicyFallback {
        fallback(Kind::MeshTrafficPermission, &json!({"rules": [{"default": lists}]}))
    }

    fn auth() -> Value {
        json!({"backendRef": {"kind": "MeshService", "labels": {"app": "opa"}}, "protocol": "GRPC"})
    }

    #[test]
    fn fallback_permission_allows_less_and_denies_more() {
        assert_eq!(of(json!({"allow": [{"spiffeID": id("a")}]})), OldZonePolicyFallback::Unchanged);
        assert_eq!(
            of(json!({"allow": [{"spiffeID": id("a"), "method": "GET"}]})),
            OldZonePolicyFallback::Withheld
        );
        let mixed = of(json!({
            "allow": [{"spiffeID": id("a")}, {"spiffeID": id("b"), "grpc": {"service": "a.B"}}],
            "allowWithShadowDeny": [{"method": "GET"}],
            "deny": [{"spiffeID": id("c"), "method": "POST"}],
        }));
        let wanted = json!({"allow": [{"spiffeID": id("a")}], "deny": [{"spiffeID": id("c")}]});
        assert_eq!(mixed, OldZonePolicyFallback::Stricter(json!({"rules": [{"default": wanted}]})));
    }

    #[test]
    fn fallback_for_external_auth_or_blanket_denial_denies_everybody() {
        for lists in [
            json!({"externalAuth": auth(), "allow": [{"spiffeID": id("a")}]}),
            json!({"deny": [{"method": "DELETE"}]}),
        ] {
            let OldZonePolicyFallback::Stricter(spec) = of(lists) else {
                panic!("it is sent")
            };
            assert_eq!(spec["rules"][0]["default"]["deny"].as_array().unwrap().len(), 39);
            assert!(spec["rules"][0]["default"].get("allow").is_none());
            (Kind::MeshTrafficPermission.descriptor().canonical)(spec).unwrap();
        }
    }

    #[test]
    fn fallback_route_with_external_auth_has_no_backends() {
        let rule = |filters: Value| json!({"matches": [{}], "default": {"filters": filters, "backendRefs": [auth()["backendRef"]]}});
        let rules = [rule(json!([{"type": "ExternalAuth", "externalAuth": auth()}])), rule(json!([]))];
        let spec = json!({"to": [{"targetRef": {"kind": "MeshGateway", "labels": {"a": "b"}}, "rules": rules}]});
        let OldZonePolicyFallback::Stricter(spec) = fallback(Kind::MeshHTTPRoute, &spec) else {
            panic!("it is sent")
        };
        assert_eq!(spec["to"][0]["rules"][0]["default"], json!({"filters": [], "backendRefs": []}));
        assert_eq!(spec["to"][0]["rules"][1]["default"]["backendRefs"].as_array().unwrap().len(), 1);
    }
}
