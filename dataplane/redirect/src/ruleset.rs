//! Builds nft scripts from the settings. This module does no I/O.
//!
//! The rules are constant (`ursa.nft`), and the settings become elements of its sets and maps. Each script is one transaction, and can be loaded any
//! number of times.
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Display, Write};
use std::net::IpAddr;

use crate::values::{AddressRange, InterfaceName, IpNetwork, NumberRange, PROTOCOLS, PortExclusion, PortRange, subtract, union};

/// The name of Ursa's nftables table, in the family `inet`.
pub const TABLE: &str = "ursa";
/// The default ranges of virtual IPs, which are Kuma's: for MeshService, MeshExternalService and MeshMultiZoneService, in this order.
pub const VIRTUAL_IPS: [&str; 3] = ["241.0.0.0/8", "242.0.0.0/8", "243.0.0.0/8"];
/// A route that exists while all outbound connections are redirected. It tells that to the sidecar, which may not read nftables. No host
/// has this address, so it changes the path of no packet.
pub(crate) const CAPTURE_MARK: &str = "241.0.0.0/32";

/// The route for the address by which a sidecar tests the rules and at which applications see their callers, if no default range holds it.
pub(crate) const PROBE_ROUTE: &str = "243.255.255.254/32";
/// The metric that marks a route as ours, if its range is not in [`VIRTUAL_IPS`].
pub(crate) const ROUTE_METRIC: &str = "5678";
/// The kernel modules that the rules need.
pub const MODULES: &str = "nf_tables nft_chain_nat nft_redir nft_nat nft_ct";

const FIB: &str = include_str!("fib.nft");
const ADDRESSES: &str = include_str!("addresses.nft");
const RULES: &str = include_str!("ursa.nft");
/// The nft script that adds the rules for the published ports of containers to the table.
pub(crate) const PUBLISHED: &str = include_str!("published.nft");
const OFF: &str = include_str!("off.nft");
const REFUSE: &str = include_str!("refuse.nft");

/// Marker strings that this program stores in the nftables set `notes`, to record its own state.
pub(crate) mod note {
    /// Marks that DNS queries must be redirected as soon as the sidecar's resolver runs.
    pub(crate) const DNS: &str = "dns";
    /// DNS queries to every address are redirected, not only those to the nameservers.
    pub(crate) const ALL_DNS: &str = "dns-all";
    /// Redirection has ended; the table only serves connections that are still open.
    pub(crate) const OFF: &str = "off";
    /// Prefixes of two marker strings in the nftables set `notes`. `SUM` precedes the checksum of the table as it was installed. `VERSION`
    /// precedes the version of nft whose listing was checksummed.
    pub(crate) const SUM: &str = "sum-";
    pub(crate) const VERSION: &str = "nft-";
}

/// The settings for the nftables table: which traffic is redirected, to which ports, and the exceptions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RulesetSettings {
    /// The user ids that the sidecar and its DNS resolver run as. Traffic from these users is never redirected.
    pub proxies: BTreeSet<u32>,
    /// The sidecar's port for outbound connections.
    pub outbound_port: u16,
    /// Outbound ports of additional sidecars on this machine, by the user id of their application.
    pub outbound_ports_of_users: BTreeMap<u32, u16>,
    /// The inbound port ranges to redirect, without overlaps. Each range comes with the sidecar port that receives its connections.
    pub inbound: Vec<(PortRange, u16)>,
    /// Whether all outbound connections are redirected, and not only those to virtual IPs.
    pub capture_all: bool,
    /// The ranges of virtual IPs, such as `241.0.0.0/8`.
    pub virtual_ips: Vec<String>,
    /// Whether IPv6 traffic is redirected.
    pub ipv6: bool,
    /// The redirection of DNS queries.
    pub dns: DnsRedirectSettings,
    /// Ports of the SSH server, besides 22.
    pub ssh_ports: BTreeSet<u16>,
    /// Users whose connections and DNS queries are not redirected.
    pub free_users: BTreeSet<u32>,
    /// Outbound ports that are not redirected for some users.
    pub free_user_ports: Vec<PortExclusion>,
    /// Interfaces whose traffic is not redirected.
    pub free_interfaces: Vec<InterfaceName>,
    /// Destinations of outbound connections that are not redirected.
    pub free_destinations: Vec<IpNetwork>,
    /// Ports of outbound connections that are not redirected.
    pub free_outbound_ports: Vec<PortRange>,
    /// Callers whose connections reach the application directly.
    pub free_sources: Vec<IpNetwork>,
}

