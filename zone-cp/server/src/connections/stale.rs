//! How much of a proxy's configuration must be made again.

use ursa_zone_world::changes::Topic;

/// See the module's text. Of two, the greater one covers the other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stale {
    #[default]
    Nothing,
    /// Only its endpoints, up to the world with this number.
    Endpoints {
        world: u64,
    },
    All,
}

impl Stale {
    /// What a change of a topic, in the world with this number, means for those that read it.
    pub(super) fn by(topic: &Topic, world: u64) -> Self {
        if topic.is_of_endpoints() {
            Self::Endpoints { world }
        } else {
            Self::All
        }
    }
}
