//! The transparent proxy settings in the bootstrap request. The control plane creates listeners for these ports.
//!
//! The JSON is Kuma's, in which every field is present. Source: `pkg/transparentproxy/config/dataplane/config_dataplane.go`; the ports:
//! `pkg/transparentproxy/consts/consts.go`.
use serde::Serialize;

/// Port of the resolver for names of the mesh.
pub const DNS_PORT: u16 = 15053;

/// Where redirected traffic arrives at the proxy. The default is Kuma's.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct TransparentProxy {
    /// The IP families that are redirected.
    pub ip_family_mode: IpFamilyMode,
    /// The proxy ports to which each type of traffic is redirected.
    pub redirect: RedirectPorts,
}

/// The IP families that are redirected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum IpFamilyMode {
    /// IPv4 and IPv6.
    #[default]
    DualStack,
    /// IPv4 alone.
    Ipv4,
}

/// The ports to which traffic is redirected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RedirectPorts {
    /// The redirection of inbound connections to this machine.
    pub inbound: RedirectedFlow,
    /// The redirection of outbound connections from this machine's applications.
    pub outbound: RedirectedFlow,
    /// The redirection of DNS queries from this machine's applications.
    pub dns: RedirectedFlow,
    /// Networks of virtual machines or containers behind this machine.
    pub vnet: VirtualNetworks,
}

/// The redirection of one type of traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct RedirectedFlow {
    /// Whether this traffic is redirected.
    pub enabled: bool,
    /// The port that it is redirected to.
    pub port: u16,
}

/// Networks of virtual machines or containers whose traffic passes through this machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct VirtualNetworks {
    /// `interface:CIDR`, as Kuma writes them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<String>,
}

impl Default for RedirectPorts {
    fn default() -> Self {
        let flow = |enabled, port| RedirectedFlow { enabled, port };
        Self {
            inbound: flow(true, 15006),
            outbound: flow(true, 15001),
            dns: flow(false, DNS_PORT),
            vnet: VirtualNetworks::default(),
        }
    }
}
