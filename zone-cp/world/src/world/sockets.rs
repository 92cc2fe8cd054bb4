//! Turns the addresses in resources into sockets that Envoy accepts.

use std::{collections::BTreeSet, net::IpAddr};

use super::MeshWorld;
use crate::addresses::Socket;

impl MeshWorld {
    /// Parses an IP address, or returns the resolved address of a name. Returns `None` if the name is not resolved yet.
    pub fn ip(&self, address: &str) -> Option<IpAddr> {
        address.parse().ok().or_else(|| self.names.get(address).copied())
    }

    /// Returns a socket address that Envoy accepts. Returns `None` for an unresolved name, a
    /// wildcard IP or an invalid port such as 0.
    pub fn socket(&self, address: &str, port: u32) -> Option<Socket> {
        let ip = self.ip(address)?;
        let port = u16::try_from(port).ok().filter(|p| *p != 0)?;
        (!ip.is_unspecified()).then_some(Socket { ip, port })
    }

    /// Addresses of a zone's ingress, in key order, without repeats.
    pub fn zone_addresses<'a>(&'a self, zone: &'a str) -> impl Iterator<Item = (&'a str, u32)> {
        let mut seen = BTreeSet::new();
        self.addresses
            .iter()
            .filter(move |a| a.resource.zone() == Some(zone))
            .map(|a| (a.spec.address.as_str(), a.spec.port))
            .filter(move |a| seen.insert(*a))
    }

    /// All sockets behind the address of an ingress, each with its address in the other IP family. A DNS name may have several.
    pub fn ingress_sockets(&self, address: &str, port: u32) -> Vec<(Socket, Option<IpAddr>)> {
        match self.socket(address, port) {
            Some(socket) if address.parse::<IpAddr>().is_ok() => vec![(socket, None)],
            Some(Socket { port, .. }) => self.names.all(address).map(|(ip, other)| (Socket { ip, port }, other)).collect(),
            None => Vec::new(),
        }
    }
}
