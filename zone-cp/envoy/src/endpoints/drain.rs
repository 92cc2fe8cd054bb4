//! Moves calls away from drained zones, by changing the priorities and weights of one caller's endpoints.
//!
//! A moved call goes where it would go if the drained zone had no endpoints, so a caller's locality and fail-over rules still apply.
//!
//! There are two invariants. First, no endpoint is removed, so a service that runs only in a drained zone stays reachable. Second, the
//! number of the highest priority does not change. This matters because Envoy's workers apply an update one priority at a time, and must
//! find a host at every moment.
//!
//! Source: Envoy, <https://www.envoyproxy.io/docs/envoy/latest/intro/arch_overview/upstream/load_balancing/priority>.

use std::collections::BTreeSet;

use ursa_model::drain::DRAINED;
use ursa_policy::zones::{self, EndpointDrainState};

use super::remote::greatest_common_divisor;
use crate::plan::{IpAndPort, LoadAssignmentPlan, endpoint::LocalityGroup};

/// Upper limit for the sum of the weights in one priority. A hash ring grows with the ratio of this sum to the smallest weight.
const MAX_TOTAL_WEIGHT: u128 = 100_000;

/// The ingresses, each with its zone, that do not respond or lead to no ready instance. Calls are never moved to them.
pub(crate) type Unusable = BTreeSet<(String, IpAndPort)>;

/// Returns the endpoints with each zone's `percent` of calls moved to other zones, or `None` if nothing changes.
pub(crate) fn shift(endpoints: &LoadAssignmentPlan, unusable: &Unusable, percent: impl Fn(&str) -> u8) -> Option<LoadAssignmentPlan> {
    // Returns the percentage of a group's calls that move to other zones, or `None` if all endpoints of the group are unusable.
    let moved = |group: &LocalityGroup| {
        let mut sockets = group.endpoints.iter().map(|host| (group.zone.clone(), host.socket.clone()));
        sockets.any(|socket| !unusable.contains(&socket)).then(|| percent(&group.zone))
    };
    if endpoints.groups.iter().all(|group| percent(&group.zone) == 0) {
        return None;
    }
    let standing = |group: &LocalityGroup| EndpointDrainState {
        moved: moved(group),
        priority: group.priority,
    };
    let standings = zones::after_full_drains(&Vec::from_iter(endpoints.groups.iter().map(standing)))?;
    let first = standings.iter().map(|standing| standing.priority).min()?;
    let renumbered = |(&EndpointDrainState { moved, priority }, group): (&EndpointDrainState, &LocalityGroup)| {
        (moved, LocalityGroup { priority, ..group.clone() })
    };
    let mut groups: Vec<(Option<u8>, LocalityGroup)> = standings.iter().zip(&endpoints.groups).map(renumbered).collect();
    if let Some(best) = zones::taking_priority(&standings) {
        share_first_priority(&mut groups, first, best);
    }
    let mut groups: Vec<LocalityGroup> = groups.into_iter().map(|(_, group)| group).collect();
    groups.sort_by(|a, b| (a.priority, &a.zone, &a.sub_zone).cmp(&(b.priority, &b.zone, &b.sub_zone)));
    let shifted = LoadAssignmentPlan {
        groups,
        overprovisioning: endpoints.overprovisioning,
    };
    (shifted != *endpoints).then_some(shifted)
}

