//! Power failures of one, two or all three nodes at once, while clients write and the disks are busy. Whatever was not synced is lost.
//!
//! Every acknowledged write must be there afterwards ([`ursa_harness::oracles::registers`]). A run in which no unsynced data was lost proves nothing, and
//! fails.
use std::time::Duration;

use anyhow::Context as _;
use nix::sys::signal::Signal;
use rand::RngExt as _;
use rand::seq::SliceRandom;
use tokio::time::Instant;
use ursa_harness::faults::{kill, power_loss, slow_sync};
use ursa_harness::mesh::topology::DemoGlobalNode;
use ursa_harness::mesh::{START_TIMEOUT, WAIT_TIMEOUT};
use ursa_harness::processes::logs::AllowedLogLine;

use crate::scenarios::stage::ScenarioContext;

/// Range of the delay that is added to each sync, in milliseconds. The delay makes a power failure between a write and its sync likely, but
/// is too short to cause elections.
const BUSY: std::ops::Range<u64> = 50..200;
/// The warning of a node that finds a partly written entry at the end of its log.
const TORN: AllowedLogLine = AllowedLogLine {
    process: "global-",
    text: "WARN ursa_store::log::recover: truncated the torn tail of the log",
    reason: "the power went while it was written",
};
/// Range of the random delay before the power is cut, in milliseconds.
const UNTIL: std::ops::Range<u64> = 300..1500;

/// Runs the power failures `rounds` times.
///
/// # Errors
/// If the cluster does not recover.
pub async fn run(stage: &mut ScenarioContext<'_>, rounds: u32) -> anyhow::Result<()> {
    let nodes = stage.demo.topology.globals.len();
    let mut lost = vec![0; nodes];
    for _ in 0..rounds {
        for (count, lost) in (1..).zip(&mut lost) {
            *lost += lose(stage, count).await?;
        }
    }
    for (count, lost) in (1..).zip(lost) {
        stage.demo.report.check(
            &format!("{count} of {nodes} nodes without power at once have lost what they had not synced: otherwise nothing is proved"),
            lost > 0,
            format!("{lost} bytes"),
        );
    }
    Ok(())
}

/// Cuts the power of `count` random nodes at once. Returns how many bytes they lost.
///
/// # Errors
/// If the cluster does not recover.
pub async fn lose(stage: &mut ScenarioContext<'_>, count: usize) -> anyhow::Result<u64> {
    let shim = stage.demo.places.shim.clone().context("the nodes run without the shim")?;
    stage.demo.allowed.push(TORN);
    stage.leader().await?;
    stage.background.until_further(20).await?;
    let mut names: Vec<String> = stage.demo.topology.globals.iter().map(DemoGlobalNode::name).collect();
    names.shuffle(&mut stage.rng);
    names.truncate(count);
    for name in &names {
        slow_sync::begin(&shim, name, Duration::from_millis(stage.rng.random_range(BUSY)))?;
    }
    let until = Duration::from_millis(stage.rng.random_range(UNTIL));
    stage.last(until).await;
    let minority = count * 2 < stage.demo.topology.globals.len();
    let probe = if minority { Some(stage.background.probe().await?) } else { None };
    // All processes are killed first, so that they end as simultaneously as possible.
    let off = Instant::now();
    for name in &names {
        stage.demo.fleet.signal(name, Signal::SIGKILL)?;
    }
    if let Some(probe) = probe {
        stage
            .check_writes_resume(probe, off, &format!("{} loses its power", names.join(", ")))
            .await;
    }
    let (mut lost, mut told) = (0, Vec::new());
    for name in &names {
        stage.demo.fleet.wait_gone(name, WAIT_TIMEOUT).await?;
        slow_sync::end(&shim, name)?;
        let bytes = power_loss::begin(&shim, name, &stage.demo.places.data.join(name), &mut stage.rng)?;
        lost += bytes;
        told.push(format!("{name} loses {bytes} bytes that were not synced"));
    }
    stage.demo.report.injected("power loss", &told.join(", "));
    for name in &names {
        kill::end(&stage.demo.fleet, name)?;
    }
    for name in &names {
        stage.demo.fleet.wait_ready(name, START_TIMEOUT).await?;
    }
    stage.whole("a loss of power").await?;
    Ok(lost)
}
