//! Derives resources incrementally, only for what changed since the last pass. An occasional full
//! pass checks that the result equals that of [`crate::reconcile::derive`].

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use time::OffsetDateTime;
use ursa_model::Timestamp;
use ursa_state::{StoreView, WriteOp, observed::ObservedStateChange};
use ursa_zone_world::{
    phase::ProxyPhase,
    proxy::ProxyId,
    world::{MeshSnapshot, ZoneSnapshot},
};

use super::{addresses, rotation, services, tls_switch::TlsSwitches, trust, workloads};
use crate::{
    connections::ConnectedProxies,
    derive::serving::{advertised, served},
};

/// Number of services, and of proxies, that one pass takes from a full check. A change waits for at most one pass.
const SLICE: usize = 10;

/// A service by mesh and name.
type Service = (Arc<str>, Arc<str>);

/// The services, workloads and proxies whose derived resources may be out of date.
#[derive(Default)]
pub(crate) struct Pending {
    /// Services whose MeshService may be out of date with their Dataplanes. A service that needed a write stays here until a later pass
    /// finds it up to date.
    services: BTreeSet<Service>,
    /// Workloads that may have changed since the last pass. A workload has the same name as its service.
    workloads: BTreeSet<Service>,
    /// Meshes for which every service is already marked for an update. This set is cleared at the end of [`Pending::note`].
    whole: BTreeSet<Arc<str>>,
    /// Workloads that have had a connected proxy since this process started. Only these get a Workload resource.
    met: BTreeSet<Service>,
    problems: BTreeMap<Service, Vec<String>>,
    /// Proxies whose Dataplane is not in the phase Serving.
    unsettled: BTreeSet<ProxyId>,
    /// Connected proxies that advertise an address of the zone.
    ingresses: BTreeSet<ProxyId>,
    /// Meshes whose zone ingresses could route to individual instances of a service when the reconciler last ran.
    routes_lanes: BTreeSet<Arc<str>>,
    /// The services and proxies that the running full check has not reached yet.
    unchecked: (Vec<Service>, Vec<ProxyId>),
    pub(crate) tls_switches: TlsSwitches,
}

impl Pending {
    /// Records the changes in a new `ZoneSnapshot`. `touched` lists the proxies whose Dataplane, stream or identity changed.
    pub(crate) fn note(&mut self, world: &ZoneSnapshot, touched: &BTreeSet<ProxyId>) {
        for (name, changes) in &world.changes {
            match world.mesh(name) {
                Some(mesh) if changes.identities => self.note_all(mesh),
                _ => {
                    self.look_at(changes.services.iter().map(|service| (name.clone(), service.clone())));
                }
            }
        }
        for proxy in touched {
            let mesh = world.mesh(&proxy.mesh);
            let dataplane = mesh.and_then(|mesh| mesh.dataplanes.get(&proxy.name));
            // Mark the proxy's workload for an update too. The token of the proxy's stream may have changed, and it decides whether the
            // proxy may get a certificate.
            let workload = dataplane.and_then(|d| d.resource.label(ursa_model::labels::WORKLOAD));
            self.look_at(workload.map(|workload| (proxy.mesh.clone(), workload.into())));
            if let (Some(mesh), Some(dataplane), false) = (mesh, dataplane, self.whole.contains(&proxy.mesh)) {
                self.look_at(mesh.selection.services_of(dataplane).map(|name| (proxy.mesh.clone(), name.clone())));
            }
            set(
                &mut self.unsettled,
                proxy,
                dataplane.is_some_and(|d| ProxyPhase::of(&d.resource) != ProxyPhase::Serving),
            );
            set(
                &mut self.ingresses,
                proxy,
                world.stream(proxy).is_some_and(|stream| stream.new.advertised.is_some()),
            );
        }
        self.whole.clear();
    }

    /// Begins a full check of all services and connected proxies, unless one is running.
    pub(crate) fn begin_check(&mut self, world: &ZoneSnapshot, connected: &ConnectedProxies) {
        if !self.is_checking() {
            let all = world
                .meshes
                .values()
                .flat_map(|mesh| services::names(mesh).into_iter().map(|name| (mesh.mesh.clone(), name)));
            self.unchecked = (all.collect(), connected.keys().cloned().collect());
        }
    }

    /// Whether a full check needs another pass.
    pub(crate) fn is_checking(&self) -> bool {
        !self.unchecked.0.is_empty() || !self.unchecked.1.is_empty()
    }

