//! The plan of a cluster: its hosts, and how the proxy connects to them.

use std::{net::IpAddr, time::Duration};

use serde::Serialize;
use ursa_model::kind::mesh_external_service::TlsVersion;

use super::{
    Socket, TextMatch, Timeout, balancer::Balancer, circuit_breaker::CircuitBreakerConf, health_check::HealthCheck, tls::TlsTerms,
};

/// An Envoy cluster; its name is its key in the plan, and the name of its endpoints too.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Cluster {
    pub members: Members,
    /// Source address of its connections, by which the redirection rules recognise them. `None`: any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<IpAddr>,
    /// Timeout for connecting to a host. Above zero.
    pub connect_timeout: Duration,
    /// HTTP options. If absent, the cluster carries no HTTP, or uses Envoy's default, HTTP/1.1.
    pub http: Option<UpstreamHttp>,
    /// Connection limits and outlier detection. The remaining capacity of each limit is always tracked.
    pub breaker: CircuitBreakerConf,
    /// `None`: no active health checks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub check: Option<HealthCheck>,
    /// Fail when most hosts are unhealthy, instead of trying all of them.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub fails_on_panic: bool,
    /// `None`: round robin.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub balancer: Option<Balancer>,
    /// The time in which a new host's weight grows to the full one. Only round robin and least request use it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slow_start: Option<Duration>,
    /// Whether requests are spread over the groups of endpoints by their weights.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub weighs_localities: bool,
    /// Set if its connections are a part of a call between zones.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leg: Option<Leg>,
    /// The name in the cluster's statistics. `None` means the cluster's own name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stat_name: Option<String>,
    /// Each connection begins with a PROXY header that has the caller's addresses. Never set together with TLS.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub sends_addresses: bool,
    /// TLS to proxies of the mesh.
    pub tls: Option<UpstreamTls>,
    /// TLS to servers outside of the mesh. Never set together with `tls`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server_tls: Option<ServerTls>,
}

/// The part of a call between zones that a cluster's connections carry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum Leg {
    /// From the caller to the ingress of the other zone.
    ToIngress,
    /// From the ingress to an instance.
    FromIngress,
    /// From the instance's sidecar to its HTTP application. Its answers share a connection to the caller.
    ToApplication,
}

/// Where the hosts of a cluster come from.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub enum Members {
    /// One fixed address.
    Static(Socket),
    /// A unix socket of the proxy's machine.
    Pipe(String),
    /// The endpoints of the same name, over ADS.
    Eds,
    /// The original destination of a redirected connection.
    OriginalDestination,
    /// No host: its connections are closed at once.
    Nobody,
    /// Servers outside of the mesh, sorted; never empty.
    Outside(Vec<Server>),
}

/// A server outside of the mesh.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Server {
    /// 0 is used first. Priorities have no gaps.
    pub priority: u32,
    /// An IP address, or a DNS name that Envoy resolves periodically.
    pub address: String,
    pub port: u16,
    /// The `Host` header of requests to this server, with the port if that is not the default. If absent, the application's host is kept.
    pub host: Option<String>,
}

impl Cluster {
    /// Returns a cluster without limits and without TLS.
    pub fn new(members: Members, connect_timeout: Duration) -> Self {
        Self {
            members,
            source: None,
            connect_timeout,
            http: None,
            breaker: CircuitBreakerConf::default(),
            check: None,
            fails_on_panic: false,
            balancer: None,
            slow_start: None,
            weighs_localities: false,
            leg: None,
            stat_name: None,
            sends_addresses: false,
            tls: None,
            server_tls: None,
        }
    }
}

/// The HTTP version of a cluster. It is fixed, and never negotiated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum HttpVersion {
    Http1,
    Http2,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct UpstreamHttp {
    pub version: HttpVersion,
    pub idle_timeout: Timeout,
    pub max_stream_duration: Timeout,
    pub max_connection_duration: Timeout,
    /// HTTP/2 keepalive pings. `None`: no pings.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pings: Option<Pings>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Pings {
    pub interval: Duration,
    /// The connection is closed if a ping has no answer within this time.
    pub timeout: Duration,
    /// A request on a connection that was idle for this long also causes a ping.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub after_idle: Option<Duration>,
}

impl UpstreamHttp {
    /// Returns the options for this version, with Envoy's default timeouts.
    pub fn plain(version: HttpVersion) -> Self {
        Self {
            version,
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
    #[serde(skip_serializing_if = "TlsTerms::is_default")]
    pub terms: TlsTerms,
}

/// TLS towards servers outside of the mesh.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ServerTls {
    /// The SNI to send. If empty, none is sent.
    pub sni: String,
    pub oldest: TlsVersion,
    pub newest: TlsVersion,
    /// The CAs that verify the server. If absent, its certificate is not checked at all.
    pub authorities: Option<Authorities>,
    /// The certificate has one of these names or addresses. Empty: any.
    pub accepted: Vec<TextMatch>,
    /// Name of the secret with the client certificate.
    pub certificate: Option<String>,
    pub renegotiates: bool,
    /// Offers `h2` by ALPN.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub offers_http2: bool,
}

/// The CAs that must have signed a server's certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum Authorities {
    /// The CAs in this secret.
    Secret(String),
    /// The CAs in this file on the proxy's machine.
    File(String),
}
