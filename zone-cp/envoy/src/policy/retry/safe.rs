//! The default retries, which need no policy. They repeat a request that never reached the application, and an idempotent request
//! whose connection broke. They never repeat what an application has answered.
//!
//! An Envoy retry policy has one set of conditions for all methods. So each route is encoded twice:
//! for idempotent methods, and for all others.
//!
//! A caller detects its own connection failures. This includes failures behind a zone ingress,
//! which closes the connection during the TLS handshake. If the destination's sidecar or an egress
//! cannot connect, the caller sees only a 503, so that proxy adds
//! [`UNDELIVERED_HEADER`].
//!
//! Source: Envoy, `wouldRetryFromReset` and `wouldRetryFromHeaders` in
//! `source/common/router/retry_state_impl.cc`. Tests: `zone-cp/tests/it/envoy_retries.rs`.

use std::time::Duration;

use super::{BASE_INTERVAL, BackOffPlan, RetryPolicy};
use crate::plan::retry::{BROKEN_HEADER, UNDELIVERED_HEADER, present};

/// The conditions for an idempotent request, without those of [`HEADERS`].
pub(super) const RETRY_ON: &str = "reset,connect-failure,refused-stream";
/// The response headers by which the destination's proxy asks for a retry of an idempotent request.
pub(super) const HEADERS: [&str; 2] = [UNDELIVERED_HEADER, BROKEN_HEADER];

pub(in crate::policy) const NUM_RETRIES: u32 = 5;

/// Returns the retries that apply if no policy has a section for the protocol. They equal the defaults of a new mesh.
pub(in crate::policy) fn default_policy() -> RetryPolicy {
    RetryPolicy {
        retry_on: format!("{RETRY_ON},{}", super::RETRIABLE_HEADERS),
        retriable_response_headers: HEADERS.map(present).into(),
        idempotent_only: true,
        num_retries: Some(NUM_RETRIES),
        back_off: Some(BackOffPlan {
            base: BASE_INTERVAL,
            max: Some(Duration::from_millis(250)),
        }),
        ..RetryPolicy::default()
    }
}
