//! `GET /dataplanes/_lost`, for all meshes or one: proxies that died in the last day and did not return. Their Dataplanes are deleted, so the list
//! comes from this node's events.

use std::collections::{BTreeSet, HashMap};

use http::StatusCode;
use serde_json::json;
use ursa_model::{Kind, ResourceKey, Timestamp};
use ursa_state::events::{Event, Filter, Reason};

use super::Answer;
use crate::{
    backend::Events,
    call::{Call, json},
    error::Error,
};

/// How long a lost proxy is listed, in milliseconds.
const LISTED: u64 = 24 * 3600 * 1000;
/// Maximum number of proxies in a response. The newest are kept.
const MAX_LOST: usize = 1000;
/// Maximum number of connection events examined, newest first. Enough for ten restarts of a zone with 10,000 proxies.
const MAX_CONNECTIONS: usize = 100_000;

pub(super) async fn get(call: Call) -> Answer {
    let mesh = call.mesh()?;
    let mut lost = Vec::new();
    if let Some(events) = call.api().backend.events() {
        let day = Timestamp(Timestamp::now().0.saturating_sub(LISTED));
        lost = read(&*events, mesh, Reason::ProxyLost, day, MAX_LOST).await?;
        let mut seen = BTreeSet::new();
        lost.retain(|Event { subject, .. }| {
            let is_back = ResourceKey::new(Kind::Dataplane, &subject.mesh, &subject.name).is_ok_and(|key| call.catalog.get(&key).is_some());
            !is_back && seen.insert((subject.mesh.clone(), subject.name.clone()))
        });
        // A proxy that reconnected and then shut down cleanly has no Dataplane either, but is not lost.
        if let Some(first) = lost.iter().map(|event| event.time).min() {
            let connections = read(&*events, mesh, Reason::ProxyConnected, first, MAX_CONNECTIONS).await?;
            let newest: HashMap<_, _> = connections.iter().rev().map(|event| (&event.subject, event.id)).collect();
            lost.retain(|event| newest.get(&event.subject).is_none_or(|connected| *connected < event.id));
        }
    }
    let item = |event: &Event| {
        let Event {
            subject, zone, message, ..
        } = event;
        json!({"mesh": subject.mesh, "name": subject.name, "zone": zone, "time": event.time.rfc3339(), "message": message})
    };
    let items: Vec<_> = lost.iter().map(item).collect();
    Ok(json(StatusCode::OK, &json!({"total": items.len(), "items": items})))
}

/// Events of one reason, newest first.
async fn read(events: &dyn Events, mesh: &str, reason: Reason, since: Timestamp, limit: usize) -> Result<Vec<Event>, Error> {
    let filter = Filter {
        mesh: mesh.to_owned(),
        reason: reason.name().to_owned(),
        since: Some(since),
        ..Filter::default()
    };
    events.older(filter, None, limit).await.map_err(|why| Error::unavailable(&why))
}
