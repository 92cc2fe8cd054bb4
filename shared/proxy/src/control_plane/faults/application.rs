//! Judges the application behind one inbound, from the kernel's listening sockets and Envoy's failed connections. This module does no I/O.
//!
//! Invariant: nobody connects to an application that is seen listening, because some servers block a host that connects without logging in.
//! A missing socket alone proves nothing, because the application may be on another machine or behind NAT. So a connection confirms it.
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use serde::Serialize;

use crate::control_plane::sockets::Listener;

/// Number of consecutive checks at which connections wait and none was accepted, from which an application counts as hung.
const STALLED_CHECKS: u32 = 5;

/// Why an application takes no connections. The names are those of `ursa_model::proxy_faults::InboundPortFault`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Fault {
    NotListening,
    LoopbackOnly,
    NotAccepting,
}

/// The health of the application behind one inbound, and the readings of the last check.
#[derive(Debug)]
pub(super) struct Application {
    pub(super) address: SocketAddr,
    pub(super) fault: Option<Fault>,
    /// Whether the application refused a connection at the last check.
    pub(super) refuses: bool,
    /// Length of the accept queue at the last check. `None` if no listening socket was seen.
    waiting: Option<u32>,
    /// The ids of the connections that waited at the last check.
    queue: BTreeSet<u64>,
    stalled_checks: u32,
    /// Envoy's count of failed connections to the application.
    failures: u64,
    has_new_failures: bool,
}

impl Application {
    pub(super) fn new(address: SocketAddr) -> Self {
        Self {
            address,
            fault: None,
            refuses: false,
            waiting: None,
            queue: BTreeSet::new(),
            stalled_checks: 0,
            failures: 0,
            has_new_failures: false,
        }
    }

    /// Whether only Envoy's failed connections can reveal a fault.
    pub(super) fn is_unseen(&self) -> bool {
        self.waiting.is_none() && self.fault.is_none()
    }

    /// Records Envoy's count of failed connections.
    pub(super) fn count_failures(&mut self, failures: u64) {
        self.has_new_failures |= failures > std::mem::replace(&mut self.failures, failures);
    }

    /// Whether one of these sockets takes the application's connections.
    pub(super) fn listens(&self, listeners: &[Listener]) -> bool {
        let is_own = |one: &Listener| one.address.port() == self.address.port() && is_covered(self.address.ip(), one.address);
        listeners.iter().any(is_own)
    }

    /// Updates the state from the listening sockets. Returns a suspected fault, which the caller must confirm by connecting.
    pub(super) fn check(&mut self, listeners: &[Listener]) -> Option<Fault> {
        let (ip, port) = (self.address.ip(), self.address.port());
        let at_port = || listeners.iter().filter(|one| one.address.port() == port);
        let covers = |own: SocketAddr| is_covered(ip, own);
        let queues = at_port().filter(|one| covers(one.address)).map(|one| one.waiting);
        let before = std::mem::replace(&mut self.waiting, queues.reduce(u32::saturating_add));
        let has_new_failures = std::mem::take(&mut self.has_new_failures);
        let queue = at_port().filter(|one| covers(one.address)).flat_map(|one| &one.queue);
        let earlier = std::mem::replace(&mut self.queue, queue.copied().collect());
        // A connection that left the list was accepted or reset. Only an accepted one also makes room in the queue.
        let arrived = if earlier.is_subset(&self.queue) {
            0
        } else {
            self.queue.difference(&earlier).count()
        };
        let without_accepts = before.unwrap_or(0).saturating_add(u32::try_from(arrived).unwrap_or(u32::MAX));
        let is_stalled = self.waiting.is_some_and(|now| now > 0 && now >= without_accepts);
        self.stalled_checks = if is_stalled { self.stalled_checks.saturating_add(1) } else { 0 };
        if self.waiting.is_some() {
            self.fault = (self.stalled_checks >= STALLED_CHECKS).then_some(Fault::NotAccepting);
            return None;
        }
        let is_on_loopback = !ip.is_loopback() && at_port().any(|one| one.address.ip().is_loopback());
        let fault = if is_on_loopback { Fault::LoopbackOnly } else { Fault::NotListening };
        (before.is_some() || has_new_failures || self.fault.is_some()).then_some(fault)
    }
}

/// Whether a socket that listens at `own` takes connections to `ip`. The IPv6 wildcard usually accepts IPv4 too.
fn is_covered(ip: IpAddr, own: SocketAddr) -> bool {
    own.ip() == ip || (own.ip().is_unspecified() && (own.is_ipv6() || ip.is_ipv4()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn application() -> Application {
        Application::new("192.0.2.1:80".parse().unwrap())
    }

    fn at(address: &str, waiting: u32) -> [Listener; 1] {
        let address = address.parse().unwrap();
        let queue = (0..waiting.into()).collect();
        [Listener { address, waiting, queue }]
    }

    #[test]
    fn application_is_suspected_only_when_it_stops_listening() {
        for address in ["192.0.2.1:80", "0.0.0.0:80", "[::]:80"] {
            let mut application = application();
            application.count_failures(3);
            assert_eq!(application.check(&at(address, 0)), None);
            application.fault = application.check(&at("0.0.0.0:81", 0));
            assert_eq!(application.fault, Some(Fault::NotListening));
            assert_eq!(application.check(&at("127.0.0.1:80", 0)), Some(Fault::LoopbackOnly));
            assert_eq!((application.check(&at(address, 0)), application.fault), (None, None));
        }
    }

    #[test]
    fn application_that_never_listened_is_suspected_once_per_new_failure() {
        let mut application = application();
        let suspected = [0, 2, 2].map(|failures| {
            application.count_failures(failures);
            application.check(&[])
        });
        assert_eq!(suspected, [None, Some(Fault::NotListening), None]);
    }

    #[test]
    fn moving_accept_queue_is_healthy_unless_clients_only_give_up() {
        for (growth, fault) in [(0, None), (1, None), (2, Some(Fault::NotAccepting))] {
            let mut application = application();
            for check in 0..10 {
                let [mut listener] = at("0.0.0.0:80", 2 + growth * check);
                listener.queue = [2 * check, 2 * check + 1].map(u64::from).into();
                application.check(&[listener]);
            }
            assert_eq!(application.fault, fault, "two connections arrive, and the queue grows by {growth}");
        }
    }

    #[test]
    fn accept_queue_that_never_shrinks_means_a_hung_application() {
        let mut application = application();
        let mut hangs = |waiting| {
            assert_eq!(application.check(&at("0.0.0.0:80", waiting)), None);
            application.fault == Some(Fault::NotAccepting)
        };
        assert_eq!([3, 9, 9, 4, 8, 8, 9, 0].map(&mut hangs), [false; 8], "it is only busy");
        assert_eq!(
            [1, 1, 2, 2, 2, 2, 0].map(&mut hangs),
            [false, false, false, false, true, true, false]
        );
    }
}
