//! The settings that a gateway's listeners and routes have in addition to a sidecar's. Their clients are outside of the mesh, and are not trusted.

use std::collections::BTreeSet;

use serde::Serialize;

use super::{
    FilterExtension,
    route::{HeaderEdits, RoutePlan},
};

/// How a listener takes connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum ListenerTransport {
    Tcp,
    /// TCP, where each connection begins with a PROXY protocol header that has the client's address.
    ProxyProtocol,
    /// QUIC over UDP, for HTTP/3.
    Quic,
}

/// TLS that asks for no client certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct GatewayTlsPlan {
    /// Names of the secrets with the certificates. Never empty.
    pub certificates: Vec<String>,
    pub carries: TlsInnerProtocol,
}

/// The protocol inside of TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum TlsInnerProtocol {
    Bytes,
    Http,
    Http3,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct GatewayHttpPlan {
    /// Number of entries at the end of `x-forwarded-for` that trusted proxies wrote.
    pub trusted_hops: u32,
    pub http3: bool,
    /// HTTP filters, each with a unique name, that are disabled by default. Several HTTP listeners of a Gateway can share one port, and so
    /// one Envoy listener. Each virtual host therefore enables only the filters of the Gateway listener that it belongs to.
    pub guards: Vec<(String, FilterExtension)>,
    /// Whether repeated slashes are merged, and a path with an escaped slash is redirected.
    pub normalizes_slashes: bool,
    /// Whether headers with `_` in their name are forwarded.
    pub keeps_underscores: bool,
    /// The protocols to which a client may upgrade, in lower case.
    pub upgrades: BTreeSet<String>,
}

/// The routes for one host name or wildcard.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct VirtualHost {
    pub domain: String,
    pub routes: Vec<RoutePlan>,
    /// Filter configurations that apply to all routes of this host.
    pub filters: Vec<FilterExtension>,
    /// The HTTP filters that check every request for this host. They run in the listener's slot for guards.
    pub guards: Vec<FilterExtension>,
    /// Names of the [`GatewayHttpPlan::guards`] that are enabled for this host. They run after `guards`.
    pub listener_guards: Vec<String>,
    pub request_headers: HeaderEdits,
    pub response_headers: HeaderEdits,
}
