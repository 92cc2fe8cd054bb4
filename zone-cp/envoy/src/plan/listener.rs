//! The plan of a listener: where a proxy accepts connections, and how it handles them. Settings that must apply to open connections
//! (routes, HTTP permissions) are in [`super::route`] instead. `encode/apart.rs` says which changes of a listener close its connections.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use serde::Serialize;
use ursa_model::kind::mesh_trace::SpanTag;
use ursa_zone_world::ranges::CidrRange;

use super::{
    EnvoyTimeout, FilterExtension, IpAndPort, ProxyPeerKind, WeightedTarget,
    gateway::{GatewayHttpPlan, GatewayTlsPlan, ListenerTransport},
    permission::RbacPlan,
    retry::BackOffPlan,
    tls::TlsParams,
};

/// An Envoy listener; its name is its key in the plan.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ListenerPlan {
    /// The listener's only socket. Envoy cannot take over a socket from a listener that has several.
    pub socket: IpAndPort,
    /// A Unix socket on which Envoy listens instead of `socket`. Each connection then begins with a PROXY header that has its original addresses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pipe: Option<String>,
    /// How connections reach the listener.
    #[serde(skip_serializing_if = "ConnectionSource::is_own_socket")]
    pub source: ConnectionSource,
    pub direction: ListenerDirection,
    /// Whether the SNI of each connection is read before a filter chain is chosen.
    pub tls_inspector: bool,
    /// Ports whose redirected connections are inspected for TLS, its SNI, and HTTP. Connections to other ports do not wait for a first byte.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first_bytes: Option<PortFilter>,
    /// Whether connections may come from another zone or from outside. If so, the listener's sockets use small send queues and TCP keep-alive.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub crosses_zones: bool,
    /// Whether Envoy queues little data for a slow reader. `crosses_zones` implies that.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_short_queue: bool,
    /// Whether Envoy closes a connection whose client has not read for a long time.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub closes_stalled_readers: bool,
    /// Whether the listener tells the sidecar process of each connection, so that it can count the hosts outside of the mesh.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub logs_outside: bool,
    /// The transport of a gateway's listener. It is `None` for all other listeners.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub public: Option<ListenerTransport>,
    pub chains: Vec<FilterChain>,
    /// The listener's tags, which are sent as the metadata `io.kuma.tags`.
    pub tags: BTreeMap<String, String>,
}

/// How the outgoing calls of a handler are counted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallStatsPlan {
    /// The listener's name in the counters.
    pub listener: String,
    /// Whether the calls can also be tapped.
    pub has_call_log: bool,
    /// Whether the calls count under the `stat_name` of their cluster.
    pub by_stat_name: bool,
    /// The paths whose GET requests do not count, because they get in even if the port is strict.
    pub except_paths: BTreeSet<String>,
}

/// Serializes only the name if there is no call log. The hash of a chain names its filters, and an upgrade must not rename them.
impl Serialize for CallStatsPlan {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.has_call_log {
            _ if !self.except_paths.is_empty() => (&self.listener, self.has_call_log, &self.except_paths).serialize(serializer),
            _ if self.by_stat_name => (&self.listener, self.has_call_log).serialize(serializer),
            true => (&self.listener, "call log").serialize(serializer),
            false => self.listener.serialize(serializer),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum ListenerDirection {
    Inbound,
    Outbound,
    /// The direction of a zone proxy's listener.
    Unspecified,
}

/// Where a listener's connections come from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub enum ConnectionSource {
    /// Clients connect directly to its socket.
    #[default]
    OwnSocket,
    /// The kernel redirects connections to the listener's socket. Envoy hands each connection to
    /// the listener for its original address, or handles it here if there is none.
    Redirected,
    /// The listener opens no socket. It gets its connections from a [`ConnectionSource::Redirected`] listener, which hands them over by their
    /// original destination.
    HandedOver,
}

impl ConnectionSource {
    fn is_own_socket(&self) -> bool {
        *self == Self::OwnSocket
    }
}

/// A CIDR range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct CidrPrefix {
    pub ip: IpAddr,
    pub bits: u32,
}

