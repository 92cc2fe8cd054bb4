//! Tracks the ports for which a zone ingress has clusters and filter chains. A port gets them when it is called, and keeps them while Envoy
//! runs. Nothing is stored: an Envoy that reconnects names its clusters, and a new one takes over the ports of the other ingresses.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tokio::time::Instant;
use ursa_proto::discovery::DeltaDiscoveryRequest;
use ursa_runtime::lease::Deadline;
use ursa_zone_world::{
    demand::{DedicatedIngressPorts, OnDemandDiscoveryState},
    proxy::ProxyId,
};
use ursa_zone_xds::{
    ingress::TABLES,
    snapshot::{ProxySnapshot, XdsType},
};

use super::StreamTask;
use crate::connections::Stale;

/// Minimum time between two updates of the listener for called ports. Envoy keeps each earlier version for its drain time, which takes
/// 3 MiB among 5,000 services. No call waits for such an update.
const PAUSE: Duration = Duration::from_secs(10);
/// Time that each SNI in an updated listener adds to [`CalledPorts::paid_at`]. With [`BURST`] and a drain time of 30 s, the earlier versions
/// take at most 100 MiB. Among 5,000 services, that allows nine updates at once, and then one in 1.2 s.
const COST_OF_SNI: Duration = Duration::from_micros(80);
const BURST: Duration = Duration::from_secs(10);
/// Maximum number of ports that a new ingress takes over. They take 160 MiB.
const MAX_INHERITED: usize = 1000;

/// The called ports of one ingress.
#[derive(Debug, Default)]
pub(super) struct CalledPorts {
    /// The ports that Envoy must have, or `None` until it has said which clusters it has.
    own: Option<DedicatedIngressPorts>,
    /// The time before which no further port gets chains.
    pause: Option<Deadline>,
    /// The versions of the listeners in the newest configuration.
    listeners: Vec<Arc<str>>,
    /// A clock that each update of a listener moves ahead. New services wait while it is more than [`BURST`] ahead.
    paid_at: Option<Instant>,
    /// The end of that wait.
    delay: Option<Deadline>,
}

impl CalledPorts {
    /// Whether a build must wait: it could take chains away from Envoy, or update the listener too often.
    pub(super) fn delays(&mut self, stale: Stale) -> bool {
        let end = self.paid_at.and_then(|at| at.checked_sub(BURST)).map(Deadline::at);
        self.delay = end.filter(|end| stale == Stale::All && !end.has_passed());
        self.own.is_none() || self.delay.is_some()
    }

    /// Returns when a delayed build is due, or when the ports that lack their chains may get them.
    pub(super) fn deadline(&self) -> Option<Deadline> {
        let lacks_chains = self.own.as_ref().is_some_and(|own| own.chains.len() < own.clusters.len());
        self.delay.or(self.pause.filter(|_| lacks_chains))
    }

    /// Adds the ports that were just `called`, and returns the input of the next build.
    pub(super) fn demand(&mut self, called: impl IntoIterator<Item = String>) -> OnDemandDiscoveryState {
        if let Some(own) = &mut self.own {
            own.clusters.extend(called);
            if own.chains != own.clusters && self.pause.is_none_or(|pause| pause.has_passed()) {
                own.chains.clone_from(&own.clusters);
                self.pause = Some(Deadline::after(PAUSE));
            }
        }
        OnDemandDiscoveryState {
            has_all: true,
            ingress: self.own.clone(),
            ..OnDemandDiscoveryState::default()
        }
    }

    /// Records the ports of the newest configuration.
    pub(super) fn built(&mut self, snapshot: &ProxySnapshot) {
        let listeners = Vec::from_iter(snapshot.of(XdsType::Listener).values().map(|listener| listener.version.clone()));
        if let Some(ports) = snapshot.ingress.as_ref().filter(|_| listeners != self.listeners) {
            let cost = COST_OF_SNI * u32::try_from(ports.by_sni.len()).unwrap_or(u32::MAX);
            self.paid_at = self.paid_at.max(Some(Instant::now())).map(|at| at + cost);
        }
        self.listeners = listeners;
        self.own = Some(match &snapshot.ingress {
            Some(ports) => ports.own.clone(),
            None => with_clusters(snapshot.of(XdsType::Cluster).keys().map(ToString::to_string)),
        });
    }
}

