//! Decides in which order a caller tries the zones of a service: by `localityAwareness` of a MeshLoadBalancingStrategy, and by zone drains.
//! A lower priority number is tried first. Source: Kuma, `pkg/plugins/policies/meshloadbalancingstrategy/plugin/v1alpha1/priority.go`;
//! Envoy, <https://www.envoyproxy.io/docs/envoy/latest/intro/arch_overview/upstream/load_balancing/priority>.

use std::collections::BTreeSet;

use ursa_model::{
    Kind,
    drain::DRAINED,
    kind::mesh_load_balancing_strategy::{FailoverTo, FailoverToType, LoadBalancingConf, LocalityAwareness, ZoneFailover},
};

use crate::{DestinationPort, ProxyPolicies};

/// Priority of the endpoints in the caller's own zone. They are used first.
pub const LOCAL_PRIORITY: u32 = 0;
/// Default priority of all other zones.
pub const REMOTE_PRIORITY: u32 = 1;
/// The lowest default priority. It is for ingresses of other zones that are unreachable or lead to no ready instance.
pub const UNREACHABLE_PRIORITY: u32 = 2;

/// Returns the merged MeshLoadBalancingStrategy for a caller's calls to a port.
pub fn strategy(matched: &ProxyPolicies, to: &DestinationPort<'_>) -> Option<LoadBalancingConf> {
    let rules = matched.outbound.get(&Kind::MeshLoadBalancingStrategy)?;
    let mut conf: LoadBalancingConf = rules.get(&to.kri()).and_then(|rule| rule.conf()).unwrap_or_default();
    // Calls to the ordinary name of a joined service fail over as its MeshMultiZoneService does. A rule for a MeshService cannot have
    // `crossZone`.
    let of_all_zones = to.multi_zone_kri().and_then(|kri| rules.exactly(&kri)?.conf::<LoadBalancingConf>());
    if let Some(cross) = of_all_zones.and_then(|conf| conf.locality_awareness?.cross_zone) {
        conf.locality_awareness.get_or_insert_default().cross_zone = Some(cross);
    }
    Some(conf)
}

/// When the endpoints of other zones are used.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum CrossZoneRoutingMode {
    /// Other zones are tried after the endpoints of the caller's zone. This is the default.
    #[default]
    Last,
    /// Other zones have the same priority as the caller's zone.
    Alike,
    /// Other zones are tried in the order of these failover rules. A zone that no rule matches is never used.
    By(Vec<FailoverTo>),
}

impl CrossZoneRoutingMode {
    /// Reads the order of zones for a caller in `zone`.
    pub fn of(locality: &LocalityAwareness, to: &DestinationPort<'_>, zone: &str) -> Self {
        let applies = |rule: &&ZoneFailover| rule.from.as_ref().is_none_or(|from| from.zones.iter().any(|named| named == zone));
        match locality.cross_zone.as_ref().map(|cross| &cross.failover) {
            // A service that has only one zone is always called in that zone.
            _ if !to.destination.spans_zones() => Self::Last,
            Some(Some(rules)) => Self::By(rules.iter().filter(applies).map(|rule| rule.to.clone()).collect()),
            Some(None) => Self::Last,
            None if locality.local_zone.is_some() => Self::By(Vec::new()),
            None if locality.disabled == Some(true) => Self::Alike,
            None => Self::Last,
        }
    }

    /// Returns the priority of another zone, or `None` if it is never called. Unreachable ingresses come after all reachable ones.
    pub fn priority(&self, zone: &str, is_silent: bool) -> Option<u32> {
        match self {
            Self::Last => Some(if is_silent { UNREACHABLE_PRIORITY } else { REMOTE_PRIORITY }),
            Self::Alike => Some(if is_silent { LOCAL_PRIORITY + 1 } else { LOCAL_PRIORITY }),
            Self::By(rules) => {
                let turn = (1..).zip(rules).find(|(_, to)| leads_to(to, zone))?.0;
                let all = u32::try_from(rules.len()).unwrap_or(u32::MAX / 2);
                Some(if is_silent { all + turn } else { turn })
            }
        }
    }
}

fn leads_to(to: &FailoverTo, zone: &str) -> bool {
    let is_named = to.zones.iter().flatten().any(|named| named == zone);
    match to.kind {
        FailoverToType::None => false,
        FailoverToType::Any => true,
        FailoverToType::Only => is_named,
        FailoverToType::AnyExcept => !is_named,
    }
}

/// A group of endpoints in one zone, as a drain sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EndpointDrainState {
    /// The percentage of the group's calls that its zone's drain moves away. `None` if no endpoint of the group is usable.
    pub moved: Option<u8>,
    pub priority: u32,
}

/// Renumbers the priorities, so that the groups of fully drained zones come after all other usable groups, and unusable groups last. The
/// number of the highest priority stays. Returns `None` if no group can take calls from a drained zone.
pub fn after_full_drains(groups: &[EndpointDrainState]) -> Option<Vec<EndpointDrainState>> {
    groups.iter().find(|group| group.moved.is_some_and(|moved| moved < DRAINED))?;
    if groups.iter().all(|group| group.moved != Some(DRAINED)) {
        return Some(groups.to_vec());
    }
    let first = groups.iter().map(|group| group.priority).min()?;
    let rank = |group: &EndpointDrainState| (group.moved.is_none(), group.moved == Some(DRAINED), group.priority);
    let ranks: BTreeSet<_> = groups.iter().map(rank).collect();
    let renumber = |group: &EndpointDrainState| EndpointDrainState {
        priority: first.saturating_add(u32::try_from(ranks.range(..rank(group)).count()).unwrap_or(u32::MAX)),
        ..*group
    };
    Some(groups.iter().map(renumber).collect())
}

/// Returns the priority of the undrained groups that take the calls of partly drained zones, if there are such groups.
pub fn taking_priority(groups: &[EndpointDrainState]) -> Option<u32> {
    let undrained = groups.iter().filter(|group| group.moved == Some(0));
    undrained.map(|group| group.priority).min()
}

/// Returns, for each of these usable groups, whether it gets calls while no endpoint fails.
pub fn serving(groups: &[EndpointDrainState]) -> Vec<bool> {
    let groups = after_full_drains(groups).unwrap_or_else(|| groups.to_vec());
    let first = groups.iter().map(|group| group.priority).min();
    let taking = taking_priority(&groups);
    let serves = |group: &EndpointDrainState| Some(group.priority) == first || (group.moved == Some(0) && Some(group.priority) == taking);
    groups.iter().map(serves).collect()
}
