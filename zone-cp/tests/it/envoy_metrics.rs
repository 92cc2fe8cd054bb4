//! Tests MeshMetric with real Envoys and sidecars: Prometheus scrapes the metrics, and OpenTelemetry collectors receive them. Needs Envoy.

use std::{net::SocketAddr, sync::Arc};

use axum::{
    Router,
    body::{Body, Bytes},
    routing::{get, post},
};
use futures::stream;
use opentelemetry_proto::tonic::{
    collector::metrics::v1::{
        ExportMetricsServiceRequest, ExportMetricsServiceResponse,
        metrics_service_server::{MetricsService, MetricsServiceServer},
    },
    metrics::v1::{Metric, metric, number_data_point},
};
use prost::Message;
use rustls::{ClientConfig, RootCertStore, pki_types::pem::PemObject};
use serde_json::{Value, json};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::mpsc,
};
use tokio_rustls::TlsConnector;
use tonic::{Request, Response, Status};
use ursa_model::{Kind, labels};
use ursa_test_kit::wait;

use crate::{
    common::{MESH, put},
    envoy::{self, binary},
    life_support::{RestartableZone, http, until_answered_by},
};

/// The port that Prometheus scrapes.
const PORT: u16 = 5670;
/// The port on which the applications serve their metrics.
const GOOD: u16 = 19001;
const GARBAGE: u16 = 19002;
const ENDLESS: u16 = 19003;
const SILENT: u16 = 19004;
/// Port of the frontend's outbound to the backend.
const OUTBOUND: u16 = 20001;

async fn serve(at: SocketAddr, app: Router) {
    let listener = TcpListener::bind(at).await.unwrap();
    tokio::spawn(async move { axum::serve(listener, app).await });
}

/// An application that counts orders.
async fn shop(ip: &str) {
    let metrics = get(async || "# TYPE orders counter\norders_total{of=\"tea\"} 7\nprocess_start_time_seconds 1.5e9\n");
    serve(address(ip, GOOD), Router::new().route("/metrics", metrics)).await;
}

fn address(ip: &str, port: u16) -> SocketAddr {
    SocketAddr::new(ip.parse().unwrap(), port)
}

