//! The default retries, which need no policy. They repeat a request only if it is idempotent or
//! never reached the application.
//!
//! An Envoy retry policy has one set of conditions for all methods. So each route is encoded twice:
//! for idempotent methods, and for all others.
//!
//! A caller detects its own connection failures. This includes failures behind a zone ingress,
//! which closes the connection during the TLS handshake. If the destination's sidecar or an egress
//! cannot connect, the caller sees only a 503, so that proxy adds
//! [`crate::plan::retry::UNDELIVERED_HEADER`].
//!
//! Source: Envoy, `wouldRetryFromReset` and `wouldRetryFromHeaders` in
//! `source/common/router/retry_state_impl.cc`. Tests: `zone-cp/tests/it/envoy_retries.rs`.

use std::time::Duration;

use super::{BASE_INTERVAL, BackOff, HTTP_RETRY_ON, RetryPolicy};

pub(in crate::policy) const NUM_RETRIES: u32 = 5;

/// Returns the retries that apply if no policy has a section for the protocol. They equal the defaults of a new mesh.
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