/// Moves calls away from the partly drained zones in the highest priority, `first`. The drained share of their calls goes to the undrained
/// endpoint groups of priority `best`. Those groups are moved into priority `first`.
fn share_first_priority(groups: &mut [(Option<u8>, LocalityGroup)], first: u32, best: u32) {
    let is_taker = |moved: Option<u8>, group: &LocalityGroup| moved == Some(0) && group.priority == best;
    let (mut given, mut of_takers) = (0, 0);
    for (moved, group) in groups.iter_mut() {
        let weight: u128 = weights(group).map(|weight| u128::from(*weight)).sum();
        if is_taker(*moved, group) {
            of_takers += weight;
        } else if group.priority == first {
            given += weight * u128::from(moved.unwrap_or(0));
        }
    }
    if given == 0 {
        return;
    }
    // Scale all weights by `100 * of_takers`, so that the new weights are whole numbers. `of_takers` is the total weight of the groups that
    // receive the moved calls.
    let whole = u128::from(DRAINED);
    let taker_factor = given + if best == first { whole * of_takers } else { 0 };
    let mut scaled: Vec<(u128, &mut u32)> = Vec::new();
    for (moved, group) in groups {
        let factor = match is_taker(*moved, group) {
            true => taker_factor,
            false if group.priority == first => (whole - u128::from(moved.unwrap_or(0))) * of_takers,
            false => continue,
        };
        group.priority = first;
        scaled.extend(weights(group).map(|weight| (u128::from(*weight) * factor, weight)));
    }
    let total: u128 = scaled.iter().map(|(exact, _)| exact).sum();
    let limit = total.min(MAX_TOTAL_WEIGHT);
    for (exact, weight) in &mut scaled {
        **weight = u32::try_from(*exact * limit / total.max(1)).unwrap_or(u32::MAX).max(1);
    }
    let divisor = scaled.iter().map(|(_, weight)| **weight).fold(0, greatest_common_divisor);
    scaled.into_iter().for_each(|(_, weight)| *weight /= divisor.max(1));
}

