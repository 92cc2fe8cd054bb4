//! The plan of one proxy: its configuration in Ursa's own small model, which [`super::encode`] turns into Envoy's messages. Resource versions are
//! hashes of the plan, and dry runs and tests read it. It uses only ordered maps, so equal plans serialise equally.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use serde::Serialize;
use ursa_model::kind::mesh_proxy_patch::EnvoyModification;
use ursa_zone_world::{demand::OnDemandServices, directory::DnsRecords};
use ursa_zone_xds::{ingress::IngressPorts, snapshot::SidecarSettings};

pub mod balancer;
pub mod check;
pub mod circuit_breaker;
pub mod cluster;
pub mod endpoint;
pub mod extension;
pub mod gateway;
pub mod health_check;
pub mod listener;
pub mod metrics;
mod peer;
pub mod permission;
pub(crate) mod protocol;
pub mod retry;
pub mod route;
pub mod secret;
pub mod shared;
pub mod tls;

pub use cluster::ClusterPlan;
pub use endpoint::LoadAssignmentPlan;
pub use extension::FilterExtension;
pub use listener::ListenerPlan;
pub use metrics::MetricsPlan;
pub use peer::ProxyPeerKind;
pub use route::RouteConfig;
pub use secret::SdsSecret;
pub use shared::SharedPlanPart;
pub use ursa_zone_world::addresses::IpAndPort;

/// The whole configuration of one proxy, by resource name. Serialising it leaves private keys out.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct ProxyConfigPlan {
    pub secrets: BTreeMap<String, SdsSecret>,
    pub clusters: BTreeMap<String, ClusterPlan>,
    pub endpoints: BTreeMap<String, SharedPlanPart<LoadAssignmentPlan>>,
    /// Whether Envoy gets the labels of the endpoints. They take most of an endpoint's memory, so it gets them only if a policy reads them.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_endpoint_labels: bool,
    pub listeners: BTreeMap<String, ListenerPlan>,
    /// The listeners that keep their filters, so that any change closes their connections. A MeshProxyPatch finds filters only there, and
    /// an Envoy before 1.40 cannot renew HTTP connections.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub whole_listeners: BTreeSet<String>,
    pub routes: BTreeMap<String, RouteConfig>,
    /// MeshProxyPatch modifications, applied after encoding.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub patches: Vec<EnvoyModification>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metrics: Option<MetricsPlan>,
    /// Tunnel settings for the `zone-ingress` program. They are set in a hidden zone, which accepts no incoming connections, and in a zone
    /// that relays calls to a hidden zone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tunnels: Option<Arc<SidecarSettings>>,
    /// The DNS records for the application, if its connections are redirected to the proxy.
    #[serde(skip)]
    pub names: Option<Arc<DnsRecords>>,
    /// The services in this plan, if the proxy loads services on demand instead of getting all of them.
    #[serde(skip)]
    pub chosen: Option<Arc<OnDemandServices>>,
    /// The ports of a zone ingress that may use tables.
    #[serde(skip)]
    pub ingress: Option<Arc<IngressPorts>>,
    /// A message for each part that could not be built, in a stable order.
    pub warnings: Vec<String>,
}

/// A cluster with its share of the traffic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct WeightedTarget {
    pub cluster: String,
    /// The cluster's weight. At least 1.
    pub weight: u32,
    /// The changes to the headers of this cluster's requests and responses. Only HTTP routes have them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub headers: Option<Box<route::TargetHeaderEdits>>,
}

impl WeightedTarget {
    /// Returns the target of all traffic.
    pub fn only(cluster: String) -> Self {
        Self {
            cluster,
            weight: 1,
            headers: None,
        }
    }
}

/// How a text is compared.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum TextMatch {
    Exact(String),
    Prefix(String),
    /// An RE2 expression that must match the whole text.
    Regex(String),
}

/// An Envoy timeout. Zero disables it.
pub type EnvoyTimeout = Option<Duration>;

impl ProxyConfigPlan {
    /// Adds a warning, unless the plan already has it.
    pub fn warn(&mut self, warning: String) {
        if !self.warnings.contains(&warning) {
            self.warnings.push(warning);
        }
    }
}
