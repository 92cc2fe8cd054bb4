//! Zone: a part of the deployment with a control plane of its own. Absent `enabled` means enabled.

use serde::{Deserialize, Serialize};

use super::ResourceSpec;
use crate::validate::FieldViolations;

/// A part of the deployment with its own control plane, such as a Kubernetes cluster or a group of machines.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Zone {
    /// Whether other zones get this zone's services. Default: true.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub enabled: Option<bool>,
}

impl Zone {
    pub fn is_enabled(&self) -> bool {
        self.enabled.unwrap_or(true)
    }
}

impl ResourceSpec for Zone {
    fn validate(&self, _: &mut FieldViolations) {}
}
