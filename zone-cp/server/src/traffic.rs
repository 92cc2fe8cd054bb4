//! The traffic of this zone: what its proxies count of their calls, which of it got worse, and which change did it.
//! In: reports of proxies, and what they are sent. Out: the newest of it, for the REST API and the global control plane; events. Kept in memory only.

use std::{collections::BTreeMap, sync::Arc};

use metrics::Calls;
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use tokio::sync::watch;
use ursa_model::{Kind, Kri, Resource, Timestamp, ZoneName, labels};
use ursa_runtime::{CancellationToken, heartbeat};
use ursa_state::events::{Recorder, Subject};
use ursa_traffic::{
    Callee, Caller, Ledger, Query, Report, Window,
    alarms::{self, Alarm, Key},
    cause::Revision,
    lookout::{self, Lookout, Touch},
};
use ursa_zone_world::{
    proxy::ProxyId,
    services::{is_local, selects},
    world::World,
};
use ursa_zone_xds::{
    names,
    snapshot::{ProxySnapshot, XdsType},
};

mod metrics;
mod told;

/// Seconds of which alarms show the numbers.
const MINUTE: u64 = 60;

/// See the module's text. Clones share it.
#[derive(Clone)]
pub struct Traffic {
    zone: ZoneName,
    ledger: Arc<Mutex<Ledger>>,
    lookout: Arc<Mutex<Lookout>>,
}

fn seconds() -> u64 {
    Timestamp::now().0 / 1000
}

/// What an Envoy cluster leads to; `None` if that is no service of the mesh.
fn service(cluster: &str, mesh: &str) -> Option<Callee> {
    let kri: Kri = cluster.parse().ok()?;
    let kind = kri.kind()?;
    let is_service = matches!(kind, Kind::MeshService | Kind::MeshMultiZoneService | Kind::MeshExternalService);
    (is_service && kri.mesh == mesh).then(|| Callee {
        kind: kind.name().to_owned(),
        zone: kri.zone,
        namespace: kri.namespace,
        name: kri.name,
        port: kri.section,
    })
}

/// The revision that made `new` of `old`. Without a newer one of the global control plane, the change was made in this zone.
pub fn revision(zone: &str, old: &ProxySnapshot, new: &ProxySnapshot) -> Revision {
    match (old.global, new.global) {
        (before, Some(global)) if before != Some(global) => Revision {
            revision: global.revision,
            after: before
                .filter(|before| before.history == global.history)
                .map_or(global.revision.saturating_sub(1), |before| before.revision),
            zone: String::new(),
        },
        _ => Revision {
            revision: new.zone_revision,
            after: old.zone_revision,
            zone: zone.to_owned(),
        },
    }
}

/// The services that the proxies of a workload take calls for.
fn services_of(world: &World, mesh: &str, workload: &str) -> Vec<Callee> {
    let Some(mesh) = world.mesh(mesh) else { return Vec::new() };
    let Some(proxy) = mesh.by_workload.get(workload).and_then(|proxies| proxies.iter().next()) else {
        return Vec::new();
    };
    let ours = mesh
        .services
        .values()
        .filter(|service| is_local(&service.resource) && selects(&service.spec, proxy));
    let callee = |kri: Kri| Callee {
        kind: Kind::MeshService.name().to_owned(),
        zone: kri.zone,
        namespace: kri.namespace,
        name: kri.name,
        port: String::new(),
    };
    ours.filter_map(|service| Kri::of(&service.resource)).map(callee).collect()
}

impl Traffic {
    pub fn new(zone: ZoneName) -> Self {
        Self {
            zone,
            ledger: Arc::default(),
            lookout: Arc::default(),
        }
    }

    fn caller(&self, dataplane: &Resource) -> Caller {
        Caller {
            zone: self.zone.to_string(),
            namespace: dataplane.label(labels::K8S_NAMESPACE).unwrap_or_default().to_owned(),
            workload: workload(dataplane).to_owned(),
        }
    }

    /// Takes the report of a proxy, which has been checked. Returns how many proxies report.
    pub fn take(&self, dataplane: &Resource, report: &Report) -> usize {
        let caller = self.caller(dataplane);
        let mut ledger = self.ledger.lock();
        ledger.take(
            seconds(),
            &ursa_traffic::ledger::Source { caller, identity: None },
            report,
            |cluster| service(cluster, &report.mesh),
        );
        ledger.reporters()
    }

