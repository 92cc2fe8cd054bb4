//! Plain data about a proxy: its name, its certificate, and the metadata of its stream.

use std::{fmt, net::SocketAddr, sync::Arc};

use rpds::RedBlackTreeMapSync;
use serde_json::Value;

/// Key of the entry in Envoy's node metadata that describes the proxy for access logs. The entry holds the mesh, zone, address, and the
/// KRIs of the Dataplane and Workload.
pub const PROXY: &str = "ursa.io/proxy";

/// The ID of a proxy. It is parsed from Envoy's `Node.id`, `<mesh>.<name>`, which is split at the first dot.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProxyId {
    pub mesh: Arc<str>,
    pub name: Arc<str>,
}

impl ProxyId {
    pub fn new(mesh: &str, name: &str) -> Self {
        Self {
            mesh: mesh.into(),
            name: name.into(),
        }
    }

    /// Parses a node id; `None` without a dot or with an empty part.
    pub fn parse(node_id: &str) -> Option<Self> {
        let (mesh, name) = node_id.split_once('.')?;
        (!mesh.is_empty() && !name.is_empty()).then(|| Self::new(mesh, name))
    }
}

impl fmt::Display for ProxyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.mesh, self.name)
    }
}

/// A certificate issued to one proxy of this zone.
#[derive(Clone, PartialEq, Eq)]
pub struct IssuedSvid {
    /// Name of the secret in SDS: the KRI of the MeshIdentity.
    pub secret_name: String,
    pub spiffe_id: String,
    /// Whether the certificate of a Pod names no workload, because its CA limits subjects.
    pub omits_workload: bool,
    /// The certificate chain in PEM, with the leaf first.
    pub chain_pem: String,
    pub key_pem: String,
    /// The serial number in hexadecimal. Use it to compare certificates without reading their keys.
    pub serial: String,
    /// Fingerprint of the issuing CA.
    pub ca: ursa_pki::trust::CertFingerprint,
    /// The start of the validity period, in seconds since the Unix epoch.
    pub not_before: i64,
    pub not_after: i64,
}

impl fmt::Debug for IssuedSvid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "IssuedSvid({}, serial {})", self.spiffe_id, self.serial)
    }
}

/// Certificates of this zone's proxies, by proxy.
pub type SvidsByProxy = RedBlackTreeMapSync<ProxyId, Arc<IssuedSvid>>;

/// The public address that a connected ingress advertises in its bootstrap metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdvertisedAddress {
    pub address: String,
    pub port: u32,
}

/// Identifies the sidecar process at the other end of an xDS stream. The peer address or the instance ID may be unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SidecarProcessIdentity {
    pub address: Option<SocketAddr>,
    /// Instance ID of a `dataplane` or `zone-ingress` process. It changes on every restart. A stock `kuma-dp` has none.
    pub instance: Option<Arc<str>>,
}

impl SidecarProcessIdentity {
    /// Whether `self` and `other` are certainly the same process: both have an instance ID, and the IDs are equal.
    pub fn is_same(&self, other: &Self) -> bool {
        self.instance.is_some() && self.instance == other.instance
    }

    /// Splits the instance ID into that of the first process and the number of hot restarts since. After a hot restart, an ID is
    /// `FIRST.NUMBER.RANDOM`.
    fn generation(&self) -> Option<(&str, u32)> {
        let mut parts = self.instance.as_deref()?.split('.');
        Some((parts.next()?, parts.next().map_or(Some(0), |number| number.parse().ok())?))
    }

    /// Whether this process takes over from another one by a hot restart, so that the proxy serves without a break.
    pub fn is_successor(&self) -> bool {
        self.generation().is_some_and(|(_, restarts)| restarts > 0)
    }

    /// Whether this process has come from `other` by one or more hot restarts.
    pub fn succeeds(&self, other: &Self) -> bool {
        let both = self.generation().zip(other.generation());
        both.is_some_and(|(own, other)| own.0 == other.0 && own.1 > other.1)
    }
}

impl fmt::Display for SidecarProcessIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.address {
            Some(address) => write!(f, "{address}")?,
            None => f.write_str("an unknown address")?,
        }
        match &self.instance {
            Some(instance) => write!(f, " (instance {instance})"),
            None => Ok(()),
        }
    }
}

/// Files that an Envoy shares with its sidecar process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SidecarFiles {
    /// The directory for the Unix sockets of Envoy and the sidecar.
    pub workdir: String,
    /// The certificate and key for the listener that serves metrics to Prometheus.
    pub metrics_certificate: Option<(String, String)>,
}

/// The resources with which an Envoy started. `None` means that a limit is not known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProxyCapacity {
    /// The memory limit, in bytes.
    pub memory: Option<u64>,
    /// The limit of open files. Envoy crashes if it cannot open a socket.
    pub open_files: Option<u64>,
}

