//! The settings of the `install` command, from flags or a file. This module also combines them with this machine's users, nameservers and
//! SSH ports.
//!
//! Flags are named as in `kumactl install transparent-proxy`. Keys in the file use underscores instead of dashes. Source: Kuma,
//! `app/kumactl/cmd/install/install_transparent_proxy.go`.
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use crate::machine::{MachineInspector, SocketProtocol};
use crate::ruleset::{DnsQueryFilter, DnsRedirectSettings, RulesetSettings, VIRTUAL_IPS};
use crate::values::{InterfaceName, IpNetwork, NumberRange, PortExclusion, PortRange, UnixUser, exclusions, subtract, union};

/// The default user of Kuma's sidecar: its id and its name.
const PROXY_ID: u32 = 5678;
const PROXY_NAME: &str = "kuma-dp";
/// The user that systemd-resolved runs as. Its queries are not redirected, because they would loop back to it.
const SYSTEM_RESOLVER: &str = "systemd-resolve";
/// The default SSH port. It is never redirected, even if another program listens on it.
const SSH: u16 = 22;

/// Settings of `install`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// The user, by name or id, that the sidecar runs as. Default: id 5678, or the user kuma-dp.
    pub kuma_dp_user: Option<UnixUser>,
    /// The sidecar's port for outbound connections. Default 15001.
    pub redirect_outbound_port: u16,
    /// Whether inbound connections are redirected. Default true.
    pub redirect_inbound: bool,
    /// The sidecar's port for inbound connections. Default 15006.
    pub redirect_inbound_port: u16,
    /// The ports that the application listens on. Only these inbound ports are redirected.
    pub inbound_ports: Vec<PortRange>,
    /// Redirect all outbound connections, as in a Pod. If `inbound_ports` is empty, also redirect all inbound connections. Default false.
    pub capture_all: bool,
    /// Redirect the ports of the SSH server too. This is safe in a Pod, where it locks nobody out. Default false.
    pub redirect_ssh: bool,
    /// Inbound ports that are not redirected.
    pub exclude_inbound_ports: Vec<PortRange>,
    /// Destination ports of outbound connections that are not redirected.
    pub exclude_outbound_ports: Vec<PortRange>,
    /// Source networks whose connections are not redirected.
    pub exclude_inbound_ips: Vec<IpNetwork>,
    /// Destination networks whose connections are not redirected.
    pub exclude_outbound_ips: Vec<IpNetwork>,
    /// Outbound ports that are not redirected for specific users. Each entry has the form `PROTOCOL:PORTS:USER`.
    #[serde(deserialize_with = "exclusions")]
    pub exclude_outbound_ports_for_uids: Vec<PortExclusion>,
    /// Network interfaces whose traffic is not redirected.
    pub exclude_interfaces: Vec<InterfaceName>,
    /// Redirect the DNS queries that are addressed to the nameservers in resolv.conf. They are redirected only while the sidecar's resolver
    /// runs. Default false.
    pub redirect_dns: bool,
    /// Redirect all DNS queries. Default false.
    pub redirect_all_dns_traffic: bool,
    /// The port of the sidecar's DNS resolver. Default 15053.
    pub redirect_dns_port: u16,
    /// The IP families to redirect. Default `dualstack`.
    pub ip_family_mode: CapturedIpFamilies,
    /// Ports of the SSH server that cannot be detected automatically.
    pub ssh_ports: BTreeSet<u16>,
    /// The ranges of the zone's setting `virtual_ips`. Default: 241.0.0.0/8, 242.0.0.0/8 and 243.0.0.0/8.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub virtual_ips: Vec<IpNetwork>,
    /// Source address of calls to virtual IPs. Default: the machine's own address.
    pub virtual_ip_source: Option<Ipv4Addr>,
    /// Additional sidecars on this machine.
    pub other_sidecars: Vec<ExtraSidecar>,
}

/// An additional sidecar on the same machine. It runs as the same user as the main sidecar.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ExtraSidecar {
    /// The ports that this sidecar's application listens on.
    pub inbound_ports: Vec<PortRange>,
    /// This sidecar's port for inbound connections.
    pub redirect_inbound_port: u16,
    /// The user ids that this sidecar's application runs as. Their outbound connections go to this sidecar.
    pub users: Vec<u32>,
    /// This sidecar's port for outbound connections.
    pub redirect_outbound_port: u16,
}

/// Which versions of IP are captured.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
#[value(rename_all = "lower")]
pub enum CapturedIpFamilies {
    /// IPv4 and IPv6.
    #[default]
    DualStack,
    /// Only IPv4.
    IPv4,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            kuma_dp_user: None,
            redirect_outbound_port: 15001,
            redirect_inbound: true,
            redirect_inbound_port: 15006,
            inbound_ports: Vec::new(),
            capture_all: false,
            redirect_ssh: false,
            exclude_inbound_ports: Vec::new(),
            exclude_outbound_ports: Vec::new(),
            exclude_inbound_ips: Vec::new(),
            exclude_outbound_ips: Vec::new(),
            exclude_outbound_ports_for_uids: Vec::new(),
            exclude_interfaces: Vec::new(),
            redirect_dns: false,
            redirect_all_dns_traffic: false,
            redirect_dns_port: 15053,
            ip_family_mode: CapturedIpFamilies::DualStack,
            ssh_ports: BTreeSet::new(),
            virtual_ips: Vec::new(),
            virtual_ip_source: None,
            other_sidecars: Vec::new(),
        }
    }
}

