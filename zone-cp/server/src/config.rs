//! Configuration of the zone control plane: defaults < file < `URSA_…` < flags.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use ursa_model::{Resource, ZoneName};
use ursa_plane::commands::{NodeConfig, NodeSettings};
use ursa_plane::config::{
    AuthConfig, ClusterSettings, EncryptionConfig, EventsConfig, ExternalLinksConfig, HistoryConfig, ListenConfig, NodeIdConfig,
    ServerTlsConfig, StoreLimits,
};
use ursa_runtime::{
    address::{self, host_port},
    config, telemetry,
};
use ursa_zone_kubernetes as kubernetes;
use ursa_zone_world::ranges::VirtualIpRanges;

use crate::{cli::ZoneConfigOverrides, derive::origin, signing::vault, traffic};

mod check;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Name of the zone: an RFC 1035 label, unique in the deployment. No default.
    pub zone: String,
    /// Directory in which this node stores its data. Default `/var/lib/ursa/zone-cp`.
    pub data_dir: PathBuf,
    pub node: NodeIdConfig,
    /// The other nodes of this zone, which share its store. One node is active, and the others are
    /// on standby. If unset, the zone has a single node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterSettings>,
    pub global: GlobalConnectionConfig,
    pub kubernetes: kubernetes::Config,
    /// The ranges from which destinations get their virtual IPs. No real address of the zone's network may be in them.
    pub virtual_ips: VirtualIpRanges,
    /// How much history is kept. A zone's default is 10,000 revisions and 7 days.
    pub history: HistoryConfig,
    pub events: EventsConfig,
    pub traffic: traffic::CallStatisticsConfig,
    /// Vault settings, for MeshIdentities with the extension `vault`.
    pub vault: vault::VaultSettings,
    pub store: StoreLimits,
    pub api: ListenConfig,
    pub login: AuthConfig,
    /// Links to logs, traces and dashboards, which the GUI shows beside a service.
    pub links: ExternalLinksConfig,
    /// The server for proxies: bootstrap and xDS.
    pub dp_server: ListenConfig,
    /// Service discovery for Prometheus, plain HTTP. Default: port 5676 at the address of `dp_server`; off in Kubernetes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub monitoring: Option<ListenConfig>,
    pub diagnostics: ListenConfig,
    pub tls: ServerTlsConfig,
    pub encryption: EncryptionConfig,
    pub telemetry: telemetry::Config,
    /// The version that `GET /` reports. kumactl compares it with its own version. If empty, the
    /// default version is reported.
    pub reported_version: String,
    /// How long running requests and streams may take to end at shutdown. Default 10s.
    #[serde(with = "humantime_serde")]
    pub shutdown_grace: Duration,
}

/// The global control plane. Without addresses the zone works on its own.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct GlobalConnectionConfig {
    /// `host:port` of each global node. A URL (`grpcs://`, `https://`) is also accepted. The zone's
    /// name decides which node is tried first. If that node fails, the others are tried
    /// immediately.
    pub addresses: Vec<String>,
    /// The CA of the global's server certificates, PEM.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<PathBuf>,
    /// File with the zone's token (`POST /tokens/zone` at the global). Read again at every connection.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_file: Option<PathBuf>,
    /// Whether the zone keeps a recovery kit at the global control plane: its server CA with the key, and its own resources without
    /// Secrets. Default true. In Kubernetes there is no kit.
    pub recovery_kit: bool,
}

impl Default for GlobalConnectionConfig {
    fn default() -> Self {
        Self {
            addresses: Vec::new(),
            ca_file: None,
            token_file: None,
            recovery_kit: true,
        }
    }
}

impl NodeConfig for Config {
    const PROGRAM: &str = "zone-cp";

    fn read(file: Option<&Path>, data_dir: Option<&Path>, is_checked: bool) -> anyhow::Result<NodeSettings> {
        let overrides = ZoneConfigOverrides {
            zone: None,
            data_dir: data_dir.map(Path::to_owned),
        };
        let config = config::load::<Self>(file, overrides)?;
        Ok(if is_checked { config.validate()? } else { config }.node_settings())
    }

    fn is_transient(resource: &Resource) -> bool {
        origin::is_transient(resource)
    }
}

impl Default for Config {
    fn default() -> Self {
        Self {
            zone: String::new(),
            data_dir: "/var/lib/ursa/zone-cp".into(),
            node: NodeIdConfig::default(),
            cluster: None,
            global: GlobalConnectionConfig::default(),
            kubernetes: kubernetes::Config::default(),
            virtual_ips: VirtualIpRanges::default(),
            history: HistoryConfig {
                max_revisions: 10_000,
                max_age: Duration::from_secs(7 * 24 * 3600),
            },
            events: EventsConfig::default(),
            traffic: traffic::CallStatisticsConfig::default(),
            vault: vault::VaultSettings::default(),
            store: StoreLimits::default(),
            api: ListenConfig::everywhere(5682),
            login: AuthConfig::default(),
            links: ExternalLinksConfig::default(),
            dp_server: ListenConfig::everywhere(5678),
            monitoring: None,
            diagnostics: ListenConfig::everywhere(5680),
            tls: ServerTlsConfig::default(),
            encryption: EncryptionConfig::default(),
            telemetry: telemetry::Config::default(),
            reported_version: String::new(),
            shutdown_grace: Duration::from_secs(10),
        }
    }
}

