//! Reports the installed redirection, as text or JSON.
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::Serialize;

use crate::conflicts;
use crate::firewall::{self, BlockedPort};
use crate::host::{Error, RedirectInstaller};
use crate::ruleset::note;
use crate::table::Table;
use crate::values::{AddressRange, IpNetwork, PortRange, subtract};

/// Whether connections are redirected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum RedirectState {
    /// Nothing is redirected.
    Absent,
    /// New connections are not redirected, but some are still open through the sidecar.
    Draining,
    /// The table is installed and unchanged.
    Installed,
    /// Somebody changed the table.
    Altered,
}

/// The state of the redirection on this machine.
#[derive(Clone, Debug, Serialize)]
pub struct RedirectReport {
    /// Whether the redirection is installed.
    pub state: RedirectState,
    /// The redirected inbound ports, each with the sidecar port that receives its connections.
    pub inbound: BTreeMap<String, u16>,
    /// The destination networks whose outbound connections are redirected.
    pub outbound: Vec<String>,
    /// The sidecar's port for outbound connections.
    pub outbound_port: Option<u16>,
    /// Outbound ports of additional sidecars, by the user id of their application.
    pub outbound_port_of_users: BTreeMap<String, u16>,
    /// The nameservers whose DNS queries are redirected to the sidecar's resolver.
    pub dns: Vec<String>,
    /// The port of the sidecar's DNS resolver.
    pub dns_port: Option<u16>,
    /// Whether DNS will be redirected once the resolver runs.
    pub dns_wanted: bool,
    /// The traffic that is excluded from the redirection. Each key is the name of the setting that excludes it.
    pub left_alone: BTreeMap<&'static str, Vec<String>>,
    /// Whether the redirection survives a reboot.
    pub persistent: bool,
    /// The problems that were found, each with its remedy.
    pub problems: Vec<String>,
}

/// The nftables sets that exclude traffic from the redirection. Each entry has the set's name, the setting that fills the set, and a
/// description for the report.
const LEFT_ALONE: [(&str, &str, &str); 10] = [
    ("ssh", "ssh_ports", "inbound to SSH, port"),
    ("free_from4", "exclude_inbound_ips", "inbound from"),
    ("free_from6", "exclude_inbound_ips", "inbound from"),
    ("free_to4", "exclude_outbound_ips", "outbound to"),
    ("free_to6", "exclude_outbound_ips", "outbound to"),
    ("free_to_ports", "exclude_outbound_ports", "outbound to port"),
    (
        "free_user_ports",
        "exclude_outbound_ports_for_uids",
        "outbound of user . protocol . port",
    ),
    ("free_interfaces", "exclude_interfaces", "everything on interface"),
    ("free_users", "users", "outbound of user"),
    ("proxies", "sidecar_users", "outbound of the sidecar, user"),
];

impl RedirectReport {
    /// Inspects this machine.
    ///
    /// # Errors
    /// The table cannot be read. Reading it requires root.
    pub fn of(host: &RedirectInstaller) -> Result<Self, Error> {
        let table = host.table()?;
        let persistent = host.files.exist();
        let mut report = match &table {
            None => Self::new(RedirectState::Absent),
            Some(table) if table.is_off() => Self::new(RedirectState::Draining),
            Some(table) => Self::of_table(table),
        };
        report.persistent = persistent;
        report.problems = report.find_problems(host, table.as_ref());
        Ok(report)
    }

    fn new(state: RedirectState) -> Self {
        Self {
            state,
            inbound: BTreeMap::new(),
            outbound: Vec::new(),
            outbound_port: None,
            outbound_port_of_users: BTreeMap::new(),
            dns: Vec::new(),
            dns_port: None,
            dns_wanted: false,
            left_alone: BTreeMap::new(),
            persistent: false,
            problems: Vec::new(),
        }
    }

    fn of_table(table: &Table) -> Self {
        let entries = |map: &str| table.map(map).map(|(key, port)| (key.to_owned(), port)).collect::<BTreeMap<_, _>>();
        let mut left_alone: BTreeMap<&'static str, Vec<String>> = BTreeMap::new();
        for (set, setting, _) in LEFT_ALONE {
            let elements = table.set(set);
            if !elements.is_empty() {
                left_alone.entry(setting).or_default().extend_from_slice(elements);
            }
        }
        Self {
            inbound: entries("ports"),
            outbound: table.both("to4", "to6"),
            outbound_port: entries("outbound").remove("tcp"),
            outbound_port_of_users: entries("users"),
            dns: table.both("dns4", "dns6"),
            dns_port: entries("resolver").remove("udp"),
            dns_wanted: table.has_note(note::DNS),
            left_alone,
            ..Self::new(if table.is_altered() {
                RedirectState::Altered
            } else {
                RedirectState::Installed
            })
        }
    }

