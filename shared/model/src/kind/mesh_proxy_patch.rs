//! MeshProxyPatch: patches to a proxy's Envoy configuration. They are applied after all other policies. Source: Kuma, `pkg/plugins/policies/meshproxypatch`,
//! `pkg/plugins/policies/core/jsonpatch/validators`.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{
    ResourceSpec,
    common::{TargetKind, TargetRef, validate_len, validate_target_ref},
};
use crate::{envoy, labels::Labels, validate::FieldViolations};

/// Maximum number of modifications of a policy, and of JSON patches of one modification.
const MAX_ITEMS: usize = 256;
/// Longest `value`, in bytes.
const MAX_VALUE: usize = 64 * 1024;

/// Changes Envoy's configuration after all other policies are applied. Use it for what no other kind can do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MeshProxyPatch {
    /// The proxies that the policy applies to; absent means the whole mesh.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target_ref: Option<TargetRef>,
    /// The settings of the selected proxies.
    #[serde(default)]
    pub default: ProxyPatchConf,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ProxyPatchConf {
    /// The changes to the Envoy configuration. If several policies apply, their lists are concatenated, and the policy with the highest
    /// precedence comes last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub append_modifications: Option<Vec<EnvoyModification>>,
}

/// One change to the Envoy configuration. Exactly one of the fields is set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct EnvoyModification {
    /// Adds, removes or patches clusters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<EnvoyPatch<ClusterMatch>>,
    /// Adds, removes or patches listeners.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listener: Option<EnvoyPatch<ListenerMatch>>,
    /// Adds, removes or patches network filters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network_filter: Option<EnvoyPatch<FilterMatch>>,
    /// Adds, removes or patches HTTP filters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http_filter: Option<EnvoyPatch<FilterMatch>>,
    /// Adds, removes or patches virtual hosts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub virtual_host: Option<EnvoyPatch<VirtualHostMatch>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct EnvoyPatch<M> {
    /// Selects what to change. Absent means everything.
    #[serde(rename = "match", default = "Option::default", skip_serializing_if = "Option::is_none")]
    pub matching: Option<M>,
    /// The change. Add a filter with `AddFirst`, `AddBefore`, `AddAfter` or `AddLast`, and anything else with `Add`.
    pub operation: PatchOperation,
    /// An Envoy message, or a part of one, as YAML.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// JSON patches, which the operation Patch can use instead of `value`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub json_patches: Option<Vec<JsonPatch>>,
}

/// How a patch changes an Envoy resource. An operation that adds a filter also gives its position in the filter list. Other resources have
/// no order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PatchOperation {
    Add,
    Remove,
    Patch,
    AddFirst,
    AddBefore,
    AddAfter,
    AddLast,
}

/// Selects Envoy clusters. All fields that are set must match. `origin` selects clusters by their purpose, such as `inbound`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMatch {
    /// The part of the configuration, such as `inbound`, `outbound`, `transparent`, `ingress` or `egress`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<String>,
    /// The name of the cluster, as in Envoy's configuration dump.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListenerMatch {
    /// The part of the configuration, such as `inbound`, `outbound`, `transparent`, `ingress` or `egress`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<String>,
    /// The name of the listener, as in Envoy's configuration dump.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The tags that the listener must have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tags: Option<Labels>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FilterMatch {
    /// The part of the configuration, such as `inbound`, `outbound`, `transparent`, `ingress` or `egress`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<String>,
    /// The name of the filter, such as `envoy.filters.http.router`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The name of the filter's listener.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listener_name: Option<String>,
    /// The tags that the filter's listener must have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listener_tags: Option<Labels>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VirtualHostMatch {
    /// The part of the configuration, such as `inbound`, `outbound`, `transparent`, `ingress` or `egress`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<String>,
    /// The name of the virtual host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The name of the route configuration, without the part from `@` on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub route_configuration_name: Option<String>,
}

