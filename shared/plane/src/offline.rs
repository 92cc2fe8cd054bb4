//! Builds the store configuration of a stopped node, for the offline commands that work on its data folder.

use std::{path::Path, sync::Arc};

use anyhow::Result;
use tokio::sync::watch;
use ursa_store::{ClusterConfig, StoreConfig};

use crate::{
    cluster::node_tls,
    config::{Cluster, Encryption},
    owner::Owner,
};

/// The configuration with which the node of a global control plane would open its own store.
///
/// # Errors
/// The data folder belongs to a zone control plane, or the node's certificate or key-encryption key cannot be read.
pub fn store_config(data_dir: &Path, node_id: u64, cluster: Option<&Cluster>, encryption: &Encryption) -> Result<StoreConfig> {
    Owner::Global.check(data_dir)?;
    let mut config = StoreConfig::new(data_dir, node_id);
    config.encryption = encryption.open()?;
    if let Some(cluster) = cluster {
        config.cluster = Some(ClusterConfig {
            members: cluster.addresses(),
            dial: cluster.detours(),
            join: None,
            tls: watch::channel(Arc::new(node_tls(cluster)?)).1,
        });
    }
    Ok(config)
}
