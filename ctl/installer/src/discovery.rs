//! Discovers all nodes of this machine's control planes with `POST /tokens/nodes`, so that the machine does not depend on the node that enrolled it.
use std::path::Path;

use hyper::Method;
use serde_json::json;
use ursa_api::tokens::NodeAddresses;
use ursa_ctl_client::addresses;
use ursa_ctl_client::client::{BlockingClient, typed};
use ursa_ctl_client::contexts::SavedContext;

use crate::configuration::{ca_file, global_file};
use crate::files::{File, Journal, Reader, WORKLOADS};
use crate::login::login;
use crate::plane::{Plane, hosts};
use crate::record::{Record, Workload};
use crate::stop::{InstallError, Result};
use crate::system;
use crate::units::CONTROL_PLANE;

/// Maximum number of addresses in a list: enough for a few nodes and their former addresses.
const MAX_ADDRESSES: usize = 16;

/// Fetches the node addresses of the control plane that enrolled this machine, and adds them to `record`. `ca` is that control plane's CA,
/// and `token` is this machine's token for it. A failure is only printed, because the machine can keep using the addresses that it has.
pub(crate) fn learn(record: &mut Record, ca: &str, token: &str) {
    if record.entrance.is_empty() || token.is_empty() {
        return;
    }
    let ask = || {
        let context = SavedContext {
            addresses: addresses(&record.entrance)?,
            ca: ca.to_owned(),
            ..SavedContext::default()
        };
        let answer = BlockingClient::new(&context)?.call(Method::POST, "/tokens/nodes", Some(&json!({"token": token.trim()})))?;
        typed::<NodeAddresses>(&answer.body).map(|addresses| addresses.nodes)
    };
    let hosts: Vec<String> = match ask() {
        Ok(nodes) => hosts(&nodes).map(str::to_owned).collect(),
        Err(why) => return eprintln!("Cannot ask the control plane for its other nodes; `ursactl vm renew` asks again every day: {why}"),
    };
    add(&mut record.entrance, &hosts);
    match record.is_zone() {
        true => add(&mut record.global, &hosts),
        // Only a machine without a zone control plane needs these addresses for its proxies. On the zone's own machine, the proxies connect
        // to localhost.
        false => add(&mut record.control_planes, &hosts),
    }
}

/// Adds hosts to a list of URLs, with the scheme and port of the first URL. Existing URLs are never removed, because one of them may be a
/// DNS name that stands for all nodes.
fn add(urls: &mut Vec<String>, hosts: &[String]) {
    let Some((scheme, port)) = urls.first().and_then(|first| {
        let (scheme, rest) = first.split_once("://")?;
        Some((scheme.to_owned(), rest.rsplit_once(':')?.1.to_owned()))
    }) else {
        return;
    };
    for host in hosts {
        let url = format!("{scheme}://{host}:{port}");
        if !urls.contains(&url) && urls.len() < MAX_ADDRESSES {
            urls.push(url);
        }
    }
}

/// Writes the current node addresses into the record and the configuration files. A sidecar uses them after its next start.
pub(crate) fn update(record: &mut Record) -> Result<()> {
    let before = record.clone();
    if let Some(plane) = record.plane().filter(|_| record.node > 0) {
        record.members = record.client(plane)?.nodes()?;
    }
    let (ca, token) = match record.is_zone() {
        true => (global_file("global-ca.crt"), global_file("zone.token")),
        false => (ca_file(), record.workloads.first().map(Workload::token_file).unwrap_or_default()),
    };
    if let Ok(ca) = std::fs::read_to_string(ca) {
        learn(record, &ca, &std::fs::read_to_string(token).unwrap_or_default());
    }
    if *record == before {
        return Ok(());
    }
    for workload in &record.workloads {
        let path = format!("{WORKLOADS}/{}/proxy.yaml", workload.name);
        replace(&path, Reader::Proxies, &before.control_planes, &record.control_planes)?;
    }
    let zone = Plane::Zone.configuration();
    if replace(zone, Reader::ControlPlane, &before.global, &record.global)? {
        // The control plane reads the addresses only at start. Proxies keep running during the restart.
        system::run("systemctl", &["restart", CONTROL_PLANE])?;
    }
    record.write()?;
    login(record)
}

/// Replaces the address list `old` with `new` in a configuration file, and returns whether the file changed. If the file no longer contains
/// `old`, a user has edited it, and it is not touched.
fn replace(path: &str, reader: Reader, old: &[String], new: &[String]) -> Result<bool> {
    if old == new || !Path::new(path).exists() {
        return Ok(false);
    }
    let text = std::fs::read_to_string(path).map_err(|error| InstallError::because(format_args!("cannot read {path}"), &error))?;
    let (old, new) = (json!(old).to_string(), json!(new).to_string());
    if !text.contains(&old) {
        eprintln!("{path} was changed by hand and is left alone. The nodes of its control plane are {new}");
        return Ok(false);
    }
    Journal::default().write(&File::new(path, text.replacen(&old, &new, 1), reader))?;
    println!("{path} names all nodes of its control plane: {new}");
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn discovered_node_addresses_are_deduplicated_and_bounded() {
        let mut urls = vec!["https://lb.example.com:5678".to_owned()];
        let hosts = ["10.0.0.5".to_owned(), "[fd00::6]".to_owned()];
        for _ in 0..2 {
            add(&mut urls, &hosts);
            assert_eq!(
                urls,
                ["https://lb.example.com:5678", "https://10.0.0.5:5678", "https://[fd00::6]:5678"]
            );
        }
        let many: Vec<String> = (0..99).map(|n| format!("10.0.1.{n}")).collect();
        add(&mut urls, &many);
        assert_eq!(urls.len(), MAX_ADDRESSES);
        let mut none = Vec::new();
        add(&mut none, &hosts);
        assert!(none.is_empty());
    }
}
