//! Decides which resources belong to a peer, and how received resources are labelled. A peer may change only the resources that belong to it. Source:
//! Kuma, `GlobalSyncCallback` and `ZoneSyncCallback` in `pkg/kds/store/sync.go`.

use std::time::Duration;

use ursa_model::{
    Kind, Labels, Resource, ResourceKey, ResourceOrigin, ZoneName,
    labels::{ORIGIN, ZONE},
    wire::IncomingResource,
};

pub use ursa_backend::keys::KEPT_PREFIX;

/// Which kind of control plane receives the stream: the global or a zone.
#[derive(Clone, Debug)]
pub enum KdsReceiverRole {
    /// The global, receiving from this zone.
    Global {
        zone: ZoneName,
        /// Whether received names get the prefix `<zone>.`. This is the case if the zone's gRPC metadata lacks `hash-suffix`.
        prefix_names: bool,
    },
    /// A zone, receiving from the global.
    Zone,
}

impl KdsReceiverRole {
    /// Returns the grace period of pending deletions. It is longer in a zone, because workloads there depend on the received resources. The
    /// global mostly just displays the resources that it receives.
    pub(crate) fn grace(&self) -> Duration {
        match self {
            Self::Global { .. } => Duration::from_secs(60),
            Self::Zone => Duration::from_secs(600),
        }
    }

    /// Whether the stored resource belongs to the peer.
    pub(crate) fn owns(&self, stored: &Resource) -> bool {
        match self {
            Self::Global { zone, .. } => {
                stored.zone() == Some(zone.as_str()) && stored.label(ORIGIN) == Some(ResourceOrigin::Zone.as_str())
                    || stored.zone().is_none() && stored.name().strip_prefix(zone.as_str()).is_some_and(|rest| rest.starts_with('.'))
            }
            Self::Zone => from_global(stored.kind(), &stored.labels),
        }
    }

    /// The key under which a resource of the peer is stored.
    pub(crate) fn received_key(&self, key: ResourceKey) -> Result<ResourceKey, ursa_model::resource::InvalidResourceKey> {
        match self {
            Self::Global { zone, prefix_names: true } => key.renamed(&format!("{zone}.{}", key.name())),
            _ => Ok(key),
        }
    }

    /// Converts a peer's resource to the form in which it is stored. Also returns whether the peer sent it under another zone's name.
    /// Returns `None` if the resource is not stored here.
    pub(crate) fn receive(
        &self,
        mut incoming: IncomingResource,
    ) -> Result<Option<(IncomingResource, bool)>, ursa_model::resource::InvalidResourceKey> {
        match self {
            Self::Zone => Ok(from_global(incoming.key.kind(), &incoming.labels).then_some((incoming, false))),
            Self::Global { zone, .. } => {
                let claimed = incoming.labels.insert(ZONE.into(), zone.as_str().into());
                incoming.labels.insert(ORIGIN.into(), ResourceOrigin::Zone.as_str().into());
                let mut renamed = claimed.is_some_and(|claimed| claimed != zone.as_str());
                renamed |= pin_gateway_tag(&mut incoming, zone);
                incoming.key = self.received_key(incoming.key)?;
                Ok(Some((incoming, renamed)))
            }
        }
    }
}

/// Whether a resource in a zone comes from the global. This is always true for kinds that zones never create. For other kinds, the origin
/// label decides.
fn from_global(kind: Kind, labels: &Labels) -> bool {
    !kind.descriptor().flags.provided_by_zone() || labels.get(ORIGIN).is_some_and(|origin| origin != ResourceOrigin::Zone.as_str())
}

/// Corrects the zone in a Dataplane's gateway tags, so that it cannot claim another zone. Returns whether the tag was changed.
fn pin_gateway_tag(incoming: &mut IncomingResource, zone: &ZoneName) -> bool {
    if incoming.key.kind() != Kind::Dataplane {
        return false;
    }
    match incoming.spec.pointer_mut("/networking/gateway/tags/kuma.io~1zone") {
        Some(tag) if tag.as_str() != Some(zone.as_str()) => {
            *tag = zone.as_str().into();
            true
        }
        _ => false,
    }
}
