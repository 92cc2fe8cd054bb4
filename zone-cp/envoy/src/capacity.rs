//! Sizes a proxy's buffers and connections by its memory and its limit of open files. The bootstrap limits their sum
//! (`dp/bootstrap/overload.rs` of the server).
//!
//! The HTTP/2 window of a stream is also what Envoy buffers for a slow peer, in each direction. A stream moves at most one window in each
//! round trip. Source: Envoy, `initial_stream_window_size` in `config/core/v3/protocol.proto`.

use ursa_zone_world::{addresses::ZoneDistance, proxy::ProxyCapacity};

use crate::plan::{
    ClusterPlan, ListenerPlan,
    cluster::{FAR_WINDOW, HttpVersion},
    listener::{ConnectionHandler, ConnectionSource, ListenerDirection},
};

const MIB: u32 = 1 << 20;
/// The window within a zone. It allows 4 Gbit/s at a round trip of 1 ms.
const NEAR_WINDOW: u32 = MIB;
/// The largest body that a sidecar keeps for a retry. Envoy's default is the buffer of the connection, or the window of the stream.
pub(crate) const RETRIED_BODY: u64 = 1 << 20;
/// Number of full windows of a listener that equal the proxy's memory.
const WINDOWS_IN_MEMORY: u64 = 128;

/// Returns the window for the responses from a zone at this distance. `None` stands for the proxy's own zone.
pub(crate) fn window_to(distance: Option<ZoneDistance>) -> u32 {
    match distance {
        None => NEAR_WINDOW,
        Some(ZoneDistance::Region) => 4 * MIB,
        Some(ZoneDistance::Continent | ZoneDistance::World) => FAR_WINDOW,
    }
}

/// Returns the window of a proxy's listeners, which do not know how far their callers are. It is a power of two, so that proxies of a
/// similar size share their listeners.
pub(crate) fn listener_window(capacity: ProxyCapacity) -> u32 {
    let fitting = capacity.memory.and_then(|memory| u32::try_from(memory / WINDOWS_IN_MEMORY).ok());
    1 << fitting.unwrap_or(FAR_WINDOW).clamp(NEAR_WINDOW, FAR_WINDOW).ilog2()
}

/// Sets the buffers of a listener. Call it only for an Envoy that started with a [`ProxyCapacity`], because a changed listener closes its
/// connections. For the same reason, only such an Envoy marks broken requests.
pub(crate) fn fit_listener(capacity: ProxyCapacity, listener: &mut ListenerPlan) {
    listener.has_short_queue = listener.direction == ListenerDirection::Outbound && listener.source != ConnectionSource::Redirected;
    for chain in &mut listener.chains {
        if let ConnectionHandler::Http(http) = &mut chain.handler {
            http.window = Some(listener_window(capacity));
            http.marks_broken = http.marks_undelivered;
        }
    }
}

/// Limits the cluster of an application that has this many HTTP/1.1 `ports`. Each HTTP/1.1 request needs a connection, so the streams of one caller
/// could use up the open files. Further requests wait.
pub(crate) fn fit_application(capacity: Option<ProxyCapacity>, ports: usize, cluster: &mut ClusterPlan) {
    let Some(http) = &mut cluster.http else { return };
    http.window = NEAR_WINDOW;
    if let Some(files) = capacity
        .and_then(ProxyCapacity::files_for_requests)
        .filter(|_| http.version == HttpVersion::Http1)
    {
        let share = u32::try_from(files / ports.max(1) as u64).unwrap_or(u32::MAX).max(1);
        let limit = &mut cluster.breaker.limits.max_connections;
        *limit = Some(limit.unwrap_or(share).min(share));
    }
}
