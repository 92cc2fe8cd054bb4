//! Pings by which a caller finds a proxy of its own zone that hangs or has vanished. They need no control plane, and send nothing to the
//! application. [`crate::policy::ejection`] then takes its calls away.

use std::{sync::Arc, time::Duration};

use ursa_model::{Kind, Kri};
use ursa_policy::{DestinationPort, ProxyPolicies};

use crate::{
    plan::{ClusterPlan, cluster::Http2Keepalive},
    policy::http_route::names_of_backends,
};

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

/// Removes [`ACK_TIMEOUT`] from a cluster that may carry TCP connections, because it would close one whose reader pauses. Only the
/// MeshTCPRoutes of the port's own namespace count, so that a namespace cannot change the calls to another.
pub(super) fn let_tcp_readers_pause(matched: &ProxyPolicies, to: &DestinationPort<'_>, cluster: &mut ClusterPlan) {
    let Some(pings) = cluster.http.as_mut().and_then(|http| http.pings.as_mut()) else {
        return;
    };
    let (own, name) = (to.kri(), to.destination.resource().display_name());
    let routes = matched.outbound.get(&Kind::MeshTCPRoute).map(Arc::as_ref);
    let may_lead_here = |routed: &Kri| {
        routed.namespace == own.namespace
            && names_of_backends(routes, routed)
                .iter()
                .any(|backend| backend.is_none_or(|backend| backend == name))
    };
    if !to.port.is_http_like() || routes.is_some_and(|routes| routes.iter().any(|(routed, _)| may_lead_here(routed))) {
        pings.ack_timeout = None;
    }
}