/// Returns the weights that decide a group's share of the calls. That is the group's own weight if the cluster uses locality weights, and
/// otherwise the weights of its hosts.
fn weights(group: &mut LocalityGroup) -> impl Iterator<Item = &mut u32> {
    let hosts = if group.weight.is_some() {
        &mut []
    } else {
        group.endpoints.as_mut_slice()
    };
    group.weight.iter_mut().chain(hosts.iter_mut().map(|host| &mut host.weight))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::endpoint::EndpointPlan;

    fn group(zone: &str, priority: u32, hosts: u16) -> LocalityGroup {
        let host = |port| EndpointPlan {
            socket: IpAndPort {
                ip: [192, 0, 2, 1].into(),
                port,
            },
            other: None,
            lane: None,
            copy: None,
            skips_health_check: false,
            weight: 1,
            tags: [].into(),
        };
        LocalityGroup {
            zone: zone.to_owned(),
            sub_zone: String::new(),
            priority,
            weight: None,
            endpoints: (1..=hosts).map(host).collect(),
        }
    }

    /// Applies the drains, and describes the result as text: for each priority, the percentage of calls that each zone gets.
    fn after(groups: &[LocalityGroup], drains: &[(&str, u8)], unusable: &[&str]) -> String {
        let endpoints = LoadAssignmentPlan {
            groups: groups.to_vec(),
            overprovisioning: None,
        };
        let down = groups.iter().filter(|group| unusable.contains(&group.zone.as_str()));
        let down = down.flat_map(|group| group.endpoints.iter().map(|host| (group.zone.clone(), host.socket.clone())));
        let percent = |zone: &str| drains.iter().find(|(name, _)| *name == zone).map_or(0, |(_, percent)| *percent);
        let Some(shifted) = shift(&endpoints, &down.collect(), percent) else {
            return "unchanged".to_owned();
        };
        assert_eq!(shifted.len(), endpoints.len(), "no endpoint is removed");
        assert_eq!(shifted.groups[0].priority, groups[0].priority);
        let weight = |group: &LocalityGroup| weights(&mut group.clone()).map(|weight| f64::from(*weight)).sum::<f64>();
        let priorities = shifted.groups.chunk_by(|a, b| a.priority == b.priority).map(|groups| {
            let total: f64 = groups.iter().map(weight).sum();
            let share = |group: &LocalityGroup| format!("{} {:.0}", group.zone, weight(group) * 100.0 / total);
            groups.iter().map(share).collect::<Vec<_>>().join(", ")
        });
        priorities.collect::<Vec<_>>().join(" > ")
    }

    #[test]
    fn callers_in_the_drained_zone_move_to_the_next_priority() {
        let groups = [group("east", 0, 7), group("north", 1, 1), group("west", 1, 3), group("far", 2, 5)];
        assert_eq!(after(&groups, &[], &[]), "unchanged");
        assert_eq!(after(&groups, &[("east", 20)], &[]), "east 80, north 5, west 15 > far 100");
        assert_eq!(after(&groups, &[("east", 100)], &[]), "north 25, west 75 > far 100 > east 100");
    }

    #[test]
    fn callers_in_other_zones_keep_their_preferences() {
        let without_own = [group("east", 1, 2), group("west", 1, 2)];
        assert_eq!(after(&without_own, &[("east", 50)], &[]), "east 25, west 75");
        assert_eq!(after(&without_own, &[("east", 100)], &[]), "west 100 > east 100");
        let with_own = [group("north", 0, 1), group("east", 1, 2), group("west", 1, 2)];
        assert_eq!(after(&with_own, &[("east", 50)], &[]), "unchanged");
        assert_eq!(after(&with_own, &[("east", 100)], &[]), "north 100 > west 100 > east 100");
    }

    #[test]
    fn calls_stay_if_no_other_zone_can_take_them() {
        let groups = [group("east", 0, 1), group("west", 1, 1)];
        for percent in [10, 100] {
            assert_eq!(after(&groups[..1], &[("east", percent)], &[]), "unchanged");
            assert_eq!(after(&groups, &[("east", percent)], &["west"]), "unchanged");
            assert_eq!(after(&groups, &[("east", percent), ("west", 100)], &[]), "unchanged");
        }
        let groups = [group("east", 0, 1), group("north", 1, 1), group("west", 2, 1)];
        assert_eq!(after(&groups, &[("east", 100)], &["north"]), "west 100 > east 100 > north 100");
        let two = [("east", 10), ("north", 100)];
        assert_eq!(after(&groups, &two, &[]), "east 90, west 10 > north 100");
    }

    /// `ursactl why` names the zones of [`zones::serving`].
    #[test]
    fn first_priority_zones_match_those_that_ursactl_why_names() {
        let names = ["east", "north", "west"];
        for case in 0..729 {
            let digit = |place: usize| case / 3_usize.pow(place as u32) % 3;
            let drains = [0, 1, 2].map(|at| (names[at], [0, 50, 100][digit(at)]));
            let groups = [0, 1, 2].map(|at| group(names[at], digit(3 + at) as u32, 1));
            let standings = [0, 1, 2].map(|at| EndpointDrainState {
                moved: Some(drains[at].1),
                priority: groups[at].priority,
            });
            let endpoints = LoadAssignmentPlan {
                groups: groups.to_vec(),
                overprovisioning: None,
            };
            let percent = |zone: &str| drains.iter().find(|(name, _)| *name == zone).unwrap().1;
            let shifted = shift(&endpoints, &Unusable::new(), percent).unwrap_or(endpoints).groups;
            let first = shifted.iter().map(|group| group.priority).min().unwrap();
            let served = names.map(|name| shifted.iter().any(|group| group.zone == name && group.priority == first));
            assert_eq!(zones::serving(&standings), served, "{standings:?}");
        }
    }

    #[test]
    fn weighted_localities_keep_their_ratio_and_large_weights_fit() {
        let weighted = |zone, priority, weight| LocalityGroup {
            weight: Some(weight),
            ..group(zone, priority, 2)
        };
        let groups = [
            weighted("east", 0, 900_000_000),
            weighted("east", 0, 100_000_000),
            weighted("west", 1, 840),
        ];
        assert_eq!(after(&groups, &[("east", 50)], &[]), "east 45, east 5, west 50");
    }
}
