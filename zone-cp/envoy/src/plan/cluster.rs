//! The plan of a cluster: its hosts, and how the proxy connects to them.

use std::{net::IpAddr, time::Duration};

use serde::Serialize;
use ursa_model::kind::mesh_external_service::TlsVersion;

use super::{
    EnvoyTimeout, IpAndPort, ProxyPeerKind, TextMatch, balancer::BalancerPlan, circuit_breaker::CircuitBreakerPlan,
    health_check::HealthCheckPlan, tls::TlsParams,
};

/// The largest HTTP/2 window. It allows 100 Mbit/s at a round trip of 300 ms, although Envoy renews a window only when half of it is used.
pub(crate) const FAR_WINDOW: u32 = 8 << 20;

/// An Envoy cluster. Its name is its key in the plan, and its endpoints have the same name.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ClusterPlan {
    pub members: ClusterDiscovery,
    /// Source IP of the cluster's connections. The transparent proxy's redirection rules recognise the connections by this IP. If absent,
    /// the kernel chooses the IP.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<IpAddr>,
    /// Timeout for connecting to a host. Above zero.
    pub connect_timeout: Duration,
    /// HTTP options. If absent, the cluster carries no HTTP, or uses Envoy's default, HTTP/1.1.
    pub http: Option<UpstreamHttp>,
    /// Connection limits and outlier detection. The remaining capacity of each limit is always tracked.
    pub breaker: CircuitBreakerPlan,
    /// The active health check. If absent, hosts are not checked.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub check: Option<HealthCheckPlan>,
    /// Whether requests fail in Envoy's panic mode, when too few hosts are healthy. Otherwise Envoy then sends requests to all hosts,
    /// healthy or not.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub fails_on_panic: bool,
    /// The load balancing algorithm. If absent, round robin is used.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub balancer: Option<BalancerPlan>,
    /// Length of the slow start, during which Envoy gradually raises a new host's weight to its full value. Only the round robin, adaptive
    /// and least request balancers use it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slow_start: Option<Duration>,
    /// Whether requests are spread over the groups of endpoints by their weights.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub weighs_localities: bool,
    /// The hop of a cross-zone call that this cluster's connections carry. `None` if they carry no calls between zones.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leg: Option<CrossZoneHop>,
    /// The name in the cluster's statistics. `None` means the cluster's own name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stat_name: Option<String>,
    /// Whether each connection begins with a PROXY protocol header that has the caller's addresses.
    /// Never set together with TLS.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub sends_addresses: bool,
    /// TLS to proxies of the mesh.
    pub tls: Option<UpstreamTls>,
    /// Whether the hosts with the tag [`super::endpoint::PLAIN_TEXT`] are called without `tls`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_plain_hosts: bool,
    /// TLS to servers outside of the mesh. Never set together with `tls`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server_tls: Option<ExternalServerTls>,
    /// Whether the connections without TLS use the socket of Ursa's dynamic module.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_module: bool,
}

/// The part of a call between zones that a cluster's connections carry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum CrossZoneHop {
    /// From the caller to the ingress of the other zone.
    ToIngress,
    /// From the ingress to an instance.
    FromIngress,
    /// The hop from the destination's sidecar to its application. On the way back to the caller's zone, HTTP responses share one
    /// connection.
    ToApplication,
    /// The hop from a zone ingress' Envoy to a socket of the `zone-ingress` program. That program runs the tunnels to hidden zones,
    /// which accept no incoming connections.
    ToTunnel,
}

/// Where the hosts of a cluster come from.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub enum ClusterDiscovery {
    /// One fixed address.
    Static(IpAndPort),
    /// A unix socket of the proxy's machine.
    Pipe(String),
    /// The hosts come over EDS, from the endpoints resource with the cluster's name.
    Eds,
    /// The original destination of a redirected connection.
    OriginalDestination,
    /// The host that a connection names in its SNI, or a request in its `Host`. Envoy resolves the name.
    NamedHost,
    /// The cluster has no hosts, so its connections are closed immediately.
    Nobody,
    /// Servers outside of the mesh. The list is sorted and never empty.
    Outside(Vec<ExternalServer>),
}

