//! The response types that show which zones have stored a revision.
use serde::{Deserialize, Serialize};

/// The response of `GET /zones/_applied`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Applied {
    pub history: String,
    pub revision: u64,
    /// Whether every connected zone that reports its progress has stored the revision.
    pub applied: bool,
    pub zones: Vec<ZoneState>,
}

/// How far one zone has received and stored the revisions of the global control plane.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ZoneState {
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
    /// Whether the zone has stored the requested revision.
    pub applied: bool,
}

impl ZoneState {
    /// Whether the zone is online and reports its progress, but has not stored the revision yet.
    pub fn is_pending(&self) -> bool {
        self.online && self.reports && !self.applied
    }
}
