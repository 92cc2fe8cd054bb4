//! On-demand loading of destinations: the constants that zones and sidecars share, and the response of `GET
//! /meshes/MESH/dataplanes/NAME/_destinations`.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The feature flag that a sidecar announces if it can load destinations on demand. Such a sidecar asks the zone control plane to resolve
/// names, and sets [`ZONE_UNREACHABLE`].
pub const FEATURE: &str = "feature-destinations-on-demand";
/// The key of the Envoy runtime value that a sidecar sets to tell its Envoy that the zone's control plane is unreachable.
pub const ZONE_UNREACHABLE: &str = "ursa.zone_is_away";
/// The feature flag of a sidecar that can load the addresses of Pods on demand. Such a sidecar sets [`SKIP_POD_LOOKUPS`].
pub const PODS_FEATURE: &str = "feature-pod-addresses";
/// The key of the Envoy runtime value that is 100 while first connections to the Pods' ranges must not wait for the zone, and else 0.
pub const SKIP_POD_LOOKUPS: &str = "ursa.skip_pod_lookups";
/// Maximum time that the first connection to a service waits for the proxy to load that service. Loading takes several round trips, which
/// can take seconds on an overloaded node, or while the zone control plane restarts.
pub const FIRST_CALL: Duration = Duration::from_secs(15);

/// The services that one proxy has loaded.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "Loaded")]
pub struct LoadedServices {
    /// Whether the proxy loads services on demand. If not, it has all services that it may call, and `items` is empty.
    pub on_demand: bool,
    /// The loaded services, except those of `widelyPermitted`.
    pub items: Vec<LoadedService>,
    /// The services that the proxy has only because a permission allows a group of callers, or a group of services.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub widely_permitted: Vec<LoadedService>,
}

impl LoadedServices {
    /// Returns the services of both lists.
    pub fn all(&self) -> impl Iterator<Item = &LoadedService> {
        self.items.iter().chain(&self.widely_permitted)
    }
}

/// A service that a proxy has loaded on demand, with all its ports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct LoadedService {
    /// The service's KRI, without a section.
    pub kri: String,
    pub cause: ServiceLoadCause,
}

/// Why a proxy has loaded a service. If several causes apply, the one that is declared first in this enum is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "LoadCause")]
pub enum ServiceLoadCause {
    Called,
    Remembered,
    Permitted,
    WidelyPermitted,
    Kept,
}

impl ServiceLoadCause {
    /// Describes the cause for display.
    pub fn text(self) -> &'static str {
        match self {
            Self::Called => "the proxy has called it",
            Self::Remembered => "its workload has called it",
            Self::Permitted => "a permission names it as a caller",
            Self::WidelyPermitted => "a wide permission allows the call",
            Self::Kept => "the proxy loaded it earlier",
        }
    }
}
