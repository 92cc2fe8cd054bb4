//! Reports which revision each zone has stored, and waits until all connected zones have stored a given revision. Also reads
//! what a write wants to wait for.
//!
//! A zone's progress is known only from its own reports. A zone that is offline or does not report progress (such as a Kuma zone) is
//! listed, but never waited for. Every node of a global control plane can respond, because each has the ZoneInsights in memory.

use std::{sync::Arc, time::Duration};

use futures::future::{OptionFuture, join};
use http::{HeaderMap, HeaderValue};
use tokio::sync::OwnedSemaphorePermit;
use ursa_api::applied::ZoneState;
use ursa_model::{
    Kind, Resource, ResourceKey,
    duration::GoDuration,
    kind::{zone::Zone, zone_insight::ZoneInsight},
};
use ursa_runtime::lease::within;
use ursa_state::{Applied, Catalog, GlobalRevision, ObservedView, OpResult};

use crate::{
    call::Call,
    error::Error,
    in_effect::{self, Changes, IN_EFFECT_HEADER},
};

/// The request header that makes a write at the global control plane wait until the zones have stored the change. Its value is the timeout, such as `5s`. The
/// query parameter `wait` has the same effect.
pub const WAIT_HEADER: &str = "ursa-wait";
/// The request header that makes a write wait until the proxies run the change. Its value is the timeout. The query parameter
/// `waitForProxies` has the same effect.
const WAIT_FOR_PROXIES_HEADER: &str = "ursa-wait-for-proxies";
/// The response header of a write that waited for the zones. It is `true` if every connected zone that reports progress has stored the change.
pub const APPLIED_HEADER: &str = "ursa-applied";
/// Maximum time to wait. HTTP proxies often close a request that is idle for a minute.
const MAX_WAIT: Duration = Duration::from_secs(55);
/// Maximum number of concurrent waiting requests. It is low because each of them checks all zones whenever any zone reports progress.
pub(crate) const MAX_WAITERS: usize = 64;

/// A write's wait for the zones and for the proxies, with its timeouts and its permit.
#[derive(Clone)]
pub(crate) struct Wait {
    zones: Option<Duration>,
    proxies: Option<Duration>,
    /// One of [`MAX_WAITERS`] permits, released when the last copy is dropped.
    _place: Arc<OwnedSemaphorePermit>,
}

/// Reads how long a write wants to wait for the zones and for the proxies, and takes a concurrency permit. Returns `None` if it does not
/// ask to wait.
pub(crate) fn asked(call: &Call) -> Result<Option<Wait>, Error> {
    let (zones, proxies) = (
        time(call, WAIT_HEADER, "wait")?,
        time(call, WAIT_FOR_PROXIES_HEADER, "waitForProxies")?,
    );
    if zones.is_some() && !call.api().site.is_global() {
        return Err(Error::bad_request(
            "only the global control plane knows what zones have applied: wait there, or use waitForProxies",
        ));
    }
    let wait = |_| {
        let place = Arc::new(permit(call)?);
        Ok(Wait {
            zones,
            proxies,
            _place: place,
        })
    };
    zones.or(proxies).map(wait).transpose()
}

/// Reads a timeout from a header, or else from a query parameter. Returns `None` if the request has neither.
pub(crate) fn time(call: &Call, header: &str, parameter: &str) -> Result<Option<Duration>, Error> {
    let text = match call.headers.get(header) {
        Some(value) => value.to_str().unwrap_or("?"),
        None => call.query.first(parameter),
    };
    match text.parse::<GoDuration>() {
        _ if text.is_empty() => Ok(None),
        Ok(GoDuration(time)) if time <= MAX_WAIT => Ok(Some(time)),
        Ok(_) => Err(Error::bad_request(format_args!(
            "{parameter} must be at most {}s",
            MAX_WAIT.as_secs()
        ))),
        Err(_) => Err(Error::bad_request(format_args!("{parameter} must be a duration such as 5s"))),
    }
}

/// Takes a permit to wait. Only administrators and users with a role may wait.
pub(crate) fn permit(call: &Call) -> Result<OwnedSemaphorePermit, Error> {
    call.require_role("the wait for zones")?;
    call.waiter_permit().ok_or_else(Error::too_many_waiters)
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
    /// Waits for a committed write. Returns the response's headers, and adds a warning for each zone and proxy that lacks the change.
    pub(crate) async fn after(self, call: &Call, applied: &Applied, warnings: &mut Vec<String>) -> HeaderMap {
        let wanted = GlobalRevision {
            history: call.catalog.durable.history_id(),
            revision: applied.revision,
        };
        // A write that changes nothing has no revision of its own. An earlier write has made its change, so wait for all of them.
        let changes = match applied.results.iter().all(|result| *result == OpResult::Unchanged) {
            true => Changes::UpTo(wanted),
            false => Changes::Of(wanted),
        };
        let zones = OptionFuture::from(self.zones.map(|time| until_stored(call, wanted, time)));
        let proxies = OptionFuture::from(self.proxies.map(|time| Box::pin(in_effect::until_run(call, changes, time))));
        let (zones, proxies) = join(zones, proxies).await;
        let mut headers = HeaderMap::new();
        if let Some(zones) = zones {
            let (all_applied, behind) = report(&zones, wanted.revision);
            headers.insert(APPLIED_HEADER, all_applied);
            warnings.extend(behind);
        }
        if let Some(proxies) = proxies {
            headers.insert(IN_EFFECT_HEADER, in_effect::header(&proxies));
            warnings.extend(proxies.problems().into_iter().chain(proxies.doubts()));
        }
        headers
    }
}

/// Waits until every connected zone that reports progress has stored the revision `wanted`. The wait also ends after
/// `time`, or when the server shuts down. Cancel-safe.
pub(crate) async fn until_stored(call: &Call, wanted: GlobalRevision, time: Duration) -> Vec<ZoneState> {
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
    let _ = call.ending.0.run_until_cancelled(within(time, applied)).await;
    zones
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
fn report(zones: &[ZoneState], revision: u64) -> (HeaderValue, Vec<String>) {
    let behind: Vec<String> = zones
        .iter()
        .filter(|z| z.is_pending())
        .map(|z| format!("zone {} has not stored revision {revision} yet", z.name))
        .collect();
    (HeaderValue::from_static(if behind.is_empty() { "true" } else { "false" }), behind)
}
