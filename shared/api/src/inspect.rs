//! The responses of Kuma's inspect routes. Origins are ordered from lowest to highest precedence. A `conf` has the form of the field
//! `default` in its kind of policy. Source: Kuma, `api/openapi/specs/api.yaml`.
use serde::{Deserialize, Serialize};
use serde_json::Value;
use ursa_model::{Labels, Resource};

/// The identity of a resource.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
#[schemars(rename = "Meta")]
pub struct ResourceMeta {
    #[serde(rename = "type")]
    pub kind: String,
    pub mesh: String,
    pub name: String,
    pub labels: Labels,
}

impl ResourceMeta {
    pub fn of(resource: &Resource) -> Self {
        Self {
            kind: resource.kind().name().to_owned(),
            mesh: resource.mesh().to_owned(),
            name: resource.name().to_owned(),
            labels: resource.labels.clone(),
        }
    }
}

/// The response of `_rules`: the merged result of all policies for one proxy.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "Rules")]
pub struct InspectedRules {
    pub resource: ResourceMeta,
    pub rules: Vec<KindRules>,
    pub http_matches: Vec<HttpMatch>,
    pub warnings: Vec<String>,
}

/// The rules that result from the policies of one kind.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct KindRules {
    #[serde(rename = "type")]
    pub kind: String,
    pub to_resource_rules: Vec<DestinationRule>,
    pub inbound_rules: Vec<InspectedInboundRules>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proxy_rule: Option<InspectedProxyRule>,
    pub warnings: Vec<String>,
}

/// The merged configuration for a destination, a port or a route.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct DestinationRule {
    pub resource_meta: ResourceMeta,
    pub resource_section_name: String,
    #[serde(flatten)]
    pub rule: InspectedRule,
}

/// The rules for one inbound or listener.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
#[schemars(rename = "InboundRules")]
pub struct InspectedInboundRules {
    pub inbound: InspectedInbound,
    pub rules: Vec<InspectedRule>,
}

/// An inbound or a listener.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
#[schemars(rename = "Inbound")]
pub struct InspectedInbound {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    pub port: u32,
    pub tags: Labels,
}

/// A configuration, with the policy rules that it comes from.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
#[schemars(rename = "Rule")]
pub struct InspectedRule {
    pub conf: Vec<Value>,
    pub origin: Vec<InspectedRuleOrigin>,
    #[serde(rename = "match", skip_serializing_if = "Option::is_none")]
    pub matching: Option<Value>,
}

/// One rule of a policy.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "RuleOrigin")]
pub struct InspectedRuleOrigin {
    pub resource_meta: ResourceMeta,
    pub rule_index: usize,
}

/// The merged configuration for a proxy as a whole.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
#[schemars(rename = "ProxyRule")]
pub struct InspectedProxyRule {
    pub conf: Value,
    pub origin: Vec<ResourceMeta>,
}

/// The conditions of a MeshHTTPRoute rule. Kuma uses their hash as the name of the route.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct HttpMatch {
    pub hash: String,
    #[serde(rename = "match")]
    pub matching: Value,
}

/// The response of `_policies`, with one item for each kind of policy.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
#[schemars(rename = "Policies")]
pub struct InspectedPolicies {
    pub policies: Vec<PolicyConf>,
}

/// The response of `_routes`, with one item for each kind of route.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
#[schemars(rename = "Routes")]
pub struct InspectedRoutes {
    pub routes: Vec<PolicyConf>,
}

/// The result of the policies of one kind: `rules` for an inbound and for routes, otherwise `conf`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct PolicyConf {
    pub kind: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub conf: Option<Value>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub rules: Vec<InspectedRuleConf>,
    pub origins: Vec<PolicyOrigin>,
}

/// One rule for an inbound or of a route.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
#[schemars(rename = "RuleConf")]
pub struct InspectedRuleConf {
    pub kri: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub matches: Option<Value>,
    pub conf: Value,
}

/// A policy that contributes to a configuration.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct PolicyOrigin {
    pub kri: String,
}

/// The response of `_layout`: the ports of a proxy, its possible destinations, and its identity.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "Layout")]
pub struct ProxyLayout {
    pub kri: String,
    pub labels: Labels,
    pub inbounds: Vec<LayoutPort>,
    pub listeners: Vec<LayoutPort>,
    pub outbounds: Vec<LayoutPort>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub spiffe_id: Option<String>,
}

/// An inbound or outbound, which has a protocol, or a listener, which has a type.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "Port")]
pub struct LayoutPort {
    pub kri: String,
    pub port: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub protocol: Option<String>,
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    pub proxy_resource_name: String,
}

/// The response of `_hostnames`. As in Kuma, `items` is null instead of empty.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
#[schemars(rename = "Hostnames")]
pub struct HostnameList {
    pub total: usize,
    pub items: Option<Vec<ServiceHostname>>,
}

/// A host name of a service, and the zones in which it is valid.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
#[schemars(rename = "Hostname")]
pub struct ServiceHostname {
    pub hostname: String,
    pub zones: Vec<HostnameZone>,
}

/// A zone in which a host name is valid.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct HostnameZone {
    pub name: String,
}