/// Returns the ports of an Envoy that has these clusters. The next build drops the names that are not those of ports.
fn with_clusters(names: impl Iterator<Item = String>) -> DedicatedIngressPorts {
    let clusters = BTreeSet::from_iter(names);
    DedicatedIngressPorts {
        has_tables: clusters.contains(TABLES),
        chains: clusters.clone(),
        clusters,
    }
}

impl StreamTask<'_> {
    /// Lets the proxy keep uncalled ports in tables, if it `can`.
    pub(in crate::dp::ads) fn with_tables(mut self, can: bool) -> Self {
        self.called_ports = can.then(Box::default);
        self
    }

    /// Learns an ingress' ports from its first request for clusters. Returns whether this is that request.
    pub(super) fn hear_of_ports(&mut self, request: &DeltaDiscoveryRequest) -> bool {
        let unknown = self.called_ports.as_mut().filter(|ports| ports.own.is_none());
        let Some(ports) = unknown.filter(|_| request.type_url == XdsType::Cluster.type_url()) else {
            return false;
        };
        ports.own = Some(if request.initial_resource_versions.is_empty() {
            let (world, connected) = (self.server.worlds.borrow().clone(), self.server.connections.now());
            let names = world.mesh(&self.proxy.mesh).into_iter().flat_map(|mesh| mesh.ingresses.iter());
            let others = names.filter_map(|name| connected.get(&ProxyId::new(&self.proxy.mesh, name))?.served()?.ingress.clone());
            let busiest = others.max_by_key(|other| other.own.clusters.len());
            with_clusters(busiest.iter().flat_map(|other| &other.own.clusters).take(MAX_INHERITED).cloned())
        } else {
            with_clusters(request.initial_resource_versions.keys().cloned())
        });
        true
    }

    /// Handles [`CalledPorts::deadline`].
    pub(super) fn resume_ports(&mut self) {
        if let Some(ports) = &mut self.called_ports {
            (ports.delay, ports.pause) = (None, ports.pause.filter(|pause| !pause.has_passed()));
        }
        self.registration.needs_services();
    }

    /// Lets the connections that wait for a cluster continue, once Envoy has it.
    pub(super) fn release_ports(&self) {
        if let Some(ports) = self.built.as_ref().and_then(|built| built.snapshot.ingress.as_ref())
            && self.machine.has_clusters()
        {
            self.registration.has_ports(ports);
        }
    }
}

#[cfg(test)]
mod tests {
    use ursa_zone_xds::{ingress::IngressPorts, snapshot::XdsResource};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn called_ports_get_clusters_at_once_and_filter_chains_after_a_pause() {
        let mut ports = CalledPorts {
            own: Some(DedicatedIngressPorts::default()),
            ..CalledPorts::default()
        };
        let mut call = |port: &str| {
            let own = ports.demand([port.to_owned()]).ingress.unwrap();
            (own.clusters.len(), own.chains.len(), ports.deadline().is_some())
        };
        assert_eq!(["a", "b", "c"].map(&mut call), [(1, 1, false), (2, 1, true), (3, 1, true)]);
        tokio::time::advance(PAUSE).await;
        assert_eq!(call("c"), (3, 3, false));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_burst_of_new_listeners_delays_a_build() {
        let by_sni = (0..15_000).map(|number| (number.to_string(), String::new())).collect();
        let ingress = Some(Arc::new(IngressPorts {
            by_sni,
            ..IngressPorts::default()
        }));
        let mut ports = CalledPorts::default();
        assert!(ports.delays(Stale::All), "Envoy's clusters are not known yet");
        for version in [1; 20].into_iter().chain(2..=9) {
            let listener = XdsResource::new(XdsType::Listener, "a", version.to_string().into(), Vec::new());
            let resources = [(XdsType::Listener, [("a", listener)].into_iter().collect())].into();
            ports.built(&ProxySnapshot {
                resources,
                ingress: ingress.clone(),
                ..ProxySnapshot::default()
            });
            assert!(!ports.delays(Stale::Endpoints { world: 1 }) && !ports.delays(Stale::Destinations));
            assert_eq!(ports.delays(Stale::All), version == 9);
        }
        ports.deadline().unwrap().passed().await;
        assert!(!ports.delays(Stale::All));
    }
}
