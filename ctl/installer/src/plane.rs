//! The zone or global control plane on this machine: its paths, and an administrator's client for it.
use std::collections::BTreeMap;
use std::path::Path;

use hyper::Method;
use serde_json::{Value, json};
use ursa_api::cluster::{ClusterView, MemberChangeResponse};
use ursa_api::writes::EnrolmentToken;
use ursa_client::AdminChangeRequest;
use ursa_ctl_client::client::{BlockingClient, typed};
use ursa_ctl_client::contexts::SavedContext;
use ursa_ctl_client::error::Error;

use crate::files::CREDENTIALS;
use crate::stop::{InstallError, Result};
use crate::system;
use crate::units::{DIAGNOSTICS, INGRESS};

/// Token lifetime of one year. [`super::renew`] renews tokens before they expire.
const TOKEN_LIFE: &str = "8760h";
const MAX_BYTES: u64 = 1024 * 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Plane {
    Zone,
    /// The global control plane, to which zones connect.
    Global,
}

/// The ports that both kinds of control plane have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ports {
    pub api: u16,
    pub diagnostics: u16,
}

impl Ports {
    pub(crate) const USUAL: Self = Self {
        api: 5682,
        diagnostics: DIAGNOSTICS,
    };
    /// The ports of a zone on the machine of the global control plane.
    pub(crate) const BESIDE_GLOBAL: Self = Self {
        api: 5692,
        diagnostics: 5690,
    };
}

impl Plane {
    pub(crate) fn unit(self) -> &'static str {
        match self {
            Self::Zone => "ursa-zone-cp.service",
            Self::Global => "ursa-global-cp.service",
        }
    }

    pub(crate) fn program(self) -> String {
        match self {
            Self::Zone => format!("{}/zone-cp", system::PROGRAMS),
            Self::Global => format!("{}/global-cp", system::PROGRAMS),
        }
    }

    pub(crate) fn configuration(self) -> &'static str {
        match self {
            Self::Zone => "/etc/ursa/zone-cp.yaml",
            Self::Global => "/etc/ursa/global-cp.yaml",
        }
    }

    pub(crate) fn data(self) -> &'static str {
        match self {
            Self::Zone => "/var/lib/ursa/zone-cp",
            Self::Global => "/var/lib/ursa/global-cp",
        }
    }

    /// Path of a credential that this node received in its node token when it joined.
    pub(crate) fn given(self, what: &str) -> String {
        match self {
            Self::Zone => format!("{CREDENTIALS}/zone-{what}"),
            Self::Global => format!("{CREDENTIALS}/global-{what}"),
        }
    }

    /// Returns the path of a credential: `given` if that file exists, and otherwise the path `made` inside the data folder. A node that
    /// joined with a token has the file `given`. On the first node, the control plane generates the file `made`.
    fn existing_path(self, given: String, made: &str) -> String {
        if Path::new(&given).exists() {
            given
        } else {
            format!("{}/{made}", self.data())
        }
    }

    /// Path of the CA that signed the control plane's server certificates.
    pub(crate) fn ca(self) -> String {
        self.existing_path(self.given("ca.crt"), "tls/ca.crt")
    }

    /// Path of the CA's private key, which signs the certificates of nodes that join later.
    pub(crate) fn ca_key(self) -> String {
        self.existing_path(self.given("ca.key"), "tls/ca.key")
    }

    /// Path of the first administrator's token. A node gets it when it joins, and writes it into its data folder when it changes.
    pub(crate) fn administrator_file(self) -> String {
        let paths = [format!("{CREDENTIALS}/admin.token"), format!("{}/admin-user-token", self.data())];
        let modified = |path: &String| std::fs::metadata(path).and_then(|file| file.modified()).ok();
        paths.into_iter().max_by_key(modified).unwrap_or_default()
    }

    /// Reads the token of the control plane's first administrator.
    pub(crate) fn administrator(self) -> Result<String> {
        let path = self.administrator_file();
        ursa_runtime::text::jwt(&read(&path)?).map_err(|why| InstallError::failed(format!("{path}: {why}")))
    }
}

/// An administrator's client for the control plane on this machine.
pub(crate) struct LocalClient(BlockingClient);

impl LocalClient {
    /// Creates the client. The control plane must have started once, because that creates its CA and administrator's token.
    pub(crate) fn of(plane: Plane, ports: Ports) -> Result<Self> {
        let context = SavedContext {
            // A standby node of a zone forwards the connection to the active one.
            addresses: vec![format!("localhost:{}", ports.api)],
            ca: read(&plane.ca())?,
            token: plane.administrator()?,
            ..SavedContext::default()
        };
        BlockingClient::new(&context).map(Self).map_err(|why| asked(&why))
    }

    /// Adds a node to the group. Returns its id, its single-use token and the token's expiry time.
    pub(crate) fn add_node(&mut self, address: &str, valid_for: &str) -> Result<(u64, String, String)> {
        let answer = self.change(&AdminChangeRequest::AddNode(None, address.to_owned(), valid_for.to_owned()))?;
        let node: MemberChangeResponse = typed(&answer).map_err(|why| asked(&why))?;
        Ok((node.id, node.token.unwrap_or_default(), node.valid_until.unwrap_or_default()))
    }

    /// Makes a node a voter, once it has all data. Safe to repeat.
    pub(crate) fn promote_node(&mut self, id: u64) -> Result<()> {
        self.change(&AdminChangeRequest::PromoteNode(id, None)).map(drop)
    }

