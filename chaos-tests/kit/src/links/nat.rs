//! The connection table of a NAT, which decides which packets pass. This module reads no clock: the caller passes in the current time.
//!
//! Source of the header layouts: RFC 791 (IPv4), RFC 9293 (TCP), RFC 768 (UDP).
use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddrV4};

use tokio::time::{Duration, Instant};

const TCP: u8 = 6;
const UDP: u8 = 17;
const SYN: u8 = 0x02;
const ACK: u8 = 0x10;

/// The fields of a TCP or UDP packet that identify its connection.
#[derive(Clone, Copy)]
struct Header {
    protocol: u8,
    source: SocketAddrV4,
    destination: SocketAddrV4,
    /// Whether this packet can open a new connection in the NAT. True for the first packet of a TCP handshake, and for every UDP packet.
    opens: bool,
}

impl Header {
    /// Parses a TCP or UDP packet. Returns `None` for other protocols, and for fragments after the first, which have no ports.
    fn parse(packet: &[u8]) -> Option<Self> {
        let ip: &[u8; 20] = packet.first_chunk()?;
        if u16::from_be_bytes([ip[6], ip[7]]) & 0x1fff != 0 {
            return None;
        }
        let (protocol, payload) = (ip[9], packet.get(usize::from(ip[0] & 0x0f) * 4..)?);
        let opens = match protocol {
            TCP => payload.get(13)? & (SYN | ACK) == SYN,
            UDP => true,
            _ => return None,
        };
        let ports: &[u8; 4] = payload.first_chunk()?;
        Some(Self {
            protocol,
            source: SocketAddrV4::new([ip[12], ip[13], ip[14], ip[15]].into(), u16::from_be_bytes([ports[0], ports[1]])),
            destination: SocketAddrV4::new([ip[16], ip[17], ip[18], ip[19]].into(), u16::from_be_bytes([ports[2], ports[3]])),
            opens,
        })
    }
}

/// The connections that one NAT knows.
pub(super) struct Table {
    inside: Vec<Ipv4Addr>,
    idle_timeout: Duration,
    /// The time of each connection's last packet, by protocol, inside address and outside address.
    last_packet: HashMap<(u8, SocketAddrV4, SocketAddrV4), Instant>,
}

impl Table {
    pub(super) fn new(inside: Vec<Ipv4Addr>, idle_timeout: Duration) -> Self {
        Self {
            inside,
            idle_timeout,
            last_packet: HashMap::new(),
        }
    }

    /// Returns whether a packet from `from` to `to` goes out through the NAT. Swap the arguments to ask whether it comes in.
    pub(super) fn leaves(&self, from: Ipv4Addr, to: Ipv4Addr) -> bool {
        self.inside.contains(&from) && !self.inside.contains(&to)
    }

    /// Returns whether the NAT lets a packet through, in either direction. A packet that passes resets its connection's idle timer.
    pub(super) fn passes(&mut self, now: Instant, packet: &[u8]) -> bool {
        let Some(header) = Header::parse(packet) else {
            return false;
        };
        let is_outbound = self.inside.contains(header.source.ip());
        let connection = if is_outbound {
            (header.protocol, header.source, header.destination)
        } else {
            (header.protocol, header.destination, header.source)
        };
        let is_known = self
            .last_packet
            .remove(&connection)
            .is_some_and(|last| now - last < self.idle_timeout);
        let passes = is_known || (is_outbound && header.opens);
        if passes {
            self.last_packet.insert(connection, now);
        }
        passes
    }

    pub(super) fn clear(&mut self) {
        self.last_packet.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    /// One end of a connection: the last byte of its address, and its port.
    type End = (u8, u8);
    const INNER: End = (1, 200);
    const OUTER: End = (2, 80);

    fn packet(protocol: u8, from: End, to: End, flags: u8) -> Vec<u8> {
        let ip = [
            0x45, 0, 0, 40, 0, 0, 0x40, 0, 64, protocol, 0, 0, 10, 77, 0, from.0, 10, 77, 0, to.0,
        ];
        let tcp = [0, from.1, 0, to.1, 0, 0, 0, 0, 0, 0, 0, 0, 0x50, flags, 0, 0, 0, 0, 0, 0];
        [ip, tcp].concat()
    }

    /// Returns a function that sends a packet through a NAT at a given second. The NAT's idle timeout is 10 s.
    fn nat() -> impl FnMut(u32, u8, End, End, u8) -> bool {
        let (mut table, start) = (Table::new(vec![Ipv4Addr::new(10, 77, 0, 1)], 10 * SECOND), Instant::now());
        move |at, protocol, from, to, flags| table.passes(start + at * SECOND, &packet(protocol, from, to, flags))
    }

    #[test]
    fn only_a_handshake_from_inside_opens_a_connection() {
        let mut passes = nat();
        assert!(!passes(0, TCP, OUTER, INNER, SYN));
        assert!(!passes(0, TCP, INNER, OUTER, SYN | ACK));
        assert!(passes(0, TCP, INNER, OUTER, SYN));
        assert!(passes(0, TCP, OUTER, INNER, SYN | ACK));
        assert!(!passes(0, TCP, OUTER, (1, 201), ACK), "another port");
        assert!(!passes(0, UDP, OUTER, INNER, 0), "another protocol");
        assert!(!passes(0, 1, INNER, OUTER, 0), "ICMP");
    }

    #[test]
    fn packets_in_either_direction_keep_a_connection_and_silence_ends_it() {
        let mut passes = nat();
        assert!(passes(0, TCP, INNER, OUTER, SYN));
        assert!(passes(9, TCP, OUTER, INNER, ACK));
        assert!(passes(18, TCP, INNER, OUTER, ACK));
        assert!(passes(27, TCP, OUTER, INNER, ACK));
        assert!(!passes(37, TCP, INNER, OUTER, ACK));
        assert!(!passes(37, TCP, OUTER, INNER, ACK));
        assert!(passes(38, TCP, INNER, OUTER, SYN));
    }

    #[test]
    fn any_udp_packet_from_inside_opens_its_flow_again() {
        let mut passes = nat();
        assert!(passes(0, UDP, INNER, OUTER, 0));
        assert!(!passes(10, UDP, OUTER, INNER, 0));
        assert!(passes(11, UDP, INNER, OUTER, 0));
        assert!(passes(12, UDP, OUTER, INNER, 0));
    }
}
