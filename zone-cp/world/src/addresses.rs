//! Resolved IP addresses of DNS names, and the addresses of unreachable ingresses.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use serde::Serialize;

/// An IP address (never a name: Envoy refuses names in these places) and a port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Socket {
    pub ip: std::net::IpAddr,
    pub port: u16,
}

impl std::fmt::Display for Socket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::net::SocketAddr::new(self.ip, self.port).fmt(f)
    }
}

/// The ingresses of other zones that do not respond.
pub type Silent = BTreeSet<Socket>;

/// IP addresses by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Names {
    found: BTreeMap<String, Addresses>,
    /// Names of external servers whose last lookup failed.
    missing: BTreeSet<String>,
}

/// The resolved addresses of one name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Addresses {
    /// The preferred address: IPv4 if there is one, because some networks have IPv6 addresses but no IPv6 connectivity.
    first: IpAddr,
    /// An address of the other IP family.
    other: Option<IpAddr>,
}

impl Addresses {
    /// Picks from each IP family the address that sorts first as text. Returns `None` if no address is usable.
    pub fn choose(found: impl IntoIterator<Item = IpAddr>) -> Option<Self> {
        let mut all: Vec<IpAddr> = found.into_iter().filter(|ip| !ip.is_unspecified()).collect();
        all.sort_by_key(|ip| (ip.is_ipv6(), ip.to_string()));
        let first = *all.first()?;
        let other = all.into_iter().find(|ip| ip.is_ipv6() != first.is_ipv6());
        Some(Self { first, other })
    }
}

impl Names {
    pub fn new() -> Self {
        Self::default()
    }

    /// The address to use for a name.
    pub fn get(&self, name: &str) -> Option<&IpAddr> {
        self.found.get(name).map(|found| &found.first)
    }

    /// Returns the name's address of the other IP family, for clients that can try both.
    pub fn other(&self, name: &str) -> Option<IpAddr> {
        self.found.get(name)?.other
    }

    /// Whether the name of a server outside of the mesh did not resolve when it was last looked up.
    pub fn is_missing(&self, name: &str) -> bool {
        self.missing.contains(name)
    }

    /// Forgets names: those of proxies and ingresses that are not among `wanted`, and the missing ones that are not among `outside`.
    pub fn keep_only(&mut self, wanted: &BTreeSet<String>, outside: &BTreeSet<String>) {
        self.found.retain(|name, _| wanted.contains(name));
        self.missing.retain(|name| outside.contains(name));
    }

    /// Notes that the name of a server outside of the mesh resolves again.
    pub fn is_back(&mut self, name: &str) {
        self.missing.remove(name);
    }

    /// Notes that the name of a server outside of the mesh does not resolve.
    pub fn miss(&mut self, name: String) {
        self.missing.insert(name);
    }

    /// Sets the single address of a name.
    pub fn insert(&mut self, name: String, address: IpAddr) {
        self.set(
            name,
            Addresses {
                first: address,
                other: None,
            },
        );
    }

    pub fn set(&mut self, name: String, found: Addresses) {
        self.found.insert(name, found);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_with_addresses_of_both_families_keeps_one_of_each() {
        let choose = |all: &[&str]| {
            let found = Addresses::choose(all.iter().map(|ip| ip.parse().unwrap()))?;
            Some((found.first.to_string(), found.other.map(|ip| ip.to_string())))
        };
        let both = Some(("52.0.0.1".to_owned(), Some("2001:db8::1".to_owned())));
        assert_eq!(choose(&["2001:db8::2", "2001:db8::1", "52.0.0.9", "52.0.0.1"]), both);
        assert_eq!(choose(&["::1", "127.0.0.1"]), Some(("127.0.0.1".into(), Some("::1".into()))));
        assert_eq!(choose(&["fd00::2", "fd00::1"]), Some(("fd00::1".into(), None)));
        assert_eq!(choose(&["0.0.0.0", "::"]), None);
    }
}
