//! Lists the TCP sockets of this network namespace, as `ss -t` does. This needs no privilege. `/proc/net/tcp` has the same facts,
//! but reading it makes the kernel go through all connections.
//!
//! Source: `man 7 sock_diag`, and Linux, `include/uapi/linux/inet_diag.h` and `tcp_info` in `tcp.h`.
use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};
use std::io;
use std::net::{IpAddr, SocketAddr};

use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with};

const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const IPPROTO_TCP: u8 = 6;
/// The attribute that holds a socket's `tcp_info`.
const INET_DIAG_INFO: u8 = 2;
/// Size of `inet_diag_msg`, which the attributes follow.
const MESSAGE: usize = 72;
/// The milliseconds after which Linux acknowledges data that gets no answer, with a margin.
const DELAYED_ACK: std::ops::Range<u32> = 20..500;
const TCPF_ESTABLISHED: u32 = 1 << 1;
const TCPF_LISTEN: u32 = 1 << 10;
/// `TCPF_ESTABLISHED | TCPF_CLOSE_WAIT`: the states of a connection in an accept queue.
const TCPF_QUEUED: u32 = 1 << 1 | 1 << 8;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// `NLM_F_REQUEST | NLM_F_DUMP`.
const DUMP: u16 = 0x301;
/// Size of `nlmsghdr`.
const HEADER: usize = 16;
/// Size of `nlmsghdr` and `inet_diag_req_v2`.
const REQUEST: u8 = 72;
/// The kernel sends at most this many bytes of a dump at a time.
const BUFFER: usize = 32 * 1024;

/// A listening socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Listener {
    pub(super) address: SocketAddr,
    /// Number of connections that wait for `accept`.
    pub(super) waiting: u32,
    /// The kernel's ids of those connections. A connection that its client has reset stays in the queue, but has no id.
    pub(super) queue: BTreeSet<u64>,
}

/// A socket in the kernel's answer.
struct Socket {
    address: SocketAddr,
    /// For a listener, the length of its accept queue.
    waiting: u32,
    id: u64,
    /// A connection gets an inode when it is accepted.
    has_inode: bool,
    peer: SocketAddr,
    /// Whether this end has sent data after it last received some.
    spoke_last: bool,
}

/// Returns, for each connection to `address`, whether its client spoke last. A redirected client still has its original destination.
pub(super) fn clients_of(address: SocketAddr) -> io::Result<Vec<bool>> {
    let is_client = |one: &Socket| one.peer == address || (address.ip().is_unspecified() && one.peer.ip().is_loopback());
    let all = dump(TCPF_ESTABLISHED, [0, address.port()])?.into_iter();
    Ok(all.filter(is_client).map(|one| one.spoke_last).collect())
}

/// Reads from a socket's attributes whether it spoke last.
fn spoke_last(mut attributes: &[u8]) -> Option<bool> {
    while u16::from_ne_bytes(field(attributes, 2)?) != u16::from(INET_DIAG_INFO) {
        let length = usize::from(u16::from_ne_bytes(field(attributes, 0)?));
        attributes = attributes.get(length.max(4).next_multiple_of(4)..)?;
    }
    // The offsets are those of `tcpi_last_data_sent`, `tcpi_last_data_recv` and `tcpi_last_ack_recv`, which are ages in milliseconds.
    let age = |offset: usize| field(attributes, 4 + offset).map(u32::from_ne_bytes);
    let (sent, received, acknowledged) = (age(44)?, age(52)?, age(56)?);
    // A busy client gets an answer and sends its next query within one tick of the kernel's clock. A later ACK then shows the order.
    Some(sent < received || (sent == received && DELAYED_ACK.contains(&sent.saturating_sub(acknowledged))))
}

/// Returns all listening TCP sockets. It does not block, because the kernel produces the answer during the system calls.
pub(super) fn listeners() -> io::Result<Vec<Listener>> {
    let mut by_port = BTreeMap::new();
    let with_queue = |Socket { address, waiting, .. }| {
        // This dump makes the kernel go through all connections, so it is made only for a port at which some wait.
        if let (1.., Entry::Vacant(entry)) = (waiting, by_port.entry(address.port())) {
            entry.insert(dump(TCPF_QUEUED, [address.port(), 0])?);
        }
        let is_queued = |one: &&Socket| !one.has_inode && (address.ip().is_unspecified() || one.address == address);
        let queue = by_port.get(&address.port()).into_iter().flatten().filter(is_queued);
        let queue = queue.map(|one| one.id).collect();
        Ok(Listener { address, waiting, queue })
    };
    dump(TCPF_LISTEN, [0, 0])?.into_iter().map(with_queue).collect()
}

