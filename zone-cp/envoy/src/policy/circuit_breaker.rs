//! MeshCircuitBreaker: connection limits and outlier detection of clusters.
//! Source: Kuma, `pkg/plugins/policies/meshcircuitbreaker/plugin/xds`.

use ursa_model::{
    Kind,
    kind::mesh_circuit_breaker::{CircuitBreakerConf, ConsecutiveFailures, OutlierDetection},
};
use ursa_policy::{DestinationPort, InboundRules, OutboundResourceRules};

use super::{Effect, Inbound, failover};
use crate::plan::{
    ClusterPlan,
    circuit_breaker::{CircuitBreakerPlan, OutlierDetectionPlan, SuccessRatePlan},
    cluster::ClusterDiscovery,
    listener::FilterChain,
};

pub(super) struct CircuitBreakers;

impl Effect for CircuitBreakers {
    fn kind(&self) -> Kind {
        Kind::MeshCircuitBreaker
    }

    fn inbound(&self, rules: &InboundRules, inbound: &mut Inbound) {
        limit(rules.for_all(), &mut inbound.cluster);
        if let Some(outliers) = &mut inbound.cluster.breaker.outliers {
            outliers.ejects_one_host &= !matches!(inbound.cluster.members, ClusterDiscovery::Static(_));
        }
    }

    fn ingress(&self, rules: &InboundRules, _sni: &str, _chain: &mut FilterChain, cluster: &mut ClusterPlan) {
        limit(rules.for_all(), cluster);
    }

    fn cluster(&self, rules: &OutboundResourceRules, to: &DestinationPort<'_>, cluster: &mut ClusterPlan) {
        limit_to(rules, to, cluster, false);
    }

    /// Applies an external service's circuit breaker at the zone egress. Only the egress sees the external servers' responses and the total
    /// number of connections to them.
    fn outside(&self, rules: &OutboundResourceRules, to: &DestinationPort<'_>, way: &mut Inbound) {
        let servers = to.destination.outside().map_or(0, |service| service.spec.endpoints.len());
        limit_to(rules, to, &mut way.cluster, servers > 1);
    }
}

/// Applies the limits. If `fails_over` is set, unset fields get defaults that switch to another endpoint immediately.
fn limit_to(rules: &OutboundResourceRules, to: &DestinationPort<'_>, cluster: &mut ClusterPlan, fails_over: bool) {
    let conf: Option<CircuitBreakerConf> = rules.get(&to.kri()).and_then(|rule| rule.conf());
    let outliers = conf.as_ref().and_then(|conf| conf.outlier_detection.as_ref());
    let is_off = outliers.is_some_and(|outliers| outliers.disabled == Some(true));
    limit(conf, cluster);
    if fails_over {
        failover::limit(&mut cluster.breaker, is_off);
    }
}

fn limit(conf: Option<CircuitBreakerConf>, cluster: &mut ClusterPlan) {
    if let Some(conf) = conf {
        cluster.breaker = CircuitBreakerPlan::from(&conf);
    }
}

impl From<&CircuitBreakerConf> for CircuitBreakerPlan {
    fn from(conf: &CircuitBreakerConf) -> Self {
        Self {
            limits: conf.connection_limits.clone().unwrap_or_default(),
            outliers: conf
                .outlier_detection
                .as_ref()
                .filter(|o| o.disabled != Some(true))
                .map(OutlierDetectionPlan::from),
            ..Self::default()
        }
    }
}

impl From<&OutlierDetection> for OutlierDetectionPlan {
    fn from(conf: &OutlierDetection) -> Self {
        let consecutive = |d: Option<ConsecutiveFailures>| d.and_then(|d| d.consecutive);
        let detectors = conf.detectors.clone().unwrap_or_default();
        Self {
            interval: conf.interval.map(|d| d.0),
            base_ejection_time: conf.base_ejection_time.map(|d| d.0),
            max_ejection_time: None,
            max_ejection_percent: conf.max_ejection_percent,
            ejects_one_host: conf.max_ejection_percent.is_none(),
            split_errors: conf.split_external_and_local_errors.unwrap_or(false),
            consecutive_5xx: consecutive(detectors.total_failures),
            consecutive_gateway_failure: consecutive(detectors.gateway_failures),
            consecutive_local_origin_failure: consecutive(detectors.local_origin_failures),
            success_rate: detectors.success_rate.map(|rate| SuccessRatePlan {
                minimum_hosts: rate.minimum_hosts,
                request_volume: rate.request_volume,
                stdev_factor: rate
                    .standard_deviation_factor
                    .and_then(|f| f.millionths())
                    .and_then(|millionths| u32::try_from(millionths / 1000).ok()),
            }),
            failure_percentage: detectors.failure_percentage,
            ejects_unconnected: false,
            ignores_application: false,
            at_once: false,
            healthy_panic_millionths: conf.healthy_panic_threshold.as_ref().and_then(|p| p.millionths()),
        }
    }
}

#[cfg(test)]
mod tests;
