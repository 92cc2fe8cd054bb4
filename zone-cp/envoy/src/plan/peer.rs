//! Who is at the other end of a connection. `encode/defaults.rs` decides Envoy's defaults for each kind of peer.

use serde::Serialize;

/// The kind of program at the other end of a proxy's connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum ProxyPeerKind {
    /// The application beside this sidecar.
    Application,
    /// Another proxy of the mesh, with mutual TLS.
    Proxy,
    /// Anybody else: a client of a gateway or of a port that accepts plain text, or a server without a sidecar.
    Stranger,
}
