//! What was counted of the calls of one edge in some time. Everything can be added.
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::latency::Latency;

/// Most zones of one edge; the tries in further ones are left out.
pub const MAX_ZONES: usize = 64;

/// The tries of calls at the endpoints of one zone. A call that is repeated counts each time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Tries {
    pub calls: u64,
    pub failed: u64,
}

/// The counters of one edge. Source of the counters: <https://www.envoyproxy.io/docs/envoy/latest/configuration/upstream/cluster_manager/cluster_stats>.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Counts {
    /// Calls over HTTP that ended, however. A call that was tried again counts once. Envoy: `upstream_rq_completed`.
    #[serde(skip_serializing_if = "is_zero")]
    pub requests: u64,
    /// Of these, answered with a status from 400 to 499. `upstream_rq_4xx`.
    #[serde(skip_serializing_if = "is_zero")]
    pub status_4xx: u64,
    /// With one from 500 to 599, also by Envoy itself. `upstream_rq_5xx`.
    #[serde(skip_serializing_if = "is_zero")]
    pub status_5xx: u64,
    /// No answer in time. `upstream_rq_timeout`.
    #[serde(skip_serializing_if = "is_zero")]
    pub timeouts: u64,
    /// The service ended the call without an answer. `upstream_rq_rx_reset`.
    #[serde(skip_serializing_if = "is_zero")]
    pub resets: u64,
    /// Refused by the caller's own limits. `upstream_rq_pending_overflow`, `upstream_cx_overflow`.
    #[serde(skip_serializing_if = "is_zero")]
    pub overflows: u64,
    /// Connections that were begun. `upstream_cx_total`.
    #[serde(skip_serializing_if = "is_zero")]
    pub connections: u64,
    /// Of these, not established. `upstream_cx_connect_fail`.
    #[serde(skip_serializing_if = "is_zero")]
    pub connect_failures: u64,
    /// There was no endpoint to connect to. `upstream_cx_none_healthy`.
    #[serde(skip_serializing_if = "is_zero")]
    pub no_endpoint: u64,
    /// Bytes to the service. `upstream_cx_tx_bytes_total`.
    #[serde(skip_serializing_if = "is_zero")]
    pub sent_bytes: u64,
    /// Bytes from it. `upstream_cx_rx_bytes_total`.
    #[serde(skip_serializing_if = "is_zero")]
    pub received_bytes: u64,
    /// Of calls over HTTP, the time until the answer was whole; without HTTP, the time to connect.
    #[serde(skip_serializing_if = "Latency::is_empty")]
    pub latency: Latency,
    /// Only of a MeshMultiZoneService: the zones that its calls went to.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub zones: BTreeMap<String, Tries>,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl Counts {
    /// All counters, in an order that is part of the stored form.
    pub(crate) fn numbers(&self) -> [u64; 11] {
        [
            self.requests,
            self.status_4xx,
            self.status_5xx,
            self.timeouts,
            self.resets,
            self.overflows,
            self.connections,
            self.connect_failures,
            self.no_endpoint,
            self.sent_bytes,
            self.received_bytes,
        ]
    }

    pub(crate) fn numbers_mut(&mut self) -> [&mut u64; 11] {
        [
            &mut self.requests,
            &mut self.status_4xx,
            &mut self.status_5xx,
            &mut self.timeouts,
            &mut self.resets,
            &mut self.overflows,
            &mut self.connections,
            &mut self.connect_failures,
            &mut self.no_endpoint,
            &mut self.sent_bytes,
            &mut self.received_bytes,
        ]
    }

    pub fn is_empty(&self) -> bool {
        self.numbers().iter().all(|number| *number == 0) && self.latency.is_empty() && self.zones.is_empty()
    }

    pub fn add(&mut self, other: &Self) {
        for (number, more) in self.numbers_mut().into_iter().zip(other.numbers()) {
            *number = number.saturating_add(more);
        }
        self.latency.add(&other.latency);
        other.zones.iter().for_each(|(zone, tries)| self.add_tries(zone, *tries));
    }

    /// Adds the counts of another edge, which may speak another protocol. Afterwards `requests` and `status_5xx` have the calls of both: otherwise the
    /// connections of an edge without HTTP would vanish beside the requests of one with it.
    pub fn add_calls(&mut self, other: &Self) {
        let calls = (
            self.calls().saturating_add(other.calls()),
            self.failed().saturating_add(other.failed()),
        );
        self.add(other);
        (self.requests, self.status_5xx) = calls;
    }

    /// Adds tries at the endpoints of a zone.
    pub fn add_tries(&mut self, zone: &str, more: Tries) {
        let has_room = self.zones.len() < MAX_ZONES;
        match self.zones.get_mut(zone) {
            Some(tries) => (tries.calls, tries.failed) = (tries.calls.saturating_add(more.calls), tries.failed.saturating_add(more.failed)),
            None if has_room && more != Tries::default() => drop(self.zones.insert(zone.to_owned(), more)),
            None => {}
        }
    }

    /// Whether it may come from another program. A zone's name has at most 63 bytes.
    pub fn is_valid(&self) -> bool {
        self.latency.is_valid() && self.zones.len() <= MAX_ZONES && self.zones.keys().all(|zone| zone.len() <= 63)
    }

    /// What was counted since `before`. If connections or bytes went down, Envoy or the cluster is new, and all of it was.
    /// Zones stay as they are: Envoy has no totals of them.
    #[must_use]
    pub fn since(&self, before: &Self) -> Self {
        let mut since = self.clone();
        // Envoy makes the counters of statuses when it first needs them. When it replaces a cluster, each of them may begin again, while the others go on.
        let lasting = |counts: &Self| [counts.connections, counts.sent_bytes, counts.received_bytes];
        if lasting(self).into_iter().zip(lasting(before)).all(|(now, then)| now >= then) {
            for (number, then) in since.numbers_mut().into_iter().zip(before.numbers()) {
                *number = number.checked_sub(then).unwrap_or(*number);
            }
        }
        // Envoy merges its histograms later than it counts, so they may be new alone.
        since.latency = self.latency.since(&before.latency).unwrap_or_else(|| self.latency.clone());
        since
    }

    /// Calls: requests, or without HTTP, connections that were wanted.
    pub fn calls(&self) -> u64 {
        match self.requests {
            0 => self.connections.saturating_add(self.no_endpoint),
            requests => requests,
        }
    }

    /// Calls that the service or the way to it failed.
    pub fn failed(&self) -> u64 {
        match self.requests {
            0 => self.connect_failures.saturating_add(self.no_endpoint).min(self.calls()),
            _ => self.status_5xx,
        }
    }

    /// Calls that the service, or a policy in front of it, refused.
    pub fn refused(&self) -> u64 {
        self.status_4xx
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn totals_of_a_new_envoy_are_no_difference() {
        let then = Counts {
            requests: 100,
            connections: 3,
            sent_bytes: 9000,
            ..Counts::default()
        };
        let mut now = then.clone();
        now.requests += 7;
        assert_eq!(
            now.since(&then),
            Counts {
                requests: 7,
                ..Counts::default()
            }
        );
        let restarted = Counts {
            requests: 2,
            connections: 4,
            ..Counts::default()
        };
        assert_eq!(restarted.since(&then), restarted);
    }

    #[test]
    fn a_counter_that_begins_again_does_not_repeat_the_others() {
        let counts = |requests, status_4xx, status_5xx, connections| Counts {
            requests,
            status_4xx,
            status_5xx,
            connections,
            ..Counts::default()
        };
        assert_eq!(counts(12_040, 0, 5, 4).since(&counts(12_000, 24, 30, 3)), counts(40, 0, 5, 1));
        assert_eq!(counts(40, 0, 0, 901).since(&counts(12_000, 0, 0, 900)), counts(40, 0, 0, 1));
    }

    #[test]
    fn without_http_a_connection_is_a_call() {
        let tcp = Counts {
            connections: 5,
            connect_failures: 1,
            no_endpoint: 2,
            ..Counts::default()
        };
        assert_eq!((tcp.calls(), tcp.failed(), tcp.refused()), (7, 3, 0));
        let http = Counts {
            requests: 10,
            status_5xx: 4,
            status_4xx: 1,
            ..tcp.clone()
        };
        assert_eq!((http.calls(), http.failed(), http.refused()), (10, 4, 1));
        let mut both = tcp;
        both.add_calls(&http);
        assert_eq!((both.calls(), both.failed(), both.refused()), (17, 7, 1));
    }
}
