//! Repeats the end of a TCP connection's data, which Envoy loses if the socket is full when it sends the `close_notify` of TLS.
//!
//! Envoy tries that once, but its peer takes a plain FIN as the end too. So the module sends a FIN when Envoy has nothing more to write.
//! An early FIN would cut data, and the module cannot see Envoy's buffer. So it demands two independent proofs:
//!
//! - The socket stays empty, and its acknowledged bytes stand still, for [`STILL_TICKS`] turns of the worker. Envoy refills a socket at once.
//! - The peer has acknowledged at least as many bytes as Envoy had to send.
//!
//! Source: Envoy, `SslSocket::shutdownSsl` and `SslSocket::doRead` in `source/common/tls/ssl_socket.cc`.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    os::fd::RawFd,
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use crate::{clock, lock};

/// The time between two looks at a socket. Most connections close before the first.
pub(crate) const TICK: Duration = Duration::from_millis(250);
const STILL_TICKS: u32 = 4;
/// Fewer bytes fill no socket. Source: Linux, `SOCK_MIN_SNDBUF`.
const MIN_BYTES: u64 = 2048;
/// A search of the descriptors waits this many times as long as the last one took.
const SEARCH_PAUSE: u32 = 20;

pub(crate) static DESCRIPTORS: OnceLock<&'static dyn Descriptors> = OnceLock::new();
static SEARCHES: Mutex<Searches> = Mutex::new(Searches {
    waiting: Vec::new(),
    last_took: Duration::ZERO,
});

