//! The retries that need no policy of the user's: they repeat a request only if it is idempotent or never reached the application.
//!
//! A retry policy of Envoy has one set of conditions for all methods, so a route is encoded twice: for idempotent methods, and for the others.
//! A caller sees its own connection failures, also those behind a zone ingress, which closes the connection during the TLS handshake. If the
//! destination's sidecar or an egress cannot connect, the caller sees only a 503, so that proxy adds [`UNDELIVERED_HEADER`].
//! Source: Envoy, `wouldRetryFromReset` and `wouldRetryFromHeaders` in `source/common/router/retry_state_impl.cc`.
//! Tests: `zone-cp/tests/it/envoy_retries.rs`.

use std::time::Duration;

use ursa_model::kind::mesh_http_route::{HeaderMatch, HeaderMatchType};

use super::{BASE_INTERVAL, BackOff, HTTP_RETRY_ON, RetryPolicy};

/// RFC 9110, 9.2.2.
pub(crate) const IDEMPOTENT_METHODS: [&str; 6] = ["GET", "HEAD", "OPTIONS", "TRACE", "PUT", "DELETE"];

/// Marks a proxy's own response to a request that it did not send on. Every proxy removes it from the responses that it forwards: an
/// application that passes it on from a call of its own has received its request.
pub(crate) const UNDELIVERED_HEADER: &str = "x-ursa-undelivered";

/// Envoy's response flags for such a request: connection failure, no healthy endpoint, circuit breaker.
pub(crate) const UNDELIVERED_FLAGS: [&str; 3] = ["UF", "UH", "UO"];

const UNDELIVERED_RETRY_ON: &str = "connect-failure,refused-stream,reset-before-request,retriable-headers";
pub(in crate::policy) const NUM_RETRIES: u32 = 5;

/// The retries where no policy has a section for the protocol. They equal those of a new mesh.
pub(in crate::policy) fn default_policy() -> RetryPolicy {
    RetryPolicy {
        retry_on: HTTP_RETRY_ON.into(),
        idempotent_only: true,
        num_retries: Some(NUM_RETRIES),
        back_off: Some(BackOff {
            base: BASE_INTERVAL,
            max: Some(Duration::from_millis(250)),
        }),
        ..RetryPolicy::default()
    }
}

impl RetryPolicy {
    /// This policy with only the conditions that prove that the application did not receive the request.
    pub(crate) fn undelivered_only(&self) -> Self {
        Self {
            retry_on: UNDELIVERED_RETRY_ON.into(),
            idempotent_only: false,
            retriable_status_codes: Vec::new(),
            retriable_response_headers: vec![HeaderMatch {
                kind: HeaderMatchType::Present,
                name: UNDELIVERED_HEADER.into(),
                value: String::new(),
            }],
            ..self.clone()
        }
    }
}
