//! Scrapes Envoy and the applications, and merges their metrics.
//!
//! Invariant: one source's failure does not affect the others. A response that is late, too large or invalid is left out. The log and the series
//! [`UP`] report that.
use std::fmt::Write;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use futures::future::{FutureExt, join_all};
use http::{Request, StatusCode, header};
use http_body_util::Full;
use parking_lot::Mutex;
use tokio::net::{TcpStream, UnixStream, lookup_host};
use tokio::sync::watch;
use tracing::warn;
use ursa_runtime::SharedMetricsRegistry;
use ursa_runtime::error::ErrorChain;
use ursa_runtime::lease::within;
use ursa_runtime::throttle::LogThrottle;

use super::exposition::{self, MetricFamily, SourceScrape};
use super::profile::MetricFilter;
use super::settings::{ScrapeSettings, ScrapeTarget, SidecarMetricSettings};
use crate::admin::{AdminAddress, EnvoyAdminClient};
use crate::readiness::SupervisorPhase;
use crate::{app_probes, http1};

/// Maximum response size of Envoy. It is enough for a few tens of thousands of clusters.
const MAX_ENVOY: usize = 64 * 1024 * 1024;
/// Maximum response size of one application.
const MAX_APPLICATION: usize = 10 * 1024 * 1024;
/// Maximum total response size of all applications, divided equally among them.
const MAX_APPLICATIONS: usize = 64 * 1024 * 1024;
/// Name of the gauge that shows, for Envoy and each application, whether it was scraped successfully.
const UP: &str = "proxy_metrics_source_up";
/// The Prometheus client libraries' metric for a process's start time, in seconds since 1970.
const STARTED: &str = "process_start_time_seconds";
/// Envoy's uptime, in whole seconds.
const UPTIME: &str = "envoy_server_uptime";
/// Two computed start times of Envoy count as equal if they differ by less than this. The computed time varies because Envoy updates
/// [`UPTIME`] only every 5 seconds (`stats_flush_interval`). An OpenTelemetry collector would interpret a changed start time as a restart.
const SAME_START_NANOS: u64 = 10_000_000_000;

/// Scrapes metrics from Envoy and the applications. Runs one scrape at a time, because responses may be large.
pub struct MetricsCollector {
    pub settings: watch::Receiver<Arc<ScrapeSettings>>,
    pub phases: watch::Receiver<SupervisorPhase>,
    /// This program's own metrics.
    pub registry: SharedMetricsRegistry,
    /// Whether connections to the application are redirected to Envoy. If so, a scrape must connect from Envoy's own source address to
    /// reach the application directly.
    pub redirected: bool,
    turn: tokio::sync::Mutex<()>,
    /// The admin client of the last running Envoy. A draining Envoy still responds.
    admin: Mutex<Option<EnvoyAdminClient>>,
    /// When this program started. The next field holds the start time of the last Envoy that responded. Both are in nanoseconds since 1970.
    began: u64,
    envoy_began: Mutex<u64>,
    log_limit: LogThrottle,
}

/// The response of Envoy or of one application to a metrics scrape.
struct Answer {
    source: String,
    /// The value of the label `application` to add to these metrics, if any.
    application: Option<String>,
    text: Result<String, String>,
}

impl MetricsCollector {
    pub fn new(
        settings: watch::Receiver<Arc<ScrapeSettings>>,
        phases: watch::Receiver<SupervisorPhase>,
        registry: SharedMetricsRegistry,
        redirected: bool,
    ) -> Self {
        Self {
            settings,
            phases,
            registry,
            redirected,
            turn: tokio::sync::Mutex::default(),
            admin: Mutex::default(),
            began: now(),
            envoy_began: Mutex::default(),
            log_limit: LogThrottle::default(),
        }
    }

