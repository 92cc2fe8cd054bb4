//! Resolved IP addresses of DNS names, the addresses of unreachable ingresses, and the distance to other zones.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use serde::Serialize;

/// An IP address (never a name: Envoy refuses names in these places) and a port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct IpAndPort {
    pub ip: std::net::IpAddr,
    pub port: u16,
}

impl std::fmt::Display for IpAndPort {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::net::SocketAddr::new(self.ip, self.port).fmt(f)
    }
}

/// Joins a host and a port as a URL does, with brackets around an IPv6 address.
pub fn authority(host: &str, port: u32) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

/// Identifies an ingress of another zone. The socket alone is not enough: zones that are reachable only through a relay (hidden zones)
/// share the relay's socket, but each of them can fail independently.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct IngressKey {
    pub socket: IpAndPort,
    /// The target zone, if the socket belongs to a relay and that zone is reachable only through the relay.
    pub hidden_zone: Option<Arc<str>>,
}

impl From<IpAndPort> for IngressKey {
    fn from(socket: IpAndPort) -> Self {
        Self { socket, hidden_zone: None }
    }
}

/// The ingresses of other zones that do not respond.
pub type UnreachableIngresses = BTreeSet<IngressKey>;

/// The distance class of another zone, by round-trip time. There are only a few classes, because Envoy's clusters are replaced whenever a
/// zone's class changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum ZoneDistance {
    /// A round trip of up to 30 ms.
    #[default]
    Region,
    /// A round trip of up to 100 ms.
    Continent,
    /// A longer round trip.
    World,
}

impl ZoneDistance {
    pub fn of(round_trip: Duration) -> Self {
        match round_trip.as_millis() {
            ..=30 => Self::Region,
            31..=100 => Self::Continent,
            _ => Self::World,
        }
    }
}

/// The zones that are further away than [`ZoneDistance::Region`].
pub type DistanceByZone = BTreeMap<Arc<str>, ZoneDistance>;

/// Maximum number of IP addresses of one DNS name that are used as endpoints. Eight are enough, because the name of a cloud load balancer
/// resolves to one address per availability zone, and to at most eight.
const MAX_ADDRESSES: usize = 8;

/// The resolved IP addresses of DNS names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResolvedNames {
    found: BTreeMap<String, ResolvedAddresses>,
    /// Names of external servers whose last lookup failed.
    missing: BTreeSet<String>,
}

/// The resolved addresses of one name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResolvedAddresses {
    /// The addresses of the preferred IP family. The list is never empty. IPv4 is preferred,
    /// because some networks have IPv6 addresses but no IPv6 connectivity.
    preferred: Vec<IpAddr>,
    /// The addresses of the other IP family.
    others: Vec<IpAddr>,
}

impl ResolvedAddresses {
    /// Sorts the addresses as text, and keeps the first few of each IP family. Returns `None` if no address is usable.
    pub fn choose(found: impl IntoIterator<Item = IpAddr>) -> Option<Self> {
        let mut all: Vec<IpAddr> = found.into_iter().filter(|ip| !ip.is_unspecified()).collect();
        all.sort_by_key(|ip| (ip.is_ipv6(), ip.to_string()));
        all.dedup();
        let is_ipv6 = all.first()?.is_ipv6();
        let family = |is_ipv6: bool| {
            all.iter()
                .copied()
                .filter(|ip| ip.is_ipv6() == is_ipv6)
                .take(MAX_ADDRESSES)
                .collect()
        };
        Some(Self {
            preferred: family(is_ipv6),
            others: family(!is_ipv6),
        })
    }
}

impl ResolvedNames {
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns one IP address for a DNS name: the first one of the preferred IP family. Use it for names that refer to a single machine.
    pub fn get(&self, name: &str) -> Option<&IpAddr> {
        self.found.get(name)?.preferred.first()
    }

    /// Returns the preferred addresses of a name. Each is paired with an address of the other IP
    /// family, for clients that can try both.
    pub fn all(&self, name: &str) -> impl Iterator<Item = (IpAddr, Option<IpAddr>)> {
        self.found.get(name).into_iter().flat_map(|found| {
            let others = found.others.iter().copied().map(Some).cycle().chain(std::iter::repeat(None));
            found.preferred.iter().copied().zip(others)
        })
    }

    /// Whether the name of a server outside of the mesh did not resolve when it was last looked up.
    pub fn is_missing(&self, name: &str) -> bool {
        self.missing.contains(name)
    }

    /// Forgets the resolved names that are not in `wanted`, and the unresolved names that are not in `outside`.
    pub fn keep_only(&mut self, wanted: &BTreeSet<String>, outside: &BTreeSet<String>) {
        self.found.retain(|name, _| wanted.contains(name));
        self.missing.retain(|name| outside.contains(name));
    }

    /// Notes that the name of a server outside of the mesh resolves again.
    pub fn mark_resolved(&mut self, name: &str) {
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
            ResolvedAddresses {
                preferred: vec![address],
                others: Vec::new(),
            },
        );
    }

    pub fn set(&mut self, name: String, found: ResolvedAddresses) {
        self.found.insert(name, found);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolved_addresses_are_kept_and_paired_across_ip_families() {
        let choose = |all: &[&str]| {
            let found = ResolvedAddresses::choose(all.iter().map(|ip| ip.parse().unwrap()))?;
            let mut names = ResolvedNames::new();
            names.set("ingress".into(), found);
            let text = |(ip, other): (IpAddr, Option<IpAddr>)| other.map_or(ip.to_string(), |other| format!("{ip}+{other}"));
            Some(names.all("ingress").map(text).collect::<Vec<_>>().join(" "))
        };
        let both = "52.0.0.1+2001:db8::1 52.0.0.9+2001:db8::2";
        assert_eq!(choose(&["2001:db8::2", "2001:db8::1", "52.0.0.9", "52.0.0.1"]).unwrap(), both);
        assert_eq!(choose(&["::1", "127.0.0.1", "127.0.0.2"]).unwrap(), "127.0.0.1+::1 127.0.0.2+::1");
        assert_eq!(choose(&["fd00::2", "fd00::1", "fd00::2"]).unwrap(), "fd00::1 fd00::2");
        assert_eq!(choose(&["0.0.0.0", "::"]), None);
    }
}
