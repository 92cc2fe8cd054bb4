//! Pings by which a caller finds a proxy of its own zone that hangs or has vanished. They need no control plane, and send nothing to the
//! application. [`crate::policy::ejection`] then takes its calls away.

use std::time::Duration;

use crate::plan::{ClusterPlan, cluster::Http2Keepalive};

/// HTTP/2 pings between two proxies. The kernel of a hung proxy still answers TCP keep-alive. The timeout is long, because it also ends
/// the streams of a machine that only pauses.
const PINGS: Http2Keepalive = Http2Keepalive {
    interval: Duration::from_secs(10),
    timeout: Duration::from_secs(10),
    after_idle: Some(Duration::from_secs(1)),
};

/// Adds pings to a cluster whose endpoints are all in this zone.
pub(super) fn set_pings(cluster: &mut ClusterPlan) {
    // Only TLS proves that the peer is a proxy. A gRPC server closes a connection that pings this often.
    if let Some(http) = cluster.http.as_mut().filter(|_| cluster.leg.is_none() && cluster.tls.is_some()) {
        http.pings = Some(PINGS);
    }
}
