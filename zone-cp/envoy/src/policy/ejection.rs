//! The default outlier detection of a caller. It ejects an instance that takes no connections, and keeps one that is slow or answers with
//! errors, because the other instances may not bear its load.
//!
//! Envoy counts a failed connection, a timeout and a reset as the same "local origin failure". So at an HTTP port, consecutive failures
//! prove nothing. But it also counts a success for each request that gets a connection. An instance is therefore ejected only after an
//! interval with failures and no such success. Until then, retries take its requests elsewhere.
//!
//! Source: Envoy, `putResultWithLocalExternalSplit` in `source/common/upstream/outlier_detection_impl.cc`. `chaos stress` tests both sides.

use std::time::Duration;

use ursa_model::{Kind, kind::mesh_circuit_breaker::CircuitBreakerConf};
use ursa_policy::{DestinationPort, ProxyPolicies};

use super::{failover, retry, timeout};
use crate::plan::{ClusterPlan, balancer::BalancerPlan, circuit_breaker::OutlierDetectionPlan, protocol::HttpProtocol};

/// Sets the outlier detection of a port's cluster, unless a policy decides which instances get calls. Call it after the policies are
/// applied. Returns whether sick instances may stay in the cluster as a reserve for retries.
pub(crate) fn set_default(matched: &ProxyPolicies, to: &DestinationPort<'_>, cluster: &mut ClusterPlan) -> bool {
    let rules = matched.outbound.get(&Kind::MeshCircuitBreaker);
    let conf: Option<CircuitBreakerConf> = rules.and_then(|rules| rules.get(&to.kri())?.conf());
    if conf.is_some_and(|conf| conf.outlier_detection.is_some()) {
        return false;
    }
    let is_http = HttpProtocol::parse(&to.port.app_protocol).is_some();
    // A balancer that hashes ignores the priority that a retry asks for.
    let is_retried = is_http && retry::reaches_next_priority(matched, to) && !cluster.balancer.as_ref().is_some_and(BalancerPlan::hashes);
    if to.destination.spans_zones() {
        // Without such retries, calls fail until the ejection. It then follows the first failure, unless that may be a timeout.
        let may_time_out = || cluster.breaker.budget.limits_concurrency || timeout::limits_requests(matched, to);
        let waits = is_retried || (is_http && may_time_out());
        // Envoy counts every gRPC status, whatever `ignores_application` says. So gRPC relies on its retries, if it has them.
        let is_http1 = to.port.app_protocol == "http";
        cluster.breaker.outliers = Some(OutlierDetectionPlan {
            consecutive_local_origin_failure: (!waits).then_some(1),
            ejects_unconnected: waits,
            consecutive_gateway_failure: (!is_http1 && !is_retried).then_some(3),
            consecutive_5xx: is_http1.then_some(3),
            ignores_application: is_http1,
            healthy_panic_millionths: Some(failover::PANIC_MILLIONTHS),
            ..failover::outliers()
        });
        return false;
    }
    if cluster.leg.is_some() || cluster.check.is_some() || cluster.fails_on_panic {
        return false;
    }
    cluster.breaker.outliers = Some(OutlierDetectionPlan {
        interval: Some(Duration::from_secs(2)),
        base_ejection_time: Some(Duration::from_secs(10)),
        max_ejection_time: Some(Duration::from_secs(30)),
        max_ejection_percent: Some(50),
        split_errors: true,
        consecutive_local_origin_failure: (!is_http).then_some(2),
        ejects_unconnected: is_http,
        ..OutlierDetectionPlan::default()
    });
    is_retried
}
