//! Tells the zone's own resources from those of the global control plane, and from those that the zone can derive again.

use ursa_model::{Kind, Resource, ResourceOrigin, labels::MANAGED_BY};
use ursa_zone_world::phase;

use super::{addresses, services};

/// Whether the zone makes this resource again when its proxies connect.
pub(crate) fn is_transient(resource: &Resource) -> bool {
    let is_generated = resource
        .label(MANAGED_BY)
        .is_some_and(|by| [services::MANAGED_BY, addresses::MANAGED_BY].contains(&by));
    is_own(resource) && (is_generated || resource.kind() == Kind::Dataplane && phase::is_by_proxy(resource))
}

pub(crate) fn is_own(resource: &Resource) -> bool {
    resource
        .origin()
        .map_or(!resource.kind().descriptor().flags.requested_by_zone(), |origin| {
            origin == ResourceOrigin::Zone
        })
}
