//! Workload: the proxies of a zone whose Dataplanes share a value of the label `kuma.io/workload`. Only zones create Workloads.
//! Source: Kuma, `pkg/core/resources/apis/workload`.

use serde::{Deserialize, Serialize};

use super::ResourceSpec;
use crate::validate::FieldViolations;

/// The proxies of a zone that have the same label `kuma.io/workload`. The zone creates it, and counts them in its status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct WorkloadStatus {
    #[serde(default)]
    pub dataplane_proxies: DataplaneProxies,
}

/// The numbers of a workload's proxies, by state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataplaneProxies {
    #[serde(default)]
    pub connected: u32,
    /// Proxies with a ready inbound.
    #[serde(default)]
    pub healthy: u32,
    #[serde(default)]
    pub total: u32,
}

impl ResourceSpec for Workload {
    fn validate(&self, _: &mut FieldViolations) {}
}
