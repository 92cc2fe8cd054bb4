//! Implements the proxy's side of MeshMetric, as kuma-dp does.
//!
//! ```text
//! control plane ── POST /meshmetric ──▶ settings
//!                                          │            ┌── Envoy's admin interface: chosen by a profile
//! Prometheus ──▶ Envoy ──▶ unix socket ──▶ collector ───┼── applications
//! collector of OpenTelemetry ◀── Envoy ◀── push ◀───┘   └── this program
//! ```
//! It runs in every proxy, and is idle without a policy. Source: Kuma, `app/kuma-dp/pkg/dataplane/{meshmetrics,metrics}`.
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tracing::{info, warn};
use ursa_runtime::lease::within;
use ursa_runtime::{CancellationToken, SharedMetricsRegistry, TaskExitPolicy, TaskGroup};

use crate::control_plane::{DnsTableWatcher, METRICS};
use crate::hot_restart::InheritableSockets;
use crate::readiness::SupervisorPhase;

mod collect;
mod exposition;
mod otlp;
mod profile;
mod push;
mod serve;
mod settings;

use collect::MetricsCollector;
use push::PushCounters;
use settings::{MeshMetricSettings, ScrapeSettings};

/// Maximum time for which scrapes wait for the first settings. Without settings, a scrape lacks the applications, the labels and the
/// profile. Prometheus waits 10 s by default.
const FIRST_SETTINGS: Duration = Duration::from_secs(3);

/// The parts of the process that [`start`] needs.
pub struct MetricsContext {
    /// The task group for the metrics tasks. At shutdown, it stops after Envoy has exited.
    pub tasks: TaskGroup,
    pub registry: SharedMetricsRegistry,
    /// Source of the MeshMetric settings.
    pub feed: DnsTableWatcher,
    /// The supervisor's current phase.
    pub phases: watch::Receiver<SupervisorPhase>,
    /// The working folder.
    pub folder: PathBuf,
    pub sockets: InheritableSockets,
    /// Whether inbound connections to the application are redirected to Envoy.
    pub redirected: bool,
}

/// Starts to serve and to send metrics.
pub fn start(site: MetricsContext) {
    let MetricsContext {
        tasks,
        registry,
        feed,
        phases,
        folder,
        sockets,
        redirected,
    } = site;
    let pushes = PushCounters::default();
    {
        let mut registry = registry.lock();
        registry.register("proxy_metrics_pushes", "Reports of metrics to collectors", pushes.sent.clone());
        registry.register(
            "proxy_metrics_pushes_failed",
            "Reports of metrics that did not arrive",
            pushes.failed.clone(),
        );
    }
    let (newest, settings) = watch::channel(Arc::default());
    let collector = Arc::new(MetricsCollector::new(settings, phases.clone(), registry, redirected));
    let (mesh, name) = feed.proxy();
    let (socket, service) = (serve::socket(&folder, mesh, name), name.to_owned());
    match sockets.unix(&socket) {
        Ok(listener) => {
            let (collector, owner, mut settings) = (collector.clone(), tasks.clone(), newest.subscribe());
            tasks.spawn("metrics", TaskExitPolicy::Shutdown, |cancel| {
                sockets.in_turn(cancel.clone(), async move {
                    cancel.run_until_cancelled(within(FIRST_SETTINGS, settings.changed())).await;
                    serve::run(listener, collector, owner, cancel).await;
                })
            });
        }
        // The proxy keeps running without metrics.
        Err(error) => warn!(socket = %socket.display(), %error, "metrics for Prometheus cannot be served"),
    }
    tasks.spawn("metrics-push", TaskExitPolicy::Ignore, |cancel| {
        push::run(collector, service, pushes, cancel)
    });
    tasks.spawn("metrics-settings", TaskExitPolicy::Ignore, |cancel| {
        follow(feed, phases, newest, cancel)
    });
}

/// Watches the settings once Envoy has started. The control plane knows a proxy only after its Envoy connects.
async fn follow(
    feed: DnsTableWatcher,
    mut phases: watch::Receiver<SupervisorPhase>,
    newest: watch::Sender<Arc<ScrapeSettings>>,
    cancel: CancellationToken,
) {
    let started = tokio::select! {
        biased;
        () = cancel.cancelled() => return,
        started = phases.wait_for(|phase| !matches!(phase, SupervisorPhase::Starting)) => started.is_ok(),
    };
    if !started {
        return; // the supervisor ended before Envoy started
    }
    let changed = |settings: MeshMetricSettings| {
        let metrics = settings.observability.metrics;
        info!(
            applications = metrics.applications.as_ref().map_or(0, Vec::len),
            backends = metrics.backends.as_ref().map_or(0, Vec::len),
            "received settings for metrics"
        );
        newest.send_replace(Arc::new(metrics));
    };
    feed.follow_topic(&METRICS, changed, &cancel).await;
}
