//! Decides each default of Envoy that can change how a call ends. Many of them suit a proxy that faces the internet, so each is decided for
//! three kinds of [`ProxyPeerKind`]. `chaos differential` tests the result, and `docs/reference/limits.md` lists the limits that remain.
//!
//! The constants below are the defaults that Ursa replaces, each with its reason. These defaults stay for all peers:
//!
//! | default | reason |
//! |---|---|
//! | 60 KiB of headers | The proxy holds them before it checks the caller. nginx and Node allow less. |
//! | `stream_idle_timeout`, 5 min | It covers only unfinished headers. Routes replace it, and `stream_flush_timeout` follows them. |
//! | no `request_timeout` or `max_stream_duration` | An upload or a stream may take any time. |
//! | no `max_requests_per_connection` or `max_connection_duration` | A close can race with a request. |
//! | `proxy_100_continue` off | A request cannot be retried after an interim status. |
//! | `allow_chunked_length` off, `http_reject_path_with_fragment` on | Proxies and applications could read such a request differently. |
//! | an invalid HTTP/1 request closes its connection | The start of the next request is not known. |
//! | header names in lower case | HTTP/2 between the proxies requires it. |
//! | `allow_multiplexed_upstream_half_close` off | A response ends its request, as in gRPC. |
//! | `propagate_downstream_rst_to_upstream` on | A TCP server must see that its client has failed. |
//! | TCP proxy: no `max_downstream_connection_duration` | A database session may last for months. |
//! | listener: `tcp_backlog_size` is the kernel's maximum | A burst of connections waits. |
//! | cluster: no `preconnect_policy` | A server counts an unused connection as a failed login. |
//! | cluster: `close_connections_on_host_health_failure` off | Running calls may still succeed. |
//! | `max_ejection_percent`, 10, but at least one host | Requests that fail everywhere must not eject most instances. |
//!
//! Policies decide timeouts (`policy/timeout.rs`) and retries (`policy/retry.rs`). A proxy's memory decides its buffers (`capacity.rs`).
//!
//! Source: Envoy, `http_connection_manager.proto`, `config/core/v3/protocol.proto`, `tcp_proxy.proto`, `config/cluster/v3`,
//! `source/common/runtime/runtime_features.cc`, and "Configuring Envoy as an edge proxy".

use std::time::Duration;

use envoy_types::pb::{
    envoy::{
        config::{
            cluster::v3::{
                CircuitBreakers,
                circuit_breakers::{Thresholds, thresholds::RetryBudget},
            },
            core::v3::{Http1ProtocolOptions, Http2ProtocolOptions, HttpProtocolOptions},
        },
        extensions::filters::network::http_connection_manager::v3::HttpConnectionManager,
        r#type::v3::Percent,
    },
    google::protobuf::UInt64Value,
};
use serde_json::Value;
use ursa_policy::defaults::CONNECTION_LIMIT;
use ursa_zone_xds::message;

use super::common::{boolean, duration, text, uint};
use crate::plan::{
    ClusterPlan, ProxyPeerKind, TextMatch,
    circuit_breaker::CircuitBreakerPlan,
    listener::HttpConnectionManagerPlan,
    retry::{BackOffPlan, RetryPolicy},
};

// All peers.

