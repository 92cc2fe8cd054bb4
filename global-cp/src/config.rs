//! Configuration of the global control plane. Flags override `URSA_…` variables, which override the file, which overrides the defaults.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use ursa_plane::commands::{NodeConfig, NodeSettings, check};
use ursa_plane::config::{
    AuthConfig, ClusterSettings, EncryptionConfig, EventsConfig, ExternalLinksConfig, HistoryConfig, ListenConfig, NodeIdConfig,
    ServerTlsConfig, StoreLimits, everywhere,
};
use ursa_runtime::{config, telemetry};

use crate::alarms::NotificationsConfig;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// The folder for all data of this node. Default `/var/lib/ursa/global-cp`.
    pub data_dir: PathBuf,
    pub node: NodeIdConfig,
    /// The other nodes of this control plane. By default there are none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterSettings>,
    pub api: ListenConfig,
    pub kds: KdsConfig,
    pub login: AuthConfig,
    /// Links to logs, traces and dashboards, which the GUI shows beside a service.
    pub links: ExternalLinksConfig,
    pub history: HistoryConfig,
    pub events: EventsConfig,
    pub notifications: NotificationsConfig,
    pub store: StoreLimits,
    pub diagnostics: ListenConfig,
    pub tls: ServerTlsConfig,
    pub encryption: EncryptionConfig,
    pub telemetry: telemetry::Config,
    /// The version that `GET /` reports, which kumactl compares with its own. If empty, this program's version is reported.
    pub reported_version: String,
    /// How long running requests may take to end at shutdown. Default 10s.
    #[serde(with = "humantime_serde")]
    pub shutdown_grace: Duration,
}

/// Settings that can be given as flags.
#[derive(clap::Args, Serialize)]
pub struct GlobalConfigOverrides {
    /// The folder for all data of this node.
    #[arg(long, value_name = "DIR")]
    #[serde(skip_serializing_if = "Option::is_none")]
    data_dir: Option<PathBuf>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct KdsConfig {
    /// Address and port to listen on for zones. Default `0.0.0.0:5685`, which is every address of the machine.
    pub address: SocketAddr,
    /// Whether zones must present a token that is bound to their name. Default true. Switch it off only for stock Kuma zones,
    /// which cannot send a token, and only on a private network. Without tokens, anyone who reaches the port can act as any zone.
    pub require_zone_token: bool,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            data_dir: "/var/lib/ursa/global-cp".into(),
            node: NodeIdConfig::default(),
            cluster: None,
            api: ListenConfig::everywhere(5682),
            login: AuthConfig::default(),
            links: ExternalLinksConfig::default(),
            kds: KdsConfig::default(),
            history: HistoryConfig::default(),
            events: EventsConfig::default(),
            notifications: NotificationsConfig::default(),
            store: StoreLimits::default(),
            diagnostics: ListenConfig::everywhere(5680),
            tls: ServerTlsConfig::default(),
            encryption: EncryptionConfig::default(),
            telemetry: telemetry::Config::default(),
            reported_version: String::new(),
            shutdown_grace: Duration::from_secs(10),
        }
    }
}

impl Default for KdsConfig {
    fn default() -> Self {
        Self {
            address: everywhere(5685),
            require_zone_token: true,
        }
    }
}

impl NodeConfig for Config {
    const PROGRAM: &str = "global-cp";

    fn read(file: Option<&Path>, data_dir: Option<&Path>, is_checked: bool) -> anyhow::Result<NodeSettings> {
        let data_dir = data_dir.map(Path::to_owned);
        let config = config::load::<Self>(file, GlobalConfigOverrides { data_dir })?;
        Ok(if is_checked { config.validate()? } else { config }.node_settings())
    }
}

impl Config {
    pub(crate) fn node_settings(&self) -> NodeSettings {
        NodeSettings {
            zone: None,
            data_dir: self.data_dir.clone(),
            id: self.node.id,
            cluster: self.cluster.clone(),
            api: self.api.address,
            tls: self.tls.clone(),
            encryption: self.encryption.clone(),
        }
    }

    /// Reads the files that the configuration names, as the start does, and prints the result.
    ///
    /// # Errors
    /// A file would stop the start.
    pub fn check_files(&self) -> anyhow::Result<()> {
        let addresses = check::distinct_addresses(("api.address", self.api.address), ("kds.address", self.kds.address));
        check::run(
            &self.node_settings(),
            &self.login,
            [addresses].into_iter().chain(self.notifications.check_files()),
        )
    }

    /// Checks the configuration, and reports all problems together.
    pub fn validate(self) -> Result<Self, config::Error> {
        let mut problems = config::ConfigProblems::new();
        problems.check(self.node.id > 0, || "node.id must be 1 or greater".into());
        problems.check(!self.data_dir.as_os_str().is_empty(), || "data_dir must be set".into());
        self.tls.validate(&mut problems);
        self.history.validate(&mut problems);
        self.events.validate(&mut problems);
        self.notifications.validate(&mut problems);
        self.login.validate(&mut problems);
        self.links.validate(&mut problems);
        self.store.validate(&mut problems);
        self.encryption.validate(&mut problems);
        if let Some(cluster) = &self.cluster {
            cluster.validate(self.node.id, &mut problems);
        }
        if let Err(problem) = self.telemetry.check() {
            problems.check(false, || problem);
        }
        problems.into_result()?;
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use ursa_runtime::tls;

    use super::*;

    #[test]
    fn check_reads_the_files_that_the_start_reads() {
        tls::install_provider();
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        tls::ServerTls::load_or_create(folder.path(), &["localhost".to_owned()]).unwrap();
        std::fs::write(path("text"), "no PEM").unwrap();
        std::fs::write(path("key"), "0123456789abcdef".repeat(4)).unwrap();
        let check = |mut settings: Value| {
            settings["data_dir"] = json!(path("data"));
            let config = serde_json::from_value::<Config>(settings).unwrap().validate().unwrap();
            config.check_files().err().map(|error| error.to_string()).unwrap_or_default()
        };
        let with = |[cert, key, ca, kek]: [PathBuf; 4]| {
            check(json!({
                "tls": {"cert_file": cert, "key_file": key},
                "encryption": {"key_file": kek},
                "login": {"oidc": {"issuer_url": "https://localhost:1", "client_id": "a", "ca_file": ca}},
                "notifications": {"receivers": {"pager": {"type": "slack", "url": "https://localhost:1", "ca_file": ca}}},
            }))
        };
        assert_eq!(with(["server.crt", "server.key", "ca.crt", "key"].map(path)), "");
        let address = json!({"address": "127.0.0.1:5682"});
        assert!(check(json!({"api": address, "kds": address})).contains("give each its own port"));
        for file in ["missing", "text"] {
            let error = with([file; 4].map(path));
            for setting in [
                "tls: ",
                "encryption.key_file",
                "login.oidc.ca_file",
                "notifications.receivers.pager",
            ] {
                assert!(error.contains(setting), "{file}: {error}");
            }
        }
        assert!(check(json!({"tls": {"extra_sans": ["no name"]}})).contains("tls.extra_sans"));
        // A server certificate names no node.
        let members = json!([{"id": 1, "address": "localhost:1"}]);
        let cluster =
            json!({"members": members, "cert_file": path("server.crt"), "key_file": path("server.key"), "ca_file": path("ca.crt")});
        assert!(check(json!({"cluster": cluster})).contains("cluster: "));
        assert_eq!(check(json!({})), "");
        assert!(!path("data").exists());
    }
}
