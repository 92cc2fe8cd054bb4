//! The Envoy cluster for rate limit calls to the control plane. If a rate limit call gets no response, Envoy stops making such calls for a
//! few seconds and allows all requests immediately. The ADS connection must keep retrying during that time, so ADS and rate limit calls use
//! separate clusters.
//!
//! Invariant: each Envoy uses exactly one cluster for rate limit calls. That is the dedicated rate limit cluster, or the ADS cluster if an
//! older bootstrap lacks the dedicated one. Every listener has a rate limit filter for each of the two clusters, and runtime keys in the
//! bootstrap enable one filter. Source: Envoy, "Outlier detection" and `extensions/filters/http/ratelimit/v3/rate_limit.proto`
//! (`filter_enabled`).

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
