//! Tracks the services that an Envoy requests on demand, when its application first connects to them. It also decides when those waiting
//! connections may continue. It produces the [`OnDemandDiscoveryState`] from which the Envoy's configuration is built, and the list of services that the
//! workload has called.
//!
//! Invariant: the connections to an address may continue (the address is "released") only after Envoy has acknowledged or rejected a
//! configuration that includes that address.

use std::{collections::BTreeMap, mem, net::IpAddr};

use ursa_model::{Kri, on_demand::FIRST_CALL};
use ursa_proto::discovery::DeltaDiscoveryRequest;
use ursa_runtime::lease::Deadline;
use ursa_zone_world::{
    demand::{MAX_POD_LOOKUPS, OnDemandDiscoveryState, OnDemandServices},
    world::MeshSnapshot,
};
use ursa_zone_xds::{names::ON_DEMAND_PREFIX, snapshot::XdsType};

/// Maximum number of addresses without a service for which one Envoy's on-demand requests are served. Each such address adds a cluster to
/// that Envoy.
pub(super) const MAX_VACANT: usize = 256;
/// Maximum number of requested addresses that are remembered for one Envoy. It is larger than [`MAX_VACANT`] because a network scan can
/// request more addresses before it is stopped, and a service may later get any of those addresses.
const MAX_ASKED: usize = 50_000;

/// Tracks the service addresses that the Envoy on one xDS stream has requested on demand.
#[derive(Debug, Default)]
pub(super) struct OnDemand {
    demand: OnDemandDiscoveryState,
    /// The addresses of services whose connections still wait for configuration, each with the time at which its first connection times out.
    waiting: BTreeMap<IpAddr, Deadline>,
    /// The addresses in the Pods' ranges that have a cluster for their first connections, each with the time at which that can go.
    pod_lookups: BTreeMap<IpAddr, Deadline>,
    /// The number of addresses that had no service when Envoy asked for them.
    vacant: usize,
    /// Whether `demand` has changed since the newest configuration was built.
    is_stale: bool,
    /// Whether this stream has received a cluster request.
    has_asked_for_clusters: bool,
}

/// The result of processing one xDS request in which Envoy may ask for service addresses on demand.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct News {
    /// The configuration must be built again before the request is answered.
    pub(super) needs_build: bool,
    /// The addresses that the application has just called for the first time.
    pub(super) called: Vec<IpAddr>,
    /// Whether Envoy requested the addresses in `called` while it was disconnected.
    pub(super) was_unreachable: bool,
    /// Whether this request is the first that takes the number of requested addresses without a service above [`MAX_VACANT`]. That suggests
    /// a network scan.
    pub(super) begins_scan: bool,
}

fn address(cluster: &str) -> Option<IpAddr> {
    cluster.strip_prefix(ON_DEMAND_PREFIX)?.parse().ok()
}

impl OnDemand {
    /// Returns the state for an Envoy that loads services, Pods or both on demand, and `None` for any other.
    pub(super) fn new(loads_services: bool, calls_pods: bool) -> Option<Self> {
        let demand = OnDemandDiscoveryState {
            has_all: !loads_services,
            calls_pods,
            ..OnDemandDiscoveryState::default()
        };
        (loads_services || calls_pods).then(|| Self { demand, ..Self::default() })
    }

    pub(super) fn demand(&self) -> &OnDemandDiscoveryState {
        &self.demand
    }

    /// Processes a request, and removes the on-demand cluster names from it. Those clusters are
    /// served through Envoy's wildcard subscription, like all others.
    pub(super) fn hear(&mut self, request: &mut DeltaDiscoveryRequest, mesh: &MeshSnapshot) -> News {
        let mut news = News::default();
        match XdsType::by_type_url(&request.type_url) {
            Some(XdsType::Cluster) => self.hear_of_clusters(request, mesh, &mut news),
            // A reconnecting Envoy keeps the services that it already has listeners for, even if the zone has not recorded that the
            // workload calls them.
            Some(XdsType::Listener) if !self.demand.has_all => {
                let listeners = request.initial_resource_versions.keys().filter_map(|name| name.parse::<Kri>().ok());
                for service in listeners.map(|port| port.with_section("")) {
                    news.needs_build |= self.demand.kept.insert(service);
                }
            }
            _ => {}
        }
        self.is_stale |= news.needs_build;
        news
    }

