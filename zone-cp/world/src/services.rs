//! Queries about a MeshService and the proxies behind it.

use ursa_model::{
    Resource,
    kind::{
        dataplane::Dataplane,
        mesh_service::{MeshService, MeshServiceStatus, TlsReadiness},
    },
    labels,
};
use ursa_policy::{ParsedResource, ServiceDestination};

/// Label on a Kubernetes Service. It names the Deployment to scale up from zero when a request arrives.
pub const SCALE_FROM_ZERO: &str = "ursa.io/scale-from-zero";

/// Returns the Deployment to scale up when a request arrives and this local Kubernetes service has no ready Pod.
pub fn scaled_deployment(service: &Resource) -> Option<&str> {
    let is_of_cluster = || is_local(service) && service.label(labels::MANAGED_BY) == Some(labels::K8S_CONTROLLER);
    service.label(SCALE_FROM_ZERO).filter(|name| !name.is_empty() && is_of_cluster())
}

/// Whether the destination scales from zero, so that requests are held while it has no ready Pod. This is the only case in which a proxy's
/// configuration depends on the `state` of a service.
pub fn scales_from_zero(destination: &ServiceDestination) -> bool {
    let mut members = destination.members().iter();
    members.any(|service| scaled_deployment(&service.resource).is_some())
}

/// Whether a service belongs to this zone. It does unless its origin label is `global`.
pub fn is_local(resource: &Resource) -> bool {
    !matches!(resource.origin(), Some(ursa_model::ResourceOrigin::Global))
}

/// Whether a service selects a proxy. A service with an empty selector selects none.
pub fn selects(service: &MeshService, dataplane: &ParsedResource<Dataplane>) -> bool {
    if let Some(named) = &service.selector.dataplane_ref {
        return !named.name.is_empty() && (named.name == dataplane.resource.name() || named.name == dataplane.resource.display_name());
    }
    let wanted = service.selector.dataplane_labels.as_ref().map(|s| &s.match_labels);
    wanted.is_some_and(|wanted| !wanted.is_empty() && dataplane.resource.matches_labels(wanted))
}

/// Whether a service's proxies accept TLS. A service in another zone always does, because that
/// zone's ingress routes only by SNI. A local service does when all its proxies have an identity.
pub fn takes_tls(service: &ParsedResource<MeshService>) -> bool {
    let is_ready = || {
        let status = service.resource.status::<MeshServiceStatus>();
        status.is_ok_and(|s| s.tls.status == Some(TlsReadiness::Ready))
    };
    !is_local(&service.resource) || is_ready()
}
