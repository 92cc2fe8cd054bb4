//! The outbounds that proxies share, so that each is built and encoded once.

use std::sync::Arc;

use super::{
    all::{Outbounds, SharedOutbounds},
    ports::{OutboundPortPlan, SharedPorts},
};
use crate::{endpoints::EncodedEndpointCache, plan::ProxyConfigPlan};

/// Cached results that all proxies of a mesh share.
#[derive(Debug, Default)]
pub(crate) struct MeshCache {
    pub(crate) endpoints: EncodedEndpointCache,
    pub(super) outbounds: SharedOutbounds,
    pub(super) ports: SharedPorts,
}

/// The parts of a proxy's configuration that other proxies have too. They are not in its [`ProxyConfigPlan`].
#[derive(Clone, Debug, Default)]
pub struct SharedProxyConfig {
    /// Outbounds to all destinations, if the application may call all of them.
    pub(crate) outbounds: Option<Arc<Outbounds>>,
    /// Clusters and routes for the listeners that are built for this proxy alone, with one entry for each destination port.
    pub ports: Vec<Arc<OutboundPortPlan>>,
}

impl SharedProxyConfig {
    /// Copies these parts into the proxy's plan.
    pub(crate) fn copy_into(&self, plan: &mut ProxyConfigPlan) {
        self.ports.iter().for_each(|port| port.copy_into(plan));
        for part in self.outbounds.iter().flat_map(|outbounds| outbounds.parts()).cloned() {
            plan.clusters.extend(part.clusters);
            plan.endpoints.extend(part.endpoints);
            plan.listeners.extend(part.listeners);
            plan.whole_listeners.extend(part.whole_listeners);
            plan.routes.extend(part.routes);
            part.warnings.into_iter().for_each(|warning| plan.warn(warning));
        }
    }
}
