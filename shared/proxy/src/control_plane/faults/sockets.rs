//! Lists the listening TCP sockets of this network namespace, as `ss -lt` does. This needs no privilege. `/proc/net/tcp` has the same facts,
//! but reading it makes the kernel go through all connections.
//!
//! Source: `man 7 sock_diag`, and Linux, `include/uapi/linux/inet_diag.h`.
use std::io;
use std::net::{IpAddr, SocketAddr};

use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with};

const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const IPPROTO_TCP: u8 = 6;
const TCPF_LISTEN: u32 = 1 << 10;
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
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Listener {
    pub(super) address: SocketAddr,
    /// Number of connections that wait for `accept`.
    pub(super) waiting: u32,
}

/// Returns all listening TCP sockets. It does not block, because the kernel produces the answer during the system calls.
pub(super) fn listeners() -> io::Result<Vec<Listener>> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, Some(netlink::SOCK_DIAG))?;
    let (mut found, mut buffer) = (Vec::new(), vec![0; BUFFER]);
    for family in [AF_INET, AF_INET6] {
        send(&socket, &request(family), SendFlags::empty())?;
        let mut is_done = false;
        while !is_done {
            let (length, _) = recv(&socket, &mut buffer[..], RecvFlags::empty())?;
            let parsed = buffer.get(..length).and_then(|messages| parse(messages, &mut found));
            is_done = parsed.ok_or_else(|| io::Error::other("the kernel does not list TCP sockets (module tcp_diag)"))?;
        }
    }
    Ok(found)
}

fn request(family: u8) -> Vec<u8> {
    let mut request = Vec::from(u32::from(REQUEST).to_ne_bytes());
    request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request.extend(DUMP.to_ne_bytes());
    request.resize(HEADER, 0);
    request.extend([family, IPPROTO_TCP, 0, 0]);
    request.extend(TCPF_LISTEN.to_ne_bytes());
    request.resize(REQUEST.into(), 0);
    request
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

/// Adds the sockets in one datagram to `found`, and returns whether the dump is complete. Returns `None` if the kernel reports an error.
fn parse(mut messages: &[u8], found: &mut Vec<Listener>) -> Option<bool> {
    loop {
        let length = usize::try_from(u32::from_ne_bytes(field(messages, 0)?)).ok()?;
        let body = messages.get(HEADER..length)?;
        if u16::from_ne_bytes(field(messages, 4)?) != SOCK_DIAG_BY_FAMILY {
            // `NLMSG_DONE` and `NLMSG_ERROR` both begin with an error number.
            return (i32::from_ne_bytes(field(body, 0)?) == 0).then_some(true);
        }
        // The offsets are those of `idiag_src`, `idiag_sport` and `idiag_rqueue` in `inet_diag_msg`.
        let ip = match *body.first()? {
            AF_INET => IpAddr::from(field::<4>(body, 8)?),
            _ => IpAddr::from(field::<16>(body, 8)?).to_canonical(),
        };
        found.push(Listener {
            address: SocketAddr::new(ip, u16::from_be_bytes(field(body, 4)?)),
            waiting: u32::from_ne_bytes(field(body, 56)?),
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
                .map(|one| one.waiting)
        };
        assert_eq!(waiting(), Some(0));
        let _client = TcpStream::connect(address).unwrap();
        wait::until("one connection waits", async || waiting() == Some(1)).await;
        drop(listener);
        assert_eq!(waiting(), None);
    }
}
