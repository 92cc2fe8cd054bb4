//! The default outlier detection of a caller and of an ingress. It ejects an instance that takes no connections, and keeps one that is slow or answers with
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
use crate::{
    endpoints::reserve::ReserveKind,
    plan::{ClusterPlan, balancer::BalancerPlan, circuit_breaker::OutlierDetectionPlan, protocol::HttpProtocol},
};

/// Default connect timeout of a port whose calls are retried. Some calls wait for this long whenever the ejection of a vanished machine
/// ends. It includes the TLS handshake, so a shorter one would add retries to an overloaded proxy's work.
const RETRIED_CONNECT: Duration = Duration::from_secs(4);
/// Ejection time at such a TCP port in the caller's zone, which Envoy rounds up to 2 s. A restart of the application ejects an instance there,
/// and the others may not bear its load for longer than necessary.
const BRIEF_EJECTION: Duration = Duration::from_millis(1500);

/// Sets the outlier detection of a port's cluster, unless a policy decides which instances get calls. Call it after the policies are
/// applied. Returns the endpoints that the cluster's retries can use as a reserve.
pub(crate) fn set_default(matched: &ProxyPolicies, to: &DestinationPort<'_>, cluster: &mut ClusterPlan) -> ReserveKind {
    let rules = matched.outbound.get(&Kind::MeshCircuitBreaker);
    let conf: Option<CircuitBreakerConf> = rules.and_then(|rules| rules.get(&to.kri())?.conf());
    if conf.is_some_and(|conf| conf.outlier_detection.is_some()) {
        return ReserveKind::Empty;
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
        return if is_retried { ReserveKind::AnyRemote } else { ReserveKind::Empty };
    }
    if cluster.check.is_some() || cluster.fails_on_panic {
        return ReserveKind::Empty;
    }
    let is_reconnected = !is_http && retry::repeats_connections(matched, to);
    if (is_retried || is_reconnected) && !timeout::limits_connecting(matched, to) {
        cluster.connect_timeout = RETRIED_CONNECT;
    }
    // At a TCP port of another zone, a host is an ingress. A failed connection may be the fault of one instance behind it.
    let waits = is_http || cluster.leg.is_some();
    let outliers = cluster.breaker.outliers.insert(of_unreachable_hosts(waits));
    if is_reconnected && !waits {
        outliers.interval = Some(Duration::from_secs(1));
        (outliers.base_ejection_time, outliers.max_ejection_time) = (Some(BRIEF_EJECTION), Some(BRIEF_EJECTION));
    }
    match () {
        () if is_retried => ReserveKind::Sick,
        () if is_reconnected => ReserveKind::Refusing,
        () => ReserveKind::Empty,
    }
}

/// Returns the outlier detection that ejects any number of hosts to which no connection can be made. If all are ejected, all get calls.
/// With `waits`, a host is ejected after an interval without a connection, and otherwise after the first failed one.
pub(crate) fn of_unreachable_hosts(waits: bool) -> OutlierDetectionPlan {
    OutlierDetectionPlan {
        interval: Some(Duration::from_secs(2)),
        consecutive_gateway_failure: None,
        consecutive_local_origin_failure: (!waits).then_some(1),
        ejects_unconnected: waits,
        healthy_panic_millionths: Some(failover::PANIC_MILLIONTHS),
        ..failover::outliers()
    }
}
