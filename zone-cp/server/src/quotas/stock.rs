//! Tracks this zone's allowance of each quota. The allowance is reserved from the global control
//! plane in advance, and each request spends one unit. The module does no I/O. Times are in
//! milliseconds since the start.
//!
//! **The zone reserves in advance** enough for 0.2 seconds of requests, at the request rate of the last second. It reserves the amount for
//! the next window shortly before that window begins. For a small quota with a long window, it reserves at most 5 % of the quota, because
//! other zones cannot use what this zone has reserved.
//!
//! **While the global control plane is unreachable**, a zone may use a fixed share of the quota, equal to its share of the recent usage of
//! all zones. A zone that has never reached the global control plane may use the whole quota.

use std::collections::{BTreeSet, HashMap};

use ursa_proto::peer::{QuotaAsk, QuotaGrant};
use ursa_zone_xds::quotas::RateLimitParams;

/// The amount reserved in advance covers `1 / AHEAD` seconds of requests.
const AHEAD: u32 = 5;
/// How early the allowance for the next window is requested. A quarter of the window is used
/// instead if that is shorter.
const PREPARE_MS: u64 = 500;
/// Delay in milliseconds before a failed quota request to the global control plane is retried.
const RETRY_MS: u64 = 1000;
/// Maximum number of quotas in use.
const MAX_QUOTAS: usize = 100_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuotaDecision {
    Allowed,
    /// The quota is used up. The caller may try again after `again_ms` milliseconds.
    Refused {
        again_ms: u64,
    },
    /// The request must wait until the global control plane has responded to a request for more quota.
    Wait,
}

/// The limit on the number of quotas in use is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("more than {MAX_QUOTAS} rate limits are in use")]
pub struct TooManyQuotas;

/// This zone's allowances of all quotas in use.
#[derive(Debug)]
pub struct QuotaAllowances {
    all: HashMap<String, Allowance>,
    /// The quotas for which the zone may have to reserve more from the global control plane.
    short: BTreeSet<String>,
    /// Whether the zone has a global control plane, and so shares its quotas with other zones. The field `away` is the time of the next
    /// attempt after the global control plane failed to respond.
    shared: bool,
    away: Option<u64>,
    sweep_at: usize,
}

#[derive(Debug, Default)]
struct Allowance {
    requests: u32,
    window_ms: u64,
    /// The sequence number of the current rate limit window, as counted by the leader of the global control plane. It is 0 until the leader
    /// has responded.
    window: u64,
    ends: u64,
    /// Number of requests that may still pass in this window. `got` is how many the global control plane granted, and `used` is how many
    /// have passed.
    left: u32,
    got: u32,
    used: u32,
    /// The number of requests that the global control plane has granted for the next window, or `None` if the zone has not asked yet.
    next: Option<u32>,
    /// The time before which asking the global control plane is pointless, because it has no quota left to grant.
    again: u64,
    /// The share of the quota that this zone may use while the global control plane is unreachable, in thousandths.
    share: u32,
    waiting: u32,
    demand: Demand,
}

/// Counts the requests in the current second and in the previous second.
#[derive(Debug, Default)]
struct Demand {
    second: u64,
    now: u32,
    before: u32,
}

impl Demand {
    fn turn(&mut self, now: u64) {
        let second = now / 1000;
        if second != self.second {
            self.before = if second == self.second + 1 { self.now } else { 0 };
            (self.second, self.now) = (second, 0);
        }
    }

    fn per_second(&self) -> u32 {
        self.now.max(self.before)
    }
}

/// Returns `of * numerator / denominator`, without overflow.
fn part(of: u32, numerator: u64, denominator: u64) -> u32 {
    let part = u64::from(of).saturating_mul(numerator) / denominator.max(1);
    u32::try_from(part).unwrap_or(u32::MAX)
}

