//! Counts the failed TLS handshakes at the ports of services. They are the only trace of a caller without a sidecar that strict mutual TLS
//! refuses. They belong to no flow of calls, because a suggestion would take such a flow for a caller that needs an open port.
//!
//! Source: `ssl.connection_error` in <https://www.envoyproxy.io/docs/envoy/latest/configuration/listeners/stats#tls-statistics>.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use crate::edge::TrafficEdge;

/// A report has a listener's failed handshakes under this name, followed by the listener's port.
pub const PREFIX: &str = "failed_handshakes_";

/// Maximum number of ports whose failed handshakes are counted.
const MAX_PORTS: usize = 10_000;

/// Returns the name under which a report has the Envoy counter `listener.IP_PORT.ssl.connection_error`. Returns `None` for other counters.
pub fn name_in_report(counter: &str) -> Option<String> {
    let address = counter.strip_prefix("listener.")?.strip_suffix(".ssl.connection_error")?;
    Some(format!("{PREFIX}{}", address.rsplit_once('_')?.1))
}

/// The failed handshakes of the last two minutes, by edge and second. The caller of each edge is [`crate::CallingWorkload::outside`].
#[derive(Debug, Default)]
pub struct FailedHandshakes(BTreeMap<TrafficEdge, BTreeMap<u64, u64>>);

impl FailedHandshakes {
    /// Adds handshakes that were reported now. Those of more than [`MAX_PORTS`] ports are not counted.
    pub fn add(&mut self, now: u64, edge: TrafficEdge, handshakes: u64) {
        if handshakes > 0 && (self.0.len() < MAX_PORTS || self.0.contains_key(&edge)) {
            let sum = self.0.entry(edge).or_default().entry(now).or_default();
            *sum = sum.saturating_add(handshakes);
        }
    }

    /// Drops the handshakes that were reported before a time.
    pub(crate) fn forget(&mut self, before: u64) {
        self.0.retain(|_, seconds| {
            seconds.retain(|at, _| *at >= before);
            !seconds.is_empty()
        });
    }

    /// Returns the sum of each wanted edge that had failed handshakes in a period.
    pub fn during(&self, period: &RangeInclusive<u64>, is_wanted: impl Fn(&TrafficEdge) -> bool) -> Vec<(TrafficEdge, u64)> {
        let sum = |seconds: &BTreeMap<u64, u64>| {
            let within = seconds.iter().filter(|(at, _)| period.contains(at));
            within.fold(0_u64, |sum, (_, more)| sum.saturating_add(*more))
        };
        let wanted = self.0.iter().filter(|(edge, _)| is_wanted(edge));
        wanted
            .map(|(edge, seconds)| (edge.clone(), sum(seconds)))
            .filter(|(_, sum)| *sum > 0)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_handshakes_count_for_their_port_and_their_time() {
        let names = ["listener.192.0.2.1_80", "listener.[2001_db8__1]_80", "cluster.kri_a_80"];
        let names = names.map(|name| name_in_report(&format!("{name}.ssl.connection_error")));
        assert_eq!(
            names.each_ref().map(Option::as_deref),
            [Some("failed_handshakes_80"), Some("failed_handshakes_80"), None]
        );
        let mut failed = FailedHandshakes::default();
        [(10, 1), (20, 2), (20, 4)]
            .into_iter()
            .for_each(|(now, count)| failed.add(now, TrafficEdge::default(), count));
        assert_eq!(failed.during(&(15..=20), |_| true), [(TrafficEdge::default(), 6)]);
        assert!(failed.during(&(11..=19), |_| true).is_empty() && failed.during(&(0..=20), |_| false).is_empty());
        failed.forget(21);
        assert!(failed.0.is_empty());
    }
}
