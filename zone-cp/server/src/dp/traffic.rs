//! `POST /traffic`: what a proxy has counted of its calls. Ours; a stock control plane answers 404. The form is in [`ursa_traffic::report`].
//! In: reports of the programs beside an Envoy, with their dataplane tokens. Out: when the next one is wanted.
//! Invariant: a proxy reports only calls that begin at itself.

use axum::{
    Json, Router,
    body::Bytes,
    extract::{DefaultBodyLimit, State},
    http::StatusCode,
    response::{IntoResponse, Response},
    routing::post,
};
use time::OffsetDateTime;
use ursa_model::{Kind, ResourceKey, labels};
use ursa_traffic::report::{MAX_BYTES, MAX_CLUSTERS, Received, Report};
use ursa_zone_world::proxy::ProxyId;

use super::{auth, held, registrar::Registrar};
use crate::{connections::Connections, traffic::Traffic};

/// Proxies for each second between two reports of one: 150 reports a second take a hundredth of a processor.
const PROXIES_PER_SECOND: usize = 150;
/// Shortest and longest pause, in seconds.
const PAUSE: (u64, u64) = (2, 10);
/// Pause for a proxy whose numbers are not wanted: the longest that it accepts.
const NEVER_MIND: u64 = 30;

/// What the handler needs.
#[derive(Clone)]
pub struct Reports {
    pub registrar: Registrar,
    pub connections: Connections,
    pub traffic: Traffic,
}

/// The route, to be served beside ADS.
pub fn router(reports: Reports) -> Router {
    Router::new()
        .route("/traffic", post(take))
        .layer(DefaultBodyLimit::max(MAX_BYTES))
        .with_state(reports)
}

async fn take(State(reports): State<Reports>, body: Bytes) -> Response {
    let report: Report = match held::read(&body) {
        Ok(report) => report,
        Err(answer) => return answer,
    };
    let is_valid = report.clusters.len() <= MAX_CLUSTERS && report.clusters.iter().all(|cluster| cluster.counts.latency.is_valid());
    if !is_valid {
        let why = format!("the report names more than {MAX_CLUSTERS} clusters, or has a histogram with unknown buckets");
        return (StatusCode::UNPROCESSABLE_ENTITY, why).into_response();
    }
    let proxy = ProxyId::new(&report.mesh, &report.name);
    let view = reports.registrar.view();
    let token = report.dataplane_token.as_deref();
    let now = OffsetDateTime::now_utc();
    let refuse = |denied| held::refuse(&reports.connections, "the report of calls", &proxy, &denied);
    if let Err(denied) = auth::is_of_mesh(&view, &proxy, token, now) {
        return refuse(denied);
    }
    let key = ResourceKey::new(Kind::Dataplane, &report.mesh, &report.name).ok();
    let Some(dataplane) = key.and_then(|key| view.get(&key)) else {
        // It comes with the proxy's connection, so the report is sent again.
        return (StatusCode::SERVICE_UNAVAILABLE, "this Dataplane is not known yet").into_response();
    };
    if let Err(denied) = auth::may_speak_for(&view, &proxy, dataplane, token, now) {
        return refuse(denied);
    }
    // What passes through an ingress or egress was counted by the caller's own proxy.
    let passes_on = [labels::LISTENER_ZONE_INGRESS, labels::LISTENER_ZONE_EGRESS];
    if passes_on.iter().any(|label| dataplane.label(label).is_some()) {
        return Json(Received { next: NEVER_MIND }).into_response();
    }
    let proxies = reports.traffic.take(dataplane, &report);
    let next = u64::try_from(proxies / PROXIES_PER_SECOND).unwrap_or(PAUSE.1);
    Json(Received {
        next: next.clamp(PAUSE.0, PAUSE.1),
    })
    .into_response()
}
