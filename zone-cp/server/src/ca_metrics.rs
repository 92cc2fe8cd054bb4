//! The metric with the expiry of each CA that issues certificates in this zone.
use std::{fmt, sync::Arc};

use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{MetricType, gauge::ConstGauge},
    registry::Unit,
};
use tokio::sync::watch;
use ursa_zone_world::{authority::CaState, world::ZoneSnapshot};

/// The collector for the CA expiry metric. At each scrape it reads the CAs from the newest `ZoneSnapshot`.
#[derive(Debug)]
pub struct CaExpiry(pub watch::Receiver<Arc<ZoneSnapshot>>);

impl Collector for CaExpiry {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let world = self.0.borrow().clone();
        let help = "When the CA of a MeshIdentity, or one of its issuers, expires";
        let mut family = encoder.encode_descriptor("identity_ca_expiration_timestamp", help, Some(&Unit::Seconds), MetricType::Gauge)?;
        for (name, mesh) in &world.meshes {
            for identity in mesh.identities.iter() {
                if let CaState::Ready(ca) | CaState::Untrusted(ca) = mesh.authority(identity) {
                    let labels = [("mesh", &**name), ("identity", identity.resource.display_name())];
                    ConstGauge::new(ca.not_after().unix_timestamp()).encode(family.encode_family(&labels)?)?;
                }
            }
        }
        Ok(())
    }
}
