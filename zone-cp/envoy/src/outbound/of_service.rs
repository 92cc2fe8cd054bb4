//! Makes an outbound follow its Kubernetes Service: session affinity, and endpoints without a sidecar.

use ursa_model::kind::mesh_service::UnmeshedEndpoints;
use ursa_policy::DestinationPort;
use ursa_zone_world::services::is_local;

use crate::{
    plan::{ClusterPlan, balancer::BalancerPlan, cluster::HttpVersion},
    policy::load_balancing::has_affinity,
};

/// Changes the cluster of a destination's port. Call it after the policies and the other defaults are applied.
pub(super) fn adapt(to: &DestinationPort<'_>, cluster: &mut ClusterPlan) {
    if has_affinity(to) {
        cluster.balancer.get_or_insert(BalancerPlan::RingHash {
            is_murmur: false,
            smallest: None,
            largest: None,
        });
    }
    let mut local = to.destination.members().iter().filter(|service| is_local(&service.resource));
    if !local.any(|service| UnmeshedEndpoints::of(&service.resource).at(to.port.port).next().is_some()) {
        return;
    }
    cluster.has_plain_hosts = cluster.tls.is_some();
    // A cluster has one HTTP version, and a sidecar accepts both. So the applications without a sidecar decide. A gRPC server closes a
    // connection that pings as often as proxies do.
    if let Some(http) = &mut cluster.http {
        http.pings = None;
        if to.port.app_protocol == "http" {
            http.version = HttpVersion::Http1;
        }
    }
}
