//! The CAs of a mesh, and their rotations.
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use ursa_model::kind::ca_rotation::CaRotationStep;
use ursa_questions::survey::ZoneCaStatus;
use ursa_traffic::picture::MissingZone;

/// The response of `GET /meshes/MESH/_authorities`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "Authorities")]
pub struct MeshCaStatus {
    pub zones: Vec<ZoneCaStatus>,
    pub missing: Vec<MissingZone>,
    pub rotations: Vec<CaRotationView>,
    pub warnings: Vec<String>,
}

/// The rotation of one MeshIdentity's CAs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "Rotation")]
pub struct CaRotationView {
    pub identity: String,
    pub step: CaRotationStep,
    /// A description of the current step, for display.
    pub message: String,
    /// When the step began, in RFC 3339.
    pub since: String,
    pub waits_for: Option<String>,
    /// The zones that the CA rotation skips: it moves to the next step without waiting for them.
    pub without: BTreeSet<String>,
}

/// The response of a dry run of `POST /meshes/MESH/meshidentities/NAME/_rotation`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "Obstacles")]
pub struct RotationBlockers {
    pub dry_run: bool,
    pub waits_for: Vec<String>,
    pub without: BTreeSet<String>,
}

/// The response of a request that starts, changes or aborts a CA rotation.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct RotationResult {
    pub step: CaRotationStep,
    pub message: String,
    pub revision: u64,
}
