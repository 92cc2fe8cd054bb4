//! Reads this machine's state: users, nameservers, addresses, routes, open ports and the permission to change its network.
//!
//! All paths are below one root folder, which is `/` except in tests.
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

use crate::ruleset::{CAPTURE_MARK, PROBE_ROUTE, ROUTE_METRIC, VIRTUAL_IPS};
use crate::tools::ToolInvocation;

mod sockets;
mod ssh;

pub use sockets::SocketProtocol;

/// Maximum size of a file that is read.
const MAX_BYTES: u64 = 64 * 1024 * 1024;
/// The bit of CAP_NET_ADMIN in a set of capabilities (`linux/capability.h`).
const NET_ADMIN: u32 = 12;
/// The IPv6 source address from which the sidecar forwards inbound connections to the application (Kuma's "inbound passthrough"). For IPv4
/// it is 127.0.0.6, which the rules translate (`ursa.nft`).
pub const PASSTHROUGH6: &str = "::6";

/// Read access to a machine's state, through its files.
#[derive(Clone, Debug)]
pub struct MachineInspector {
    root: PathBuf,
    /// If not empty, overrides the nameservers of resolv.conf.
    nameservers: Vec<IpAddr>,
}

impl Default for MachineInspector {
    fn default() -> Self {
        Self::at("/")
    }
}

impl MachineInspector {
    /// The machine whose files are below `root`.
    pub fn at(root: impl Into<PathBuf>) -> Self {
        Self {
            root: root.into(),
            nameservers: Vec::new(),
        }
    }

    /// Overrides the nameservers of resolv.conf. The agent of the CNI plugin needs this: it runs in a Pod's network namespace, but does not see the
    /// Pod's files.
    #[must_use]
    pub fn with_nameservers(self, nameservers: Vec<IpAddr>) -> Self {
        Self { nameservers, ..self }
    }

    /// The text of a file, empty if it cannot be read.
    fn read(&self, path: impl AsRef<Path>) -> String {
        let bytes = ursa_runtime::fs::read_bounded(&self.root.join(path), MAX_BYTES);
        bytes.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default()
    }

    /// Whether this process may change the network.
    pub fn may_change_network(&self) -> bool {
        let status = self.read("proc/self/status");
        let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
        let set = effective.and_then(|set| u64::from_str_radix(set.trim(), 16).ok());
        set.is_some_and(|set| set >> NET_ADMIN & 1 == 1)
    }

    /// The id of a user who is in /etc/passwd.
    pub fn local_user(&self, name: &str) -> Option<u32> {
        let passwd = self.read("etc/passwd");
        passwd.lines().find_map(|line| {
            let mut fields = line.split(':');
            let found = fields.next() == Some(name);
            fields.nth(1).filter(|_| found)?.parse().ok()
        })
    }

    /// Whether a user in /etc/passwd has this id.
    pub fn has_user(&self, id: u32) -> bool {
        let passwd = self.read("etc/passwd");
        passwd.lines().any(|line| line.split(':').nth(2) == Some(&id.to_string()))
    }

    /// Looks up a user of a directory service, with the program `id`.
    pub fn remote_user(&self, name: &str) -> Option<u32> {
        let found = ToolInvocation::new("id", &["-u", "--", name]).run().ok()?;
        found.trim().parse().ok()
    }

    /// Returns the nameservers of resolv.conf. If there are none, returns localhost, which the resolver library then uses.
    pub fn nameservers(&self) -> Vec<IpAddr> {
        if !self.nameservers.is_empty() {
            return self.nameservers.clone();
        }
        let text = self.read("etc/resolv.conf");
        let servers = text.lines().filter_map(|line| {
            let mut words = line.split_whitespace();
            let address = words.next().filter(|word| *word == "nameserver").and(words.next())?;
            // A link-local address names its interface: fe80::1%eth0.
            address.split('%').next()?.parse().ok()
        });
        let mut found: Vec<IpAddr> = Vec::new();
        for server in servers {
            if !found.contains(&server) {
                found.push(server);
            }
        }
        if found.is_empty() {
            found.push(Ipv4Addr::LOCALHOST.into());
        }
        found
    }

    /// Whether systemd manages this machine. It does not in a container.
    pub fn has_systemd(&self) -> bool {
        self.root.join("run/systemd/system").is_dir()
    }

    /// Whether this process is in the network namespace of process 1. Returns `None` if it may not know.
    pub fn has_network_of_init(&self) -> Option<bool> {
        let namespace = |process: &str| self.root.join(format!("proc/{process}/ns/net")).read_link().ok();
        Some(namespace("1")? == namespace("self")?)
    }

