//! Names that the server reads in a configuration or in Envoy's requests. All other names are in `zone-cp/envoy/src/names.rs`.

/// Prefix of the names from [`inbound`].
pub const INBOUND: &str = "self_inbound_dp_";

/// Listener, cluster, routes and statistics of an inbound.
pub fn inbound(section: &str) -> String {
    format!("{INBOUND}{section}")
}

/// Prefix of the listeners that take redirected connections to addresses outside of the mesh.
pub const OUTBOUND_PASSTHROUGH: &str = "self_transparentproxy_passthrough_outbound_";

/// Prefix of the cluster for which a first connection waits. The connection's IP address follows it.
pub const WANTED: &str = "wanted:";