/// A server outside of the mesh.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct ExternalServer {
    /// The server's priority. 0 is used first, and the numbers have no gaps.
    pub priority: u32,
    /// An IP address, or a DNS name that Envoy resolves periodically.
    pub address: String,
    pub port: u16,
    /// The `Host` header of requests to this server. It includes the port, unless that is the default port. If absent, the header that the
    /// application sent is kept.
    pub host: Option<String>,
}

impl ClusterPlan {
    /// Returns a cluster without limits and without TLS.
    pub fn new(members: ClusterDiscovery, connect_timeout: Duration) -> Self {
        Self {
            members,
            source: None,
            connect_timeout,
            http: None,
            breaker: CircuitBreakerPlan::default(),
            check: None,
            fails_on_panic: false,
            balancer: None,
            slow_start: None,
            weighs_localities: false,
            leg: None,
            stat_name: None,
            sends_addresses: false,
            tls: None,
            has_plain_hosts: false,
            server_tls: None,
            has_module: false,
        }
    }

    /// Whether the cluster uses [`BalancerPlan::Adaptive`].
    pub fn is_adaptive(&self) -> bool {
        self.balancer == Some(BalancerPlan::Adaptive)
    }

    /// Returns the least trusted kind of peer among the cluster's hosts.
    pub fn peer(&self) -> ProxyPeerKind {
        match self.leg {
            Some(CrossZoneHop::ToApplication) => ProxyPeerKind::Application,
            _ if self.tls.is_some() && !self.has_plain_hosts => ProxyPeerKind::Proxy,
            _ => ProxyPeerKind::Stranger,
        }
    }
}

/// The HTTP version of a cluster. It is never negotiated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum HttpVersion {
    Http1,
    Http2,
    /// Each request keeps the version in which the caller has sent it.
    OfCaller,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct UpstreamHttp {
    pub version: HttpVersion,
    /// The HTTP/2 window of a stream, in bytes.
    pub window: u32,
    pub idle_timeout: EnvoyTimeout,
    pub max_stream_duration: EnvoyTimeout,
    pub max_connection_duration: EnvoyTimeout,
    /// HTTP/2 keepalive pings. If absent, no pings are sent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pings: Option<Http2Keepalive>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Http2Keepalive {
    pub interval: Duration,
    /// The connection is closed if a ping has no answer within this time.
    pub timeout: Duration,
}

impl UpstreamHttp {
    /// Returns the options for this version, with Envoy's default timeouts.
    pub fn plain(version: HttpVersion) -> Self {
        Self {
            version,
            window: FAR_WINDOW,
            idle_timeout: None,
            max_stream_duration: None,
            max_connection_duration: None,
            pings: None,
        }
    }
}

/// Mutual TLS towards a destination of the mesh.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct UpstreamTls {
    pub sni: String,
    /// The accepted SPIFFE IDs of the server, sorted. Never empty, because Envoy would then accept any.
    pub sans: Vec<String>,
    /// Secret with this proxy's certificate.
    pub identity: String,
    /// Secret with the trust bundle.
    pub trust: String,
    #[serde(skip_serializing_if = "TlsParams::is_default")]
    pub terms: TlsParams,
}

/// TLS towards servers outside of the mesh.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ExternalServerTls {
    /// The SNI to send. If empty, none is sent.
    pub sni: String,
    pub oldest: TlsVersion,
    pub newest: TlsVersion,
    /// The CAs that verify the server. If absent, its certificate is not checked at all.
    pub authorities: Option<TrustedCaSource>,
    /// The accepted subject alternative names (DNS names or addresses). The server's certificate must have one of them. If empty, any name
    /// is accepted.
    pub accepted: Vec<TextMatch>,
    /// Name of the secret with the client certificate.
    pub certificate: Option<String>,
    pub renegotiates: bool,
    /// Whether `h2` is offered by ALPN.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub offers_http2: bool,
}

/// The CAs that must have signed a server's certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum TrustedCaSource {
    /// The CAs in this secret.
    Secret(String),
    /// The CAs in this file on the proxy's machine.
    File(String),
}
