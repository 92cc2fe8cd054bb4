//! Names that the server reads in a configuration or in Envoy's requests. All other names are in `zone-cp/envoy/src/names.rs`.

/// Prefix of the names from [`inbound`].
pub const INBOUND: &str = "self_inbound_dp_";

/// Returns the name of an inbound's listener, cluster, routes and statistics.
pub fn inbound(section: &str) -> String {
    format!("{INBOUND}{section}")
}

/// Prefix of the listeners that take redirected connections to addresses outside of the mesh.
pub const OUTBOUND_PASSTHROUGH: &str = "self_transparentproxy_passthrough_outbound_";

/// Name prefix of the on-demand cluster that a first connection waits for. The destination IP
/// address follows the prefix.
pub const WANTED: &str = "wanted:";