impl Allowance {
    /// Advances to the current window, and applies the policy's current limit and window length.
    fn turn(&mut self, now: u64, terms: &RateLimitParams) {
        self.demand.turn(now);
        if self.window_ms != terms.window_ms {
            let (waiting, demand) = (self.waiting, std::mem::take(&mut self.demand));
            *self = Self {
                window_ms: terms.window_ms,
                ends: now + terms.window_ms,
                share: 1000,
                waiting,
                demand,
                ..Self::default()
            };
        }
        self.requests = terms.requests;
        if now >= self.ends {
            let windows = (now - self.ends) / self.window_ms + 1;
            self.ends += windows * self.window_ms;
            let next = self.next.take().filter(|_| windows == 1);
            let window = if self.window == 0 { 0 } else { self.window.saturating_add(windows) };
            self.enter(window, next.unwrap_or(0));
        }
    }

    fn enter(&mut self, window: u64, left: u32) {
        (self.window, self.left, self.got, self.used, self.again) = (window, left, left, 0, 0);
    }

    /// Returns the number of requests to reserve in advance.
    fn ahead(&self) -> u32 {
        let most = part(self.requests, 1, 20).max(part(self.requests, 1000, self.window_ms).min(self.requests));
        (self.demand.per_second() / AHEAD).min(most)
    }

    /// Returns how many more requests the zone must reserve from the global control plane: for the current window, and for the next window.
    fn needs(&self, now: u64) -> (u32, u32) {
        let ahead = self.ahead();
        let is_low = self.waiting > 0 || self.left < ahead.div_ceil(2);
        let more = if is_low && now >= self.again {
            self.waiting.saturating_add(ahead).saturating_sub(self.left)
        } else {
            0
        };
        let is_near = self.ends.saturating_sub(now) <= PREPARE_MS.min(self.window_ms / 4);
        let next = if is_near && self.next.is_none() && self.window > 0 {
            ahead
        } else {
            0
        };
        (more, next)
    }

    /// Allows a request if fewer than `most` were allowed in this window.
    fn count_to(&mut self, now: u64, most: u32) -> QuotaDecision {
        if self.used < most {
            self.used += 1;
            return QuotaDecision::Allowed;
        }
        QuotaDecision::Refused {
            again_ms: self.ends.saturating_sub(now),
        }
    }
}

impl QuotaAllowances {
    /// Creates the allowances. `shared` says whether the zone has a global control plane.
    pub fn new(shared: bool) -> Self {
        Self {
            all: HashMap::new(),
            short: BTreeSet::new(),
            shared,
            away: None,
            sweep_at: 0,
        }
    }

    /// Decides whether a request is allowed. Set `has_waited` if the previous verdict for this
    /// request was [`QuotaDecision::Wait`].
    ///
    /// # Errors
    /// Returns [`TooManyQuotas`] if too many quotas are in use.
    pub fn take(&mut self, now: u64, quota: &str, terms: &RateLimitParams, has_waited: bool) -> Result<QuotaDecision, TooManyQuotas> {
        if !self.all.contains_key(quota) {
            self.make_room(now)?;
            self.all.insert(quota.to_owned(), Allowance::default());
        }
        let Some(stock) = self.all.get_mut(quota) else {
            return Err(TooManyQuotas);
        };
        stock.turn(now, terms);
        if has_waited {
            stock.waiting = stock.waiting.saturating_sub(1);
        } else {
            stock.demand.now = stock.demand.now.saturating_add(1);
        }
        if terms.own || !self.shared {
            return Ok(stock.count_to(now, stock.requests));
        }
        let verdict = if stock.left > 0 {
            stock.left -= 1;
            stock.used = stock.used.saturating_add(1);
            QuotaDecision::Allowed
        } else if self.away.is_some() {
            stock.count_to(now, part(stock.requests, stock.share.into(), 1000).max(1))
        } else if now < stock.again {
            QuotaDecision::Refused {
                again_ms: stock.again - now,
            }
        } else {
            stock.waiting += 1;
            QuotaDecision::Wait
        };
        let may_ask = self.away.is_none_or(|again| now >= again);
        if may_ask && (verdict == QuotaDecision::Wait || self.away.is_some() || stock.needs(now) != (0, 0)) {
            self.short.insert(quota.to_owned());
        }
        Ok(verdict)
    }