    /// Whether the loopback interface has an IPv6 address; otherwise IPv6 is off.
    pub fn has_ipv6(&self) -> bool {
        self.addresses6().any(|(_, interface)| interface == "lo")
    }

    /// Whether the loopback interface has the address `::6`. The sidecar uses it as source address when it connects to the application over
    /// IPv6.
    pub fn has_passthrough6(&self) -> bool {
        let mut addresses = self.addresses6();
        addresses.any(|(address, interface)| interface == "lo" && address == 6)
    }

    /// Whether the network is up and has only IPv6, apart from loopback.
    pub fn lacks_ipv4(&self) -> bool {
        let routes = self.read("proc/net/route");
        let mut interfaces = routes.lines().skip(1).filter_map(|line| line.split_whitespace().next());
        let is_global = |address: u128| address >> 118 != 0xfe80 >> 6;
        !interfaces.any(|name| name != "lo") && self.addresses6().any(|(address, name)| name != "lo" && is_global(address))
    }

    /// Returns this machine's IPv6 addresses, each with the name of its interface. Source: `if6_seq_show` in Linux, `net/ipv6/addrconf.c`.
    fn addresses6(&self) -> impl Iterator<Item = (u128, String)> {
        let text = self.read("proc/net/if_inet6");
        let lines: Vec<_> = text
            .lines()
            .filter_map(|line| {
                let mut words = line.split_whitespace();
                let address = u128::from_str_radix(words.next()?, 16).ok()?;
                Some((address, words.last()?.to_owned()))
            })
            .collect();
        lines.into_iter()
    }

    /// The ranges of virtual IPs that have a route over the loopback interface.
    pub fn routed(&self) -> BTreeSet<String> {
        let ours = |(range, is_marked): (String, bool)| (is_marked || VIRTUAL_IPS.contains(&range.as_str())).then_some(range);
        self.loopback_routes().into_iter().filter_map(ours).collect()
    }

    /// Whether a connection to 243.255.255.254, by which a sidecar tests the rules, stays on this machine.
    pub fn routes_probe(&self) -> bool {
        self.routed()
            .iter()
            .any(|range| [VIRTUAL_IPS[2], PROBE_ROUTE].contains(&range.as_str()))
    }

    /// Whether all outbound connections are redirected. This needs no privileges.
    pub fn captures_all(&self) -> bool {
        self.loopback_routes().iter().any(|(range, _)| range == CAPTURE_MARK)
    }

    /// Returns the destinations of the IPv4 routes over the loopback interface, each with whether it has [`ROUTE_METRIC`].
    fn loopback_routes(&self) -> Vec<(String, bool)> {
        let destination = |line: &str| {
            let words: Vec<_> = line.split_whitespace().collect();
            words.first().filter(|interface| **interface == "lo")?;
            let number = |at: usize| words.get(at).and_then(|word| u32::from_str_radix(word, 16).ok());
            // The kernel prints the network-order bytes as a native-endian number.
            let range = format!("{}/{}", IpAddr::from(number(1)?.to_ne_bytes()), number(7)?.count_ones());
            Some((range, words.get(6) == Some(&ROUTE_METRIC)))
        };
        self.read("proc/net/route").lines().filter_map(destination).collect()
    }

    /// Whether iptables-legacy has this table on this machine. `family` is `ip` or `ip6`.
    pub(crate) fn has_legacy(&self, table: &str, family: &str) -> bool {
        self.read(format!("proc/net/{family}_tables_names"))
            .lines()
            .any(|name| name == table)
    }

    /// Returns the ports that an SSH server listens on or is configured for. Without root, only the configured ports are found.
    pub fn ssh_ports(&self) -> BTreeSet<u16> {
        ssh::ports(self)
    }

    /// Whether a socket listens on this port.
    pub fn listens(&self, protocol: SocketProtocol, port: u16) -> bool {
        let sockets = sockets::all(self, protocol);
        sockets.iter().any(|socket| socket.port == port && socket.is_listening(protocol))
    }

    /// Counts the open TCP connections whose local port is in `ports`.
    pub fn connections(&self, ports: &BTreeSet<u16>) -> usize {
        let sockets = sockets::all(self, SocketProtocol::Tcp);
        let open = sockets
            .iter()
            .filter(|socket| socket.is_connected() && ports.contains(&socket.port));
        open.count()
    }
}

#[cfg(test)]
mod tests;
