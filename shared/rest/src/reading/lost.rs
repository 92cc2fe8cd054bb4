//! `GET /dataplanes/_lost`, for all meshes or one: proxies that were lost in the last day and did not return. Their Dataplanes are deleted, so the list
//! comes from this node's events.

use std::collections::{BTreeSet, HashMap};

use ursa_api::lists::ItemList;
use ursa_backend::{ApiBackend, EventLogReader};
use ursa_diagnosis::LostProxy;
use ursa_model::{Kind, ResourceKey, Timestamp};
use ursa_state::{
    ResourceCatalog,
    events::{EventFilter, EventReason, StoredEvent},
    records::{self, InternalRecordKind},
};

use crate::base::{Error, HandlerResult, ok};
use crate::routes;
use crate::routing::{ApiRoute, RequestContext};

/// How long a lost proxy is listed, in milliseconds.
pub(crate) const LISTED: u64 = 24 * 3600 * 1000;
/// Maximum number of proxies in a response. The newest are kept.
const MAX_LOST: usize = 1000;
/// Maximum number of connection events examined, newest first. Enough for ten restarts of a zone with 10,000 proxies.
const MAX_CONNECTIONS: usize = 100_000;

pub(super) fn routes() -> Vec<ApiRoute> {
    routes! { [tag: "Inspect"]
        /// Proxies of all meshes that were lost in the last day
        GET "/dataplanes/_lost" => get, Reader;
        /// Proxies that were lost in the last day
        GET "/meshes/{mesh}/dataplanes/_lost" => get, Reader;
    }
}

async fn get(call: RequestContext) -> HandlerResult<ItemList<LostProxy>> {
    let items = find(&*call.api().backend, &call.catalog, call.mesh()?).await?;
    ok(&ItemList::from_iter(items.into_iter().filter(|one| !one.is_forgotten)))
}

/// Returns the name of the Config that says that a proxy is gone for good. It covers only the losses before its own time.
pub(crate) fn record_name(mesh: &str, proxy: &str) -> String {
    InternalRecordKind::ForgottenProxy.hashed(mesh, &[proxy])
}

/// Finds the lost proxies of a mesh, or of all meshes if `mesh` is empty.
pub(crate) async fn find(backend: &dyn ApiBackend, catalog: &ResourceCatalog, mesh: &str) -> Result<Vec<LostProxy>, Error> {
    let mut lost = Vec::new();
    if let Some(events) = backend.events() {
        let day = Timestamp(Timestamp::now().0.saturating_sub(LISTED));
        lost = read(&*events, mesh, EventReason::ProxyLost, day, MAX_LOST).await?;
        let mut seen = BTreeSet::new();
        lost.retain(|StoredEvent { subject, .. }| {
            let is_back = ResourceKey::new(Kind::Dataplane, &subject.mesh, &subject.name).is_ok_and(|key| catalog.get(&key).is_some());
            !is_back && seen.insert((subject.mesh.clone(), subject.name.clone()))
        });
        // Remove the proxies that connected again after they were lost. Such a proxy may have shut down cleanly since, so a missing
        // Dataplane does not prove that it is still lost.
        if let Some(first) = lost.iter().map(|event| event.time).min() {
            let connections = read(&*events, mesh, EventReason::ProxyConnected, first, MAX_CONNECTIONS).await?;
            let newest: HashMap<_, _> = connections.iter().rev().map(|event| (&event.subject, event.id)).collect();
            lost.retain(|event| newest.get(&event.subject).is_none_or(|connected| *connected < event.id));
        }
    }
    let describe = |event: StoredEvent| {
        let record = records::get(&catalog.durable, &record_name(&event.subject.mesh, &event.subject.name));
        let is_forgotten = record.is_some_and(|record| record.modified >= event.time);
        LostProxy {
            is_forgotten,
            ..event.into()
        }
    };
    Ok(lost.into_iter().map(describe).collect())
}

/// Reads the events that have this `reason`, newest first.
pub(crate) async fn read(
    events: &dyn EventLogReader,
    mesh: &str,
    reason: EventReason,
    since: Timestamp,
    limit: usize,
) -> Result<Vec<StoredEvent>, Error> {
    let filter = EventFilter {
        mesh: mesh.to_owned(),
        reason: reason.name().to_owned(),
        since: Some(since),
        ..EventFilter::default()
    };
    events.older(filter, None, limit).await.map_err(|why| Error::unavailable(&why))
}
