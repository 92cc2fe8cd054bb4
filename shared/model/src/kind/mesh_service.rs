//! MeshService: a service of one zone. On VMs it is derived from the Dataplanes of one workload.

use std::{collections::BTreeMap, net::IpAddr};

use serde::{Deserialize, Serialize};

use super::{
    ResourceSpec,
    common::{validate_len, validate_port},
};
use crate::{
    Resource,
    labels::{DISPLAY_NAME, K8S_CONTROLLER, Labels, MANAGED_BY},
    validate::FieldViolations,
};

/// Maximum number of ports of a service.
pub const MAX_PORTS: usize = 256;
/// The allowed values of a port's `appProtocol`.
pub const PROTOCOLS: [&str; 4] = ["http", "http2", "grpc", "tcp"];

/// A service of one zone. The zone creates one for each workload or Kubernetes Service, and you can write more.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeshService {
    /// Whether the service has an endpoint that can take calls. The zone sets it.
    #[serde(default)]
    pub state: ServiceState,
    /// Selects the proxies that get the calls.
    #[serde(default)]
    pub selector: ServiceSelector,
    /// The ports of the service.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<MeshServicePort>,
    /// The identities of the service's proxies, which callers verify. The zone sets the SPIFFE IDs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub identities: Vec<ServiceIdentity>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServiceState {
    Available,
    #[default]
    Unavailable,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServiceSelector {
    /// Selects one proxy by its name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dataplane_ref: Option<DataplaneRef>,
    /// Selects proxies by the labels of their Dataplanes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dataplane_labels: Option<LabelSelector>,
}

/// Whether a proxy belongs to a service: it is in the service's zone and matches the selector.
pub fn is_behind(service: &Resource, selector: &ServiceSelector, dataplane: &Resource) -> bool {
    if service.zone() != dataplane.zone() {
        return false;
    }
    match (&selector.dataplane_ref, &selector.dataplane_labels) {
        (Some(by_name), _) => dataplane.display_name() == by_name.display_name(dataplane),
        (None, Some(by_labels)) => !by_labels.match_labels.is_empty() && dataplane.matches_labels(&by_labels.match_labels),
        (None, None) => false,
    }
}

impl DataplaneRef {
    /// Returns the display name of the referenced Dataplane. In Kubernetes the reference is `POD.NAMESPACE`, so the namespace suffix is
    /// removed. `neighbour` is a resource in the same namespace.
    fn display_name(&self, neighbour: &Resource) -> &str {
        let namespace = neighbour.label(crate::labels::K8S_NAMESPACE);
        let pod = namespace.and_then(|namespace| self.name.strip_suffix(namespace)?.strip_suffix('.'));
        pod.unwrap_or(&self.name)
    }
}

