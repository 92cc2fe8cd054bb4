//! Installs and uninstalls the redirection on this machine, and turns DNS redirection on and off.
//!
//! A change is applied completely or not at all. Uninstalling breaks no connection. New connections reach the service directly, and the
//! nftables table can be removed once the sidecar has no open connections.
use std::net::Ipv4Addr;
use std::path::Path;

use crate::config::{self, Config};
use crate::machine::{MachineInspector, PASSTHROUGH6, SocketProtocol};
use crate::persist::SystemdFiles;
use crate::plan::{self, InstallStep};
use crate::ruleset::{self, CAPTURE_MARK, PROBE_ROUTE, ROUTE_METRIC, RulesetSettings, VIRTUAL_IPS};
use crate::table::Table;
use crate::tools::{self, NetworkTools, ToolInvocation};
use crate::values::UnixUser;

/// The address that a machine with only IPv6 gets on its loopback interface. Virtual IPs are IPv4, and with `AI_ADDRCONFIG` glibc asks for
/// such addresses only if the machine has one besides 127.0.0.1. Source: glibc, `sysdeps/unix/sysv/linux/check_pf.c`.
const SECOND_LOOPBACK: &str = "127.0.0.6/32";

/// The error of an operation that changes the redirection.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Config(#[from] config::Error),
    #[error(transparent)]
    Plan(#[from] plan::Error),
    #[error(transparent)]
    Tool(#[from] tools::Error),
    #[error("nothing is redirected here: run `dataplane transparent-proxy install` first")]
    Absent,
    #[error("the redirection was uninstalled on this machine: run `dataplane transparent-proxy install` to restore it")]
    Off,
    #[error("cannot follow the kernel's nftables rules")]
    Netlink(#[source] std::io::Error),
    /// The rules are in force, and only their checksum is missing.
    #[error(
        "the redirection is installed, but its checksum could not be stored: run the command again, or `dataplane transparent-proxy uninstall`"
    )]
    Checksum(#[source] tools::Error),
}

/// The result of an `uninstall`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UninstallResult {
    /// The nftables table and the routes were removed.
    Removed,
    /// New connections are no longer redirected, but the nftables table stays for the connections that are still open through the sidecar.
    /// Contains the number of these connections.
    Draining(usize),
}

/// This machine, and the programs that change its network.
#[derive(Clone, Debug)]
pub struct RedirectInstaller {
    /// The `nft` and `ip` programs.
    pub tools: NetworkTools,
    /// Read access to the machine's state.
    pub machine: MachineInspector,
    /// The files that restore the redirection after a reboot.
    pub files: SystemdFiles,
}

impl Default for RedirectInstaller {
    fn default() -> Self {
        Self {
            tools: NetworkTools::default(),
            machine: MachineInspector::default(),
            files: SystemdFiles::below("/"),
        }
    }
}

impl RedirectInstaller {
    /// Returns the steps that [`Self::install`] would run. If `program` is set, the steps add a systemd unit that runs it at each boot.
    ///
    /// # Errors
    /// The settings do not fit this machine.
    pub fn plan(&self, config: &Config, program: Option<&Path>) -> Result<(RulesetSettings, Vec<InstallStep>), Error> {
        let settings = config.resolve(&self.machine)?;
        let source = config
            .virtual_ip_source
            .or_else(|| self.machine.lacks_ipv4().then_some(Ipv4Addr::LOCALHOST));
        let mut steps = Vec::new();
        if let Some(program) = program {
            let mut config = config.clone();
            // Detect the SSH ports now, and look up the sidecar's user id if it comes from a directory service such as LDAP. Save both in
            // the settings file, because at boot the systemd unit runs before the SSH server and the network are up.
            config.ssh_ports.clone_from(&settings.ssh_ports);
            let is_remote = |user: &UnixUser| user.id().is_none() && self.machine.local_user(user.name()).is_none();
            if config.kuma_dp_user.as_ref().is_some_and(is_remote) {
                config.kuma_dp_user = settings.proxies.first().copied().map(UnixUser::from);
            }
            config.virtual_ip_source = source;
            steps.extend(self.files.write(program, &config));
        }
        let call = self
            .tools
            .load(&ruleset::ruleset(&settings, self.tools.addresses_without_fib().as_deref()));
        if !config.redirect_ssh && settings.capture_all && matches!(self.table(), Ok(None)) {
            // This may replace Kuma's rules, which skip what is routed over loopback. A connection that began between the routes
            // and the table would hang.
            let undo = Some(self.tools.load(&ruleset::delete()));
            steps.push(InstallStep::Run { call, undo });
            steps.extend(self.add_routes(&settings, source));
        } else {
            steps.extend(self.add_routes(&settings, source));
            steps.push(InstallStep::Run { call, undo: None });
        }
        let earlier = self
            .machine
            .routed()
            .into_iter()
            .filter(|range| routes(&settings).all(|wanted| wanted != range));
        steps.extend(earlier.map(|range| InstallStep::Try(self.remove_route(&range))));
        match settings.capture_all {
            true => steps.push(InstallStep::Try(self.add_route(CAPTURE_MARK, source))),
            false => steps.extend(self.remove_mark()),
        }
        // A Pod, which redirects SSH too, publishes no ports. The step may fail, because it needs further kernel modules.
        if !settings.inbound.is_empty() && !config.redirect_ssh {
            steps.push(InstallStep::Try(self.tools.load(ruleset::PUBLISHED)));
        }
        if program.is_some() {
            steps.extend(self.files.start(self.machine.has_systemd()));
        }
        Ok((settings, steps))
    }

