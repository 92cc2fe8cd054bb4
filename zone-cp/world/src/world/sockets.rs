//! Turns the addresses in resources into sockets that Envoy accepts.

use std::{collections::BTreeSet, net::IpAddr};

use super::MeshSnapshot;
use crate::addresses::{IngressKey, IpAndPort};

impl MeshSnapshot {
    /// Parses an IP address, or returns the resolved address of a name. Returns `None` if the name is not resolved yet.
    pub fn ip(&self, address: &str) -> Option<IpAddr> {
        address.parse().ok().or_else(|| self.names.get(address).copied())
    }

    /// Returns a socket address that Envoy accepts. Returns `None` for an unresolved name, a
    /// wildcard IP or an invalid port such as 0.
    pub fn socket(&self, address: &str, port: u32) -> Option<IpAndPort> {
        let ip = self.ip(address)?;
        let port = u16::try_from(port).ok().filter(|p| *p != 0)?;
        (!ip.is_unspecified()).then_some(IpAndPort { ip, port })
    }

    /// Returns the addresses of a zone's ingresses without duplicates, ordered by the key of their MeshZoneAddress.
    pub fn zone_addresses<'a>(&'a self, zone: &'a str) -> impl Iterator<Item = (&'a str, u32)> {
        let mut seen = BTreeSet::new();
        self.addresses
            .iter()
            .filter(move |a| a.resource.zone() == Some(zone))
            .map(|a| (a.spec.address.as_str(), a.spec.port))
            .filter(move |a| seen.insert(*a))
    }

    /// Returns the key under which the ingress of `zone` at `socket` is probed.
    pub fn ingress_key(&self, zone: &str, socket: &IpAndPort) -> IngressKey {
        IngressKey {
            socket: socket.clone(),
            hidden_zone: self.relays.relay_of(zone).map(|_| zone.into()),
        }
    }

    /// Whether the ingress of `zone` at `socket` does not answer probes.
    pub fn is_silent(&self, zone: &str, socket: &IpAndPort) -> bool {
        self.silent.contains(&self.ingress_key(zone, socket))
    }

    /// All sockets behind the address of an ingress, each with its address in the other IP family. A DNS name may have several.
    ///
    /// If this zone uses a relay and connects through an HTTP proxy, its sidecars reach the address through this zone's own ingresses. The
    /// result then contains the sockets of those ingresses.
    pub fn ingress_sockets(&self, address: &str, port: u32) -> Vec<(IpAndPort, Option<IpAddr>)> {
        if !self.relays.forward_ports.is_empty() {
            let port = self.relays.forward_ports.get(&(address.to_owned(), port)).copied();
            let forwarders = self.relays.forwarders().filter_map(|ingress| self.ingress_listener(ingress));
            return forwarders
                .filter_map(|socket| Some((IpAndPort { port: port?, ..socket }, None)))
                .collect();
        }
        match self.socket(address, port) {
            Some(socket) if address.parse::<IpAddr>().is_ok() => vec![(socket, None)],
            Some(IpAndPort { port, .. }) => self.names.all(address).map(|(ip, other)| (IpAndPort { ip, port }, other)).collect(),
            None => Vec::new(),
        }
    }
}
