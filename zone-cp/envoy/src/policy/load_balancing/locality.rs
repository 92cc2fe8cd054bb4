//! Decides which endpoints of a service a caller tries first, by `localityAwareness` of a MeshLoadBalancingStrategy and by `trafficDistribution` of
//! a Service. It takes the endpoints in their default order, own zone first, and regroups them for one caller. Source: Kuma,
//! `pkg/plugins/policies/meshloadbalancingstrategy/plugin/v1alpha1/{locality_aware,priority}.go`.

use std::{collections::BTreeMap, sync::Arc};

use ursa_model::{
    Kind, Labels, Resource,
    kind::mesh_load_balancing_strategy::{AffinityTag, CrossZoneFailover, LoadBalancingConf},
    service_labels::preferred_topology,
};
use ursa_policy::{
    DestinationIndex, DestinationPort, ProxyPolicies,
    zones::{self, CrossZoneRoutingMode, LOCAL_PRIORITY, UNREACHABLE_PRIORITY},
};

use crate::plan::{
    LoadAssignmentPlan,
    endpoint::{EndpointPlan, LocalityGroup},
};

/// Default overprovisioning factor, in percent: failover begins when half of the endpoints are unhealthy.
const OVERPROVISIONING: u64 = 200;
/// Upper limit of the factor, for thresholds near 0. Envoy multiplies it by the number of hosts, in 32 bits.
const MAX_OVERPROVISIONING: u64 = 100_000;

/// One caller's order of preference among the endpoints of one destination.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Order {
    /// The preferred groups within the caller's zone, best first.
    near: Vec<Near>,
    /// The caller's topology labels and their values, most preferred first. Endpoints that match one of these labels get that label's
    /// priority level. These levels come before the other endpoints in the caller's zone.
    nearest: Vec<(&'static str, String)>,
    far: CrossZoneRoutingMode,
    /// Whether groups have weights. If so, every group needs a weight, because Envoy sends nothing
    /// to a group without one.
    is_weighted: bool,
    overprovisioning: Option<u32>,
}

/// A preferred group: the endpoints that have the same value for a label as the caller.
#[derive(Clone, Debug, PartialEq)]
struct Near {
    label: String,
    value: String,
    weight: u32,
}

pub(super) fn tags(conf: &LoadBalancingConf) -> &[AffinityTag] {
    let local = conf.locality_awareness.as_ref().and_then(|locality| locality.local_zone.as_ref());
    local.and_then(|local| local.affinity_tags.as_deref()).unwrap_or_default()
}

/// Returns the caller's labels that policies compare with the labels of endpoints. Callers that
/// differ in these labels may prefer different endpoints.
pub(crate) fn compared(matched: &ProxyPolicies, destinations: &DestinationIndex, caller: &Resource) -> Labels {
    let rules = matched.outbound.get(&Kind::MeshLoadBalancingStrategy);
    let confs = rules
        .iter()
        .flat_map(|rules| rules.iter())
        .filter_map(|(_, rule)| rule.conf::<LoadBalancingConf>());
    confs
        .flat_map(|conf| tags(&conf).iter().map(|tag| tag.key.clone()).collect::<Vec<_>>())
        .chain(destinations.preferred_topology().map(str::to_owned))
        .filter_map(|key| caller.label(&key).map(str::to_owned).map(|value| (key, value)))
        .collect()
}

impl Order {
    /// Returns the order in which this caller prefers the endpoints of a destination, or `None` if the default order applies.
    pub(crate) fn of(matched: &ProxyPolicies, to: &DestinationPort<'_>, caller: &Resource, zone: &Arc<str>) -> Option<Self> {
        let order = Self::of_policy(matched, to, caller, zone);
        let topology = preferred_topology(to.destination.service_labels()).iter();
        let nearest: Vec<_> = topology
            .filter_map(|label| Some((*label, caller.label(label)?.to_owned())))
            .collect();
        // A policy's preference within the zone overrides the Service's `trafficDistribution`.
        if nearest.is_empty()
            || order
                .as_ref()
                .is_some_and(|order| order.is_weighted || order.far == CrossZoneRoutingMode::Alike)
        {
            return order;
        }
        Some(Self {
            nearest,
            ..order.unwrap_or_default()
        })
    }

