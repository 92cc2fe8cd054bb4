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
use ursa_zone_world::addresses::Socket;

use super::common::{address, metadata, uint};
use crate::plan::{
    Endpoints,
    endpoint::{Endpoint, Group},
};

/// The two metadata namespaces that Envoy reads when it picks a host: one for subsets, and one for transport sockets.
const NAMESPACES: [&str; 2] = ["envoy.lb", "envoy.transport_socket_match"];

pub(super) fn encode(name: &str, endpoints: &Endpoints) -> ClusterLoadAssignment {
    ClusterLoadAssignment {
        cluster_name: name.into(),
        endpoints: endpoints.groups.iter().map(group).collect(),
        policy: endpoints.overprovisioning.map(|factor| Policy {
            overprovisioning_factor: Some(uint(factor)),
            ..Policy::default()
        }),
        ..ClusterLoadAssignment::default()
    }
}

fn group(group: &Group) -> LocalityLbEndpoints {
    LocalityLbEndpoints {
        locality: Some(Locality {
            zone: group.zone.clone(),
            sub_zone: group.sub_zone.clone(),
            ..Locality::default()
        }),
        priority: group.priority,
        load_balancing_weight: group.weight.map(uint),
        lb_endpoints: group.endpoints.iter().map(host).collect(),
        ..LocalityLbEndpoints::default()
    }
}

fn host(endpoint: &Endpoint) -> LbEndpoint {
    let other = endpoint.other.map(|ip| Socket { ip, ..endpoint.socket });
    let lane = endpoint
        .lane
        .as_ref()
        .map(|lane| super::crossing::lane_address(&endpoint.socket, lane));
    let mut addresses = lane.iter().chain([&endpoint.socket]).chain(&other).map(address);
    let message = EndpointMessage {
        address: addresses.next(),
        additional_addresses: addresses.map(|address| AdditionalAddress { address: Some(address) }).collect(),
        hostname: endpoint.lane.clone().unwrap_or_default(),
        // Give health checks the real address. By default they use the endpoint's first address, which is a dummy for an instance behind an
        // ingress.
        health_check_config: lane.as_ref().map(|_| HealthCheckConfig {
            address: Some(address(&endpoint.socket)),
            ..HealthCheckConfig::default()
        }),
        ..EndpointMessage::default()
    };
    LbEndpoint {
        load_balancing_weight: Some(uint(endpoint.weight)),
        metadata: (!endpoint.tags.is_empty()).then(|| metadata(&NAMESPACES, &endpoint.tags)),
        host_identifier: Some(HostIdentifier::Endpoint(message)),
        ..LbEndpoint::default()
    }
}
