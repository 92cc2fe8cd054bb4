//! Connects a stream's [`OnDemand`](super::OnDemand) state with the rest of the zone. It stores which services the workload has called, and
//! records events.

use std::net::IpAddr;

use ursa_model::Timestamp;
use ursa_proto::discovery::DeltaDiscoveryRequest;
use ursa_state::events::EventReason;
use ursa_zone_world::{
    called::{CalledDestinations, WorkloadId, day},
    world::{MeshSnapshot, ZoneSnapshot},
};

use super::StreamTask;
use crate::dp::{ads::on_demand::MAX_VACANT, lookup::missed_calls};

impl StreamTask<'_> {
    /// Processes the on-demand addresses in a request. Returns whether the configuration must be rebuilt.
    pub(super) fn hear(&mut self, request: &mut DeltaDiscoveryRequest) -> bool {
        let Some(on_demand) = &mut self.on_demand else { return false };
        let world = self.server.worlds.borrow().clone();
        let Some(mesh) = world.mesh(&self.proxy.mesh) else {
            return on_demand.hear(request, &MeshSnapshot::default()).needs_build;
        };
        let news = on_demand.hear(request, mesh);
        let scans = on_demand.demand().scans;
        if news.begins_scan {
            let message = format!(
                "its application has called more than {MAX_VACANT} addresses of the mesh's ranges that have no service; until it restarts, \
                 this proxy gets the list of all services' addresses, and each change of it"
            );
            self.server.record_event(self.proxy, EventReason::AddressesScanned, message);
        }
        if news.was_unreachable {
            self.tell_missed(&news.called, "was unreachable");
        }
        if !news.called.is_empty() && !scans {
            self.remember(&world, mesh, &news.called);
        }
        news.needs_build
    }

    fn remember(&self, world: &ZoneSnapshot, mesh: &MeshSnapshot, addresses: &[IpAddr]) {
        let Some(dataplane) = mesh.dataplanes.get(&self.proxy.name) else {
            return;
        };
        let mut calls = CalledDestinations {
            workload: WorkloadId::of(&dataplane.resource),
            ..CalledDestinations::default()
        };
        let today = day(Timestamp::now());
        for address in addresses {
            match mesh.directory.at(*address) {
                Some(service) => drop(calls.services.insert(service.clone(), today)),
                None if world.virtual_ips.contains(*address) => {}
                None => drop(calls.addresses.insert(*address, today)),
            }
        }
        self.server.connections.note_calls(world, calls);
    }

    /// Lets the connections that wait for on-demand configuration continue, once Envoy has the listeners for them.
    pub(super) fn release(&mut self) {
        let (Some(on_demand), Some(built)) = (&mut self.on_demand, &self.built) else {
            return;
        };
        let chosen = built.snapshot.chosen.as_deref();
        if on_demand.is_waiting(chosen) && self.machine.has_listeners() {
            let late = on_demand.release(chosen);
            self.registration.needs_services();
            self.tell_missed(&late, "was too slow");
        }
    }

    fn tell_missed(&self, addresses: &[IpAddr], cause: &str) {
        let world = self.server.worlds.borrow().clone();
        let directory = world.mesh(&self.proxy.mesh).map(|mesh| &mesh.directory);
        let name = |address: &IpAddr| match directory.and_then(|directory| directory.at(*address)) {
            Some(service) => format!("{} ({address})", service.name),
            None => address.to_string(),
        };
        if let Some(report) = missed_calls(self.proxy, addresses.iter().map(name), cause) {
            self.server.events.record(report);
        }
    }
}