/// The settings for DNS queries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DnsRedirectSettings {
    /// The port of the sidecar's DNS resolver.
    pub port: u16,
    /// The queries that the resolver receives once it runs. `None` if DNS is not redirected.
    pub capture: Option<DnsQueryFilter>,
    /// Whether DNS is redirected from the start. Otherwise [`dns_on`] turns it on when the resolver runs.
    pub at_once: bool,
}

/// Selects DNS queries by their destination.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DnsQueryFilter {
    /// Queries to these nameservers.
    To(Vec<IpAddr>),
    /// All queries except to these addresses.
    AllBut(Vec<AddressRange>),
}

impl DnsQueryFilter {
    fn destinations(&self, of_ipv4: bool) -> Vec<String> {
        match self {
            Self::To(nameservers) => {
                let of_family = nameservers.iter().filter(|address| address.is_ipv4() == of_ipv4);
                of_family.map(ToString::to_string).collect()
            }
            Self::AllBut(free) => {
                let all = if of_ipv4 { IpNetwork::ALL4 } else { IpNetwork::ALL6 };
                let free = free.iter().filter(|free| free.is_ipv4 == of_ipv4);
                let left = subtract(all.span(), free.map(|free| free.span));
                left.into_iter()
                    .map(|span| AddressRange { is_ipv4: of_ipv4, span }.to_string())
                    .collect()
            }
        }
    }
}

/// Returns the nft script that installs the whole table. With the machine's `own` addresses, the rules need only [`MODULES`]. Without them,
/// they also need `nft_fib_inet`.
pub fn ruleset(settings: &RulesetSettings, own: Option<&[IpAddr]>) -> String {
    let mut text = [RULES, if own.is_some() { ADDRESSES } else { FIB }].concat();
    text.push('\n');
    let mut add = |set: &str, elements: Vec<String>| fill(&mut text, set, elements);
    add("proxies", texts(&settings.proxies));
    for (map, port) in [("outbound", settings.outbound_port), ("resolver", settings.dns.port)] {
        add(map, vec![format!("tcp : {port}"), format!("udp : {port}")]);
    }
    let users = settings.outbound_ports_of_users.iter();
    add("users", users.map(|(user, port)| format!("{user} : {port}")).collect());
    let ports = settings.inbound.iter();
    add("ports", ports.map(|(ports, port)| format!("{ports} : {port}")).collect());
    let families: &[&str] = if settings.ipv6 { &["ipv4", "ipv6"] } else { &["ipv4"] };
    add("families", texts(families));
    if settings.capture_all {
        add("to4", texts([IpNetwork::ALL4]));
        add("to6", texts([IpNetwork::ALL6]));
    } else {
        add("to4", texts(&settings.virtual_ips));
    }
    add("virtual_ips", texts(&settings.virtual_ips));
    add("own4", texts(own.into_iter().flatten().filter(|address| address.is_ipv4())));
    add("own6", texts(own.into_iter().flatten().filter(|address| address.is_ipv6())));
    add("ssh", texts(&settings.ssh_ports));
    add("free_users", texts(&settings.free_users));
    add("free_user_ports", concatenations(&settings.free_user_ports));
    let interfaces = settings.free_interfaces.iter();
    add("free_interfaces", interfaces.map(|name| format!("\"{name}\"")).collect());
    for (four, six, networks) in [
        ("free_to4", "free_to6", &settings.free_destinations),
        ("free_from4", "free_from6", &settings.free_sources),
    ] {
        let of_family = |of_ipv4: bool| texts(networks.iter().filter(|network| network.is_ipv4() == of_ipv4));
        add(four, of_family(true));
        add(six, of_family(false));
    }
    add("free_to_ports", texts(&settings.free_outbound_ports));
    if let Some(queries) = &settings.dns.capture {
        let all = matches!(queries, DnsQueryFilter::AllBut(_)).then_some(note::ALL_DNS);
        add(
            "notes",
            [note::DNS].into_iter().chain(all).map(|note| format!("\"{note}\"")).collect(),
        );
        if settings.dns.at_once {
            fill_dns(&mut text, queries);
        }
    }
    text
}

