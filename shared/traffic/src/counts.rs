//! What was counted of the calls of one edge in some time. Everything can be added.
use serde::{Deserialize, Serialize};

use crate::latency::Latency;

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
        self.numbers().iter().all(|number| *number == 0) && self.latency.is_empty()
    }

    pub fn add(&mut self, other: &Self) {
        for (number, more) in self.numbers_mut().into_iter().zip(other.numbers()) {
            *number = number.saturating_add(more);
        }
        self.latency.add(&other.latency);
    }

    /// What was counted since `before`. If that is no earlier state of the same counters, Envoy or the cluster is new, and all of it was.
    #[must_use]
    pub fn since(&self, before: &Self) -> Self {
        let mut since = self.clone();
        let is_later = self.numbers().into_iter().zip(before.numbers()).all(|(now, then)| now >= then);
        // Envoy merges its histograms later than it counts, so each may be new alone.
        if is_later {
            for (number, then) in since.numbers_mut().into_iter().zip(before.numbers()) {
                *number -= then;
            }
        }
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
            ..tcp
        };
        assert_eq!((http.calls(), http.failed(), http.refused()), (10, 4, 1));
    }
}
