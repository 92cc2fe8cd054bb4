//! Replaces those of Envoy's default limits that ordinary traffic reaches. `docs/reference/limits.md` lists the ones that remain.
//! Source: Envoy, `config/cluster/v3/circuit_breaker.proto`, and `Http2ProtocolOptions` in `config/core/v3/protocol.proto`.

use envoy_types::pb::{
    envoy::{
        config::{
            cluster::v3::{
                CircuitBreakers,
                circuit_breakers::{Thresholds, thresholds::RetryBudget},
            },
            core::v3::Http2ProtocolOptions,
        },
        r#type::v3::Percent,
    },
    google::protobuf::UInt64Value,
};
use ursa_policy::defaults::CONNECTION_LIMIT;

use super::common::uint;
use crate::plan::circuit_breaker::CircuitBreakerConf;

/// The budget for undelivered requests: concurrent retries, in percent of the requests that are in flight. A retry that waits for its back-off counts as a
/// retry, but not as a request (`source/common/upstream/resource_manager_impl.h`). So less is too little when one of two instances is down.
const RETRY_PERCENT: f64 = 100.0;
/// Concurrent retries that the budget allows however few requests are in flight. When an instance or a zone fails, most requests of a
/// busy caller wait for their back-off at the same time. With 100, and one of two instances down, 4 % of 500 concurrent requests failed.
const MIN_RETRIES: u32 = 1_000;
/// The percentage and the minimum in place of those above, if a policy repeats delivered requests that [`super::retry_budget`] cannot
/// count. They are Envoy's defaults.
const STRICT_BUDGET: (f64, u32) = (20.0, 3);
/// The largest HTTP/2 window of a connection. With a smaller one, a few streams that nobody reads would stop all others of the connection.
const CONNECTION_WINDOW: u32 = (1 << 31) - 1;
/// HTTP/2 frames that may wait for a slow peer. Envoy closes the connection at 10,000, which a stream of small messages reaches before flow
/// control stops it.
const QUEUED_FRAMES: u32 = 1_000_000;
/// Control frames that may wait for a slow peer. Envoy's 1,000 are too few to reset all streams of a connection at once.
const QUEUED_CONTROL_FRAMES: u32 = 100_000;
/// Streams that a client may cancel at once, and in each second. Envoy closes the connection beyond 33 per second. Its separate protection
/// against rapid resets stays on.
const CANCELLED_STREAMS: u64 = 100_000;

/// Encodes a cluster's limits. Retries get a budget, unless a policy sets `maxRetries`.
pub(super) fn circuit_breakers(CircuitBreakerConf { limits, budget, .. }: &CircuitBreakerConf) -> CircuitBreakers {
    let (percent, minimum) = if budget.limits_concurrency {
        STRICT_BUDGET
    } else {
        (RETRY_PERCENT, MIN_RETRIES)
    };
    let or_lifted = |limit: Option<u32>| Some(uint(limit.unwrap_or(CONNECTION_LIMIT)));
    CircuitBreakers {
        thresholds: vec![Thresholds {
            max_connections: or_lifted(limits.max_connections),
            max_connection_pools: limits.max_connection_pools.map(uint),
            max_pending_requests: or_lifted(limits.max_pending_requests),
            max_requests: or_lifted(limits.max_requests),
            max_retries: limits.max_retries.map(uint),
            retry_budget: limits.max_retries.is_none().then(|| RetryBudget {
                budget_percent: Some(Percent { value: percent }),
                min_retry_concurrency: Some(uint(minimum)),
                ..RetryBudget::default()
            }),
            track_remaining: true,
            ..Thresholds::default()
        }],
        ..CircuitBreakers::default()
    }
}

/// Returns the HTTP/2 limits of a connection that a proxy opens. Envoy opens a further connection for each 1,024 streams.
pub(super) fn http2_client(window: Option<u32>) -> Http2ProtocolOptions {
    Http2ProtocolOptions {
        initial_stream_window_size: window.map(uint),
        initial_connection_window_size: window.map(|_| uint(CONNECTION_WINDOW)),
        max_outbound_frames: Some(uint(QUEUED_FRAMES)),
        max_outbound_control_frames: Some(uint(QUEUED_CONTROL_FRAMES)),
        ..Http2ProtocolOptions::default()
    }
}

/// Returns the HTTP/2 limits of a connection that a sidecar or an egress accepts. A gateway has stricter ones.
pub(super) fn http2_server(window: Option<u32>) -> Http2ProtocolOptions {
    let cancelled = Some(UInt64Value { value: CANCELLED_STREAMS });
    Http2ProtocolOptions {
        // Most gRPC clients use one connection, and wait when it has no free stream.
        max_concurrent_streams: Some(uint(CONNECTION_LIMIT)),
        stream_reset_burst: cancelled,
        stream_reset_rate: cancelled,
        ..http2_client(window)
    }
}
