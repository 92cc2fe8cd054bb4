//! The record that tells a zone which of its policies come from a running rollout. The overlay sends it as a Config with the rollout's
//! resources, and deletes it when the rollout ends. No proxy's configuration depends on it.
//!
//! If the global control plane is restored from a backup without the rollout, the zone holds the record together with the policies. So it
//! can say that those policies were never stored.

use serde::{Deserialize, Serialize};
use ursa_model::{Resource, kind::rollout::RolloutChange, labels::WritingControlPlane};
use ursa_state::records::{self, InternalRecordKind, StoredRecord};

/// A running rollout, as its zones know it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RolloutRecord {
    pub mesh: String,
    pub name: String,
    /// The kind and the name of each resource that the rollout changes.
    pub changes: Vec<(String, String)>,
}

impl StoredRecord for RolloutRecord {
    const KIND: InternalRecordKind = InternalRecordKind::Rollout;
}

impl RolloutRecord {
    /// Builds the Config that holds the record of a stored rollout.
    pub(crate) fn config(rollout: &Resource, changes: &[RolloutChange]) -> Option<Resource> {
        let record = Self {
            mesh: rollout.mesh().to_owned(),
            name: rollout.name().to_owned(),
            changes: Vec::from_iter(changes.iter().map(|change| (change.kind.name().to_owned(), change.name.clone()))),
        };
        let name = Self::KIND.hashed(&record.mesh, &[&record.name]);
        let put = records::put(WritingControlPlane::Global, &name, &serde_json::to_string(&record).ok()?)?;
        Some(Resource::unstored(put.key, put.labels, put.spec))
    }

    /// Whether the rollout changes this resource of a zone.
    pub fn changes(&self, resource: &Resource) -> bool {
        let is_it = |(kind, name): &(String, String)| kind == resource.kind().name() && name == resource.display_name();
        resource.mesh() == self.mesh && self.changes.iter().any(is_it)
    }
}
