//! Forwards queries unchanged to the nameservers of this machine, so that every record type works. Nothing is cached.
//!
//! Each UDP query has its own socket. A response must match both the socket's random port and the query's id. If this process's own traffic
//! is redirected, a forwarded query can loop back to this resolver. Invariant: such a query is not forwarded again.
use std::collections::HashSet;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::{TcpStream, UdpSocket};
use ursa_runtime::lease::within;

use super::nameservers::{Nameserver, Nameservers};
use super::table::Transport;

/// Timeout for one nameserver. The C library waits 5 s for all of them together.
const NAMESERVER_TIMEOUT: Duration = Duration::from_secs(2);
/// Attempts per nameserver, because a packet can get lost.
const ROUNDS: usize = 2;
/// Maximum size of a DNS message.
const MAX_MESSAGE: usize = 65_535;
/// Response codes after which the next nameserver is tried, as in the C library: SERVFAIL, NOTIMP and REFUSED.
const RETRYABLE_CODES: [u8; 3] = [2, 4, 5];

/// Forwards queries to the nameservers.
#[derive(Debug)]
pub(crate) struct Forward {
    nameservers: Nameservers,
    /// Local addresses of this process's sockets that are waiting for a nameserver's response.
    asking: Mutex<HashSet<(Transport, SocketAddr)>>,
}

impl Forward {
    /// Creates a forwarder that uses `nameservers`.
    pub(crate) fn new(nameservers: Nameservers) -> Self {
        Self {
            nameservers,
            asking: Mutex::default(),
        }
    }

    /// Whether the query came from one of this process's own sockets.
    pub(crate) fn is_own(&self, transport: Transport, client: SocketAddr) -> bool {
        self.asking.lock().contains(&(transport, client))
    }

    /// Tries the nameservers in order, over UDP. Returns `None` if none responds.
    pub(crate) async fn ask(&self, query: &[u8]) -> Option<Vec<u8>> {
        let mut failure = None;
        for _ in 0..ROUNDS {
            for nameserver in self.nameservers.in_turn() {
                match within(NAMESERVER_TIMEOUT, self.ask_one(&nameserver, query)).await {
                    Ok(Ok(answer)) => {
                        nameserver.answered();
                        let code = answer.get(3).copied().unwrap_or_default() & 0x0f;
                        if !RETRYABLE_CODES.contains(&code) {
                            return Some(answer);
                        }
                        failure.get_or_insert(answer);
                    }
                    Ok(Err(_)) | Err(_) => nameserver.stayed_silent(),
                }
            }
            if failure.is_some() {
                return failure;
            }
        }
        None
    }

    async fn ask_one(&self, nameserver: &Nameserver, query: &[u8]) -> io::Result<Vec<u8>> {
        let any: SocketAddr = match nameserver.address {
            SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
            SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
        };
        let socket = UdpSocket::bind(any).await?;
        socket.connect(nameserver.address).await?;
        let _asking = PendingSocket::new(self, Transport::Udp, socket.local_addr()?);
        socket.send(query).await?;
        loop {
            let mut answer = Vec::with_capacity(MAX_MESSAGE);
            socket.recv_buf(&mut answer).await?;
            if is_answer(&answer, query) {
                return Ok(answer);
            }
        }
    }

    /// Connects over TCP to the first nameserver that accepts.
    pub(crate) async fn connect(&self) -> Option<(TcpStream, PendingSocket<'_>)> {
        for nameserver in self.nameservers.in_turn() {
            // A nameserver that refuses TCP may still answer over UDP, so it is not marked as failed.
            if let Ok(Ok(stream)) = within(NAMESERVER_TIMEOUT, TcpStream::connect(nameserver.address)).await
                && let Ok(address) = stream.local_addr()
            {
                return Some((stream, PendingSocket::new(self, Transport::Tcp, address)));
            }
        }
        None
    }
}

/// Whether `message` has the query's id and the response flag.
fn is_answer(message: &[u8], query: &[u8]) -> bool {
    message.len() >= 12 && message.get(..2) == query.get(..2) && message.get(2).is_some_and(|flags| flags & 0x80 != 0)
}

/// Guard that registers one of our sockets as waiting for a response, until it is dropped.
pub(crate) struct PendingSocket<'a> {
    forward: &'a Forward,
    socket: (Transport, SocketAddr),
}

impl<'a> PendingSocket<'a> {
    fn new(forward: &'a Forward, transport: Transport, address: SocketAddr) -> Self {
        let socket = (transport, address);
        forward.asking.lock().insert(socket);
        Self { forward, socket }
    }
}

impl Drop for PendingSocket<'_> {
    fn drop(&mut self) {
        self.forward.asking.lock().remove(&self.socket);
    }
}