    /// Marks the next services of a full check for an update, and returns its next proxies.
    pub(crate) fn continue_check(&mut self) -> Vec<ProxyId> {
        let services = self.unchecked.0.split_off(self.unchecked.0.len().saturating_sub(SLICE));
        self.look_at(services);
        self.unchecked.1.split_off(self.unchecked.1.len().saturating_sub(SLICE))
    }

    /// Marks all services and workloads of a mesh for an update of their derived resources.
    fn note_all(&mut self, mesh: &MeshSnapshot) {
        self.whole.insert(mesh.mesh.clone());
        self.look_at(services::names(mesh).into_iter().map(|name| (mesh.mesh.clone(), name)));
    }

    fn look_at(&mut self, names: impl IntoIterator<Item = Service>) {
        for name in names {
            self.workloads.insert(name.clone());
            self.services.insert(name);
        }
    }

    /// Returns the updates and deletions of Workload resources, for the workloads that may have changed since the last call.
    pub(crate) fn observations(&mut self, world: &ZoneSnapshot, connected: &ConnectedProxies) -> Vec<ObservedStateChange> {
        let mut observations = Vec::new();
        for workload in std::mem::take(&mut self.workloads) {
            let (mesh, name) = &workload;
            let proxies = workloads::count(world, mesh, name, connected);
            match proxies {
                Some(proxies) if proxies.connected > 0 => drop(self.met.insert(workload.clone())),
                Some(_) => {}
                None => drop(self.met.remove(&workload)),
            }
            let shown = proxies.filter(|_| self.met.contains(&workload));
            observations.extend(workloads::seen(world, mesh, name, shown));
        }
        observations
    }

    /// Returns the store operations that update the derived resources that may be out of date with the `ZoneSnapshot`.
    pub(crate) fn ops(
        &mut self,
        world: &ZoneSnapshot,
        view: &StoreView,
        connected: &ConnectedProxies,
        problems: &mut Vec<String>,
    ) -> Vec<WriteOp> {
        let (now, mut ops) = (Timestamp::now(), Vec::new());
        let advertised = advertised(world, self.ingresses.iter().filter_map(|p| Some((p, connected.get(p)?))));
        let routed_lanes = std::mem::take(&mut self.routes_lanes);
        for mesh in world.meshes.values() {
            if super::serving::routes_lanes(mesh, connected) {
                self.routes_lanes.insert(mesh.mesh.clone());
                if !routed_lanes.contains(&mesh.mesh) {
                    self.services
                        .extend(services::names(mesh).into_iter().map(|name| (mesh.mesh.clone(), name)));
                }
            }
            for identity in mesh.identities.iter() {
                ops.extend(trust::wanted(world, mesh, identity, OffsetDateTime::now_utc(), problems));
                ops.extend(rotation::wanted(world, mesh, identity, view, OffsetDateTime::now_utc()));
            }
            ops.extend(addresses::wanted(world, mesh, view, &advertised, connected, problems));
        }
        let of_services = &mut self.problems;
        self.tls_switches.begin();
        self.services.retain(|service| {
            let mut found = Vec::new();
            let op = world
                .mesh(&service.0)
                .and_then(|mesh| services::wanted_of(world, mesh, &service.1, self.routes_lanes.contains(&service.0), now, &mut found));
            if found.is_empty() {
                of_services.remove(service);
            } else {
                of_services.insert(service.clone(), found);
            }
            let differs = op.is_some();
            let mesh = world.mesh(&service.0);
            if !mesh.is_some_and(|mesh| self.tls_switches.delays(mesh, &service.1, op.as_ref(), connected)) {
                ops.extend(op);
            }
            differs
        });
        problems.extend(self.problems.values().flatten().cloned());
        ops.extend(served(world, self.unsettled.iter().filter_map(|p| Some((p, connected.get(p)?)))));
        ops
    }
}

fn set(all: &mut BTreeSet<ProxyId>, proxy: &ProxyId, is_in: bool) {
    if is_in {
        all.insert(proxy.clone());
    } else {
        all.remove(proxy);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_check_covers_all_services_and_proxies_in_batches() {
        let services = (0..24).map(|number| ("default".into(), number.to_string().into())).collect();
        let proxies = (0..32).map(|number| ProxyId::new("default", &number.to_string())).collect();
        let (mut pending, mut passes) = (
            Pending {
                unchecked: (services, proxies),
                ..Pending::default()
            },
            Vec::new(),
        );
        while pending.is_checking() {
            passes.push((pending.continue_check().len(), pending.services.len()));
        }
        assert_eq!(passes, [(10, 10), (10, 20), (10, 24), (2, 24)]);
    }
}
