//! The identity and features of a proxy, from which the bootstrap request is made.
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::VERSION;
use crate::control_plane::{
    BootstrapRequest, EnvoyBuild, MetricsResources, ProxyResourceLimits, ProxyVersion, SidecarBuild, TransparentProxy,
};
use crate::{host, token};

/// Feature flag: inbounds refuse ports that the Dataplane does not list. It affects only Envoy's configuration.
const STRICT_INBOUND_PORTS: &str = "feature-strict-inbound-ports";
/// Feature flag: each Envoy worker has its own listening socket. It affects only Envoy's configuration.
const REUSE_PORT: &str = "feature-reuse-port";
/// Feature flag of Ursa: the program logs why the control plane refuses the proxy.
const TELLS_REFUSALS: &str = "feature-tells-refusals";
/// Ursa's own feature flag: this program asks the zone control plane to resolve unknown hostnames, and tells Envoy when that control plane
/// is unreachable.
const ON_DEMAND: &str = "feature-destinations-on-demand";
/// Ursa's own feature flag: this program tells Envoy when calls to the addresses of Pods must not wait for the zone control plane.
const POD_ADDRESSES: &str = "feature-pod-addresses";
/// Key of the proxy's instance id in the Envoy node's dynamic metadata. The id changes with every restart, so a delayed drain request from
/// an earlier process cannot take the current process out of load balancing.
const INSTANCE: &str = "ursa.io/instance";
/// Ursa's own feature flag: this program tells Envoy which applications refuse connections.
const REFUSES_CALLS: &str = "feature-refuses-calls";
/// Feature flag: the bootstrap request contains the transparent proxy settings. Without it, the control plane reads them from the Dataplane.
const TRANSPARENT_PROXY: &str = "feature-transparent-proxy-in-dataplane-metadata";
/// Feature flag: each outbound listener binds to its service's virtual IP, so applications can connect without traffic redirection.
const BIND_OUTBOUNDS: &str = "feature-bind-outbounds";

