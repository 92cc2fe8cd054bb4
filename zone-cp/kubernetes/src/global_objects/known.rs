//! Records in the cluster which global objects it has had, so that a restore of etcd deletes no resource.
//!
//! A restored cluster lacks the objects that are newer than its snapshot, and so does its record. A deleted object is still in the record.
//!
//! Invariant: an object is recorded before its resource is written.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::{
    Api,
    api::{Patch, PatchParams},
};
use serde::{Deserialize, Serialize};
use serde_json::json;
use ursa_api::owned::OwnedResources;
use ursa_model::{ResourceKey, hash::hashed};

use crate::objects::STATE;

/// The record's key in the zone's ConfigMap.
const KEY: &str = "globalObjects";
/// The field manager of that key. Server-side apply removes the other keys of the same manager, so the mirror has another.
const MANAGER: &str = "ursa-global-objects";

/// The global objects that the cluster has had, as long as their resources exist.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KnownObjects {
    /// The history of the global control plane when the record was written.
    history: String,
    /// A hash of each resource's key. A ConfigMap has room for over 50,000.
    keys: BTreeSet<String>,
}

fn hash(key: &ResourceKey) -> String {
    hashed(key.mesh(), "", &[&key.to_string()])
}

impl KnownObjects {
    pub(super) fn contains(&self, key: &ResourceKey) -> bool {
        self.keys.contains(&hash(key))
    }

    /// Returns the record with the cluster's present objects, and without the objects whose resources are gone.
    pub(super) fn next<'a>(&self, objects: impl Iterator<Item = &'a ResourceKey>, global: &OwnedResources) -> Self {
        // A restored global control plane has resources again whose objects were deleted. They must be deleted once more.
        let is_restored = !self.history.is_empty() && self.history != global.history;
        let rollouts = global.rollouts.iter().filter(|rollout| rollout.status.phase.is_active());
        let in_rollouts = rollouts.flat_map(|rollout| rollout.changes.iter().filter_map(|change| change.key(&rollout.mesh)));
        let stored = global.resources.iter().map(|stored| stored.key.clone()).chain(in_rollouts);
        let kept = stored.filter(|key| is_restored || self.contains(key)).map(|key| hash(&key));
        Self {
            history: global.history.clone(),
            keys: objects.map(hash).chain(kept).collect(),
        }
    }

    /// Reads the record. A missing or unreadable one is empty, which deletes nothing.
    pub(super) async fn read(maps: &Api<ConfigMap>) -> kube::Result<Self> {
        let text = maps.get_opt(STATE).await?.and_then(|map| map.data?.remove(KEY));
        Ok(text.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default())
    }

    pub(super) async fn write(&self, maps: &Api<ConfigMap>) -> kube::Result<()> {
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": STATE}, "data": {KEY: json!(self).to_string()}});
        let params = PatchParams::apply(MANAGER).force();
        maps.patch(STATE, &params, &Patch::Apply(map)).await.map(drop)
    }
}
