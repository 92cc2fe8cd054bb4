//! Gives access to the Envoy admin interface of a proxy whose sidecar does not forward admin requests, such as an unmodified `kuma-dp`. The
//! first admin request adds an Envoy listener at the proxy's address. The listener stays until the proxy's xDS stream ends.
//!
//! Invariant: only this process can connect, by mutual TLS with a CA that exists only in its
//! memory. Only [`PATHS`] are reachable.
//!
//! The control plane must be able to reach the listener's port, as with Kuma. Source: Kuma,
//! `pkg/xds/generator/admin_proxy_generator.go`.

use std::{fmt, net::SocketAddr, sync::Arc, time::Duration};

use axum::http::{Request, StatusCode, header};
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use prost::Message;
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
};
use serde_json::{Value, json};
use time::OffsetDateTime;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use ursa_model::envoy;
use ursa_pki::node::{CA_LIFETIME, ClusterCa, ClusterName, node_uri};
use ursa_questions::question::{DiagnosticQueryError, EnvoyRequest, MAX_REPLY_BYTES, PROXY_TIMEOUT};
use ursa_runtime::{Backoff, CancellationToken, lease::within};
use ursa_zone_xds::snapshot::{ProxySnapshot, XdsResource, XdsType};

/// Default admin port of a Dataplane (`networking.admin.port`), as in Kuma.
pub const PORT: u32 = 9901;
/// Kuma's name for the listener and the cluster behind it.
const NAME: &str = "system_envoy_admin";
/// The admin paths that the listener forwards.
const PATHS: [&str; 7] = [
    "/config_dump",
    "/stats",
    "/clusters",
    "/certs",
    "/listeners",
    "/server_info",
    "/logging",
];
/// First and longest delay between connection attempts. A new listener opens within milliseconds.
const PAUSE: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(500));
/// Node ID in the client certificate with which this control plane connects to an admin listener.
const ASKER: u64 = 1;
/// Node ID in the server certificate of a proxy's admin listener.
const PROXY: u64 = 2;

/// The in-memory CA for mutual TLS between this process and the admin listeners.
pub struct EnvoyAdminCa {
    ca: ClusterCa,
    ca_pem: String,
    tls: Arc<ClientConfig>,
}

impl EnvoyAdminCa {
    /// Generates the CA and this process' certificate.
    ///
    /// # Errors
    /// The crypto library fails.
    pub fn new(now: OffsetDateTime) -> Result<Self, String> {
        fn text(error: impl fmt::Display) -> String {
            error.to_string()
        }
        let name: ClusterName = "proxies".parse().map_err(text)?;
        let material = ClusterCa::generate(&name, now).map_err(text)?;
        let ca = ClusterCa::load(&material).map_err(text)?;
        let own = ca.issue(ASKER, &["kuma-cp".to_owned()], CA_LIFETIME, now).map_err(text)?;
        let certificate = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).map_err(text);
        let mut roots = RootCertStore::empty();
        roots.add(certificate(&material.cert_pem)?).map_err(text)?;
        let key = PrivateKeyDer::from_pem_slice(own.key_pem.as_bytes()).map_err(text)?;
        let tls = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()
            .map_err(text)?
            .with_root_certificates(roots)
            .with_client_auth_cert(vec![certificate(&own.cert_pem)?], key)
            .map_err(text)?;
        Ok(Self {
            ca,
            ca_pem: material.cert_pem,
            tls: Arc::new(tls),
        })
    }
}

/// An Envoy listener that gives this process access to the proxy's admin interface, and the client for it.
pub struct AdminListener {
    at: SocketAddr,
    /// Version of the listener's xDS resources. It is different for each admin listener.
    version: Arc<str>,
    listener: Value,
    tls: Arc<ClientConfig>,
}

impl fmt::Debug for AdminListener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Do not print the listener, which holds a private key.
        write!(f, "AdminListener({})", self.at)
    }
}

