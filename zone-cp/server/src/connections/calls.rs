//! Collects the services that each workload calls, until the reconciler stores them ([`crate::derive::called`]).

use std::{collections::BTreeSet, mem};

use ursa_model::{Resource, Timestamp};
use ursa_traffic::TrafficReport;
use ursa_zone_world::{
    called::{CalledDestinations, WorkloadId, day},
    demand::OnDemandServices,
    world::ZoneSnapshot,
};

use super::ProxyRegistry;

impl ProxyRegistry {
    /// Queues the services that a workload has called, so that the reconciler stores them. A service that is already stored with the same
    /// date is skipped.
    pub(crate) fn note_calls(&self, world: &ZoneSnapshot, mut calls: CalledDestinations) {
        if let Some(stored) = world.memory.get(&calls.workload.config_name()) {
            calls.services.retain(|kri, day| stored.services.get(kri) != Some(day));
            calls.addresses.retain(|address, day| stored.addresses.get(address) != Some(day));
        }
        if !calls.is_empty() {
            self.0.calls.lock().entry(calls.workload.clone()).or_default().add(calls);
            self.0.hint.notify_one();
        }
    }

    /// Queues a record that a workload called certain services today. The services are taken from a proxy's traffic report. A proxy
    /// requests an on-demand service only once, so only its traffic reports show that the service is still in use.
    pub(crate) fn note_report(&self, world: &ZoneSnapshot, dataplane: &Resource, chosen: &OnDemandServices, report: &TrafficReport) {
        let used = report
            .clusters
            .iter()
            .filter(|cluster| cluster.open > 0 || cluster.counts.calls() > 0);
        let used: BTreeSet<&str> = used.map(|cluster| cluster.name.as_str()).collect();
        let is_used = |names: &[String]| names.iter().any(|name| used.contains(name.as_str()));
        let services = chosen.services.iter().filter(|(_, service)| is_used(&service.counted_as));
        let today = day(Timestamp::now());
        let calls = CalledDestinations {
            workload: WorkloadId::of(dataplane),
            services: services.map(|(kri, _)| (kri.clone(), today)).collect(),
            ..CalledDestinations::default()
        };
        self.note_calls(world, calls);
    }

    /// Returns and clears the queued records of called services.
    pub(crate) fn take_calls(&self) -> Vec<CalledDestinations> {
        let calls = mem::take(&mut *self.0.calls.lock());
        calls
            .into_iter()
            .map(|(workload, calls)| CalledDestinations { workload, ..calls })
            .collect()
    }

    /// Queues records of called services again after storing them failed. The reconciler retries after its backoff.
    pub(crate) fn return_calls(&self, calls: Vec<CalledDestinations>) {
        let mut noted = self.0.calls.lock();
        for calls in calls {
            noted.entry(calls.workload.clone()).or_default().add(calls);
        }
    }
}
