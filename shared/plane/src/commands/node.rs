//! The settings of a node that its commands need, whichever control plane it belongs to.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, Result, bail};
use tokio::sync::watch;
use ursa_model::Resource;
use ursa_runtime::fs::other_owner;
use ursa_store::{ClusterConfig, StoreConfig};

use crate::{
    cluster::node_tls,
    config::{ClusterSettings, EncryptionConfig, ServerTlsConfig},
    owner::Owner,
};

/// The configuration of a control plane's program.
pub trait NodeConfig {
    /// The name of the program.
    const PROGRAM: &str;

    /// Reads the configuration file and the environment. `data_dir` overrides the setting of that name. A command that only calls the API
    /// leaves `is_checked` off, because it may run on a machine that is no node.
    ///
    /// # Errors
    /// The configuration cannot be read, or is invalid.
    fn read(file: Option<&Path>, data_dir: Option<&Path>, is_checked: bool) -> Result<NodeSettings>;

    /// Whether a restore leaves this resource out, because the running mesh has a newer state of it.
    fn is_transient(_resource: &Resource) -> bool {
        false
    }
}

/// The settings of one node.
pub struct NodeSettings {
    /// The name of the zone, or `None` for a global control plane.
    pub zone: Option<String>,
    pub data_dir: PathBuf,
    pub id: u64,
    pub cluster: Option<ClusterSettings>,
    pub api: SocketAddr,
    pub tls: ServerTlsConfig,
    pub encryption: EncryptionConfig,
}

impl NodeSettings {
    pub(crate) fn owner(&self) -> Owner {
        self.zone.clone().map_or(Owner::Global, Owner::Zone)
    }

    /// Returns the path of the CA that signed the node's server certificate.
    pub fn ca_file(&self) -> PathBuf {
        match (&self.tls.ca_file, &self.tls.cert_file, &self.cluster) {
            (Some(ca), ..) => ca.clone(),
            (None, None, Some(cluster)) => cluster.ca_file.clone(),
            _ => self.data_dir.join("tls/ca.crt"),
        }
    }

    /// Returns the configuration with which the node would open its store.
    ///
    /// # Errors
    /// The data folder belongs to another control plane, or the node's certificate or key-encryption key cannot be read.
    pub fn store_config(&self) -> Result<StoreConfig> {
        self.owner().check(&self.data_dir)?;
        let mut config = StoreConfig::new(&self.data_dir, self.id);
        config.encryption = self.encryption.open()?;
        if let Some(cluster) = &self.cluster {
            config.cluster = Some(ClusterConfig {
                members: cluster.addresses(),
                dial: cluster.detours(),
                join: None,
                tls: watch::channel(Arc::new(node_tls(cluster)?)).1,
            });
        }
        Ok(config)
    }

    /// Checks that this user owns the data folder.
    ///
    /// # Errors
    /// The folder belongs to another user.
    pub fn require_own_folder(&self) -> Result<()> {
        let dir = self.data_dir.display();
        if let Some((owner, me)) = other_owner(&self.data_dir).with_context(|| format!("{dir}"))? {
            bail!(
                "{dir} belongs to user {owner}, and this runs as user {me}: the node could not read what it would write. Run it as that user (`sudo -u '#{owner}' ...`). Nothing was changed."
            );
        }
        Ok(())
    }
}
