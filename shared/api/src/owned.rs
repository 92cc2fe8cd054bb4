//! The resources that are stored at the global control plane, but owned by one zone's cluster.
use serde::{Deserialize, Serialize};
use serde_json::Value;
use ursa_model::{
    Labels, ResourceKey,
    kind::rollout::{RolloutChange, RolloutStatus},
};

use crate::applied::ZoneSyncState;

/// The response of `GET /zones/{name}/_owned`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
#[schemars(rename = "Owned")]
pub struct OwnedResources {
    pub history: String,
    pub revision: u64,
    pub resources: Vec<OwnedResource>,
    /// The rollouts that the zone has started, both running and finished ones.
    pub rollouts: Vec<OwnedRollout>,
    /// For each zone, the revisions that it has received and stored.
    pub zones: Vec<ZoneSyncState>,
}

/// A resource that the global control plane stores and one zone owns.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct OwnedResource {
    pub key: ResourceKey,
    pub labels: Labels,
    pub spec: Value,
    /// The revision that last changed the resource.
    pub revision: u64,
    /// Warnings about parts of the resource that have no effect.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Number of proxies that a policy selects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxies: Option<usize>,
}

/// A rollout that one zone has started, with the resource changes that it rolls out.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct OwnedRollout {
    pub mesh: String,
    pub name: String,
    pub changes: Vec<RolloutChange>,
    pub status: RolloutStatus,
}

impl OwnedRollout {
    /// Returns the rollout's change of a resource, if it has one.
    pub fn change(&self, key: &ResourceKey) -> Option<&RolloutChange> {
        let mut changes = self.changes.iter().filter(|_| self.mesh == key.mesh());
        changes.find(|change| change.kind == key.kind() && change.name == key.name())
    }
}
