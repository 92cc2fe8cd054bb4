//! Encodes the endpoints of clusters as load assignments.

use envoy_types::pb::envoy::config::{
    core::v3::Locality,
    endpoint::v3::{
        ClusterLoadAssignment, Endpoint as EndpointMessage, LbEndpoint, LocalityLbEndpoints,
        cluster_load_assignment::Policy,
        endpoint::{AdditionalAddress, HealthCheckConfig},
        lb_endpoint::HostIdentifier,
    },
};
use ursa_zone_world::addresses::IpAndPort;
use ursa_zone_xds::message;

use super::common::{address, metadata, uint};
use crate::plan::{
    LoadAssignmentPlan,
    endpoint::{EndpointPlan, LocalityGroup, PLAIN_TEXT},
};

/// The metadata namespace that Envoy reads when it picks a host.
pub(super) const BALANCER: &str = "envoy.lb";
/// The metadata namespace that Envoy reads when it picks a host's transport socket.
const TRANSPORT: &str = "envoy.transport_socket_match";

/// Encodes the endpoints. With `has_labels`, all tags are in both namespaces, where Kuma has them and where patches expect them.
pub(super) fn encode(name: &str, endpoints: &LoadAssignmentPlan, has_labels: bool) -> ClusterLoadAssignment {
    message!(ClusterLoadAssignment {
        cluster_name: name.into(),
        endpoints: endpoints.groups.iter().map(|one| group(one, has_labels)).collect(),
        policy: endpoints.overprovisioning.map(|factor| message!(Policy {
            overprovisioning_factor: Some(uint(factor)),
        })),
    })
}

fn group(group: &LocalityGroup, has_labels: bool) -> LocalityLbEndpoints {
    message!(LocalityLbEndpoints {
        locality: Some(message!(Locality {
            zone: group.zone.clone(),
            sub_zone: group.sub_zone.clone(),
        })),
        priority: group.priority,
        load_balancing_weight: group.weight.map(uint),
        lb_endpoints: group.endpoints.iter().map(|one| host(one, has_labels)).collect(),
    })
}

fn host(endpoint: &EndpointPlan, has_labels: bool) -> LbEndpoint {
    let other = endpoint.other.map(|ip| IpAndPort { ip, ..endpoint.socket });
    let lane = endpoint
        .lane_id()
        .map(|lane| super::crossing::lane_address(&endpoint.socket, &lane));
    let mut addresses = lane.iter().chain([&endpoint.socket]).chain(&other).map(address);
    let message = message!(EndpointMessage {
        address: addresses.next(),
        additional_addresses: addresses
            .map(|address| message!(AdditionalAddress { address: Some(address) }))
            .collect(),
        hostname: endpoint.lane.clone().unwrap_or_default(),
        // Give health checks the real address. By default they use the endpoint's first address, which is a dummy for an instance behind an
        // ingress.
        health_check_config: (lane.is_some() || endpoint.skips_health_check).then(|| message!(HealthCheckConfig {
            address: lane.as_ref().map(|_| address(&endpoint.socket)),
            disable_active_health_check: endpoint.skips_health_check,
        })),
    });
    let namespaces: &[&str] = match has_labels || endpoint.tags.contains_key(PLAIN_TEXT.0) {
        true => &[BALANCER, TRANSPORT],
        false => &[BALANCER],
    };
    message!(LbEndpoint {
        load_balancing_weight: Some(uint(endpoint.weight)),
        metadata: (!endpoint.tags.is_empty()).then(|| metadata(namespaces, &endpoint.tags)),
        host_identifier: Some(HostIdentifier::Endpoint(message)),
    })
}
