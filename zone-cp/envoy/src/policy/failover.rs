//! Failover defaults for a service of several zones, used where no policy overrides them. When all endpoints of the caller's zone fail at once, another
//! zone answers the next request.
//!
//! Each of these parts is needed:
//!
//! - A request is retried on another host, and every second attempt avoids the zones that failed. `retry/safe.rs` decides which requests may be
//!   retried.
//! - Unreachable endpoints are ejected, a whole zone if necessary (`ejection.rs`). Envoy's default ejects one endpoint in ten.
//! - Many retries may run at once, because all requests need one. The retry budget of every cluster allows that (`encode/defaults.rs`).
//! - Pings detect a machine that stops responding without closing its connections.
//!
//! Ejected endpoints are tried only when no other is left, so a single endpoint is used again as soon as it works.

use std::time::Duration;

use ursa_zone_world::addresses::ZoneDistance;

use super::retry::safe::NUM_RETRIES;
use crate::plan::{
    circuit_breaker::{CircuitBreakerPlan, OutlierDetectionPlan},
    cluster::Http2Keepalive,
    listener::TcpProxy,
    retry::{BackOffPlan, HostPredicate, RetryPolicy},
};

pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// Panic threshold: 1 %. With Envoy's 50 %, a dead zone that has most of the instances would still get its share of the calls.
pub(crate) const PANIC_MILLIONTHS: i64 = 1_000_000;

/// The delay between connection attempts of a TCP proxy. Envoy chooses a host for each attempt, and does not remember which hosts failed
/// (`source/common/tcp_proxy/tcp_proxy.cc`).
///
/// The delay gives Envoy's worker threads time to learn that a failed host was ejected (see [`OutlierDetectionPlan::at_once`]). Without the delay, one
/// connection in five uses up all its attempts before that happens.
const CONNECT_BACK_OFF: BackOffPlan = BackOffPlan {
    base: Duration::from_millis(25),
    max: Some(Duration::from_millis(250)),
};

/// Returns the HTTP/2 keepalive for connections to other proxies, given the distance of the
/// furthest zone. The ping timeout is also the connect timeout, so it must allow for two round
/// trips and a lost packet.
pub(crate) fn pings(distance: ZoneDistance) -> Http2Keepalive {
    Http2Keepalive {
        interval: Duration::from_secs(1),
        timeout: match distance {
            ZoneDistance::Region => CONNECT_TIMEOUT,
            ZoneDistance::Continent => Duration::from_secs(1),
            ZoneDistance::World => Duration::from_secs(2),
        },
    }
}

/// Sets failover defaults in the fields that policies left unset. Set `is_off` if a policy disables outlier detection.
pub(crate) fn limit(breaker: &mut CircuitBreakerPlan, is_off: bool) {
    if breaker.outliers.is_none() && !is_off {
        breaker.outliers = Some(outliers());
    }
}

/// Returns the outlier detection for servers outside of the mesh. No sidecar says whether they run, so their statuses 502 to 504 count.
pub(super) fn outliers() -> OutlierDetectionPlan {
    OutlierDetectionPlan {
        interval: Some(Duration::from_secs(1)),
        base_ejection_time: Some(Duration::from_secs(10)),
        max_ejection_time: Some(Duration::from_secs(30)),
        max_ejection_percent: Some(100),
        at_once: true,
        split_errors: true,
        consecutive_gateway_failure: Some(3),
        consecutive_local_origin_failure: Some(1),
        ..OutlierDetectionPlan::default()
    }
}

/// Sets failover defaults for new TCP connections.
pub(crate) fn connect(tcp: &mut TcpProxy) {
    tcp.max_connect_attempts.get_or_insert(NUM_RETRIES + 1);
    tcp.back_off = Some(CONNECT_BACK_OFF);
}

/// Gives Envoy time to eject a failed host before the next attempt, if a TCP proxy makes several.
pub(crate) fn pause_between_attempts(tcp: &mut TcpProxy) {
    if tcp.max_connect_attempts > Some(1) {
        tcp.back_off = Some(CONNECT_BACK_OFF);
    }
}

/// Sends retries to other hosts, unless a policy selects the hosts. With `changes_priority`, they also go to other zones, or to the reserve.
pub(super) fn retry(mut retry: RetryPolicy, changes_priority: bool) -> RetryPolicy {
    if retry.host_predicates.is_empty() && retry.previous_priorities.is_none() {
        retry.host_predicates = vec![HostPredicate::PreviousHosts];
        retry.previous_priorities = changes_priority.then_some(2);
        // Envoy picks once more than this, and takes the last pick if it has tried all hosts before. With six picks in round robin among
        // two or three hosts, every further retry would go to the same one, even if that is dead. Seven has no such divisor.
        retry.host_selection_max_attempts.get_or_insert(6);
    }
    retry
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failover_defaults_do_not_override_policy_values() {
        let mut breaker = CircuitBreakerPlan::default();
        breaker.limits.max_retries = Some(7);
        limit(&mut breaker, true);
        assert_eq!((breaker.limits.max_retries, &breaker.outliers), (Some(7), &None));
        limit(&mut breaker, false);
        assert_eq!(breaker.outliers.and_then(|o| o.max_ejection_percent), Some(100));
        let own = RetryPolicy {
            retry_on: "5xx".into(),
            previous_priorities: Some(1),
            ..RetryPolicy::default()
        };
        assert_eq!(retry(own.clone(), true), own);
        assert_eq!(retry(RetryPolicy::default(), true).previous_priorities, Some(2));
        let mut tcp = TcpProxy::to("a");
        tcp.max_connect_attempts = Some(1);
        connect(&mut tcp);
        assert_eq!(tcp.max_connect_attempts, Some(1));
    }
}