    /// Notes that a proxy was sent these resources because of a change.
    pub fn touched<'a>(
        &self,
        proxy: &ProxyId,
        dataplane: &Resource,
        change: &Revision,
        kind: XdsType,
        sent: impl Iterator<Item = &'a str>,
    ) {
        // Endpoints and certificates come and go without any change of configuration.
        if !matches!(kind, XdsType::Cluster | XdsType::Listener | XdsType::Route) {
            return;
        }
        let mut touch = Touch {
            mesh: proxy.mesh.to_string(),
            workload: self.caller(dataplane),
            ..Touch::default()
        };
        for name in sent {
            // A second listener of the same destination says where it listens.
            let destination = name.split_once('@').map_or(name, |(destination, _)| destination);
            touch.inbound |= name.starts_with(names::INBOUND);
            touch.services.extend(service(destination, &proxy.mesh));
        }
        if touch.inbound || !touch.services.is_empty() {
            self.lookout.lock().touch(seconds(), change, touch);
        }
    }

    pub fn window(&self, query: &Query) -> Window {
        self.ledger.lock().window(seconds(), query.window, |edge| query.wants(edge))
    }

    /// Shows the counts of all calls beside the other metrics of this control plane.
    pub fn register(&self, registry: &mut Registry) {
        registry.register_collector(Box::new(Calls(self.ledger.clone())));
    }

    /// The trouble of this zone, and the changes that may be the reason.
    pub fn findings(&self, world: &World, query: &Query) -> Window {
        let now = seconds();
        let ledger = self.ledger.lock();
        let findings = self.lookout.lock().findings(
            |edge| query.wants(edge),
            |edge| ledger.counts(edge, now, MINUTE),
            |mesh, workload| services_of(world, mesh, workload),
        );
        Window {
            until: now,
            seconds: MINUTE,
            findings: Some(findings),
            ..Window::default()
        }
    }

    /// Looks for trouble, and tells it as events, until cancelled.
    pub async fn run(self, worlds: watch::Receiver<Arc<World>>, events: Recorder, cancel: CancellationToken) {
        let mut ticker = heartbeat::every(std::time::Duration::from_secs(lookout::STEP), &cancel);
        let mut told: BTreeMap<Key, Alarm> = BTreeMap::new();
        while ticker.tick().await {
            let now = seconds();
            let counted = {
                let mut ledger = self.ledger.lock();
                ledger.forget(now);
                ledger.drain()
            };
            let is_troubled = {
                let mut lookout = self.lookout.lock();
                lookout.look(now, counted);
                lookout.is_troubled()
            };
            if !is_troubled && told.is_empty() {
                continue;
            }
            let world = worlds.borrow().clone();
            let alarms = alarms::of(&[self.findings(&world, &Query::default())]);
            for report in told::news(&mut told, alarms, |alarm| subject(&world, alarm)) {
                events.record(report);
            }
        }
    }
}

/// The resource of the called service. That of another zone has a name of its own here.
fn subject(world: &World, alarm: &Alarm) -> Subject {
    let service = &alarm.service;
    let is_it = |kri: Kri| kri.name == service.name && kri.zone == service.zone && kri.namespace == service.namespace;
    let services = world.mesh(&alarm.mesh).into_iter().flat_map(|mesh| mesh.services.values());
    let stored = services
        .map(|stored| &stored.resource)
        .find(|stored| Kri::of(stored).is_some_and(is_it));
    let kind = service.kind.parse().unwrap_or(Kind::MeshService);
    let name = stored
        .filter(|_| kind == Kind::MeshService)
        .map_or(service.name.as_str(), |stored| stored.name());
    Subject::named(kind, &alarm.mesh, name)
}

/// What a proxy runs: by its label, or if it has none, its own name.
fn workload(dataplane: &Resource) -> &str {
    let named = dataplane.label(labels::WORKLOAD).filter(|workload| !workload.is_empty());
    named.unwrap_or_else(|| dataplane.display_name())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_names_its_service() {
        let callee = service("kri_msvc_default_west_shop_payments_http", "default").unwrap();
        assert_eq!(callee.to_string(), "payments.shop:http in west");
        assert_eq!(callee.kind, "MeshService");
        assert_eq!(service("kri_msvc_default_west_shop_payments_http", "other"), None);
        assert_eq!(service("kri_mt_default_west_shop_payments_http", "default"), None);
        assert_eq!(service("system_ads", "default"), None);
    }
}
