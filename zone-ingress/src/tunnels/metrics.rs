//! The metrics of tunnels.
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::{counter::Counter, family::Family, gauge::Gauge};
use prometheus_client::registry::Registry;

use super::Refusal;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RefusalLabel {
    reason: Refusal,
}

/// The gauges and counters of this process' tunnels.
#[derive(Debug, Default)]
pub(super) struct Metrics {
    pub(super) tunnels: Gauge,
    pub(super) streams: Gauge,
    pub(super) buffered: Gauge,
    refusals: Family<RefusalLabel, Counter>,
}

impl Metrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        for (name, help, gauge) in [
            ("ingress_tunnels", "Open tunnels between a hidden zone and its relay", &self.tunnels),
            ("ingress_tunnel_streams", "Connections in tunnels", &self.streams),
            (
                "ingress_tunnel_buffered_bytes",
                "Bytes from tunnels that wait for a reader",
                &self.buffered,
            ),
        ] {
            registry.register(name, help, gauge.clone());
        }
        registry.register("ingress_tunnel_refusals", "Refused tunnels and calls", self.refusals.clone());
    }

    pub(super) fn refused(&self, reason: Refusal) {
        self.refusals.get_or_create(&RefusalLabel { reason }).inc();
    }
}

/// A guard that increments a gauge, and decrements it again when the guard is dropped.
pub(super) struct Counted(Gauge);

impl Counted {
    pub(super) fn new(gauge: &Gauge) -> Self {
        gauge.inc();
        Self(gauge.clone())
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.dec();
    }
}
