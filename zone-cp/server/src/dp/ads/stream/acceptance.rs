//! Decides when a new proxy is ready, and when it gets calls. An ingress, egress or gateway that refuses a part of its configuration is
//! *held* while a better one serves: it gets no calls and stays unready, so that neither Kubernetes nor the installer lets it replace that
//! one. Invariant: a proxy that has become ready keeps its calls.

use std::{sync::Arc, time::Duration};

use ursa_model::{
    Resource,
    kind::dataplane::Dataplane,
    labels, proxy_faults,
    service_labels::{POD_PHASE, TERMINATING, is_pod},
};
use ursa_policy::ParsedResource;
use ursa_runtime::lease::Deadline;
use ursa_zone_world::{
    phase::{ProxyPhase, is_by_proxy},
    proxy::ProxyId,
    world::{MeshSnapshot, is_egress},
};
use ursa_zone_xds::{machine::ConfigPendingReason, snapshot::ProxySnapshot};

use super::StreamTask;

/// Interval at which a held proxy is compared with the others again. Their refusals wake no other stream.
const RECHECK: Duration = Duration::from_secs(1);

type Proxy = Arc<ParsedResource<Dataplane>>;

/// Returns the namespace and workload of a gateway. The sidecar of an ingress controller does not count as a gateway.
fn gateway_of(proxy: &Proxy) -> Option<(Option<&str>, &str)> {
    let networking = &proxy.spec.networking;
    let is_gateway = networking.gateway.is_some() && networking.transparent_proxying.is_none();
    is_gateway.then(|| (proxy.resource.label(labels::K8S_NAMESPACE), proxy.resource.workload()))
}

/// Returns the proxies that can take the calls of `own`, including itself. A sidecar has none.
fn replicas<'a>(mesh: &'a MeshSnapshot, own: &Proxy) -> Vec<&'a Proxy> {
    if own.spec.zone_listeners().0 {
        mesh.ingresses.iter().filter_map(|name| mesh.dataplanes.get(name)).collect()
    } else if is_egress(own) {
        mesh.egresses.proxies.iter().collect()
    } else if let Some(gateway) = gateway_of(own) {
        mesh.dataplanes
            .values()
            .filter(|other| gateway_of(other) == Some(gateway))
            .collect()
    } else {
        Vec::new()
    }
}

impl StreamTask<'_> {
    /// Lets the proxy serve if it may, and records whether it is ready and what it refuses.
    pub(super) fn publish_acceptance(&mut self, snapshot: &ProxySnapshot) {
        let pending = match self.machine.pending() {
            // Endpoints may change without a pause. Envoy had its first ones before it got its listeners.
            Some(ConfigPendingReason::Answer(_)) if !self.registration.is_ready() && self.machine.awaits_only_endpoints() => None,
            Some(ConfigPendingReason::Answer(_)) => return,
            pending => pending,
        };
        let refuses = pending == Some(ConfigPendingReason::Refusal);
        let world = self.server.worlds.borrow().clone();
        let found = world
            .mesh(&self.proxy.mesh)
            .and_then(|mesh| Some((mesh, mesh.dataplanes.get(&self.proxy.name)?)));
        // An Envoy that reconnects has its earlier listeners, and has not yet refused the others again.
        let is_doubtful = refuses || matches!(pending, Some(ConfigPendingReason::Endpoints(_)));
        let is_held = is_doubtful && found.is_some_and(|(mesh, own)| self.may_be_new(own) && self.has_better_replica(mesh, own));
        self.held = is_held.then(|| Deadline::after(RECHECK));
        if !is_held && !self.registration.is_serving() && self.progress.listens(snapshot, &self.inbounds) {
            self.registration.serving();
        }
        let is_ready = match pending {
            _ if found.is_some_and(|(_, own)| own.spec.zone_listeners().0) => self.registration.is_serving(),
            None => !self.progress.is_resumed || self.progress.has_all_types(snapshot),
            // No wait mends these, and the proxy's other listeners work.
            Some(ConfigPendingReason::Refusal | ConfigPendingReason::Routes(_)) => !is_held,
            Some(_) => false,
        };
        self.registration.accepts(is_ready, self.lag.refusal.clone().filter(|_| refuses));
    }

    /// Handles the deadline of a held proxy.
    pub(super) fn recheck(&mut self) {
        self.held = Some(Deadline::after(RECHECK));
        self.publish_progress();
    }

    /// Whether the proxy may never have been ready. Only a proxy that registers itself has the phase `Starting`, so any other counts as
    /// serving when it reconnects. If such a gateway was ready before, it ignores that it is held.
    fn may_be_new(&self, own: &Proxy) -> bool {
        !self.registration.is_serving() || (gateway_of(own).is_some() && !is_by_proxy(&own.resource))
    }

    /// Whether another replica serves with more of the configuration. An older Envoy keeps the earlier version of a resource that this one
    /// lacks altogether. But if this one only runs fallbacks, another one that refuses is no better.
    fn has_better_replica(&self, mesh: &MeshSnapshot, own: &Proxy) -> bool {
        let connected = self.server.connections.now();
        let is_better = |other: &Resource| match connected.get(&ProxyId::new(&self.proxy.mesh, other.name())) {
            // After a restart of this control plane, a good replica may not have connected yet. A Dataplane made by hand may have no proxy.
            None => is_by_proxy(other) || is_pod(other),
            Some(connection) => {
                // Two gateways that have reconnected must not hold each other.
                let is_older = !self.registration.is_serving() || other.created < own.resource.created;
                connection.is_serving() && (!connection.is_refusing() || (self.machine.refuses() && is_older))
            }
        };
        replicas(mesh, own).into_iter().map(|other| &*other.resource).any(|other| {
            let stays = ProxyPhase::of(other) == ProxyPhase::Serving && other.label(POD_PHASE) != Some(TERMINATING);
            other.key != own.resource.key && stays && !proxy_faults::is_disconnected(other) && is_better(other)
        })
    }
}