/// Envoy's `delayed_close_timeout`, which is off. After its default of 1 s, Envoy drops the end of a response that the client has not read
/// yet, and the client sees an orderly close. A longer time does not help: Envoy would hide a broken response from its client for as long.
/// [`DRAIN_TIMEOUT`], [`STALLED_READER`] and [`super::lingering`] do the other jobs of this timer.
/// Source: Envoy, `ConnectionImpl::closeInternal` in `source/common/network/connection_impl.cc`.
const DELAYED_CLOSE: Duration = Duration::ZERO;
/// How long a client may take to close its connection after a GOAWAY. If Envoy closes first, the client's next frame causes a reset, which
/// drops the end of a response on its way. Envoy's default is 5 s.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a client may leave a full buffer unread. Without this limit, Envoy would wait for ever to flush a connection that it has closed.
pub(super) const STALLED_READER: Duration = Duration::from_secs(3600);
/// Maximum number of headers of a request or response. Envoy's default is 100, but HTTP/2 sends each cookie as a header, and browsers keep
/// 180 for a site.
const MAX_HEADERS: u32 = 1000;
/// Protocol upgrades that Envoy should ignore. A client offers them with an ordinary request, and a server may ignore the offer
/// (RFC 9110, 7.8), but by default Envoy answers 403. Envoy removes `h2c` by itself.
const OFFERED_UPGRADES: [&str; 2] = ["TLS/", "HTTP/"];
/// The default host for an HTTP/1.0 request without a `Host` header. Routes and applications see this value.
const HOST_OF_HTTP_1_0: &str = "localhost";
/// The largest HTTP/2 window of a connection. With a smaller one, a few streams that nobody reads would stop all others of the connection.
const CONNECTION_WINDOW: u32 = (1 << 31) - 1;
/// HTTP/2 frames that may wait for a slow peer. Envoy closes the connection at 10,000, which a stream of small messages reaches before flow
/// control stops it.
const QUEUED_FRAMES: u32 = 1_000_000;
/// Control frames that may wait for a slow peer. Envoy's 1,000 are too few to reset all streams of a connection at once.
const QUEUED_CONTROL_FRAMES: u32 = 100_000;
/// The budget for undelivered requests: concurrent retries, in percent of the requests that are in flight. A retry that waits for its back-off counts as a
/// retry, but not as a request (`source/common/upstream/resource_manager_impl.h`). So less is too little when one of two instances is down.
const RETRY_PERCENT: f64 = 100.0;
/// Concurrent retries that the budget allows however few requests are in flight. When an instance or a zone fails, most requests of a
/// busy caller wait for their back-off at the same time. With 100, and one of two instances down, 4 % of 500 concurrent requests failed.
const MIN_RETRIES: u32 = 1_000;
/// The percentage and the minimum in place of those above, if a policy repeats delivered requests that [`super::retry_budget`] cannot
/// count. They are Envoy's defaults.
const STRICT_BUDGET: (f64, u32) = (20.0, 3);

// The own application and other proxies. Many calls share one of their connections, so no single call may close it.

/// Streams that a trusted client may cancel at once, and in each second. Envoy closes the connection beyond 33 per second.
const CANCELLED_STREAMS: u64 = 100_000;
/// The number of empty frames in a row, and of frames with priorities or window updates for each stream or data frame, that a trusted peer
/// may send. Envoy takes two empty frames for a flood, and Node sends one for each empty write.
const SMALL_FRAMES: u32 = 1_000_000;
/// The runtime key for the number of streams from which Envoy closes a connection whose client has cancelled half of them early. Impatient
/// callers of a slow service do that. The key applies to a whole Envoy, so only a gateway keeps the default of 500.
/// Source: Envoy, `maybeDrainDueToPrematureResets` in `source/common/http/conn_manager_impl.cc`.
const PREMATURE_RESETS: (&str, u64) = ("overload.premature_reset_total_stream_count", 1 << 50);

// Servers that are not proxies of the mesh.

/// Streams that a proxy opens on one connection to a server. Envoy sends up to 1,024 before it knows the server's limit, and the server
/// refuses the excess. RFC 9113, 6.5.2, recommends that servers allow at least 100. Further streams get another connection.
const STREAMS_TO_A_SERVER: u32 = 100;
/// Retries of a stream that a server with a lower limit has refused.
const REFUSED_STREAM_RETRIES: u32 = 10;

// Strangers.

