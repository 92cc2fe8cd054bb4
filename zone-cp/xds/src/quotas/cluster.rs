//! The Envoy cluster for rate limit calls to the control plane. If a call gets no response, Envoy
//! stops calling for a few seconds and allows all requests immediately. ADS must keep retrying
//! during that time, so it needs a different cluster.
//!
//! Invariant: each Envoy uses exactly one cluster for rate limit calls. An Envoy with an older
//! bootstrap lacks this cluster and uses the ADS cluster. Every listener has one filter per
//! cluster, and runtime keys in the bootstrap enable one of the two. Source: Envoy, "Outlier
//! detection" and `extensions/filters/http/ratelimit/v3/rate_limit.proto` (`filter_enabled`).

use serde_json::{Value, json};

/// The cluster's name.
pub const CLUSTER: &str = "system_quotas";
/// Runtime key for the percentage of rate limit calls that use [`CLUSTER`]. It is 0 unless the bootstrap sets it.
pub const BY_OWN_CLUSTER: &str = "ursa.quotas.by_own_cluster";
/// Runtime key for the percentage of rate limit calls that use the ADS cluster. It is 100 unless the bootstrap sets it.
pub const BY_ADS_CLUSTER: &str = "ursa.quotas.by_ads_cluster";

/// Builds the rate limit cluster as a copy of the ADS cluster, with the same servers, CA and token.
pub fn beside(ads: &Value) -> Value {
    let mut cluster = ads.clone();
    cluster["name"] = CLUSTER.into();
    cluster["load_assignment"]["cluster_name"] = CLUSTER.into();
    // The connect timeout must be shorter than [`super::RATE_LIMIT_TIMEOUT`]. Otherwise the request times out
    // first, and the host is not ejected.
    cluster["connect_timeout"] = "0.5s".into();
    cluster["outlier_detection"] = json!({
        "consecutive_gateway_failure": 1,
        "enforcing_consecutive_gateway_failure": 100,
        "interval": "1s",
        "base_ejection_time": "5s",
        "max_ejection_time": "30s",
        "max_ejection_percent": 100,
    });
    // Disable panic mode. Otherwise Envoy calls ejected servers when no healthy one is left.
    cluster["common_lb_config"] = json!({"healthy_panic_threshold": {"value": 0}});
    cluster
}
