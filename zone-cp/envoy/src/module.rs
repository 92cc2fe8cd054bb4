//! Decides which parts of a plan use Ursa's dynamic module. `encode/module.rs` encodes them.

use crate::{
    Builder,
    plan::{cluster::HttpVersion, listener::ConnectionHandler},
    policy::proxy_patch,
};

/// Name prefix of an ingress' listeners, which only pass bytes on.
const OF_INGRESS: &str = "self_zoneingress_";

/// Marks the listeners, routes and clusters of a finished plan, if the proxy has the module.
pub(super) fn add(builder: &mut Builder<'_>) {
    if !builder.has_module {
        return;
    }
    let plan = &mut builder.plan;
    let listeners = plan.listeners.iter_mut().filter(|(name, _)| !name.starts_with(OF_INGRESS));
    for chain in listeners.flat_map(|(_, listener)| &mut listener.chains) {
        match &mut chain.handler {
            ConnectionHandler::Tcp(tcp) => tcp.has_module = true,
            ConnectionHandler::Http(http) => {
                http.has_module = true;
                if let Some(config) = plan.routes.get_mut(&http.routes).filter(|_| chain.tls.is_some()) {
                    config.module_callers = config.routes.first().and_then(|route| route.permissions.clone());
                }
            }
        }
    }
    let may_use_http1 = plan.clusters.iter().filter(|(name, cluster)| {
        cluster.http.as_ref().is_some_and(|http| http.version != HttpVersion::Http2)
            && !proxy_patch::sets_field(builder.matched, plan, name, ["transportSocket", "transport_socket"])
    });
    for name in Vec::from_iter(may_use_http1.map(|(name, _)| name.clone())) {
        // The module's socket cannot wrap another one.
        plan.clusters.entry(name).and_modify(|cluster| {
            cluster.has_module =
                cluster.has_plain_hosts || (cluster.tls.is_none() && cluster.server_tls.is_none() && !cluster.sends_addresses);
        });
    }
}