    fn of_policy(matched: &ProxyPolicies, to: &DestinationPort<'_>, caller: &Resource, zone: &Arc<str>) -> Option<Self> {
        let conf = zones::strategy(matched, to)?;
        let locality = conf.locality_awareness.as_ref().filter(|_| to.destination.outside().is_none())?;
        let cross = locality.cross_zone.as_ref();
        let far = CrossZoneRoutingMode::of(locality, to, zone);
        let tags = tags(&conf);
        let near = tags.iter().zip((0..tags.len()).rev()).filter_map(|(tag, after)| {
            Some(Near {
                label: tag.key.clone(),
                value: caller.label(&tag.key)?.to_owned(),
                weight: tag.weight.unwrap_or_else(|| default_weight(after)),
            })
        });
        let is_said = locality.local_zone.is_some() || cross.is_some();
        let order = Self {
            near: near.collect(),
            nearest: Vec::new(),
            far,
            is_weighted: !tags.is_empty(),
            overprovisioning: is_said.then(|| overprovisioning(cross)),
        };
        (is_said || order.far != CrossZoneRoutingMode::Last).then_some(order)
    }

    pub(crate) fn arrange(&self, endpoints: &LoadAssignmentPlan) -> LoadAssignmentPlan {
        let mut groups: BTreeMap<(u32, String, String), LocalityGroup> = BTreeMap::new();
        let mut put = |priority: u32, zone: &str, near: Option<&Near>, weight: u32, endpoint: &EndpointPlan| {
            let sub_zone = near.map_or_else(String::new, |near| format!("{}={}", near.label, near.value));
            let group = groups
                .entry((priority, zone.to_owned(), sub_zone.clone()))
                .or_insert_with(|| LocalityGroup {
                    zone: zone.to_owned(),
                    sub_zone,
                    priority,
                    weight: None,
                    endpoints: Vec::new(),
                });
            group.endpoints.push(endpoint.clone());
            group.weight = self.is_weighted.then_some(weight);
        };
        let rest_of_zone = LOCAL_PRIORITY + u32::try_from(self.nearest.len()).unwrap_or_default();
        for group in &endpoints.groups {
            if group.priority == LOCAL_PRIORITY {
                for endpoint in &group.endpoints {
                    let near = self.near.iter().find(|near| endpoint.tags.get(&near.label) == Some(&near.value));
                    let mut nearest = (LOCAL_PRIORITY..).zip(&self.nearest);
                    let shared = nearest.find(|(_, (label, value))| endpoint.tags.get(*label) == Some(value));
                    put(
                        shared.map_or(rest_of_zone, |(priority, _)| priority),
                        &group.zone,
                        near,
                        near.map_or(1, |near| near.weight),
                        endpoint,
                    );
                }
            } else if let Some(priority) = self.far.priority(&group.zone, group.priority == UNREACHABLE_PRIORITY) {
                // Give the group the sum of its endpoints' weights, so that each endpoint gets the same share of traffic as it would
                // without groups.
                let weight = group.endpoints.iter().fold(0, |sum: u32, e| sum.saturating_add(e.weight));
                for endpoint in &group.endpoints {
                    put(rest_of_zone + priority, &group.zone, None, weight, endpoint);
                }
            }
        }
        LoadAssignmentPlan {
            groups: groups.into_values().collect(),
            overprovisioning: self.overprovisioning,
        }
    }
}

/// Returns the default load balancing weight of an affinity tag. `after` is the number of tags that follow it in the policy. The weights
/// are 9, 90, 900 and so on from the last tag to the first, and endpoints that match no tag have weight 1. So each tag gets 90 % of the
/// traffic that the earlier tags do not take.
fn default_weight(after: usize) -> u32 {
    let power = u32::try_from(after).ok().and_then(|after| 10_u32.checked_pow(after));
    power.and_then(|power| power.checked_mul(9)).unwrap_or(u32::MAX / 2)
}

/// Returns the factor, in percent, by which Envoy multiplies the share of healthy endpoints. If the product is below 100 %, some requests fail over.
fn overprovisioning(cross: Option<&CrossZoneFailover>) -> u32 {
    let threshold = cross.and_then(|cross| cross.failover_threshold.as_ref());
    let millionths = threshold.and_then(|threshold| u64::try_from(threshold.percentage.millionths()?).ok());
    let factor = match millionths {
        None | Some(0) => OVERPROVISIONING,
        Some(percentage) => (100 * 100 * 1_000_000_u64).div_ceil(percentage),
    };
    u32::try_from(factor.clamp(100, MAX_OVERPROVISIONING)).unwrap_or(100)
}

#[cfg(test)]
mod tests;
