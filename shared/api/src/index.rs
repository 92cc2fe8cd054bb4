//! Facts about a control plane and about its caller.
use serde::{Deserialize, Serialize};
use ursa_model::{Kind, kind::access_role::AccessRoleRule};

/// The response of `GET /`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "Index")]
pub struct ApiIndex {
    pub hostname: String,
    /// The product's name. It must be `Kuma`, or kumactl refuses to work.
    pub product: String,
    pub version: String,
    pub instance_id: String,
    pub cluster_id: String,
    pub gui: String,
    /// `global` or `zone`.
    pub mode: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub based_on_kuma: Option<String>,
}

/// The response of `GET /_links`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "Links")]
pub struct ExternalLinkList {
    pub items: Vec<ExternalLink>,
}

/// A link from a service to the user's own tools, such as logs or traces.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Link")]
pub struct ExternalLink {
    pub title: String,
    /// The address. The GUI replaces `{service}`, `{namespace}`, `{zone}` and `{mesh}` in it.
    pub url: String,
}

/// The response of `GET /who-am-i`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct WhoAmI {
    pub name: String,
    pub groups: Vec<String>,
    /// A warning if the caller's token lacks the configured groups claim.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The response of `GET /who-am-i/access`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
#[schemars(rename = "MyAccess")]
pub struct CurrentUserAccess {
    /// Whether the caller is an administrator, who may do everything.
    pub admin: bool,
    /// The rules of all the caller's roles.
    #[schemars(schema_with = "rules_schema")]
    pub rules: Vec<AccessRoleRule>,
    /// Whether the action in the query parameters is allowed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allowed: Option<bool>,
}

fn rules_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
    let role = Kind::AccessRole.schema();
    role["properties"]["rules"].clone().try_into().unwrap_or_default()
}
