//! The storage format of a zone drain, which moves a zone's traffic to other zones. Also defines the fields of a drain that zone control
//! planes read.
//!
//! A drain is stored as a Config resource at the global control plane, because every version can store that kind. The Config's text is a
//! JSON object with the fields of a [`Shift`], plus fields that only the global control plane reads.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{Kind, Origin, Resource, ResourceKey, kind::config::Config};

/// Name prefix of the Configs that store drains. The name of the zone follows.
pub const PREFIX: &str = "ursa-zone-drain-";
/// The [`Shift::percent`] of a zone that is fully drained.
pub const DRAINED: u8 = 100;
/// Name of an empty Envoy cluster that serves as a marker. A gateway whose configuration contains this cluster reports that it is not
/// ready.
pub const NOT_READY_CLUSTER: &str = "system_zone_drained";

/// The fields of a zone drain that zone control planes read: how much of the drained zone's traffic is moved to other zones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Shift {
    /// Per cent of the zone's calls that go to other zones instead, from 0 to [`DRAINED`].
    pub percent: u8,
    /// The zone's gateways that report "not ready" once the zone is fully drained, each as its mesh and workload.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    #[schemars(with = "Vec<[String; 2]>")]
    pub gateways: BTreeSet<(String, String)>,
}

/// Returns the key of the Config that stores the drain of a zone, or `None` if the name is invalid.
pub fn key(zone: &str) -> Option<ResourceKey> {
    ResourceKey::new(Kind::Config, "", &format!("{PREFIX}{zone}")).ok()
}

/// Returns the zone whose drain a resource stores, or `None` for any other resource.
pub fn zone_of(resource: &Resource) -> Option<&str> {
    let is_of_global = resource.kind() == Kind::Config && resource.origin() == Some(Origin::Global);
    resource.name().strip_prefix(PREFIX).filter(|_| is_of_global)
}

/// Parses the text of a stored drain.
///
/// # Errors
/// The text is not a `T`.
pub fn read<T: DeserializeOwned>(resource: &Resource) -> Result<T, String> {
    let config: Config = resource.spec().map_err(|error| error.to_string())?;
    serde_json::from_str(&config.config).map_err(|error| error.to_string())
}