/// A JSON Patch operation (RFC 6902), applied to the JSON form of an Envoy message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JsonPatch {
    /// The operation.
    pub op: JsonOperation,
    /// The JSON pointer to the field to change, such as `/connectTimeout`.
    pub path: String,
    /// The new value, for `add` and `replace`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<Value>,
    /// The JSON pointer to the source, for `move` and `copy`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum JsonOperation {
    Add,
    Remove,
    Replace,
    Move,
    Copy,
}

impl JsonPatch {
    fn validate(&self, at: &str, out: &mut FieldViolations) {
        use JsonOperation::{Add, Copy, Move, Remove, Replace};
        match (self.op, &self.from) {
            (Move | Copy, None) => out.add(format!("{at}.from"), "must not be empty when \"op\" is one of: move, copy"),
            (Add | Remove | Replace, Some(_)) => out.add(format!("{at}.from"), "is allowed only when \"op\" is one of: move, copy"),
            _ => {}
        }
        match (self.op, &self.value) {
            (Add | Replace, None) => out.add(format!("{at}.value"), "must not be empty when \"op\" is one of: add, replace"),
            (Remove | Move | Copy, Some(_)) => out.add(format!("{at}.value"), "is allowed only when \"op\" is one of: add, replace"),
            _ => {}
        }
        if self.op == Remove && matches!(self.path.as_str(), "" | "/") {
            out.add(format!("{at}.path"), "root path cannot be removed");
        } else if !self.path.is_empty() && !self.path.starts_with('/') {
            out.add(format!("{at}.path"), "must begin with a slash");
        }
    }
}

impl<M> EnvoyPatch<M> {
    /// Validates one modification. `names_it` is true if its `match` includes a name. `is_filter` is true if it modifies a filter, whose
    /// position in the list matters.
    fn validate(&self, at: &str, names_it: bool, is_filter: bool, out: &mut FieldViolations) {
        use PatchOperation::{Add, AddAfter, AddBefore, AddFirst, AddLast, Patch, Remove};
        let available = if is_filter {
            "AddFirst, AddLast, AddBefore, AddAfter, Patch, Remove"
        } else {
            "Add, Patch, Remove"
        };
        if (self.operation == Add) == is_filter && !matches!(self.operation, Patch | Remove) {
            out.add(
                format!("{at}.operation"),
                format!("invalid operation. Available operations: {available}"),
            );
            return;
        }
        if is_filter && !names_it && matches!(self.operation, AddBefore | AddAfter | Patch) {
            out.add(format!("{at}.match.name"), "must be defined");
        }
        if self.value.as_ref().is_some_and(|value| value.len() > MAX_VALUE) {
            out.add(format!("{at}.value"), format!("must not be longer than {MAX_VALUE} bytes"));
        }
        let patches = self.json_patches.as_deref().unwrap_or_default();
        match self.operation {
            Add | AddFirst | AddLast | AddBefore | AddAfter if self.value.is_none() => out.add(format!("{at}.value"), "must be defined"),
            Remove if self.value.is_some() => out.add(format!("{at}.value"), "must not be defined"),
            Patch if self.value.is_some() != patches.is_empty() => {
                out.add(at, "must have exactly one defined: value, jsonPatches");
            }
            Patch => {
                validate_len(&format!("{at}.jsonPatches"), patches, MAX_ITEMS, out);
                for (i, patch) in patches.iter().enumerate() {
                    patch.validate(&format!("{at}.jsonPatches[{i}]"), out);
                }
            }
            _ => {}
        }
    }

    fn validate_value(&self, at: &str, message: &str, out: &mut FieldViolations) {
        if let Some(Err(why)) = self.value.as_ref().map(|value| envoy::from_yaml(message, value, true)) {
            out.add(format!("{at}.value"), format!("native Envoy resource is not valid: {why}"));
        }
    }
}

