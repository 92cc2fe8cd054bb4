//! Past changes and their rollback: `GET /_history` and `POST /_rollback`.
use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use ursa_model::ResourceKey;
use ursa_state::ChangeOperation;

/// The type and name of a resource.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "Name")]
pub struct TypedResourceName {
    #[serde(rename = "type")]
    pub kind: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub mesh: String,
    pub name: String,
}

impl From<&ResourceKey> for TypedResourceName {
    fn from(key: &ResourceKey) -> Self {
        Self {
            kind: key.kind().name().to_owned(),
            mesh: key.mesh().to_owned(),
            name: key.name().to_owned(),
        }
    }
}

impl fmt::Display for TypedResourceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let slash = if self.mesh.is_empty() { "" } else { "/" };
        write!(f, "{} {}{slash}{}", self.kind, self.mesh, self.name)
    }
}

/// A change of one resource, without the resource's content.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ChangeSummary {
    /// `create`, `update` or `delete`.
    pub operation: String,
    #[serde(flatten)]
    pub resource: TypedResourceName,
}

impl ChangeSummary {
    pub fn of(key: &ResourceKey, operation: ChangeOperation) -> Self {
        let operation = match operation {
            ChangeOperation::Create => "create",
            ChangeOperation::Update => "update",
            ChangeOperation::Delete => "delete",
        };
        Self {
            operation: operation.to_owned(),
            resource: key.into(),
        }
    }
}

/// A change of one resource, with its content before and after. `R` lets a control plane serialize borrowed resources.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct ChangeWithValues<R = Value> {
    #[serde(flatten)]
    pub named: ChangeSummary,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub before: Option<R>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub after: Option<R>,
}

/// One item of `GET /_history`: the changes of a revision.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "Revision")]
pub struct HistoryEntry {
    pub revision: u64,
    pub time: String,
    /// Who made the changes. Only administrators see this field.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub actor: String,
    pub changes: Vec<ChangeSummary>,
}

/// The response of `POST /_rollback`. Only a dry run shows the resources' content.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "RolledBack")]
pub struct RollbackResult<T> {
    pub history: String,
    /// The revision that was restored.
    pub to: u64,
    /// The revision that the rollback created. After a dry run, or if nothing had to change, this is the newest existing revision.
    #[serde(default)]
    pub revision: u64,
    #[serde(default)]
    pub dry_run: bool,
    pub changes: Vec<T>,
    #[serde(default)]
    pub skipped: Vec<SkippedResource>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The rollouts that this rollback would abort, as `mesh/name`. Set only in a dry run with `force=true`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aborts_rollouts: Vec<String>,
}

/// A resource that a rollback skipped, although it differs from the target revision.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct SkippedResource {
    #[serde(flatten)]
    pub resource: TypedResourceName,
    pub reason: String,
}

/// A response about a range of revisions: `GET /_changes` or `GET /_history`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "{T}Range")]
pub struct RevisionRange<T> {
    pub history: String,
    /// The oldest revision that can be read.
    pub oldest: u64,
    pub from: u64,
    pub to: u64,
    #[serde(flatten)]
    pub rest: T,
}
