//! Keeps a service's sick instances in its cluster, at the lowest priority. A retry reaches them after two failed attempts at the others.
//! So an instance that has recovered gets calls when it is needed, even if the control plane is down and cannot say so.

use crate::plan::{
    LoadAssignmentPlan,
    endpoint::{EndpointPlan, LocalityGroup},
};

/// Returns the endpoints with the `sick` instances added, or `None` if there is nothing to add.
///
/// Envoy sends all calls to the reserve while the healthy instances are ejected. So the reserve has a copy of some of them. Each copy is a
/// lane, because Envoy drops a second endpoint with the same address.
pub(crate) fn add(endpoints: &LoadAssignmentPlan, sick: &[EndpointPlan]) -> Option<LoadAssignmentPlan> {
    let last = endpoints.groups.last().filter(|_| !sick.is_empty())?;
    let healthy = endpoints.groups.iter().flat_map(|group| &group.endpoints);
    let copies = healthy.take(sick.len()).map(|host| EndpointPlan {
        lane: Some(host.socket.to_string()),
        ..host.clone()
    });
    let mut hosts = Vec::from_iter(sick.iter().cloned().chain(copies));
    hosts.sort_by(|a, b| a.socket.cmp(&b.socket));
    let mut all = endpoints.clone();
    all.groups.push(LocalityGroup {
        zone: last.zone.clone(),
        sub_zone: String::new(),
        priority: last.priority + 1,
        weight: last.weight,
        endpoints: hosts,
    });
    Some(all)
}