impl From<CidrRange> for CidrPrefix {
    fn from(CidrRange { first, bits }: CidrRange) -> Self {
        Self { ip: first, bits }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum PortFilter {
    /// Only these ports. The set is never empty.
    Only(BTreeSet<u16>),
    AllBut(BTreeSet<u16>),
}

/// The conditions under which a connection matches a filter chain. The connection must meet every condition that is set. At least one is
/// set.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct FilterChainCondition {
    /// The destination address must be in one of these ranges. An empty list matches any address.
    pub to: Vec<CidrPrefix>,
    /// The destination address must be in none of these ranges.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub except: Vec<CidrPrefix>,
    pub port: Option<u16>,
    /// The destination port must be none of these.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub except_ports: Vec<u16>,
    pub speaks: Option<SniffedProtocol>,
    /// No connection matches while Envoy's runtime value with this key is 100.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unless: Option<&'static str>,
}

/// The protocol that the first bytes of a connection reveal.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub enum SniffedProtocol {
    /// TLS with this SNI, where `*.` matches any prefix. `None` matches any TLS connection, even without an SNI.
    Tls(Option<String>),
    /// Plaintext HTTP of any version.
    Http,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct FilterChain {
    /// The chain's name. If absent, Envoy chooses one.
    pub name: Option<String>,
    /// The chain accepts only TLS connections with one of these SNIs. If empty, it accepts all.
    pub server_names: Vec<String>,
    /// The chain accepts only connections to these addresses. If empty, it accepts all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<CidrPrefix>,
    /// The chain accepts only connections to this port. If absent, it accepts all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// The conditions under which the listener's matcher selects this chain. The first chain that matches gets the connection. This
    /// replaces Envoy's usual matching by SNI and address, where the most specific chain wins. Either all chains of a listener set this
    /// field, or none does.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub takes: Option<FilterChainCondition>,
    /// Whether the chain accepts only mesh callers, which it recognises by their ALPN protocol.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub of_mesh: bool,
    /// Whether the chain accepts only connections that begin with TLS.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub only_tls: bool,
    /// Whether the chain accepts only connections that begin with an HTTP/1 request in plain text.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub only_http1: bool,
    /// The settings for terminating mutual TLS. If absent, the chain does not terminate mesh TLS.
    pub tls: Option<DownstreamTls>,
    /// Terminates TLS from clients outside of the mesh. Never set together with `tls`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub public_tls: Option<GatewayTlsPlan>,
    /// Network filters of policies, in front of the handler.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub filters: Vec<FilterExtension>,
    /// The ports that share this chain of a zone ingress.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub table: Option<SharedChainPorts>,
    pub handler: ConnectionHandler,
}

/// The ports that share a filter chain. A change of them closes no connection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct SharedChainPorts {
    /// The SNIs that lead to the chain.
    pub server_names: Vec<String>,
    /// The SNIs and addresses of the ports, as `encode/tables.rs` writes them.
    pub text: String,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub enum ConnectionHandler {
    Http(HttpConnectionManagerPlan),
    Tcp(TcpProxy),
}

/// An access log. It gets an entry for each HTTP request, or for each connection that is not HTTP.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct AccessLog {
    /// Logs only entries for which this CEL expression is true.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub only: Option<String>,
    /// The log's destination and format.
    pub sink: FilterExtension,
}

/// Mutual TLS settings for accepting callers in the mesh. A client certificate is required. The listener offers no ALPN protocol, because
/// Envoy would speak HTTP/1 if the protocol `kuma` were negotiated.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct DownstreamTls {
    /// Secret with this proxy's certificate.
    pub identity: String,
    /// Secret with the trust bundle.
    pub trust: String,
    /// The accepted prefixes of the caller's SPIFFE ID, sorted. Never empty, because Envoy would then accept any.
    pub prefixes: Vec<String>,
    #[serde(skip_serializing_if = "TlsParams::is_default")]
    pub terms: TlsParams,
}

impl FilterChain {
    /// Returns a chain that takes all connections, without TLS or filters.
    pub fn new(handler: ConnectionHandler) -> Self {
        Self {
            name: None,
            server_names: Vec::new(),
            addresses: Vec::new(),
            port: None,
            takes: None,
            of_mesh: false,
            only_tls: false,
            only_http1: false,
            tls: None,
            public_tls: None,
            filters: Vec::new(),
            table: None,
            handler,
        }
    }
}

/// The tracing settings of an HTTP listener.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct TracingPlan {
    /// The overall sampling rate, in millionths of a percent. If absent, the rate is 100 %. `client` and `random` have the same unit.
    pub overall: Option<i64>,
    pub client: Option<i64>,
    pub random: Option<i64>,
    /// Whether a request's own trace headers are removed, so that its client cannot force a trace.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub begins_traces: bool,
    pub tags: Vec<SpanTag>,
    /// The tracer that exports the spans.
    pub provider: FilterExtension,
}

impl ConnectionHandler {
    pub fn logs(&self) -> &[AccessLog] {
        match self {
            Self::Http(http) => &http.logs,
            Self::Tcp(tcp) => &tcp.logs,
        }
    }

