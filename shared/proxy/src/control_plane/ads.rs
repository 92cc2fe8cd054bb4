//! Connects to the control planes on Envoy's behalf, for the ADS relay. It chooses among them as Envoy's own cluster does: each connection
//! goes to the next node, and the addresses of a name outlive the nameserver.
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::select_ok;
use tokio::net::{TcpStream, lookup_host};
use tokio_rustls::client::TlsStream;
use ursa_runtime::lease::{Deadline, within};

use super::address::ControlPlaneAddress;
use super::client::{ControlPlaneClient, RetryableFailure};

/// Timeout for the TCP and TLS handshakes. After a restart, many proxies connect at once, and their handshakes take seconds.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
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
    addresses: BTreeMap<usize, Vec<SocketAddr>>,
}

impl AdsConnector {
    pub(crate) fn new(client: ControlPlaneClient) -> Self {
        Self {
            client,
            turn: 0,
            addresses: BTreeMap::new(),
        }
    }

    /// Makes one attempt, at the next control plane.
    pub(crate) async fn connect(&mut self) -> Result<AdsConnection, RetryableFailure> {
        self.client.require_token()?;
        let all = self.client.control_planes_of_envoy();
        let position = self.turn % all.len().max(1);
        let control_plane = all.get(position).ok_or(RetryableFailure::Connect(ErrorKind::NotFound.into()))?;
        self.turn = position + 1;
        let connect = async {
            let addresses = self.addresses.entry(position).or_default();
            let stream = connect_tcp(control_plane, addresses).await.map_err(RetryableFailure::Connect)?;
            self.client.handshake(control_plane, stream, true).await
        };
        let connected = within(CONNECT_TIMEOUT, Box::pin(connect)).await;
        connected.unwrap_or(Err(RetryableFailure::Timeout(CONNECT_TIMEOUT)))
    }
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