    /// Scrapes Envoy and the applications, and passes their metrics to `make` on a blocking thread. `patience` is the timeout for each
    /// scrape.
    pub async fn collect<R: Send + 'static>(
        &self,
        patience: Duration,
        make: impl FnOnce(&[SourceScrape<'_>]) -> R + Send + 'static,
    ) -> Option<R> {
        let _turn = self.turn.lock().await;
        let settings = self.settings.borrow().clone();
        let applications = settings.sources();
        let limit = MAX_APPLICATION.min(MAX_APPLICATIONS / applications.len().max(1));
        let mut asked = vec![self.envoy(settings.sidecar.as_ref(), patience).boxed()];
        for application in &applications {
            asked.push(self.application(application, limit, patience).boxed());
        }
        let answers = join_all(asked).await;
        drop(applications);
        let envoy_began = answers.first().map_or(0, |envoy| self.envoy_began(envoy));
        let mut own = String::new();
        // Writing to a `String` cannot fail.
        let _ = prometheus_client::encoding::text::encode(&mut own, &self.registry.lock());
        let (log_limit, began) = (self.log_limit.clone(), self.began);
        let made = tokio::task::spawn_blocking(move || {
            let (parts, up) = parts(&answers, &settings, &log_limit, envoy_began);
            let labels = labels(&settings, None);
            let own = [own.as_str(), up.as_str()].map(|text| SourceScrape {
                families: exposition::parse(text).unwrap_or_default(),
                labels: labels.clone(),
                began,
            });
            make(&parts.into_iter().chain(own).collect::<Vec<_>>())
        });
        // This fails only if the process is shutting down.
        made.await.ok()
    }

    /// Returns Envoy's start time. The value stays the same as long as that Envoy runs.
    fn envoy_began(&self, envoy: &Answer) -> u64 {
        let Ok(text) = &envoy.text else { return 0 };
        let uptime = text
            .lines()
            .find_map(|line| line.strip_prefix(UPTIME)?.rsplit(' ').next()?.parse::<f64>().ok());
        let mut known = self.envoy_began.lock();
        if let Some(began) = uptime.and_then(|uptime| now().checked_sub(nanos(uptime)))
            && known.abs_diff(began) > SAME_START_NANOS
        {
            *known = began;
        }
        *known
    }

    async fn envoy(&self, sidecar: Option<&SidecarMetricSettings>, patience: Duration) -> Answer {
        let phase = self.phases.borrow().clone();
        let admin = match phase {
            SupervisorPhase::Running(admin) => Some(self.admin.lock().insert(admin).clone()),
            SupervisorPhase::Starting | SupervisorPhase::Terminating => self.admin.lock().clone(),
        };
        let unused = sidecar.and_then(|sidecar| sidecar.include_unused).unwrap_or(false);
        let path = format!("/stats?format=prometheus&text_readouts{}", if unused { "" } else { "&usedonly" });
        let text = match admin {
            None => Err("it does not run".to_owned()),
            Some(admin) => {
                ask(patience, async {
                    match admin.address() {
                        AdminAddress::Unix(socket) => get(UnixStream::connect(socket).await, "envoy-admin", &path, MAX_ENVOY).await,
                        AdminAddress::Tcp(address) => get(TcpStream::connect(address).await, "envoy-admin", &path, MAX_ENVOY).await,
                    }
                })
                .await
            }
        };
        Answer {
            source: "envoy".to_owned(),
            application: None,
            text,
        }
    }

    async fn application(&self, source: &ScrapeTarget<'_>, limit: usize, patience: Duration) -> Answer {
        let (address, port, path) = (&source.application.address, source.application.port, &source.application.path);
        let text = ask(patience, async {
            let stream = self.connect(address, port).await;
            let host = if address.contains(':') {
                format!("[{address}]:{port}")
            } else {
                format!("{address}:{port}")
            };
            get(stream, &host, path, limit).await
        });
        Answer {
            source: source.title(),
            application: source.label(),
            text: text.await,
        }
    }

    async fn connect(&self, address: &str, port: u16) -> std::io::Result<TcpStream> {
        let found: Vec<SocketAddr> = lookup_host((address, port)).await?.collect();
        match found.first() {
            Some(first) if self.redirected => app_probes::connect(first.ip(), port).await,
            _ => TcpStream::connect(found.as_slice()).await,
        }
    }
}

/// Nanoseconds since 1970.
fn now() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_nanos()).unwrap_or(u64::MAX)
}

