//! Names of Envoy resources that the xDS server must recognize in a configuration or in Envoy's requests. All other resource names are
//! defined in `zone-cp/envoy/src/names.rs`.

/// Prefix of the names from [`inbound`].
pub const INBOUND: &str = "self_inbound_dp_";

/// Returns the name of an inbound's listener, cluster, routes and statistics.
pub fn inbound(section: &str) -> String {
    format!("{INBOUND}{section}")
}

/// Prefix of the listeners of a zone egress.
pub const ZONE_EGRESS: &str = "self_zoneegress_dp_";

/// Prefix of the listeners that take redirected connections to addresses outside of the mesh.
pub const OUTBOUND_PASSTHROUGH: &str = "self_transparentproxy_passthrough_outbound_";

/// Name prefix of the placeholder cluster that Envoy requests on demand when it has no configuration for a connection's destination. The
/// destination IP address follows the prefix.
pub const ON_DEMAND_PREFIX: &str = "wanted:";

/// Name of the cluster for calls to the Pods behind a service's port, at their own addresses.
pub fn pods(port: &str, has_tls: bool) -> String {
    format!("self_pods_{}{port}", if has_tls { "" } else { "plain_" })
}

/// The secret with the trust bundles of all trust domains.
pub const TRUST_BUNDLE: &str = "system_trust_bundle";

/// The last part of the name of a filter whose version says which callers its chain admits.
pub const GUARD: &str = "/callers";

/// Whether a filter or route configuration is a guard. Routes are one if their version lists callers.
pub(crate) fn is_guard(name: &str, version: &str) -> bool {
    name.ends_with(GUARD) || version.contains(' ')
}

/// The end of the version of a fallback that refuses requests in place of its guards.
pub(crate) const CLOSED: &str = "-closed";

/// The last part of the name of a filter with an ingress' table of addresses.
pub const TABLE: &str = "/table";

/// Returns the name of a network filter that travels apart from its listener. `chain` tells the listener's chains apart, and `part` begins
/// with a slash.
pub fn filter(listener: &str, chain: &str, part: &str) -> String {
    format!("{listener}@{chain}{part}")
}

/// Returns the listener that a [`filter`] belongs to.
pub fn listener_of(filter: &str) -> &str {
    filter.rsplit_once('@').map_or(filter, |(listener, _)| listener)
}

/// Returns the name of a [`filter`] without its last part. Chains that Envoy must replace together have it in common.
pub fn chain_of(filter: &str) -> &str {
    filter.rsplit_once('/').map_or(filter, |(chain, _)| chain)
}
