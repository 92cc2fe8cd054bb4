//! Keeps endpoints in a cluster that get no calls while the others work. The control planes may be down, and what they last said may be out
//! of date: a sick instance may have recovered, and the listed instances of another zone may be gone.
//!
//! A caller's reserve has the lowest priority. A request reaches it after two failed attempts, and a TCP connection after an ejection.
//! An ingress cannot see that a sidecar turns a call away, so it has no such reserve.

use std::collections::BTreeMap;

use ursa_model::instances::ID_LENGTH;

use super::CachedEndpoints;
use crate::plan::{
    LoadAssignmentPlan,
    endpoint::{EndpointPlan, HASH_KEY, LocalityGroup},
};

/// The endpoints that a cluster has beside the healthy instances.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReserveKind {
    Empty,
    /// For HTTP: the sick instances of this zone, and those of [`Self::AnyRemote`].
    Sick,
    /// For HTTP: an endpoint for each ingress of another zone, at which the ingress chooses the instance.
    AnyRemote,
    /// For TCP: the sick instances of this zone that take no connection that they cannot deliver.
    Refusing,
    /// For an HTTP port at an ingress: the refusing instances take turns with the others. Each drains a connection that it cannot serve.
    Draining,
    /// For a TCP port at an ingress: the refusing instances get connections when they pass the cluster's health check. No others are checked.
    Checked,
}

/// Returns `endpoints` with their reserve, or `None` if that changes nothing. `all` has the sick instances.
pub(crate) fn add(kind: ReserveKind, endpoints: &LoadAssignmentPlan, all: &CachedEndpoints) -> Option<LoadAssignmentPlan> {
    let refusing = || all.sick.iter().filter(|host| all.refusing.contains(&host.socket));
    let disconnected = || all.sick.iter().filter(|host| all.disconnected.contains(&host.socket));
    let hosts = match kind {
        ReserveKind::Empty => return None,
        ReserveKind::Sick => [with_copies(endpoints, all.sick.clone()), any_remote(endpoints)].concat(),
        ReserveKind::AnyRemote => any_remote(endpoints),
        ReserveKind::Refusing => with_copies(endpoints, refusing().chain(disconnected()).cloned().collect()),
        ReserveKind::Draining | ReserveKind::Checked => {
            let mut mixed = endpoints.clone();
            let others = mixed.groups.iter_mut().flat_map(|group| &mut group.endpoints);
            others.for_each(|host| host.skips_health_check = kind == ReserveKind::Checked);
            let first = &mut mixed.groups.first_mut()?.endpoints;
            first.extend(refusing().cloned());
            first.sort_by(|a, b| a.socket.cmp(&b.socket));
            return Some(mixed).filter(|mixed| mixed != endpoints);
        }
    };
    let last = endpoints.groups.last().filter(|_| !hosts.is_empty())?;
    let mut with_reserve = endpoints.clone();
    with_reserve.groups.push(LocalityGroup {
        zone: last.zone.clone(),
        sub_zone: String::new(),
        priority: last.priority + 1,
        weight: last.weight,
        endpoints: hosts,
    });
    Some(with_reserve)
}

/// Adds copies of as many healthy instances to the `sick` ones, because Envoy sends all calls to the reserve while the healthy instances
/// are ejected. Each copy is a lane, because Envoy drops a second endpoint with the same address.
fn with_copies(endpoints: &LoadAssignmentPlan, mut sick: Vec<EndpointPlan>) -> Vec<EndpointPlan> {
    let healthy = endpoints.groups.iter().flat_map(|group| &group.endpoints);
    sick.extend(healthy.take(sick.len()).map(|host| EndpointPlan {
        lane: Some(host.socket.to_string()),
        ..host.clone()
    }));
    sick.sort_by(|a, b| a.socket.cmp(&b.socket));
    sick
}

/// Returns an endpoint with the port's own SNI for each ingress whose lanes have the best priority among all lanes.
fn any_remote(endpoints: &LoadAssignmentPlan) -> Vec<EndpointPlan> {
    let (mut found, mut best) = (BTreeMap::new(), None);
    for group in &endpoints.groups {
        for host in &group.endpoints {
            let of_instance = host.lane.as_ref().filter(|_| host.tags.contains_key(HASH_KEY));
            if let Some(sni) = of_instance.and_then(|lane| lane.get(ID_LENGTH + 1..))
                && *best.get_or_insert(group.priority) == group.priority
            {
                found.entry((&host.socket, sni)).or_insert(host);
            }
        }
    }
    let without_id = |((_, sni), host): ((_, &str), &EndpointPlan)| {
        let mut any = host.clone();
        any.tags.remove(HASH_KEY);
        (any.lane, any.weight) = (Some(sni.to_owned()), 1);
        any
    };
    found.into_iter().map(without_id).collect()
}