/// Why these settings cannot be used here.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error(
        "which ports does the application listen on? Give --inbound-ports 8080,9090, or --redirect-inbound=false if nobody calls it, or \
         --capture-all for every port, as in a Pod"
    )]
    NoInbound,
    #[error(
        "SSH listens on port {port}: it is never redirected, or you could lock yourself out. Let the application listen on another port"
    )]
    Ssh { port: u16 },
    #[error("port {port} is the sidecar's own: give the application another one, or the sidecar, by --redirect-inbound-port and the like")]
    Sidecars { port: u16 },
    #[error("port {port} is given for two purposes: inbound, outbound and DNS each need a port of their own")]
    SamePort { port: u16 },
    #[error("port {port} belongs to two sidecars")]
    TwoSidecars { port: u16 },
    #[error("a port is missing, or 0: ports are numbers from 1 to 65535")]
    NoPort,
    #[error("there is no user {name:?} on this machine: name the one that the sidecar runs as, by --kuma-dp-user")]
    NoUser { name: String },
    #[error(
        "which user does the sidecar run as? There is neither one with id {PROXY_ID} nor {PROXY_NAME:?}: give --kuma-dp-user, or make it with \
         `useradd --uid {PROXY_ID} --no-create-home --shell /usr/sbin/nologin {PROXY_NAME}`"
    )]
    NoDefaultUser,
    #[error("give only one of --redirect-dns and --redirect-all-dns-traffic")]
    TwoKindsOfDns,
    #[error(
        "--virtual-ips has {range}: give the ranges of the zone's setting virtual_ips, which are IPv4 with a prefix length from 8 to 16"
    )]
    VirtualIps { range: IpNetwork },
}

impl Config {
    /// Resolves the settings against this machine's users, nameservers and SSH ports.
    ///
    /// # Errors
    /// The settings contradict each other, or name a user that does not exist.
    pub fn resolve(&self, machine: &MachineInspector) -> Result<RulesetSettings, Error> {
        if self.redirect_dns && self.redirect_all_dns_traffic {
            return Err(Error::TwoKindsOfDns);
        }
        let is_valid = |range: &IpNetwork| range.is_ipv4() && (0xffff..=0x00ff_ffff).contains(&(range.span().last - range.span().first));
        if let Some(&range) = self.virtual_ips.iter().find(|range| !is_valid(range)) {
            return Err(Error::VirtualIps { range });
        }
        let ssh_ports = match self.redirect_ssh {
            true => BTreeSet::new(),
            false => {
                let mut ports = machine.ssh_ports();
                ports.extend(self.ssh_ports.iter().copied().chain([SSH]));
                ports
            }
        };
        let inbound = self.inbound(&ssh_ports)?;
        Ok(RulesetSettings {
            proxies: [self.proxy_user(machine)?].into(),
            outbound_port: self.redirect_outbound_port,
            outbound_ports_of_users: self.users(),
            inbound,
            capture_all: self.capture_all,
            virtual_ips: match self.virtual_ips.is_empty() {
                true => VIRTUAL_IPS.map(String::from).into(),
                false => self.virtual_ips.iter().map(IpNetwork::to_string).collect(),
            },
            ipv6: self.ip_family_mode == CapturedIpFamilies::DualStack,
            dns: self.dns(machine),
            ssh_ports,
            free_users: self.free_users(machine),
            free_user_ports: self.exclude_outbound_ports_for_uids.clone(),
            free_interfaces: self.exclude_interfaces.clone(),
            free_destinations: self.exclude_outbound_ips.clone(),
            free_outbound_ports: self.exclude_outbound_ports.clone(),
            free_sources: self.exclude_inbound_ips.clone(),
        })
    }

    /// Resolves the sidecar's user id, as Kuma does. A numeric id needs no account, as in a container.
    fn proxy_user(&self, machine: &MachineInspector) -> Result<u32, Error> {
        let Some(user) = &self.kuma_dp_user else {
            let by_id = machine.has_user(PROXY_ID).then_some(PROXY_ID);
            return by_id.or_else(|| machine.local_user(PROXY_NAME)).ok_or(Error::NoDefaultUser);
        };
        let known = user.id().or_else(|| machine.local_user(user.name()));
        known.or_else(|| machine.remote_user(user.name())).ok_or_else(|| Error::NoUser {
            name: user.name().to_owned(),
        })
    }

