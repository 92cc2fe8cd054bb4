//! Judges whether the mesh makes an outage worse. Two equal chains of services run at the same time: one in the mesh, and one with direct
//! calls in round robin. Both get the same calls and the same disturbance, and [`verdict`] compares what their callers saw.
mod chain;
mod disturbance;
mod verdict;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow};
use clap::{Args, ValueEnum};
use ursa_harness::builder::TestMeshPaths;
use ursa_harness::mesh::{data_folder, programs::fresh_folder};

use self::chain::{Chains, Layout};
use self::disturbance::Disturbance;
use crate::choices::{name, or_all};

/// The state of the zone control planes during a disturbance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Zones {
    Up,
    Down,
}

/// The arguments of `chaos stress`.
#[derive(Debug, Args)]
pub struct StressOptions {
    /// The disturbances [default: all]
    #[arg(long, value_delimiter = ',')]
    disturbance: Vec<Disturbance>,
    /// Where the services run [default: each in turn]
    #[arg(long, value_delimiter = ',')]
    layout: Vec<Layout>,
    /// Whether the zone control planes run during a disturbance [default: both in turn]
    #[arg(long, value_delimiter = ',')]
    zones: Vec<Zones>,
    /// The Envoy binary
    #[arg(long, env = "ENVOY_BIN", value_name = "PATH")]
    envoy: PathBuf,
    /// Folder for data and logs
    #[arg(long, default_value = "target/stress", value_name = "DIR")]
    out: PathBuf,
    /// Folder of the programs to judge [default: the folder of this program]
    #[arg(long, value_name = "DIR")]
    pub bin: Option<PathBuf>,
}

/// Judges the programs in the folder `bin`, in a network namespace of their own, and prints each verdict. Returns whether all are good.
///
/// # Errors
/// If a mesh does not start, or the options select nothing.
pub fn run(options: &StressOptions, bin: &Path) -> anyhow::Result<bool> {
    crate::isolated(async || {
        let absolute = |path: &Path| path.canonicalize().with_context(|| format!("cannot use {}", path.display()));
        let (mut passed, mut failed) = (0, 0);
        println!("{:46}{}", "", verdict::HEADINGS);
        for layout in or_all(&options.layout) {
            for disturbance in or_all(&options.disturbance).iter().filter(|one| one.fits(*layout)) {
                for zones in or_all(&options.zones) {
                    let trial = format!("{} {} zones-{}", name(layout), name(disturbance), name(zones));
                    let out = options.out.join(trial.replace(' ', "_"));
                    let data = data_folder(&out)?;
                    let _lock = fresh_folder(&data)?;
                    let paths = TestMeshPaths {
                        bin: absolute(bin)?,
                        envoy: absolute(&options.envoy)?,
                        data: data.clone(),
                    };
                    // Each trial has a new mesh, so that no ejection or queue of an earlier one counts.
                    let verdicts = match Box::pin(Chains::start(paths, *layout)).await {
                        Ok(mut chains) => Box::pin(disturbance.judge(&mut chains, *zones)).await,
                        Err(error) => Err(error),
                    };
                    if !verdicts.as_ref().is_ok_and(|all| all.iter().all(|one| one.faults().is_empty())) {
                        match copy_logs(&data, &out) {
                            Ok(()) => println!("{trial:46}failed; its logs are in {}", out.display()),
                            Err(error) => println!("{trial:46}failed; its logs cannot be copied to {}: {error}", out.display()),
                        }
                    }
                    for verdict in verdicts? {
                        println!("{trial:46}{verdict}");
                        *if verdict.faults().is_empty() { &mut passed } else { &mut failed } += 1;
                    }
                }
            }
        }
        if passed + failed == 0 {
            return Err(anyhow!("nothing was judged: a drain needs --layout failover"));
        }
        println!("{passed} passed, {failed} failed");
        Ok(failed == 0)
    })
}

/// Copies the logs out of a data folder, which the next trial or run empties.
fn copy_logs(data: &Path, out: &Path) -> std::io::Result<()> {
    for entry in data.read_dir()? {
        let entry = entry?;
        if entry.path().extension().is_some_and(|extension| extension == "log") {
            std::fs::copy(entry.path(), out.join(entry.file_name()))?;
        }
    }
    Ok(())
}
