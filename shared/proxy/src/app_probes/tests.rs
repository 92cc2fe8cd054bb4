use axum::body::Body;
use tokio::net::TcpListener;
use tonic::transport::{Server, server::TcpIncoming};
use tonic_health::ServingStatus;
use tower::ServiceExt;
use ursa_runtime::{CancellationToken, TaskGroup, serve, tls::ServerTls};

use super::*;

async fn listen() -> (TcpListener, u16) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    (listener, port)
}

/// Starts a sidecar that allows only the probe `allowed`, and sends it `probe` in the probe header. Returns the HTTP status.
async fn probe_with(allowed: &str, probe: &str) -> u16 {
    let request = Request::get("/tcp/1").header(PROBE, probe).body(Body::empty()).unwrap();
    let answer = router(Ipv4Addr::LOCALHOST.into(), &[allowed.to_owned()]).oneshot(request).await;
    answer.unwrap().status().as_u16()
}

async fn probe(probe: &str) -> u16 {
    probe_with(probe, probe).await
}

#[test]
fn probe_kind_and_port_are_parsed_from_the_path() {
    let http = |port, path: &str, has_tls| {
        Some(Probe::Http {
            port,
            path: path.into(),
            has_tls,
        })
    };
    assert_eq!(Probe::parse("/8080/health?deep=1"), http(8080, "/health?deep=1", false));
    assert_eq!(Probe::parse("/8080"), http(8080, "/", false));
    assert_eq!(Probe::parse("/https/80?a"), http(80, "/?a", true));
    assert_eq!(Probe::parse("/tcp/6379"), Some(Probe::Listens { port: 6379 }));
    for path in ["/", "/health", "/tcp/x", "/99999/a", "/grpc/", "/https/health"] {
        assert_eq!(Probe::parse(path), None, "{path}");
    }
}

#[tokio::test]
async fn grpc_probe_passes_only_while_the_application_says_serving() {
    let ((listener, port), (reporter, health)) = (listen().await, tonic_health::server::health_reporter());
    let server = Server::builder().serve_with_incoming(health, TcpIncoming::from(listener));
    let probes = async {
        reporter.set_service_status("shop.v1 pay", ServingStatus::NotServing).await;
        let of = async |service: &str| probe(&format!("/grpc/{port}{service}")).await;
        assert_eq!((of("").await, of("/shop.v1 pay").await, of("/unknown").await), (200, 503, 503));
        reporter.set_service_status("shop.v1 pay", ServingStatus::Serving).await;
        reporter.set_service_status("", ServingStatus::NotServing).await;
        assert_eq!((of("").await, of("/shop.v1 pay").await), (503, 200));
    };
    tokio::select! {
        biased;
        () = Box::pin(probes) => {}
        ended = Box::pin(server) => panic!("{ended:?}"),
    }
}

#[tokio::test]
async fn https_probe_has_the_status_of_the_application() {
    let ((listener, port), folder) = (listen().await, tempfile::tempdir().unwrap());
    let identity = ServerTls::load_or_create(folder.path(), &["other.example".to_owned()]).unwrap();
    let app = Router::new().fallback(async |uri: Uri| match uri.path() {
        "/health" => StatusCode::OK,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    });
    let (config, limits) = (identity.server_config(&["http/1.1"]), serve::ListenerLimits::default());
    let server = serve::https(listener, config, app, limits, TaskGroup::new(), CancellationToken::new());
    let probes = async {
        let (good, bad) = (format!("/https/{port}/health"), format!("/https/{port}/deep"));
        assert_eq!((probe(&good).await, probe(&bad).await), (200, 500));
        assert_eq!(probe_with(&good, &bad).await, 404, "the header cannot choose another path");
        assert_eq!(probe(&format!("/grpc/{port}")).await, 503, "an open port is not enough");
    };
    tokio::select! {
        biased;
        () = Box::pin(probes) => {}
        _ = Box::pin(server) => panic!("the server has ended"),
    }
}
