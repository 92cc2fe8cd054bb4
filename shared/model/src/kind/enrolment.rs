//! Enrolment: admits one machine, or a limited number of machines of one workload. A machine exchanges the enrolment token for the credential of a zone or a workload.
//!
//! Only a digest of the token's secret is stored. The kind is specific to Ursa and is not synced.

use serde::{Deserialize, Serialize};

use super::ResourceSpec;
use crate::{Timestamp, validate::FieldViolations};

/// The record of an enrolment token, with which a machine joins as a zone or a workload.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Enrolment {
    /// Whether the machine joins as a zone or as a workload.
    pub purpose: EnrolmentPurpose,
    /// The name of the zone or workload.
    pub name: String,
    /// The workload's mesh.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mesh: Option<String>,
    /// SHA-256 of the secret, in hexadecimal digits.
    pub digest: String,
    /// When the token expires (RFC 3339).
    pub expires: String,
    /// URLs of the control plane, as the machine reaches it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<String>,
    /// Allows the joining machine to replace a machine that is online under the same name.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replace: bool,
    /// The machine that used the token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used: Option<EnrolmentUse>,
    /// The number of machines that may join, if it is more than one. Each machine that joins gets a separate Enrolment, which records the machine in `used`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machines: Option<u32>,
}

/// Maximum number of machines that join with one token.
pub const MAX_MACHINES: u32 = 10_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "Purpose")]
pub enum EnrolmentPurpose {
    #[default]
    Zone,
    Workload,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct EnrolmentUse {
    /// The id that the machine chose for itself. If the enrolment response was lost, only the machine with this id may repeat the enrolment
    /// request.
    pub installation: String,
    /// When the token was used (RFC 3339).
    pub at: String,
    /// The address that the request came from.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub from: String,
}

impl Enrolment {
    pub fn has_ended(&self, now: Timestamp) -> bool {
        Timestamp::parse_rfc3339(&self.expires).is_none_or(|expires| expires <= now)
    }
}

impl ResourceSpec for Enrolment {
    fn validate(&self, out: &mut FieldViolations) {
        if self.name.is_empty() {
            out.add("name", "cannot be empty");
        }
        if self.digest.len() != 64 || !self.digest.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            out.add("digest", "must be a SHA-256 digest in 64 hexadecimal digits");
        }
        if Timestamp::parse_rfc3339(&self.expires).is_none() {
            out.add("expires", "must be a time such as 2030-01-31T12:00:00Z");
        }
    }
}
