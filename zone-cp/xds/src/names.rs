//! Names of Envoy resources that the xDS server must recognize in a configuration or in Envoy's requests. All other resource names are
//! defined in `zone-cp/envoy/src/names.rs`.

/// Prefix of the names from [`inbound`].
pub const INBOUND: &str = "self_inbound_dp_";

/// Returns the name of an inbound's listener, cluster, routes and statistics.
pub fn inbound(section: &str) -> String {
    format!("{INBOUND}{section}")
}

/// Prefix of the listeners that take redirected connections to addresses outside of the mesh.
pub const OUTBOUND_PASSTHROUGH: &str = "self_transparentproxy_passthrough_outbound_";

/// Name prefix of the placeholder cluster that Envoy requests on demand when it has no configuration for a connection's destination. The
/// destination IP address follows the prefix.
pub const WANTED: &str = "wanted:";