/// The sockets of Envoy's process. Each method returns `None` for a descriptor that is no connected socket.
pub trait Descriptors: Send + Sync {
    fn addresses(&self, descriptor: RawFd) -> Option<SocketAddresses>;
    fn progress(&self, descriptor: RawFd) -> Option<SendProgress>;
    fn end_writing(&self, descriptor: RawFd);
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SocketAddresses {
    pub local: SocketAddr,
    pub peer: SocketAddr,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SendProgress {
    /// The bytes in the kernel that the peer has not acknowledged.
    pub queued: u64,
    pub acknowledged: u64,
}

/// Describes a socket, because no callback gives its descriptor to a network filter. The second address only breaks a tie: Envoy reports
/// the original address of a redirected connection, and the first of an endpoint's addresses.
#[derive(Clone, Copy, Debug)]
pub enum SocketQuery {
    Accepted { peer: SocketAddr, local: Option<SocketAddr> },
    Connected { local: SocketAddr, peer: Option<SocketAddr> },
}

type Socket = (RawFd, SocketAddresses);
/// The result of a search. It is `None` unless exactly one socket fits.
type Found = Arc<OnceLock<Option<Socket>>>;

struct Searches {
    waiting: Vec<(SocketQuery, Found)>,
    last_took: Duration,
}

/// The data for one peer of a TCP proxy.
#[derive(Default)]
pub(crate) struct Ending {
    bytes: u64,
    has_ended: bool,
    socket: Option<Found>,
    acknowledged: u64,
    still_ticks: u32,
}

impl Ending {
    /// Counts data, and returns whether the ticks must begin.
    pub(crate) fn add(&mut self, count: usize, is_end: bool) -> bool {
        self.bytes = self.bytes.saturating_add(count as u64);
        is_end && !std::mem::replace(&mut self.has_ended, true) && self.bytes >= MIN_BYTES
    }

    /// Returns whether another tick is needed.
    pub(crate) fn tick(&mut self, query: impl FnOnce() -> Option<SocketQuery>) -> bool {
        match (self.socket.as_ref().map(|found| found.get().copied()), DESCRIPTORS.get()) {
            (None, _) => {
                self.socket = query().map(search);
                self.socket.is_some()
            }
            (Some(None), _) => true,
            (Some(Some(Some(socket))), Some(descriptors)) => self.look_at(socket, *descriptors),
            _ => false,
        }
    }

    fn look_at(&mut self, (descriptor, addresses): Socket, descriptors: &dyn Descriptors) -> bool {
        // Envoy may have closed the socket, and used its descriptor again. If it is still ours, only this thread can close it.
        let is_ours = descriptors.addresses(descriptor) == Some(addresses);
        let Some(progress) = descriptors.progress(descriptor).filter(|_| is_ours) else {
            return false;
        };
        let is_still = progress.queued == 0 && progress.acknowledged == self.acknowledged;
        (self.still_ticks, self.acknowledged) = (if is_still { self.still_ticks + 1 } else { 0 }, progress.acknowledged);
        if self.still_ticks >= STILL_TICKS && self.acknowledged >= self.bytes {
            descriptors.end_writing(descriptor);
            return false;
        }
        true
    }
}

/// Has the clock's thread find a socket. One pass over the descriptors serves all who wait.
fn search(query: SocketQuery) -> Found {
    let (found, mut searches) = (Found::default(), lock(&SEARCHES));
    if searches.waiting.is_empty() {
        clock::after(searches.last_took * SEARCH_PAUSE, || {
            let waiting = std::mem::take(&mut lock(&SEARCHES).waiting);
            let took = clock::measure(|| answer(waiting, &open_sockets()));
            lock(&SEARCHES).last_took = took;
        });
    }
    searches.waiting.push((query, found.clone()));
    found
}

fn open_sockets() -> Vec<Socket> {
    let names = std::fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let descriptors = names.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    Vec::from_iter(descriptors.filter_map(|descriptor| Some((descriptor, DESCRIPTORS.get()?.addresses(descriptor)?))))
}

fn answer(waiting: Vec<(SocketQuery, Found)>, sockets: &[Socket]) {
    let (mut by_local, mut by_peer) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::<_, Vec<_>>::new());
    for socket @ (_, SocketAddresses { local, peer }) in sockets {
        by_local.entry(local).or_default().push((*peer, *socket));
        by_peer.entry(peer).or_default().push((*local, *socket));
    }
    for (query, found) in waiting {
        let (candidates, other) = match query {
            SocketQuery::Accepted { peer, local } => (by_peer.get(&peer), local),
            SocketQuery::Connected { local, peer } => (by_local.get(&local), peer),
        };
        found.get_or_init(|| match &candidates?[..] {
            [(_, only)] => Some(*only),
            several => several
                .iter()
                .find(|(address, _)| Some(*address) == other)
                .map(|(_, socket)| *socket),
        });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    fn socket(descriptor: RawFd, local: u16, peer: u16) -> Socket {
        let (local, peer) = (address(local), address(peer));
        (descriptor, SocketAddresses { local, peer })
    }

    fn address(port: u16) -> SocketAddr {
        ([127, 0, 0, 1], port).into()
    }

    struct Kernel(Socket, SendProgress, AtomicBool);

    impl Descriptors for Kernel {
        fn addresses(&self, _: RawFd) -> Option<SocketAddresses> {
            Some(self.0.1)
        }
        fn progress(&self, _: RawFd) -> Option<SendProgress> {
            Some(self.1)
        }
        fn end_writing(&self, _: RawFd) {
            self.2.store(true, Ordering::Relaxed);
        }
    }

    /// Returns the tick at which the FIN is sent, for 5,000 bytes. Each tick sees its queued and its acknowledged bytes at the socket `now`.
    fn end_at(now: Socket, ticks: &[(u64, u64)]) -> Option<usize> {
        let mut ending = Ending::default();
        assert!(ending.add(5000, true) && !ending.add(0, true));
        ticks.iter().position(|&(queued, acknowledged)| {
            let kernel = Kernel(now, SendProgress { queued, acknowledged }, false.into());
            ending.look_at(socket(3, 1, 2), &kernel);
            kernel.2.into_inner()
        })
    }

    #[test]
    fn fin_needs_a_still_empty_socket_and_all_bytes_acknowledged() {
        let ours = socket(3, 1, 2);
        assert_eq!(end_at(ours, &[(0, 6000); 9]), Some(4));
        assert_eq!(end_at(ours, &[[(0, 6000); 4], [(0, 7000); 4], [(0, 7000); 4]].concat()), Some(8));
        assert_eq!(end_at(ours, &[(1, 6000); 9]), None, "the reader pauses");
        assert_eq!(end_at(ours, &[(0, 4999); 9]), None, "the worker is starved");
        assert_eq!(
            end_at(socket(3, 1, 9), &[(0, 6000); 9]),
            None,
            "another connection has the descriptor"
        );
        assert!(!Ending::default().add(100, true));
    }

    #[test]
    fn search_takes_no_socket_that_may_be_another() {
        let sockets = [
            socket(3, 15006, 4000),
            socket(4, 80, 5000),
            socket(5, 81, 5000),
            socket(6, 6000, 443),
        ];
        let accepted = |peer, local| {
            let (peer, local) = (address(peer), Some(address(local)));
            SocketQuery::Accepted { peer, local }
        };
        let (local, peer) = (address(6000), Some(address(9)));
        let queries = [
            (accepted(4000, 80), Some(3)),
            (accepted(5000, 81), Some(5)),
            (accepted(5000, 82), None),
            (accepted(6000, 443), None),
            (SocketQuery::Connected { local, peer }, Some(6)),
        ];
        for (query, wanted) in queries {
            let found = Found::default();
            answer(vec![(query, found.clone())], &sockets);
            assert_eq!(found.get().unwrap().map(|(descriptor, _)| descriptor), wanted, "{query:?}");
        }
    }
}
