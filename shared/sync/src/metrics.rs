//! Metrics of zone sync. They have Kuma's names where Kuma has the same metric. Labels are zones and kinds, whose number is bounded.

use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

/// The metric label for a zone.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct ZoneLabel {
    pub zone_name: String,
}

/// The metric labels for a zone and a kind. A text that a peer sent never becomes a label.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct KindMetricLabels {
    pub zone_name: String,
    pub resource_type: &'static str,
}

/// The metrics of zone sync, used both at the global and in zones. Clones share them. A zone uses its own name as the `zone_name` label.
#[derive(Clone, Debug, Default)]
pub struct SyncMetrics {
    /// Open streams that carry resources.
    pub active: Family<ZoneLabel, Gauge>,
    /// Responses that were refused in whole or in part, by the peer or here.
    pub nacks: Family<KindMetricLabels, Counter>,
    /// Resources sent, removals included.
    pub resources_sent: Family<KindMetricLabels, Counter>,
    /// Resources received, removals included.
    pub resources_received: Family<KindMetricLabels, Counter>,
    /// Deletions that wait for an operator, because the resources were missing from a peer's first response.
    pub deletions: Family<KindMetricLabels, Gauge>,
    /// Number of times that the digests of a kind differed between the two ends of a stream.
    pub differences: Family<KindMetricLabels, Counter>,
    /// Streams that resumed instead of sending complete sets.
    pub resumed: Counter,
    /// Number of initial responses that were not sent because they exceed the message size that a Kuma peer accepts.
    pub too_large: Family<KindMetricLabels, Counter>,
    /// Number of received resources that named another zone than the one that sent them. The global corrects the zone name in such
    /// resources.
    pub rewrites: Counter,
    /// MeshTrusts that are not passed on because their trust domain belongs to another zone.
    pub quarantined: Gauge,
    /// Number of revisions by which a zone is behind the global. It exists only for zones that report their progress.
    pub lag: Family<ZoneLabel, Gauge>,
    /// Connections that were refused by authentication.
    pub denied: Counter,
    /// Connections of the zone to a global that have ended.
    pub reconnects: Counter,
}

impl SyncMetrics {
    /// Registers all metrics of zone sync.
    pub fn register(&self, registry: &mut Registry) {
        registry.register("kds_zone_active_connections", "Sync streams open now", self.active.clone());
        registry.register("kds_nack", "Responses refused, whole or in part", self.nacks.clone());
        registry.register("kds_resources_sent", "Resources and removals sent", self.resources_sent.clone());
        registry.register(
            "kds_resources_received",
            "Resources and removals received",
            self.resources_received.clone(),
        );
        registry.register(
            "kds_held_removals",
            "Implied removals that wait for an operator",
            self.deletions.clone(),
        );
        registry.register(
            "kds_differences",
            "Kinds found to differ between two ends",
            self.differences.clone(),
        );
        registry.register("kds_resumed", "Streams without first sets", self.resumed.clone());
        registry.register(
            "kds_too_large",
            "First sets too large for a stock peer, not sent",
            self.too_large.clone(),
        );
        registry.register(
            "kds_zone_attribution_rewrites",
            "Resources sent under another zone's name",
            self.rewrites.clone(),
        );
        registry.register(
            "kds_trust_quarantined",
            "MeshTrusts whose trust domain belongs to another zone",
            self.quarantined.clone(),
        );
        registry.register("kds_zone_lag_revisions", "Revisions a zone is behind", self.lag.clone());
        registry.register("kds_denied", "Zones refused for lack of a valid token", self.denied.clone());
        registry.register("kds_reconnects", "Connections to a global that ended", self.reconnects.clone());
    }

    /// Creates a zone's NACK counters with the value zero, so that a zone without NACKs can be told from missing data.
    pub(crate) fn announce(&self, zone: &str) {
        for kind in ursa_model::kind::ALL
            .iter()
            .filter(|k| k.descriptor().flags.requested_by_zone() || k.descriptor().flags.zone_to_global())
        {
            let _ = self.nacks.get_or_create(&Self::kind(zone, *kind));
        }
    }

    pub(crate) fn zone(name: &str) -> ZoneLabel {
        ZoneLabel {
            zone_name: name.to_owned(),
        }
    }

    pub(crate) fn kind(zone: &str, kind: ursa_model::Kind) -> KindMetricLabels {
        KindMetricLabels {
            zone_name: zone.to_owned(),
            resource_type: kind.name(),
        }
    }
}