/// Identity and features of a proxy.
#[derive(Clone, Debug)]
pub struct ProxySpec {
    /// Mesh of the Dataplane.
    pub mesh: String,
    /// Name of the Dataplane; with the mesh, the proxy's identity.
    pub name: String,
    /// Always `dataplane`, the only proxy type of Kuma 3.
    pub proxy_type: String,
    /// The Dataplane resource as JSON. `None` if the control plane already stores the resource.
    pub dataplane: Option<String>,
    /// Random id of this proxy process. It changes with every restart.
    pub instance: String,
    /// Entries for `dynamicMetadata` in the metadata of the Envoy node.
    pub dynamic_metadata: BTreeMap<String, String>,
    /// Whether each outbound listener binds to its service's virtual IP, so that applications can connect without traffic redirection.
    pub bind_outbounds: bool,
    /// Whether inbounds refuse ports that the Dataplane does not list (Kuma's strict inbound ports).
    pub strict_inbound_ports: bool,
    /// Give each worker of Envoy its own listening socket.
    pub reuse_port: bool,
    /// Certificate and key of the metrics listener.
    pub metrics_certificate: Option<(PathBuf, PathBuf)>,
    /// Path of this host's CA bundle. With `None`, the usual locations are searched.
    pub system_ca_path: Option<PathBuf>,
    /// Whether Envoy may use IPv6. It does so only if this host has IPv6.
    pub ipv6: bool,
    /// Memory limit in bytes. With 0, the cgroup's limit is used.
    pub max_memory_bytes: u64,
    /// How traffic is redirected to this proxy, if it is.
    pub transparent_proxy: Option<TransparentProxy>,
    /// Finds out whether the machine redirects all outbound connections now.
    pub captures_all: fn() -> bool,
    /// Port of our resolver for names of the mesh, if there is one.
    pub dns_port: Option<u16>,
    /// Whether the proxy is an ingress, which answers `GET /accepted`.
    pub is_ingress: bool,
    /// The pipe of the [`crate::call_log`], if this process reads it.
    pub call_log: Option<std::sync::Arc<std::fs::File>>,
    /// Further entries for `dynamicMetadata`, which say what this process can do. A stored configuration does not depend on them.
    pub abilities: Vec<(&'static str, &'static str)>,
    /// Further variables of Envoy's environment.
    pub envoy_environment: Vec<(&'static str, std::ffi::OsString)>,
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
            captures_all: || false,
            dns_port: None,
            is_ingress: false,
            call_log: None,
            abilities: Vec::new(),
            envoy_environment: Vec::new(),
        }
    }

    /// Returns the feature flags for the bootstrap request. The control plane assumes that every listed feature works. So a flag is listed
    /// only if this program implements the feature, or if the feature affects only Envoy's configuration.
    fn features(&self) -> Vec<String> {
        [
            (STRICT_INBOUND_PORTS, self.strict_inbound_ports),
            (REUSE_PORT, self.reuse_port),
            (BIND_OUTBOUNDS, self.bind_outbounds),
            (TRANSPARENT_PROXY, self.transparent_proxy.is_some()),
            (TELLS_REFUSALS, true),
            (REFUSES_CALLS, true),
            (ON_DEMAND, !self.bind_outbounds),
            (POD_ADDRESSES, !self.bind_outbounds),
            (token::FEATURE, true),
            (ursa_traffic::outcome::FEATURE, true),
            (ursa_traffic::outcome::OUTSIDE_FEATURE, true),
            (ursa_traffic::intercepted::FEATURE, true),
            (ursa_traffic::call_log::FEATURE, self.call_log.is_some()),
        ]
        .into_iter()
        .filter(|(_, on)| *on)
        .map(|(feature, _)| feature.to_owned())
        .collect()
    }

    /// Returns the settings that must be unchanged for a start from the stored configuration, as JSON.
    pub(crate) fn identity(&self, work_dir: &Path, has_token: bool) -> String {
        let identity = serde_json::json!({
            "mesh": self.mesh,
            "name": self.name,
            "dataplane": self.dataplane,
            "metadata": self.dynamic_metadata,
            "transparentProxy": self.transparent_proxy,
            "dnsPort": self.dns_port,
            "bindOutbounds": self.bind_outbounds,
            "strictInboundPorts": self.strict_inbound_ports,
            // The components have no trailing slash.
            "workDir": super::text(work_dir.components().as_path()),
            "hasToken": has_token,
        });
        identity.to_string()
    }

    /// Builds the parts of the request that depend on the proxy and its host.
    pub(super) fn request(&self, envoy: EnvoyBuild) -> BootstrapRequest {
        let (cert, key) = self.metrics_certificate.clone().unwrap_or_default();
        let system_ca = self.system_ca_path.as_deref().or_else(|| host::system_ca_path());
        let max_heap_size_bytes = if self.max_memory_bytes > 0 {
            self.max_memory_bytes
        } else {
            host::memory_limit()
        };
        let mut dynamic_metadata = self.dynamic_metadata.clone();
        dynamic_metadata.insert(INSTANCE.to_owned(), self.instance.clone());
        dynamic_metadata.extend(self.abilities.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())));
        BootstrapRequest {
            mesh: self.mesh.clone(),
            name: self.name.clone(),
            proxy_type: self.proxy_type.clone(),
            dataplane_resource: self.dataplane.clone(),
            version: ProxyVersion { kuma_dp: build(), envoy },
            dynamic_metadata,
            dns_port: self.dns_port.unwrap_or_default().into(),
            operating_system: std::env::consts::OS.to_owned(),
            features: self.features(),
            resources: ProxyResourceLimits {
                max_heap_size_bytes,
                max_open_files: host::open_file_limit(),
            },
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
fn build() -> SidecarBuild {
    let known = |value: Option<&str>| value.unwrap_or("unknown").to_owned();
    SidecarBuild {
        version: VERSION.to_owned(),
        git_tag: known(option_env!("URSA_GIT_TAG")),
        git_commit: known(option_env!("URSA_GIT_COMMIT")),
        build_date: known(option_env!("URSA_BUILD_DATE")),
    }
}
