//! The identity and features of a proxy, from which the bootstrap request is made.
use std::collections::BTreeMap;
use std::path::PathBuf;

use crate::VERSION;
use crate::bootstrap::{BootstrapRequest, EnvoyVersion, KumaDpVersion, MetricsResources, ProxyResources, TransparentProxy, Version};
use crate::{host, token};

/// Inbounds refuse ports that the Dataplane does not name. Nothing but Envoy's configuration is needed for it.
const STRICT_INBOUND_PORTS: &str = "feature-strict-inbound-ports";
/// Each worker of Envoy has its own listening socket. Only Envoy's configuration is needed for it.
const REUSE_PORT: &str = "feature-reuse-port";
/// An extension of Ursa: the program logs why the control plane refuses the proxy.
const TELLS_REFUSALS: &str = "feature-tells-refusals";
/// An extension of Ursa: the program asks the zone for names that it lacks, and tells Envoy when the zone is unreachable.
const ON_DEMAND: &str = "feature-destinations-on-demand";
/// Key in the dynamic metadata: tells runs of one proxy apart, so that a late request of an ended run cannot end the next one.
const INSTANCE: &str = "ursa.io/instance";
/// The request says how traffic is redirected here; otherwise the control plane looks for it in the Dataplane.
const TRANSPARENT_PROXY: &str = "feature-transparent-proxy-in-dataplane-metadata";
/// Outbound listeners are bound to real addresses.
const BIND_OUTBOUNDS: &str = "feature-bind-outbounds";

/// Identity and features of a proxy.
#[derive(Clone, Debug)]
pub struct ProxySpec {
    /// Mesh of the Dataplane.
    pub mesh: String,
    /// Name of the Dataplane; with the mesh, the proxy's identity.
    pub name: String,
    /// `dataplane`; the only type of Kuma 3.
    pub proxy_type: String,
    /// The Dataplane as JSON text; `None`: it exists at the control plane.
    pub dataplane: Option<String>,
    /// Random id of this run.
    pub instance: String,
    /// Put into the node's metadata under `dynamicMetadata`.
    pub dynamic_metadata: BTreeMap<String, String>,
    /// Bind outbound listeners to real addresses.
    pub bind_outbounds: bool,
    /// Strict inbound ports, see Kuma's feature of that name.
    pub strict_inbound_ports: bool,
    /// Give each worker of Envoy its own listening socket.
    pub reuse_port: bool,
    /// Certificate and key of the metrics listener.
    pub metrics_certificate: Option<(PathBuf, PathBuf)>,
    /// Bundle of CAs on this host; `None`: looked for at the usual places.
    pub system_ca_path: Option<PathBuf>,
    /// Whether Envoy may use IPv6. It does so only if this host has IPv6.
    pub ipv6: bool,
    /// Memory limit in bytes; 0: that of the cgroup.
    pub max_memory_bytes: u64,
    /// How traffic is redirected to this proxy, if it is.
    pub transparent_proxy: Option<TransparentProxy>,
    /// Port of our resolver for names of the mesh, if there is one.
    pub dns_port: Option<u16>,
}

impl ProxySpec {
    /// Creates the spec of a proxy with Kuma's defaults.
    pub fn new(mesh: impl Into<String>, name: impl Into<String>) -> Self {
        Self {
            mesh: mesh.into(),
            name: name.into(),
            proxy_type: "dataplane".to_owned(),
            dataplane: None,
            instance: format!("{:032x}", rand::random::<u128>()),
            dynamic_metadata: BTreeMap::new(),
            bind_outbounds: false,
            strict_inbound_ports: true,
            reuse_port: true,
            metrics_certificate: None,
            system_ca_path: None,
            ipv6: true,
            max_memory_bytes: 0,
            transparent_proxy: None,
            dns_port: None,
        }
    }

    /// The features that this program implements, and those that need nothing from it. The control plane relies on every feature in this
    /// list.
    fn features(&self) -> Vec<String> {
        [
            (STRICT_INBOUND_PORTS, self.strict_inbound_ports),
            (REUSE_PORT, self.reuse_port),
            (BIND_OUTBOUNDS, self.bind_outbounds),
            (TRANSPARENT_PROXY, self.transparent_proxy.is_some()),
            (TELLS_REFUSALS, true),
            (ON_DEMAND, !self.bind_outbounds),
            (token::FEATURE, true),
            (ursa_traffic::outcome::FEATURE, true),
        ]
        .into_iter()
        .filter(|(_, on)| *on)
        .map(|(feature, _)| feature.to_owned())
        .collect()
    }

    /// Builds the parts of the request that depend on the proxy and its host.
    pub(super) fn request(&self, envoy: EnvoyVersion) -> BootstrapRequest {
        let (cert, key) = self.metrics_certificate.clone().unwrap_or_default();
        let system_ca = self.system_ca_path.as_deref().or_else(|| host::system_ca_path());
        let max_heap_size_bytes = if self.max_memory_bytes > 0 {
            self.max_memory_bytes
        } else {
            host::memory_limit()
        };
        let mut dynamic_metadata = self.dynamic_metadata.clone();
        dynamic_metadata.insert(INSTANCE.to_owned(), self.instance.clone());
        BootstrapRequest {
            mesh: self.mesh.clone(),
            name: self.name.clone(),
            proxy_type: self.proxy_type.clone(),
            dataplane_resource: self.dataplane.clone(),
            version: Version { kuma_dp: build(), envoy },
            dynamic_metadata,
            dns_port: self.dns_port.unwrap_or_default().into(),
            operating_system: std::env::consts::OS.to_owned(),
            features: self.features(),
            resources: ProxyResources { max_heap_size_bytes },
            metrics_resources: MetricsResources {
                cert_path: super::text(&cert),
                key_path: super::text(&key),
            },
            system_ca_path: system_ca.map(super::text).unwrap_or_default(),
            transparent_proxy: self.transparent_proxy.clone(),
            ipv6_enabled: self.ipv6 && host::has_ipv6(),
            ..BootstrapRequest::default()
        }
    }
}

/// Describes this build. The commit and the date are set only in a release.
fn build() -> KumaDpVersion {
    let known = |value: Option<&str>| value.unwrap_or("unknown").to_owned();
    KumaDpVersion {
        version: VERSION.to_owned(),
        git_tag: known(option_env!("URSA_GIT_TAG")),
        git_commit: known(option_env!("URSA_GIT_COMMIT")),
        build_date: known(option_env!("URSA_BUILD_DATE")),
    }
}
