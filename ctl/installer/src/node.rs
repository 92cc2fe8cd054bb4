//! Sets up a control plane with several nodes, which share its store. In a zone, one node is active and the others stand by. In a global control
//! plane, all nodes serve requests.
//!
//! The first machine becomes node 1 when it invites the second. A node token contains the control plane's secrets: the CA key, an
//! administrator's token and, for a zone, its token for the global control plane. So although only one machine can join with a node token,
//! protect the token as carefully as the machines themselves.
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use clap::Args;
use serde_json::json;
use time::{Duration, OffsetDateTime};
use ursa_api::cluster::ClusterView;
use ursa_pki::CaMaterial;
use ursa_pki::node::{ClusterCa, ClusterName};

use crate::configuration::{self, ca_file, global_file, node_file};
use crate::files::{CREDENTIALS, File, Journal, Reader};
use crate::login::login;
use crate::plane::{Plane, hosts};
use crate::record::Record;
use crate::stop::{InstallError, Result};
use crate::system;
use crate::token::{self, Kind, NodeCredentials, Token, ZoneCredentials};
use crate::units::{DIAGNOSTICS, INGRESS, ready};

/// Port on which the nodes of a control plane talk to each other.
pub(crate) const PORT: u16 = 5683;
/// Lifetime of a node certificate. Nothing renews it, so it must outlast the machine.
const LIFE: Duration = Duration::days(3650);
const MESH: &str = "default";
/// The cluster name in the node certificates of a global control plane. A zone uses its own name.
const GLOBAL: &str = "global";

#[derive(Args, Clone, Debug)]
pub struct InviteNodeArgs {
    /// IP address at which this machine reaches the new node
    pub address: IpAddr,
    /// How long the token is valid, at most 720h
    #[arg(long, value_name = "TIME", default_value = "1h")]
    pub valid_for: String,
}

impl std::fmt::Debug for NodeCredentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut shown = f.debug_struct("NodeCredentials");
        shown.field("id", &self.id).field("members", &self.members).finish_non_exhaustive()
    }
}

/// Name of the ingress on a node, which is unique in the zone.
pub(crate) fn ingress(node: u64) -> String {
    match node {
        0 | 1 => INGRESS.to_owned(),
        node => format!("{INGRESS}-{node}"),
    }
}

fn read(path: &str) -> Result<String> {
    std::fs::read_to_string(path).map_err(|error| InstallError::because(format_args!("cannot read {path}"), &error))
}

fn authority(plane: Plane, name: &str) -> Result<(CaMaterial, ClusterCa)> {
    let material = CaMaterial {
        cert_pem: read(&plane.ca())?,
        key_pem: read(&plane.ca_key())?,
    };
    let ca = signer(&material, name)?;
    Ok((material, ca))
}

fn signer(material: &CaMaterial, name: &str) -> Result<ClusterCa> {
    let name: ClusterName = name
        .parse()
        .map_err(|error| InstallError::because("the name of the control plane", &error))?;
    ClusterCa::of_servers(material, name).map_err(|error| InstallError::because("the CA of the control plane", &error))
}

/// Issues a node's certificate and key. Other nodes accept the certificate, and so do clients that connect to one of `names`.
fn certificate(ca: &ClusterCa, id: u64, names: &[String]) -> Result<(String, String)> {
    let mut all = ursa_runtime::tls::local_names();
    all.extend(names.iter().cloned());
    all.sort();
    all.dedup();
    let made = ca.issue(id, &all, LIFE, OffsetDateTime::now_utc());
    let made = made.map_err(|error| InstallError::because("cannot make the node's certificate", &error))?;
    Ok((made.cert_pem, made.key_pem))
}

/// Reads `tls.extra_sans` from a configuration: the names that the current certificate covers.
fn names_in(configuration: &str) -> Vec<String> {
    let read = ursa_runtime::document::from_yaml(configuration).unwrap_or_default();
    let names = read.pointer("/tls/extra_sans").and_then(serde_json::Value::as_array);
    names
        .into_iter()
        .flatten()
        .filter_map(|name| Some(name.as_str()?.to_owned()))
        .collect()
}