fn all(life: &RestartableZone, conf: Value) {
    life.store
        .put(vec![put(Kind::MeshMetric, MESH, "all", &[], json!({"default": conf}))]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prometheus_scrapes_proxy_and_application_metrics() {
    let Some(binary) = binary() else { return };
    let life = RestartableZone::start(binary, "24h").await;
    let _backend = life.workload("backend-1", "backend", 20, None).await;
    let _frontend = life.workload("frontend-1", "frontend", 10, Some((OUTBOUND, "backend"))).await;
    let ip = life.ip(20);
    shop(&ip).await;
    serve(address(&ip, GARBAGE), Router::new().fallback(async || "<html>no metrics</html>")).await;
    let mebibyte = Bytes::from("a_metric_of_nobody 1\n".repeat(1024 * 1024 / 21));
    let endless = move || {
        let mebibyte = mebibyte.clone();
        async move { Body::from_stream(stream::iter((0..100).map(move |_| Ok::<_, std::io::Error>(mebibyte.clone())))) }
    };
    serve(address(&ip, ENDLESS), Router::new().fallback(endless)).await;
    // The kernel accepts connections to this port, but nothing reads them.
    let _silent = TcpListener::bind(address(&ip, SILENT)).await.unwrap();

    let call = address(&life.ip(10), OUTBOUND);
    until_answered_by(call, "backend-1").await;
    let mut before = http::PlainHttpConnection::open(call).await.unwrap();
    assert_eq!(before.get().await.unwrap().status, 200);

    let applications = [("shop", GOOD), ("garbage", GARBAGE), ("endless", ENDLESS), ("silent", SILENT)];
    let applications: Vec<Value> = applications
        .iter()
        .map(|(name, port)| json!({"name": name, "port": port}))
        .collect();
    all(
        &life,
        json!({"applications": applications, "backends": [{"type": "Prometheus", "prometheus": {"path": "/all"}}]}),
    );
    let at = format!("{ip}:{PORT}");
    let mut text = String::new();
    wait::until("the shop's metrics", async || {
        // The scrape uses up most of this timeout, because it waits for the application that does not respond.
        let answer = envoy::get(&at, "/all", &[("x-prometheus-scrape-timeout-seconds", "4")]).await;
        text = answer.map(|answer| answer.body).unwrap_or_default();
        text.contains("\norders_total{") && text.contains("\nenvoy_cluster_upstream_rq_total{")
    })
    .await;
    let labels = "mesh=\"default\",zone=\"west\"";
    let has = |line: &str| assert!(text.lines().any(|l| l == line), "{line} is not in: {text}");
    has("# TYPE orders_total counter");
    has(&format!(
        "orders_total{{of=\"tea\",kuma_proxy_role=\"sidecar\",kuma_workload=\"backend\",{labels},application=\"shop\"}} 7"
    ));
    let up = |source: &str, value: u8| {
        has(&format!(
            "proxy_metrics_source_up{{source=\"{source}\",kuma_proxy_role=\"sidecar\",kuma_workload=\"backend\",{labels}}} {value}"
        ));
    };
    for (source, value) in [("envoy", 1), ("shop", 1), ("garbage", 0), ("endless", 0), ("silent", 0)] {
        up(source, value);
    }
    assert!(!text.contains("a_metric_of_nobody") && !text.contains("\"system_"), "{text}");
    // Check the labels that the bootstrap's patterns extract from Envoy's names.
    let has_label = |name: &str, label: &str| {
        let found = text.lines().any(|l| l.starts_with(&format!("{name}{{")) && l.contains(label));
        assert!(found, "{name} with {label} is not in: {text}");
    };
    has_label("envoy_rbac_allowed", "listener=\"http.self_inbound_dp_http\"");
    has_label("envoy_listener_downstream_cx_total", ",worker=\"0\"");
    // The listener serves only this path.
    assert_eq!(envoy::get(&at, "/metrics", &[]).await.unwrap().status, 404);

    // Changing the MeshMetric must not interrupt any connection of the application.
    let profiles = json!({"appendProfiles": [{"name": "None"}], "include": [{"type": "Exact", "match": "envoy_server_live"}]});
    all(
        &life,
        json!({"sidecar": {"profiles": profiles}, "backends": [{"type": "Prometheus", "prometheus": {"path": "/all"}}]}),
    );
    wait::until("the server's state alone", async || {
        let answer = envoy::get(&at, "/all", &[]).await;
        answer.is_ok_and(|answer| answer.body.contains("\nenvoy_server_live{") && !answer.body.contains("envoy_cluster"))
    })
    .await;
    let answer = before.get().await.unwrap();
    assert_eq!((answer.status, answer.closes), (200, false), "{answer:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prometheus_scrapes_over_tls_if_the_policy_requires_it() {
    let Some(binary) = binary() else { return };
    let life = RestartableZone::start(binary, "24h").await;
    let tls = life.dir.path().join("tls");
    let certificate = (tls.join("server.crt"), tls.join("server.key"));
    let _proxy = life.proxy_with_certificate("backend-1", 20, certificate).await;
    let mode = json!({"mode": "ProvidedTLS"});
    all(&life, json!({"backends": [{"type": "Prometheus", "prometheus": {"tls": mode}}]}));
    let mut roots = RootCertStore::empty();
    roots
        .add(rustls::pki_types::CertificateDer::from_pem_file(tls.join("ca.crt")).unwrap())
        .unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap();
    let connector = TlsConnector::from(Arc::new(config.with_root_certificates(roots).with_no_client_auth()));
    let at = address(&life.ip(20), PORT);
    // The metrics listener uses the control plane's certificate, so the server name is the control plane's address.
    let host: std::net::IpAddr = life.ip(1).parse().unwrap();
    wait::until("metrics over TLS", async || {
        let Ok(stream) = TcpStream::connect(at).await else { return false };
        let Ok(stream) = connector.connect(host.into(), stream).await else {
            return false;
        };
        let answer = envoy::EnvoyHttpConnection::new(stream).get("/metrics", &[]).await;
        answer.is_ok_and(|answer| answer.body.contains("\nenvoy_server_live{"))
    })
    .await;
    assert!(envoy::get(&at.to_string(), "/metrics", &[]).await.is_err(), "not in plain text");
    // With mesh TLS, this caller is refused because it has no certificate.
    all(
        &life,
        json!({"backends": [{"type": "Prometheus", "prometheus": {"tls": {"mode": "ActiveMTLSBackend"}}}]}),
    );
    wait::until("a caller without a certificate is refused", async || {
        let Ok(stream) = TcpStream::connect(at).await else { return false };
        // In TLS 1.3, the client sees the refusal only after its handshake has finished.
        match connector.connect(host.into(), stream).await {
            Ok(stream) => envoy::EnvoyHttpConnection::new(stream).get("/metrics", &[]).await.is_err(),
            Err(_) => true,
        }
    })
    .await;
}

/// A collector that passes the reports to the test.
struct Collector(mpsc::Sender<ExportMetricsServiceRequest>);

#[tonic::async_trait]
impl MetricsService for Collector {
    async fn export(&self, request: Request<ExportMetricsServiceRequest>) -> Result<Response<ExportMetricsServiceResponse>, Status> {
        let _ = self.0.send(request.into_inner()).await;
        Ok(Response::new(ExportMetricsServiceResponse::default()))
    }
}

/// Waits for the metric `orders_total`, and returns the attributes that identify its sender.
async fn orders(reports: &mut mpsc::Receiver<ExportMetricsServiceRequest>) -> Vec<(String, String)> {
    let find = |metric: Metric| match metric.data {
        Some(metric::Data::Sum(sum)) if metric.name == "orders_total" => sum.data_points.into_iter().next(),
        _ => None,
    };
    loop {
        let report = wait::within("a report", reports.recv()).await.unwrap();
        let scopes = report.resource_metrics.into_iter().flat_map(|all| all.scope_metrics);
        if let Some(point) = scopes.flat_map(|scope| scope.metrics).find_map(find) {
            assert_eq!(point.value, Some(number_data_point::Value::AsDouble(7.0)));
            assert_eq!(point.start_time_unix_nano, 1_500_000_000_000_000_000);
            let text = |value: Option<opentelemetry_proto::tonic::common::v1::AnyValue>| match value.and_then(|value| value.value) {
                Some(opentelemetry_proto::tonic::common::v1::any_value::Value::StringValue(text)) => text,
                other => panic!("{other:?}"),
            };
            return point.attributes.into_iter().map(|pair| (pair.key, text(pair.value))).collect();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn collectors_get_reports_over_grpc_and_over_http() {
    let Some(binary) = binary() else { return };
    let life = RestartableZone::start(binary, "24h").await;
    let _backend = life.workload("backend-1", "backend", 20, None).await;
    shop(&life.ip(20)).await;
    let (send, mut by_grpc) = mpsc::channel(1024);
    let grpc = tonic::service::Routes::new(MetricsServiceServer::new(Collector(send))).into_axum_router();
    let (send, mut by_http) = mpsc::channel(1024);
    let take = move |body: Bytes| {
        let send = send.clone();
        async move { drop(send.send(ExportMetricsServiceRequest::decode(body).unwrap()).await) }
    };
    let http = Router::new().route("/otlp/v1/metrics", post(take));
    let mut backends = Vec::new();
    for (name, port, app, path) in [("grpc", 4317, grpc, None), ("http", 4318, http, Some("/otlp"))] {
        let at = address(&life.ip(30), port);
        serve(at, app).await;
        let spec = json!({"endpoint": {"address": life.ip(30), "port": port, "path": path}, "protocol": name});
        life.store.put(vec![put(
            Kind::MeshOpenTelemetryBackend,
            MESH,
            name,
            &[(labels::DISPLAY_NAME, name)],
            spec,
        )]);
        let reference = json!({"kind": "MeshOpenTelemetryBackend", "labels": {labels::DISPLAY_NAME: name}});
        backends.push(json!({"type": "OpenTelemetry", "openTelemetry": {"backendRef": reference, "refreshInterval": "1s"}}));
    }
    all(&life, json!({"applications": [{"port": GOOD}], "backends": backends}));
    let want = [
        ("of", "tea"),
        ("kuma.proxy_role", "sidecar"),
        ("kuma.workload", "backend"),
        ("mesh", MESH),
        ("zone", "west"),
    ];
    let want = want.map(|(name, value)| (name.to_owned(), value.to_owned()));
    assert_eq!(orders(&mut by_grpc).await, want);
    assert_eq!(orders(&mut by_http).await, want);
}
