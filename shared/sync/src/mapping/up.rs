//! How a zone's resources are sent to the global. Source: Kuma, `pkg/kds/context/context.go` (`DefaultContext`, `ZoneProvidedFilter`).

use ursa_model::{
    Labels, Resource, ResourceOrigin, ZoneName,
    labels::{DELETION_GRACE, ORIGIN, ZONE},
};

use super::{Draft, EncodedKdsResource, KdsMappingError, hashed_name};
use crate::peer::KdsPeerFeatures;

/// Maps a zone's resource for the global. Only resources created in this zone are sent. They get the zone's label and a hashed name.
pub(super) fn map(resource: &Resource, zone: &ZoneName) -> Result<Option<EncodedKdsResource>, KdsMappingError> {
    if !matches!(resource.label(ORIGIN), None | Some("zone")) {
        return Ok(None);
    }
    let mut labels: Labels = resource.labels.clone();
    labels.insert(ORIGIN.into(), ResourceOrigin::Zone.as_str().into());
    labels.insert(ZONE.into(), zone.as_str().into());
    labels.remove(DELETION_GRACE);
    let name = hashed_name(resource.mesh(), resource.name(), &mut labels);
    Draft {
        source: resource,
        name,
        labels,
        spec: &resource.spec.value(),
        status: resource.status_value().as_ref().filter(|_| resource.kind().descriptor().has_status),
        from: None,
        needs: KdsPeerFeatures::default(),
        backup: None,
    }
    .finish(Ok)
}