/// Streams that a client without mutual TLS may cancel at once, and in each second, at a sidecar. This limit replaces [`PREMATURE_RESETS`].
const STRANGERS_CANCELLED_STREAMS: u64 = 1_000;
/// Buffer limit of one connection to a gateway, in bytes.
pub(super) const GATEWAY_BUFFER: u32 = 32 * 1024;
/// The HTTP/2 stream window of a gateway. An upload moves at most one window per round trip, which gives 10 MB/s at 100 ms.
const GATEWAY_WINDOW: u32 = 1024 * 1024;
/// Concurrent streams of one connection to a gateway.
const GATEWAY_STREAMS: u32 = 100;
/// Timeout of the TLS handshake at a gateway. It is also the timeout for the request headers, unless a MeshTimeout sets another one.
pub(super) const SLOW_CLIENT: Duration = Duration::from_secs(10);
/// Idle time after which a gateway asks its client to close the connection.
const GATEWAY_IDLE: Duration = Duration::from_secs(3600);

/// Adds the runtime values to a bootstrap. With `counts_early_resets`, the whole Envoy keeps its protection against rapid resets.
pub(crate) fn runtime(values: &mut Value, counts_early_resets: bool) {
    values["envoy.reloadable_features.max_request_headers_count"] = MAX_HEADERS.into();
    values["envoy.reloadable_features.max_response_headers_count"] = MAX_HEADERS.into();
    if !counts_early_resets {
        values[PREMATURE_RESETS.0] = PREMATURE_RESETS.1.into();
    }
}

/// Returns a connection manager that has only Ursa's defaults.
pub(super) fn manager(http: &HttpConnectionManagerPlan) -> HttpConnectionManager {
    let is_gateway = http.public.is_some();
    let headers_timeout = Some(http.request_headers_timeout).filter(|timeout| !timeout.is_zero());
    message!(HttpConnectionManager {
        delayed_close_timeout: http.peer.map(|_| duration(DELAYED_CLOSE)),
        drain_timeout: http.peer.map(|_| duration(DRAIN_TIMEOUT)),
        request_headers_timeout: headers_timeout.or(is_gateway.then_some(SLOW_CLIENT)).map(duration),
        // At a sidecar, only the client closes an idle connection. With timers on both sides, a close could race with a new request.
        common_http_protocol_options: Some(message!(HttpProtocolOptions {
            idle_timeout: Some(duration(if is_gateway { GATEWAY_IDLE } else { Duration::ZERO })),
        })),
        // Accept HTTP/1.0, because nginx uses it for its upstreams by default.
        http_protocol_options: Some(message!(Http1ProtocolOptions {
            accept_http_10: true,
            allow_custom_methods: true,
            default_host_for_http_10: HOST_OF_HTTP_1_0.into(),
            ignore_http_11_upgrade: OFFERED_UPGRADES.map(|offer| text(&TextMatch::Prefix(offer.into()))).into(),
            ..http1()
        })),
        http2_protocol_options: Some(if is_gateway { http2_gateway() } else { http2_server(http) }),
    })
}

/// Returns the HTTP/1 options of both sides of a proxy. By default, Envoy drops trailers.
pub(super) fn http1() -> Http1ProtocolOptions {
    message!(Http1ProtocolOptions { enable_trailers: true })
}

fn http2(window: Option<u32>, is_trusted: bool) -> Http2ProtocolOptions {
    let small_frames = is_trusted.then(|| uint(SMALL_FRAMES));
    message!(Http2ProtocolOptions {
        initial_stream_window_size: window.map(uint),
        initial_connection_window_size: window.map(|_| uint(CONNECTION_WINDOW)),
        max_outbound_frames: Some(uint(QUEUED_FRAMES)),
        max_outbound_control_frames: Some(uint(QUEUED_CONTROL_FRAMES)),
        // By default, one invalid message closes the connection with all its streams.
        override_stream_error_on_invalid_http_message: is_trusted.then(|| boolean(true)),
        max_consecutive_inbound_frames_with_empty_payload: small_frames,
        max_inbound_priority_frames_per_stream: small_frames,
        max_inbound_window_update_frames_per_data_frame_sent: small_frames,
    })
}