    pub fn logs_mut(&mut self) -> &mut Vec<AccessLog> {
        match self {
            Self::Http(http) => &mut http.logs,
            Self::Tcp(tcp) => &mut tcp.logs,
        }
    }

    /// Makes the handler count the outcome of each call, with `listener` as the listener name in the counters.
    pub fn count_as(&mut self, listener: &str, has_call_log: bool) {
        let (Self::Http(HttpConnectionManagerPlan { counted_as, .. }) | Self::Tcp(TcpProxy { counted_as, .. })) = self;
        *counted_as = Some(CallStatsPlan {
            listener: listener.to_owned(),
            has_call_log,
            by_stat_name: false,
            except_paths: BTreeSet::new(),
        });
    }

    /// Makes a handler that counts its calls use the `stat_name` of their cluster.
    pub fn count_by_stat_name(&mut self) {
        let (Self::Http(HttpConnectionManagerPlan { counted_as, .. }) | Self::Tcp(TcpProxy { counted_as, .. })) = self;
        if let Some(counting) = counted_as {
            counting.by_stat_name = true;
        }
    }

    /// Returns the prefix of the handler's statistics.
    pub fn stat_prefix(&self) -> &str {
        match self {
            Self::Http(http) => &http.stat_prefix,
            Self::Tcp(tcp) => &tcp.stat_prefix,
        }
    }
}

impl ListenerPlan {
    /// Gives each HTTP chain the defaults for its kind of client.
    pub fn set_peers(&mut self) {
        for chain in &mut self.chains {
            if let ConnectionHandler::Http(http) = &mut chain.handler {
                http.peer = Some(match (&chain.tls, self.direction) {
                    (Some(_), _) => ProxyPeerKind::Proxy,
                    (None, ListenerDirection::Outbound) => ProxyPeerKind::Application,
                    (None, ListenerDirection::Inbound | ListenerDirection::Unspecified) => ProxyPeerKind::Stranger,
                });
            }
        }
        // A TCP connection at a sidecar may pause for any time. A change of this field closes all connections, so it must not follow
        // the chains of a listener that has several ports or services.
        let is_one_port = self.source != ConnectionSource::Redirected && self.direction != ListenerDirection::Unspecified;
        let is_http = self.chains.iter().all(|chain| matches!(chain.handler, ConnectionHandler::Http(_)));
        self.closes_stalled_readers = self.public.is_some() || (is_one_port && is_http);
    }

    pub fn has_logs(&self) -> bool {
        self.chains.iter().any(|chain| !chain.handler.logs().is_empty())
    }

    pub fn has_traces(&self) -> bool {
        let is_traced = |chain: &FilterChain| matches!(&chain.handler, ConnectionHandler::Http(http) if http.tracing.is_some());
        self.chains.iter().any(is_traced)
    }

    /// Returns a copy of the listener without access logs, or `None` if it has none.
    pub fn without_logs(&self) -> Option<Self> {
        self.has_logs().then(|| {
            let mut plain = self.clone();
            plain.chains.iter_mut().for_each(|chain| chain.handler.logs_mut().clear());
            plain
        })
    }
}

impl HttpConnectionManagerPlan {
    /// Returns an HTTP connection manager with default settings. `name` is used for both its route configuration and its statistics.
    pub fn new(name: &str) -> Self {
        Self {
            stat_prefix: name.into(),
            routes: name.into(),
            normalize_path: false,
            clear_paths_only: false,
            forward_client_cert: false,
            deny_by_default: false,
            remember_caller: false,
            grpc_stats: false,
            marks_undelivered: false,
            marks_broken: false,
            drains_undelivered: false,
            window: None,
            peer: None,
            separates_logins: false,
            has_guard_slot: false,
            guards: Vec::new(),
            filters: Vec::new(),
            request_headers_timeout: Duration::ZERO,
            logs: Vec::new(),
            counted_as: None,
            has_module: false,
            plain_text_paths: None,
            tracing: None,
            public: None,
        }
    }

    /// Makes Envoy normalize request paths, merge repeated slashes, and reject paths with an escaped slash. Otherwise a caller could bypass
    /// a path rule by spelling the path differently.
    pub fn protect_paths(&mut self) {
        (self.normalize_path, self.clear_paths_only) = (true, true);
    }
}

