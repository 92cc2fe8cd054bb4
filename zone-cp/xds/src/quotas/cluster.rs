//! The Envoy cluster for rate limit requests to the control plane. If one gets no answer, Envoy stops sending them for a few seconds, and lets
//! requests pass at once. ADS must keep retrying meanwhile, so the two cannot share a cluster.
//!
//! Invariant: each Envoy uses exactly one cluster for them. An Envoy with an older bootstrap lacks this cluster, and uses that of ADS. Every listener
//! has a filter for both; runtime keys, which only the bootstrap sets, enable one.
//! Source: Envoy, "Outlier detection" and `extensions/filters/http/ratelimit/v3/rate_limit.proto` (`filter_enabled`).

use serde_json::{Value, json};

/// The cluster's name.
pub const CLUSTER: &str = "system_quotas";
/// Runtime key: percent of requests for which [`CLUSTER`] is asked; 0 unless the bootstrap sets it.
pub const BY_OWN_CLUSTER: &str = "ursa.quotas.by_own_cluster";
/// Runtime key: percent of requests for which the cluster of ADS is asked; 100 unless the bootstrap sets it.
pub const BY_ADS_CLUSTER: &str = "ursa.quotas.by_ads_cluster";

/// Builds the cluster from that of ADS, with the same servers, trust and token.
pub fn beside(ads: &Value) -> Value {
    let mut cluster = ads.clone();
    cluster["name"] = CLUSTER.into();
    cluster["load_assignment"]["cluster_name"] = CLUSTER.into();
    // Shorter than [`super::PATIENCE`]. Otherwise the request times out first, and the host is not ejected.
    cluster["connect_timeout"] = "0.5s".into();
    cluster["outlier_detection"] = json!({
        "consecutive_gateway_failure": 1,
        "enforcing_consecutive_gateway_failure": 100,
        "interval": "1s",
        "base_ejection_time": "5s",
        "max_ejection_time": "30s",
        "max_ejection_percent": 100,
    });
    // Otherwise Envoy calls servers that do not answer when there are no others.
    cluster["common_lb_config"] = json!({"healthy_panic_threshold": {"value": 0}});
    cluster
}
