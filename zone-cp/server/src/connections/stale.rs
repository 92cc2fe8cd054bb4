//! How much of a proxy's configuration must be rebuilt.

use ursa_zone_world::changes::Topic;

/// The part of a proxy's configuration that must be rebuilt. A greater value includes the smaller ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stale {
    #[default]
    Nothing,
    /// Only its endpoints, up to the world with this number.
    Endpoints {
        world: u64,
    },
    /// The whole configuration, but only because the proxy or its workload has called another service. No alarm may blame that on a change.
    Destinations,
    All,
}

impl Stale {
    /// Returns what the readers of a topic must rebuild when it changes in the world with this number.
    pub(super) fn by(topic: &Topic, world: u64) -> Self {
        match topic {
            _ if topic.is_of_endpoints() => Self::Endpoints { world },
            Topic::Called(_) => Self::Destinations,
            _ => Self::All,
        }
    }
}