/// Converts seconds to nanoseconds. Returns 0 for negative, non-finite or too large input.
fn nanos(seconds: f64) -> u64 {
    let time = Duration::try_from_secs_f64(seconds).unwrap_or_default();
    u64::try_from(time.as_nanos()).unwrap_or_default()
}

/// Returns the start time that a source reports, or 0 if it is missing or in the future.
fn began(families: &[MetricFamily<'_>]) -> u64 {
    let started = families.iter().find(|family| family.name == STARTED);
    let started = started
        .and_then(|family| family.samples.first())
        .map_or(0, |sample| nanos(sample.value));
    if started > now() { 0 } else { started }
}

async fn ask(patience: Duration, answer: impl Future<Output = Result<Bytes, String>>) -> Result<String, String> {
    let bytes = within(patience, answer)
        .await
        .unwrap_or_else(|_| Err("it does not answer in time".to_owned()))?;
    String::from_utf8(bytes.into()).map_err(|_| "its response is not UTF-8".to_owned())
}

async fn get<S>(stream: std::io::Result<S>, host: &str, path: &str, limit: usize) -> Result<Bytes, String>
where
    S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin + Send + 'static,
{
    let stream = stream.map_err(|error| format!("cannot connect: {error}"))?;
    let request = Request::get(path)
        .header(header::HOST, host)
        .header(header::ACCEPT, "text/plain;version=0.0.4")
        .header(header::CONNECTION, "close")
        .body(Full::default())
        .map_err(|error| error.to_string())?;
    match http1::exchange(stream, request, limit).await {
        Ok((StatusCode::OK, body)) => Ok(body),
        Ok((status, _)) => Err(format!("it answers {status}")),
        Err(error) => Err(format!("{} (the limit is {limit} bytes)", ErrorChain(&error))),
    }
}

/// Returns the labels that are added to a source's metrics.
fn labels(settings: &ScrapeSettings, application: Option<&str>) -> Vec<(String, String)> {
    let all = settings
        .extra_labels
        .iter()
        .flatten()
        .map(|(name, value)| (name.clone(), value.clone()));
    let of_application = application.map(|name| ("application".to_owned(), name.to_owned()));
    all.chain(of_application).collect()
}

/// Parses the responses. Returns the valid ones, and the text of the [`UP`] series.
fn parts<'a>(
    answers: &'a [Answer],
    settings: &ScrapeSettings,
    log_limit: &LogThrottle,
    envoy_began: u64,
) -> (Vec<SourceScrape<'a>>, String) {
    let profile = MetricFilter::new(settings.sidecar.as_ref());
    let (mut parts, mut up) = (
        Vec::new(),
        format!("# HELP {UP} Whether a source of metrics has answered\n# TYPE {UP} gauge\n"),
    );
    for (index, answer) in answers.iter().enumerate() {
        let source = &answer.source;
        let read = answer.text.as_deref().map_err(Clone::clone);
        let read = read.and_then(|text| exposition::parse(text).map_err(|invalid| invalid.to_string()));
        let _ = writeln!(up, "{UP}{{source=\"{}\"}} {}", exposition::escape(source), u8::from(read.is_ok()));
        match read {
            Ok(mut families) => {
                // The first answer is Envoy's.
                let began = if index == 0 { envoy_began } else { began(&families) };
                if index == 0 {
                    profile.apply(&mut families);
                }
                parts.push(SourceScrape {
                    began,
                    families,
                    labels: labels(settings, answer.application.as_deref()),
                });
            }
            Err(reason) => {
                if let Some(repeated) = log_limit.pass(&format!("{source}\n{reason}")) {
                    warn!(source, reason, repeated, "skipping the metrics of a source");
                }
            }
        }
    }
    (parts, up)
}
