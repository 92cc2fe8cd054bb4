//! Closes the connections that reached the application directly while the rules were missing.
//!
//! They look like the connections from before the first installation, so those are closed too. `ss --kill` needs a kernel with
//! `CONFIG_INET_DIAG_DESTROY`, and silently skips what it cannot close. Source: ss(8).
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use crate::copy::{COPY, has_rules};
use crate::host::RedirectInstaller;
use crate::ruleset::{RulesetSettings, TABLE};
use crate::tools::{Error, ToolInvocation};
use crate::values::IpNetwork;

impl RedirectInstaller {
    /// Whether somebody has removed the rules, and no copy took their place. `uninstall` and a reboot remove the routes too.
    pub(crate) fn is_bypassed(&self) -> bool {
        let is_missing = |table| has_rules(table).is_ok_and(|has| !has);
        !self.machine.routed().is_empty() && self.table().is_ok() && is_missing(TABLE) && is_missing(COPY)
    }

    /// Closes the inbound connections that `settings` would have redirected, and prints a warning for each caller.
    pub(crate) fn close_bypasses(&self, settings: &RulesetSettings) -> Result<(), Error> {
        let found = self.bypasses(settings)?;
        for (port, caller) in &found {
            let caller = if caller.is_ipv6() {
                format!("[{caller}]")
            } else {
                caller.to_string()
            };
            // The second listing shows a failure.
            drop(sockets(&format!("--kill sport = :{port} dst {caller}")));
        }
        let left = self.bypasses(settings)?;
        for bypass @ (port, caller) in &found {
            let outcome = match left.contains(bypass) {
                true => "this kernel cannot close its connections, so restart the application",
                false => "its connections are closed",
            };
            eprintln!("warning: while the rules were missing, {caller} was connected to port {port} without the sidecar: {outcome}");
        }
        Ok(())
    }

    /// Returns the local port and the caller of the direct connections. The exceptions are those of the chain `incoming` in `ursa.nft`.
    fn bypasses(&self, settings: &RulesetSettings) -> Result<BTreeSet<(u16, IpAddr)>, Error> {
        let is_redirected = |port: &u16| {
            settings.inbound.iter().any(|(ports, _)| ports.contains(*port))
                && !settings.inbound.iter().any(|(_, sidecar)| sidecar == port)
                && !settings.ssh_ports.contains(port)
        };
        // An outbound connection has a local port too, but nobody listens there.
        let ports = BTreeSet::from_iter(sockets("--listening")?.into_iter().map(|(port, _)| port).filter(is_redirected));
        let open = sockets("state established state syn-recv state close-wait")?.into_iter();
        let mut found = BTreeSet::from_iter(open.filter_map(|(port, caller)| Some((*ports.get(&port)?, caller?))));
        found.retain(|(_, caller)| !self.may_call_directly(settings, *caller));
        Ok(found)
    }

    fn may_call_directly(&self, settings: &RulesetSettings, caller: IpAddr) -> bool {
        let covers = |free: &IpNetwork| free.is_ipv4() == caller.is_ipv4() && free.span().contains(IpNetwork::from(caller).span().first);
        if caller.is_loopback() || (caller.is_ipv6() && !settings.ipv6) || settings.free_sources.iter().any(covers) {
            return true;
        }
        let route = ToolInvocation::new(&self.tools.ip, &["route", "get", &caller.to_string()])
            .run()
            .unwrap_or_default();
        let interface = route.split_whitespace().skip_while(|word| *word != "dev").nth(1);
        interface.is_some_and(|name| name == "lo" || settings.free_interfaces.iter().any(|free| free.to_string() == name))
    }
}

/// Runs `ss`, and returns the local port and the peer of each TCP socket that it lists.
fn sockets(filter: &str) -> Result<Vec<(u16, Option<IpAddr>)>, Error> {
    let arguments = Vec::from_iter(["--tcp", "--numeric", "--no-header"].into_iter().chain(filter.split(' ')));
    let parse = |line: &str| {
        let mut addresses = line.split_whitespace().filter(|word| word.contains(':'));
        let port = addresses.next()?.rsplit_once(':')?.1.parse().ok()?;
        Some((
            port,
            addresses.next()?.parse::<SocketAddr>().ok().map(|peer| peer.ip().to_canonical()),
        ))
    };
    Ok(ToolInvocation::new("ss", &arguments).run()?.lines().filter_map(parse).collect())
}