impl EnvoyModification {
    fn validate(&self, at: &str, out: &mut FieldViolations) {
        let Self {
            cluster,
            listener,
            network_filter,
            http_filter,
            virtual_host,
        } = self;
        let defined = [
            cluster.is_some(),
            listener.is_some(),
            network_filter.is_some(),
            http_filter.is_some(),
            virtual_host.is_some(),
        ];
        let defined = defined.into_iter().filter(|defined| *defined).count();
        if defined != 1 {
            let why = format!("exactly one modification can be defined at a time. Currently, {defined} modifications are defined");
            out.add(at, why);
            return;
        }
        let not_with_add = |field: &str, is_add: bool, is_set: bool, out: &mut FieldViolations| {
            if is_add && is_set {
                out.add(format!("{at}.{field}"), "must not be defined");
            }
        };
        if let Some(change) = cluster {
            not_with_add(
                "cluster.match",
                change.operation == PatchOperation::Add,
                change.matching.is_some(),
                out,
            );
            change.validate(&format!("{at}.cluster"), true, false, out);
        }
        if let Some(change) = listener {
            not_with_add(
                "listener.match",
                change.operation == PatchOperation::Add,
                change.matching.is_some(),
                out,
            );
            change.validate(&format!("{at}.listener"), true, false, out);
        }
        if let Some(change) = virtual_host {
            let has_name = change.matching.as_ref().is_some_and(|matching| matching.name.is_some());
            not_with_add("virtualHost.match.name", change.operation == PatchOperation::Add, has_name, out);
            change.validate(&format!("{at}.virtualHost"), has_name, false, out);
        }
        for (field, change) in [("networkFilter", network_filter), ("httpFilter", http_filter)] {
            if let Some(change) = change {
                let has_name = change.matching.as_ref().is_some_and(|matching| matching.name.is_some());
                change.validate(&format!("{at}.{field}"), has_name, true, out);
            }
        }
    }

    fn validate_value(&self, at: &str, out: &mut FieldViolations) {
        if let Some(change) = &self.cluster {
            change.validate_value(&format!("{at}.cluster"), envoy::CLUSTER, out);
        }
        if let Some(change) = &self.listener {
            change.validate_value(&format!("{at}.listener"), envoy::LISTENER, out);
        }
        if let Some(change) = &self.network_filter {
            change.validate_value(&format!("{at}.networkFilter"), envoy::NETWORK_FILTER, out);
        }
        if let Some(change) = &self.http_filter {
            change.validate_value(&format!("{at}.httpFilter"), envoy::HTTP_FILTER, out);
        }
        if let Some(change) = &self.virtual_host {
            change.validate_value(&format!("{at}.virtualHost"), envoy::VIRTUAL_HOST, out);
        }
    }
}

impl MeshProxyPatch {
    fn modifications(&self) -> impl Iterator<Item = (String, &EnvoyModification)> {
        let all = self.default.append_modifications.iter().flatten().enumerate();
        all.map(|(i, modification)| (format!("default.appendModifications[{i}]"), modification))
    }
}

impl ResourceSpec for MeshProxyPatch {
    fn validate(&self, out: &mut FieldViolations) {
        if let Some(target) = &self.target_ref {
            validate_target_ref("targetRef", target, &[TargetKind::Mesh, TargetKind::Dataplane], false, out);
        }
        let all = self.default.append_modifications.as_deref().unwrap_or_default();
        if all.is_empty() {
            out.add("default.appendModifications", "must not be empty");
        }
        validate_len("default.appendModifications", all, MAX_ITEMS, out);
        for (at, modification) in self.modifications() {
            modification.validate(&at, out);
        }
    }

    /// Checks the patches against Envoy's schema. This is done only for resources that users write, because another control plane may use a
    /// different Envoy version.
    fn validate_written(&self, _written: &Value, out: &mut FieldViolations) {
        for (at, modification) in self.modifications() {
            modification.validate_value(&at, out);
        }
    }
}

#[cfg(test)]
mod tests;
