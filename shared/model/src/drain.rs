//! The fields of a zone drain that zone control planes read. A drain moves a zone's traffic to other zones.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// The [`TrafficShift::percent`] of a zone that is fully drained.
pub const DRAINED: u8 = 100;
/// Name of an empty Envoy cluster that serves as a marker. A gateway whose configuration contains this cluster reports that it is not
/// ready.
pub const NOT_READY_CLUSTER: &str = "system_zone_drained";

/// The fields of a zone drain that zone control planes read: how much of the drained zone's traffic is moved to other zones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "Shift")]
pub struct TrafficShift {
    /// Per cent of the zone's calls that go to other zones instead, from 0 to [`DRAINED`].
    pub percent: u8,
    /// The zone's gateways that report "not ready" once the zone is fully drained, each as its mesh and workload.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    #[schemars(with = "Vec<[String; 2]>")]
    pub gateways: BTreeSet<(String, String)>,
}
