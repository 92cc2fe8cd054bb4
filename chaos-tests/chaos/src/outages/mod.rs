//! The outage matrix: each [`ProxyEvent`] happens during each [`ControlPlaneOutage`], and real callers count their failed calls.
//!
//! The mesh is that of [`crate::together`]: three zones, one of them hidden, with a gateway, a transparent proxy and a joined service.
//! Invariant: no allowed call fails after an event's grace period, and no denied call is ever answered.
mod cell;
mod event;
mod outage;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow};
use clap::Args;
use ursa_harness::mesh::programs::fresh_folder;
use ursa_harness::mesh::{StopSignals, data_folder};
use ursa_harness::processes::ProcessFleet;

use self::event::ProxyEvent;
use self::outage::{ControlPlaneOutage, FailedControlPlanes, FailureMode};
use crate::choices::{name, or_all};
use crate::together::mesh::ThreeZoneMesh;
use crate::together::topology::GLOBAL;

/// The arguments of `chaos outages`.
#[derive(Debug, Args)]
pub struct OutageMatrixOptions {
    /// The control planes that fail [default: each choice in turn]
    #[arg(long, value_delimiter = ',')]
    down: Vec<FailedControlPlanes>,
    /// How they fail [default: both in turn]
    #[arg(long, value_delimiter = ',')]
    mode: Vec<FailureMode>,
    /// What happens meanwhile [default: all]
    #[arg(long, value_delimiter = ',')]
    event: Vec<ProxyEvent>,
    /// The Envoy binary
    #[arg(long, env = "ENVOY_BIN", value_name = "PATH")]
    envoy: PathBuf,
    /// Folder for data and logs
    #[arg(long, default_value = "target/outages", value_name = "DIR")]
    out: PathBuf,
    /// Folder of the programs to judge [default: the folder of this program]
    #[arg(long, value_name = "DIR")]
    pub bin: Option<PathBuf>,
}

/// Judges the programs in the folder `bin`, in a network namespace of their own, and prints each cell. Returns whether all have passed.
///
/// # Errors
/// If the mesh does not start, a program ends unasked, or the mesh does not recover from an event.
pub fn run(options: &OutageMatrixOptions, bin: &Path) -> anyhow::Result<bool> {
    crate::isolated(async || {
        let absolute = |path: &Path| path.canonicalize().with_context(|| format!("cannot use {}", path.display()));
        let (bin, envoy, data) = (absolute(bin)?, absolute(&options.envoy)?, data_folder(&options.out)?);
        let _lock = fresh_folder(&data)?;
        println!("data and logs are in {}", data.display());
        let (fleet, mut stop) = (ProcessFleet::new(&data)?, StopSignals::listen()?);
        let matrix = async { fill(&mut Box::pin(ThreeZoneMesh::start(fleet.clone(), bin, envoy)).await?, options).await };
        tokio::select! {
            passed = Box::pin(matrix) => passed,
            exit = fleet.unasked_exit() => Err(anyhow!(exit)),
            signal = stop.asked() => Err(anyhow!("stopped by {signal}")),
        }
    })
}

/// Causes the outages in turn. All events happen within one outage, so that the later ones also meet what the earlier ones have left.
async fn fill(mesh: &mut ThreeZoneMesh, options: &OutageMatrixOptions) -> anyhow::Result<bool> {
    mesh.ursactl(GLOBAL, "apply --wait", &[cell::denial()]).await?.success()?;
    let is_chosen = |event: &&ProxyEvent| or_all(&options.event).contains(event);
    let events: Vec<ProxyEvent> = or_all::<ProxyEvent>(&[]).iter().filter(is_chosen).copied().collect();
    let (mut passed, mut failed) = (0, 0);
    for outage in ControlPlaneOutage::combinations(or_all(&options.down), or_all(&options.mode)) {
        for event in &events {
            event.prepare(mesh, outage).await.with_context(|| format!("before {outage}"))?;
        }
        outage.begin(mesh).await?;
        for event in &events {
            let title = format!("{outage}: {}", name(event));
            let cell = Box::pin(event.judge(mesh, outage)).await.context(title.clone())?;
            println!("{title:40}{cell}");
            *if cell.has_passed() { &mut passed } else { &mut failed } += 1;
        }
        if !events.contains(&ProxyEvent::ControlPlanesReturn) {
            outage.end(mesh).await?;
        }
    }
    println!("{passed} passed, {failed} failed");
    Ok(failed == 0)
}
