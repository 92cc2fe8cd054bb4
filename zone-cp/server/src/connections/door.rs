//! The way to the Envoy of a proxy whose program answers no questions, such as a stock `kuma-dp`: a listener at the proxy's address that leads to its
//! admin interface. It is opened when somebody asks for the first time, and stays as long as the proxy's stream.
//! In: a question for Envoy. Out: its answer.
//! Invariant: nobody but this process comes in, by mutual TLS with an authority that is in its memory alone; and nobody gets further than [`PATHS`].
//!
//! The port must be reachable from here, as under a Kuma control plane. Source: Kuma, `pkg/xds/generator/admin_proxy_generator.go`.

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
use ursa_pki::node::{CA_LIFE, ClusterCa, ClusterName, node_uri};
use ursa_runtime::{Backoff, CancellationToken, lease::within};
use ursa_state::question::{EnvoyRequest, MAX_ANSWER, NoAnswer, PROXY_PATIENCE};
use ursa_zone_xds::snapshot::{ProxySnapshot, XdsResource, XdsType};

/// Of a Dataplane that names no other (`networking.admin.port`). Kuma's.
pub const PORT: u32 = 9901;
/// Kuma's name for the listener and the cluster behind it.
const NAME: &str = "system_envoy_admin";
/// What of the admin interface can be reached.
const PATHS: [&str; 5] = ["/config_dump", "/stats", "/clusters", "/certs", "/logging"];
/// Between two attempts to connect: a new listener opens within milliseconds.
const PAUSE: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(500));
/// This process, as its certificate names it.
const ASKER: u64 = 1;
/// The proxy, likewise.
const PROXY: u64 = 2;

/// Certifies this process towards Envoys, and Envoys towards this process.
pub struct Authority {
    ca: ClusterCa,
    ca_pem: String,
    tls: Arc<ClientConfig>,
}

impl Authority {
    /// # Errors
    /// The crypto library fails.
    pub fn new(now: OffsetDateTime) -> Result<Self, String> {
        fn text(error: impl fmt::Display) -> String {
            error.to_string()
        }
        let name: ClusterName = "proxies".parse().map_err(text)?;
        let material = ClusterCa::generate(&name, now).map_err(text)?;
        let ca = ClusterCa::load(&material).map_err(text)?;
        let own = ca.issue(ASKER, &["kuma-cp".to_owned()], CA_LIFE, now).map_err(text)?;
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

/// See the module's text.
pub struct Door {
    at: SocketAddr,
    /// Of the resources: another one for each door.
    version: Arc<str>,
    listener: Value,
    tls: Arc<ClientConfig>,
}

impl fmt::Debug for Door {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Never the listener, which holds a private key.
        write!(f, "Door({})", self.at)
    }
}

impl Door {
    /// For a proxy at this address. Nothing listens there before its Envoy has what [`Door::add_to`] adds.
    ///
    /// # Errors
    /// There is no certificate for it.
    pub fn new(authority: &Authority, at: SocketAddr, now: OffsetDateTime) -> Result<Self, String> {
        let certificate = authority
            .ca
            .issue(PROXY, &[at.ip().to_string()], CA_LIFE, now)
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

    /// Where it is.
    pub fn at(&self) -> SocketAddr {
        self.at
    }

    /// Adds the door to a proxy's configuration. `workdir`: of the proxy's program, where the socket of Envoy's admin interface is.
    ///
    /// # Errors
    /// Envoy has no such resources.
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

    /// Asks the Envoy behind the door, once it is open.
    ///
    /// # Errors
    /// It cannot be reached in time, or refuses.
    pub async fn ask(&self, request: &EnvoyRequest) -> Result<Bytes, NoAnswer> {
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
        let answer = within(PROXY_PATIENCE, asked).await;
        match answer {
            Ok((StatusCode::OK, body)) => Ok(body),
            Ok((status, why)) => Err(NoAnswer::unanswered(format_args!(
                "the proxy's Envoy did not answer ({status}): {}",
                String::from_utf8_lossy(&why).trim()
            ))),
            Err(_) => Err(NoAnswer::unanswered(format_args!(
                "the proxy's Envoy cannot be reached at {} within {PROXY_PATIENCE:?}: {last}",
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
            let body = Limited::new(response.into_body(), MAX_ANSWER).collect().await.map_err(text)?;
            Ok::<_, String>((status, body.to_bytes()))
        };
        // Once the connection has ended, the answer resolves by itself.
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
