//! Lists the listening TCP sockets of this network namespace, as `ss -lt` does. This needs no privilege. `/proc/net/tcp` has the same facts,
//! but reading it makes the kernel go through all connections.
//!
//! Source: `man 7 sock_diag`, and Linux, `include/uapi/linux/inet_diag.h`.
use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};
use std::io;
use std::net::{IpAddr, SocketAddr};

use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with};

const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const IPPROTO_TCP: u8 = 6;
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
}

/// Returns all listening TCP sockets. It does not block, because the kernel produces the answer during the system calls.
pub(super) fn listeners() -> io::Result<Vec<Listener>> {
    let mut by_port = BTreeMap::new();
    let with_queue = |Socket { address, waiting, .. }| {
        // This dump makes the kernel go through all connections, so it is made only for a port at which some wait.
        if let (1.., Entry::Vacant(entry)) = (waiting, by_port.entry(address.port())) {
            entry.insert(dump(TCPF_QUEUED, address.port())?);
        }
        let is_queued = |one: &&Socket| !one.has_inode && (address.ip().is_unspecified() || one.address == address);
        let queue = by_port.get(&address.port()).into_iter().flatten().filter(is_queued);
        let queue = queue.map(|one| one.id).collect();
        Ok(Listener { address, waiting, queue })
    };
    dump(TCPF_LISTEN, 0)?.into_iter().map(with_queue).collect()
}

/// Returns the sockets in these `states` that have this local port. The port 0 stands for all.
fn dump(states: u32, port: u16) -> io::Result<Vec<Socket>> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, Some(netlink::SOCK_DIAG))?;
    let (mut found, mut buffer) = (Vec::new(), vec![0; BUFFER]);
    for family in [AF_INET, AF_INET6] {
        send(&socket, &request(family, states, port), SendFlags::empty())?;
        let mut is_done = false;
        while !is_done {
            let (length, _) = recv(&socket, &mut buffer[..], RecvFlags::empty())?;
            let parsed = buffer.get(..length).and_then(|messages| parse(messages, &mut found));
            is_done = parsed.ok_or_else(|| io::Error::other("the kernel does not list TCP sockets (module tcp_diag)"))?;
        }
    }
    Ok(found)
}

fn request(family: u8, states: u32, port: u16) -> Vec<u8> {
    let mut request = Vec::from(u32::from(REQUEST).to_ne_bytes());
    request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request.extend(DUMP.to_ne_bytes());
    request.resize(HEADER, 0);
    request.extend([family, IPPROTO_TCP, 0, 0]);
    request.extend(states.to_ne_bytes());
    request.extend(port.to_be_bytes());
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
        // The offsets are those of `idiag_src`, `idiag_sport`, `idiag_rqueue`, `idiag_cookie` and `idiag_inode` in `inet_diag_msg`.
        let ip = match *body.first()? {
            AF_INET => IpAddr::from(field::<4>(body, 8)?),
            _ => IpAddr::from(field::<16>(body, 8)?).to_canonical(),
        };
        found.push(Socket {
            address: SocketAddr::new(ip, u16::from_be_bytes(field(body, 4)?)),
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
    async fn the_kernel_lists_a_listener_with_the_connections_that_wait() {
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
