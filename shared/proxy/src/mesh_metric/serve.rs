//! Serves the metrics at a unix socket. Envoy accepts Prometheus' requests, with TLS if the policy requires it, and forwards them to this socket.
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;
use tracing::{debug, warn};
use ursa_runtime::{Backoff, CancellationToken, TaskExitPolicy, TaskGroup};

use super::collect::MetricsCollector;
use super::exposition;

/// Request header with Prometheus' scrape timeout, in seconds.
const TIMEOUT: &str = "x-prometheus-scrape-timeout-seconds";
/// Prometheus' default scrape timeout, in seconds.
const USUAL_TIMEOUT: f64 = 10.0;
/// The fraction of Prometheus' scrape timeout that is spent waiting for Envoy and the applications. The rest is reserved for merging their
/// responses.
const SHARE: f64 = 0.7;
/// Minimum and maximum timeout for scraping Envoy or an application, in seconds.
const SOURCE_TIMEOUT_BOUNDS: (f64, f64) = (0.1, 60.0);
/// Maximum number of connections. Envoy uses one for each concurrent request.
const MAX_CONNECTIONS: usize = 64;
/// Maximum length of the socket path without `.sock`. Source: Kuma, `pkg/core/xds/sockets.go`.
const MAX_PATH: usize = 98;

/// Returns the path of the socket at which Envoy requests this proxy's metrics.
pub fn socket(folder: &Path, mesh: &str, name: &str) -> PathBuf {
    let mut path = folder.join(format!("kuma-mh-{name}-{mesh}")).to_string_lossy().into_owned();
    let end = (0..=MAX_PATH.min(path.len())).rev().find(|end| path.is_char_boundary(*end));
    path.truncate(end.unwrap_or_default());
    (path + ".sock").into()
}

/// Serves scrape requests until `cancel`.
pub async fn run(listener: UnixListener, collector: Arc<MetricsCollector>, tasks: TaskGroup, cancel: CancellationToken) {
    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let mut backoff = Backoff::new(Duration::from_millis(5), Duration::from_secs(1));
    loop {
        let accepted = tokio::select! {
            biased;
            () = cancel.cancelled() => return,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, _)) => {
                backoff.reset();
                let Ok(slot) = slots.clone().try_acquire_owned() else { continue };
                let collector = collector.clone();
                tasks.spawn("metrics-connection", TaskExitPolicy::Contain, |cancel| async move {
                    tokio::select! {
                        () = cancel.cancelled() => {}
                        () = answer(stream, collector) => {}
                    }
                    drop(slot);
                });
            }
            Err(error) => {
                warn!(%error, "cannot accept requests for metrics");
                if !backoff.wait(&cancel).await {
                    return;
                }
            }
        }
    }
}

async fn answer(stream: UnixStream, collector: Arc<MetricsCollector>) {
    let service = service_fn(|request: Request<Incoming>| {
        let collector = collector.clone();
        async move { Ok::<_, Infallible>(metrics(&request, &collector).await) }
    });
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .serve_connection(TokioIo::new(stream), service)
        .await;
    if let Err(error) = served {
        debug!(%error, "a metrics request was aborted");
    }
}

async fn metrics(request: &Request<Incoming>, collector: &MetricsCollector) -> Response<Full<Bytes>> {
    let requested = request
        .headers()
        .get(TIMEOUT)
        .and_then(|value| value.to_str().ok()?.parse::<f64>().ok());
    let seconds = requested.filter(|seconds| seconds.is_finite()).unwrap_or(USUAL_TIMEOUT) * SHARE;
    let patience = Duration::from_secs_f64(seconds.clamp(SOURCE_TIMEOUT_BOUNDS.0, SOURCE_TIMEOUT_BOUNDS.1));
    let text = collector.collect(patience, exposition::write).await;
    let mut response = Response::new(Full::default());
    match text {
        Some(text) => {
            *response.body_mut() = Full::new(text.into());
            let kind = header::HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
            response.headers_mut().insert(header::CONTENT_TYPE, kind);
        }
        None => *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE,
    }
    response
}