/// Returns the sockets in these `states` that have this local and remote port. The port 0 stands for all.
fn dump(states: u32, ports: [u16; 2]) -> io::Result<Vec<Socket>> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, Some(netlink::SOCK_DIAG))?;
    let (mut found, mut buffer) = (Vec::new(), vec![0; BUFFER]);
    for family in [AF_INET, AF_INET6] {
        send(&socket, &request(family, states, ports), SendFlags::empty())?;
        let mut is_done = false;
        while !is_done {
            let (length, _) = recv(&socket, &mut buffer[..], RecvFlags::empty())?;
            let parsed = buffer.get(..length).and_then(|messages| parse(messages, &mut found));
            is_done = parsed.ok_or_else(|| io::Error::other("the kernel does not list TCP sockets (module tcp_diag)"))?;
        }
    }
    Ok(found)
}

fn request(family: u8, states: u32, ports: [u16; 2]) -> Vec<u8> {
    let mut request = Vec::from(u32::from(REQUEST).to_ne_bytes());
    request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request.extend(DUMP.to_ne_bytes());
    request.resize(HEADER, 0);
    request.extend([family, IPPROTO_TCP, 1 << (INET_DIAG_INFO - 1), 0]);
    request.extend(states.to_ne_bytes());
    request.extend(ports.map(u16::to_be_bytes).concat());
    request.resize(REQUEST.into(), 0);
    request
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

/// Adds the sockets in one datagram to `found`, and returns whether the dump is complete. Returns `None` if the kernel reports an error.
fn parse(mut messages: &[u8], found: &mut Vec<Socket>) -> Option<bool> {
    loop {
        let length = usize::try_from(u32::from_ne_bytes(field(messages, 0)?)).ok()?;
        let body = messages.get(HEADER..length)?;
        if u16::from_ne_bytes(field(messages, 4)?) != SOCK_DIAG_BY_FAMILY {
            // `NLMSG_DONE` and `NLMSG_ERROR` both begin with an error number.
            return (i32::from_ne_bytes(field(body, 0)?) == 0).then_some(true);
        }
        let end = |ip: usize, port: usize| {
            let ip = match *body.first()? {
                AF_INET => IpAddr::from(field::<4>(body, ip)?),
                _ => IpAddr::from(field::<16>(body, ip)?).to_canonical(),
            };
            Some(SocketAddr::new(ip, u16::from_be_bytes(field(body, port)?)))
        };
        // The offsets are those of both ends, `idiag_rqueue`, `idiag_cookie` and `idiag_inode` in `inet_diag_msg`.
        found.push(Socket {
            address: end(8, 4)?,
            peer: end(24, 6)?,
            spoke_last: body.get(MESSAGE..).and_then(spoke_last).unwrap_or(false),
            waiting: u32::from_ne_bytes(field(body, 56)?),
            id: u64::from_ne_bytes(field(body, 44)?),
            has_inode: field(body, 68)? != [0; 4],
        });
        messages = messages.get(length.next_multiple_of(4)..).unwrap_or_default();
        if messages.is_empty() {
            return Some(false);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use ursa_test_kit::wait;

    use super::*;

    #[tokio::test]
    async fn socket_diagnostics_show_which_side_sent_last() {
        use std::io::Write as _;
        let listener = TcpListener::bind("127.0.0.78:0").unwrap();
        let address = listener.local_addr().unwrap();
        let (client, (server, _)) = (TcpStream::connect(address).unwrap(), listener.accept().unwrap());
        for (mut speaker, is_client) in [(&client, true), (&server, false)] {
            wait::until("the speaker is the last", async || {
                speaker.write_all(b"x").unwrap();
                clients_of(address).unwrap() == [is_client]
            })
            .await;
        }
    }

    #[tokio::test]
    async fn kernel_lists_a_listener_with_the_connections_that_wait() {
        let listener = TcpListener::bind("127.0.0.77:0").unwrap();
        let address = listener.local_addr().unwrap();
        let waiting = || {
            listeners()
                .unwrap()
                .iter()
                .find(|one| one.address == address)
                .map(|one| (one.waiting, one.queue.len()))
        };
        assert_eq!(waiting(), Some((0, 0)));
        let _accepted = (TcpStream::connect(address).unwrap(), listener.accept().unwrap());
        let _client = TcpStream::connect(address).unwrap();
        wait::until("one connection waits", async || waiting() == Some((1, 1))).await;
        drop(listener);
        assert_eq!(waiting(), None);
    }
}
