//! Decides when a new proxy gets calls. An ingress that refuses a part of its configuration gets none while a better one serves. It then
//! stays unready, so that neither Kubernetes nor the installer lets it replace that one. Invariant: a proxy that serves is never held.

use std::time::Duration;

use ursa_model::proxy_faults;
use ursa_runtime::lease::Deadline;
use ursa_zone_world::{phase::Phase, proxy::ProxyId};
use ursa_zone_xds::machine::Pending;

use super::StreamTask;
use crate::connections::Connection;

/// Interval at which a held ingress is compared with the others again. Their refusals wake no other stream.
const RECHECK: Duration = Duration::from_secs(1);

impl StreamTask<'_> {
    /// Lets the proxy serve if it may, and records what it refuses. Call it when Envoy has answered every response.
    pub(super) fn publish_acceptance(&mut self, listens: bool) {
        let pending = self.machine.pending();
        let refuses = pending == Some(Pending::Refusal);
        if listens && !self.registration.is_serving() {
            // An Envoy that reconnects has its earlier listeners, and has not yet refused the others again.
            let is_doubtful = refuses || matches!(pending, Some(Pending::Endpoints(_)));
            self.held = (is_doubtful && self.has_better_ingress()).then(|| Deadline::after(RECHECK));
            if self.held.is_none() {
                self.registration.serving();
            }
        }
        self.registration.refuses(self.lag.refusal.clone().filter(|_| refuses));
    }

    /// Handles the deadline of a held ingress.
    pub(super) fn recheck(&mut self) {
        self.held = Some(Deadline::after(RECHECK));
        self.publish_progress();
    }

    /// Whether this proxy is an ingress, and another one serves with more of the configuration. An older Envoy keeps the earlier version of
    /// a resource that this one lacks altogether. But if this one only runs fallbacks, another one that refuses is no better.
    fn has_better_ingress(&self) -> bool {
        let (world, connected) = (self.server.worlds.borrow().clone(), self.server.connections.now());
        let Some(mesh) = world.mesh(&self.proxy.mesh) else { return false };
        let all = mesh.ingresses.iter().filter_map(|name| mesh.dataplanes.get(name));
        let (own, others): (Vec<_>, Vec<_>) = all.partition(|ingress| ingress.resource.name() == &*self.proxy.name);
        !own.is_empty()
            && others.iter().map(|other| &other.resource).any(|other| {
                // After a restart of this control plane, a good ingress may not have connected yet.
                let connection = connected.get(&ProxyId::new(&self.proxy.mesh, other.name()));
                let serves = Phase::of(other) == Phase::Serving && !proxy_faults::is_disconnected(other);
                serves && (self.machine.refuses() || !connection.is_some_and(Connection::is_refusing))
            })
    }
}
