//! What runs in a zone, and which other zones can take its calls.
//!
//! Time: linear in the services and Dataplanes, if every MeshMultiZoneService selects by display name.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use ursa_model::{
    Kind, Resource, ResourceKey, instances,
    kind::{
        dataplane_insight::DataplaneInsight,
        mesh_gateway::MeshGateway,
        mesh_multi_zone_service::MeshMultiZoneService,
        mesh_service::{MeshService, ServiceState},
        zone::Zone,
    },
    labels,
    service_labels::MultiZoneServiceKey,
};
use ursa_questions::question::DiagnosticQueryHandler;
use ursa_state::ResourceCatalog;
use ursa_traffic::{CalledServicePort, CallingWorkload, TrafficEdge, TrafficQuery};

use super::{DrainDirection, ZoneDrain};
use crate::{
    relays,
    scope::{callee, insight, service_name},
    waves::some_of,
};

/// Maximum number of gateways of one zone that a drain marks as "not ready". The limit exists because every zone stores their names.
const MAX_GATEWAYS: usize = 200;

/// A multi-zone service that also runs in the drained zone.
#[derive(Clone, Debug)]
pub(super) struct Spanning {
    pub(super) mesh: String,
    pub(super) name: String,
    /// The ready instances in the drained zone.
    pub(super) instances: usize,
    /// The other zones that can take the service's calls, each with its number of ready instances.
    pub(super) takers: BTreeMap<String, usize>,
    /// One message for each other zone that cannot take the service's calls, with the reason.
    pub(super) unable: BTreeSet<String>,
}

/// The services and gateways of one zone.
#[derive(Debug, Default)]
pub(super) struct Services {
    pub(super) spanning: Vec<Spanning>,
    /// Index into `spanning`. The key is a mesh and one of the names under which callers reach the service.
    called_as: BTreeMap<(String, CalledServicePort), usize>,
    /// The zone's services that have ready instances and are not part of a multi-zone service.
    pub(super) alone: Vec<Arc<Resource>>,
    /// The zone's gateways, by mesh and workload. The value is `true` if another zone can take the gateway's clients.
    pub(super) gateways: BTreeMap<(String, String), bool>,
    /// The workloads of the gateways in `gateways`, in all zones. They identify the gateways' calls in the traffic statistics.
    pub(super) gateway_callers: BTreeSet<CallingWorkload>,
    /// The hidden zones whose relay is this zone.
    pub(super) hidden: BTreeSet<String>,
    /// The services of those zones that have ready instances. Calls from other zones reach them through this zone's ingress.
    pub(super) relayed: Vec<Arc<Resource>>,
}

/// The name of a service for messages, such as `web.shop`.
pub(super) fn display_name(service: &Resource) -> String {
    match MultiZoneServiceKey::of_generated(service) {
        Some(group) => format!("{}.{}", group.name, group.namespace),
        None => CalledServicePort {
            zone: String::new(),
            name: service_name(service),
            ..callee(service)
        }
        .to_string(),
    }
}

/// The number of ready instances of a service. An available service whose labels list no instances counts as one instance.
fn ready_instances(service: &Resource) -> usize {
    match service.spec::<MeshService>() {
        Ok(spec) if spec.state == ServiceState::Available => instances::count(&service.labels),
        _ => 0,
    }
}

impl Services {
    pub(super) fn of(zone: &str, catalog: &ResourceCatalog) -> Self {
        let view = &catalog.durable;
        let is_leaving = |drain: &ZoneDrain| {
            drain.record.shift.percent > 0 && (drain.record.goal == DrainDirection::Drain || !drain.record.is_running())
        };
        let drained: BTreeSet<String> = ZoneDrain::all(view)
            .filter(|drain| drain.unreadable.is_some() || is_leaving(drain))
            .map(|drain| drain.zone)
            .collect();
        let mut found = Self::default();
        for mesh in view.list(Kind::Mesh) {
            found.add_services(zone, mesh.name(), &drained, catalog);
            found.add_gateways(zone, mesh.name(), &drained, catalog);
        }
        found
    }

