//! `POST /names/lookup`, an Ursa extension: resolves one hostname for a sidecar in on-demand mode. Such a sidecar does not get most
//! hostnames in advance.
//!
//! ```text
//! {"mesh": "default", "name": "web-1", "dataplaneToken": "ey..", "hostname": "backend.svc.mesh.local", "missed": []}
//! 200 {"version": "9f..", "ttl": 30, "records": [{"name": "backend.svc.mesh.local", "ips": ["241.7.9.4"]}]}      no record: no such name
//! ```
//! A parent domain of hostnames, such as `svc.mesh.local`, gets a record without addresses. NXDOMAIN would deny all names below it (RFC 8020).
//! `missed` lists the hostnames that the sidecar could not resolve while the zone was unreachable. A lookup does not add the service to the
//! proxy's configuration.

use std::sync::Arc;

use axum::{
    Json, Router,
    body::Bytes,
    extract::{DefaultBodyLimit, State},
    http::StatusCode,
    response::{IntoResponse, Response},
    routing::post,
};
use serde::Deserialize;
use serde_json::json;
use time::OffsetDateTime;
use tokio::sync::watch;
use ursa_diagnosis::listed;
use ursa_model::{Kind, on_demand::FIRST_CALL};
use ursa_state::events::{EventReason, EventRecorder, EventSubject, NewEvent};
use ursa_zone_world::{directory::DnsRecords, proxy::ProxyId, world::ZoneSnapshot};

use super::{long_poll, registrar::DataplaneRegistrar};
use crate::connections::ProxyRegistry;

/// Largest request, in bytes: a token and some hostnames.
const MAX_BODY: usize = 64 * 1024;

/// State of the handler for `POST /names/lookup`.
#[derive(Clone)]
pub struct NameLookupHandler {
    pub registrar: DataplaneRegistrar,
    pub connections: ProxyRegistry,
    pub worlds: watch::Receiver<Arc<ZoneSnapshot>>,
    pub events: EventRecorder,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Request {
    mesh: String,
    name: String,
    dataplane_token: Option<String>,
    hostname: String,
    #[serde(default)]
    missed: Vec<String>,
}

/// Builds the router for `POST /names/lookup`.
pub fn router(lookup: NameLookupHandler) -> Router {
    Router::new()
        .route("/names/lookup", post(answer))
        .layer(DefaultBodyLimit::max(MAX_BODY))
        .with_state(lookup)
}

async fn answer(State(lookup): State<NameLookupHandler>, body: Bytes) -> Response {
    let request: Request = match long_poll::read(&body) {
        Ok(request) => request,
        Err(answer) => return answer,
    };
    let (proxy, world) = (ProxyId::new(&request.mesh, &request.name), lookup.worlds.borrow().clone());
    let mesh = world.mesh(&proxy.mesh);
    let (tokens, token, now) = (
        &lookup.registrar.tokens,
        request.dataplane_token.as_deref(),
        OffsetDateTime::now_utc(),
    );
    let dataplane = mesh.and_then(|mesh| mesh.dataplanes.get(&proxy.name));
    let allowed = match dataplane {
        Some(dataplane) => tokens.may_speak_for(&proxy, &dataplane.resource, token, now),
        None => tokens.is_of_mesh(&proxy, token, now),
    };
    if let Err(denied) = allowed {
        return long_poll::refuse(&lookup.connections, "the lookup of a name", &proxy, &denied);
    }
    let Some(mesh) = mesh.filter(|_| dataplane.is_some()) else {
        return (StatusCode::SERVICE_UNAVAILABLE, "this proxy is not known here now").into_response();
    };
    let missed = request.missed.into_iter().filter(|name| mesh.directory.resolve(name).is_some());
    if let Some(report) = missed_calls(&proxy, missed, "was unreachable") {
        lookup.events.record(report);
    }
    let found = mesh.directory.resolve(&request.hostname);
    if found.is_none() && mesh.directory.has_names_below(&request.hostname) {
        let mut answer = DnsRecords::default().json();
        answer["records"] = json!([{"name": request.hostname, "ips": []}]);
        return Json(answer).into_response();
    }
    let record = found.map(|address| (request.hostname.into(), address));
    Json(DnsRecords::new(record.into_iter(), false).json()).into_response()
}

/// Builds the event which reports that a proxy's first calls to on-demand services failed, because the zone did not configure those
/// services in time. Returns `None` if `services` is empty.
pub(super) fn missed_calls(proxy: &ProxyId, services: impl Iterator<Item = String>, cause: &str) -> Option<NewEvent> {
    let services = Some(listed(services)).filter(|services| !services.is_empty())?;
    let message = format!(
        "its first calls to {services} needed the zone's control plane, which {cause}; such a call fails after at most {} s",
        FIRST_CALL.as_secs()
    );
    let subject = EventSubject::named(Kind::Dataplane, &proxy.mesh, &proxy.name);
    Some(NewEvent::new(EventReason::FirstCallFailed, subject, message))
}
