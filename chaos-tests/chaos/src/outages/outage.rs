//! The columns of the matrix: which control planes fail, and how.
use std::fmt;
use std::process::Command;

use anyhow::{Context as _, ensure};
use clap::ValueEnum;
use futures::future::try_join_all;
use serde_json::Value;
use ursa_harness::builder::port;
use ursa_harness::faults::kill;
use ursa_harness::faults::proxy::LinkFaults;
use ursa_harness::processes::wait::{POLL, PollOutcome, wait_through};
use ursa_test_kit::patience;

use crate::choices::name;
use crate::together::mesh::ThreeZoneMesh;
use crate::together::topology::{self, EAST, GLOBAL, SHOP, WEST, ZONES, control_plane_address};

/// The control planes that fail together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum FailedControlPlanes {
    None,
    Global,
    /// The zone with the gateway, and with the instances that fail.
    East,
    /// The zone with the transparent proxy, and with the relay of the hidden zone.
    West,
    Hidden,
    All,
}

/// How a control plane fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum FailureMode {
    /// Its process is killed, so its connections are reset.
    Killed,
    /// It runs on, but no data reaches it or comes from it.
    Silent,
}

/// One column of the matrix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ControlPlaneOutage {
    down: FailedControlPlanes,
    mode: FailureMode,
}

impl ControlPlaneOutage {
    /// Returns each choice of control planes in each mode. The column without an outage comes once.
    pub fn combinations(down: &[FailedControlPlanes], modes: &[FailureMode]) -> Vec<Self> {
        let modes_of = |down| modes.iter().take(if down == FailedControlPlanes::None { 1 } else { modes.len() });
        down.iter()
            .flat_map(|&down| modes_of(down).map(move |&mode| Self { down, mode }))
            .collect()
    }

    /// Returns the names of the failed control planes.
    pub fn control_planes(self) -> &'static [&'static str] {
        match self.down {
            FailedControlPlanes::None => &[],
            FailedControlPlanes::Global => &[GLOBAL],
            FailedControlPlanes::East => &[EAST],
            FailedControlPlanes::West => &[WEST],
            FailedControlPlanes::Hidden => &[SHOP],
            FailedControlPlanes::All => &[GLOBAL, EAST, WEST, SHOP],
        }
    }

    pub async fn begin(self, mesh: &ThreeZoneMesh) -> anyhow::Result<()> {
        for &name in self.control_planes() {
            if self.mode == FailureMode::Killed {
                kill::begin(&mesh.fleet, name, patience::deadline()).await?;
                continue;
            }
            let links = mesh.sync_links.iter().filter(|(zone, _)| name == GLOBAL || name == **zone);
            links.for_each(|(_, link)| link.set(LinkFaults::SILENT));
            let (address, port) = (control_plane_address(name), port::DP_SERVER);
            let directions = [
                format!("ip daddr {address} tcp dport {port}"),
                format!("ip saddr {address} tcp sport {port}"),
            ];
            drop_packets(name, &directions)?;
        }
        Ok(())
    }

    /// Ends the outage, and waits until all proxies are connected and run the newest configuration.
    pub async fn end(self, mesh: &ThreeZoneMesh) -> anyhow::Result<()> {
        let names = self.control_planes().iter();
        match self.mode {
            FailureMode::Killed => drop(try_join_all(names.map(|name| mesh.start_again(name))).await?),
            FailureMode::Silent => names.copied().try_for_each(pass_packets)?,
        }
        mesh.sync_links.values().for_each(|link| link.set(LinkFaults::HEALTHY));
        wait_until_in_effect(mesh).await
    }
}

impl fmt::Display for ControlPlaneOutage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.down {
            FailedControlPlanes::None => f.write_str("no outage"),
            down => write!(f, "{} {}", name(&down), name(&self.mode)),
        }
    }
}

/// Waits until each running proxy is connected to its zone, and runs the newest configuration.
pub async fn wait_until_in_effect(mesh: &ThreeZoneMesh) -> anyhow::Result<()> {
    let running = |zone| {
        let proxies = topology::proxies().filter(|proxy| proxy.zone == zone);
        proxies.filter(|proxy| matches!(mesh.fleet.ended(proxy.name), Ok(None))).count()
    };
    let check = async || {
        let report = mesh.get("/_in-effect?wait=2s").await?;
        let zones = report["zones"].as_array().context("the report has no zones")?;
        let is_connected = |zone| {
            zones
                .iter()
                .any(|one: &Value| one["zone"] == zone && one["connected"] == running(zone))
        };
        let holds = report["inEffect"] == true && ZONES.into_iter().all(is_connected);
        Ok(PollOutcome::when(holds, (), || report.to_string()))
    };
    Box::pin(wait_through(
        "all proxies are connected",
        2 * patience::deadline(),
        20 * POLL,
        check,
    ))
    .await
    .map(drop)
}

/// Drops the packets that match any of these nftables expressions, until [`pass_packets`] gets the same `table`. It drops them on arrival,
/// so that a sender gets no error.
pub fn drop_packets(table: &str, matches: &[String]) -> anyhow::Result<()> {
    let rules: String = matches
        .iter()
        .map(|one| format!("add rule ip {table} arrival {one} drop; "))
        .collect();
    nft(&format!(
        "add table ip {table}; add chain ip {table} arrival {{ type filter hook input priority 0; }}; {rules}"
    ))
}

/// Ends [`drop_packets`].
pub fn pass_packets(table: &str) -> anyhow::Result<()> {
    nft(&format!("delete table ip {table}"))
}

fn nft(commands: &str) -> anyhow::Result<()> {
    let output = Command::new("nft").arg(commands).output().context("cannot start nft")?;
    ensure!(output.status.success(), "nft: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