    fn add_services(&mut self, zone: &str, mesh: &str, drained: &BTreeSet<String>, catalog: &ResourceCatalog) {
        let view = &catalog.durable;
        let all: Vec<&Arc<Resource>> = view.list_in(Kind::MeshService, mesh).collect();
        let mut by_name: BTreeMap<&str, Vec<&Arc<Resource>>> = BTreeMap::new();
        for service in &all {
            by_name.entry(service.display_name()).or_default().push(service);
        }
        let with_ingress: BTreeSet<&str> = view
            .list_in(Kind::MeshZoneAddress, mesh)
            .filter_map(|address| address.zone())
            .collect();
        let is_disabled = |zone: &str| {
            let stored = ResourceKey::new(Kind::Zone, "", zone).ok().and_then(|key| view.get(&key));
            stored.is_some_and(|stored| stored.spec::<Zone>().is_ok_and(|spec| !spec.is_enabled()))
        };
        let mut hidden = relays::of_mesh(view, mesh);
        hidden.retain(|other, relay| relay == zone && other != zone);
        let relayed = all
            .iter()
            .filter(|service| service.zone().is_some_and(|other| hidden.contains_key(other)));
        self.relayed.extend(
            relayed
                .filter(|service| ready_instances(service) > 0)
                .map(|service| Arc::clone(service)),
        );
        self.hidden.extend(hidden.into_keys());
        let mut shared = BTreeSet::new();
        for multi in view.list_in(Kind::MeshMultiZoneService, mesh) {
            let Ok(MeshMultiZoneService { selector, .. }) = multi.spec() else {
                continue;
            };
            let wanted = &selector.mesh_service.match_labels;
            let candidates = wanted
                .get(labels::DISPLAY_NAME)
                .map_or(Some(&all), |name| by_name.get(name.as_str()));
            let members = candidates.into_iter().flatten().filter(|service| service.matches_labels(wanted));
            let (own, others): (Vec<&&Arc<Resource>>, Vec<_>) = members.partition(|service| service.zone() == Some(zone));
            if own.is_empty() || others.is_empty() {
                continue;
            }
            let mut service = Spanning {
                mesh: mesh.to_owned(),
                name: display_name(multi),
                instances: own.iter().map(|member| ready_instances(member)).sum(),
                takers: BTreeMap::new(),
                unable: BTreeSet::new(),
            };
            for member in &others {
                let (other, instances) = (member.zone().unwrap_or_default(), ready_instances(member));
                let why = match instances {
                    _ if drained.contains(other) => "is drained too",
                    _ if is_disabled(other) => "is disabled",
                    0 => "has no ready instance",
                    _ if !with_ingress.contains(other) => "has no ingress",
                    _ => {
                        *service.takers.entry(other.to_owned()).or_default() += instances;
                        continue;
                    }
                };
                service.unable.insert(format!("{other} {why}"));
            }
            // A multi-zone service that was generated from a label is also reachable under the name of each of its member services.
            let joined = own
                .iter()
                .chain(&others)
                .filter(|_| MultiZoneServiceKey::of_generated(multi).is_some());
            for name in joined.map(|member| callee(member)).chain([callee(multi)]) {
                self.called_as.insert((mesh.to_owned(), name), self.spanning.len());
            }
            shared.extend(own.iter().map(|member| &member.key));
            self.spanning.push(service);
        }
        let own = all.into_iter().filter(|service| service.zone() == Some(zone));
        let alone = own.filter(|service| !shared.contains(&service.key) && ready_instances(service) > 0);
        self.alone.extend(alone.cloned());
    }

