//! Derives this zone's Workloads: one for each value of the label `kuma.io/workload` on a mesh's Dataplanes. This module does no I/O.
//! Workloads are kept in memory (the observed tier) instead of in the store, because their connection counts change with every stream.
//! Source: Kuma, `pkg/core/resources/apis/workload/{generate/generator.go,status/updater.go}`.

use std::sync::Arc;

use serde_json::json;
use ursa_model::{
    Kind, Labels, ResourceKey,
    kind::workload::{DataplaneProxies, WorkloadStatus},
    labels::{MANAGED_BY, WritingControlPlane, computed},
    name::is_dns1035_label,
};
use ursa_state::observed::ObservedStateChange;
use ursa_zone_world::{proxy::ProxyId, world::ZoneSnapshot};

use crate::connections::ConnectedProxies;

/// Value of the label `kuma.io/managed-by` on Workloads.
const GENERATOR: &str = "workload-generator";

/// Counts a workload's proxies. Returns `None` if the workload has no Dataplane or an invalid name.
pub fn count(world: &ZoneSnapshot, mesh: &Arc<str>, name: &str, connected: &ConnectedProxies) -> Option<DataplaneProxies> {
    let dataplanes = world.mesh(mesh).and_then(|mesh| mesh.by_workload.get(name));
    // A workload whose name is invalid for a MeshService gets no Workload either. The reason is reported with the service.
    let dataplanes = dataplanes.filter(|all| !all.is_empty() && is_dns1035_label(name))?;
    let mut proxies = DataplaneProxies::default();
    for dataplane in dataplanes.iter() {
        let proxy = ProxyId::new(mesh, dataplane.resource.name());
        proxies.total += 1;
        proxies.connected += u32::from(connected.contains_key(&proxy));
        proxies.healthy += u32::from(ursa_zone_world::instances::takes_calls(dataplane));
    }
    Some(proxies)
}

/// Returns the in-memory update (`ObservedStateChange`) that writes a Workload, or deletes it if `proxies` is `None`. Returns `None` if the
/// workload's name is invalid.
pub fn seen(world: &ZoneSnapshot, mesh: &Arc<str>, name: &str, proxies: Option<DataplaneProxies>) -> Option<ObservedStateChange> {
    let key = ResourceKey::new(Kind::Workload, mesh, name).ok()?;
    let Some(proxies) = proxies else {
        return Some(ObservedStateChange::Delete(key));
    };
    let managed = Labels::from([(MANAGED_BY.to_owned(), GENERATOR.to_owned())]);
    let status = WorkloadStatus {
        dataplane_proxies: proxies,
    };
    Some(ObservedStateChange::Put {
        labels: computed(
            WritingControlPlane::Zone(world.zone.as_str()),
            Kind::Workload,
            mesh,
            name,
            managed,
            None,
        ),
        key,
        spec: json!({}).into(),
        status: serde_json::to_value(status).ok(),
        owner: None,
    })
}
