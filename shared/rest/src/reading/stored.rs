//! Reports which revision each zone has stored, and waits until all connected zones have stored a given revision.
//!
//! A zone's progress is known only from its own reports. A zone that is offline or does not report progress (such as a Kuma zone) is
//! listed, but never waited for. Every node of a global control plane can respond, because each has the ZoneInsights in memory.

use std::{sync::Arc, time::Duration};

use ursa_api::{
    applied::{ZoneRejectedResource, ZoneSyncState},
    history::TypedResourceName,
};
use ursa_model::{
    Kind, Resource, ResourceKey,
    kind::{
        zone::Zone,
        zone_insight::{RefusedResource, ZoneInsight},
    },
};
use ursa_runtime::lease::within;
use ursa_state::{GlobalRevision, ObservedStateView, ResourceCatalog};

use crate::routing::RequestContext;

/// Returns the state of each zone, including whether it has stored the revision `wanted`.
pub(crate) fn zones(catalog: &ResourceCatalog, observed: &ObservedStateView, wanted: GlobalRevision) -> Vec<ZoneSyncState> {
    let all = catalog.durable.list(Kind::Zone);
    all.map(|zone| {
        let insight: ZoneInsight = insight(observed, zone.name()).and_then(|i| i.spec().ok()).unwrap_or_default();
        let enabled = zone.spec::<Zone>().is_ok_and(|z| z.is_enabled());
        // Ignore progress that refers to another history id of the store, because those revision numbers are not comparable.
        let progress = insight.ursa_progress.as_ref().filter(|p| p.history == wanted.history.to_string());
        let number = |text: &Option<String>| text.as_deref().and_then(|t| t.parse::<u64>().ok());
        let stored = progress.and_then(|p| number(&p.stored));
        ZoneSyncState {
            name: zone.name().to_owned(),
            online: enabled && insight.is_online(),
            // A zone that supports progress reports sets `ursa_progress`, even before it has stored anything. Do not test for an instance
            // id instead, because zones that run Kuma also send one.
            reports: insight.ursa_progress.is_some(),
            sent: progress.and_then(|p| number(&p.sent)),
            stored,
            applied: stored.is_some_and(|s| s >= wanted.revision),
            refused: progress.iter().flat_map(|p| &p.refused).cloned().map(refusal).collect(),
            refuses_more: progress.is_some_and(|p| p.refuses_more),
        }
    })
    .collect()
}

fn refusal(
    RefusedResource {
        kind,
        mesh,
        name,
        revision,
    }: RefusedResource,
) -> ZoneRejectedResource {
    ZoneRejectedResource {
        resource: TypedResourceName { kind, mesh, name },
        revision: revision.parse().unwrap_or(0),
    }
}

/// Whether a zone is connected, and runs Ursa, which can say what its proxies run.
pub(super) fn knows_its_proxies(observed: &ObservedStateView, zone: &str) -> bool {
    let insight: ZoneInsight = insight(observed, zone).and_then(|i| i.spec().ok()).unwrap_or_default();
    insight.is_online() && insight.release().is_some()
}

/// Waits until every connected zone that reports progress has stored the revision `wanted`. The wait also ends after
/// `time`, or when the server shuts down. Cancel-safe.
pub(crate) async fn until_stored(call: &RequestContext, wanted: GlobalRevision, time: Duration) -> Vec<ZoneSyncState> {
    let mut observed = call.api().backend.observed();
    let look = |now: &ObservedStateView| zones(&call.catalog, now, wanted);
    let first = observed.borrow_and_update().clone();
    let (mut seen, mut zones) = (insights(&call.catalog, &first), look(&first));
    let applied = async {
        while zones.iter().any(ZoneSyncState::is_pending) && observed.changed().await.is_ok() {
            let now = observed.borrow_and_update().clone();
            // Recompute the zones' states only if a ZoneInsight has changed. Most updates of the observed state are about proxies, not
            // zones.
            let insights = insights(&call.catalog, &now);
            if !is_same(&seen, &insights) {
                (seen, zones) = (insights, look(&now));
            }
        }
    };
    // Ignore a timeout or a shutdown, because the response shows each zone's progress anyway.
    let _ = call.ending.0.run_until_cancelled(within(time, applied)).await;
    zones
}

/// The ZoneInsight of each Zone.
fn insights(catalog: &ResourceCatalog, observed: &ObservedStateView) -> Vec<Option<Arc<Resource>>> {
    let zones = catalog.durable.list(Kind::Zone);
    zones.map(|zone| insight(observed, zone.name()).cloned()).collect()
}

fn insight<'a>(observed: &'a ObservedStateView, zone: &str) -> Option<&'a Arc<Resource>> {
    observed.get(&ResourceKey::new(Kind::ZoneInsight, "", zone).ok()?)
}

/// Whether both lists hold the same resources, compared by pointer.
fn is_same(some: &[Option<Arc<Resource>>], others: &[Option<Arc<Resource>>]) -> bool {
    let same = |pair: (&Option<Arc<Resource>>, &Option<Arc<Resource>>)| match pair {
        (Some(one), Some(other)) => Arc::ptr_eq(one, other),
        (None, None) => true,
        _ => false,
    };
    some.len() == others.len() && some.iter().zip(others).all(same)
}