    fn add_gateways(&mut self, zone: &str, mesh: &str, drained: &BTreeSet<String>, catalog: &ResourceCatalog) {
        let gateways = catalog.durable.list_in(Kind::MeshGateway, mesh);
        let workloads = gateways.filter_map(|gateway| Some(gateway.spec::<MeshGateway>().ok()?.workload()?.to_owned()));
        let mut proxies: BTreeMap<String, Vec<Arc<Resource>>> = workloads.map(|workload| (workload, Vec::new())).collect();
        if proxies.is_empty() {
            return;
        }
        for proxy in catalog.list_in(Kind::Dataplane, mesh) {
            proxies
                .get_mut(proxy.workload())
                .into_iter()
                .for_each(|all| all.push(proxy.clone()));
        }
        let can_take_over = |proxy: &Arc<Resource>| {
            let insight = insight(catalog, proxy).and_then(|insight| insight.spec::<DataplaneInsight>().ok());
            proxy.zone().is_some_and(|other| other != zone && !drained.contains(other))
                && insight.is_some_and(|insight| insight.is_online())
        };
        for (workload, proxies) in proxies {
            if proxies.iter().any(|proxy| proxy.zone() == Some(zone)) {
                self.gateway_callers.extend(proxies.iter().map(|proxy| CallingWorkload {
                    zone: proxy.zone().unwrap_or_default().to_owned(),
                    namespace: proxy.label(labels::K8S_NAMESPACE).unwrap_or_default().to_owned(),
                    workload: proxy.reported_workload().to_owned(),
                }));
                let has_room = self.gateways.values().filter(|leaves| **leaves).count() < MAX_GATEWAYS;
                let leaves = has_room && proxies.iter().any(can_take_over);
                self.gateways.insert((mesh.to_owned(), workload), leaves);
            }
        }
    }

    /// Removes the takers that calls cannot reach: hidden zones without a tunnel, and zones whose ingresses do not answer `zone`.
    pub(super) async fn exclude_unreachable(&mut self, zone: &str, respondent: &dyn DiagnosticQueryHandler) {
        let query = TrafficQuery {
            alarms: true,
            ..TrafficQuery::default()
        };
        for window in respondent.traffic(query).await.into_iter().flatten() {
            for (mesh, other) in window.findings.into_iter().flat_map(|findings| findings.unreachable_zones) {
                let why = match &window.zone {
                    prober if *prober == other => format!("{other} has no tunnel to its relay"),
                    prober if prober == zone => format!("the ingress of {other} does not respond"),
                    _ => continue,
                };
                for service in self.spanning.iter_mut().filter(|service| service.mesh == mesh) {
                    service.unable.extend(service.takers.remove(&other).map(|_| why.clone()));
                }
            }
        }
    }

    /// Says which hidden zones need this zone's ingress even after the drain.
    pub(super) fn relay_warning(&self) -> Option<String> {
        let hidden = some_of(self.hidden.iter().map(String::as_str));
        (!hidden.is_empty()).then(|| format!("keep its ingress running, because all calls to hidden zone {hidden} pass through it"))
    }

    /// The gateways that report "not ready" once the zone is fully drained.
    pub(super) fn leaving_gateways(&self) -> BTreeSet<(String, String)> {
        let leaving = self.gateways.iter().filter(|(_, leaves)| **leaves);
        leaving.map(|(gateway, _)| gateway.clone()).collect()
    }

    /// The names that callers use for the multi-zone services.
    pub(super) fn callees(&self) -> impl Iterator<Item = &CalledServicePort> {
        self.called_as.keys().map(|(_, callee)| callee)
    }

    /// Returns the index in `spanning` of the service that `edge` (a caller and a callee) leads to. Returns `None` if the caller explicitly
    /// addresses another zone, because a drain cannot redirect such calls.
    pub(super) fn index_of(&self, edge: &TrafficEdge) -> Option<usize> {
        let index = self.called_as.get(&(edge.mesh.clone(), edge.to.without_port())).copied();
        // A drain cannot move the calls of a caller without a sidecar.
        index.filter(|_| !edge.from.is_outside() && (edge.to.zone.is_empty() || edge.to.zone == edge.from.zone))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_of_a_headless_service_is_listed_by_its_dns_name() {
        let name = |is_headless: &str| {
            let labels = [
                (labels::DISPLAY_NAME, "db-0-fvzz"),
                (labels::K8S_NAMESPACE, "shop"),
                ("k8s.kuma.io/is-headless-service", is_headless),
                ("k8s.kuma.io/service-name", "db"),
                ("statefulset.kubernetes.io/pod-name", "db-0"),
            ];
            let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
            let key = ResourceKey::new(Kind::MeshService, "default", "db-0-fvzz.shop").unwrap();
            display_name(&Resource::unstored(key, labels, serde_json::json!({})))
        };
        assert_eq!([name("true"), name("false")], ["db-0.db.shop", "db-0-fvzz.shop"]);
    }
}
