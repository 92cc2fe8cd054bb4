//! Connects to a host name that may have several addresses, some of which may drop packets.
//!
//! The attempts overlap, so a dead address costs a quarter of a second. hyper-util's connector waits for each address of one IP family
//! until its share of the timeout has passed. Source: RFC 8305 (Happy Eyeballs), sections 4 and 5.
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures::{StreamExt, stream::FuturesUnordered};
use http::{Uri, uri::Scheme};
use hyper_util::rt::TokioIo;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpStream, lookup_host};

use crate::lease::Deadline;

/// Delay before the next address is tried while an attempt is under way. RFC 8305 recommends this value.
const NEXT_ADDRESS: Duration = Duration::from_millis(250);
/// Idle time before the first TCP keep-alive probe. Azure's load balancers forget a connection after 240 s, AWS's after 350 s.
const KEEPALIVE: Duration = Duration::from_secs(30);

/// Returns the addresses of `server` in the order in which to try them. `turn` is a counter that selects the first one.
pub(super) async fn resolve(server: &Uri, turn: usize) -> io::Result<Vec<SocketAddr>> {
    let host = server.host().unwrap_or_default().trim_matches(['[', ']']);
    let usual_port = if server.scheme() == Some(&Scheme::HTTPS) { 443 } else { 80 };
    let found = lookup_host((host, server.port_u16().unwrap_or(usual_port))).await?;
    Ok(in_order(found.collect(), turn))
}

/// Alternates IPv4 and IPv6, and then rotates the addresses by `turn`.
fn in_order(mut addresses: Vec<SocketAddr>, turn: usize) -> Vec<SocketAddr> {
    let found = addresses.clone();
    addresses.sort_by_cached_key(|address| {
        let family = found.iter().filter(|other| other.is_ipv4() == address.is_ipv4());
        family.take_while(|other| *other != address).count()
    });
    addresses.rotate_left(turn % found.len().max(1));
    addresses
}

/// Returns the first connection that one of `addresses` accepts. If all attempts fail, returns the first error. It has no timeout.
pub(super) async fn connect(addresses: Vec<SocketAddr>) -> io::Result<TokioIo<TcpStream>> {
    let (mut untried, mut attempts, mut first_error) = (addresses.into_iter(), FuturesUnordered::new(), None);
    let stream = loop {
        attempts.extend(untried.next().map(TcpStream::connect));
        let next_address = Deadline::after(NEXT_ADDRESS);
        tokio::select! {
            biased;
            attempt = attempts.next() => match attempt {
                Some(Ok(stream)) => break stream,
                Some(Err(error)) => first_error = first_error.or(Some(error)),
                None => return Err(first_error.unwrap_or_else(|| io::Error::other("the name has no address"))),
            },
            () = next_address.passed(), if untried.len() > 0 => {}
        }
    };
    stream.set_nodelay(true)?;
    SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE))?;
    Ok(TokioIo::new(stream))
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;
    use crate::lease::within;

    #[test]
    fn address_families_interleave_and_the_first_address_rotates() {
        let [a, b, c, d] = ["[::1]:1", "[::2]:1", "10.0.0.1:1", "10.0.0.2:1"].map(|text| text.parse::<SocketAddr>().unwrap());
        assert_eq!(in_order(vec![a, b, c, d], 0), [a, c, b, d]);
        assert_eq!(in_order(vec![c, d], 3), [d, c]);
        assert_eq!(in_order(Vec::new(), 1), []);
    }

    #[tokio::test]
    async fn addresses_that_refuse_or_drop_packets_do_not_hold_up_the_next() {
        let bound = || {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
            socket
        };
        let (refusing, full) = (bound(), bound().listen(0).unwrap());
        let (refuses, drops) = (refusing.local_addr().unwrap(), full.local_addr().unwrap());
        // Linux drops connection requests while the accept queue is full. Fill it, until a request gets no answer.
        let mut queued = vec![TcpStream::connect(drops).await.unwrap()];
        while let Ok(connected) = within(NEXT_ADDRESS, TcpStream::connect(drops)).await {
            queued.push(connected.unwrap());
        }
        let working = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let works = working.local_addr().unwrap();

        let connected = within(Duration::from_secs(9), connect(vec![drops, refuses, drops, works])).await;
        assert_eq!(connected.unwrap().unwrap().inner().peer_addr().unwrap(), works);
        assert_eq!(connect(vec![refuses]).await.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
    }
}