impl TcpProxy {
    /// Returns a TCP proxy to one cluster, without limits.
    pub fn to(cluster: &str) -> Self {
        Self {
            stat_prefix: cluster.into(),
            targets: vec![WeightedTarget::only(cluster.into())],
            idle_timeout: None,
            max_connect_attempts: None,
            back_off: None,
            hashed_state: None,
            hashes_source: false,
            purpose: None,
            permissions: None,
            decides_at_handshake: false,
            waits_for_cluster: None,
            logs: Vec::new(),
            counted_as: None,
            has_module: false,
        }
    }
}

/// An HTTP connection manager whose routes come over RDS.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct HttpConnectionManagerPlan {
    pub stat_prefix: String,
    /// Name of the route configuration.
    pub routes: String,
    pub normalize_path: bool,
    /// Whether Envoy merges repeated slashes, and rejects paths with an escaped slash, which many servers read as a plain slash. Without
    /// this, a caller could bypass rules that match on the path.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub clear_paths_only: bool,
    /// Whether the caller's identity is passed to the application in `x-forwarded-client-cert`. A
    /// value that the caller sent is removed.
    pub forward_client_cert: bool,
    /// Whether a request is denied unless its route has permissions that allow it.
    pub deny_by_default: bool,
    /// Whether the caller's SPIFFE ID and SNI are stored for routes to match on. It is always set
    /// with mutual TLS, so that adding a policy later does not change the listener.
    pub remember_caller: bool,
    pub grpc_stats: bool,
    /// Whether this proxy adds a header to its error response when it did not forward the request. The caller's proxy then knows that a
    /// retry is safe for any HTTP method.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub marks_undelivered: bool,
    /// Whether the proxy also marks a request whose connection broke, and tells a full circuit breaker from a failed connection.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub marks_broken: bool,
    /// Whether the proxy asks a caller for a new connection after it could not connect to the application.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub drains_undelivered: bool,
    /// The HTTP/2 window of a stream, in bytes. `None` leaves Envoy's default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub window: Option<u32>,
    /// The kind of client that the manager's defaults suit. `None` keeps the defaults with which a running Envoy has started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer: Option<ProxyPeerKind>,
    /// Whether a caller gets upstream connections of its own for a login that belongs to a connection, such as NTLM.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub separates_logins: bool,
    /// Whether the listener can run the guards of its route configuration. It has this slot also while there are no guards, so that the first
    /// guard applies to connections that are already open.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_guard_slot: bool,
    /// HTTP filters that policies add to the listener, and that run for every request on any route.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub guards: Vec<FilterExtension>,
    /// Policy filters that are disabled by default. A route enables a filter by having a configuration for it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub filters: Vec<FilterExtension>,
    /// Timeout for receiving the request headers. Zero means no limit.
    pub request_headers_timeout: Duration,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub logs: Vec<AccessLog>,
    /// If set, the outcome of each call is counted under this listener name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub counted_as: Option<CallStatsPlan>,
    /// Whether Ursa's dynamic module looks after the connections and calls.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_module: bool,
    /// Set if the manager serves the plain-text paths of the inbound at this socket.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub plain_text_paths: Option<IpAndPort>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tracing: Option<TracingPlan>,
    /// The additional HTTP settings of a gateway's listener.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub public: Option<GatewayHttpPlan>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct TcpProxy {
    pub stat_prefix: String,
    /// The clusters that get the connections, with their weights. Never empty.
    pub targets: Vec<WeightedTarget>,
    pub idle_timeout: EnvoyTimeout,
    pub max_connect_attempts: Option<u32>,
    /// The pause between connection attempts. If absent, there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub back_off: Option<BackOffPlan>,
    /// Key of the Envoy filter state object that is hashed to choose a host. It has an effect only if the cluster balances by hash.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hashed_state: Option<&'static str>,
    /// Whether the caller's IP address is hashed to choose a host, unless `hashed_state` is set.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub hashes_source: bool,
    /// A format string for a custom field of the PROXY protocol header. The field tells the `zone-ingress` program the purpose of the
    /// connection.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub purpose: Option<String>,
    /// The callers that may connect. If absent, every caller that reaches this filter may.
    pub permissions: Option<RbacPlan>,
    /// Whether the permissions are checked right after the TLS handshake, instead of at the caller's first byte.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub decides_at_handshake: bool,
    /// Timeout for on-demand cluster discovery. If an earlier filter selects a cluster that Envoy does not have, Envoy requests it from the
    /// control plane and waits this long.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waits_for_cluster: Option<Duration>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub logs: Vec<AccessLog>,
    /// If set, the outcome of each call is counted under this listener name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub counted_as: Option<CallStatsPlan>,
    /// Whether Ursa's dynamic module looks after the connections.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_module: bool,
}
