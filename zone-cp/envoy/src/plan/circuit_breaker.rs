//! Connection limits and outlier detection of a cluster.

use std::time::Duration;

use serde::Serialize;
use ursa_model::kind::mesh_circuit_breaker::{ConnectionLimits, FailurePercentage};

/// The circuit breaker of a cluster. Every cluster has a DEFAULT threshold with track_remaining, even without a policy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct CircuitBreakerConf {
    /// Fields of the DEFAULT threshold; absent ones stay Envoy's.
    pub limits: ConnectionLimits,
    /// `None`: no outlier detection.
    pub outliers: Option<Outliers>,
}

/// outlier_detection. `None` in a detector switches it off (its enforcing_* are 0, else 100); in another field it leaves Envoy's
/// default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Outliers {
    pub interval: Option<Duration>,
    pub base_ejection_time: Option<Duration>,
    /// No policy can set this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_ejection_time: Option<Duration>,
    /// 0..=100.
    pub max_ejection_percent: Option<u32>,
    /// split_external_local_origin_errors.
    pub split_errors: bool,
    /// consecutive_5xx.
    pub consecutive_5xx: Option<u32>,
    /// consecutive_gateway_failure.
    pub consecutive_gateway_failure: Option<u32>,
    /// consecutive_local_origin_failure.
    pub consecutive_local_origin_failure: Option<u32>,
    /// Both enforcing_success_rate and enforcing_local_origin_success_rate.
    pub success_rate: Option<SuccessRate>,
    /// Both enforcing_failure_percentage and enforcing_failure_percentage_local_origin.
    pub failure_percentage: Option<FailurePercentage>,
    /// No host gets anything from the moment that it is ejected. Otherwise Envoy collects what happens to hosts for up to a second
    /// (common_lb_config.update_merge_window). No policy can say it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub at_once: bool,
    /// common_lb_config.healthy_panic_threshold in millionths of a percent: divide by 1,000,000.
    pub healthy_panic_millionths: Option<i64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct SuccessRate {
    pub minimum_hosts: Option<u32>,
    pub request_volume: Option<u32>,
    /// success_rate_stdev_factor: the factor times 1000.
    pub stdev_factor: Option<u32>,
}