    fn find_problems(&self, host: &RedirectInstaller, table: Option<&Table>) -> Vec<String> {
        let mut problems = Vec::new();
        let is_in_force = matches!(self.state, RedirectState::Installed | RedirectState::Altered);
        let spans = |ranges: &[String]| {
            Vec::from_iter(
                ranges
                    .iter()
                    .filter_map(|range| range.parse::<AddressRange>().ok())
                    .map(|range| range.span),
            )
        };
        let routed = spans(&Vec::from_iter(host.machine.routed()));
        let mut wanted = table.into_iter().flat_map(|table| spans(table.set("virtual_ips")));
        let lacks_route = routed.is_empty() || wanted.any(|range| !subtract(range, routed.iter().copied()).is_empty());
        if self.state == RedirectState::Absent && self.persistent {
            problems.push(format!(
                "it should be redirected, as {} says, but the table is missing, which `nft flush ruleset` does: run `systemctl restart ursa-redirect`",
                host.files.unit().display()
            ));
        }
        if self.state == RedirectState::Altered {
            problems.push("somebody changed the table `inet ursa`: `install` writes it anew".to_owned());
        }
        if is_in_force && lacks_route {
            problems.push("virtual IPs have no route over lo, so calls to the mesh fail: `install` adds it".to_owned());
        }
        let has_passthrough6 = host.machine.has_passthrough6() || !host.machine.has_ipv6();
        if is_in_force && !has_passthrough6 && table.is_some_and(|table| table.set("families").len() > 1) {
            problems.push("lo lacks the address ::6, so inbound calls over IPv6 fail: `install` adds it".to_owned());
        }
        let captured: Vec<PortRange> = self.inbound.keys().filter_map(|ports| ports.parse().ok()).collect();
        if is_in_force {
            let sidecars = self.inbound.values().copied().collect();
            problems.extend(conflicts::find(&host.tools, &host.machine, &captured));
            let closed = firewall::closed(&host.tools, &host.machine, &BTreeSet::new(), &sidecars);
            problems.extend(closed.into_iter().map(|BlockedPort { port, place, remedy }| {
                format!(
                    "the firewall in {place} drops redirected inbound connections, which it sees at port {port}. Let them in: `{remedy}`, and keep \
                     that rule where the firewall has its others"
                )
            }));
        }
        problems
    }
}

impl fmt::Display for RedirectReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.state {
            RedirectState::Absent => writeln!(f, "Nothing is redirected on this machine.")?,
            RedirectState::Draining => writeln!(
                f,
                "No new connection is redirected. The table is kept for old ones: `uninstall` removes it when they have ended."
            )?,
            RedirectState::Installed | RedirectState::Altered => self.write_rules(f)?,
        }
        if self.state != RedirectState::Absent || self.persistent {
            let after = if self.persistent {
                "it is installed again"
            } else {
                "it is gone; `install --persist` keeps it"
            };
            writeln!(f, "\nAfter a reboot {after}.")?;
        }
        for problem in &self.problems {
            writeln!(f, "\nproblem: {problem}")?;
        }
        Ok(())
    }
}

impl RedirectReport {
    fn write_rules(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let port = |port: Option<u16>| port.map_or("?".to_owned(), |port| port.to_string());
        writeln!(f, "Redirected to the sidecar:")?;
        if self.inbound.is_empty() {
            writeln!(f, "  inbound    nothing")?;
        }
        for (ports, sidecar) in &self.inbound {
            writeln!(f, "  inbound    TCP to port {ports} -> {sidecar}")?;
        }
        let everywhere = IpNetwork::ALL4.to_string();
        let outbound = if self.outbound.contains(&everywhere) {
            "everywhere".to_owned()
        } else {
            format!("the mesh's virtual IPs ({})", self.outbound.join(", "))
        };
        writeln!(f, "  outbound   TCP to {outbound} -> {}", port(self.outbound_port))?;
        for (user, sidecar) in &self.outbound_port_of_users {
            writeln!(f, "  outbound   TCP of user {user} to these destinations -> {sidecar}")?;
        }
        match (self.dns.is_empty(), self.dns_wanted) {
            (false, _) => writeln!(f, "  DNS        to {} -> {}", self.dns.join(", "), port(self.dns_port))?,
            (true, true) => writeln!(f, "  DNS        not yet: `dns on` begins it once the resolver runs")?,
            (true, false) => writeln!(f, "  DNS        nothing")?,
        }
        writeln!(f, "\nLeft alone:")?;
        for (setting, which) in &self.left_alone {
            let meaning = LEFT_ALONE.iter().find(|(_, name, _)| name == setting);
            let (_, _, what) = meaning.copied().unwrap_or_default();
            writeln!(f, "  {what} {}", which.join(", "))?;
        }
        Ok(())
    }
}