/// Returns the HTTP/2 options of the connections that a proxy opens to the hosts of a cluster.
pub(super) fn http2_client(cluster: &ClusterPlan, window: u32) -> Http2ProtocolOptions {
    let peer = cluster.peer();
    message!(Http2ProtocolOptions {
        max_concurrent_streams: (peer != ProxyPeerKind::Proxy).then(|| uint(STREAMS_TO_A_SERVER)),
        ..http2(Some(window), peer != ProxyPeerKind::Stranger)
    })
}

/// Returns the HTTP/2 options of a connection that a sidecar or an egress accepts.
fn http2_server(http: &HttpConnectionManagerPlan) -> Http2ProtocolOptions {
    let is_stranger = http.peer == Some(ProxyPeerKind::Stranger);
    let cancelled = Some(message!(UInt64Value {
        value: if is_stranger {
            STRANGERS_CANCELLED_STREAMS
        } else {
            CANCELLED_STREAMS
        },
    }));
    message!(Http2ProtocolOptions {
        // Between proxies, which speak HTTP/2, a WebSocket is an extended CONNECT (RFC 8441).
        allow_connect: true,
        // Most gRPC clients use one connection, and wait when it has no free stream.
        max_concurrent_streams: Some(uint(CONNECTION_LIMIT)),
        stream_reset_burst: cancelled,
        stream_reset_rate: cancelled,
        // Only the codec nghttp2 limits the rate of resets.
        use_oghttp2_codec: is_stranger.then(|| boolean(false)),
        ..http2(http.window, http.peer.is_some() && !is_stranger)
    })
}

/// Returns the HTTP/2 options of a gateway, which keeps all of Envoy's protections against floods. It leaves `allow_connect` off, so that
/// browsers open WebSockets over HTTP/1.1. Over HTTP/2 they send no `sec-websocket-key`, which services need.
fn http2_gateway() -> Http2ProtocolOptions {
    message!(Http2ProtocolOptions {
        max_concurrent_streams: Some(uint(GATEWAY_STREAMS)),
        initial_stream_window_size: Some(uint(GATEWAY_WINDOW)),
        initial_connection_window_size: Some(uint(2 * GATEWAY_WINDOW)),
    })
}

/// Returns the retries of a sidecar or an egress towards an HTTP/2 server. The server has not read a stream that it refuses
/// (RFC 9113, 8.7), so any request may be repeated.
pub(crate) fn refused_stream_retries() -> RetryPolicy {
    RetryPolicy {
        retry_on: "refused-stream".into(),
        num_retries: Some(REFUSED_STREAM_RETRIES),
        back_off: Some(BackOffPlan {
            base: Duration::from_millis(25),
            max: Some(Duration::from_millis(250)),
        }),
        ..RetryPolicy::default()
    }
}

/// Encodes a cluster's limits. Envoy's defaults of 1,024 are lifted. Retries get a budget, unless a policy sets `maxRetries`.
pub(super) fn circuit_breakers(CircuitBreakerPlan { limits, budget, .. }: &CircuitBreakerPlan) -> CircuitBreakers {
    let (percent, minimum) = if budget.limits_concurrency {
        STRICT_BUDGET
    } else {
        (RETRY_PERCENT, MIN_RETRIES)
    };
    let or_lifted = |limit: Option<u32>| Some(uint(limit.unwrap_or(CONNECTION_LIMIT)));
    message!(CircuitBreakers {
        thresholds: vec![message!(Thresholds {
            max_connections: or_lifted(limits.max_connections),
            max_connection_pools: limits.max_connection_pools.map(uint),
            max_pending_requests: or_lifted(limits.max_pending_requests),
            max_requests: or_lifted(limits.max_requests),
            max_retries: limits.max_retries.map(uint),
            retry_budget: limits.max_retries.is_none().then(|| message!(RetryBudget {
                budget_percent: Some(message!(Percent { value: percent })),
                min_retry_concurrency: Some(uint(minimum)),
            })),
            track_remaining: true,
        })],
    })
}
