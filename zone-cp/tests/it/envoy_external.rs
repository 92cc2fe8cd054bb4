//! External services with real Envoys: a sidecar, a zone egress, and servers outside of the mesh. Everything is on loopback. Needs Envoy.

use std::{net::SocketAddr, sync::Arc};

use rustls::crypto::aws_lc_rs::default_provider;
use rustls::{
    RootCertStore, ServerConfig,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    server::WebPkiClientVerifier,
};
use serde_json::{Value, json};
use time::{Duration, OffsetDateTime};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};
use tokio_rustls::TlsAcceptor;
use ursa_model::{Kind, labels};
use ursa_pki::node::ClusterCa;
use ursa_test_kit::{network, wait};
use ursa_zone_envoy::ProxyConfigEncoder;

use crate::{
    ads::TestAdsServer,
    common::{MESH, put},
    envoy::{RunningEnvoy, binary, free_addresses, get, wait_answer},
    envoy_config::shout,
    life_support::{APPLICATION, RestartableZone, TrafficGenerator, application, until_answered_by},
    support::{ZoneFixture, east, spiffe_id, west},
};

/// The host name in the external server's certificate.
const SERVER: &str = "api.example.test";

/// Answers every HTTP/1.1 request on a connection with its own request line and headers.
async fn answer(mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    let mut head = Vec::new();
    while let Ok(byte) = stream.read_u8().await {
        head.push(byte);
        if head.ends_with(b"\r\n\r\n") {
            let answer = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", head.len());
            if stream.write_all(&[answer.as_bytes(), &head].concat()).await.is_err() || stream.flush().await.is_err() {
                return;
            }
            head.clear();
        }
    }
}

/// Starts a server outside of the mesh. With `tls`, it requires a client certificate.
async fn server(address: (&str, u16), tls: Option<TlsAcceptor>) {
    let listener = TcpListener::bind(address).await.unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let tls = tls.clone();
            tokio::spawn(async move {
                match tls {
                    None => answer(stream).await,
                    Some(tls) => {
                        if let Ok(stream) = tls.accept(stream).await {
                            answer(stream).await;
                        }
                    }
                }
            });
        }
    });
}

/// A CA outside of the mesh, and a certificate for [`SERVER`] that is valid for clients too. All are in PEM.
struct Outside {
    ca: String,
    certificate: String,
    key: String,
}

impl Outside {
    fn new() -> Self {
        let now = OffsetDateTime::now_utc();
        let ca = ClusterCa::generate(&"outside".parse().unwrap(), now).unwrap();
        let issued = ClusterCa::load(&ca)
            .unwrap()
            .issue(1, &[SERVER.into()], Duration::HOUR, now)
            .unwrap();
        Self {
            ca: ca.cert_pem,
            certificate: issued.cert_pem,
            key: issued.key_pem,
        }
    }

    fn acceptor(&self) -> TlsAcceptor {
        let certificate = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(certificate(&self.ca)).unwrap();
        let clients = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), default_provider().into())
            .build()
            .unwrap();
        let key = PrivateKeyDer::from_pem_slice(self.key.as_bytes()).unwrap();
        let config = ServerConfig::builder_with_provider(default_provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_client_cert_verifier(clients);
        let config = config.with_single_cert(vec![certificate(&self.certificate)], key).unwrap();
        TlsAcceptor::from(Arc::new(config))
    }

    /// Returns the `tls` settings of an external service, with this CA and the client certificate.
    fn tls(&self) -> Value {
        let inline = |pem: &str| json!({"type": "InsecureInline", "insecureInline": {"value": pem}});
        json!({"enabled": true, "verification": {"serverName": SERVER, "caCert": inline(&self.ca),
            "clientCert": inline(&self.certificate), "clientKey": inline(&self.key)}})
    }
}

struct Lab {
    zone: ZoneFixture,
    ads: TestAdsServer,
    encoder: ProxyConfigEncoder,
}

impl Lab {
    async fn push(&mut self) {
        for proxy in ["frontend-1", "zone-egress"] {
            let snapshot = self.zone.snapshot(proxy, &self.encoder);
            assert_eq!(snapshot.warnings, Vec::<String>::new());
            self.ads.serve(&format!("default.{proxy}"), snapshot);
        }
        for proxy in ["frontend-1", "zone-egress"] {
            assert_eq!(self.ads.settled(&format!("default.{proxy}")).await, Vec::<String>::new());
        }
    }

    /// Allows the frontend to call external services. If `sni` is set, only that service is allowed.
    async fn allow(&mut self, sni: Option<&str>) {
        let mut caller = json!({"spiffeID": {"type": "Exact", "value": spiffe_id("east", "frontend")}});
        if let Some(sni) = sni {
            caller["sni"] = json!({"type": "Exact", "value": sni});
        }
        let of_egress = json!({"kind": "Dataplane", "labels": {labels::WORKLOAD: "zone-egress"}});
        let spec = json!({"targetRef": of_egress, "rules": [{"default": {"allow": [caller]}}]});
        self.zone.put_policy(Kind::MeshTrafficPermission, "out", spec);
        self.push().await;
    }
}

