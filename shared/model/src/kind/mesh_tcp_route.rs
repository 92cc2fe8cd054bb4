//! MeshTCPRoute: routes the TCP connections for a service to backend services. Source: Kuma, `pkg/plugins/policies/meshtcproute`.

use serde::{Deserialize, Serialize};

use super::{
    ResourceSpec,
    common::{MAX_ITEMS, TargetKind, TargetRef, validate_len, validate_target_ref},
    mesh_http_route::{BackendRef, validate::validate_route_target},
};
use crate::validate::FieldViolations;

/// Maximum number of backends of a rule.
const MAX_BACKENDS: usize = 256;

/// Distributes the connections to a service over backends. A MeshHTTPRoute for the same HTTP port wins.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MeshTCPRoute {
    /// The proxies whose outbound connections the policy applies to; absent means the whole mesh.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target_ref: Option<TargetRef>,
    /// The routes, by the destination that was called.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub to: Vec<TcpRouteTo>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TcpRouteTo {
    /// The services to which the routed connections are addressed, or the gateway at which the connections arrive.
    pub target_ref: TargetRef,
    /// The TLS server names (SNI) that the rule applies to. Only for gateways. Empty means all names of the gateway's listeners.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hostnames: Vec<String>,
    /// At most one rule, because connections have no attributes to match on.
    pub rules: Vec<TcpRouteRule>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TcpRouteRule {
    /// The action of the rule.
    #[serde(default)]
    pub default: TcpRouteConf,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TcpRouteConf {
    /// Where new connections go, by weight.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backend_refs: Option<Vec<BackendRef>>,
}

impl ResourceSpec for MeshTCPRoute {
    fn validate(&self, out: &mut FieldViolations) {
        if let Some(target) = &self.target_ref {
            validate_target_ref("targetRef", target, &[TargetKind::Mesh, TargetKind::Dataplane], false, out);
        }
        if self.to.is_empty() {
            out.add("to", "must have at least 1 item");
        }
        validate_len("to", &self.to, MAX_ITEMS, out);
        for (i, to) in self.to.iter().enumerate() {
            let at_gateway = validate_route_target(&format!("to[{i}]"), &to.target_ref, &to.hostnames, out);
            validate_len(&format!("to[{i}].rules"), &to.rules, 1, out);
            for (j, rule) in to.rules.iter().enumerate() {
                let at = format!("to[{i}].rules[{j}].default.backendRefs");
                let backends = rule.default.backend_refs.as_deref().unwrap_or_default();
                if backends.is_empty() {
                    out.add(&at, "must be defined");
                }
                validate_len(&at, backends, MAX_BACKENDS, out);
                for (k, backend) in backends.iter().enumerate() {
                    backend.validate(&format!("{at}[{k}]"), at_gateway, out);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::Kind;

    fn canonical(spec: Value) -> Result<Value, Vec<String>> {
        (Kind::MeshTCPRoute.descriptor().canonical)(spec).map_err(|v| v.0.into_iter().map(|v| v.field).collect())
    }

    #[test]
    fn spec_with_every_field_round_trips() {
        let backend = json!({"kind": "MeshService", "labels": {"a": "b"}, "port": 1, "weight": 9});
        let external = json!({"kind": "MeshExternalService", "labels": {"a": "b"}, "weight": 1});
        let rules = json!([{"default": {"backendRefs": [backend, external]}}]);
        let to = json!({"targetRef": {"kind": "MeshMultiZoneService", "labels": {"a": "b"}, "sectionName": "c"}, "rules": rules});
        let spec = json!({"targetRef": {"kind": "Dataplane", "labels": {"a": "b"}}, "to": [to]});
        assert_eq!(canonical(spec.clone()), Ok(spec));
    }

    #[test]
    fn invalid_spec_error_names_the_field() {
        let service = json!({"kind": "MeshService", "labels": {"a": "b"}});
        let of = |rules: Value| json!({"to": [{"targetRef": service, "rules": rules}]});
        let good = json!({"default": {"backendRefs": [service]}});
        for (spec, want) in [
            (json!({}), "to"),
            (
                json!({"to": [{"targetRef": {"kind": "Mesh"}, "rules": []}]}),
                "to[0].targetRef.kind",
            ),
            (of(json!([good, good])), "to[0].rules"),
            (of(json!([{}])), "to[0].rules[0].default.backendRefs"),
            (
                of(json!([{"default": {"backendRefs": [{"kind": "MeshService"}]}}])),
                "to[0].rules[0].default.backendRefs[0].labels",
            ),
            (
                of(json!([{"default": {"backendRefs": [{"kind": "MeshMultiZoneService", "labels": {"a": "b"}}]}}])),
                "to[0].rules[0].default.backendRefs[0].port",
            ),
        ] {
            assert_eq!(canonical(spec.clone()).unwrap_err(), [want], "{spec}");
        }
    }
}
