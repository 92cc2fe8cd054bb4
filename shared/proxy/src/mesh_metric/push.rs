//! Pushes metrics to OpenTelemetry collectors through unix sockets of Envoy, which forwards them.
//!
//! A failed push is not retried, because the next one has the cumulative values. The last push happens when Envoy begins to drain.
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use futures::future::join_all;
use http::{Request, StatusCode, Uri, header};
use http_body_util::Full;
use hyper_util::rt::TokioIo;
use opentelemetry_proto::tonic::collector::metrics::v1::metrics_service_client::MetricsServiceClient;
use opentelemetry_proto::tonic::collector::metrics::v1::{ExportMetricsServiceRequest, ExportMetricsServiceResponse};
use prometheus_client::metrics::counter::Counter;
use prost::Message;
use tokio::net::UnixStream;
use tokio::sync::watch;
use tonic::transport::Endpoint;
use tracing::{info, warn};
use ursa_runtime::error::ErrorChain;
use ursa_runtime::lease::within;
use ursa_runtime::throttle::LogThrottle;
use ursa_runtime::{CancellationToken, heartbeat};

use super::collect::MetricsCollector;
use super::otlp;
use super::settings::ScrapeSettings;
use crate::http1;
use crate::readiness::SupervisorPhase;

/// Timeout for scraping a source, and for each request to a collector.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Default interval between pushes. Source: Kuma.
const INTERVAL: Duration = Duration::from_secs(60);
/// Minimum and maximum push interval. An interval that a policy sets is clamped to this range.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
const MAX_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);
/// Maximum size of a collector's response.
const MAX_ANSWER: usize = 64 * 1024;

/// Counters of successful and failed pushes.
#[derive(Clone, Debug, Default)]
pub struct PushCounters {
    pub sent: Counter,
    pub failed: Counter,
}

/// A collector, reached through a socket of Envoy.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Target {
    name: String,
    socket: PathBuf,
    /// The collector's HTTP path, or empty for gRPC.
    http_path: String,
    interval: Duration,
}

impl Target {
    fn all(settings: &ScrapeSettings) -> Vec<Self> {
        let backends = settings.backends.iter().flatten();
        let of_otel = backends.filter_map(|backend| {
            let otel = backend.open_telemetry.as_ref()?;
            let interval = humantime::parse_duration(&otel.refresh_interval).unwrap_or(INTERVAL);
            Some(Self {
                name: backend.name.clone().unwrap_or_default(),
                socket: otel.endpoint.clone().into(),
                http_path: otel.http_path.clone(),
                interval: interval.clamp(MIN_INTERVAL, MAX_INTERVAL),
            })
        });
        of_otel.collect()
    }
}

/// Sends to all collectors that the settings name, until `cancel`.
pub async fn run(collector: Arc<MetricsCollector>, service: String, pushes: PushCounters, cancel: CancellationToken) {
    let mut settings = collector.settings.clone();
    let log_limit = LogThrottle::default();
    let mut targets = Target::all(&settings.borrow_and_update());
    loop {
        let pusher = |target| Pusher {
            collector: &collector,
            service: &service,
            pushes: &pushes,
            log_limit: &log_limit,
            target,
        };
        let all = join_all(targets.iter().map(|target| pusher(target).follow(&cancel)));
        let next = tokio::select! {
            biased;
            () = cancel.cancelled() => return,
            next = others(&mut settings, &targets) => next,
            _ = all, if !targets.is_empty() => None,
        };
        // Stop when the settings channel is closed or Envoy is shutting down.
        let Some(next) = next else { return };
        info!(collectors = ?next.iter().map(|target| &target.name).collect::<Vec<_>>(), "the list of metrics collectors changed");
        targets = next;
    }
}

/// Waits until the list of collectors changes, and returns it. `None` if the channel is closed.
async fn others(settings: &mut watch::Receiver<Arc<ScrapeSettings>>, now: &[Target]) -> Option<Vec<Target>> {
    loop {
        settings.changed().await.ok()?;
        let next = Target::all(&settings.borrow_and_update());
        if next != now {
            return Some(next);
        }
    }
}

struct Pusher<'a> {
    collector: &'a MetricsCollector,
    service: &'a str,
    pushes: &'a PushCounters,
    log_limit: &'a LogThrottle,
    target: &'a Target,
}

impl Pusher<'_> {
    /// Pushes the metrics at each interval, and one last time when Envoy begins to drain.
    async fn follow(self, cancel: &CancellationToken) {
        let mut ticker = heartbeat::every_spread(self.target.interval, cancel);
        let mut phases = self.collector.phases.clone();
        loop {
            let is_last = tokio::select! {
                biased;
                _ = phases.wait_for(|phase| matches!(phase, SupervisorPhase::Terminating)) => true,
                _ = ticker.tick() => false,
            };
            match self.push().await {
                Ok(()) => {
                    self.pushes.sent.inc();
                }
                Err(reason) => {
                    self.pushes.failed.inc();
                    let name = &self.target.name;
                    if let Some(repeated) = self.log_limit.pass(&format!("{name}\n{reason}")) {
                        warn!(
                            collector = name,
                            reason, repeated, "cannot push metrics; trying again at the next interval"
                        );
                    }
                }
            }
            if is_last {
                return;
            }
        }
    }

    async fn push(&self) -> Result<(), String> {
        let service = self.service.to_owned();
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let now = u64::try_from(now.as_nanos()).unwrap_or(u64::MAX);
        let requests = self
            .collector
            .collect(TIMEOUT, move |parts| otlp::requests(parts, now, &service))
            .await;
        for request in requests.unwrap_or_default() {
            let sent = within(TIMEOUT, self.send(request)).await;
            let answer = sent.unwrap_or_else(|_| Err("it does not answer in time".to_owned()))?;
            if let Some(refused) = answer.partial_success.filter(|refused| refused.rejected_data_points > 0) {
                return Err(format!("the collector rejected some data points: {}", refused.error_message));
            }
        }
        Ok(())
    }

    async fn send(&self, request: ExportMetricsServiceRequest) -> Result<ExportMetricsServiceResponse, String> {
        let socket = self.target.socket.clone();
        if self.target.http_path.is_empty() {
            let connector = tower::service_fn(move |_: Uri| {
                let socket = socket.clone();
                async move { UnixStream::connect(socket).await.map(TokioIo::new) }
            });
            let channel = Endpoint::from_static("http://collector").connect_with_connector(connector).await;
            let mut client = MetricsServiceClient::new(channel.map_err(|error| ErrorChain(&error).to_string())?);
            let answer = client.export(request).await;
            return answer
                .map(tonic::Response::into_inner)
                .map_err(|status| format!("{:?}: {}", status.code(), status.message()));
        }
        let stream = UnixStream::connect(socket)
            .await
            .map_err(|error| format!("cannot connect: {error}"))?;
        let request = Request::post(&self.target.http_path)
            .header(header::HOST, "collector")
            .header(header::CONTENT_TYPE, "application/x-protobuf")
            .body(Full::new(Bytes::from(request.encode_to_vec())))
            .map_err(|error| error.to_string())?;
        match http1::exchange(stream, request, MAX_ANSWER).await {
            Ok((StatusCode::OK, body)) => Ok(ExportMetricsServiceResponse::decode(body).unwrap_or_default()),
            Ok((status, _)) => Err(format!("it answers {status}")),
            Err(error) => Err(ErrorChain(&error).to_string()),
        }
    }
}
