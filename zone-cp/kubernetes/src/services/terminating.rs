//! Decides when terminating Pods still get calls. This module does no I/O.
//!
//! If a Service has no ready endpoint, kube-proxy calls those that terminate and still serve. Source:
//! <https://kubernetes.io/docs/reference/networking/virtual-ips/#traffic-to-terminating-endpoints>.

use k8s_openapi::api::core::v1::{Pod, Service};
use kube::ResourceExt;
use ursa_model::{Kind, ResourceKey, kind::mesh_multi_zone_service::MeshMultiZoneService};
use ursa_state::StoreView;
use ursa_zone_world::services::SCALE_FROM_ZERO;

use super::{calls_not_ready, is_endpoint, joins_zones, selects};
use crate::pod_state::serves_while_terminating;

/// Whether a Service's calls go to its terminating Pods. They do not if they can go to another zone, or wait for a new Pod. `mesh` is the
/// mesh of the stored MeshService.
pub(crate) fn calls_terminating(service: &Service, pods: &[&Pod], mesh: &str, view: &StoreView) -> bool {
    let has_only_terminating =
        pods.iter().any(|pod| serves_while_terminating(pod) && selects(service, pod)) && !pods.iter().any(|pod| is_endpoint(service, pod));
    let fails_over = || {
        let name = format!("{}.{}", service.name_any(), service.namespace().unwrap_or_default());
        let stored = ResourceKey::new(Kind::MeshService, mesh, &name).ok().and_then(|key| view.get(&key));
        let mut all = view
            .list_in(Kind::MeshMultiZoneService, mesh)
            .filter_map(|one| one.spec::<MeshMultiZoneService>().ok());
        stored.is_some_and(|stored| all.any(|one| stored.matches_labels(&one.selector.mesh_service.match_labels)))
    };
    // This also leaves out the Services without a selector, whose slices may list endpoints that are not Pods.
    let is_ordinary = !calls_not_ready(service) && !service.labels().contains_key(SCALE_FROM_ZERO);
    has_only_terminating && is_ordinary && !joins_zones(service) && !fails_over()
}
