//! Carries packets between the TUN devices of hosts: through the sender's NAT, over the link, and through the receiver's NAT.
//!
//! Invariant: the packets of one direction arrive in the order in which they were sent, even if a test reduces the link's delay while they
//! are in flight.
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tokio_tun::Tun;

use super::link::Path;
use super::nat::Table;

/// Maximum number of packets in flight in one direction. At 1 Gbit/s, full-size packets reach this limit after 1.2 s.
const MAX_IN_FLIGHT: usize = 20_000;

struct Packet {
    arrival: Instant,
    bytes: Vec<u8>,
}

/// One direction of the link between two hosts.
struct Route {
    path: Path,
    in_flight: mpsc::Sender<Packet>,
}

/// The network's state, which the test shares with the tasks that forward packets.
pub(super) struct Router {
    seed: u64,
    devices: Vec<(Ipv4Addr, Arc<Tun>)>,
    /// The routes, by sender and receiver.
    routes: BTreeMap<(Ipv4Addr, Ipv4Addr), Route>,
    nats: Vec<Table>,
}

impl Router {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            seed,
            devices: Vec::new(),
            routes: BTreeMap::new(),
            nats: Vec::new(),
        }
    }

    /// Applies the function `change` to both directions of the link between the hosts `a` and `b`.
    pub(super) fn change(&mut self, a: Ipv4Addr, b: Ipv4Addr, change: impl Fn(&mut Path)) {
        for ends in [(a, b), (b, a)] {
            let route = self.routes.get_mut(&ends);
            change(&mut route.expect("a link joins two different hosts of its network").path);
        }
    }

    /// Adds a NAT and returns its index.
    pub(super) fn add_nat(&mut self, table: Table) -> usize {
        self.nats.push(table);
        self.nats.len() - 1
    }

    pub(super) fn nat(&mut self, index: usize) -> &mut Table {
        &mut self.nats[index]
    }

    /// Puts a packet on its link. Returns `None` if the packet is dropped.
    fn send(&mut self, now: Instant, from: Ipv4Addr, packet: &[u8]) -> Option<()> {
        let ip: &[u8; 20] = packet.first_chunk().filter(|ip| ip[0] >> 4 == 4)?;
        let to = Ipv4Addr::new(ip[16], ip[17], ip[18], ip[19]);
        let route = self.routes.get_mut(&(from, to))?;
        if !self.nats.iter_mut().all(|nat| !nat.leaves(from, to) || nat.passes(now, packet)) {
            return None;
        }
        let (arrival, bytes) = (route.path.admit(now, packet.len())?, packet.to_vec());
        route.in_flight.try_send(Packet { arrival, bytes }).ok()
    }

    /// Returns whether the receiver's NAT lets a packet in.
    fn arrives(&mut self, now: Instant, from: Ipv4Addr, to: Ipv4Addr, packet: &[u8]) -> bool {
        self.nats.iter_mut().all(|nat| !nat.leaves(to, from) || nat.passes(now, packet))
    }
}

/// Creates links between a new host and all other hosts. The tasks that forward their packets run on the runtime `carrier`, and end when it
/// shuts down.
pub(super) fn attach(router: &Arc<Mutex<Router>>, address: Ipv4Addr, device: Tun, carrier: &Handle) {
    let device = Arc::new(device);
    let mut state = router.lock();
    for (other, other_device) in state.devices.clone() {
        for (from, to, receiver) in [(address, other, other_device), (other, address, device.clone())] {
            let (in_flight, packets) = mpsc::channel(MAX_IN_FLIGHT);
            // Each direction has its own random generator, so traffic on other links does not change which packets it loses.
            let path = Path::new(state.seed ^ ((u64::from(from.to_bits()) << 32) | u64::from(to.to_bits())));
            state.routes.insert((from, to), Route { path, in_flight });
            carrier.spawn(deliver(router.clone(), from, to, packets, receiver));
        }
    }
    state.devices.push((address, device.clone()));
    carrier.spawn(collect(router.clone(), address, device));
}

/// Reads the packets that one host sends.
async fn collect(router: Arc<Mutex<Router>>, from: Ipv4Addr, device: Arc<Tun>) {
    let mut buffer = vec![0; usize::from(u16::MAX)];
    loop {
        let size = device.recv(&mut buffer).await.expect("the TUN device of a host is readable");
        router.lock().send(Instant::now(), from, &buffer[..size]);
        // Yield from time to time, because `recv` does not yield while packets are waiting.
        tokio::task::coop::consume_budget().await;
    }
}

/// Gives the packets of one direction to their receiver, each at its arrival time.
async fn deliver(router: Arc<Mutex<Router>>, from: Ipv4Addr, to: Ipv4Addr, mut packets: mpsc::Receiver<Packet>, receiver: Arc<Tun>) {
    while let Some(Packet { arrival, bytes }) = packets.recv().await {
        // Skip the timer if the packet is due, because even an expired timer can wait for the next millisecond.
        if arrival > Instant::now() {
            sleep_until(arrival).await;
        }
        let arrives = router.lock().arrives(Instant::now(), from, to, &bytes);
        if arrives {
            // This fails if a test has set the device down. The packet is then lost, as on a real host.
            let _ = receiver.send(&bytes).await;
        }
    }
}
