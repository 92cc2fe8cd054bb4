//! Settings of the connections to other zones: pings, socket options, and their renewal.

use std::time::Duration;

use ursa_model::{instances, kind::mesh_zone_address::DRAINING};
use ursa_policy::DestinationPort;
use ursa_zone_world::{
    addresses::ZoneDistance,
    services::is_local,
    world::{MeshSnapshot, egress_zone},
};

use super::pings;
use crate::{
    plan::{ClusterPlan, cluster::CrossZoneHop},
    policy::failover,
};

/// Maximum age of a connection to another zone while one of that zone's ingresses drains. The age is short for two reasons: a load balancer
/// may still send new connections to the draining ingress for a few seconds, and the ingress shuts down after 30 s.
const RENEWAL: Duration = Duration::from_secs(5);
/// Maximum age of a connection to a service with very many instances in another zone. A new instance gets calls only over new connections.
const TURN: Duration = Duration::from_secs(30);

/// Returns the other zones in which the proxy reaches this destination through a zone ingress.
fn zones<'a>(mesh: &'a MeshSnapshot, to: &'a DestinationPort<'_>) -> impl Iterator<Item = &'a str> {
    let remote = to.destination.members().iter().filter(|service| !is_local(&service.resource));
    let pinned = to.destination.outside().and_then(|service| egress_zone(mesh, service));
    remote.filter_map(|service| service.resource.zone()).chain(pinned)
}

/// Returns the distance for which the pings to a zone must allow. A hidden zone counts as far: all its calls share a tunnel, so a ping also
/// waits for the downloads and lost packets of other callers. A late ping breaks every stream of its connection.
fn distance(mesh: &MeshSnapshot, zone: &str) -> ZoneDistance {
    match mesh.relays.relay_of(zone) {
        Some(_) => ZoneDistance::World,
        None => mesh.distances.get(zone).copied().unwrap_or_default(),
    }
}

/// Sets pings, the window and socket options for a destination that has or may get endpoints in other zones.
/// Call it before the policies are applied, so that they can override these defaults.
pub(super) fn set_defaults(mesh: &MeshSnapshot, to: &DestinationPort<'_>, cluster: &mut ClusterPlan) {
    let distance = zones(mesh, to).map(|zone| distance(mesh, zone)).max();
    let pings = match to.destination.spans_zones() {
        true => Some(failover::pings(distance.unwrap_or_default())),
        false => distance.map(|_| pings::TO_ONE_ZONE),
    };
    cluster.leg = pings.map(|_| CrossZoneHop::ToIngress);
    if let Some(http) = &mut cluster.http {
        http.pings = pings;
        http.window = crate::capacity::window_to(pings.map(|_| distance.unwrap_or_default()));
    }
}

/// Moves HTTP calls away from an ingress that drains behind a load balancer. The ingress passes TLS
/// through, so it cannot tell its callers to leave.
///
/// Changing the cluster makes Envoy replace it, and close the old connections after their last request.
pub(super) fn leave_draining_ingresses(mesh: &MeshSnapshot, to: &DestinationPort<'_>, cluster: &mut ClusterPlan) {
    let mut draining = mesh.addresses.iter().filter(|address| address.resource.label(DRAINING).is_some());
    if draining.any(|address| zones(mesh, to).any(|zone| address.resource.zone() == Some(zone))) {
        renew_after(RENEWAL, cluster);
    }
}

/// Lets the instances of a service take turns, if another zone has more of them than a caller has endpoints there.
pub(super) fn spread_over_many_instances(to: &DestinationPort<'_>, cluster: &mut ClusterPlan) {
    let mut remote = to.destination.members().iter().filter(|service| !is_local(&service.resource));
    if remote.any(|service| instances::many(&service.resource.labels).is_some()) {
        renew_after(TURN, cluster);
    }
}

/// Limits the age of a cluster's HTTP connections. Envoy lets their open requests and streams finish.
fn renew_after(age: Duration, cluster: &mut ClusterPlan) {
    if let Some(http) = &mut cluster.http {
        http.max_connection_duration = Some(http.max_connection_duration.unwrap_or(age).min(age));
    }
}