/// Returns the answer on a new TCP connection, which is empty if the connection is closed.
async fn say(address: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let _ = stream.write_all(b"hello").await;
    let mut answer = vec![0; 5];
    let read = stream.read_exact(&mut answer).await;
    read.map_or_else(|_| String::new(), |_| String::from_utf8(answer).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn external_services_are_reached_through_the_egress_if_permitted() {
    let Some(binary) = binary() else { return };
    let a = free_addresses();
    let outside = Outside::new();
    let host = a.backend_west.as_str();
    let [plain, secure, lines, local] = [(); 4].map(|()| network::next_port());
    server((host, plain), None).await;
    server((host, secure), Some(outside.acceptor())).await;
    server(("127.0.0.1", local), None).await;
    shout(format!("{host}:{lines}")).await;

    let mut zone = east(&a);
    let stranger = Outside::new();
    let mut of_stranger = outside.tls();
    of_stranger["verification"]["caCert"] = stranger.tls()["verification"]["caCert"].clone();
    let services = [
        ("plain", "http", host, plain, None),
        ("secure", "http", host, secure, Some(outside.tls())),
        ("stranger", "http", host, secure, Some(of_stranger)),
        ("named", "http", "localhost", local, None),
        ("lines", "tcp", host, lines, None),
    ];
    let (mut outbounds, mut at) = (Vec::new(), Vec::new());
    for (name, protocol, address, port, tls) in services {
        let mut spec = json!({"match": {"port": 80, "protocol": protocol}, "endpoints": [{"address": address, "port": port}]});
        if let Some(tls) = tls {
            spec["tls"] = tls;
        }
        zone.put_policy(Kind::MeshExternalService, name, spec);
        let own = network::next_port();
        outbounds.push(json!({"address": a.frontend, "port": own, "backendRef": {"kind": "MeshExternalService", "name": name}}));
        at.push(format!("{}:{own}", a.frontend));
    }
    let [plain_at, secure_at, stranger_at, named_at, lines_at] = at.as_slice() else {
        unreachable!("one for each service");
    };
    let inbound = json!([{"port": a.frontend_inbound, "servicePort": a.app_port, "serviceAddress": a.frontend, "protocol": "http"}]);
    let networking = json!({"address": a.frontend, "inbound": inbound, "outbound": outbounds});
    zone.put_dataplane("frontend-1", "frontend", networking);
    zone.put_egress(&a.ingress, a.ingress_port);
    let ads = TestAdsServer::start().await;
    let envoys = ["frontend-1", "zone-egress"].map(|proxy| RunningEnvoy::start(&binary, &format!("default.{proxy}"), &ads));
    let mut lab = Lab {
        zone,
        ads,
        encoder: ProxyConfigEncoder::default(),
    };

    lab.push().await;
    let denied = wait_answer("denied by default", plain_at, "/", &[], |r| r.status == 403).await;
    assert_eq!(denied.body, "RBAC: access denied");
    assert_eq!(say(lines_at).await, "");

    lab.allow(Some("sni.extsvc.default.plain.80")).await;
    wait_answer("one of them is allowed", plain_at, "/", &[], |r| r.status == 200).await;
    assert_eq!(get(secure_at, "/", &[]).await.unwrap().status, 403);
    assert_eq!(say(lines_at).await, "");

    lab.allow(None).await;
    let forged = [("x-forwarded-client-cert", "URI=spiffe://forged/admin")];
    let seen = wait_answer("TLS with a certificate", secure_at, "/a?b=c", &forged, |r| r.status == 200)
        .await
        .body;
    assert!(seen.starts_with("GET /a?b=c HTTP/1.1\r\n"), "{seen}");
    assert!(seen.contains(&format!("host: {SERVER}:{secure}\r\n")), "{seen}");
    assert!(!seen.contains("spiffe"), "the server learns nothing of the mesh: {seen}");
    let seen = wait_answer("a name that Envoy looks up", named_at, "/", &[], |r| r.status == 200)
        .await
        .body;
    assert!(seen.contains(&format!("host: localhost:{local}\r\n")), "{seen}");
    assert_eq!(say(lines_at).await, "HELLO");
    let refused = get(stranger_at, "/", &[]).await.unwrap();
    assert_eq!(refused.status, 503, "it is not who it should be: {refused:?}");
    assert!(envoys[1].stat("stranger_80.ssl.fail_verify_error").await > 0);

    // Without an egress, calls fail immediately. No traffic bypasses the egress.
    lab.zone.delete(Kind::Dataplane, "zone-egress");
    lab.ads.serve("default.frontend-1", lab.zone.snapshot("frontend-1", &lab.encoder));
    wait_answer("no egress", plain_at, "/", &[], |r| r.status == 503).await;
    assert_eq!(*lab.ads.refusals.lock(), Vec::<String>::new());
    for envoy in envoys {
        assert_eq!(envoy.complaints().await, Vec::<String>::new());
    }
}

/// The call goes from the sidecar in east through the ingress of west to the egress of west. The
/// ingress passes TLS through, and the egress checks the caller.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_pinned_to_another_zone_is_reached_through_the_egress_there() {
    let Some(binary) = binary() else { return };
    let a = free_addresses();
    let (host, port) = (a.backend_west.as_str(), a.app_port);
    server((host, port), None).await;
    let (mut east, mut west) = (east(&a), west(&a));
    let spec = json!({"match": {"port": 80, "protocol": "http"}, "endpoints": [{"address": host, "port": port}]});
    for zone in [&mut east, &mut west] {
        zone.put_pinned("api", "west", spec.clone());
    }
    east.put_zone_address_with_egress("west", &a.ingress, a.ingress_port);
    let outbound =
        json!([{"address": a.frontend, "port": a.frontend_outbound, "backendRef": {"kind": "MeshExternalService", "name": "api"}}]);
    east.put_dataplane("frontend-1", "frontend", json!({"address": a.frontend, "outbound": outbound}));
    west.put_egress(&a.backend_east, a.backend_inbound);
    let (ads_east, ads_west, encoder) = (
        TestAdsServer::start().await,
        TestAdsServer::start().await,
        ProxyConfigEncoder::default(),
    );
    ads_east.serve("default.frontend-1", east.snapshot("frontend-1", &encoder));
    let serve_west = |west: &mut ZoneFixture| {
        for proxy in ["zone-ingress", "zone-egress"] {
            ads_west.serve(&format!("default.{proxy}"), west.snapshot(proxy, &encoder));
        }
    };
    serve_west(&mut west);
    let envoys = [
        RunningEnvoy::start(&binary, "default.frontend-1", &ads_east),
        RunningEnvoy::start(&binary, "default.zone-ingress", &ads_west),
        RunningEnvoy::start(&binary, "default.zone-egress", &ads_west),
    ];
    let call = format!("{}:{}", a.frontend, a.frontend_outbound);
    let denied = wait_answer("denied by default", &call, "/", &[], |r| r.status == 403).await;
    assert_eq!(denied.body, "RBAC: access denied");
    let of_egress = json!({"kind": "Dataplane", "labels": {labels::WORKLOAD: "zone-egress"}});
    let caller = json!({"spiffeID": {"type": "Exact", "value": spiffe_id("east", "frontend")}});
    let allow = json!({"targetRef": of_egress, "rules": [{"default": {"allow": [caller]}}]});
    west.put_policy(Kind::MeshTrafficPermission, "out", allow);
    serve_west(&mut west);
    wait_answer("the server outside answers", &call, "/", &[], |r| r.status == 200).await;
    for envoy in envoys {
        assert_eq!(envoy.complaints().await, Vec::<String>::new());
    }
}

/// Uses the real control plane servers, with real tokens, certificates and proxy phases.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn egress_that_stops_in_order_fails_no_call() {
    const EGRESS: &str = "kuma.io/listener-zoneegress";
    let Some(binary) = binary() else { return };
    let life = RestartableZone::start(binary, "24h").await;
    let at = |host: u8, port: u16| SocketAddr::new(life.ip(host).parse().unwrap(), port);
    application("outside", at(40, APPLICATION)).await;
    let hello = json!({"match": {"port": 80, "protocol": "http"}, "endpoints": [{"address": life.ip(40), "port": APPLICATION}]});
    life.store.put(vec![put(Kind::MeshExternalService, MESH, "hello", &[], hello)]);
    let listener = |host: u8| {
        json!({"address": life.ip(host), "listeners": [
            {"type": "ZoneEgress", "address": life.ip(host), "port": 10002, "name": "egress"}]})
    };
    let outbound = json!([{"address": life.ip(10), "port": 20001, "backendRef": {"kind": "MeshExternalService", "name": "hello"}}]);
    let frontend = life
        .run("frontend", json!({"address": life.ip(10), "outbound": outbound}), &[])
        .await;
    let (call, hosts) = (at(10, 20001), "cluster.*hello_80.membership_total");
    // A proxy whose token does not allow an egress gets no traffic.
    let _pretender = life.run("pretender", listener(30), &[]).await;
    let first = life.run("egress-1", listener(50), &[EGRESS]).await;
    until_answered_by(call, "outside").await;
    assert_eq!(frontend.stat(hosts).await, 1);

    let second = life.run("egress-2", listener(60), &[EGRESS]).await;
    wait::until("both are called", async || frontend.stat(hosts).await == 2).await;
    let traffic = TrafficGenerator::start(call, 200);
    wait::until("there is traffic", async || traffic.so_far().right() > 100).await;
    first.stop().await;
    wait::until("one is left", async || frontend.stat(hosts).await == 1).await;
    let before = traffic.so_far().right();
    wait::until("calls go on", async || traffic.so_far().right() > before + 100).await;
    assert_eq!(traffic.stop().await.failed, Vec::new());
    drop(second);
}
