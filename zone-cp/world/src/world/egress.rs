//! Finds the zone egresses, through which sidecars call external services. It also computes the identities of other zones' egresses, to which a
//! MeshExternalService may be pinned.

use std::{collections::BTreeSet, sync::Arc};

use ursa_model::{
    Kind, Labels, Resource, ResourceKey, ResourceOrigin,
    kind::{
        dataplane::Dataplane,
        mesh::OfflineZonesMode,
        mesh_external_service::{EGRESS_ZONE, MeshExternalService},
        mesh_identity::MeshIdentity,
        mesh_zone_address::{EGRESS_NAMESPACE, EGRESS_SERVICE_ACCOUNT, EGRESS_WORKLOADS, MeshZoneAddress},
    },
    labels,
};
use ursa_policy::{ParsedResource, identity::selecting};

use super::MeshSnapshot;
use crate::{identity, phase::ProxyPhase};

/// The labels of an egress Pod that are part of its SPIFFE ID, each paired with the MeshZoneAddress label that publishes it.
const POD_LABELS: [(&str, &str); 2] = [
    (EGRESS_NAMESPACE, labels::K8S_NAMESPACE),
    (EGRESS_SERVICE_ACCOUNT, labels::K8S_SERVICE_ACCOUNT),
];

/// This zone's egress proxies and their SPIFFE IDs.
#[derive(Clone, Debug, Default)]
pub struct ZoneEgresses {
    /// The egress proxies, sorted by name.
    pub proxies: Vec<Arc<ParsedResource<Dataplane>>>,
    /// The SPIFFE IDs that the egresses may have, sorted. Sidecars reject an egress with any other ID.
    pub spiffe_ids: Vec<String>,
}

/// Whether a proxy is a zone egress: it has an egress listener and the label `kuma.io/listener-zoneegress`. An egress can read all traffic
/// to external services. A proxy that sends its own Dataplane therefore gets this label only if the proxy's token allows it.
pub fn is_egress(dataplane: &ParsedResource<Dataplane>) -> bool {
    dataplane.spec.zone_listeners().1 && dataplane.resource.label(labels::LISTENER_ZONE_EGRESS) == Some("enabled")
}

impl ZoneEgresses {
    /// Returns the egresses after a proxy was created, changed or deleted. Returns `None` if the proxy is an egress neither before nor
    /// after the change.
    pub(super) fn change(
        &self,
        before: Option<&Arc<ParsedResource<Dataplane>>>,
        after: Option<&Arc<ParsedResource<Dataplane>>>,
    ) -> Option<Self> {
        let is_one = |proxy: &&Arc<ParsedResource<Dataplane>>| is_egress(proxy);
        let (before, after) = (before.filter(is_one), after.filter(is_one));
        let name = before.or(after)?.resource.name();
        let others = self.proxies.iter().filter(|proxy| proxy.resource.name() != name);
        let mut proxies: Vec<_> = others.chain(after).cloned().collect();
        proxies.sort_by(|a, b| a.resource.name().cmp(b.resource.name()));
        Some(Self {
            proxies,
            spiffe_ids: Vec::new(),
        })
    }

    /// Returns the labels from which other zones compute the SPIFFE IDs of the serving egresses.
    /// Returns no labels if the workload names do not fit into a label value. On Kubernetes, only
    /// the first Pod's namespace and ServiceAccount are published.
    pub fn labels(&self) -> Labels {
        let serving = self
            .proxies
            .iter()
            .filter(|proxy| ProxyPhase::of(&proxy.resource) == ProxyPhase::Serving);
        let all: BTreeSet<&str> = serving.clone().filter_map(|proxy| proxy.resource.label(labels::WORKLOAD)).collect();
        let workloads = all.into_iter().collect::<Vec<_>>().join(".");
        if workloads.is_empty() || !labels::is_label_value(&workloads) {
            return Labels::new();
        }
        let pod = serving
            .clone()
            .find(|proxy| proxy.resource.label(labels::ENV) == Some(labels::KUBERNETES));
        let of_pod = POD_LABELS
            .iter()
            .filter_map(|(published, own)| Some((*published, pod?.resource.label(own)?)));
        let all = of_pod.chain([(EGRESS_WORKLOADS, workloads.as_str())]);
        all.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
    }

