//! Ursa's control planes for [`super`].
use std::net::Ipv4Addr;
use std::path::Path;

use serde_json::json;
use ursa_harness::mesh::topology::port;
use ursa_harness::processes::ProcessFleet;

use super::{Planes, ZONES, Zone};
use crate::scale::federation::{MultiZoneDeployment, ZoneLauncher};
use crate::store::cluster::{BenchCluster, StoreBenchPaths, SystemUnderTest};

/// Address of the global control plane. The zones get the following addresses.
const ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 220, 10);

pub(super) async fn start(bin: &Path, data: &Path, replicated: bool) -> anyhow::Result<Planes> {
    let (fleet, mut zones) = if replicated {
        three_nodes(bin, data).await?
    } else {
        MultiZoneDeployment::start(bin, data, ADDRESS).await?.into_parts()
    };
    let mut planes = Planes {
        is_kuma_2: false,
        global: zones.global.clone(),
        zones: Vec::new(),
        fleets: vec![fleet],
    };
    for name in ZONES {
        let zone = zones.start(name, json!({})).await?;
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

async fn three_nodes(bin: &Path, data: &Path) -> anyhow::Result<(ProcessFleet, ZoneLauncher)> {
    let places = StoreBenchPaths {
        global_cp: bin.join("global-cp").canonicalize()?,
        etcd: None,
        strace: None,
        data: data.to_owned(),
        network: 221,
    };
    let cluster = BenchCluster::start(SystemUnderTest::Ursa, &places, "global", false).await?;
    let zones = ZoneLauncher {
        global: cluster.api(&cluster.leader().await?)?,
        nodes: cluster.members.iter().map(|member| member.ip).collect(),
        ca_file: cluster.ca_file(),
        bin: bin.to_owned(),
        data: data.to_owned(),
        last: ADDRESS,
    };
    Ok((cluster.fleet.clone(), zones))
}
