//! Reads how long a request wants to wait for the zones and for the proxies, and makes a committed write wait.

use std::{sync::Arc, time::Duration};

use futures::future::{OptionFuture, join};
use http::{HeaderMap, HeaderValue};
use tokio::sync::OwnedSemaphorePermit;
use ursa_api::applied::ZoneSyncState;
use ursa_model::duration::GoDuration;
use ursa_state::{ApplyOutcome, GlobalRevision, WriteOpResult};

use super::in_effect::{self, Changes, IN_EFFECT_HEADER};
use super::stored::until_stored;
use crate::{base::Error, routing::RequestContext};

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
pub(crate) fn asked(call: &RequestContext) -> Result<Option<Wait>, Error> {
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
pub(crate) fn time(call: &RequestContext, header: &str, parameter: &str) -> Result<Option<Duration>, Error> {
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
pub(crate) fn permit(call: &RequestContext) -> Result<OwnedSemaphorePermit, Error> {
    call.require_role("the wait for zones")?;
    call.waiter_permit().ok_or_else(Error::too_many_waiters)
}

impl Wait {
    /// Waits for a committed write. Returns the response's headers, and adds a warning for each zone and proxy that lacks the change.
    pub(crate) async fn after(self, call: &RequestContext, applied: &ApplyOutcome, warnings: &mut Vec<String>) -> HeaderMap {
        let wanted = GlobalRevision {
            history: call.catalog.durable.history_id(),
            revision: applied.revision,
        };
        // A write that changes nothing has no revision of its own. An earlier write has made its change, so wait for all of them.
        let changes = match applied.results.iter().all(|result| *result == WriteOpResult::Unchanged) {
            true => Changes::UpTo(wanted),
            false => Changes::Of(wanted),
        };
        let zones = OptionFuture::from(self.zones.map(|time| until_stored(call, wanted, time)));
        let proxies = OptionFuture::from(self.proxies.map(|time| Box::pin(in_effect::until_run(call, changes, time))));
        let (zones, proxies) = join(zones, proxies).await;
        let mut headers = HeaderMap::new();
        if let Some(zones) = zones {
            let (all_applied, behind) = report(&zones, changes);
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

/// The `ursa-applied` header value for a write, and a warning for each zone that is behind or refuses the change.
fn report(zones: &[ZoneSyncState], changes: Changes) -> (HeaderValue, Vec<String>) {
    let (Changes::Of(GlobalRevision { revision, .. }) | Changes::UpTo(GlobalRevision { revision, .. })) = changes;
    let behind: Vec<String> = zones
        .iter()
        .filter(|z| z.is_pending())
        .map(|z| format!("zone {} has not stored revision {revision} yet", z.name))
        .chain(changes.refusals(zones))
        .collect();
    (HeaderValue::from_static(if behind.is_empty() { "true" } else { "false" }), behind)
}
