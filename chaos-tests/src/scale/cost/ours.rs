//! Ursa's control planes for [`super`].
use std::net::Ipv4Addr;
use std::path::Path;

use serde_json::json;

use super::{Planes, ZONES, Zone};
use crate::demo::topology::port;
use crate::scale::federation::Federation;

/// The global control plane; the zones follow.
const ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 220, 10);

pub(super) async fn start(bin: &Path, data: &Path) -> anyhow::Result<Planes> {
    let mut federation = Federation::start(bin, data, ADDRESS).await?;
    let global = &federation.global;
    let mut planes = Planes {
        global: global.api().clone(),
        zones: Vec::new(),
        fleets: vec![global.fleet().clone()],
    };
    for name in ZONES {
        let zone = federation.zone(name, json!({})).await?;
        planes.zones.push(Zone {
            name,
            api: zone.api().clone(),
            server: (zone.ip, port::DP_SERVER).into(),
            trust: zone.trust.clone(),
            ca: std::fs::read_to_string(zone.ca_file())?,
        });
        planes.fleets.push(zone.fleet().clone());
    }
    Ok(planes)
}