    /// Records that a waiting request's client has left.
    pub fn gives_up(&mut self, quota: &str) {
        if let Some(stock) = self.all.get_mut(quota) {
            stock.waiting = stock.waiting.saturating_sub(1);
        }
    }

    pub fn is_any_short(&self) -> bool {
        !self.short.is_empty()
    }

    /// Returns the reservation requests to send to the global control plane now, and the quota name for each.
    pub fn asks(&mut self, now: u64, most: usize) -> (Vec<String>, Vec<QuotaAsk>) {
        let (mut names, mut asks) = (Vec::new(), Vec::new());
        let is_away = self.away.is_some();
        while asks.len() + 2 <= most
            && let Some(quota) = self.short.pop_first()
        {
            let Some(stock) = self.all.get(&quota) else { continue };
            let (more, next) = stock.needs(now);
            // While the global control plane is unreachable, ask for at least one unit even if no request is waiting, so that the zone
            // notices when it is back.
            let more = if is_away { more.max(1) } else { more };
            for (want, ahead) in [(more, false), (next, true)] {
                if want > 0 {
                    names.push(quota.clone());
                    asks.push(QuotaAsk {
                        quota: quota.clone(),
                        requests: stock.requests,
                        window_ms: stock.window_ms,
                        want,
                        ahead,
                        demand: part(stock.demand.per_second(), stock.window_ms, 1000),
                        window: stock.window,
                        taken: stock.got.max(stock.used),
                    });
                }
            }
        }
        (names, asks)
    }

    /// Applies the global's answer to [`QuotaAllowances::asks`].
    pub fn answered(&mut self, now: u64, names: &[String], asks: &[QuotaAsk], grants: &[QuotaGrant]) {
        self.away = None;
        for ((quota, ask), grant) in names.iter().zip(asks).zip(grants) {
            let Some(stock) = self.all.get_mut(quota) else { continue };
            if stock.window_ms != ask.window_ms {
                continue;
            }
            stock.share = grant.share;
            // Adopt the window number that the leader of the global control plane sent. The number may even decrease, if a new leader's
            // clock is behind.
            if grant.window != stock.window {
                let next = stock.next.take().filter(|_| grant.window.checked_sub(stock.window) == Some(1));
                stock.enter(grant.window, next.unwrap_or(0));
            }
            // Limit the remaining time to the length of one window, even if the global control plane sent a larger value.
            stock.ends = now + grant.remaining_ms.min(stock.window_ms);
            if ask.ahead {
                stock.next = Some(grant.granted);
                continue;
            }
            stock.left = stock.left.saturating_add(grant.granted);
            stock.got = stock.got.saturating_add(grant.granted);
            if grant.granted < ask.want {
                stock.again = now + grant.again_ms.min(stock.window_ms);
            }
        }
    }

    /// Records that the global control plane did not respond to a quota request.
    pub fn unanswered(&mut self, now: u64) {
        self.away = Some(now + RETRY_MS);
    }

    /// Removes the quotas that were not used in the last window. It does so only when the number of
    /// quotas has doubled since the last cleanup.
    fn make_room(&mut self, now: u64) -> Result<(), TooManyQuotas> {
        if self.all.len() < self.sweep_at.max(64) {
            return Ok(());
        }
        self.all.retain(|_, stock| stock.waiting > 0 || now < stock.ends + stock.window_ms);
        self.sweep_at = (self.all.len() * 2).min(MAX_QUOTAS);
        if self.all.len() >= MAX_QUOTAS { Err(TooManyQuotas) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests;