    /// Returns a copy with the SPIFFE IDs that these identities give the egresses.
    pub(super) fn identified(&self, zone: &str, identities: &[Arc<ParsedResource<MeshIdentity>>]) -> Self {
        let ids_of = |proxy: &Arc<ParsedResource<Dataplane>>| -> Vec<String> {
            let all = selecting(identities, proxy).into_iter();
            all.filter_map(|i| identity::spiffe_id(i, zone, proxy).ok())
                .map(|id| id.to_string())
                .collect()
        };
        let ids: BTreeSet<String> = self.proxies.iter().flat_map(ids_of).collect();
        Self {
            proxies: self.proxies.clone(),
            spiffe_ids: ids.into_iter().collect(),
        }
    }
}

/// Returns the name of the zone whose egress must carry all calls to this external service. Returns `None` if the service is not pinned to
/// a zone, or is pinned to the local zone.
pub fn egress_zone<'a>(mesh: &MeshSnapshot, service: &'a ParsedResource<MeshExternalService>) -> Option<&'a str> {
    service.resource.label(EGRESS_ZONE).filter(|zone| **zone != *mesh.zone)
}

/// Returns the SPIFFE IDs of another zone's egresses. They are computed from the workload names in
/// that zone's MeshZoneAddresses and from the mesh's identities, which are the same in all zones.
///
/// # Errors
/// Returns the reason why the egresses cannot be called.
pub fn ids_of_other_zone(mesh: &MeshSnapshot, zone: &str) -> Result<Vec<String>, String> {
    let addresses: Vec<_> = mesh
        .addresses
        .iter()
        .filter(|address| address.resource.zone() == Some(zone))
        .collect();
    if addresses.is_empty() {
        return Err(format!("it is called through zone {zone} alone, which has no ingress"));
    }
    let workloads = addresses
        .iter()
        .filter_map(|address| Some((&*address.resource, address.resource.label(EGRESS_WORKLOADS)?)));
    let workloads: Vec<_> = workloads
        .flat_map(|(address, all)| all.split('.').map(move |workload| (address, workload)))
        .collect();
    if workloads.is_empty() {
        return Err(format!("it is called through zone {zone} alone, which has no egress"));
    }
    let is_silent = |address: &&Arc<ParsedResource<MeshZoneAddress>>| {
        let sockets = mesh.ingress_sockets(&address.spec.address, address.spec.port);
        !sockets.is_empty() && sockets.iter().all(|(socket, _)| mesh.is_silent(zone, socket))
    };
    if mesh.offline != OfflineZonesMode::Keep && addresses.iter().all(is_silent) {
        return Err(format!("it is called through zone {zone} alone, none of whose ingresses answers"));
    }
    let ids: BTreeSet<String> = workloads
        .into_iter()
        .flat_map(|(address, workload)| ids_of(mesh, zone, address, workload))
        .collect();
    if ids.is_empty() {
        return Err(format!("no MeshIdentity says who the egress of zone {zone} is"));
    }
    Ok(ids.into_iter().collect())
}

/// Returns the SPIFFE IDs that the mesh's identities give an egress of another zone. `address` is
/// that zone's MeshZoneAddress.
fn ids_of(mesh: &MeshSnapshot, zone: &str, address: &Resource, workload: &str) -> Vec<String> {
    let Ok(key) = ResourceKey::new(Kind::Dataplane, &mesh.mesh, workload) else {
        return Vec::new();
    };
    let all = [
        (labels::MESH, mesh.mesh.as_ref()),
        (labels::ORIGIN, ResourceOrigin::Zone.as_str()),
        (labels::ZONE, zone),
        (labels::WORKLOAD, workload),
        (labels::LISTENER_ZONE_EGRESS, "enabled"),
    ];
    let of_pod = POD_LABELS
        .iter()
        .filter_map(|(published, own)| Some((*own, address.label(published)?)));
    let environment = address.label(EGRESS_SERVICE_ACCOUNT).map(|_| (labels::ENV, labels::KUBERNETES));
    let resource = Resource::unstored(
        key,
        all.into_iter()
            .chain(of_pod)
            .chain(environment)
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect(),
        serde_json::Value::Null,
    );
    let egress = ParsedResource {
        resource: Arc::new(resource),
        spec: Dataplane::default(),
    };
    // An identity that was created in one zone does not apply to the proxies of other zones.
    let of_zone = mesh
        .identities
        .iter()
        .filter(|i| i.resource.zone().is_none_or(|made_in| made_in == zone));
    let identities = selecting(of_zone, &egress).into_iter();
    let ids = identities.filter_map(|identity| identity::spiffe_id(identity, zone, &egress).ok());
    ids.map(|id| id.to_string()).collect()
}
