//! Health Discovery Service (HDS) messages that make a stock proxy's Envoy check itself. The module does no I/O.
//!
//! The only check is `GET /ready` on Envoy's admin socket, which returns 503 while kuma-dp drains.
//! Workload probes (`serviceProbe`) are not handled here. Source: Kuma, `pkg/hds`.

use crate::message;
use envoy_types::pb::{
    envoy::{
        config::{
            core::v3::{
                Address, HealthCheck, HealthStatus, Node, Pipe,
                address::Address as Where,
                health_check::{HealthChecker, HttpHealthCheck},
            },
            endpoint::v3::Endpoint,
        },
        service::health::v3::{
            ClusterHealthCheck, EndpointHealthResponse, LocalityEndpoints, health_check_request_or_endpoint_health_response::RequestType,
        },
    },
    google::protobuf::{Duration, UInt32Value, value::Kind},
};

pub use envoy_types::pb::envoy::service::health::v3::{
    HealthCheckRequestOrEndpointHealthResponse as HdsRequest, HealthCheckSpecifier,
    health_discovery_service_server::{HealthDiscoveryService, HealthDiscoveryServiceServer},
};

/// Kuma's name for the check of Envoy itself.
const ADMIN: &str = "system_envoy_admin";
/// Interval between checks and between reports, in seconds. It must be much shorter than the 30 s that a drain takes.
const INTERVAL_S: i64 = 1;
/// Timeout of one check.
const TIMEOUT_S: i64 = 2;

/// The content of the first message that Envoy sends on a health discovery (HDS) stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HdsInitialRequest {
    pub node_id: String,
    /// Path of Envoy's admin socket.
    pub admin_socket: String,
}

/// Reads the first message. Returns `None` if it is not a health check request, or names no node or socket.
pub fn hello(message: &HdsRequest) -> Option<HdsInitialRequest> {
    let Some(RequestType::HealthCheckRequest(request)) = &message.request_type else {
        return None;
    };
    let node: &Node = request.node.as_ref()?;
    let value = node.metadata.as_ref()?.fields.get("dataplane.admin.socketPath")?;
    match &value.kind {
        Some(Kind::StringValue(path)) if !path.is_empty() => Some(HdsInitialRequest {
            node_id: node.id.clone(),
            admin_socket: path.clone(),
        }),
        _ => None,
    }
}

/// Whether a report says that Envoy is live. Returns `None` if the report is inconclusive, for example after a timeout.
pub fn is_live(message: &HdsRequest) -> Option<bool> {
    let Some(RequestType::EndpointHealthResponse(EndpointHealthResponse {
        cluster_endpoints_health, ..
    })) = &message.request_type
    else {
        return None;
    };
    let admin = cluster_endpoints_health.iter().find(|c| c.cluster_name == ADMIN)?;
    let endpoint = admin.locality_endpoints_health.first()?.endpoints_health.first()?;
    match endpoint.health_status() {
        HealthStatus::Healthy => Some(true),
        HealthStatus::Unhealthy | HealthStatus::Draining => Some(false),
        _ => None,
    }
}

/// Builds the message that makes Envoy check its own admin socket.
pub fn specifier(admin_socket: &str) -> HealthCheckSpecifier {
    let seconds = |seconds| Some(message!(Duration { seconds, nanos: 0 }));
    let once = Some(message!(UInt32Value { value: 1 }));
    let check = message!(HealthCheck {
        timeout: seconds(TIMEOUT_S),
        interval: seconds(INTERVAL_S),
        no_traffic_interval: seconds(INTERVAL_S),
        unhealthy_threshold: once,
        healthy_threshold: once,
        health_checker: Some(HealthChecker::HttpHealthCheck(message!(HttpHealthCheck { path: "/ready".into() }))),
    });
    let pipe = message!(Pipe {
        path: admin_socket.into(),
        mode: 0,
    });
    let endpoint = message!(Endpoint {
        address: Some(message!(Address {
            address: Some(Where::Pipe(pipe)),
        })),
    });
    message!(HealthCheckSpecifier {
        cluster_health_checks: vec![message!(ClusterHealthCheck {
            cluster_name: ADMIN.into(),
            health_checks: vec![check],
            locality_endpoints: vec![message!(LocalityEndpoints {
                locality: None,
                endpoints: vec![endpoint],
            })],
        })],
        interval: seconds(INTERVAL_S),
    })
}
