//! `POST /traffic`: receives a proxy's call counts. This is an Ursa extension; a stock control
//! plane answers 404. [`ursa_traffic::report`] has the format. A sidecar sends a report with its
//! dataplane token, and the answer says when to send the next one. Invariant: a proxy can report
//! only its own calls to clusters in its configuration, and calls to its own inbounds.

use std::sync::Arc;

use axum::{
    Json, Router,
    body::Bytes,
    extract::{DefaultBodyLimit, State},
    http::StatusCode,
    response::{IntoResponse, Response},
    routing::post,
};
use time::OffsetDateTime;
use tokio::sync::watch;
use ursa_model::{Kind, Resource, ResourceKey, labels};
use ursa_policy::ServiceDestination;
use ursa_traffic::report::{MAX_BYTES, MAX_CLUSTERS, MAX_JOINED, TrafficReport, TrafficReportAck};
use ursa_zone_world::{proxy::ProxyId, world::ZoneSnapshot};

use super::{long_poll, registrar::DataplaneRegistrar};
use crate::{connections::ProxyRegistry, traffic::TrafficCollector};

/// Target number of reports per second for the whole zone. It determines the report interval. 150
/// reports per second take about 5 % of a core.
const PROXIES_PER_SECOND: usize = 150;
/// Minimum and maximum report interval, in seconds.
const PAUSE: (u64, u64) = (2, 10);
/// Report interval for a proxy whose counts are not needed, in seconds. It is the longest interval
/// that a sidecar accepts.
const IDLE_REPORT_INTERVAL: u64 = 30;

/// State of the handler for `POST /traffic`.
#[derive(Clone)]
pub struct TrafficReportHandler {
    pub registrar: DataplaneRegistrar,
    pub connections: ProxyRegistry,
    pub worlds: watch::Receiver<Arc<ZoneSnapshot>>,
    pub traffic: TrafficCollector,
}

impl TrafficReportHandler {
    /// Counts the report of an authenticated proxy, and returns the seconds until its next report.
    /// Returns `None` if the proxy has no configuration from this control plane yet, or the control
    /// plane is stopping.
    pub(super) fn count(&self, proxy: &ProxyId, dataplane: &Resource, report: &TrafficReport) -> Option<u64> {
        // Skip ingresses and egresses. The caller's own proxy has already counted the calls that pass through them.
        let passes_on = [labels::LISTENER_ZONE_INGRESS, labels::LISTENER_ZONE_EGRESS];
        if passes_on.iter().any(|label| dataplane.label(label).is_some()) {
            return Some(IDLE_REPORT_INTERVAL);
        }
        let connection = self.connections.now().get(proxy)?.clone();
        let world = self.worlds.borrow().clone();
        let proxies = self.traffic.take(&world, proxy, dataplane, &connection, report)?;
        let served = connection.served()?;
        for cluster in report.clusters.iter().filter(|cluster| served.calls(&cluster.name)) {
            self.connections
                .note_call_result(world.zone.as_str(), &cluster.name, &cluster.counts);
        }
        if let Some(chosen) = &served.chosen {
            self.connections.note_report(&world, dataplane, chosen, report);
        }
        Some(
            u64::try_from(proxies / PROXIES_PER_SECOND)
                .unwrap_or(PAUSE.1)
                .clamp(PAUSE.0, PAUSE.1),
        )
    }

    /// Returns the reported clusters whose MeshServices fail over to other zones.
    fn joined(&self, report: &TrafficReport) -> Vec<String> {
        let world = self.worlds.borrow().clone();
        let Some(mesh) = world.mesh(&report.mesh).filter(|mesh| !mesh.multi_zone_services.is_empty()) else {
            return Vec::new();
        };
        let is_joined = |name: &&String| {
            name.parse()
                .is_ok_and(|kri| mesh.destinations.get(&kri).is_some_and(ServiceDestination::is_joined))
        };
        let names = report.clusters.iter().map(|cluster| &cluster.name);
        names.filter(is_joined).take(MAX_JOINED).cloned().collect()
    }
}

/// Builds the router for `POST /traffic`.
pub fn router(reports: TrafficReportHandler) -> Router {
    Router::new()
        .route("/traffic", post(take))
        .layer(DefaultBodyLimit::max(MAX_BYTES))
        .with_state(reports)
}

async fn take(State(reports): State<TrafficReportHandler>, body: Bytes) -> Response {
    if !reports.traffic.is_enabled() {
        return (StatusCode::NOT_FOUND, "this zone counts no calls: traffic.enabled is false").into_response();
    }
    let report: TrafficReport = match long_poll::read(&body) {
        Ok(report) => report,
        Err(answer) => return answer,
    };
    let is_valid = report.clusters.len() <= MAX_CLUSTERS && report.clusters.iter().all(|cluster| cluster.counts.is_valid());
    if !is_valid {
        let why = format!(
            "the report names more than {MAX_CLUSTERS} clusters, or one of them has unknown buckets, or too many zones, reasons or instances"
        );
        return (StatusCode::UNPROCESSABLE_ENTITY, why).into_response();
    }
    let proxy = ProxyId::new(&report.mesh, &report.name);
    let view = reports.registrar.view();
    let token = report.dataplane_token.as_deref();
    let now = OffsetDateTime::now_utc();
    let key = ResourceKey::new(Kind::Dataplane, &report.mesh, &report.name).ok();
    let dataplane = key.and_then(|key| view.get(&key));
    let allowed = match dataplane {
        Some(dataplane) => reports.registrar.tokens.may_speak_for(&proxy, dataplane, token, now),
        None => reports.registrar.tokens.is_of_mesh(&proxy, token, now),
    };
    if let Err(denied) = allowed {
        return long_poll::refuse(&reports.connections, "the report of calls", &proxy, &denied);
    }
    match dataplane.and_then(|dataplane| reports.count(&proxy, dataplane, &report)) {
        Some(next) => Json(TrafficReportAck {
            next,
            joined: reports.joined(&report),
        })
        .into_response(),
        // After a 503, the proxy sends the same report again.
        None => (StatusCode::SERVICE_UNAVAILABLE, "this proxy is not connected here now").into_response(),
    }
}
