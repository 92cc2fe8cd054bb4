//! Tests what a zone control plane reports about a proxy with a real Envoy. Only the sidecar process can reach Envoy's admin interface. Needs Envoy.

use std::sync::Arc;

use rustls::{
    ClientConfig, DigitallySignedStruct, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject},
};
use serde_json::{Value, json};
use time::OffsetDateTime;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
};
use tokio_rustls::TlsConnector;
use ursa_model::{Kind, Resource, ResourceKey};
use ursa_pki::node::{CA_LIFETIME, ClusterCa};
use ursa_questions::question::{DiagnosticQuery, DiagnosticQueryError, DiagnosticQueryHandler, EnvoyLogger, LogLevel};
use ursa_test_kit::wait;

use crate::{
    common::{MESH, put},
    envoy::binary,
    life_support::RestartableZone,
};

fn dataplane(life: &RestartableZone, name: &str) -> Arc<Resource> {
    let key = ResourceKey::new(Kind::Dataplane, MESH, name).unwrap();
    life.store.view().get(&key).cloned().unwrap()
}

async fn ask(life: &RestartableZone, dataplane: &Resource, question: DiagnosticQuery) -> Result<String, DiagnosticQueryError> {
    let inspection = &life.plane.as_ref().unwrap().inspection;
    let answer = inspection.ask(dataplane, question).await?;
    Ok(String::from_utf8(answer.into()).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn control_plane_relays_redacted_envoy_admin_pages() {
    let Some(envoy) = binary() else { return };
    let mut life = RestartableZone::start(envoy, "24h").await;
    let web = life.workload("web-1", "web", 10, None).await;
    let proxy = dataplane(&life, "web-1");
    let get = async |question| ask(&life, &proxy, question).await.unwrap_or_else(|why| panic!("{why}"));

    let dump = get(DiagnosticQuery::ConfigDump { include_endpoints: true }).await;
    assert!(
        dump.contains("[redacted]") && !dump.contains("eyJhbGciOi"),
        "it holds the proxy's token"
    );
    let dump: Value = serde_json::from_str(&dump).unwrap();
    let types = dump["configs"]
        .as_array()
        .unwrap()
        .iter()
        .map(|part| part["@type"].as_str().unwrap());
    assert!(types.into_iter().any(|name| name.ends_with("EndpointsConfigDump")));
    let stats = get(DiagnosticQuery::Stats {
        json: false,
        used_only: true,
    })
    .await;
    assert!(stats.contains("server.live: 1"), "{stats}");
    let clusters: Value = serde_json::from_str(&get(DiagnosticQuery::Clusters { json: true }).await).unwrap();
    assert!(!clusters["cluster_statuses"].as_array().unwrap().is_empty());
    let certificates = get(DiagnosticQuery::Certificates).await;
    assert!(
        certificates.contains("spiffe://default.west.mesh.local/workload/web"),
        "{certificates}"
    );
    let listeners = get(DiagnosticQuery::Listeners { json: false }).await;
    assert!(listeners.contains("self_inbound_dp_"), "{listeners}");
    let server = get(DiagnosticQuery::ServerInfo).await;
    assert!(server.contains("\"LIVE\"") && !server.contains("eyJhbGciOi"), "{server}");
    let http = Some(EnvoyLogger::try_from("http".to_owned()).unwrap());
    let level = LogLevel::Debug;
    let levels = get(DiagnosticQuery::SetLogLevel { logger: http, level }).await;
    assert!(
        levels.contains("  http: debug") && !levels.contains("  upstream: debug"),
        "{levels}"
    );
    assert_eq!(get(DiagnosticQuery::LogLevels).await, levels);
    get(DiagnosticQuery::SetLogLevel {
        logger: None,
        level: LogLevel::Error,
    })
    .await;
    assert!(!get(DiagnosticQuery::LogLevels).await.contains("debug"));

    life.stop_plane().await;
    life.start_plane().await;
    wait::until("it answers the next control plane", async || {
        ask(&life, &proxy, DiagnosticQuery::LogLevels).await.is_ok()
    })
    .await;
    web.stop().await;
    wait::until("it is offline", async || {
        let answer = ask(&life, &proxy, DiagnosticQuery::LogLevels).await;
        answer.is_err_and(|why| why.to_string().contains("default.web-1 is offline"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shadow_policies_are_shown_and_change_nothing() {
    let Some(envoy) = binary() else { return };
    let life = RestartableZone::start(envoy, "24h").await;
    let _web = life.workload("web-1", "web", 10, None).await;
    let shadow = [("kuma.io/effect", "shadow"), ("kuma.io/origin", "zone")];
    let rules = json!({"rules": [{"default": {"connectionTimeout": "77s"}}]});
    life.store.put(vec![put(Kind::MeshTimeout, MESH, "slow", &shadow, rules)]);
    let proxy = dataplane(&life, "web-1");
    let config = async |shadow| {
        let answer = ask(&life, &proxy, DiagnosticQuery::Config { shadow, diff: true }).await.unwrap();
        serde_json::from_str::<Value>(&answer).unwrap()
    };
    wait::until("the policy is known", async || config(true).await["diff"] != json!([])).await;
    let (now, then) = (config(false).await, config(true).await);
    assert_eq!(now["diff"], json!([]));
    let diff = then["diff"].as_array().unwrap();
    assert!(diff.iter().any(|change| change["value"] == "77s"), "{diff:?}");
    let clusters = &then["xds"]["type.googleapis.com/envoy.config.cluster.v3.Cluster"];
    assert!(clusters.to_string().contains("77s") && !now.to_string().contains("77s"));
    assert!(!then.to_string().contains("PRIVATE KEY"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kuma_sidecars_admin_port_accepts_only_the_control_plane() {
    let Some(envoy) = binary() else { return };
    let life = RestartableZone::start(envoy, "24h").await;
    let _stock = life.stock("old-1", "old", 30).await;
    let at = format!("{}:9901", life.ip(30));
    wait::until("its Envoy is connected", async || {
        life.connections().now().keys().any(|proxy| proxy.name.as_ref() == "old-1")
    })
    .await;
    TcpStream::connect(&at).await.unwrap_err();
    let proxy = dataplane(&life, "old-1");
    let stats = DiagnosticQuery::Stats {
        json: false,
        used_only: true,
    };
    wait::until("it answers", async || {
        let answer = ask(&life, &proxy, stats.clone()).await;
        answer.is_ok_and(|stats| stats.contains("server.live"))
    })
    .await;
    let dump = ask(&life, &proxy, DiagnosticQuery::ConfigDump { include_endpoints: false })
        .await
        .unwrap();
    assert!(dump.contains("[redacted]") && !dump.contains("eyJhbGciOi") && !dump.contains("PRIVATE KEY"));
    // Clients other than the control plane must be rejected. One client has no certificate. The other has a certificate from a different CA
    // that has the same name as the real CA.
    let request = b"GET /stats HTTP/1.1\r\nhost: a\r\n\r\n";
    for certified in [true, false] {
        let stream = TcpStream::connect(&at).await.unwrap();
        let name = ServerName::try_from(life.ip(30)).unwrap();
        let Ok(mut stream) = TlsConnector::from(stranger(certified)).connect(name, stream).await else {
            continue;
        };
        assert!(!is_answered(&mut stream, request).await, "certified: {certified}");
    }
    let mut plain = TcpStream::connect(&at).await.unwrap();
    assert!(!is_answered(&mut plain, request).await, "without TLS");
}

async fn is_answered(stream: &mut (impl AsyncRead + AsyncWrite + Unpin), request: &[u8]) -> bool {
    let mut said = Vec::new();
    let _is_reset = stream.write_all(request).await.is_err() || stream.read_to_end(&mut said).await.is_err();
    String::from_utf8_lossy(&said).contains("HTTP")
}

/// Builds a TLS client that trusts every server.
fn stranger(certified: bool) -> Arc<ClientConfig> {
    let now = OffsetDateTime::now_utc();
    let config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()));
    let config = config.with_safe_default_protocol_versions().unwrap();
    let config = config.dangerous().with_custom_certificate_verifier(Arc::new(Believing));
    if !certified {
        return Arc::new(config.with_no_client_auth());
    }
    let material = ClusterCa::generate(&"proxies".parse().unwrap(), now).unwrap();
    let own = ClusterCa::load(&material)
        .unwrap()
        .issue(1, &["kuma-cp".to_owned()], CA_LIFETIME, now)
        .unwrap();
    let certificate = CertificateDer::from_pem_slice(own.cert_pem.as_bytes()).unwrap();
    let key = PrivateKeyDer::from_pem_slice(own.key_pem.as_bytes()).unwrap();
    Arc::new(config.with_client_auth_cert(vec![certificate], key).unwrap())
}

#[derive(Debug)]
struct Believing;

impl ServerCertVerifier for Believing {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        rustls::crypto::aws_lc_rs::default_provider()
            .signature_verification_algorithms
            .supported_schemes()
    }
}