impl ProxyCapacity {
    /// Returns how many connections the proxy may accept. Each can need a second file, for its upstream.
    pub fn connections(self) -> Option<u64> {
        self.open_files.map(|files| (files / 3).max(1))
    }

    /// Returns how many connections the proxy may open for the streams of HTTP/2 callers. That leaves a sixth of the files for listeners,
    /// logs and connections to other proxies.
    pub fn files_for_requests(self) -> Option<u64> {
        self.open_files.map(|files| files / 6)
    }
}

/// The properties of a stream that are known when it begins.
#[derive(Clone, Debug, Default)]
pub struct NewProxyStream {
    pub peer: SidecarProcessIdentity,
    /// The public address, if the proxy is a zone ingress.
    pub advertised: Option<AdvertisedAddress>,
    /// The token with which the proxy has opened the stream, for its certificate. `None` if the zone requires no tokens.
    pub token: Option<ursa_pki::token::TokenDigest>,
    /// The workload that the proxy's token is bound to. `None` if the token is valid for any workload.
    pub workload: Option<Arc<str>>,
    /// The keys and values of the labels that the proxy's token allows. `None` if all labels count, as for a Pod.
    pub bound_labels: Option<Vec<(String, String)>>,
    /// Envoy already has a configuration from an earlier stream.
    pub warm: bool,
    /// The spec of the Dataplane as the proxy sent it. `None` if the Dataplane was created separately.
    pub given: Option<SubmittedDataplaneSpec>,
    /// Path of the system CA bundle on the proxy's machine.
    pub system_ca: Option<Arc<str>>,
    /// The socket of the SPIRE agent, if the proxy names one.
    pub spire_socket: Option<Arc<str>>,
    pub files: Option<Arc<SidecarFiles>>,
    /// Whether the proxy's Envoy listens at the virtual IPs of services.
    pub binds_outbounds: bool,
    /// The proxy's resources. `None` if a control plane of 0.5 or older started its Envoy.
    pub capacity: Option<ProxyCapacity>,
    /// Whether the proxy's listeners get the defaults for their kind of peer. They need a bootstrap that matches them, and a changed listener
    /// closes its connections. So this value is fixed when Envoy starts.
    pub has_peer_defaults: bool,
    /// Whether the proxy's listeners get socket options. Envoy rejects a change to the socket options of a running listener, so this value
    /// is fixed when Envoy starts.
    pub has_socket_options: bool,
    /// Whether the listeners of a gateway or an egress get socket options too. This value is also fixed when Envoy starts.
    pub has_edge_socket_options: bool,
    /// Whether Envoy should count the outcomes of calls. It is true only if the sidecar process reads those counters and this zone counts
    /// calls. Counting changes the listeners, so it stays off for proxies that do not need it.
    pub counts_outcomes: bool,
    /// Whether the sidecar process reads a log of the calls, and can turn it on in its Envoy.
    pub has_call_log: bool,
    /// Whether the proxy's inbounds refuse the calls that they cannot deliver. This value is fixed when Envoy starts.
    pub refuses_calls: bool,
    /// Whether the sidecar reports the calls of callers without a sidecar.
    pub counts_outside: bool,
    /// Whether the proxy's Envoy can choose the cluster of a TCP connection after the TLS handshake.
    pub delays_tcp_routes: bool,
    /// Whether the proxy's Envoy is too old to run HTTP filters that a route configuration brings.
    pub lacks_route_filters: bool,
    /// Whether the proxy's Envoy has loaded Ursa's dynamic module. This value is fixed when Envoy starts.
    pub has_module: bool,
    /// Whether the program of an ingress takes the calls for its tunnels over TCP. This value is fixed when Envoy starts.
    pub takes_calls_over_tcp: bool,
    /// Whether the proxy's machine has IPv6, and its Envoy may use it.
    pub has_ipv6: bool,
}

/// A stream of a proxy that is connected.
#[derive(Clone, Debug)]
pub struct ProxyStream {
    /// An increasing number that tells the streams of one proxy apart.
    pub number: u64,
    pub new: Arc<NewProxyStream>,
}

/// The streams of all connected proxies. A copy is cheap.
pub type ProxyStreams = Arc<RedBlackTreeMapSync<ProxyId, ProxyStream>>;

/// The spec of a Dataplane as its proxy sent it. It is stored as text, because that takes a tenth
/// of the memory and the spec is rarely read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubmittedDataplaneSpec(Arc<str>);

impl SubmittedDataplaneSpec {
    pub fn new(spec: &Value) -> Self {
        Self(spec.to_string().into())
    }

    /// Parses the spec. Returns `None` only if it exceeds the JSON parser's depth limit, which no Dataplane does.
    pub fn value(&self) -> Option<Value> {
        serde_json::from_str(&self.0).ok()
    }
}
