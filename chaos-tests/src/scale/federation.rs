//! A global control plane of one node, and zones that join it, each as a process of its own.
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde_json::{Value, json};

use super::process::{ControlPlane, merge, token};
use crate::demo::topology::port;

/// A global control plane. Its zones get the addresses after its own.
#[derive(Debug)]
pub struct Federation {
    /// The global control plane.
    pub global: ControlPlane,
    bin: PathBuf,
    data: PathBuf,
    zones: u32,
}

impl Federation {
    /// # Errors
    /// If the control plane does not start.
    pub async fn start(bin: &Path, data: &Path, ip: Ipv4Addr) -> anyhow::Result<Self> {
        let settings = json!({"node": {"id": 1}, "kds": {"address": SocketAddr::from((ip, port::KDS))}});
        Ok(Self {
            global: ControlPlane::start(bin, "global-cp", &data.join("global"), ip, port::KDS, settings).await?,
            bin: bin.to_owned(),
            data: data.to_owned(),
            zones: 0,
        })
    }

    /// Starts the control plane of a further zone, with `more` settings.
    ///
    /// # Errors
    /// If it does not start.
    pub async fn zone(&mut self, name: &str, more: Value) -> anyhow::Result<ControlPlane> {
        self.zones += 1;
        let ip = Ipv4Addr::from(u32::from(self.global.ip) + self.zones);
        let token_file = self.data.join(format!("{name}.token"));
        let token = token(self.global.api(), "zone", &json!({"zone": name, "validFor": "24h"})).await?;
        std::fs::write(&token_file, token).with_context(|| format!("cannot write {}", token_file.display()))?;
        let kds = format!("grpcs://{}:{}", self.global.ip, port::KDS);
        let mut settings = json!({
            "zone": name, "dp_server": {"address": SocketAddr::from((ip, port::DP_SERVER))},
            "global": {"addresses": [kds], "ca_file": self.global.ca_file(), "token_file": token_file.canonicalize()?},
        });
        merge(&mut settings, more);
        ControlPlane::start(&self.bin, "zone-cp", &self.data.join(name), ip, port::DP_SERVER, settings).await
    }
}
