//! Configuration of a zone in a Kubernetes cluster.

use std::path::PathBuf;

use k8s_openapi::api::core::v1::ResourceRequirements;
use serde::{Deserialize, Serialize};
use ursa_plane::config::ListenConfig;
use ursa_zone_world::ranges::VirtualIpRanges;

use crate::{inject::resources::requirements, objects::Group};

/// Settings for a zone that runs in a Kubernetes cluster. The cluster stores its resources, so `data_dir` may be deleted with the Pod.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    pub enabled: bool,
    /// The namespace of the installation. It holds the Secrets and the resources from the global control plane.
    pub namespace: String,
    /// The Pod's ServiceAccount.
    pub account: String,
    /// The Pod's name, for leader election among several replicas. Leave it empty if there is only one Pod.
    pub pod: String,
    /// The Kubernetes Service of the active Pod. Its port 443 must lead to the address in `webhooks`. The API server calls the webhooks
    /// through it if the chart has no Service for all replicas.
    pub service: String,
    /// The image of the sidecars that Pods get.
    pub sidecar_image: String,
    /// Names of the Secrets with which Pods pull that image. Each namespace needs its own copies. Default: none.
    pub sidecar_pull_secrets: Vec<String>,
    /// Whether an upgrade of proxies tries the new sidecar in a trial Pod before it restarts a workload. Default true.
    pub trial_pods: bool,
    /// The `resources` of a sidecar's container.
    pub sidecar_resources: ResourceRequirements,
    /// The `resources` of the init container that redirects a Pod's traffic. Default: those of the sidecar.
    pub init_resources: Option<ResourceRequirements>,
    /// Whether sidecars and Gateways store their configuration, so that their containers restart without a control plane. Default true.
    pub store_config: bool,
    /// Names of ContainerPatches for the sidecars of all Pods. Default: none.
    pub container_patches: Vec<String>,
    /// Whether the socket of the SPIRE agent is mounted into sidecars. A Pod can override this. Default false.
    pub spire: bool,
    /// Whether the CNI plugin sets up the traffic redirection of Pods. Otherwise an init container does it. Default false.
    pub cni: bool,
    /// Namespaces in which this zone runs Gateways, and reads the Secrets that those Gateways use. `*` means all namespaces. Default: none.
    pub gateway_namespaces: Vec<String>,
    /// Access to the REST API of the global control plane, for objects with the label `ursa.io/scope: global`. Default: none.
    pub global_api: GlobalApi,
    /// Whether the zone shares its cluster with Kuma, and takes over one namespace at a time. Default false.
    pub beside_kuma: bool,
    /// Where the admission webhooks listen.
    pub webhooks: ListenConfig,
    /// A copy of the zone's setting `virtual_ips`.
    #[serde(skip)]
    pub virtual_ips: VirtualIpRanges,
}

/// The REST API of the global control plane. The files are read for each connection, so they can be replaced.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct GlobalApi {
    /// Address of the API, as `host:port`. If it is empty, the zone sends no objects to the global control plane.
    pub address: String,
    /// The CA of the API's certificate.
    pub ca_file: PathBuf,
    /// A user token, whose roles limit what the cluster may change.
    pub token_file: PathBuf,
}

impl GlobalApi {
    pub(crate) fn is_set(&self) -> bool {
        !self.address.is_empty()
    }
}

impl Default for Config {
    fn default() -> Self {
        Self {
            enabled: false,
            namespace: "ursa-system".into(),
            account: "ursa-zone-cp".into(),
            pod: String::new(),
            service: "ursa-zone-cp".into(),
            sidecar_image: "localhost/ursa-proxy:".to_owned() + env!("CARGO_PKG_VERSION"),
            sidecar_pull_secrets: Vec::new(),
            trial_pods: true,
            sidecar_resources: requirements("50m", "64Mi", "512Mi"),
            init_resources: None,
            store_config: true,
            container_patches: Vec::new(),
            spire: false,
            cni: false,
            beside_kuma: false,
            gateway_namespaces: Vec::new(),
            global_api: GlobalApi::default(),
            webhooks: ListenConfig::everywhere(5443),
            virtual_ips: VirtualIpRanges::default(),
        }
    }
}

impl Config {
    /// Returns the name of the chart's Service that leads to the webhooks of all replicas.
    pub(crate) fn webhook_service(&self) -> String {
        format!("{}-webhooks", self.service.strip_suffix("-zone-cp").unwrap_or(&self.service))
    }

    /// Returns the host name of a Service in the installation's namespace.
    pub(crate) fn host(&self, service: &str) -> String {
        format!("{service}.{}.svc", self.namespace)
    }

    pub(crate) fn group(&self) -> Group {
        if self.beside_kuma { Group::BesideKuma } else { Group::Usual }
    }

    /// Returns the name of the webhook configurations. The API server calls webhooks in the order of these names
    /// (`k8s.io/apiserver`, `pkg/admission/configuration/mutating_webhook_manager.go`), and Ursa's must come before Kuma's.
    pub fn webhook_configuration(&self) -> String {
        let first = if self.beside_kuma { "0-" } else { "" };
        format!("{first}{}.{}", self.service, self.namespace)
    }
}