/// Converts the port exclusions of users to elements of an nftables set. The elements do not overlap, because the kernel rejects
/// overlapping elements.
fn concatenations(exclusions: &[PortExclusion]) -> Vec<String> {
    let users = exclusions.iter().map(|rule| rule.users);
    // Split the user ids into ranges at the exclusions' bounds. Within one such range, the same exclusions apply to every user.
    let bounds: BTreeSet<u64> = users
        .flat_map(|users| [u64::from(users.first), u64::from(users.last) + 1])
        .collect();
    let mut elements = Vec::new();
    for (&first, &next) in bounds.iter().zip(bounds.iter().skip(1)) {
        let users = NumberRange { first, last: next - 1 };
        let mine = || {
            let holds = |rule: &&PortExclusion| u64::from(rule.users.first) <= first && first <= u64::from(rule.users.last);
            exclusions.iter().filter(holds)
        };
        for protocol in PROTOCOLS {
            let ports = mine()
                .filter(|rule| rule.protocols.contains(&protocol))
                .flat_map(|rule| &rule.ports);
            let merged = union(ports.map(|ports| ports.widened())).into_iter();
            elements.extend(merged.map(|ports| format!("{users} . {protocol} . {ports}")));
        }
    }
    elements
}

/// Returns the nft script that redirects exactly these DNS queries. The table must exist.
pub fn dns_on(queries: &DnsQueryFilter) -> String {
    let mut text = dns_off();
    fill_dns(&mut text, queries);
    text
}

/// Returns the nft script that stops redirecting DNS queries. The table must exist.
pub fn dns_off() -> String {
    format!("flush set inet {TABLE} dns4\nflush set inet {TABLE} dns6\n")
}

fn fill_dns(text: &mut String, queries: &DnsQueryFilter) {
    fill(text, "dns4", queries.destinations(true));
    fill(text, "dns6", queries.destinations(false));
}

/// Returns the nft script that stops redirecting new connections. Open connections to the ports in `sidecars` continue. New connections
/// to the ranges in `refused` are rejected at once; that needs the kernel's reject module.
pub fn off(sidecars: &BTreeSet<u16>, refused: &BTreeSet<String>) -> String {
    let mut text = OFF.to_owned();
    fill(&mut text, "sidecars", texts(sidecars));
    if !refused.is_empty() {
        text += REFUSE;
        fill(&mut text, "virtual_ips", texts(refused));
    }
    text
}

/// Returns the nft script that removes the table, if it exists.
pub fn delete() -> String {
    format!("table inet {TABLE}\ndelete table inet {TABLE}\n")
}

/// Returns the nft script that adds marker strings to the set `notes` of Ursa's table.
pub(crate) fn add_notes(notes: &[String]) -> String {
    let mut text = String::new();
    fill(&mut text, "notes", notes.iter().map(|note| format!("\"{note}\"")).collect());
    text
}

fn texts(items: impl IntoIterator<Item = impl Display>) -> Vec<String> {
    items.into_iter().map(|item| item.to_string()).collect()
}

