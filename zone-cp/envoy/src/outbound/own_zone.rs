//! Defaults by which a caller avoids an instance or an egress of its own zone that hangs or has vanished. They need no control plane, and
//! send nothing to the application. Services of several zones have stricter defaults: [`crate::policy::failover`].

use std::time::Duration;

use ursa_model::{Kind, kind::mesh_circuit_breaker::Conf};
use ursa_policy::{Backend, Matched};

use crate::plan::{Cluster, circuit_breaker::Outliers, cluster::Pings};

/// HTTP/2 pings between two proxies. The kernel of a hung proxy still answers TCP keep-alive. The timeout is long, because it also ends
/// the streams of a machine that only pauses.
const PINGS: Pings = Pings {
    interval: Duration::from_secs(10),
    timeout: Duration::from_secs(10),
    after_idle: None,
};

/// Adds pings and outlier detection to a cluster whose endpoints are all in this zone. Call it after the policies are applied. If a policy
/// sets `outlierDetection` or a health check, that policy alone decides which instances get calls.
pub(super) fn set_defaults(matched: &Matched, to: &Backend<'_>, cluster: &mut Cluster) {
    if cluster.leg.is_some() {
        return;
    }
    // Only TLS proves that the peer is a proxy. A gRPC server closes a connection that pings this often.
    if let Some(http) = cluster.http.as_mut().filter(|_| cluster.tls.is_some()) {
        http.pings = Some(PINGS);
    }
    let rule = matched
        .outbound
        .get(&Kind::MeshCircuitBreaker)
        .and_then(|rules| rules.get(&to.kri()));
    let conf: Option<Conf> = rule.and_then(|rule| rule.conf());
    if conf.is_some_and(|conf| conf.outlier_detection.is_some()) || cluster.check.is_some() || cluster.fails_on_panic {
        return;
    }
    // Count only failed connections, resets and timeouts. An error status is an answer of the application.
    cluster.breaker.outliers = Some(Outliers {
        interval: Some(Duration::from_secs(5)),
        base_ejection_time: Some(Duration::from_secs(10)),
        max_ejection_time: Some(Duration::from_secs(30)),
        max_ejection_percent: Some(50),
        split_errors: true,
        consecutive_local_origin_failure: Some(2),
        ..Outliers::default()
    });
}
