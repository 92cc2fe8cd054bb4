//! Reports which revision each zone has stored, and waits until all connected zones have stored a given revision.
//!
//! A zone's progress is known only from its own reports. A zone that is offline or does not report progress (such as a Kuma zone) is
//! listed, but never waited for. Every node of a global control plane can respond, because each has the ZoneInsights in memory.

use std::{sync::Arc, time::Duration};

use http::HeaderValue;
use tokio::sync::OwnedSemaphorePermit;
use ursa_api::applied::ZoneState;
use ursa_model::{
    Kind, Resource, ResourceKey,
    duration::GoDuration,
    kind::{zone::Zone, zone_insight::ZoneInsight},
};
use ursa_runtime::lease::within;
use ursa_state::{Catalog, GlobalRevision, ObservedView};

use crate::{call::Call, error::Error};

/// The request header that makes a write at the global control plane wait until the zones have stored the change. Its value is the timeout, such as `5s`. The
/// query parameter `wait` has the same effect.
pub const WAIT_HEADER: &str = "ursa-wait";
/// The response header of a write that waited. It is `true` if every connected zone that reports progress has stored the change.
pub const APPLIED_HEADER: &str = "ursa-applied";
/// Maximum time to wait. HTTP proxies often close a request that is idle for a minute.
const MAX_WAIT: Duration = Duration::from_secs(55);
/// Maximum number of concurrent waiting requests. It is low because each of them checks all zones whenever any zone reports progress.
pub(crate) const MAX_WAITERS: usize = 64;

/// A request's wait for the zones, with its timeout and its permit.
#[derive(Clone)]
pub(crate) struct Wait {
    time: Duration,
    /// One of [`MAX_WAITERS`] permits, released when the last copy is dropped.
    _place: Arc<OwnedSemaphorePermit>,
}

/// Parses the request's `ursa-wait` header or `wait` parameter, and takes a concurrency permit. Returns `None` if the request does not ask
/// to wait for the zones. Only administrators and users with a role may wait.
pub(crate) fn asked(call: &Call) -> Result<Option<Wait>, Error> {
    let text = match call.headers.get(WAIT_HEADER) {
        Some(value) => value.to_str().unwrap_or("?"),
        None => call.query.first("wait"),
    };
    if text.is_empty() {
        return Ok(None);
    }
    if !call.api().site.is_global() {
        return Err(Error::bad_request(
            "only the global control plane knows what zones have applied: wait there",
        ));
    }
    let time = match text.parse::<GoDuration>() {
        Ok(GoDuration(time)) if time <= MAX_WAIT => time,
        Ok(_) => return Err(Error::bad_request(format_args!("wait must be at most {}s", MAX_WAIT.as_secs()))),
        Err(_) => return Err(Error::bad_request("wait must be a duration such as 5s")),
    };
    call.require_role("the wait for zones")?;
    let place = call.waiter_permit().ok_or_else(Error::too_many_waiters)?;
    Ok(Some(Wait {
        time,
        _place: Arc::new(place),
    }))
}

/// Returns the state of each zone, including whether it has stored the revision `wanted`.
pub(crate) fn zones(catalog: &Catalog, observed: &ObservedView, wanted: GlobalRevision) -> Vec<ZoneState> {
    let all = catalog.durable.list(Kind::Zone);
    all.map(|zone| {
        let insight: ZoneInsight = insight(observed, zone.name()).and_then(|i| i.spec().ok()).unwrap_or_default();
        let enabled = zone.spec::<Zone>().is_ok_and(|z| z.is_enabled());
        // Ignore progress that refers to another history id of the store, because those revision numbers are not comparable.
        let progress = insight.ursa_progress.as_ref().filter(|p| p.history == wanted.history.to_string());
        let number = |text: &Option<String>| text.as_deref().and_then(|t| t.parse::<u64>().ok());
        let stored = progress.and_then(|p| number(&p.stored));
        ZoneState {
            name: zone.name().to_owned(),
            online: enabled && insight.is_online(),
            // A zone that supports progress reports sets `ursa_progress`, even before it has stored anything. Do not test for an instance
            // id instead, because zones that run Kuma also send one.
            reports: insight.ursa_progress.is_some(),
            sent: progress.and_then(|p| number(&p.sent)),
            stored,
            applied: stored.is_some_and(|s| s >= wanted.revision),
        }
    })
    .collect()
}

impl Wait {
    /// Waits until every connected zone that reports progress has stored the revision `wanted`. The wait also ends at the request's
    /// timeout, or when the server shuts down. Cancel-safe.
    pub(crate) async fn until_applied(self, call: &Call, wanted: GlobalRevision) -> Vec<ZoneState> {
        let mut observed = call.api().backend.observed();
        let look = |now: &ObservedView| zones(&call.catalog, now, wanted);
        let first = observed.borrow_and_update().clone();
        let (mut seen, mut zones) = (insights(&call.catalog, &first), look(&first));
        let applied = async {
            while zones.iter().any(ZoneState::is_pending) && observed.changed().await.is_ok() {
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
        let _ = call.ending.0.run_until_cancelled(within(self.time, applied)).await;
        zones
    }
}

/// The ZoneInsight of each Zone.
fn insights(catalog: &Catalog, observed: &ObservedView) -> Vec<Option<Arc<Resource>>> {
    let zones = catalog.durable.list(Kind::Zone);
    zones.map(|zone| insight(observed, zone.name()).cloned()).collect()
}

fn insight<'a>(observed: &'a ObservedView, zone: &str) -> Option<&'a Arc<Resource>> {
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

/// The `ursa-applied` header value for a write, and a warning for each zone that is behind.
pub(crate) fn report(zones: &[ZoneState], revision: u64) -> (HeaderValue, Vec<String>) {
    let behind: Vec<String> = zones
        .iter()
        .filter(|z| z.is_pending())
        .map(|z| format!("zone {} has not stored revision {revision} yet", z.name))
        .collect();
    (HeaderValue::from_static(if behind.is_empty() { "true" } else { "false" }), behind)
}
