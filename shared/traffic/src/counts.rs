//! The call counters of one edge for a period of time. All of them can be summed.
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::diverted::DivertedCalls;
use crate::latency::LatencyHistogram;
use crate::outside::{DetectedPassthroughProtocol, MAX_HOSTS, PassthroughHostTraffic};
use crate::reason::Reason;

/// Maximum number of destination zones that are counted per edge. Request attempts to further zones are not counted.
pub const MAX_ZONES: usize = 64;

/// Maximum number of reasons per edge. Further ones count as [`Reason::Other`].
const MAX_REASONS: usize = 24;
/// Maximum number of service instances whose failures are counted separately for an edge. Failures at further instances are not attributed
/// to an instance.
const MAX_INSTANCES: usize = 8;

/// Counts the request attempts that went to the endpoints of one zone. Each retry counts as an attempt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
#[schemars(rename = "Tries")]
pub struct AttemptCounts {
    pub calls: u64,
    pub failed: u64,
}

/// The counters of one edge. A sidecar replaces Envoy's counts of requests and connections with the [`crate::outcome`] of each call. Source of the counters: <https://www.envoyproxy.io/docs/envoy/latest/configuration/upstream/cluster_manager/cluster_stats>.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct CallCounts {
    /// Completed HTTP requests, with any result. A retried request counts once. Envoy: `upstream_rq_completed`.
    #[serde(skip_serializing_if = "is_zero")]
    pub requests: u64,
    /// Refused requests. If the proxy does not count outcomes, these are the requests with a 4xx status (`upstream_rq_4xx`).
    #[serde(skip_serializing_if = "is_zero")]
    pub status_4xx: u64,
    /// Failed requests. If the proxy does not count outcomes, these are the requests with a 5xx status (`upstream_rq_5xx`).
    #[serde(skip_serializing_if = "is_zero")]
    pub status_5xx: u64,
    /// Requests that timed out. `upstream_rq_timeout`.
    #[serde(skip_serializing_if = "is_zero")]
    pub timeouts: u64,
    /// Requests that the service reset without a response. `upstream_rq_rx_reset`.
    #[serde(skip_serializing_if = "is_zero")]
    pub resets: u64,
    /// Calls refused by the caller's own limits. `upstream_rq_pending_overflow`, `upstream_cx_overflow`.
    #[serde(skip_serializing_if = "is_zero")]
    pub overflows: u64,
    /// Connection attempts. `upstream_cx_total`.
    #[serde(skip_serializing_if = "is_zero")]
    pub connections: u64,
    /// Failed connection attempts (`upstream_cx_connect_fail`). If the proxy counts the outcomes of a TCP port, all failed connections count.
    #[serde(skip_serializing_if = "is_zero")]
    pub connect_failures: u64,
    /// Calls that had no endpoint to connect to. `upstream_cx_none_healthy`.
    #[serde(skip_serializing_if = "is_zero")]
    pub no_endpoint: u64,
    /// Bytes to the service. `upstream_cx_tx_bytes_total`.
    #[serde(skip_serializing_if = "is_zero")]
    pub sent_bytes: u64,
    /// Bytes from the service. `upstream_cx_rx_bytes_total`.
    #[serde(skip_serializing_if = "is_zero")]
    pub received_bytes: u64,
    /// For HTTP, the time until the response was complete. For other protocols, the time to connect.
    #[serde(skip_serializing_if = "LatencyHistogram::is_empty")]
    pub latency: LatencyHistogram,
    /// Attempts by destination zone. Set only for a service of several zones.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub zones: BTreeMap<String, AttemptCounts>,
    /// Number of calls for which the proxy recorded a detailed outcome. For the other calls, only HTTP statuses and failed connection
    /// attempts are known.
    #[serde(skip_serializing_if = "is_zero")]
    pub classified: u64,
    /// Failed and refused calls by their reason.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub reasons: BTreeMap<Reason, u64>,
    /// Calls that count as good, but may have been cut short. There are three cases. The caller disconnected during the response. The
    /// service or a timeout closed a TCP connection after a response. A TCP service that never sends data, such as syslog, sent nothing.
    #[serde(skip_serializing_if = "is_zero")]
    pub inconclusive: u64,
    /// TLS handshakes that failed. `ssl.connection_error`, `ssl.fail_verify_error`, `ssl.fail_verify_san`.
    #[serde(skip_serializing_if = "is_zero")]
    pub tls_failures: u64,
    /// Further attempts of requests and of TCP connections. `upstream_rq_retry`.
    #[serde(skip_serializing_if = "is_zero")]
    pub retries: u64,
    /// Number of failures for each instance, by its address, or by its id if it is in another zone. The history does not keep these numbers.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub instances: BTreeMap<String, u64>,
    /// The calls that were kept away from each instance, which is named as in `instances`. The history does not keep these numbers.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub diverted: BTreeMap<String, DivertedCalls>,
    /// The called hosts. Set only for calls to addresses outside of the mesh.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<PassthroughHostTraffic>,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