impl ServiceSelector {
    /// Returns the first label that the selector of `service` requires, with its value. Use it to look up candidates in an index of Dataplanes.
    pub fn first_label(&self, service: &Resource) -> Option<(&str, &str)> {
        match (&self.dataplane_ref, &self.dataplane_labels) {
            (Some(by_name), _) => Some((DISPLAY_NAME, by_name.display_name(service))),
            (None, by_labels) => {
                let (label, value) = by_labels.as_ref()?.match_labels.iter().next()?;
                Some((label, value))
            }
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataplaneRef {
    /// The name of the Dataplane.
    #[serde(default)]
    pub name: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LabelSelector {
    /// The labels that a resource must have.
    #[serde(default)]
    pub match_labels: Labels,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MeshServicePort {
    /// The name of the port. Policies select it as `sectionName`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The port that applications call.
    pub port: u32,
    /// The port number or name of the inbound that gets the calls. Default: `port`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target_port: Option<TargetPort>,
    /// The port's protocol, such as `http`, `http2`, `grpc` or `tcp`. Default: `tcp`.
    #[serde(default = "tcp")]
    pub app_protocol: String,
}

fn tcp() -> String {
    "tcp".into()
}

/// A port of the Dataplanes: by number (`inbound.port`) or by name (`inbound.name`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged, expecting = "must be a port's number or name")]
pub enum TargetPort {
    Number(u32),
    Name(String),
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ServiceIdentity {
    /// The type of `value`.
    #[serde(rename = "type")]
    pub kind: IdentityType,
    /// The SPIFFE ID, or Kuma's service tag.
    pub value: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum IdentityType {
    #[serde(rename = "SpiffeID")]
    SpiffeId,
    ServiceTag,
}

/// The status of a MeshService, in the REST API and in KDS.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MeshServiceStatus {
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<serde_json::Value>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub vips: Vec<VirtualIp>,
    #[serde(default)]
    pub tls: TlsStatus,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hostname_generators: Vec<serde_json::Value>,
    #[serde(default)]
    pub dataplane_proxies: ProxyCounts,
    #[serde(default, skip_serializing_if = "UnmeshedEndpoints::is_empty")]
    pub without_sidecar: UnmeshedEndpoints,
}

/// The ready endpoints of a Kubernetes Service that have no sidecar. This field of the status is an extension of Ursa.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct UnmeshedEndpoints {
    /// The endpoints that proxies of the service's zone call in plain text.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub called: Vec<PlainEndpoint>,
    /// The number of endpoints that get no calls at some port, because mutual TLS is strict there.
    pub refused: u32,
}

/// An endpoint that is called in plain text.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlainEndpoint {
    pub ip: IpAddr,
    /// The endpoint's port for each port of the service.
    pub ports: BTreeMap<u32, u16>,
    /// The topology labels of the endpoint's node.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
}

impl UnmeshedEndpoints {
    /// Reads the field from a MeshService's status. It is empty unless the service was generated from a Kubernetes Service.
    pub fn of(service: &Resource) -> Self {
        #[derive(Default, Deserialize)]
        #[serde(default, rename_all = "camelCase")]
        struct Status {
            without_sidecar: UnmeshedEndpoints,
        }
        if service.label(MANAGED_BY) != Some(K8S_CONTROLLER) {
            return Self::default();
        }
        service.status::<Status>().unwrap_or_default().without_sidecar
    }

    pub fn is_empty(&self) -> bool {
        self.called.is_empty() && self.refused == 0
    }

    /// Returns the endpoints that are called for a port of the service, each with its own port.
    pub fn at(&self, port: u32) -> impl Iterator<Item = (&PlainEndpoint, u16)> {
        self.called.iter().filter_map(move |one| Some((one, *one.ports.get(&port)?)))
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VirtualIp {
    pub ip: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TlsStatus {
    /// Whether the service is ready for mTLS. Absent until the zone has determined that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<TlsReadiness>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TlsReadiness {
    Ready,
    NotReady,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProxyCounts {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connected: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub healthy: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub total: Option<u32>,
}

impl MeshServicePort {
    /// Returns the port's section name: its name or, if it has none, its number.
    pub fn section(&self) -> String {
        if self.name.is_empty() {
            self.port.to_string()
        } else {
            self.name.clone()
        }
    }

    /// Returns the Dataplane port that this service port forwards to. Defaults to the same number.
    pub fn target(&self) -> TargetPort {
        self.target_port.clone().unwrap_or(TargetPort::Number(self.port))
    }

    /// Whether the port's protocol is HTTP, HTTP/2 or gRPC.
    pub fn is_http_like(&self) -> bool {
        matches!(self.app_protocol.as_str(), "http" | "http2" | "grpc")
    }
}

impl ResourceSpec for MeshService {
    fn validate(&self, out: &mut FieldViolations) {
        if self.selector.dataplane_ref.is_some() && self.selector.dataplane_labels.is_some() {
            out.add("selector", "must have only one of dataplaneRef, dataplaneLabels defined");
        }
        validate_len("ports", &self.ports, MAX_PORTS, out);
        validate_len("identities", &self.identities, 10_000, out);
        let mut keys = std::collections::BTreeSet::new();
        for (i, port) in self.ports.iter().enumerate() {
            validate_port(&format!("ports[{i}].port"), port.port, out);
            if let Some(TargetPort::Number(n)) = port.target_port {
                validate_port(&format!("ports[{i}].targetPort"), n, out);
            }
            if !keys.insert((port.port, port.app_protocol.clone())) {
                out.add(format!("ports[{i}]"), "port and appProtocol must be unique");
            }
        }
    }

    fn warn(&self, out: &mut Vec<String>) {
        let unknown = self
            .ports
            .iter()
            .enumerate()
            .filter(|(_, port)| !PROTOCOLS.contains(&port.app_protocol.as_str()));
        let known = PROTOCOLS.join(", ");
        out.extend(unknown.map(|(i, port)| {
            format!(
                "ports[{i}].appProtocol {:?} is treated as tcp: Ursa knows {known}",
                port.app_protocol
            )
        }));
    }
}
