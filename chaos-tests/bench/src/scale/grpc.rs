//! Opens gRPC channels for thousands of simulated clients. Each has its own TLS connection, and all share one TLS configuration.
use std::net::SocketAddr;

use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint, Error};
use tower::service_fn;
use ursa_harness::client::TlsTrustRoots;

/// Returns the connection settings for this address. tonic sees plain HTTP, because [`connect`] adds TLS below it.
///
/// # Errors
/// This does not fail in practice, because every socket address is a valid URI.
pub fn endpoint(address: SocketAddr) -> Result<Endpoint, Error> {
    Endpoint::from_shared(format!("http://{address}"))
}

/// Opens a connection.
///
/// # Errors
/// If the connection is refused or times out.
pub async fn connect(endpoint: &Endpoint, address: SocketAddr, trust: &TlsTrustRoots) -> Result<Channel, Error> {
    let trust = trust.clone();
    let connector = service_fn(move |_uri| secure(address, trust.clone()));
    endpoint.connect_with_connector(connector).await
}

async fn secure(address: SocketAddr, trust: TlsTrustRoots) -> std::io::Result<TokioIo<TlsStream<TcpStream>>> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(TokioIo::new(
        trust.connector().connect(ServerName::from(address.ip()), stream).await?,
    ))
}
