//! Checks that no machine or ingress has an address in the ranges of virtual IPs. A cluster's own check covers its Pods and Services.

use std::sync::Arc;

use tokio::sync::watch;
use ursa_model::service_labels::is_pod;
use ursa_plane::ControlPlaneProcess;
use ursa_zone_world::world::ZoneSnapshot;

/// Adds the check to those of the control plane.
pub(crate) fn add_check(host: &ControlPlaneProcess, worlds: watch::Receiver<Arc<ZoneSnapshot>>) {
    host.add_check("virtual-ips", move || {
        let (world, mut found) = (worlds.borrow().clone(), Vec::new());
        for mesh in world.meshes.values() {
            let machines = mesh.dataplanes.values().filter(|proxy| !is_pod(&proxy.resource));
            let machines = machines.map(|proxy| (&proxy.resource, &proxy.spec.networking.address));
            let all = machines.chain(mesh.addresses.iter().map(|ingress| (&ingress.resource, &ingress.spec.address)));
            let hidden = all.filter(|(_, address)| mesh.ip(address).is_some_and(|ip| world.virtual_ips.contains(ip)));
            found.extend(hidden.map(|(resource, address)| format!("{address} of {} {}", resource.kind(), resource.display_name())));
        }
        Vec::from_iter(ursa_zone_kubernetes::overlap(found))
    });
}