    /// Removes a node from the group permanently.
    pub(crate) fn remove_node(&mut self, id: u64) -> Result<()> {
        self.change(&AdminChangeRequest::RemoveNode(id)).map(drop)
    }

    fn change(&mut self, change: &AdminChangeRequest) -> Result<Value> {
        self.0.change(change).map_err(|why| asked(&why))
    }

    /// Returns the address at which the other nodes reach each node, by node id.
    pub(crate) fn nodes(&mut self) -> Result<BTreeMap<u64, String>> {
        self.0.read_as("/cluster").map(nodes).map_err(|why| asked(&why))
    }

    /// Whether the mesh exists here. A zone gets it from its global control plane.
    pub(crate) fn has_mesh(&mut self, mesh: &str) -> bool {
        matches!(self.0.find(&format!("/meshes/{mesh}")), Ok(Some(_)))
    }

    /// Turns mutual TLS on in a new installation. One that has a zone or a MeshIdentity stays as it is, because its calls could break.
    pub(crate) fn add_first_identity(&mut self, mesh: &str) -> Result<()> {
        let identities = format!("/meshes/{mesh}/meshidentities");
        for list in ["/zones", identities.as_str()] {
            if !self.0.list(list, 1).map_err(|why| asked(&why))?.is_empty() {
                return Ok(());
            }
        }
        let provider = json!({"type": "Bundled", "bundled": {"autogenerate": {"enabled": true}, "insecureAllowSelfSigned": true}});
        let identity = json!({"type": "MeshIdentity", "mesh": mesh, "name": "identity",
            "spec": {"selector": {"dataplane": {"matchLabels": {}}}, "provider": provider}});
        let written = self.0.call(Method::PUT, &format!("{identities}/identity"), Some(&identity));
        written.map(drop).map_err(|why| asked(&why))
    }

    /// Issues an enrolment token for a zone, which reaches this global control plane at the URL `address`.
    pub(crate) fn invite_zone(&mut self, zone: &str, address: &str) -> Result<EnrolmentToken> {
        let answer = self
            .0
            .call(Method::POST, "/enrolments", Some(&json!({"name": zone, "addresses": [address]})));
        answer.and_then(|answer| typed(&answer.body)).map_err(|why| asked(&why))
    }

    /// Issues the token for the zone's ingress, which is also its egress.
    pub(crate) fn ingress_token(&mut self, mesh: &str, name: &str) -> Result<String> {
        let tags = json!({"kuma.io/listener-zoneingress": ["enabled"], "kuma.io/listener-zoneegress": ["enabled"]});
        self.token(&json!({"mesh": mesh, "name": name, "workload": INGRESS, "tags": tags, "validFor": TOKEN_LIFE}))
    }

    pub(crate) fn workload_token(&mut self, mesh: &str, workload: &str) -> Result<String> {
        self.token(&json!({"mesh": mesh, "workload": workload, "validFor": TOKEN_LIFE}))
    }

    fn token(&mut self, asked_for: &Value) -> Result<String> {
        let answer = self
            .0
            .call(Method::POST, "/tokens/dataplane", Some(asked_for))
            .map_err(|why| asked(&why))?;
        Ok(answer.text.trim().to_owned())
    }

    /// Issues an enrolment token for a workload's machine. `addresses` are the URLs at which that machine reaches the zone.
    pub(crate) fn invite(
        &mut self,
        mesh: &str,
        workload: &str,
        addresses: &[String],
        valid_for: &str,
        machines: u32,
    ) -> Result<EnrolmentToken> {
        let invited = json!({"kind": "workload", "name": workload, "mesh": mesh, "addresses": addresses, "validFor": valid_for, "machines": machines});
        let answer = self.0.call(Method::POST, "/enrolments", Some(&invited));
        answer.and_then(|answer| typed(&answer.body)).map_err(|why| asked(&why))
    }
}

/// Extracts the node addresses from a `GET /cluster` response. A standalone node has none.
fn nodes(cluster: ClusterView) -> BTreeMap<u64, String> {
    let members = cluster.members.into_iter().map(|member| (member.id, member.address));
    members.filter(|(_, address)| !address.is_empty()).collect()
}

/// The nodes' addresses without ports. An IPv6 address keeps its brackets.
pub(crate) fn hosts(nodes: &BTreeMap<u64, String>) -> impl Iterator<Item = &str> {
    nodes.values().filter_map(|address| Some(address.rsplit_once(':')?.0))
}

fn read(path: &str) -> Result<String> {
    ursa_runtime::text::read(Path::new(path), MAX_BYTES).map_err(|error| InstallError::because(format_args!("cannot read {path}"), &error))
}

fn asked(why: &Error) -> InstallError {
    InstallError::failed(format!("the control plane on this machine: {why}"))
}

/// Whether the zone is connected to its global control plane.
pub(crate) fn is_online(ports: Ports) -> bool {
    system::ask(ports.diagnostics, "/metrics").is_some_and(|(_, metrics)| has_connection(&metrics))
}

/// Whether the metrics show a connection to the global control plane. The metric is missing until the zone first connects.
fn has_connection(metrics: &str) -> bool {
    let samples = metrics.lines().filter(|line| line.starts_with("kds_zone_active_connections"));
    samples
        .filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
        .any(|value| value > 0.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zone_connection_is_detected_from_metrics() {
        let sample =
            |value: u8| format!("# TYPE kds_zone_active_connections gauge\nkds_zone_active_connections{{zone=\"east\"}} {value}\nup 1\n");
        assert_eq!(
            [sample(1), sample(0), "up 1".to_owned()].map(|metrics| has_connection(&metrics)),
            [true, false, false]
        );
    }
}
