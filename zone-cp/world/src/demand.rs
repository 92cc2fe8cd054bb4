//! Chooses the services for a sidecar in on-demand mode. A service is chosen if the sidecar has requested the service, if the sidecar's
//! workload has called the service before, or if the service's permissions allow the sidecar ([`ursa_policy::permitted`]).
//!
//! Invariant: an existing service is never removed from a running Envoy. Envoy requests each address only once, so the next call to a
//! removed service would wait forever for its configuration. Source: Envoy, `addSubscription` in
//! `source/common/upstream/od_cds_api_impl.cc`.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ursa_model::{Kri, Resource, on_demand::ServiceLoadCause};
use ursa_policy::permitted::PermissionLookup;

use crate::{
    called::WorkloadId,
    changes::ConfigDependencyKey,
    proxy::ProxyId,
    reads::ConfigDependencies,
    world::{MeshSnapshot, ZoneSnapshot},
};

/// Maximum number of addresses in the Pods' ranges for which a sidecar asks the zone. Beyond it, the sidecar gets the exact addresses of all
/// Pods, and asks only for those.
pub const MAX_POD_LOOKUPS: usize = 2000;

/// The addresses that one running Envoy has requested, and the services that it has received.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OnDemandDiscoveryState {
    /// The addresses that Envoy has requested because a connection to them was waiting.
    pub asked: BTreeSet<IpAddr>,
    /// The addresses in `asked` whose listeners Envoy may still lack.
    pub waiting: BTreeSet<IpAddr>,
    /// The destination addresses for which Envoy no longer needs to hold connections back. Either Envoy has received the listeners for the
    /// address, or no service has the address.
    pub released: BTreeSet<IpAddr>,
    /// The services whose configuration Envoy has received. Each is identified by its Kuma resource identifier (KRI), without the section
    /// (port) name.
    pub kept: BTreeSet<Kri>,
    /// Whether the Envoy has requested too many addresses that belong to no service, as in a network scan. From then on, a connection waits
    /// for the control plane only if it goes to the exact address of a service.
    pub scans: bool,
    /// Whether the Envoy has ever received all services that it may call. If so, it keeps all of them.
    pub has_all: bool,
    /// Whether the Envoy also requests the addresses of Pods. It does so even if it has all services.
    pub calls_pods: bool,
    /// The ports that a zone ingress must have. If it is `None`, the ingress gets a cluster and a filter chain for every port.
    pub ingress: Option<DedicatedIngressPorts>,
}

/// The ports, by KRI, that have resources of their own at a zone ingress. It finds the others in tables.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DedicatedIngressPorts {
    pub clusters: BTreeSet<String>,
    /// The ports in `clusters` that also have filter chains.
    pub chains: BTreeSet<String>,
    /// Whether the ingress has the filter chains of the tables.
    pub has_tables: bool,
}

/// The services that a sidecar gets on demand.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OnDemandServices {
    /// The chosen services, keyed by Kuma resource identifier (KRI) without the section (port) name. Only services that exist are listed.
    pub services: BTreeMap<Kri, OnDemandService>,
    /// Addresses that are known to have no service, so that connections to them need not wait.
    pub vacant: BTreeSet<IpAddr>,
    /// The addresses of the chosen services that are single Pods. Calls to other ports of such a
    /// Pod must not need the control plane.
    pub pods: BTreeSet<IpAddr>,
}

/// One service that a sidecar gets on demand.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OnDemandService {
    pub cause: ServiceLoadCause,
    /// The names under which Envoy's statistics count calls to this service. These can be cluster names of other services, because a route
    /// may redirect the calls there.
    pub counted_as: Vec<String>,
}

impl OnDemandDiscoveryState {
    /// Whether a first connection to the address waits only because a Pod may have it.
    pub fn is_pod_lookup(&self, mesh: &MeshSnapshot, address: IpAddr) -> bool {
        let may_be_service =
            || mesh.directory.virtual_ips.contains(address) || mesh.cluster_ranges.iter().any(|range| range.contains(address));
        self.calls_pods && mesh.pods.covers(address) && !may_be_service()
    }

    /// Chooses the services for the proxy of a Dataplane, and records what the choice depends on.
    pub fn choose(
        &self,
        world: &ZoneSnapshot,
        mesh: &MeshSnapshot,
        dataplane: &Resource,
        reads: &mut ConfigDependencies,
    ) -> OnDemandServices {
        let mut chosen = OnDemandServices::default();
        let mut wanted: Vec<(Kri, ServiceLoadCause)> = Vec::new();
        let config = WorkloadId::of(dataplane).config_name();
        let called = world.memory.get(&config);
        reads.add(&ConfigDependencyKey::Called(config.into()));
        if self.scans {
            reads.add(&ConfigDependencyKey::AnyDestination);
        }
        let remembered = called.into_iter().flat_map(|called| called.addresses.keys());
        let asked = self.asked.iter().map(|address| (address, ServiceLoadCause::Called));
        for (address, cause) in asked.chain(remembered.map(|address| (address, ServiceLoadCause::Remembered))) {
            reads.add(&ConfigDependencyKey::Address(*address));
            match mesh.directory.at(*address) {
                Some(kri) => wanted.push((kri.clone(), cause)),
                None if self.scans || self.is_pod_lookup(mesh, *address) => {}
                None => drop(chosen.vacant.insert(*address)),
            }
        }
        let remembered = called.into_iter().flat_map(|called| called.services.keys());
        wanted.extend(remembered.map(|kri| (kri.clone(), ServiceLoadCause::Remembered)));
        let id = world.spiffe_id(&ProxyId::new(dataplane.mesh(), dataplane.name()));
        let permitted = mesh
            .permitted
            .in_advance(&id.unwrap_or_default(), &mesh.destinations, |lookup| match lookup {
                PermissionLookup::Callers(key) => reads.add(&ConfigDependencyKey::Permitted(key.into())),
                PermissionLookup::Name(name) => reads.record_lookup(Some(name)),
                PermissionLookup::Scope(scope) => reads.add(&ConfigDependencyKey::SmallScope(scope.clone().into())),
            });
        wanted.extend(permitted);
        wanted.extend(self.kept.iter().map(|kri| (kri.clone(), ServiceLoadCause::Kept)));
        for (kri, cause) in wanted {
            if chosen.services.contains_key(&kri) {
                continue;
            }
            reads.record_lookup(Some(&kri.name));
            for address in mesh.directory.addresses_of(&kri) {
                if mesh.directory.is_of_pod(address) {
                    chosen.pods.insert(address);
                    reads.add(&ConfigDependencyKey::Address(address));
                }
                // Envoy asks for an address only once, so it gets all services of that address.
                for kri in mesh.directory.all_at(address) {
                    reads.record_lookup(Some(&kri.name));
                    let counted_as = Vec::new();
                    chosen.services.entry(kri.clone()).or_insert(OnDemandService { cause, counted_as });
                }
            }
        }
        chosen
    }
}
