//! Connection limits and outlier detection of a cluster.

use std::time::Duration;

use serde::Serialize;
use ursa_model::kind::mesh_circuit_breaker::{ConnectionLimits, FailurePercentageDetector};

/// The circuit breaker of a cluster. Every cluster has Envoy's `DEFAULT` threshold with
/// `track_remaining`, even without a policy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct CircuitBreakerPlan {
    /// The limits of Envoy's `DEFAULT` threshold. An unset limit is lifted, and an unset `max_retries` gives a retry budget.
    pub limits: ConnectionLimits,
    /// The outlier detection settings. If absent, outlier detection is off.
    pub outliers: Option<OutlierDetectionPlan>,
    pub budget: RetryBudget,
}

/// The limits on retries that give an application more work. `max_retries` replaces both.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct RetryBudget {
    /// Whether only a share of the answers may cause a retry.
    pub limits_answers: bool,
    /// Whether only a share of the requests in flight may be retries, whatever their cause.
    pub limits_concurrency: bool,
}

/// Envoy's `outlier_detection`. A detector that is `None` is disabled: its `enforcing_*` fields are 0 instead of 100. Any other field that is
/// `None` keeps Envoy's default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct OutlierDetectionPlan {
    pub interval: Option<Duration>,
    pub base_ejection_time: Option<Duration>,
    /// Maximum time for which a host is ejected. No policy can set it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_ejection_time: Option<Duration>,
    /// Maximum share of hosts that may be ejected, from 0 to 100.
    pub max_ejection_percent: Option<u32>,
    /// Whether one host may be ejected although that exceeds Envoy's default share of 10 %.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub ejects_one_host: bool,
    /// Envoy's `split_external_local_origin_errors`.
    pub split_errors: bool,
    /// Envoy's `consecutive_5xx`.
    pub consecutive_5xx: Option<u32>,
    /// Envoy's `consecutive_gateway_failure`.
    pub consecutive_gateway_failure: Option<u32>,
    /// Envoy's `consecutive_local_origin_failure`.
    pub consecutive_local_origin_failure: Option<u32>,
    /// Sets both `enforcing_success_rate` and `enforcing_local_origin_success_rate`.
    pub success_rate: Option<SuccessRatePlan>,
    /// Sets both `enforcing_failure_percentage` and `enforcing_failure_percentage_local_origin`.
    pub failure_percentage: Option<FailurePercentageDetector>,
    /// Whether a host is ejected after an interval in which requests failed, and none got a connection. No policy can set this.
    pub ejects_unconnected: bool,
    /// Whether the only answers that count as errors are those of a proxy that cannot connect to its application. No policy can set this.
    pub ignores_application: bool,
    /// Whether an ejection takes effect at once. Otherwise Envoy batches host updates for up to a second (`common_lb_config.update_merge_window`).
    /// No policy can set this.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub at_once: bool,
    /// Envoy's `common_lb_config.healthy_panic_threshold`, in millionths of a percent.
    pub healthy_panic_millionths: Option<i64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct SuccessRatePlan {
    pub minimum_hosts: Option<u32>,
    pub request_volume: Option<u32>,
    /// Envoy's `success_rate_stdev_factor`, which is the factor times 1000.
    pub stdev_factor: Option<u32>,
}
