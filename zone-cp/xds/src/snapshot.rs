//! The complete, encoded configuration of one proxy. A [`crate::ProxyConfigGenerator`] builds it, and the xDS
//! state machine serves it.
//!
//! A resource's version is a hash of Ursa's own description of the resource. The encoded protobuf is not hashed, because protobuf maps have
//! no fixed order.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, LazyLock},
};

use ursa_state::GlobalRevision;
use ursa_zone_world::{
    demand::OnDemandServices,
    directory::DnsRecords,
    world::{MeshSnapshot, ZoneSnapshot},
};

use crate::ingress::IngressPorts;

mod common;
mod resource;
mod resources;
mod settings;

pub use common::{SharedResourceDiff, SharedXdsResources, XdsResourceBatch};
pub use resource::{EncodedXdsContent, XdsResource};
pub use resources::XdsResourceSet;
pub use settings::SidecarSettings;

/// The xDS resource types in make-before-break order. Each type comes before the types that refer to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum XdsType {
    Secret,
    Cluster,
    Endpoint,
    Listener,
    /// A network filter that travels apart from its listener, by extension config discovery (ECDS).
    Filter,
    Route,
}

impl XdsType {
    pub const ALL: [Self; 6] = [
        Self::Secret,
        Self::Cluster,
        Self::Endpoint,
        Self::Listener,
        Self::Filter,
        Self::Route,
    ];

    pub fn type_url(self) -> &'static str {
        match self {
            Self::Secret => "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.Secret",
            Self::Cluster => "type.googleapis.com/envoy.config.cluster.v3.Cluster",
            Self::Endpoint => "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment",
            Self::Listener => "type.googleapis.com/envoy.config.listener.v3.Listener",
            Self::Filter => "type.googleapis.com/envoy.config.core.v3.TypedExtensionConfig",
            Self::Route => "type.googleapis.com/envoy.config.route.v3.RouteConfiguration",
        }
    }

    pub fn by_type_url(url: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|t| t.type_url() == url)
    }

    /// Short name for metrics and insights.
    pub fn short(self) -> &'static str {
        match self {
            Self::Secret => "sds",
            Self::Cluster => "cds",
            Self::Endpoint => "eds",
            Self::Listener => "lds",
            Self::Filter => "ecds",
            Self::Route => "rds",
        }
    }

    /// Returns the type's name in messages, such as `clusters`.
    pub fn plural(self) -> &'static str {
        match self {
            Self::Secret => "secrets",
            Self::Cluster => "clusters",
            Self::Endpoint => "endpoints",
            Self::Listener => "listeners",
            Self::Filter => "filters",
            Self::Route => "routes",
        }
    }

    /// Whether the client subscribes to all resources of this type (a wildcard) instead of by name.
    pub fn is_wildcard(self) -> bool {
        matches!(self, Self::Cluster | Self::Listener)
    }
}

/// The name of a resource. Clones share the string, because streams keep many names.
pub type XdsName = Arc<str>;

/// By type and name, the replacements to try in order if an Envoy rejects a resource.
pub type XdsResourceFallbacks = BTreeMap<(XdsType, String), Vec<XdsResource>>;

/// Rebuilds only the endpoints of one proxy.
pub trait ProxyEndpointBuilder: Send + Sync {
    /// Gives `snapshot` the endpoints of a newer version of the mesh. Returns `None` if other parts of the configuration changed too, such
    /// as its warnings.
    fn update(&self, mesh: &MeshSnapshot, snapshot: &mut ProxySnapshot) -> Option<()>;
}

impl fmt::Debug for dyn ProxyEndpointBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Do not print the content: it refers to the caches of the whole mesh.
        f.write_str("ProxyEndpointBuilder")
    }
}

/// The complete, encoded configuration of one proxy.
#[derive(Clone, Debug, Default)]
pub struct ProxySnapshot {
    /// The zone revision that the snapshot was built from.
    pub zone_revision: u64,
    /// The newest global revision that the snapshot includes.
    pub global: Option<GlobalRevision>,
    pub resources: BTreeMap<XdsType, XdsResourceSet>,
    /// Replacements for resources that an Envoy might reject. Every cluster that a MeshProxyPatch adds, changes or removes has an entry,
    /// which may be empty.
    pub fallbacks: XdsResourceFallbacks,
    /// The DNS records for the sidecar's resolver. It is `None` if the application's connections are not redirected.
    pub names: Option<Arc<DnsRecords>>,
    /// The services that the proxy gets on demand. If it is `None`, the proxy has every service that it may call.
    pub chosen: Option<Arc<OnDemandServices>>,
    /// The ports of a zone ingress that may use tables.
    pub ingress: Option<Arc<IngressPorts>>,
    /// The metrics settings for the sidecar process.
    pub metrics: Arc<SidecarSettings>,
    /// The relay tunnel settings, if the proxy is a zone ingress.
    pub tunnels: Arc<SidecarSettings>,
    /// A message for each part of the configuration that could not be built. The messages appear in the proxy's DataplaneInsight and in the
    /// log.
    pub warnings: Vec<String>,
    /// Why a modification of a MeshProxyPatch could not be applied. The proxy then does not count as running its configuration.
    pub failed_patch: Option<Arc<str>>,
    /// Rebuilds only the endpoints. It is `None` if an endpoint change needs a full build.
    pub endpoint_source: Option<Arc<dyn ProxyEndpointBuilder>>,
}

impl ProxySnapshot {
    /// Whether the proxy can make calls that count under this name, such as the KRI of a port. A port whose routes all lack a backend has a
    /// listener but no cluster.
    pub fn calls(&self, name: &str) -> bool {
        let clusters = self.of(XdsType::Cluster);
        let has_pods = |has_tls| clusters.contains_key(crate::names::pods(name, has_tls).as_str());
        clusters.contains_key(name) || self.of(XdsType::Listener).contains_key(name) || has_pods(true) || has_pods(false)
    }

    /// Returns a copy of this configuration with the endpoints from a newer `ZoneSnapshot`, or `None` if a full build is needed. The
    /// caller must ensure that only endpoints have changed.
    pub fn with_endpoints_of(&self, world: &ZoneSnapshot, mesh: &MeshSnapshot) -> Option<Self> {
        let source = self.endpoint_source.as_ref()?;
        let mut next = Self {
            zone_revision: world.zone_revision,
            global: world.global,
            ..self.clone()
        };
        source.update(mesh, &mut next)?;
        Some(next)
    }

    /// The resources of a type; empty where there are none.
    pub fn of(&self, kind: XdsType) -> &XdsResourceSet {
        static EMPTY: LazyLock<XdsResourceSet> = LazyLock::new(XdsResourceSet::default);
        self.resources.get(&kind).unwrap_or(&EMPTY)
    }
}
