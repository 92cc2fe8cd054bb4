//! Quotas that zones share, such as those of MeshGlobalRateLimit: a number of requests per time window, for all zones together.
//!
//! The leader of the global keeps a [`QuotaLedger`]. A zone requests what it will soon need, in one call for all its quotas, and spends it locally.
//! Windows follow the leader's clock.
//!
//! Invariant: the grants in one window never exceed the quota, as long as the leader stays the same. A new leader starts from the grants that zones
//! report.
//!
//! **Fairness.** Quota is granted in the order of the requests, but a part is reserved for each zone that has asked recently. A zone's
//! reserve is what it expects to need for the rest of the window. The reserve is limited to the unused part of the zone's equal share of
//! the quota. So a zone that floods a service cannot starve the others.

use std::collections::{BTreeMap, HashMap};

use futures::future::BoxFuture;
use tonic::Status;
use ursa_proto::peer::{QuotaAnswer, QuotaAsk, QuotaGrant, QuotaRequest};

/// Maximum number of quotas in one request.
pub const MAX_QUOTAS_PER_REQUEST: usize = 1024;
/// Maximum number of quotas that are in use at the same time.
const MAX_QUOTAS: usize = 100_000;
/// A zone counts as idle after this many milliseconds without a quota request. A busy zone asks several times a second.
const SILENT_MS: u64 = 1000;
/// Minimum and maximum delay, in milliseconds, before a zone may ask again after it was granted less quota than it requested. By then, less
/// quota may be reserved for the other zones.
const AGAIN_MS: (u64, u64) = (10, 1000);

/// Grants quota to a zone, or to a node of the global.
pub trait QuotaGrantor: Send + Sync + 'static {
    /// Requests quota from the leader of the global, which keeps the `QuotaLedger`.
    ///
    /// # Errors
    /// The leader is unreachable. The caller then keeps using the share of the quota that it had before.
    fn take(&self, request: QuotaRequest) -> BoxFuture<'static, Result<QuotaAnswer, Status>>;
}

/// Records how much of each quota was granted to each zone. It does no I/O.
#[derive(Debug, Default)]
pub struct QuotaLedger {
    quotas: HashMap<String, Quota>,
    /// When the map has this many quotas, the unused quotas are removed.
    sweep_at: usize,
}

#[derive(Debug, Default)]
struct Quota {
    window_ms: u64,
    zones: BTreeMap<String, Used>,
}

/// One zone's use of a quota.
#[derive(Debug, Default)]
struct Used {
    window: u64,
    /// Number of requests granted in `window`. `before` is the number for the previous window, and `ahead` for the next one.
    taken: u32,
    before: u32,
    ahead: u32,
    demand: u32,
    /// When the zone last asked, in milliseconds since 1970.
    asked: u64,
}

impl Used {
    /// Advances to the current window.
    fn turn(&mut self, window: u64) {
        match window.saturating_sub(self.window) {
            0 => return,
            1 => (self.before, self.taken) = (self.taken, self.ahead),
            _ => (self.before, self.taken) = (0, 0),
        }
        (self.window, self.ahead) = (window, 0);
    }

    /// Returns the quota that is reserved for the zone for the rest of the window. `taken` is the quota already granted to the zone, and
    /// `part` is the zone's equal share. `rest` is the fraction of the window that remains.
    fn kept(&self, taken: u32, part: u32, rest: f64) -> u32 {
        #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a part of a u32")]
        let needed = (f64::from(self.demand) * rest) as u32;
        needed.min(part.saturating_sub(taken))
    }
}

impl QuotaLedger {
    /// Grants as much of a zone's request as the quotas allow. `now` is in milliseconds since 1970.
    ///
    /// # Errors
    /// The request has too many quotas or an invalid one, or the ledger is full.
    pub fn take(&mut self, now: u64, request: &QuotaRequest) -> Result<QuotaAnswer, Status> {
        if request.asks.len() > MAX_QUOTAS_PER_REQUEST {
            return Err(Status::invalid_argument(format!(
                "more than {MAX_QUOTAS_PER_REQUEST} quotas are asked for at once"
            )));
        }
        let grants = request.asks.iter().map(|ask| self.grant(now, &request.zone, ask));
        Ok(QuotaAnswer {
            grants: grants.collect::<Result<_, _>>()?,
        })
    }

