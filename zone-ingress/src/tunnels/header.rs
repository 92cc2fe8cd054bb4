//! Reads the PROXY protocol header with which Envoy begins each connection to this program.
//! Source: <https://www.haproxy.org/download/3.0/doc/proxy-protocol.txt>, section 2.2.
use std::io;

use tokio::io::{AsyncRead, AsyncReadExt};

pub(super) const SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
/// A PROXY protocol header without addresses. This program sends it when it connects to one of Envoy's Unix socket listeners, because those
/// listeners expect a header.
pub(super) const EMPTY: &[u8; 16] = b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0";
/// The type of the PROXY protocol TLV that holds the connection's `Purpose`. It is the first type that the protocol reserves for
/// applications.
pub(super) const PURPOSE: u8 = 0xE0;

/// The reason why Envoy passes a connection to this program. Its text is `kind:value`.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The connection is a tunnel that the named zone opens to this relay. Envoy checks that the peer is that zone's ingress.
    Tunnel(String),
    /// The connection is a call with this SNI. The SNI matches no service of the local zone, so the call may be for a zone that uses the
    /// local zone as its relay.
    Call(String),
    /// A call from this zone to the ingress at this `host:port`.
    Forward(String),
    /// The connection is a probe that checks whether the local zone is reachable through its relay.
    Probe,
}

/// Reads the header and nothing after it. The text of the purpose must begin with `secret`.
pub(super) async fn read(socket: &mut (impl AsyncRead + Unpin), secret: &str) -> io::Result<Purpose> {
    let invalid = || io::Error::new(io::ErrorKind::InvalidData, "the PROXY header has no known purpose");
    let mut start = [0; 14];
    socket.read_exact(&mut start).await?;
    if !start.starts_with(SIGNATURE) {
        return Err(invalid());
    }
    let mut rest = vec![0; socket.read_u16().await?.into()];
    socket.read_exact(&mut rest).await?;
    let addresses = match start[13] >> 4 {
        1 => 12,
        2 => 36,
        3 => 216,
        _ => 0,
    };
    rest.get(addresses..).and_then(|fields| purpose(fields, secret)).ok_or_else(invalid)
}

fn purpose(mut fields: &[u8], secret: &str) -> Option<Purpose> {
    let text = loop {
        let ([kind, high, low], rest) = fields.split_first_chunk()?;
        let (value, rest) = rest.split_at_checked(u16::from_be_bytes([*high, *low]).into())?;
        if *kind == PURPOSE {
            break std::str::from_utf8(value).ok()?;
        }
        fields = rest;
    };
    let (given, text) = text.split_at_checked(secret.len())?;
    // Compare every byte, so that the time tells nothing about the secret.
    let difference = given.bytes().zip(secret.bytes()).fold(0, |all, (one, other)| all | (one ^ other));
    match text.split_once(':').filter(|_| difference == 0)? {
        ("tunnel", zone) => Some(Purpose::Tunnel(zone.to_owned())),
        ("call", sni) => Some(Purpose::Call(sni.to_owned())),
        ("forward", address) => Some(Purpose::Forward(address.to_owned())),
        ("probe", _) => Some(Purpose::Probe),
        _ => None,
    }
}
