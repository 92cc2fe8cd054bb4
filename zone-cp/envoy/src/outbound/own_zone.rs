//! Pings by which a caller finds a proxy of its own zone that hangs or has vanished. They need no control plane, and send nothing to the
//! application. [`crate::policy::ejection`] then takes its calls away.

use std::time::Duration;

use crate::plan::{ClusterPlan, cluster::Http2Keepalive};

/// How long a peer's kernel may leave data unacknowledged. The kernel of a slow or paused proxy still acknowledges, and that of a vanished
/// machine does not. Linux sends data again after 0.2, 0.6, 1.4 and 3 s, so a connection outlives a path that loses everything for 3 s.
pub(super) const ACK_TIMEOUT: Duration = Duration::from_secs(4);
/// HTTP/2 pings between two proxies. They give an idle connection data to acknowledge, so that it finds a vanished machine within 10 s. Their
/// own timeout is long, because it also ends the streams of a proxy that only pauses.
const PINGS: Http2Keepalive = Http2Keepalive {
    interval: Duration::from_secs(5),
    timeout: Duration::from_secs(10),
    after_idle: Some(Duration::from_secs(1)),
    ack_timeout: Some(ACK_TIMEOUT),
};

/// Adds pings to a cluster whose endpoints are all in this zone.
pub(super) fn set_pings(cluster: &mut ClusterPlan) {
    // Only TLS proves that the peer is a proxy. A gRPC server closes a connection that pings this often.
    if let Some(http) = cluster.http.as_mut().filter(|_| cluster.leg.is_none() && cluster.tls.is_some()) {
        http.pings = Some(PINGS);
    }
}
