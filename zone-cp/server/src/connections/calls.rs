//! Collects what workloads call, until the reconciler stores it ([`crate::derive::called`]).

use std::{collections::BTreeSet, mem};

use ursa_model::{Resource, Timestamp};
use ursa_traffic::Report;
use ursa_zone_world::{
    called::{Called, WorkloadId, day},
    demand::Chosen,
    world::World,
};

use super::Connections;

impl Connections {
    /// Queues a workload's calls for storing. A call that is already stored with the same day is skipped.
    pub(crate) fn note_calls(&self, world: &World, mut calls: Called) {
        if let Some(stored) = world.memory.get(&calls.workload.config_name()) {
            calls.services.retain(|kri, day| stored.services.get(kri) != Some(day));
            calls.addresses.retain(|address, day| stored.addresses.get(address) != Some(day));
        }
        if !calls.is_empty() {
            self.0.calls.lock().entry(calls.workload.clone()).or_default().add(calls);
            self.0.hint.notify_one();
        }
    }

    /// Queues the calls in a proxy's traffic report for storing. A proxy does not request a service
    /// twice, so only its reports show that the service is still in use.
    pub(crate) fn note_report(&self, world: &World, dataplane: &Resource, chosen: &Chosen, report: &Report) {
        let used = report
            .clusters
            .iter()
            .filter(|cluster| cluster.open > 0 || cluster.counts.calls() > 0);
        let used: BTreeSet<&str> = used.map(|cluster| cluster.name.as_str()).collect();
        let is_used = |names: &[String]| names.iter().any(|name| used.contains(name.as_str()));
        let services = chosen.services.iter().filter(|(_, service)| is_used(&service.counted_as));
        let today = day(Timestamp::now());
        let calls = Called {
            workload: WorkloadId::of(dataplane),
            services: services.map(|(kri, _)| (kri.clone(), today)).collect(),
            ..Called::default()
        };
        self.note_calls(world, calls);
    }

    /// Returns and clears the noted calls.
    pub(crate) fn take_calls(&self) -> Vec<Called> {
        let calls = mem::take(&mut *self.0.calls.lock());
        calls.into_iter().map(|(workload, calls)| Called { workload, ..calls }).collect()
    }

    /// Puts back calls that could not be stored. The reconciler tries again after its backoff.
    pub(crate) fn return_calls(&self, calls: Vec<Called>) {
        let mut noted = self.0.calls.lock();
        for calls in calls {
            noted.entry(calls.workload.clone()).or_default().add(calls);
        }
    }
}
