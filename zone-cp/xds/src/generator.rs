//! The interface between the xDS server and the code that builds proxy configurations. Neither depends on the other, so a change to the
//! policy code does not recompile the server.

use ursa_model::kind::dataplane::Dataplane;
use ursa_policy::ShadowPolicyMode;
use ursa_zone_world::{demand::OnDemandDiscoveryState, proxy::ProxyId, reads::ConfigDependencies, world::ZoneSnapshot};

use crate::snapshot::ProxySnapshot;

/// Builds the configurations of proxies. Equal `ZoneSnapshot`s give equal resource versions.
pub trait ProxyConfigGenerator: Send + Sync + 'static {
    /// Builds a proxy's configuration, and returns it with the parts of the mesh that it depends on. Returns `None` if `world` has no such
    /// proxy.
    ///
    /// `before` is the previous configuration and is used only as a cache. If `demand` is `None`,
    /// the proxy gets every service that it may call.
    fn generate(
        &self,
        world: &ZoneSnapshot,
        proxy: &ProxyId,
        demand: Option<&OnDemandDiscoveryState>,
        before: Option<&ProxySnapshot>,
    ) -> Option<(ProxySnapshot, ConfigDependencies)>;

    /// Builds a configuration for inspection, with every service that the proxy may call. `shadow`
    /// selects whether shadow policies apply. Nothing is cached.
    fn preview(&self, world: &ZoneSnapshot, proxy: &ProxyId, shadow: ShadowPolicyMode) -> Option<ProxySnapshot>;

    /// Returns a generator with empty caches. Use it for a `ZoneSnapshot` that is not served to proxies.
    fn scratch(&self) -> Box<dyn ProxyConfigGenerator>;

    /// Adds the listener from which a stock `kuma-dp` reads its hostnames and metrics settings.
    /// `workdir` is the working directory of `kuma-dp`.
    fn add_dynamic_config_listener(&self, snapshot: &mut ProxySnapshot, workdir: &str);

    /// Adds what the proxy's configurations need in its bootstrap: runtime values in the first layer, and static clusters. With
    /// `counts_early_resets`, the whole Envoy keeps its protection against rapid resets.
    fn add_bootstrap_defaults(&self, bootstrap: &mut serde_json::Value, counts_early_resets: bool);

    /// Returns warnings about inbounds that get no listener because no application can listen at their address.
    fn inbound_warnings(&self, dataplane: &Dataplane) -> Vec<String>;
}
