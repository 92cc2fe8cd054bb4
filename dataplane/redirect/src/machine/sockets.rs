//! The sockets of this network namespace, from `/proc/net`. Source: Linux, `Documentation/networking/proc_net_tcp.rst`.
use super::MachineInspector;

/// The transport protocol of a socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SocketProtocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
}

/// A socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Socket {
    /// The local port.
    pub(super) port: u16,
    /// Whether the socket is bound to the loopback interface.
    pub(super) is_local: bool,
    /// The TCP state, numbered as in `include/net/tcp_states.h`.
    state: u8,
    /// The inode, which links the socket to the processes that have it open.
    pub(super) inode: u64,
}

const TIME_WAIT: u8 = 6;
const CLOSE: u8 = 7;
const LISTEN: u8 = 10;

impl Socket {
    pub(super) fn is_listening(&self, protocol: SocketProtocol) -> bool {
        self.state
            == match protocol {
                SocketProtocol::Tcp => LISTEN,
                // The kernel lists an unconnected UDP socket with the state `CLOSE`.
                SocketProtocol::Udp => CLOSE,
            }
    }

    /// Whether the socket has a connection that can still carry data.
    pub(super) fn is_connected(&self) -> bool {
        ![TIME_WAIT, CLOSE, LISTEN].contains(&self.state)
    }

    fn parse(line: &str) -> Option<Self> {
        let words: Vec<&str> = line.split_whitespace().collect();
        let (address, port) = words.get(1)?.rsplit_once(':')?;
        Some(Self {
            port: u16::from_str_radix(port, 16).ok()?,
            is_local: is_loopback(address),
            state: u8::from_str_radix(words.get(3)?, 16).ok()?,
            inode: words.get(9)?.parse().ok()?,
        })
    }
}

/// Whether an address in `/proc/net` is a loopback address. The kernel prints an address as 32-bit hexadecimal words in this machine's byte
/// order.
fn is_loopback(address: &str) -> bool {
    let mut bytes = Vec::with_capacity(16);
    for at in (0..address.len()).step_by(8) {
        let word = address.get(at..at + 8).and_then(|word| u32::from_str_radix(word, 16).ok());
        bytes.extend(word.unwrap_or_default().to_ne_bytes());
    }
    match bytes[..] {
        [127, _, _, _] | [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff, 127, ..] => true,
        [ref zeros @ .., 1] => zeros.len() == 15 && zeros.iter().all(|byte| *byte == 0),
        _ => false,
    }
}

pub(super) fn all(machine: &MachineInspector, protocol: SocketProtocol) -> Vec<Socket> {
    let files = match protocol {
        SocketProtocol::Tcp => ["proc/net/tcp", "proc/net/tcp6"],
        SocketProtocol::Udp => ["proc/net/udp", "proc/net/udp6"],
    };
    let texts = files.map(|file| machine.read(file));
    texts.iter().flat_map(|text| text.lines().filter_map(Socket::parse)).collect()
}