    /// Returns the inbound port ranges to redirect, without overlaps. Each range comes with the sidecar port that receives its connections.
    fn inbound(&self, ssh: &BTreeSet<u16>) -> Result<Vec<(PortRange, u16)>, Error> {
        let others = self.other_sidecars.iter();
        let mut listeners = vec![self.redirect_inbound_port, self.redirect_outbound_port, self.redirect_dns_port];
        // An additional sidecar uses its inbound port only if it has inbound ports to redirect, and its outbound port only if it has users.
        for other in others.clone() {
            listeners.extend((!other.inbound_ports.is_empty()).then_some(other.redirect_inbound_port));
            listeners.extend((!other.users.is_empty()).then_some(other.redirect_outbound_port));
        }
        let mut seen = BTreeSet::new();
        if let Some(&port) = listeners.iter().find(|port| !seen.insert(**port)) {
            return Err(if port == 0 { Error::NoPort } else { Error::SamePort { port } });
        }
        if seen.contains(&0) {
            return Err(Error::NoPort);
        }

        let mut captured: Vec<(PortRange, u16)> = Vec::new();
        if self.redirect_inbound && !self.inbound_ports.is_empty() {
            captured.extend(self.inbound_ports.iter().map(|ports| (*ports, self.redirect_inbound_port)));
        }
        captured.extend(others.flat_map(|other| other.inbound_ports.iter().map(|ports| (*ports, other.redirect_inbound_port))));
        let among = |port: &u16| captured.iter().any(|(ports, _)| ports.contains(*port));
        if let Some(&port) = ssh.iter().find(|port| among(port)) {
            return Err(Error::Ssh { port });
        }
        if let Some(&port) = seen.iter().find(|port| among(port)) {
            return Err(Error::Sidecars { port });
        }

        let mut left = Vec::new();
        let mut taken: Vec<NumberRange<u128>> = self.exclude_inbound_ports.iter().map(PortRange::widened).collect();
        let sidecars: BTreeSet<u16> = captured.iter().map(|(_, sidecar)| *sidecar).collect();
        let mut by_others: Vec<NumberRange<u128>> = Vec::new();
        for sidecar in sidecars {
            let own = captured
                .iter()
                .filter(|(_, port)| *port == sidecar)
                .map(|(ports, _)| ports.widened());
            for ports in union(own) {
                if let Some(other) = by_others
                    .iter()
                    .find(|other| other.first <= ports.last && ports.first <= other.last)
                {
                    return Err(Error::TwoSidecars {
                        port: narrow(other.first.max(ports.first)),
                    });
                }
                by_others.push(ports);
                left.extend(subtract(ports, taken.iter().copied()).into_iter().map(|ports| (ports, sidecar)));
            }
        }
        if self.redirect_inbound && self.inbound_ports.is_empty() {
            if !self.capture_all {
                return Err(Error::NoInbound);
            }
            taken.extend(by_others);
            taken.extend(ssh.iter().map(|port| NumberRange::of(*port).widened()));
            let all = NumberRange {
                first: 1,
                last: u128::from(u16::MAX),
            };
            left.extend(subtract(all, taken).into_iter().map(|ports| (ports, self.redirect_inbound_port)));
        }
        let narrowed = left.into_iter().map(|(ports, sidecar)| {
            let ports = NumberRange {
                first: narrow(ports.first),
                last: narrow(ports.last),
            };
            (ports, sidecar)
        });
        Ok(narrowed.collect())
    }

    /// Returns the local ports on which all sidecars receive redirected connections, inbound and outbound.
    pub(crate) fn sidecars(&self) -> BTreeSet<u16> {
        let others = self.other_sidecars.iter();
        let ports = others.flat_map(|other| [other.redirect_inbound_port, other.redirect_outbound_port]);
        ports.chain([self.redirect_inbound_port, self.redirect_outbound_port]).collect()
    }

    fn users(&self) -> BTreeMap<u32, u16> {
        let others = self.other_sidecars.iter();
        let users = others.flat_map(|other| other.users.iter().map(|user| (*user, other.redirect_outbound_port)));
        users.collect()
    }

    fn dns(&self, machine: &MachineInspector) -> DnsRedirectSettings {
        let capture = if self.redirect_all_dns_traffic {
            let free = self.exclude_outbound_ips.iter().copied();
            Some(DnsQueryFilter::AllBut(free.map(Into::into).collect()))
        } else {
            self.redirect_dns.then(|| DnsQueryFilter::To(machine.nameservers()))
        };
        DnsRedirectSettings {
            port: self.redirect_dns_port,
            capture,
            // In a Pod, redirect DNS from the start. The Pod's containers lack the Linux capability that is needed to turn on DNS
            // redirection later.
            at_once: machine.listens(SocketProtocol::Udp, self.redirect_dns_port) || self.capture_all && !machine.has_systemd(),
        }
    }

    /// Returns the users whose traffic is not redirected. The only such user is that of systemd-resolved, which queries the nameservers for
    /// applications. Without systemd, as in a container, the set is empty, because the same user id may belong to an application.
    fn free_users(&self, machine: &MachineInspector) -> BTreeSet<u32> {
        let resolver = machine.has_systemd().then(|| machine.local_user(SYSTEM_RESOLVER));
        resolver.flatten().into_iter().collect()
    }
}

/// Converts a port number from `u128` back to `u16`.
fn narrow(port: u128) -> u16 {
    u16::try_from(port).unwrap_or(u16::MAX)
}

#[cfg(test)]
mod tests;