impl AdminListener {
    /// Creates the listener for a proxy at this address. It opens once Envoy has the resources from [`AdminListener::add_to`].
    ///
    /// # Errors
    /// The listener's certificate cannot be issued.
    pub fn new(authority: &EnvoyAdminCa, at: SocketAddr, now: OffsetDateTime) -> Result<Self, String> {
        let certificate = authority
            .ca
            .issue(PROXY, &[at.ip().to_string()], CA_LIFETIME, now)
            .map_err(|error| error.to_string())?;
        let text = |text: &str| json!({"inlineString": text});
        let asker = node_uri(authority.ca.cluster(), ASKER);
        let routes: Vec<Value> = PATHS
            .iter()
            .map(|path| json!({"match": {"path": path}, "route": {"cluster": NAME}}))
            .collect();
        let manager = json!({
            "@type": "type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager",
            "statPrefix": NAME,
            "routeConfig": {"name": NAME, "virtualHosts": [{"name": NAME, "domains": ["*"], "routes": routes}]},
            "httpFilters": [{
                "name": "envoy.filters.http.router",
                "typedConfig": {"@type": "type.googleapis.com/envoy.extensions.filters.http.router.v3.Router"},
            }],
        });
        let tls = json!({
            "@type": "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.DownstreamTlsContext",
            "requireClientCertificate": true,
            "commonTlsContext": {
                "tlsCertificates": [{"certificateChain": text(&certificate.cert_pem), "privateKey": text(&certificate.key_pem)}],
                "validationContext": {
                    "trustedCa": text(&authority.ca_pem),
                    "matchTypedSubjectAltNames": [{"sanType": "URI", "matcher": {"exact": asker}}],
                },
            },
        });
        let listener = json!({
            "name": NAME,
            "address": {"socketAddress": {"address": at.ip().to_string(), "portValue": at.port()}},
            "filterChains": [{
                "transportSocket": {"name": "envoy.transport_sockets.tls", "typedConfig": tls},
                "filters": [{"name": "envoy.filters.network.http_connection_manager", "typedConfig": manager}],
            }],
        });
        Ok(Self {
            at,
            version: format!("{:016x}", rand::random::<u64>()).into(),
            listener,
            tls: authority.tls.clone(),
        })
    }

    /// Returns the listener's address.
    pub fn at(&self) -> SocketAddr {
        self.at
    }

    /// Adds the listener and its cluster to a proxy's configuration. `workdir` is the directory of Envoy's admin socket.
    ///
    /// # Errors
    /// The resources are not valid Envoy messages.
    pub fn add_to(&self, snapshot: &mut ProxySnapshot, workdir: &str) -> Result<(), String> {
        let socket = format!("{}/kuma-envoy-admin.sock", workdir.trim_end_matches('/'));
        let cluster = json!({
            "name": NAME,
            "type": "STATIC",
            "connectTimeout": "1s",
            "loadAssignment": {
                "clusterName": NAME,
                "endpoints": [{"lbEndpoints": [{"endpoint": {"address": {"pipe": {"path": socket}}}}]}],
            },
        });
        for (kind, name, json) in [
            (XdsType::Cluster, envoy::CLUSTER, &cluster),
            (XdsType::Listener, envoy::LISTENER, &self.listener),
        ] {
            let message = envoy::from_json(name, json, true)?.encode_to_vec();
            let resource = XdsResource::new(kind, NAME, self.version.clone(), message);
            snapshot.resources.entry(kind).or_default().insert(NAME, resource);
        }
        Ok(())
    }

    /// Sends an admin request to Envoy, and waits for the listener to open if necessary.
    ///
    /// # Errors
    /// Envoy is not reachable in time, or refuses the request.
    pub async fn ask(&self, request: &EnvoyRequest) -> Result<Bytes, DiagnosticQueryError> {
        let (mut pause, never) = (Backoff::new(PAUSE.0, PAUSE.1), CancellationToken::new());
        let mut last = "nobody listens there".to_owned();
        let asked = async {
            loop {
                match self.exchange(request).await {
                    Ok(answer) => return answer,
                    Err(why) => last = why,
                }
                pause.wait(&never).await;
            }
        };
        let answer = within(PROXY_TIMEOUT, asked).await;
        match answer {
            Ok((StatusCode::OK, body)) => Ok(body),
            Ok((status, why)) => Err(DiagnosticQueryError::unanswered(format_args!(
                "the proxy's Envoy did not answer ({status}): {}",
                String::from_utf8_lossy(&why).trim()
            ))),
            Err(_) => Err(DiagnosticQueryError::unanswered(format_args!(
                "the proxy's Envoy cannot be reached at {} within {PROXY_TIMEOUT:?}: {last}",
                self.at
            ))),
        }
    }

    async fn exchange(&self, request: &EnvoyRequest) -> Result<(StatusCode, Bytes), String> {
        fn text(error: impl fmt::Display) -> String {
            error.to_string()
        }
        let request = Request::builder()
            .method(request.method.as_str())
            .uri(&request.path)
            .header(header::HOST, NAME)
            .body(Full::<Bytes>::default())
            .map_err(text)?;
        let stream = TcpStream::connect(self.at).await.map_err(text)?;
        let name = ServerName::IpAddress(self.at.ip().into());
        let stream = TlsConnector::from(self.tls.clone()).connect(name, stream).await.map_err(text)?;
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(text)?;
        let answer = async {
            let response = sender.send_request(request).await.map_err(text)?;
            let status = response.status();
            let body = Limited::new(response.into_body(), MAX_REPLY_BYTES).collect().await.map_err(text)?;
            Ok::<_, String>((status, body.to_bytes()))
        };
        // Drives the HTTP connection. This future stays pending after the connection ends, so that the result always comes from the
        // `answer` future.
        let driver = async {
            let _ended = connection.await;
            std::future::pending::<()>().await;
        };
        tokio::select! {
            biased;
            answer = answer => answer,
            () = driver => Err("the connection ended".to_owned()),
        }
    }
}
