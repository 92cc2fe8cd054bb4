//! How much of a proxy's configuration must be rebuilt.

use ursa_zone_world::changes::ConfigDependencyKey;

/// The part of a proxy's configuration that must be rebuilt. A greater value includes the smaller ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stale {
    #[default]
    Nothing,
    /// Only the endpoints must be rebuilt. `world` is the number of the newest `ZoneSnapshot` that changed them.
    Endpoints {
        world: u64,
    },
    /// The whole configuration must be rebuilt, but only because the proxy or its workload called a
    /// new service, or because Pods came or went. Alarms must not treat this as a configuration change.
    Destinations,
    All,
}

impl Stale {
    /// Returns the part of a configuration that must be rebuilt when `topic` changes. `world` is the number of the `ZoneSnapshot` with
    /// the change.
    pub(super) fn by(topic: &ConfigDependencyKey, world: u64) -> Self {
        match topic {
            _ if topic.is_of_endpoints() => Self::Endpoints { world },
            ConfigDependencyKey::Called(_)
            | ConfigDependencyKey::SmallScope(_)
            | ConfigDependencyKey::Pod(_)
            | ConfigDependencyKey::AnyPod
            | ConfigDependencyKey::PodRanges => Self::Destinations,
            _ => Self::All,
        }
    }
}
