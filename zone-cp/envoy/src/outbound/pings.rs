//! Pings by which a caller finds a proxy that hangs or has vanished. They need no control plane, and send nothing to the application.
//! [`crate::policy::ejection`] then takes its calls away.
//!
//! Any frame from the peer restarts a ping's timeout, so a congested connection stays open. `TCP_USER_TIMEOUT` would close it, because that
//! also counts the time in which an ingress takes no data. Source: Envoy, `ConnectionImpl::onBeforeFrameReceived` in
//! `source/common/http/http2/codec_impl.cc`, and tcp(7).

use std::time::Duration;

use crate::plan::{ClusterPlan, cluster::Http2Keepalive};

/// The pings to a service of one zone. With Envoy's jitter of 15 %, they find a vanished machine within 10 s.
///
/// The timeout also ends all open calls, so it must outlast a short gap. Linux sends data again after 0.2, 0.6, 1.4, 3 and 6.3 s, and a path
/// that loses everything for 5 s is therefore silent for over 6 s.
pub(super) const TO_ONE_ZONE: Http2Keepalive = Http2Keepalive {
    interval: Duration::from_secs(2),
    timeout: Duration::from_millis(7500),
};

/// Adds pings to a cluster whose endpoints are all in this zone.
pub(super) fn set_in_own_zone(cluster: &mut ClusterPlan) {
    // Only TLS proves that the peer is a proxy. A gRPC server closes a connection that pings this often.
    if let Some(http) = cluster.http.as_mut().filter(|_| cluster.leg.is_none() && cluster.tls.is_some()) {
        http.pings = Some(TO_ONE_ZONE);
    }
}