impl Config {
    fn node_settings(&self) -> NodeSettings {
        NodeSettings {
            zone: Some(self.zone.clone()),
            data_dir: self.data_dir.clone(),
            id: self.node.id,
            cluster: self.cluster.clone(),
            api: self.api.address,
            tls: self.tls.clone(),
            encryption: self.encryption.clone(),
        }
    }

    /// Validates the configuration, and reports all problems at once.
    pub fn validate(mut self) -> Result<Self, config::Error> {
        let mut problems = config::ConfigProblems::new();
        match self.zone.parse::<ZoneName>() {
            _ if self.zone.is_empty() => problems.check(false, || "zone must be set: the name of this zone".into()),
            Err(err) => problems.check(false, || format!("zone {:?}: {err}", self.zone)),
            Ok(_) => {}
        }
        problems.check(self.node.id > 0, || "node.id must be 1 or greater".into());
        problems.check(!self.data_dir.as_os_str().is_empty(), || "data_dir must be set".into());
        if let Some(cluster) = &self.cluster {
            cluster.validate(self.node.id, &mut problems);
            problems.check(!self.kubernetes.enabled, || {
                "cluster does not go with kubernetes.enabled: Kubernetes stores the resources, and the Pods elect the active one".into()
            });
        }
        for problem in self.virtual_ips.problems() {
            problems.check(false, || problem);
        }
        self.kubernetes.virtual_ips = self.virtual_ips;
        self.tls.validate(&mut problems);
        self.history.validate(&mut problems);
        self.events.validate(&mut problems);
        self.traffic.validate(&mut problems);
        self.vault.validate(&mut problems);
        self.login.validate(&mut problems);
        self.links.validate(&mut problems);
        self.store.validate(&mut problems);
        self.encryption.validate(&mut problems);
        for address in &self.global.addresses {
            if let Err(why) = address::parse(address) {
                problems.check(false, || format!("global.addresses: {address:?} {why}"));
            }
        }
        problems.check(self.global.addresses.is_empty() || self.global.ca_file.is_some(), || {
            "global.ca_file must be set: the CA of the global control plane (its <data_dir>/tls/ca.crt)".into()
        });
        if let Err(problem) = self.telemetry.check() {
            problems.check(false, || problem);
        }
        problems.into_result()?;
        Ok(self)
    }

    /// Returns the `host:port` of each node of the global control plane.
    pub fn global_nodes(&self) -> Vec<String> {
        self.global.addresses.iter().filter_map(|address| host_port(address)).collect()
    }

    /// Whether the zone has a global control plane.
    pub fn is_federated(&self) -> bool {
        !self.global.addresses.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_of_the_global_may_be_written_as_urls() {
        let mut config = Config {
            zone: "east".into(),
            ..Config::default()
        };
        config.global.ca_file = Some("ca.crt".into());
        config.global.addresses = ["a:5685", "grpcs://b:5685", "https://c:5685/"].map(String::from).into();
        assert_eq!(config.clone().validate().unwrap().global_nodes(), ["a:5685", "b:5685", "c:5685"]);
        config.global.addresses = ["a", "grpc://b:5685", "https://c"].map(String::from).into();
        let told = config.validate().unwrap_err().to_string();
        for address in ["\"a\"", "\"grpc://b:5685\"", "\"https://c\""] {
            assert!(told.contains(&format!("global.addresses: {address} ")), "{told}");
        }
        assert!(Config::default().validate().unwrap_err().to_string().contains("zone must be set"));
    }

    #[test]
    fn check_reads_the_files_of_a_zone() {
        ursa_runtime::tls::install_provider();
        let folder = tempfile::tempdir().unwrap();
        ursa_runtime::tls::ServerTls::load_or_create(folder.path(), &["localhost".to_owned()]).unwrap();
        std::fs::write(folder.path().join("text"), "no PEM").unwrap();
        let check = |file: &str| {
            let ca_file = folder.path().join(file);
            let settings = serde_json::json!({
                "zone": "east",
                "data_dir": folder.path().join("data"),
                "global": {"addresses": ["localhost:1"], "ca_file": ca_file, "token_file": folder.path().join("later")},
                "vault": {"address": "https://localhost:1", "role": "a", "ca_file": ca_file},
                "traffic": {"otlp": {"endpoint": "https://localhost:1", "ca_file": ca_file}},
            });
            serde_json::from_value::<Config>(settings)
                .unwrap()
                .validate()
                .unwrap()
                .check_files()
        };
        check("ca.crt").unwrap();
        for file in ["missing", "text"] {
            let error = check(file).unwrap_err().to_string();
            for setting in ["global.ca_file", "vault.ca_file", "traffic.otlp.ca_file"] {
                assert!(error.contains(setting), "{file}: {error}");
            }
        }
        assert!(!folder.path().join("data").exists());
    }
}
