//! MeshLoadBalancingStrategy: the load balancing algorithm, and the parts of a request that it hashes. [`locality`] decides which hosts are
//! preferred.
//! Source: Kuma, `pkg/plugins/policies/meshloadbalancingstrategy/plugin`.

use ursa_model::{
    Kind, Kri,
    kind::mesh_load_balancing_strategy::{
        HashFunction, HashPolicy as ModelHash, HashPolicyType, LoadBalancer, LoadBalancerType, LoadBalancingConf,
    },
    service_labels::SESSION_AFFINITY,
};
use ursa_policy::{DestinationPort, OutboundResourceRule, OutboundResourceRules};

use super::{Effect, Inbound, forward};
use crate::plan::{
    ClusterPlan,
    balancer::{BalancerPlan, HashPolicyPlan, HashSource},
    route::ForwardAction,
};

pub(crate) mod locality;

/// Envoy's default minimum size of the hash ring.
const SMALLEST_RING: u32 = 1024;

pub(super) struct LoadBalancing;

impl Effect for LoadBalancing {
    fn kind(&self) -> Kind {
        Kind::MeshLoadBalancingStrategy
    }

    fn cluster(&self, rules: &OutboundResourceRules, to: &DestinationPort<'_>, cluster: &mut ClusterPlan) {
        let Some(conf) = conf(rules.get(&to.kri())) else { return };
        let balancer = conf.load_balancer.as_ref().map(BalancerPlan::of);
        cluster.balancer = balancer.filter(|balancer| can_adapt(to) || *balancer != BalancerPlan::Adaptive);
        // Do not use locality weights for an external service. Neither its servers nor the zone egresses have labels that could be compared
        // with the caller's.
        cluster.weighs_localities = to.destination.outside().is_none() && !locality::tags(&conf).is_empty();
    }

    fn route(&self, rules: &OutboundResourceRules, to: &DestinationPort<'_>, over: Option<&Kri>, forward: &mut ForwardAction) {
        let destination = to.kri();
        let rule = match over {
            Some(route) => rules.get_for_route(route, &destination),
            None => rules.get(&destination),
        };
        let hashed = conf(rule).and_then(|conf| conf.hash_policies).unwrap_or_default();
        forward.hash = hashed.iter().filter_map(HashPolicyPlan::of).collect();
    }

    fn outside(&self, rules: &OutboundResourceRules, to: &DestinationPort<'_>, way: &mut Inbound) {
        self.cluster(rules, to, &mut way.cluster);
        for forward in way.routes().filter_map(|(_, route)| forward(route)) {
            self.route(rules, to, None, forward);
        }
    }
}

/// Whether adaptive round robin suits a port. Only HTTP has responses to judge, and the egresses of an external service say nothing about
/// its servers.
fn can_adapt(to: &DestinationPort<'_>) -> bool {
    to.port.is_http_like() && to.destination.outside().is_none() && !has_affinity(to)
}

/// Gives a cluster adaptive round robin, unless a policy has chosen its balancer. Call it after all policies are applied.
pub(crate) fn adapt_by_default(to: &DestinationPort<'_>, cluster: &mut ClusterPlan) {
    if can_adapt(to) {
        cluster.balancer.get_or_insert(BalancerPlan::Adaptive);
    }
}

/// Returns a cluster to plain round robin if adaptation cannot work. `may_adapt` says that the proxy's Envoy can run its script,
/// and that no patch sets another balancer. Call it after all policies are applied.
pub(crate) fn drop_unusable_adaptation(cluster: &mut ClusterPlan, may_adapt: bool) {
    // Envoy's `fail_traffic_on_panic` cannot be combined with the locality weights that adaptation needs.
    if cluster.is_adaptive() && (cluster.fails_on_panic || !may_adapt) {
        cluster.balancer = None;
    }
}

/// Whether all calls of one client go to one endpoint. Source:
/// <https://kubernetes.io/docs/reference/networking/virtual-ips/#session-affinity>.
pub(crate) fn has_affinity(to: &DestinationPort<'_>) -> bool {
    to.destination.service_labels().contains_key(SESSION_AFFINITY)
}

fn conf(rule: Option<&OutboundResourceRule>) -> Option<LoadBalancingConf> {
    rule?.conf()
}

impl BalancerPlan {
    fn of(conf: &LoadBalancer) -> Self {
        match conf.kind {
            LoadBalancerType::RoundRobin if conf.round_robin.is_some_and(|conf| conf.adaptive == Some(true)) => Self::Adaptive,
            LoadBalancerType::RoundRobin => Self::RoundRobin,
            LoadBalancerType::Random => Self::Random,
            LoadBalancerType::LeastRequest => {
                let least = conf.least_request.clone().unwrap_or_default();
                Self::LeastRequest {
                    choices: least.choice_count,
                    bias: least.active_request_bias.and_then(|bias| bias.millionths()),
                }
            }
            LoadBalancerType::RingHash => {
                let ring = conf.ring_hash.clone().unwrap_or_default();
                // Lower the minimum ring size to the maximum if needed, because the two values may come from different policies.
                let smallest = match ring.max_ring_size {
                    Some(largest) => Some(ring.min_ring_size.unwrap_or(SMALLEST_RING).min(largest)),
                    None => ring.min_ring_size,
                };
                Self::RingHash {
                    is_murmur: ring.hash_function == Some(HashFunction::MurmurHash2),
                    smallest,
                    largest: ring.max_ring_size,
                }
            }
            LoadBalancerType::Maglev => Self::Maglev {
                table: conf.maglev.as_ref().and_then(|maglev| maglev.table_size),
            },
        }
    }
}

impl HashPolicyPlan {
    /// Converts a hash policy. Returns `None` if it names nothing to hash.
    fn of(conf: &ModelHash) -> Option<Self> {
        let of = match conf.kind {
            HashPolicyType::Header => HashSource::Header(conf.header.clone()?.name),
            HashPolicyType::Cookie => {
                let cookie = conf.cookie.clone()?;
                HashSource::Cookie {
                    name: cookie.name,
                    ttl: cookie.ttl.map(|ttl| ttl.0),
                    path: cookie.path.unwrap_or_default(),
                }
            }
            HashPolicyType::Connection => {
                conf.connection.as_ref().filter(|connection| connection.source_ip == Some(true))?;
                HashSource::SourceIp
            }
            HashPolicyType::QueryParameter => HashSource::QueryParameter(conf.query_parameter.clone()?.name),
            HashPolicyType::FilterState => HashSource::FilterState(conf.filter_state.clone()?.key),
        };
        Some(Self {
            of,
            terminal: conf.terminal == Some(true),
        })
    }
}

#[cfg(test)]
mod tests;
