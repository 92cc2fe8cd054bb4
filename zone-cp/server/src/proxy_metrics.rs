//! The metrics that show which revision the connected proxies run, and how many of them are behind.
use std::fmt;

use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{MetricType, gauge::ConstGauge},
};
use ursa_model::kind::dataplane_insight::{BEHIND_AFTER, LagCause};

use crate::{connections::ProxyRegistry, inspection::in_effect::revisions};

/// The collector for the proxies' revisions. At each scrape it reads them from the connection registry.
#[derive(Debug)]
pub struct ProxyRevisionCollector(pub ProxyRegistry);

impl Collector for ProxyRevisionCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let gauge = |value: u64| ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX));
        let (published, lags) = (self.0.published(), self.0.lags());
        let help = "Connected proxies that have not run their newest configuration for ten seconds";
        let mut family = encoder.encode_descriptor("xds_proxies_behind", help, None, MetricType::Gauge)?;
        for cause in LagCause::ALL {
            let behind = lags
                .iter()
                .filter(|lag| lag.cause() == cause && lag.since.elapsed() >= BEHIND_AFTER);
            gauge(behind.count() as u64).encode(family.encode_family(&[("cause", cause.words())])?)?;
        }
        let oldest = lags
            .iter()
            .filter_map(|lag| lag.runs)
            .min_by_key(|(zone_revision, _)| *zone_revision);
        let oldest = revisions(oldest.unwrap_or(published));
        let help = "The oldest revision that a connected proxy runs, in the store of the global control plane and in the zone's own";
        let mut family = encoder.encode_descriptor("xds_oldest_proxy_revision", help, None, MetricType::Gauge)?;
        for (store, revision) in [("global", oldest.revision), ("zone", oldest.zone_revision)] {
            if let Some(revision) = revision {
                gauge(revision).encode(family.encode_family(&[("store", store)])?)?;
            }
        }
        Ok(())
    }
}