pub(crate) fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// Counts the connections that the sidecar has let through to a host.
impl From<&PassthroughHostTraffic> for CallCounts {
    fn from(host: &PassthroughHostTraffic) -> Self {
        let mut counts = Self {
            connections: host.connections.saturating_sub(host.blocked),
            connect_failures: host.failed,
            ..Self::default()
        };
        counts.add_reason(Reason::Unreachable, host.failed);
        counts
    }
}

impl CallCounts {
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
        let mut numbers = self
            .numbers()
            .into_iter()
            .chain([self.inconclusive, self.tls_failures, self.retries]);
        numbers.all(|number| number == 0)
            && self.latency.is_empty()
            && self.zones.is_empty()
            && self.reasons.is_empty()
            && self.hosts.is_empty()
    }

    pub fn add(&mut self, other: &Self) {
        for (number, more) in self.numbers_mut().into_iter().zip(other.numbers()) {
            *number = number.saturating_add(more);
        }
        self.latency.add(&other.latency);
        other.zones.iter().for_each(|(zone, tries)| self.add_tries(zone, *tries));
        self.classified = self.classified.saturating_add(other.classified);
        self.inconclusive = self.inconclusive.saturating_add(other.inconclusive);
        self.tls_failures = self.tls_failures.saturating_add(other.tls_failures);
        self.retries = self.retries.saturating_add(other.retries);
        other.reasons.iter().for_each(|(reason, calls)| self.add_reason(*reason, *calls));
        other.instances.iter().for_each(|(host, calls)| self.add_instance(host, *calls));
        other.diverted.iter().for_each(|(host, calls)| self.add_diverted(host, *calls));
        other.hosts.iter().for_each(|host| host.add_to(&mut self.hosts));
    }

    /// Returns the connections to one of the `hosts`, such as `api.example.com:443`. Those to an HTTP host say nothing about its
    /// requests, and are left out.
    #[must_use]
    pub fn of_host(&self, name: &str) -> Self {
        let host = self
            .hosts
            .iter()
            .find(|host| host.protocol != DetectedPassthroughProtocol::Http && host.to_string() == name);
        host.map(Self::from).unwrap_or_default()
    }

    /// Adds to [`CallCounts::reasons`].
    pub fn add_reason(&mut self, reason: Reason, calls: u64) {
        let has_room = self.reasons.len() < MAX_REASONS || self.reasons.contains_key(&reason);
        if calls > 0 {
            let sum = self.reasons.entry(if has_room { reason } else { Reason::Other }).or_default();
            *sum = sum.saturating_add(calls);
        }
    }

    /// Adds to [`CallCounts::instances`].
    pub fn add_instance(&mut self, instance: &str, calls: u64) {
        let has_room = self.instances.len() < MAX_INSTANCES || self.instances.contains_key(instance);
        if calls > 0 && has_room && instance.len() <= 63 {
            let sum = self.instances.entry(instance.to_owned()).or_default();
            *sum = sum.saturating_add(calls);
        }
    }

    /// Adds to [`CallCounts::diverted`]. Beyond eight instances, the calls count for `others`.
    pub fn add_diverted(&mut self, instance: &str, calls: DivertedCalls) {
        let has_room = self.diverted.len() < MAX_INSTANCES || self.diverted.contains_key(instance);
        if calls.total() > 0 {
            let instance = if has_room && instance.len() <= 63 { instance } else { "others" };
            self.diverted.entry(instance.to_owned()).or_default().add(calls);
        }
    }

    /// Returns the diverted calls of all instances.
    pub fn all_diverted(&self) -> DivertedCalls {
        let mut sum = DivertedCalls::default();
        self.diverted.values().for_each(|calls| sum.add(*calls));
        sum
    }

    /// The number of calls with a reason that `is_wanted` accepts.
    pub fn calls_with(&self, is_wanted: impl Fn(Reason) -> bool) -> u64 {
        let wanted = self.reasons.iter().filter(|(reason, _)| is_wanted(**reason));
        wanted.fold(0, |sum, (_, calls)| sum.saturating_add(*calls))
    }

    /// Adds the counts of another edge, which may use another protocol. Afterwards, `requests` holds all calls of both edges, and
    /// `status_5xx` holds all their failed calls. With a plain sum, the connections of a TCP edge would not count as calls once an HTTP
    /// edge is added.
    pub fn add_calls(&mut self, other: &Self) {
        let calls = (
            self.calls().saturating_add(other.calls()),
            self.failed().saturating_add(other.failed()),
        );
        self.add(other);
        (self.requests, self.status_5xx) = calls;
    }

    /// Adds attempts at the endpoints of a zone.
    pub fn add_tries(&mut self, zone: &str, more: AttemptCounts) {
        let has_room = self.zones.len() < MAX_ZONES;
        match self.zones.get_mut(zone) {
            Some(tries) => (tries.calls, tries.failed) = (tries.calls.saturating_add(more.calls), tries.failed.saturating_add(more.failed)),
            None if has_room && more != AttemptCounts::default() => drop(self.zones.insert(zone.to_owned(), more)),
            None => {}
        }
    }

    /// Validates counts received from another process. A name of a zone or an instance has at most 63 bytes.
    pub fn is_valid(&self) -> bool {
        let has_room = self.zones.len() <= MAX_ZONES && self.reasons.len() <= MAX_REASONS + 1 && self.instances.len() <= MAX_INSTANCES;
        let has_valid_hosts = self.hosts.len() <= MAX_HOSTS + 1 && self.hosts.iter().all(PassthroughHostTraffic::is_valid);
        let mut names = self.zones.keys().chain(self.instances.keys()).chain(self.diverted.keys());
        self.latency.is_valid()
            && has_valid_hosts
            && has_room
            && self.diverted.len() <= MAX_INSTANCES + 1
            && names.all(|name| name.len() <= 63)
    }

    /// Returns the increase of the counters since `before`. If the counters of connections or bytes have decreased, Envoy has restarted or
    /// replaced the cluster, and the current values are returned in full. `zones` is copied unchanged, because Envoy keeps no totals for
    /// it.
    #[must_use]
    pub fn since(&self, before: &Self) -> Self {
        let mut since = self.clone();
        // Detect a reset by the connection and byte counters only. Envoy creates status counters on first use, and when it replaces a
        // cluster, any status counter may reset while the others continue.
        let lasting = |counts: &Self| [counts.connections, counts.sent_bytes, counts.received_bytes];
        if lasting(self).into_iter().zip(lasting(before)).all(|(now, then)| now >= then) {
            for (number, then) in since.numbers_mut().into_iter().zip(before.numbers()) {
                *number = number.checked_sub(then).unwrap_or(*number);
            }
            since.retries = self.retries.checked_sub(before.retries).unwrap_or(self.retries);
            since.tls_failures = self.tls_failures.checked_sub(before.tls_failures).unwrap_or(self.tls_failures);
        }
        // Envoy merges histograms later than it updates counters, so a histogram may reset on its own.
        since.latency = self.latency.since(&before.latency).unwrap_or_else(|| self.latency.clone());
        since
    }

    /// The number of calls: requests for HTTP, otherwise attempted connections.
    pub fn calls(&self) -> u64 {
        match self.requests {
            0 => self.connections.saturating_add(self.no_endpoint),
            requests => requests,
        }
    }

    /// Whether these are the counts of TCP connections, so that their latency is only the time to connect.
    pub(crate) fn has_connect_time(&self) -> bool {
        self.requests == 0 && self.connections > 0
    }

    /// The number of reports in which a pool was [`Reason::Stalled`].
    pub fn stalls(&self) -> u64 {
        self.calls_with(|reason| reason == Reason::Stalled)
    }

    /// Calls that failed in the service or on the way to it.
    pub fn failed(&self) -> u64 {
        self.failures().min(self.calls())
    }

    /// Returns the number of calls that got a response from `zone`, with any status. Each proves that the way there works. If the calls do
    /// not name their zones, all count. TCP connections count only if they have received data, which must come from one zone.
    pub fn answered_in(&self, zone: &str) -> u64 {
        let succeeded = self.calls().saturating_sub(self.failed());
        match self.zones.get(zone) {
            None if !self.zones.is_empty() => 0,
            _ if self.requests == 0 && (self.received_bytes == 0 || self.zones.len() > 1) => 0,
            // A failed attempt may or may not have had a response.
            Some(tries) if self.zones.len() > 1 => tries.calls.saturating_sub(tries.failed),
            _ if self.requests == 0 => succeeded.max(1),
            _ => succeeded.saturating_add(self.calls_with(|reason| reason.is_answer() && !reason.is_refusal())),
        }
    }

    /// Like [`CallCounts::failed`], but includes failures of TCP connections that were opened in an earlier period. The result can therefore
    /// exceed [`CallCounts::calls`].
    pub(crate) fn failures(&self) -> u64 {
        match self.requests {
            0 => self.connect_failures.saturating_add(self.no_endpoint),
            _ => self.status_5xx,
        }
    }

    /// Whether many of the refused calls may be denials, and not answers such as 404. Also true if the proxies do not report how calls end.
    pub fn has_denials(&self) -> bool {
        let denials = self.denials();
        denials > 0 && (denials.saturating_mul(2) >= self.refused() || denials.saturating_mul(10) >= self.calls())
    }

    /// The refused calls that are not known to be answers such as 404.
    pub fn denials(&self) -> u64 {
        self.refused()
            .saturating_sub(self.calls_with(|reason| reason.is_refusal() && !reason.is_denial()))
    }

    /// Whether the counts say anything about the service: for HTTP a request, and for TCP a call, a failure or an answer.
    pub(crate) fn has_news(&self, is_http: bool) -> bool {
        if is_http {
            return self.requests > 0;
        }
        self.calls() > 0 || self.failures() > 0 || self.stalls() > 0 || self.received_bytes > 0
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
    fn counters_of_a_restarted_envoy_count_from_zero() {
        let then = CallCounts {
            requests: 100,
            connections: 3,
            sent_bytes: 9000,
            ..CallCounts::default()
        };
        let mut now = then.clone();
        now.requests += 7;
        assert_eq!(
            now.since(&then),
            CallCounts {
                requests: 7,
                ..CallCounts::default()
            }
        );
        let restarted = CallCounts {
            requests: 2,
            connections: 4,
            ..CallCounts::default()
        };
        assert_eq!(restarted.since(&then), restarted);
    }

    #[test]
    fn reset_of_one_counter_does_not_recount_the_others() {
        let counts = |requests, status_4xx, status_5xx, connections| CallCounts {
            requests,
            status_4xx,
            status_5xx,
            connections,
            ..CallCounts::default()
        };
        assert_eq!(counts(12_040, 0, 5, 4).since(&counts(12_000, 24, 30, 3)), counts(40, 0, 5, 1));
        assert_eq!(counts(40, 0, 0, 901).since(&counts(12_000, 0, 0, 900)), counts(40, 0, 0, 1));
    }

    #[test]
    fn tcp_connection_counts_as_one_call() {
        let tcp = CallCounts {
            connections: 5,
            connect_failures: 1,
            no_endpoint: 2,
            ..CallCounts::default()
        };
        assert_eq!((tcp.calls(), tcp.failed(), tcp.refused()), (7, 3, 0));
        let http = CallCounts {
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
