//! Connects to the control planes on Envoy's behalf, for the ADS relay. It chooses among them as Envoy's own cluster does: each connection
//! goes to the next node, and the addresses of a name outlive the nameserver.
use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::select_ok;
use futures::stream::FuturesUnordered;
use futures::{StreamExt, TryFutureExt};
use tokio::net::{TcpStream, lookup_host};
use tokio_rustls::client::TlsStream;
use ursa_runtime::lease::{Deadline, within};

use super::address::ControlPlaneAddress;
use super::client::{ControlPlaneClient, RetryableFailure};

/// Timeout for the TCP and TLS handshakes. After a restart, many proxies connect at once, and their handshakes take seconds.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before the next node is tried too, because a node may be frozen or cut off. Envoy's pings give a silent node the same time.
const NEXT_NODE: Duration = Duration::from_secs(3);
/// Timeout for the lookup of a name whose earlier addresses are known.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before the next address of a name is tried. Source: RFC 8305, section 5.
const NEXT_ADDRESS: Duration = Duration::from_millis(250);

/// A connection to a control plane that has agreed to HTTP/2.
pub(crate) type AdsConnection = TlsStream<TcpStream>;

/// Opens the connections for Envoy's ADS stream.
pub(crate) struct AdsConnector {
    client: ControlPlaneClient,
    turn: usize,
    /// The last addresses of each control plane, by its position in the list.
    addresses: Vec<Vec<SocketAddr>>,
}

impl AdsConnector {
    pub(crate) fn new(client: ControlPlaneClient) -> Self {
        Self {
            client,
            turn: 0,
            addresses: Vec::new(),
        }
    }

    /// Connects to the next control plane. While that is silent, it also tries the following ones, and takes the first that answers. It
    /// fails as soon as all its attempts have failed, so that Envoy's backoff paces the retries.
    pub(crate) async fn connect(&mut self) -> Result<AdsConnection, RetryableFailure> {
        let Self { client, turn, addresses } = self;
        client.require_token()?;
        let all = client.control_planes_of_envoy();
        addresses.resize(all.len(), Vec::new());
        let mut untried = VecDeque::from_iter(all.iter().zip(addresses).enumerate());
        untried.rotate_left(turn.checked_rem(all.len()).unwrap_or(0));
        let (mut attempts, client) = (FuturesUnordered::new(), &*client);
        loop {
            if let Some((position, (control_plane, known))) = untried.pop_front() {
                *turn = position + 1;
                attempts.push(attempt(client, control_plane, known).map_ok(move |connection| (position, connection)));
            }
            match within(NEXT_NODE, attempts.next()).await {
                Ok(Some(Ok((position, connection)))) => {
                    *turn = position + 1;
                    return Ok(connection);
                }
                Ok(Some(Err(failure))) if attempts.is_empty() => return Err(failure),
                Ok(None) => return Err(RetryableFailure::Connect(ErrorKind::NotFound.into())),
                Ok(Some(Err(_))) | Err(_) => {}
            }
        }
    }
}

/// Makes the TCP and TLS handshakes with one control plane.
async fn attempt(
    client: &ControlPlaneClient,
    control_plane: &ControlPlaneAddress,
    known: &mut Vec<SocketAddr>,
) -> Result<AdsConnection, RetryableFailure> {
    let connect = async {
        let stream = connect_tcp(control_plane, known).await.map_err(RetryableFailure::Connect)?;
        client.handshake(control_plane, stream, true).await
    };
    let connected = within(CONNECT_TIMEOUT, Box::pin(connect)).await;
    connected.unwrap_or(Err(RetryableFailure::Timeout(CONNECT_TIMEOUT)))
}

/// Connects to the first address of a control plane that accepts. `known` has the addresses of the last lookup.
async fn connect_tcp(control_plane: &ControlPlaneAddress, known: &mut Vec<SocketAddr>) -> io::Result<TcpStream> {
    let limit = if known.is_empty() { CONNECT_TIMEOUT } else { LOOKUP_TIMEOUT };
    if let Ok(Ok(found)) = within(limit, lookup_host(control_plane.authority())).await {
        *known = found.collect();
    }
    if known.is_empty() {
        return Err(io::Error::new(ErrorKind::NotFound, "the name has no address"));
    }
    let attempts = (0..).zip(known.clone()).map(|(position, address)| {
        Box::pin(async move {
            if position > 0 {
                Deadline::after(NEXT_ADDRESS * position).passed().await;
            }
            TcpStream::connect(address).await
        })
    });
    let (stream, _) = select_ok(attempts).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

#[cfg(test)]
mod tests {
    use prometheus_client::metrics::counter::Counter;
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;
    use ursa_runtime::tls::{self, ServerTls};

    use super::*;
    use crate::control_plane::RetrySchedule;

    /// Returns two nodes, whose kernels accept connections, a connector for them, and what answers a node's handshake.
    async fn two_nodes() -> ([TcpListener; 2], AdsConnector, TlsAcceptor) {
        tls::install_provider();
        let folder = tempfile::tempdir().unwrap();
        let tls = ServerTls::load_or_create(&folder.path().join("tls"), &["127.0.0.1".to_owned()]).unwrap();
        let bind = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
        let nodes = [bind().await, bind().await];
        let address = |node: &TcpListener| format!("https://{}", node.local_addr().unwrap()).parse().unwrap();
        let retry = RetrySchedule {
            backoff: Duration::ZERO,
            max_duration: Duration::ZERO,
        };
        let client = ControlPlaneClient::new(
            nodes.iter().map(address).collect(),
            tls.ca_pem().as_bytes(),
            retry,
            Counter::default(),
        );
        (nodes, AdsConnector::new(client.unwrap()), tls.server_config(&["h2"]).into())
    }

    /// Connects while `server` runs, and returns the address of the node that has answered.
    async fn connect_beside<T>(connector: &mut AdsConnector, server: impl Future<Output = T>) -> SocketAddr {
        let connect = async { connector.connect().await.unwrap() };
        let (connection, _open) = tokio::join!(connect, server);
        connection.get_ref().0.peer_addr().unwrap()
    }

    #[tokio::test]
    async fn frozen_node_does_not_keep_a_proxy_from_the_next() {
        let ([_frozen, healthy], mut connector, acceptor) = two_nodes().await;
        let server = async { acceptor.accept(healthy.accept().await.unwrap().0).await.unwrap() };
        assert_eq!(connect_beside(&mut connector, server).await, healthy.local_addr().unwrap());
    }

    #[tokio::test]
    async fn busy_node_can_finish_its_handshake_after_the_next_was_tried() {
        let ([busy, silent], mut connector, acceptor) = two_nodes().await;
        let server = async {
            let second_attempt = silent.accept().await.unwrap();
            (acceptor.accept(busy.accept().await.unwrap().0).await.unwrap(), second_attempt)
        };
        assert_eq!(connect_beside(&mut connector, server).await, busy.local_addr().unwrap());
    }
}
