//! Counts the requests that a workload's proxies answer themselves, as a guard or a limit does.
//!
//! A caller sees only a status. These counts tell the mesh's 401, 403 or 429 from the application's.
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::edge::CallingWorkload;
use crate::verdict::UNKNOWN_SECONDS;

/// The feature flag with which a proxy announces that it reports such requests.
pub const FEATURE: &str = "feature-intercepted-requests";
/// Maximum number of workloads. At this limit, the counts are not known.
const MAX_WORKLOADS: usize = 10_000;

/// The newest requests that the proxies of one workload did not pass on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InterceptedRequests {
    pub mesh: String,
    pub workload: CallingWorkload,
    /// Seconds since the last such request. It is an age, because the clocks of zones can differ.
    pub ago: u64,
    /// Number of such requests in the minute of the last one, and in the minute before.
    pub requests: u64,
}

#[derive(Debug, Default)]
struct Tally {
    last: u64,
    of_minute: u64,
    of_minute_before: u64,
}

/// The intercepted requests of a zone, by mesh and workload.
#[derive(Debug, Default)]
pub(crate) struct Interceptions(BTreeMap<(String, CallingWorkload), Tally>);

impl Interceptions {
    pub(crate) fn add(&mut self, now: u64, mesh: &str, workload: &CallingWorkload, requests: u64) {
        if requests == 0 || self.0.len() >= MAX_WORKLOADS {
            return;
        }
        let tally = self.0.entry((mesh.to_owned(), workload.clone())).or_default();
        (tally.of_minute_before, tally.of_minute) = match (now / 60).saturating_sub(tally.last / 60) {
            0 => (tally.of_minute_before, tally.of_minute.saturating_add(requests)),
            1 => (tally.of_minute, requests),
            _ => (0, requests),
        };
        tally.last = now;
    }

    /// Drops the counts that are older than any alarm without calls.
    pub(crate) fn forget(&mut self, now: u64) {
        self.0.retain(|_, tally| tally.last + UNKNOWN_SECONDS > now);
    }

    /// Lists the counts. Returns `None` if some are missing.
    pub(crate) fn list(&self, now: u64) -> Option<Vec<InterceptedRequests>> {
        let all = self.0.iter().map(|((mesh, workload), tally)| InterceptedRequests {
            mesh: mesh.clone(),
            workload: workload.clone(),
            ago: now.saturating_sub(tally.last),
            requests: tally.of_minute.saturating_add(tally.of_minute_before),
        });
        (self.0.len() < MAX_WORKLOADS).then(|| all.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intercepted_counts_cover_only_the_last_two_minutes() {
        let mut all = Interceptions::default();
        for (now, added, wanted) in [
            (600, 1, (0, 1)),
            (659, 2, (0, 3)),
            (660, 4, (0, 7)),
            (720, 8, (0, 12)),
            (900, 0, (180, 12)),
            (900, 1, (0, 1)),
        ] {
            all.add(now, "default", &CallingWorkload::default(), added);
            let listed = all.list(now).unwrap().remove(0);
            assert_eq!((listed.ago, listed.requests), wanted, "at {now}");
        }
    }
}
