//! The `own.*` template variables, whose values the sidecar detects at startup. They are needed because a container's address and name are
//! not known before it starts, and its image has no shell.
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};

use ursa_proxy::control_plane::ControlPlaneAddress;

use crate::Config;

/// The address from which this machine reaches the control plane.
const ADDRESS: &str = "own.address";
/// The first part of this machine's host name, in lower case.
const HOSTNAME: &str = "own.hostname";

/// Error: the value of an `own.*` template variable cannot be detected.
#[derive(Debug, thiserror::Error)]
#[error("the value of {name} cannot be found; give it with --dataplane-var {name}=VALUE")]
pub struct OwnVariableError {
    name: &'static str,
    source: io::Error,
}

/// Returns the template variables of `config`. Also adds each `own.*` variable that `template` uses and `config` does not set.
pub(crate) fn add(template: &str, config: &Config) -> Result<BTreeMap<String, String>, OwnVariableError> {
    let mut variables = config.dataplane_vars.clone();
    for name in [ADDRESS, HOSTNAME] {
        if template.contains(name) && !variables.contains_key(name) {
            let value = match name {
                ADDRESS => address(&config.proxy.control_plane.addresses).or_else(|error| {
                    // The name of a stopped container does not resolve.
                    let last = config.proxy.last_address();
                    last.map(|address| address.to_string()).ok_or(error)
                }),
                _ => hostname(),
            };
            variables.insert(name.to_owned(), value.map_err(|source| OwnVariableError { name, source })?);
        }
    }
    Ok(variables)
}

fn hostname() -> io::Result<String> {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname")?;
    Ok(name.trim().split('.').next().unwrap_or_default().to_ascii_lowercase())
}

/// Returns the source address that this machine uses to reach a control plane. The first control plane with a route is used.
fn address(control_planes: &[String]) -> io::Result<String> {
    let mut last = io::Error::other("no control plane is configured");
    for url in control_planes {
        match source_towards(url) {
            Ok(address) => return Ok(address.to_string()),
            Err(error) => last = io::Error::other(format!("no route to {url}: {error}")),
        }
    }
    Err(last)
}

fn source_towards(url: &str) -> io::Result<IpAddr> {
    let url = url.parse::<ControlPlaneAddress>().map_err(io::Error::other)?.to_string();
    let source = |peer: SocketAddr| {
        let any: IpAddr = if peer.is_ipv4() {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        };
        // Connecting a UDP socket chooses the route, and sends nothing.
        let socket = UdpSocket::bind((any, 0))?;
        socket.connect(peer)?;
        Ok(socket.local_addr()?.ip())
    };
    let peers = url.trim_start_matches("https://").to_socket_addrs()?;
    peers
        .map(source)
        .reduce(Result::or)
        .unwrap_or_else(|| Err(io::ErrorKind::NotFound.into()))
}
