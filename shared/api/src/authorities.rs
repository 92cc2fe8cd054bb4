//! The CAs of a mesh, and their rotations.
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use ursa_model::kind::ca_rotation::Step;
use ursa_questions::survey::ZoneAuthorities;
use ursa_traffic::picture::Missing;

/// The response of `GET /meshes/MESH/_authorities`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Authorities {
    pub zones: Vec<ZoneAuthorities>,
    pub missing: Vec<Missing>,
    pub rotations: Vec<Rotation>,
    pub warnings: Vec<String>,
}

/// The rotation of one MeshIdentity's CAs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Rotation {
    pub identity: String,
    pub step: Step,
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
pub struct Obstacles {
    pub dry_run: bool,
    pub waits_for: Vec<String>,
    pub without: BTreeSet<String>,
}

/// The response of a request that starts, changes or aborts a CA rotation.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct RotationResult {
    pub step: Step,
    pub message: String,
    pub revision: u64,
}
