//! Metrics of the xDS server. They have the names that Kuma's dashboards use, where Kuma has an equivalent.

use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};
use ursa_zone_xds::snapshot::XdsType;

#[cfg(test)]
#[path = "../../../shared/runtime/src/testing/openmetrics.rs"]
mod openmetrics;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct TypeLabel {
    type_url: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CodeLabel {
    code: String,
}

/// The metrics of the xDS server. Clones share the values.
#[derive(Clone, Debug, Default)]
pub struct XdsMetrics {
    responses: Family<TypeLabel, Counter>,
    acks: Family<TypeLabel, Counter>,
    nacks: Family<TypeLabel, Counter>,
    unchanged: Counter,
    denied: Family<CodeLabel, Counter>,
    connected: Gauge,
    built: Counter,
    only_endpoints: Counter,
}

impl XdsMetrics {
    /// Registers all metrics. Counters are created at zero, because a missing series would look
    /// like a metric that is not collected.
    pub fn register(&self, registry: &mut Registry) {
        for kind in XdsType::ALL {
            let label = TypeLabel { type_url: kind.type_url() };
            for family in [&self.responses, &self.acks, &self.nacks] {
                let _ = family.get_or_create(&label);
            }
        }
        registry.register("xds_responses_sent", "Responses sent to Envoys", self.responses.clone());
        registry.register("xds_acks", "Responses accepted by Envoys", self.acks.clone());
        registry.register("xds_nacks", "Responses refused by Envoys", self.nacks.clone());
        registry.register(
            "xds_unchanged_pushes",
            "Resources sent to an Envoy that held the same version",
            self.unchanged.clone(),
        );
        registry.register("xds_denied", "Streams of proxies that were refused", self.denied.clone());
        registry.register("xds_connected_proxies", "Proxies connected now", self.connected.clone());
        registry.register(
            "xds_configurations_built",
            "Proxy configurations built because an input changed",
            self.built.clone(),
        );
        registry.register(
            "xds_endpoint_only_builds",
            "Proxy configurations in which only the endpoints were rebuilt; they also count as built",
            self.only_endpoints.clone(),
        );
    }

    pub fn sent(&self, kind: XdsType, unchanged: usize) {
        self.responses.get_or_create(&TypeLabel { type_url: kind.type_url() }).inc();
        self.unchanged.inc_by(u64::try_from(unchanged).unwrap_or(u64::MAX));
    }

    pub fn acked(&self, kind: XdsType) {
        self.acks.get_or_create(&TypeLabel { type_url: kind.type_url() }).inc();
    }

    pub fn nacked(&self, kind: XdsType) {
        self.nacks.get_or_create(&TypeLabel { type_url: kind.type_url() }).inc();
    }

    pub fn denied(&self, code: tonic::Code) {
        self.denied.get_or_create(&CodeLabel { code: format!("{code:?}") }).inc();
    }

    pub fn built(&self) {
        self.built.inc();
    }

    pub fn built_only_endpoints(&self) {
        self.only_endpoints.inc();
    }

    pub fn connected(&self, change: i64) {
        self.connected.inc_by(change);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the metrics that a zone control plane registers in addition to the common ones.
    #[test]
    fn zone_metrics_are_valid_openmetrics() {
        let registry = ursa_runtime::diagnostics::new_registry_of(Some("east"));
        let (metrics, sync) = (XdsMetrics::default(), ursa_sync::SyncMetrics::default());
        metrics.register(&mut registry.lock());
        sync.register(&mut registry.lock());
        let zone_name = "east".to_owned();
        sync.active.get_or_create_owned(&ursa_sync::metrics::ZoneLabel { zone_name }).inc();
        metrics.sent(XdsType::ALL[0], 1);
        metrics.denied(tonic::Code::Unauthenticated);
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry.lock()).unwrap();
        assert_eq!(openmetrics::problems(&text), Vec::<String>::new(), "{text}");
        assert!(
            text.contains("xds_denied_total{zone=\"east\",code=\"Unauthenticated\"} 1"),
            "{text}"
        );
    }
}
