//! The responses of writes.
use serde::{Deserialize, Serialize};
use ursa_model::kind::{enrolment::EnrolmentPurpose, rollout::RolloutStatus};
use ursa_questions::survey::{ZoneChangePlan, ZoneReplies};

use crate::history::ChangeWithValues;

/// The response of a PUT or DELETE of one resource.
#[derive(Clone, Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct WriteResult {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The response of `POST /changesets`.
#[derive(Clone, Debug, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ChangesetResult<T = ChangeWithValues> {
    pub history: String,
    /// The new revision. After a dry run, or if nothing changed, it is the newest existing revision.
    pub revision: u64,
    pub dry_run: bool,
    /// The changes. Only a dry run shows the resources' content.
    pub changes: Vec<T>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub plan: Option<ChangePlan>,
    /// In a dry run with `force=true`: the rollouts that the write would abort, as `mesh/name`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aborts_rollouts: Vec<String>,
}

/// The effect that a change would have on the proxies of each zone.
#[derive(Clone, Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
#[schemars(rename = "Plan")]
pub struct ChangePlan {
    pub hash: String,
    #[serde(flatten)]
    pub survey: ZoneReplies<ZoneChangePlan>,
}

/// The response of a request that starts or controls a rollout.
#[derive(Clone, Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct RolloutResult {
    pub name: String,
    pub status: Option<RolloutStatus>,
    pub revision: u64,
    pub warnings: Vec<String>,
}

/// The response of `POST /enrolments`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct EnrolmentToken {
    pub id: String,
    pub expires: String,
    pub token: String,
}

/// The token of an enrolled machine, and how the machine reaches its control plane.
#[derive(Clone, Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "Credential")]
pub struct MachineCredential {
    pub kind: EnrolmentPurpose,
    pub name: String,
    pub mesh: Option<String>,
    pub ca: String,
    pub addresses: Vec<String>,
    pub token: String,
    pub valid_until: String,
}
