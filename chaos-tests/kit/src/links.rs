//! Simulates several hosts on one machine. The links between them can have delay, loss and a rate limit, and NATs can drop idle
//! connections.
//!
//! Each host is an anonymous network namespace with a TUN device. A thread of the test forwards IPv4 packets between the devices.
//! No packet reaches another network, so concurrent tests cannot interfere. The kernel removes the namespaces when the test ends
//! or is killed.
//!
//! ```ignore
//! let mut network = VirtualNetwork::new(SEED);
//! let (east, west) = (network.add_host(), network.add_host());
//! network.set_link(&east, &west, NetworkLinkProfile::new(Duration::from_millis(80)).loss(0.02).megabits(20));
//! let listener = west.run(TcpListener::bind(west.socket(80))).await?;
//! let program = east.start(command).await?;
//! ```
use std::net::Ipv4Addr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Duration;

use self::host::Namespace;
pub use self::host::NamespacedHost;
pub use self::link::NetworkLinkProfile;
use self::router::Router;
use self::worker::Worker;

mod host;
mod link;
mod nat;
mod router;
mod worker;

/// A set of hosts and the links between them. Dropping it ends the hosts' tasks and kills their programs.
pub struct VirtualNetwork {
    namespaces: Vec<Namespace>,
    router: Arc<Mutex<Router>>,
    /// The worker that forwards the packets. It has its own thread, so that a test that blocks does not stall the links.
    carrier: Worker,
}

impl VirtualNetwork {
    /// Creates a network without hosts. Packet loss is repeatable: with the same `seed`, if a link drops its n-th packet in one run, it
    /// does so in every run.
    ///
    /// Call it at the start of the test: it calls [`isolate`](crate::network::isolate), which gives an ordinary user the right to create hosts.
    pub fn new(seed: u64) -> Self {
        crate::network::isolate();
        let (carrier, ()) = Worker::start("links", || ());
        Self {
            namespaces: Vec::new(),
            router: Arc::new(Mutex::new(Router::new(seed))),
            carrier,
        }
    }

    /// Adds a host: the first has the address 10.77.0.1, the second 10.77.0.2. Its links to all other hosts start as [`NetworkLinkProfile::default`].
    ///
    /// # Panics
    /// If the user may not open `/dev/net/tun`, or the program `ip` is missing.
    pub fn add_host(&mut self) -> NamespacedHost {
        let number = u8::try_from(self.namespaces.len() + 1).ok().filter(|number| *number < u8::MAX);
        let address = Ipv4Addr::new(10, 77, 0, number.expect("a network has at most 254 hosts"));
        let (namespace, device) = Namespace::create(address, self.carrier.handle());
        router::attach(&self.router, address, device, self.carrier.handle());
        let host = namespace.host();
        self.namespaces.push(namespace);
        host
    }

    /// Applies the settings `link` to both directions between two hosts. Packets in flight keep their arrival time. A link that was cut
    /// stays cut.
    pub fn set_link(&self, a: &NamespacedHost, b: &NamespacedHost, link: NetworkLinkProfile) {
        self.router.lock().change(a.address(), b.address(), |path| path.link = link);
    }

    /// Cuts the link between two hosts. The link silently drops new packets until [`VirtualNetwork::restore`]. Packets in flight still arrive.
    pub fn cut(&self, a: &NamespacedHost, b: &NamespacedHost) {
        self.router.lock().change(a.address(), b.address(), |path| path.is_cut = true);
    }

    /// Restores a link that was cut, with the settings that it had.
    pub fn restore(&self, a: &NamespacedHost, b: &NamespacedHost) {
        self.router.lock().change(a.address(), b.address(), |path| path.is_cut = false);
    }

    /// Puts the hosts `inside` behind a NAT. Only these hosts can open TCP connections and UDP flows through the NAT. The NAT forgets a
    /// connection that has been idle for `idle_timeout`, and then silently drops that connection's packets. It also drops the packets of
    /// connections that were opened before the NAT was added.
    ///
    /// The NAT tracks connections but does not rewrite addresses. It drops other protocols, such as ICMP.
    pub fn add_nat(&self, inside: &[&NamespacedHost], idle_timeout: Duration) -> NatControl {
        let inside = inside.iter().map(|host| host.address()).collect();
        NatControl {
            index: self.router.lock().add_nat(nat::Table::new(inside, idle_timeout)),
            router: self.router.clone(),
        }
    }
}

/// Controls a NAT of a [`VirtualNetwork`]. The NAT stays when this handle is dropped.
pub struct NatControl {
    router: Arc<Mutex<Router>>,
    index: usize,
}

impl NatControl {
    /// Makes the NAT forget all connections now, as if they had been idle for too long.
    pub fn forget_connections(&self) {
        self.router.lock().nat(self.index).clear();
    }
}