    fn hear_of_clusters(&mut self, request: &mut DeltaDiscoveryRequest, mesh: &MeshSnapshot, news: &mut News) {
        news.was_unreachable = !mem::replace(&mut self.has_asked_for_clusters, true);
        let held = request.initial_resource_versions.keys().filter_map(|name| address(name));
        self.demand.released.extend(held.take(MAX_ASKED));
        let asked: Vec<IpAddr> = request.resource_names_subscribe.iter().filter_map(|name| address(name)).collect();
        request.resource_names_subscribe.retain(|name| !name.starts_with(ON_DEMAND_PREFIX));
        for address in asked {
            let is_vacant = mesh.directory.at(address).is_none() && mesh.pods.at(address).is_none();
            if (is_vacant && self.demand.asked.len() >= MAX_ASKED) || !self.demand.asked.insert(address) {
                continue;
            }
            if self.demand.is_pod_lookup(mesh, address) {
                // A reconnecting Envoy names every address that it has ever called, although few have a waiting connection.
                let has_room = match news.was_unreachable {
                    true => self.pod_lookups.len() < MAX_VACANT || self.demand.released.contains(&address),
                    false => self.pod_lookups.len() < MAX_POD_LOOKUPS || !is_vacant,
                };
                if has_room {
                    self.pod_lookups.insert(address, Deadline::after(FIRST_CALL));
                    self.demand.waiting.insert(address);
                }
                news.needs_build |= has_room || news.was_unreachable;
                continue;
            }
            self.vacant += usize::from(is_vacant);
            if is_vacant && self.vacant > MAX_VACANT {
                news.begins_scan |= !mem::replace(&mut self.demand.scans, true);
                continue;
            }
            news.needs_build = true;
            if !self.demand.released.contains(&address) {
                self.waiting.insert(address, Deadline::after(FIRST_CALL));
                self.demand.waiting.insert(address);
                news.called.push(address);
            }
        }
        news.needs_build |= news.begins_scan;
    }

    /// Records the services of the newest configuration. `chosen` is `None` if the configuration
    /// has every service that the proxy may call.
    pub(super) fn built(&mut self, chosen: Option<&OnDemandServices>) {
        self.is_stale = false;
        self.pod_lookups.retain(|address, deadline| {
            let stays = !deadline.has_passed() || self.demand.waiting.contains(address);
            if !stays && chosen.is_none_or(|chosen| !chosen.pods.contains(address)) {
                self.demand.released.remove(address);
            }
            stays
        });
        let Some(chosen) = chosen else {
            self.demand.has_all = true;
            return;
        };
        if !self.demand.kept.iter().eq(chosen.services.keys()) {
            self.demand.kept = chosen.services.keys().cloned().collect();
        }
        let OnDemandDiscoveryState { asked, released, .. } = &mut self.demand;
        released.retain(|address| asked.contains(address) || chosen.pods.contains(address));
    }

    /// Whether any connection still waits for on-demand configuration, so that [`Self::release`] has work to do. `chosen` lists the
    /// services in the newest configuration.
    pub(super) fn is_waiting(&self, chosen: Option<&OnDemandServices>) -> bool {
        let has_new_pods = chosen.is_some_and(|chosen| !chosen.pods.is_subset(&self.demand.released));
        !self.is_stale && (!self.demand.waiting.is_empty() || has_new_pods)
    }

    /// Lets all connections that wait for on-demand configuration continue. Returns the addresses whose connections have already timed out.
    /// Call it when Envoy has the listeners of the newest configuration.
    pub(super) fn release(&mut self, chosen: Option<&OnDemandServices>) -> Vec<IpAddr> {
        let waiting = mem::take(&mut self.waiting);
        let pods = chosen.into_iter().flat_map(|chosen| &chosen.pods);
        self.demand.released.append(&mut self.demand.waiting);
        self.demand.released.extend(pods);
        self.is_stale = true;
        let late = waiting.into_iter().filter(|(_, deadline)| deadline.has_passed());
        late.map(|(address, _)| address).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn asks(addresses: impl IntoIterator<Item = u32>) -> DeltaDiscoveryRequest {
        let name = |number: u32| format!("{ON_DEMAND_PREFIX}{}", std::net::Ipv4Addr::from_bits((241 << 24) + number));
        DeltaDiscoveryRequest {
            type_url: XdsType::Cluster.type_url().into(),
            resource_names_subscribe: addresses.into_iter().map(name).collect(),
            ..DeltaDiscoveryRequest::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn requested_address_is_released_only_after_a_build() {
        let (mut stream, chosen) = (OnDemand::default(), OnDemandServices::default());
        let news = stream.hear(&mut asks([1]), &MeshSnapshot::default());
        assert!(news.needs_build && !stream.is_waiting(Some(&chosen)));
        tokio::time::advance(FIRST_CALL).await;
        stream.hear(&mut asks([1, 2]), &MeshSnapshot::default());
        stream.built(Some(&chosen));
        assert!(stream.is_waiting(Some(&chosen)) && stream.demand.released.is_empty());
        assert_eq!(stream.release(Some(&chosen)), news.called);
        assert_eq!(stream.demand.released.len(), 2);
    }

    #[tokio::test]
    async fn address_scan_is_tracked_only_up_to_the_limit() {
        let (mut stream, mut request) = (OnDemand::default(), asks(0..10 * 50_000));
        let news = stream.hear(&mut request, &MeshSnapshot::default());
        assert!(news.begins_scan && request.resource_names_subscribe.is_empty());
        assert_eq!((stream.waiting.len(), stream.demand.asked.len()), (MAX_VACANT, MAX_ASKED));
        assert_eq!(stream.hear(&mut asks([600_000]), &MeshSnapshot::default()), News::default());
    }
}