    /// Installs these settings, replacing older ones. Open connections are not affected, unless somebody had removed the rules. Then the
    /// connections that bypass the sidecar are closed.
    ///
    /// # Errors
    /// The process lacks permission, the settings are invalid, or a step fails and the earlier steps are rolled back. If only storing the checksum
    /// fails, the redirection stays installed.
    pub fn install(&self, config: &Config, program: Option<&Path>) -> Result<RulesetSettings, Error> {
        self.check_rights()?;
        let (settings, steps) = self.plan(config, program)?;
        let was_bypassed = self.is_bypassed();
        self.run(&steps)?;
        if was_bypassed && let Err(error) = self.close_bypasses(&settings) {
            eprintln!("warning: the rules were missing, and callers may still be connected without the sidecar: {error}");
        }
        self.note().map_err(Error::Checksum)?;
        Ok(settings)
    }

    pub(crate) fn check_rights(&self) -> Result<(), tools::Error> {
        if self.machine.may_change_network() {
            Ok(())
        } else {
            Err(tools::Error::NotAllowed)
        }
    }

    fn run(&self, steps: &[InstallStep]) -> Result<(), Error> {
        plan::run(steps).map_err(|error| match error {
            plan::Error::Tool(error) => Error::Tool(self.tools.explain(error)),
            file => file.into(),
        })
    }

    /// Computes the checksum of the nftables table and stores it inside that table. [`Table::is_altered`] uses it to detect changes.
    fn note(&self) -> Result<(), tools::Error> {
        if let Some(table) = self.table()? {
            self.tools.apply(&ruleset::add_notes(&table.notes()))?;
        }
        Ok(())
    }

    /// Reads the installed table, if there is one.
    pub(crate) fn table(&self) -> Result<Option<Table>, tools::Error> {
        let objects = self.tools.table()?;
        Ok(objects.map(|objects| Table::read(&objects)))
    }

    /// Returns the steps that add routes for the virtual IPs. Without a route, `connect()` fails before any nftables rule applies. The
    /// routes use loopback, so no packet for a virtual IP leaves the machine, even when the nftables table is missing. `source` is the
    /// source address of the routes; `None` means the machine's current address.
    fn add_routes(&self, settings: &RulesetSettings, source: Option<Ipv4Addr>) -> Vec<InstallStep> {
        let routed = self.machine.routed();
        let mut steps = Vec::new();
        if source == Some(Ipv4Addr::LOCALHOST) {
            steps.push(InstallStep::Run {
                call: self.second_loopback("replace"),
                undo: (!self.has_second_loopback()).then(|| self.second_loopback("del")),
            });
        }
        for range in routes(settings) {
            steps.push(InstallStep::Run {
                call: self.add_route(range, source),
                undo: (!routed.contains(range)).then(|| self.remove_route(range)),
            });
        }
        if settings.ipv6 && self.machine.has_ipv6() && !self.machine.has_passthrough6() {
            steps.push(InstallStep::Run {
                call: self.passthrough6("add"),
                undo: Some(self.passthrough6("del")),
            });
        }
        steps
    }

    fn add_route(&self, range: &str, source: Option<Ipv4Addr>) -> ToolInvocation {
        let source = source.map(|source| source.to_string());
        let mut arguments = vec!["route", "replace", range, "dev", "lo"];
        if range != CAPTURE_MARK && !VIRTUAL_IPS.contains(&range) {
            arguments.extend(["metric", ROUTE_METRIC]);
        }
        arguments.extend(source.iter().flat_map(|source| ["src", source]));
        ToolInvocation::new(&self.tools.ip, &arguments)
    }

    /// Returns the step that removes the route [`CAPTURE_MARK`], if the machine has it.
    fn remove_mark(&self) -> Option<InstallStep> {
        self.machine
            .captures_all()
            .then(|| InstallStep::Try(self.remove_route(CAPTURE_MARK)))
    }

    fn remove_route(&self, range: &str) -> ToolInvocation {
        ToolInvocation::new(&self.tools.ip, &["route", "del", range, "dev", "lo"])
    }

    fn second_loopback(&self, verb: &str) -> ToolInvocation {
        ToolInvocation::new(&self.tools.ip, &["addr", verb, SECOND_LOOPBACK, "dev", "lo"])
    }

