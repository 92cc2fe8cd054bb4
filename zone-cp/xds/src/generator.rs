//! The interface between the code that serves configurations and the code that makes them. Neither depends on the other, so a change of a policy
//! does not compile the server again.

use ursa_model::kind::dataplane::Dataplane;
use ursa_policy::Shadow;
use ursa_zone_world::{demand::Demand, proxy::ProxyId, reads::Reads, world::World};

use crate::snapshot::ProxySnapshot;

/// Makes the configurations of proxies. Equal worlds give equal versions.
pub trait Generator: Send + Sync + 'static {
    /// Builds a proxy's configuration, and returns it with the topics that it depends on. `None`: the world has no such proxy. `before` is its
    /// previous configuration, used only as a cache. Without a `demand`, the proxy gets all that it may call.
    fn generate(
        &self,
        world: &World,
        proxy: &ProxyId,
        demand: Option<&Demand>,
        before: Option<&ProxySnapshot>,
    ) -> Option<(ProxySnapshot, Reads)>;

    /// A configuration that is only shown, with or without shadow policies, and with all that the proxy may call. No cache keeps any part of it.
    fn preview(&self, world: &World, proxy: &ProxyId, shadow: Shadow) -> Option<ProxySnapshot>;

    /// A generator with empty caches, for a world that is not served.
    fn scratch(&self) -> Box<dyn Generator>;

    /// Adds the listener at which a stock `kuma-dp` asks its Envoy for hostnames and for its settings of metrics. `workdir`: that of `kuma-dp`.
    fn tell_program(&self, snapshot: &mut ProxySnapshot, workdir: &str);

    /// Warnings about inbounds that get no listener, because no application can be behind them.
    fn inbound_warnings(&self, dataplane: &Dataplane) -> Vec<String>;
}
