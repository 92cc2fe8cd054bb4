//! Passes a call to another ingress of the same relay zone. This is needed because a load balancer may send a hidden zone's tunnels to one
//! ingress, and the calls for that zone to a different ingress.
//!
//! To ask another ingress (a "sibling") for a tunnel, an ingress connects to the sibling's normal port and sends a TLS ClientHello with the
//! SNI `sibling.ZONE.via`. A sibling that has a tunnel to that zone responds with one byte, and the call's bytes follow. The request needs
//! no authentication, because it leads only to the hidden zone's ingress, like any other call.
use std::net::SocketAddr;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use ursa_model::relay::sni_via;
use ursa_runtime::lease::within;
use ursa_runtime::tls::client_hello;

use super::resets::Socket;
use super::{Error, LOCAL_TIMEOUT, QUEUE};

const PREFIX: &str = "sibling";

/// The state of the tunnel that an ingress offers for a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Offer {
    Open = b'O',
    /// The tunnel will close soon.
    Closing = b'C',
}

/// If this SNI is a tunnel request from another ingress of this relay, returns the name of the requested zone.
pub(super) fn asked_zone(sni: &str) -> Option<&str> {
    let zone = sni.strip_prefix(PREFIX)?.strip_prefix('.')?.strip_suffix(".via")?;
    (!zone.contains('.')).then_some(zone)
}

/// Asks all other ingresses of this relay in parallel for a tunnel to `zone`. Returns the connection to the first ingress that has an open
/// tunnel. If there is none, returns a connection to an ingress whose tunnel is closing.
pub(super) async fn ask(siblings: &[SocketAddr], zone: &str) -> Option<(Offer, TcpStream)> {
    if siblings.is_empty() {
        return None;
    }
    let hello = &client_hello(&sni_via(PREFIX, zone))?;
    let ask_one = |sibling: SocketAddr| async move {
        let mut socket = connect_near(sibling).await?;
        socket.write_all(hello).await?;
        std::io::Result::Ok((socket.read_u8().await?, socket))
    };
    let mut answers: FuturesUnordered<_> = siblings.iter().map(|sibling| within(LOCAL_TIMEOUT, ask_one(*sibling))).collect();
    let mut closing = None;
    while let Some(answer) = answers.next().await {
        match answer {
            Ok(Ok((offer, socket))) if offer == Offer::Open as u8 => return Some((Offer::Open, socket)),
            Ok(Ok((offer, socket))) if offer == Offer::Closing as u8 => closing = Some((Offer::Closing, socket)),
            _ => {}
        }
    }
    closing
}

/// Responds to a tunnel request from another ingress of this relay: discards the request's ClientHello, and sends `offer` as one byte.
pub(super) async fn answer(socket: &mut impl Socket, offer: Offer) -> Result<(), Error> {
    let skip_record = async {
        // A TLS record begins with its type, its version and its length (RFC 8446, section 5.1).
        socket.read_exact(&mut [0; 3]).await?;
        let mut record = vec![0; socket.read_u16().await?.into()];
        socket.read_exact(&mut record).await
    };
    within(LOCAL_TIMEOUT, skip_record).await??;
    Ok(socket.write_u8(offer as u8).await?)
}

/// Connects to an ingress of this zone. The socket gets small send and receive buffers, so that little data queues up in the kernel.
pub(super) async fn connect_near(ingress: SocketAddr) -> std::io::Result<TcpStream> {
    let socket = if ingress.is_ipv4() {
        TcpSocket::new_v4()
    } else {
        TcpSocket::new_v6()
    }?;
    socket.set_recv_buffer_size(2 * QUEUE)?;
    socket.set_nodelay(true)?;
    SockRef::from(&socket).set_tcp_notsent_lowat(QUEUE)?;
    socket.connect(ingress).await
}
