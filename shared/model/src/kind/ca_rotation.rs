//! CaRotation: tracks the replacement of the CAs that the zones generated for a MeshIdentity. The resource has the same name as that
//! identity.
//!
//! The kind is specific to Ursa. The global control plane writes the resource, and moves the rotation to the next step when the zones
//! report that this is safe.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::ResourceSpec;
use crate::{labels::is_label_value, validate::FieldViolations};

/// Label on the Secrets of a CA. Its value is the id of the rotation that created the CA.
pub const LABEL: &str = "ursa.io/ca-rotation";

/// The progress of replacing the generated CAs of a MeshIdentity. `ursactl ca rotate` creates it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CaRotation {
    /// The unique id of this rotation.
    pub id: String,
    /// The current step of the rotation.
    pub step: CaRotationStep,
    /// The zones that must issue certificates with their new CA. Each value is the fingerprint of the zone's new root, which all proxies trust.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub issuing: BTreeMap<String, String>,
    /// Zones that are excluded. The rotation does not wait for them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub without: BTreeSet<String>,
    /// Do not wait for offline proxies.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ignore_offline_proxies: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "RotationStep")]
pub enum CaRotationStep {
    /// Each zone makes a new CA, and adds its root to its MeshTrust.
    #[default]
    Trust,
    /// The zones in `issuing` replace their CA by the new one.
    Issue,
    /// Each zone removes its old root from its MeshTrust.
    Retire,
    Done,
    /// The rotation was aborted. If a zone does not issue certificates with its new CA yet, it deletes that CA. The other zones keep both
    /// the old and the new root.
    Aborted,
}

impl CaRotationStep {
    pub fn is_active(self) -> bool {
        !matches!(self, Self::Done | Self::Aborted)
    }
}

impl CaRotation {
    /// Describes the current step in a sentence.
    pub fn describe(&self) -> String {
        match self.step {
            CaRotationStep::Trust => "step 1 of 3: each zone makes a new CA, and all proxies get its root".to_owned(),
            CaRotationStep::Issue if self.issuing.len() == 1 => "step 2 of 3: 1 zone issues certificates with its new CA".to_owned(),
            CaRotationStep::Issue => format!("step 2 of 3: {} zones issue certificates with their new CAs", self.issuing.len()),
            CaRotationStep::Retire => "step 3 of 3: no proxy has an old certificate, and the old roots are removed".to_owned(),
            CaRotationStep::Done => "done: the new CAs issue, and the old roots are gone".to_owned(),
            CaRotationStep::Aborted => "aborted: zones that use their new CA keep it, and the old roots stay".to_owned(),
        }
    }
}

impl ResourceSpec for CaRotation {
    fn validate(&self, out: &mut FieldViolations) {
        if self.id.is_empty() || !is_label_value(&self.id) {
            out.add("id", "must be a label value, and not empty");
        }
    }
}