fn host_port(address: IpAddr, port: u16) -> String {
    std::net::SocketAddr::from((address, port)).to_string()
}

/// `ursactl vm invite-node`
pub(crate) fn invite(arguments: &InviteNodeArgs) -> Result<()> {
    system::check_rights()?;
    let mut record = Record::read()?;
    let plane = record
        .plane()
        .ok_or_else(|| InstallError::refused("this machine has no control plane: run this command on one of the control plane's nodes"))?;
    let node_already = || {
        InstallError::refused(format!(
            "{} is a node of this control plane already: `curl localhost:{DIAGNOSTICS}/cluster` shows them",
            arguments.address
        ))
    };
    if record.address == arguments.address.to_string() {
        return Err(node_already());
    }
    let name = match plane {
        Plane::Zone => record.zone.clone(),
        Plane::Global => GLOBAL.to_owned(),
    };
    let (material, ca) = authority(plane, &name)?;
    if record.node == 0 {
        become_first(&mut record, plane, &ca, &material)?;
    }
    let mut local = record.client(plane)?;
    // Use the control plane's list of nodes. The local record also lists machines that were invited but never joined, and those may be
    // invited again.
    if local.nodes()?.values().any(|node| *node == host_port(arguments.address, PORT)) {
        return Err(node_already());
    }
    let (id, join, until) = local.add_node(&host_port(arguments.address, PORT), &arguments.valid_for)?;
    record.members = local.nodes()?;
    record.members.insert(id, host_port(arguments.address, PORT));
    record.write()?;
    login(&record)?;
    let (certificate, key) = certificate(&ca, id, &[arguments.address.to_string()])?;
    let share = NodeCredentials {
        id,
        address: arguments.address,
        members: record.members.clone(),
        join,
        certificate,
        key,
        ca_key: material.key_pem,
        admin: plane.administrator()?,
        of_zone: match plane {
            Plane::Global => ZoneCredentials::default(),
            Plane::Zone => ZoneCredentials {
                ingress: local.ingress_token(MESH, &ingress(id))?,
                global: record.global.clone(),
                entrance: record.entrance.clone(),
                global_ca: read(&global_file("global-ca.crt"))?,
                global_token: read(&global_file("zone.token"))?,
            },
        },
    };
    let (kind, what) = match plane {
        Plane::Zone => (Kind::Node, format!("zone {name}")),
        Plane::Global => (Kind::GlobalNode, "the global control plane".to_owned()),
    };
    let hosts = record.members.iter().filter(|(node, _)| **node != id);
    let hosts = hosts.filter_map(|(_, member)| member.rsplit_once(':').map(|(host, _)| format!("https://{host}:5682")));
    println!(
        "{}",
        token::encode(&json!({
            "kind": kind, "id": format!("node-{id}"), "secret": "", "name": name, "addresses": hosts.collect::<Vec<_>>(),
            "ca": material.cert_pem, "expires": until, "share": share,
        }))
    );
    eprintln!(
        "This token makes the machine {} node {id} of {what}. It holds keys of the control plane: keep it secret, and delete it when that machine runs.\n\
         There, in the unpacked bundle, with the token in a file:\n  sudo ./install.sh --token-file FILE\n\
         The nodes must reach each other at port {PORT}. Two nodes do not survive the loss of one, three do.",
        arguments.address
    );
    Ok(())
}