    fn grant(&mut self, now: u64, zone: &str, ask: &QuotaAsk) -> Result<QuotaGrant, Status> {
        if ask.window_ms == 0 {
            return Err(Status::invalid_argument("a quota without a window"));
        }
        self.make_room(now, &ask.quota)?;
        let quota = self.quotas.entry(ask.quota.clone()).or_default();
        if quota.window_ms != ask.window_ms {
            *quota = Quota {
                window_ms: ask.window_ms,
                zones: BTreeMap::new(),
            };
        }
        let window = now / ask.window_ms;
        let remaining = ask.window_ms - now % ask.window_ms;
        let used = quota.zones.entry(zone.to_owned()).or_default();
        (used.asked, used.demand) = (now, ask.demand);
        used.turn(window);
        if ask.window == window {
            // Use the zone's own count of granted quota if it is higher than the ledger's count, because an earlier leader may have granted
            // quota that this ledger does not know about.
            used.taken = used.taken.max(ask.taken);
        }
        quota.zones.values_mut().for_each(|used| used.turn(window));

        let of = |used: &Used| if ask.ahead { used.ahead } else { used.taken };
        let is_busy = |used: &&Used| now.saturating_sub(used.asked) < SILENT_MS;
        let busy = u32::try_from(quota.zones.values().filter(is_busy).count()).unwrap_or(u32::MAX);
        let part = ask.requests / busy.max(1);
        #[allow(clippy::cast_precision_loss, reason = "far below 2^52")]
        let rest = if ask.ahead { 1.0 } else { remaining as f64 / ask.window_ms as f64 };
        let others = quota.zones.iter().filter(|(name, _)| *name != zone).map(|(_, used)| used);
        let kept: u32 = others.filter(is_busy).map(|used| used.kept(of(used), part, rest)).sum();
        let taken: u32 = quota.zones.values().map(of).fold(0, u32::saturating_add);
        let left = ask.requests.saturating_sub(taken);
        let granted = ask.want.min(left.saturating_sub(kept));

        let lately: u64 = quota
            .zones
            .values()
            .map(|used| u64::from(used.taken) + u64::from(used.before))
            .sum();
        let mut share = 0;
        if let Some(used) = quota.zones.get_mut(zone) {
            if ask.ahead {
                used.ahead += granted;
            } else {
                used.taken += granted;
            }
            let own = u64::from(used.taken) + u64::from(used.before);
            let all = lately + if ask.ahead { 0 } else { u64::from(granted) };
            share = u32::try_from((own * 1000).checked_div(all).unwrap_or(1000 / u64::from(busy.max(1)))).unwrap_or(1000);
        }
        let again = match granted {
            granted if granted == left => remaining,
            _ => (remaining / 10).clamp(AGAIN_MS.0, AGAIN_MS.1).min(remaining),
        };
        Ok(QuotaGrant {
            granted,
            window,
            remaining_ms: remaining,
            again_ms: if granted < ask.want { again } else { 0 },
            share,
        })
    }

    /// Removes the quotas that nobody used in the last two windows. It runs only when the number of quotas has doubled since the last
    /// cleanup.
    fn make_room(&mut self, now: u64, wanted: &str) -> Result<(), Status> {
        if self.quotas.len() < self.sweep_at.max(64) || self.quotas.contains_key(wanted) {
            return Ok(());
        }
        self.quotas.retain(|_, quota| {
            let last = quota.zones.values().map(|used| used.asked).max().unwrap_or(0);
            now.saturating_sub(last) < quota.window_ms.saturating_mul(2)
        });
        self.sweep_at = (self.quotas.len() * 2).min(MAX_QUOTAS);
        if self.quotas.len() >= MAX_QUOTAS {
            return Err(Status::resource_exhausted(format!("more than {MAX_QUOTAS} quotas are in use")));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
