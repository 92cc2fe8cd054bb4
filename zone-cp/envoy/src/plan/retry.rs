//! Retries of a route, and how proxies mark a request that never reached the application.

use std::time::Duration;

use serde::Serialize;
use ursa_model::{
    Labels,
    kind::{
        mesh_http_route::{HeaderMatch, HeaderMatchType},
        mesh_retry::ResetHeader,
    },
};

/// The HTTP methods whose requests are safe to send twice. Source: RFC 9110, 9.2.2.
pub(crate) const IDEMPOTENT_METHODS: [&str; 6] = ["GET", "HEAD", "OPTIONS", "TRACE", "PUT", "DELETE"];

/// Response header by which a proxy says that it did not forward the request, so a retry is safe.
///
/// Every proxy removes this header from the responses that it forwards. Otherwise an application that did process a request could copy the
/// header from an upstream response, and so cause an unsafe retry.
pub(crate) const UNDELIVERED_HEADER: &str = "x-ursa-undelivered";

/// The value of [`UNDELIVERED_HEADER`] if the proxy could not connect to the application.
pub(crate) const UNREACHABLE: &str = "true";

/// Response header by which a proxy says that its connection to the application broke during the first attempt of a request. Later attempts
/// get no such header, so a request that crashes an application reaches at most two instances.
pub(crate) const BROKEN_HEADER: &str = "x-ursa-broken";

const UNDELIVERED_RETRY_ON: &str = "connect-failure,refused-stream,reset-before-request,retriable-headers";

/// A route's retry_policy. `None` in a field leaves Envoy's default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct RetryPolicy {
    /// The conditions that trigger a retry, as Envoy's comma-separated `retry_on` list.
    pub retry_on: String,
    /// Whether `retry_on` applies only to idempotent methods. Other requests are then retried only
    /// if they did not reach the application.
    pub idempotent_only: bool,
    /// Whether an answer of the application can cause a retry.
    pub repeats_answers: bool,
    /// Number of retries. At least 1.
    pub num_retries: Option<u32>,
    /// Timeout of each attempt. Zero disables it.
    pub per_try_timeout: Option<Duration>,
    pub back_off: Option<BackOffPlan>,
    pub rate_limited_back_off: Option<RateLimitedBackOffPlan>,
    pub retriable_status_codes: Vec<u32>,
    /// If not empty, only these methods are retried. They are encoded as exact `:method` matches at
    /// the start of Envoy's `retriable_request_headers`.
    pub retriable_methods: Vec<String>,
    /// Envoy's `retriable_request_headers`.
    pub retriable_request_headers: Vec<HeaderMatch>,
    /// Envoy's `retriable_headers`.
    pub retriable_response_headers: Vec<HeaderMatch>,
    /// Envoy's `retry_host_predicate`, in order.
    pub host_predicates: Vec<HostPredicate>,
    /// The `update_frequency` of the retry priority `envoy.retry_priorities.previous_priorities`. Greater than 0.
    pub previous_priorities: Option<i32>,
    /// Envoy's `host_selection_retry_max_attempts`.
    pub host_selection_max_attempts: Option<i64>,
}

/// Envoy's `retry_back_off`. Envoy requires 0 < base <= max.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct BackOffPlan {
    pub base: Duration,
    /// The longest pause. `None` means ten times the base.
    pub max: Option<Duration>,
}

/// Envoy's `rate_limited_retry_back_off`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RateLimitedBackOffPlan {
    /// The response headers that say when to retry. Never empty.
    pub reset_headers: Vec<ResetHeader>,
    /// The longest pause. `None` means 300 s.
    pub max: Option<Duration>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum HostPredicate {
    /// Retry on a host that was not tried yet (`envoy.retry_host_predicates.previous_hosts`).
    PreviousHosts,
    /// Skip hosts whose `envoy.lb` metadata has these labels (`envoy.retry_host_predicates.omit_host_metadata`).
    OmitHostMetadata(Labels),
}

impl RetryPolicy {
    /// Returns a copy that retries only when it is certain that the application did not receive the request.
    pub(crate) fn undelivered_only(&self) -> Self {
        Self {
            retry_on: UNDELIVERED_RETRY_ON.into(),
            idempotent_only: false,
            retriable_status_codes: Vec::new(),
            retriable_response_headers: vec![present(UNDELIVERED_HEADER)],
            ..self.clone()
        }
    }

    /// Whether the destination's proxy must know the number of each attempt, to set [`BROKEN_HEADER`].
    pub(crate) fn numbers_attempts(&self) -> bool {
        self.retriable_response_headers.iter().any(|header| header.name == BROKEN_HEADER)
    }
}

/// Matches a header with any value.
pub(crate) fn present(name: &str) -> HeaderMatch {
    HeaderMatch {
        kind: HeaderMatchType::Present,
        name: name.into(),
        value: String::new(),
    }
}