/// Turns this machine's standalone control plane into node 1 of a Raft group, and restarts it. Proxies keep running.
fn become_first(record: &mut Record, plane: Plane, ca: &ClusterCa, material: &CaMaterial) -> Result<()> {
    let address: IpAddr = record
        .address
        .parse()
        .map_err(|_| InstallError::refused("the address of this machine is not known: `ursactl vm install --address IP`"))?;
    let (path, unit) = (plane.configuration(), plane.unit());
    let text = read(path)?;
    if text.lines().any(|line| line.starts_with("cluster:")) {
        return Err(InstallError::refused(format!(
            "{path} has a section `cluster` already, which this command did not write"
        )));
    }
    eprintln!("Restarting the control plane as the first of several nodes. Traffic continues meanwhile");
    let members = BTreeMap::from([(1, host_port(address, PORT))]);
    let (certificate, key) = certificate(ca, 1, &[vec![address.to_string()], names_in(&text)].concat())?;
    let mut journal = Journal::default();
    let changed = (|| {
        journal.write(&File::new(node_file("ca"), material.cert_pem.as_str(), Reader::ControlPlane))?;
        journal.write(&File::new(node_file("crt"), certificate, Reader::ControlPlane))?;
        journal.write(&File::new(node_file("key"), key, Reader::ControlPlane))?;
        let text = format!("{}\n{}", text.trim_end(), configuration::cluster(plane, 1, &members));
        journal.write(&File::new(path, text, Reader::ControlPlane))?;
        system::run("systemctl", &["restart", unit])?;
        ready(unit, DIAGNOSTICS)
    })();
    if let Err(why) = changed {
        journal.undo();
        system::run("systemctl", &["restart", unit])?;
        return Err(InstallError::failed(format!("{why}\nThe changes were rolled back")));
    }
    (record.node, record.members) = (1, members);
    record.write()
}

/// Writes the credentials from a node token to disk, and updates the installation record. Also issues a new node certificate, which covers
/// this machine's `names` and, in a zone, the addresses of the other nodes.
pub(crate) fn take(record: &mut Record, token: Token, share: NodeCredentials, plane: Plane, names: &[String]) -> Result<()> {
    let material = CaMaterial {
        cert_pem: token.ca.clone(),
        key_pem: share.ca_key.clone(),
    };
    let mut names = names.to_vec();
    if plane == Plane::Zone {
        // A standby node forwards connections without terminating TLS. A client that connects to another node's address can
        // therefore get this node's certificate, so the certificate must cover those addresses.
        names.extend(hosts(&share.members).map(|host| host.trim_matches(['[', ']']).to_owned()));
    }
    let (certificate, key) = certificate(&signer(&material, &token.name)?, share.id, &names)?;
    let mut kept = Journal::default();
    let mut write = |path: String, text: &str, reader| kept.write(&File::new(path, text, reader));
    write(node_file("crt"), &certificate, Reader::ControlPlane)?;
    write(node_file("key"), &key, Reader::ControlPlane)?;
    write(node_file("join"), &share.join, Reader::ControlPlane)?;
    write(node_file("ca"), &token.ca, Reader::ControlPlane)?;
    write(plane.given("ca.key"), &share.ca_key, Reader::Root)?;
    write(format!("{CREDENTIALS}/admin.token"), &share.admin, Reader::Root)?;
    if plane == Plane::Zone {
        let of_zone = share.of_zone;
        write(ca_file(), &token.ca, Reader::Proxies)?;
        write(global_file("global-ca.crt"), &of_zone.global_ca, Reader::ControlPlane)?;
        write(global_file("zone.token"), &of_zone.global_token, Reader::ControlPlane)?;
        write(format!("{CREDENTIALS}/{INGRESS}.token"), &of_zone.ingress, Reader::Proxies)?;
        record.zone = token.name;
        record.global = of_zone.global;
        record.entrance = of_zone.entrance;
    } else {
        write(plane.given("ca.crt"), &token.ca, Reader::ControlPlane)?;
    }
    record.enrolment = token.id;
    (record.node, record.members) = (share.id, share.members);
    Ok(())
}

/// This node's role, and which node is active.
pub(crate) struct NodeRole {
    /// The Raft role: a `leader` is active, a `follower` stands by, and a `learner` is still copying the data.
    pub role: String,
    pub active: Option<u64>,
}

/// Asks this machine's node about its group. Returns `None` if the node is not running.
fn cluster() -> Option<ClusterView> {
    serde_json::from_str(&system::ask(DIAGNOSTICS, "/cluster")?.1).ok()
}

pub(crate) fn standing() -> Option<NodeRole> {
    let ClusterView { role, leader, .. } = cluster().filter(|cluster| !cluster.role.is_empty())?;
    Some(NodeRole { role, active: leader })
}

