//! The configuration, the certificates and the command of a control plane's node, and a client of its API.
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde_json::{Value, json};

use super::{MeshBuilder, MeshComponent, port};
use crate::client::{HttpTarget, TestHttpClient, TlsTrustRoots};
use crate::processes::ProcessSpec;

/// The nodes of a control plane that share a store.
#[derive(Clone, Debug)]
pub struct RaftGroup {
    /// Folder for the certificates. The CA is in its subfolder `ca`.
    pub pki: PathBuf,
    /// The id and address of each node.
    pub members: Vec<(u64, Ipv4Addr)>,
}

impl RaftGroup {
    /// Returns the folder of a node's certificate.
    #[must_use]
    pub fn node_pki(&self, id: u64) -> PathBuf {
        self.pki.join(format!("node-{id}"))
    }
}

/// Describes one node of a global or zone control plane. [`ControlPlaneBuilder::spec`] returns how to start it.
#[derive(Debug)]
#[must_use]
pub struct ControlPlaneBuilder<'a> {
    builder: &'a MeshBuilder,
    part: MeshComponent,
    name: String,
    ip: Ipv4Addr,
    has_own_host: bool,
    settings: Value,
}

impl MeshBuilder {
    /// Describes the process `name` as a node of the global control plane, or of the control plane of `zone`. It listens on the usual
    /// ports of `ip`.
    pub fn control_plane(&self, zone: Option<&str>, name: &str, ip: Ipv4Addr) -> ControlPlaneBuilder<'_> {
        ControlPlaneBuilder {
            builder: self,
            part: zone.map_or(MeshComponent::Global, MeshComponent::zone),
            name: name.to_owned(),
            ip,
            has_own_host: false,
            settings: zone.map_or_else(|| json!({}), |zone| json!({"zone": zone})),
        }
    }

    /// Creates the CA of the Raft group `name`, and a certificate for each node.
    ///
    /// # Errors
    /// If `global-cp pki` fails.
    pub async fn certificates(&self, name: &str, group: &RaftGroup) -> anyhow::Result<()> {
        let ca = group.pki.join("ca").display().to_string();
        self.operate(&["pki", "init", "--out", &ca, "--cluster", name]).await?;
        for (id, ip) in &group.members {
            let (out, id, ip) = (group.node_pki(*id).display().to_string(), id.to_string(), ip.to_string());
            self.operate(&["pki", "node", "--ca", &ca, "--id", &id, "--address", &ip, "--out", &out])
                .await?;
        }
        Ok(())
    }

    /// Returns the file of the CA that a control plane without a [`RaftGroup`] generates at its first start.
    #[must_use]
    pub fn ca_file(&self, process: &str) -> PathBuf {
        self.path(process).join("tls/ca.crt")
    }

    /// Returns the file of the admin token that a control plane generates at its first start.
    #[must_use]
    pub fn admin_token_file(&self, process: &str) -> PathBuf {
        self.path(process).join("admin-user-token")
    }

    /// Returns an administrator's client of the control plane `process`.
    ///
    /// # Errors
    /// If the CA or the admin token does not exist yet.
    pub fn api(&self, process: &str, ip: Ipv4Addr, ca_file: &Path) -> anyhow::Result<TestHttpClient> {
        let api = TestHttpClient::new(HttpTarget::Tls((ip, port::API).into(), TlsTrustRoots::from_ca_file(ca_file)?));
        let token = self.admin_token_file(process);
        api.with_token_file(&token)
            .with_context(|| format!("cannot read {}", token.display()))
    }
}

impl ControlPlaneBuilder<'_> {
    /// Adds settings to the configuration. They override those of the builder.
    pub fn settings(mut self, settings: Value) -> Self {
        merge(&mut self.settings, settings);
        self
    }

    /// Leaves the listen addresses at the program's defaults, for a node that has a host for itself.
    pub fn on_own_host(mut self) -> Self {
        self.has_own_host = true;
        self
    }

    /// Makes this node the member `id` of a group. [`MeshBuilder::certificates`] creates the files that it needs.
    pub fn member(self, id: u64, group: &RaftGroup) -> Self {
        let member = |(id, ip): &(u64, Ipv4Addr)| json!({"id": id, "address": SocketAddr::from((*ip, port::CLUSTER))});
        let (members, pki) = (Vec::from_iter(group.members.iter().map(member)), group.node_pki(id));
        self.settings(json!({
            "node": {"id": id},
            "cluster": {"members": members, "cert_file": pki.join("node.crt"), "key_file": pki.join("node.key"), "ca_file": pki.join("ca.crt")},
        }))
    }

    /// Connects this zone to the nodes of a global control plane. [`MeshBuilder::zone_token`] creates `token_file`.
    pub fn global(self, nodes: impl IntoIterator<Item = SocketAddr>, ca_file: &Path, token_file: &Path) -> Self {
        let addresses = Vec::from_iter(nodes.into_iter().map(|node| format!("grpcs://{node}")));
        self.settings(json!({"global": {"addresses": addresses, "ca_file": ca_file, "token_file": token_file}}))
    }

    /// Writes the configuration, and returns how to start the node.
    ///
    /// # Errors
    /// If the configuration cannot be written.
    pub fn spec(self) -> anyhow::Result<ProcessSpec> {
        let at = |port: u16| SocketAddr::from((self.ip, port));
        let mut config = json!({"data_dir": self.builder.path(&self.name)});
        if !self.has_own_host {
            let server = match self.part {
                MeshComponent::Global => ("kds", port::KDS),
                _ => ("dp_server", port::DP_SERVER),
            };
            for (section, port) in [("api", port::API), ("diagnostics", port::DIAGNOSTICS), server] {
                config[section] = json!({"address": at(port)});
            }
            if self.settings.get("cluster").is_some() {
                config["cluster"] = json!({"listen": at(port::CLUSTER)});
            }
        }
        merge(&mut config, self.settings.clone());
        self.builder.write(self.builder.config_file(&self.name), &format!("{config:#}\n"))?;
        Ok(self.spec_of_restart())
    }

    /// Returns how to start the node with the configuration file that it already has.
    #[must_use]
    pub fn spec_of_restart(self) -> ProcessSpec {
        let program = if self.part == MeshComponent::Global {
            "global-cp"
        } else {
            "zone-cp"
        };
        ProcessSpec::new(&self.name, self.builder.program(&self.part, program))
            .arg("run")
            .opt("--config", self.builder.config_file(&self.name).display())
            .ready_at((self.ip, port::DIAGNOSTICS).into(), "/ready")
    }
}

/// Merges the JSON object `from` into `into`, recursively.
pub fn merge(into: &mut Value, from: Value) {
    match (into, from) {
        (Value::Object(into), Value::Object(from)) => {
            for (key, value) in from {
                merge(into.entry(key).or_insert(Value::Null), value);
            }
        }
        (into, from) => *into = from,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_deep_merged_into_the_config() {
        let mut config = json!({"a": {"b": 1, "c": 2}, "d": 3});
        merge(&mut config, json!({"a": {"c": 4, "e": 5}, "f": {"g": 6}}));
        assert_eq!(config, json!({"a": {"b": 1, "c": 4, "e": 5}, "d": 3, "f": {"g": 6}}));
    }
}