fn fill(text: &mut String, set: &str, elements: Vec<String>) {
    if !elements.is_empty() {
        // Writing to a String cannot fail.
        let _ = writeln!(text, "add element inet {TABLE} {set} {{ {} }}", elements.join(", "));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings() -> RulesetSettings {
        RulesetSettings {
            proxies: [5678].into(),
            outbound_port: 15001,
            outbound_ports_of_users: BTreeMap::new(),
            inbound: vec![("8080".parse().unwrap(), 15006)],
            capture_all: false,
            virtual_ips: texts(VIRTUAL_IPS),
            ipv6: true,
            dns: DnsRedirectSettings {
                port: 15053,
                capture: None,
                at_once: false,
            },
            ssh_ports: BTreeSet::new(),
            free_users: BTreeSet::new(),
            free_user_ports: Vec::new(),
            free_interfaces: Vec::new(),
            free_destinations: Vec::new(),
            free_outbound_ports: Vec::new(),
            free_sources: Vec::new(),
        }
    }

    fn elements(text: &str) -> Vec<&str> {
        let lines = text.lines().filter_map(|line| line.strip_prefix("add element inet ursa "));
        lines.collect()
    }

    #[test]
    fn machine_captures_only_the_mesh() {
        assert_eq!(
            elements(&ruleset(&settings(), None)),
            [
                "proxies { 5678 }",
                "outbound { tcp : 15001, udp : 15001 }",
                "resolver { tcp : 15053, udp : 15053 }",
                "ports { 8080 : 15006 }",
                "families { ipv4, ipv6 }",
                "to4 { 241.0.0.0/8, 242.0.0.0/8, 243.0.0.0/8 }",
                "virtual_ips { 241.0.0.0/8, 242.0.0.0/8, 243.0.0.0/8 }",
            ]
        );
    }

    #[test]
    fn dns_is_redirected_only_once_the_resolver_runs() {
        let mut settings = settings();
        settings.dns.capture = Some(DnsQueryFilter::To(vec!["10.0.0.2".parse().unwrap(), "fd00::2".parse().unwrap()]));
        let text = ruleset(&settings, None);
        assert!(text.contains("notes { \"dns\" }") && !elements(&text).iter().any(|line| line.starts_with("dns")));
        settings.dns.at_once = true;
        assert!(elements(&ruleset(&settings, None)).ends_with(&["dns4 { 10.0.0.2 }", "dns6 { fd00::2 }"]));

        let all = dns_on(&DnsQueryFilter::AllBut(vec!["10.0.0.0/8".parse().unwrap()]));
        assert!(all.starts_with("flush set inet ursa dns4\nflush set inet ursa dns6\n"));
        assert_eq!(
            elements(&all),
            [
                "dns4 { 0.0.0.0-9.255.255.255, 11.0.0.0-255.255.255.255 }",
                "dns6 { ::-ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff }"
            ]
        );
    }

    #[test]
    fn exclusions_become_nftables_set_elements() {
        let mut settings = settings();
        settings.ipv6 = false;
        settings.capture_all = true;
        settings.free_user_ports = vec!["tcp:53,80-81:106-108".parse().unwrap(), "81-82:108-109".parse().unwrap()];
        settings.free_interfaces = vec!["wg0".parse().unwrap()];
        settings.free_destinations = vec!["10.0.0.0/8".parse().unwrap(), "fd00::/8".parse().unwrap()];
        let text = ruleset(&settings, None);
        for line in [
            "families { ipv4 }",
            "to4 { 0.0.0.0/0 }",
            "free_user_ports { 106-107 . tcp . 53, 106-107 . tcp . 80-81, 108 . tcp . 53, 108 . tcp . 80-82, 108 . udp . 81-82, \
                109 . tcp . 81-82, 109 . udp . 81-82 }",
            "free_interfaces { \"wg0\" }",
            "free_to4 { 10.0.0.0/8 }",
            "free_to6 { fd00::/8 }",
        ] {
            assert!(elements(&text).contains(&line), "{line} is missing:\n{text}");
        }
    }
}
