//! Starts a global control plane with one node, and zones that join it. Each control plane is a separate process.
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use ursa_harness::client::TestHttpClient;
use ursa_harness::mesh::topology::port;
use ursa_harness::processes::ProcessFleet;

use super::process::{BenchControlPlane, builder_in};

/// A running global control plane that can start zones. The zones get the IP addresses that follow its own.
#[derive(Debug)]
pub struct MultiZoneDeployment {
    /// The global control plane.
    pub global: BenchControlPlane,
    zones: ZoneLauncher,
}

/// Starts zones for a global control plane of any number of nodes.
#[derive(Debug)]
pub struct ZoneLauncher {
    /// The REST API of the global control plane.
    pub global: TestHttpClient,
    /// The addresses of the global control plane's nodes.
    pub nodes: Vec<Ipv4Addr>,
    /// Path of the CA that signed the nodes' certificates.
    pub ca_file: PathBuf,
    /// Folder of the built programs.
    pub bin: PathBuf,
    /// Folder for the zones' data.
    pub data: PathBuf,
    /// The last address in use. The next zone gets the following address.
    pub last: Ipv4Addr,
}

impl MultiZoneDeployment {
    /// Starts a global control plane of one node at `ip`.
    ///
    /// # Errors
    /// If the control plane does not start.
    pub async fn start(bin: &Path, data: &Path, ip: Ipv4Addr) -> anyhow::Result<Self> {
        Self::start_with(bin, data, ip, json!({})).await
    }

    /// Like [`MultiZoneDeployment::start`], with `more` settings.
    ///
    /// # Errors
    /// If the control plane does not start.
    pub async fn start_with(bin: &Path, data: &Path, ip: Ipv4Addr, more: Value) -> anyhow::Result<Self> {
        let global = BenchControlPlane::start(bin, None, &data.join("global"), ip, |node| node.settings(more)).await?;
        let zones = ZoneLauncher {
            global: global.api().clone(),
            nodes: vec![ip],
            ca_file: global.ca_file(),
            bin: bin.to_owned(),
            data: data.to_owned(),
            last: ip,
        };
        Ok(Self { global, zones })
    }

    /// Starts the control plane of another zone, with `more` settings.
    ///
    /// # Errors
    /// If the control plane does not start.
    pub async fn zone(&mut self, name: &str, more: Value) -> anyhow::Result<BenchControlPlane> {
        self.zones.start(name, more).await
    }

    /// Splits the federation into the global control plane's process and a `ZoneLauncher` value, which starts zones.
    #[must_use]
    pub fn into_parts(self) -> (ProcessFleet, ZoneLauncher) {
        (self.global.fleet().clone(), self.zones)
    }
}

impl ZoneLauncher {
    /// Starts the control plane of a further zone, with `more` settings.
    ///
    /// # Errors
    /// If the control plane does not start.
    pub async fn start(&mut self, name: &str, more: Value) -> anyhow::Result<BenchControlPlane> {
        self.last = Ipv4Addr::from(u32::from(self.last) + 1);
        let builder = builder_in(&self.data, &self.bin, Path::new(""))?;
        let token = builder.zone_token(&self.global, name, name).await?;
        let nodes = self.nodes.iter().map(|node| SocketAddr::from((*node, port::KDS)));
        BenchControlPlane::start(&self.bin, Some(name), &self.data.join(name), self.last, |node| {
            node.global(nodes, &self.ca_file, &token).settings(more)
        })
        .await
    }
}