/// Returns the health of each other node. Empty if this node is not running or has no quorum.
fn others() -> Vec<bool> {
    let members = cluster().filter(|cluster| cluster.quorum).unwrap_or_default().members;
    members.iter().filter(|one| !one.this_node).map(|one| one.healthy).collect()
}

/// Whether this node can leave: a majority of the other nodes must be healthy. A node that is alone or not running can always leave.
pub(crate) fn can_leave() -> bool {
    let others = others();
    others.is_empty() || others.iter().filter(|works| **works).count() > others.len() / 2
}

/// Whether this node's Raft group has other nodes and a quorum.
pub(crate) fn is_among_others() -> bool {
    !others().is_empty()
}

/// Whether this node is on standby, so that another node holds the connection to the global control plane.
pub(crate) fn stands_by(record: &Record) -> bool {
    !record.is_global && standing().is_some_and(|standing| standing.role == "follower" && standing.active.is_some())
}

/// Refuses a node token if this machine cannot be the node that the token was issued for.
pub(crate) fn check(share: &NodeCredentials, record: &Record, plane: Plane) -> Result<()> {
    if record.plane().is_some_and(|present| present != plane || record.node != share.id) {
        return Err(InstallError::refused(
            "this machine has a control plane already: to make it another node, first `ursactl vm uninstall`",
        ));
    }
    let unit = plane.unit();
    if let Some(program) = system::taken_by(PORT).filter(|_| !system::is_active(unit)) {
        return Err(InstallError::refused(format!(
            "port {PORT} is taken by {program}, and {unit} needs it: stop that first"
        )));
    }
    if record.plane().is_none() && Path::new(plane.data()).join("log").exists() {
        return Err(InstallError::refused(format!(
            "the data of an earlier control plane are in {}: move them away first",
            plane.data()
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_node_has_an_ingress_of_its_own() {
        assert_eq!(
            [0, 1, 2, 3].map(ingress),
            ["zone-ingress", "zone-ingress", "zone-ingress-2", "zone-ingress-3"]
        );
    }

    #[test]
    fn generated_server_ca_can_sign_node_certificates() {
        let dir = tempfile::tempdir().unwrap();
        ursa_runtime::tls::install_provider();
        ursa_runtime::tls::ServerTls::load_or_create(dir.path(), &["localhost".to_owned()]).unwrap();
        let text = |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap();
        let material = CaMaterial {
            cert_pem: text("ca.crt"),
            key_pem: text("ca.key"),
        };
        let ca = ClusterCa::of_servers(&material, "east".parse().unwrap()).unwrap();
        let (certificate, key) = certificate(&ca, 2, &["10.0.0.7".to_owned()]).unwrap();
        assert!(certificate.contains("BEGIN CERTIFICATE") && key.contains("PRIVATE KEY"));
        assert!(ClusterCa::load(&material).is_err(), "it names no cluster by itself");
    }

    #[test]
    fn server_names_are_read_from_the_existing_config() {
        let file = configuration::global_cp(&["10.0.0.7".to_owned(), "global.example.com".to_owned()]);
        assert_eq!(names_in(&file.text), ["10.0.0.7", "global.example.com"]);
        assert!(names_in("zone: east").is_empty());
    }

    #[test]
    fn node_token_has_one_format_for_global_and_zone() {
        let share = json!({"id": 2, "address": "10.0.0.7", "members": {"1": "10.0.0.6:5683"}, "join": "j", "certificate": "c", "key": "k",
            "ca_key": "ck", "admin": "a"});
        let global: NodeCredentials = serde_json::from_value(share.clone()).unwrap();
        assert!(global.of_zone == ZoneCredentials::default() && global.members[&1] == "10.0.0.6:5683");
        let mut of_zone = share;
        of_zone["global"] = json!(["grpcs://10.0.0.1:5685"]);
        let of_zone: NodeCredentials = serde_json::from_value(of_zone).unwrap();
        assert_eq!(of_zone.of_zone.global, ["grpcs://10.0.0.1:5685"]);
    }
}
