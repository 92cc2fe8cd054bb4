//! Dataplane: one proxy and the services beside it. Source: Kuma, `api/mesh/v1alpha1/dataplane.proto`. Validation: `dataplane/validate.rs`. The JSON form
//! follows protobuf's JSON mapping, so fields with default values are not serialized.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{common::selected, mesh_service::TargetPort};
use crate::{duration, duration::GoDuration, labels::Labels};

mod listeners;
mod validate;

pub use listeners::NO_SERVICE_PORT;

/// One proxy and the application beside it. In Kubernetes, the zone creates a Dataplane for each Pod with a sidecar.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dataplane {
    /// The proxy's address and ports.
    #[serde(default)]
    pub networking: DataplaneNetworking,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DataplaneNetworking {
    /// IP address or DNS name under which other proxies reach this one.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub address: String,
    /// The ports at which the proxy accepts calls for its application.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub inbound: Vec<DataplaneInbound>,
    /// Local ports at which the application calls services. Transparent proxying needs none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub outbound: Vec<DataplaneOutbound>,
    /// Makes the proxy a gateway, which gets its requests from outside the mesh.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway: Option<DataplaneGateway>,
    /// The settings of a proxy to which the application's traffic is redirected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transparent_proxying: Option<TransparentProxying>,
    /// Envoy's admin interface.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub admin: Option<DataplaneAdmin>,
    /// The listeners that make the proxy a zone ingress or egress.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub listeners: Vec<DataplaneListener>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum InboundState {
    #[default]
    Ready,
    NotReady,
    Ignored,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DataplaneInbound {
    /// The port at which other proxies call this one.
    #[serde(default)]
    pub port: u32,
    /// The application's port. Default: `port`.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub service_port: u32,
    /// The address at which the proxy calls the application.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub service_address: String,
    /// The address to listen on. Default: `networking.address`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub address: String,
    /// The readiness of the application. Absent means ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<InboundHealth>,
    /// Kuma's probe of the application. It has no effect in Ursa, whose sidecar watches the application without it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_probe: Option<ServiceProbe>,
    /// The state of the inbound. Only an inbound that is `Ready`, the default, counts as healthy.
    #[serde(default, skip_serializing_if = "is_default")]
    pub state: InboundState,
    /// The name of the port. Policies select it as `sectionName`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The application's protocol, such as `http`, `http2`, `grpc` or `tcp`. Default: `tcp`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub protocol: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InboundHealth {
    /// Whether the application can take calls.
    #[serde(default)]
    pub ready: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServiceProbe {
    /// The interval between probes.
    #[serde(default, with = "duration::protobuf", skip_serializing_if = "Option::is_none")]
    pub interval: Option<GoDuration>,
    /// The timeout of one probe.
    #[serde(default, with = "duration::protobuf", skip_serializing_if = "Option::is_none")]
    pub timeout: Option<GoDuration>,
    /// Consecutive failures after which the application is unhealthy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unhealthy_threshold: Option<u32>,
    /// Consecutive successes after which the application is healthy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub healthy_threshold: Option<u32>,
    /// Probes by opening a TCP connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tcp: Option<TcpProbe>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TcpProbe {}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DataplaneOutbound {
    /// The address to listen on. Default 127.0.0.1.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub address: String,
    /// The local port that the application calls.
    #[serde(default)]
    pub port: u32,
    /// The service that gets the calls.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backend_ref: Option<OutboundRef>,
}

/// The destination of an outbound. If `labels` is set, `name` is ignored.
///
/// Source: Kuma, `pkg/xds/context/backendref_normalization.go`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutboundRef {
    /// `MeshService`, `MeshExternalService` or `MeshMultiZoneService`.
    #[serde(default)]
    pub kind: String,
    /// The name of the service, as in its label `kuma.io/display-name`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The port of the service.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub port: u32,
    /// Selects the service by its labels.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
}

/// Formats as `MeshService backend with port 8080`.
impl fmt::Display for OutboundRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.labels.is_empty() {
            write!(f, "{} {}", self.kind, self.name)?;
        } else {
            f.write_str(&selected(&self.kind, &self.labels))?;
        }
        match self.port {
            0 => Ok(()),
            port => write!(f, " with port {port}"),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataplaneGateway {
    /// The tags of the gateway, as in Kuma 2.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub tags: Labels,
    /// The type of gateway.
    #[serde(rename = "type", default, skip_serializing_if = "is_default")]
    pub kind: GatewayType,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum GatewayType {
    #[default]
    #[serde(rename = "DELEGATED")]
    Delegated,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TransparentProxying {
    /// The proxy's port to which incoming connections are redirected.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub redirect_port_inbound: u32,
    /// The proxy's port to which outgoing connections are redirected.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub redirect_port_outbound: u32,
    /// In Kuma, the services whose instances are called by address. It has no effect in Ursa.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub direct_access_services: Vec<String>,
    /// The IP versions that are redirected, such as `IPv4` or `DualStack`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub ip_family_mode: String,
    /// Limits the proxy's configuration to the services that the application calls.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reachable_backends: Option<ReachableBackends>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReachableBackends {
    /// The services that the application calls.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub refs: Vec<ReachableBackendRef>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReachableBackendRef {
    /// `MeshService`, `MeshExternalService` or `MeshMultiZoneService`.
    #[serde(default)]
    pub kind: String,
    /// The name of the service. Set either `name` or `labels`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The Kubernetes namespace of the service. It needs `name`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub namespace: String,
    /// One port of the service. Absent means all ports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u32>,
    /// Selects the services that have all these labels.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataplaneAdmin {
    /// The port of the admin interface.
    #[serde(default)]
    pub port: u32,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ListenerType {
    #[default]
    Unspecified,
    ZoneIngress,
    ZoneEgress,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ListenerState {
    #[default]
    Ready,
    NotReady,
}

/// A listener of a zone ingress or zone egress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataplaneListener {
    /// Whether the listener takes calls from other zones (ingress), or calls to external services (egress).
    #[serde(rename = "type", default, skip_serializing_if = "is_default")]
    pub kind: ListenerType,
    /// The address to listen on.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub address: String,
    /// The port to listen on.
    #[serde(default)]
    pub port: u32,
    /// The name of the listener.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Whether the listener can take calls. Default: `Ready`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub state: ListenerState,
}

fn is_zero(n: &u32) -> bool {
    *n == 0
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl DataplaneInbound {
    /// Returns the inbound's section name: its name or, if it has none, its port number.
    pub fn section(&self) -> String {
        if self.name.is_empty() {
            self.port.to_string()
        } else {
            self.name.clone()
        }
    }

    /// Whether the inbound receives the calls to a service port with this `targetPort`.
    pub fn serves(&self, target: &TargetPort) -> bool {
        match target {
            TargetPort::Number(port) => self.port == *port,
            TargetPort::Name(name) => !name.is_empty() && self.name == *name,
        }
    }

    /// Whether the inbound may receive traffic.
    pub fn is_ready(&self) -> bool {
        self.state == InboundState::Ready && self.health.as_ref().is_none_or(|h| h.ready)
    }

    /// Whether no service leads to the inbound. It takes calls to the proxy's own address, and says nothing about the proxy's health.
    pub fn is_ignored(&self) -> bool {
        self.state == InboundState::Ignored
    }

    /// The application's protocol. Defaults to `tcp`.
    pub fn protocol(&self) -> &str {
        if self.protocol.is_empty() { "tcp" } else { &self.protocol }
    }
}

impl DataplaneListener {
    pub fn section(&self) -> String {
        if self.name.is_empty() {
            self.port.to_string()
        } else {
            self.name.clone()
        }
    }
}

impl Dataplane {
    /// Whether the Dataplane has an ingress listener, and whether it has an egress listener.
    pub fn zone_listeners(&self) -> (bool, bool) {
        let has = |kind| self.networking.listeners.iter().any(|l| l.kind == kind);
        (has(ListenerType::ZoneIngress), has(ListenerType::ZoneEgress))
    }

    /// Whether the Dataplane is a zone ingress or egress, rather than a workload's proxy.
    pub fn is_zone_proxy(&self) -> bool {
        !self.networking.listeners.is_empty()
    }
}
