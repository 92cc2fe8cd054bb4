//! Remembers whether this zone's callers reach the zone's services, so that a lease can tell a dead instance from one that has only lost
//! its control plane ([`crate::leases`]).

use std::{collections::HashMap, time::Duration};

use tokio::time::Instant;
use ursa_traffic::{CallCounts, Reason};

use super::ProxyRegistry;

/// How long a result is kept after the last call to its port.
const KEPT: Duration = Duration::from_secs(3600);

/// The newest results of the calls to one port.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CallResult {
    /// A call was answered at this time.
    Answered(Instant),
    /// No call has reached an instance from the first time to the last.
    Unreachable { first: Instant, last: Instant },
}

/// The [`CallResult`] of each called port, by its KRI.
pub(super) type CallResults = HashMap<String, CallResult>;

impl ProxyRegistry {
    /// Records what a caller in `zone` reports about its calls to the port with the KRI `port`.
    pub fn note_call_result(&self, zone: &str, port: &str, counts: &CallCounts) {
        let has_failed = match counts.zones.get(zone) {
            Some(tries) => tries.failed > 0,
            None => counts.zones.is_empty() && counts.calls_with(|reason| reason == Reason::Unreachable) > 0,
        };
        let is_answered = counts.answered_in(zone) > 0;
        if !is_answered && !has_failed {
            return;
        }
        let (now, mut results) = (Instant::now(), self.0.call_results.lock());
        let result = match results.get(port) {
            _ if is_answered => CallResult::Answered(now),
            Some(&CallResult::Unreachable { first, .. }) => CallResult::Unreachable { first, last: now },
            _ => CallResult::Unreachable { first: now, last: now },
        };
        if results.insert(port.to_owned(), result).is_none() && results.len().is_power_of_two() {
            results.retain(|_, (CallResult::Answered(last) | CallResult::Unreachable { last, .. })| now < *last + KEPT);
        }
    }

    /// Returns the newest results of the calls to the port with the KRI `port`.
    pub(crate) fn call_result(&self, port: &str) -> Option<CallResult> {
        self.0.call_results.lock().get(port).copied()
    }
}
