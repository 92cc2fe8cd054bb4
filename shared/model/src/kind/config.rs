//! Config: a named text value that control planes share, such as `kuma-cluster-id`. The REST API does not serve it.

use serde::{Deserialize, Serialize};

use super::ResourceSpec;
use crate::validate::FieldViolations;

/// Name of the Config that identifies the whole deployment.
pub const CLUSTER_ID: &str = "kuma-cluster-id";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Config {
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub config: String,
}

impl ResourceSpec for Config {
    fn validate(&self, _: &mut FieldViolations) {}
}