    fn has_second_loopback(&self) -> bool {
        let addresses = ToolInvocation::new(&self.tools.ip, &["-4", "addr", "show", "dev", "lo"]).run();
        addresses.is_ok_and(|addresses| addresses.contains(SECOND_LOOPBACK))
    }

    fn passthrough6(&self, verb: &str) -> ToolInvocation {
        let address = format!("{PASSTHROUGH6}/128");
        ToolInvocation::new(&self.tools.ip, &["-6", "addr", verb, &address, "dev", "lo"])
    }

    /// Returns the steps that remove the redirection, except for the systemd unit and the settings file.
    fn removal(&self) -> Vec<InstallStep> {
        let without_undo = |call| InstallStep::Run { call, undo: None };
        let mut steps = vec![without_undo(self.tools.load(&ruleset::delete()))];
        let routed = self.machine.routed();
        steps.extend(routed.iter().map(|range| without_undo(self.remove_route(range))));
        if self.has_second_loopback() {
            steps.push(without_undo(self.second_loopback("del")));
        }
        if self.machine.has_passthrough6() {
            steps.push(without_undo(self.passthrough6("del")));
        }
        steps
    }

    fn without_files(&self) -> Vec<InstallStep> {
        let mut steps = self.files.remove();
        steps.extend(self.files.reload(self.machine.has_systemd()));
        steps
    }

    /// Returns the steps that [`Self::uninstall`] would run. Without permission to read the table, assumes that it exists and is in use.
    pub fn plan_end(&self, now: bool) -> Vec<InstallStep> {
        let mut steps = self.files.stop(self.machine.has_systemd());
        steps.extend(self.without_files());
        steps.extend(self.remove_mark());
        let table = if self.machine.may_change_network() {
            self.table().ok()
        } else {
            None
        };
        let (sidecars, is_there) = match &table {
            Some(Some(table)) => (table.sidecars(), true),
            Some(None) => (Default::default(), false),
            None => (Config::default().sidecars(), true),
        };
        let is_idle = table.is_some() && self.machine.connections(&sidecars) == 0;
        if is_there && !now {
            let call = self.tools.load(&ruleset::off(&sidecars, &self.machine.routed()));
            steps.push(InstallStep::Run { call, undo: None });
        }
        if now || is_idle {
            steps.extend(self.removal());
        }
        steps
    }

    /// Stops redirecting new connections. Removes the table and routes if no connection runs through the sidecar; otherwise a later call does that.
    /// With `now` it removes them at once, which breaks those connections.
    ///
    /// # Errors
    /// The redirection is still installed, or the files for the next boot could not be removed.
    pub fn uninstall(&self, now: bool) -> Result<UninstallResult, Error> {
        self.check_rights()?;
        self.run(&self.files.stop(self.machine.has_systemd()))?;
        self.run(self.remove_mark().as_slice())?;
        if let Some(table) = self.table()?.filter(|_| !now) {
            let sidecars = table.sidecars();
            // Without the kernel's reject module, calls to virtual IPs hang instead of being refused.
            let off = self.tools.apply(&ruleset::off(&sidecars, &self.machine.routed()));
            off.or_else(|_| self.tools.apply(&ruleset::off(&sidecars, &Default::default())))?;
            let open = self.machine.connections(&sidecars);
            if open > 0 {
                self.run(&self.without_files())?;
                return Ok(UninstallResult::Draining(open));
            }
        }
        self.run(&self.removal())?;
        self.run(&self.without_files())?;
        Ok(UninstallResult::Removed)
    }

    /// Redirects DNS queries to the sidecar's resolver. Returns whether a socket listens on the resolver's port.
    ///
    /// # Errors
    /// The table is missing, or cannot be changed.
    pub fn dns_on(&self) -> Result<bool, Error> {
        self.check_rights()?;
        let table = self.table()?.ok_or(Error::Absent)?;
        if table.is_off() {
            return Err(Error::Off);
        }
        let queries = table.queries(|| self.machine.nameservers());
        self.tools.apply(&ruleset::dns_on(&queries))?;
        let mut ports = table.map("resolver").map(|(_, port)| port);
        Ok(ports.all(|port| self.machine.listens(SocketProtocol::Udp, port)))
    }

    /// Stops redirecting DNS queries. Does nothing if Ursa's nftables table is not installed.
    ///
    /// # Errors
    /// The table cannot be changed.
    pub fn dns_off(&self) -> Result<(), Error> {
        self.check_rights()?;
        match self.table()? {
            Some(table) if !table.is_off() => Ok(self.tools.apply(&ruleset::dns_off())?),
            _ => Ok(()),
        }
    }
}

/// Returns the ranges that need a route over the loopback interface.
fn routes(settings: &RulesetSettings) -> impl Iterator<Item = &str> {
    let ranges = settings.virtual_ips.iter().map(String::as_str);
    let lacks_probe = ranges.clone().all(|range| range != VIRTUAL_IPS[2]);
    ranges.chain(lacks_probe.then_some(PROBE_ROUTE))
}

#[cfg(test)]
mod tests;
