//! The response types that show which zones have stored a revision.
use serde::{Deserialize, Serialize};

use crate::history::TypedResourceName;

/// The response of `GET /zones/_applied`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "Applied")]
pub struct ZoneSyncStateList {
    pub history: String,
    pub revision: u64,
    /// Whether every connected zone that reports its progress has stored the revision.
    pub applied: bool,
    pub zones: Vec<ZoneSyncState>,
}

/// How far one zone has received and stored the revisions of the global control plane.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "ZoneState")]
pub struct ZoneSyncState {
    pub name: String,
    /// Whether the zone is connected and not disabled.
    pub online: bool,
    /// Whether the zone reports what it has stored. Kuma's zones do not.
    pub reports: bool,
    /// All changes up to this revision were sent to the zone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sent: Option<u64>,
    /// The zone has stored everything up to this revision.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stored: Option<u64>,
    /// Whether the zone has stored the requested revision, except for the resources in `refused`.
    pub applied: bool,
    /// The resources that the zone refuses now. It keeps their last accepted versions.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub refused: Vec<ZoneRejectedResource>,
    /// Whether the zone refuses more resources than `refused` lists.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub refuses_more: bool,
}

/// A resource that a zone refuses to store. The name is empty for a type that only administrators may read.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
#[schemars(rename = "ZoneRefusal")]
pub struct ZoneRejectedResource {
    #[serde(flatten)]
    pub resource: TypedResourceName,
    /// The revision that has written the resource.
    pub revision: u64,
}

impl ZoneRejectedResource {
    /// Whether this refusal is about `resource`, or may be, because its name is hidden.
    pub fn may_be(&self, resource: &TypedResourceName) -> bool {
        let TypedResourceName { kind, mesh, name } = &self.resource;
        *kind == resource.kind && *mesh == resource.mesh && (name.is_empty() || *name == resource.name)
    }
}

impl ZoneSyncState {
    /// Whether the zone is online and reports its progress, but has not stored the revision yet.
    pub fn is_pending(&self) -> bool {
        self.online && self.reports && !self.applied
    }

    /// Returns a sentence for each refusal that `is_meant` selects. A zone that lacks the revision has none, because they may be outdated.
    pub fn refusals(&self, is_meant: impl Fn(&ZoneRejectedResource) -> bool) -> Vec<String> {
        let meant = self.refused.iter().filter(|one| is_meant(one)).map(|one| one.resource.to_string());
        let more = self.refuses_more.then(|| "more resources than it can list".to_owned());
        let all = meant.chain(more).filter(|_| self.applied);
        all.map(|what| format!("zone {} refuses {what}", self.name)).collect()
    }
}
