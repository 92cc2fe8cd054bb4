//! Tests the features together: takes seeded random steps in one real mesh, and asks judges after each step.
//!
//! - `topology`: the proxies, the services and the calls between them
//! - `mesh`, `calls`, `dump`: the real programs, real calls, and what each Envoy runs
//! - `model`: what may happen to each call, according to the manual
//! - `policies`, `steps`: the random policies and steps
//! - `judges`, `tally`: the comparisons, and their counts
//!
//! The seed fixes the steps, except where the control plane moves a rollout by itself.
pub(crate) mod calls;
mod dump;
mod identity;
mod judges;
pub(crate) mod mesh;
mod model;
mod policies;
mod steps;
mod tally;
pub(crate) mod topology;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use tokio::time::Instant;
use ursa_harness::at_rest;
use ursa_harness::mesh::programs::fresh_folder;
use ursa_harness::mesh::{StopSignals, data_folder};
use ursa_harness::processes::{ProcessFleet, logs};

use self::mesh::ThreeZoneMesh;
use self::model::{MeshModel, ModelPolicies};
use self::steps::OpenRollout;
pub use self::steps::RandomStepKind;
use self::tally::{ConsistencyCheck, ConsistencyCheckCounts};
use self::topology::{GLOBAL, ZONES};

/// The settings of a run.
#[derive(Clone, Debug)]
pub struct RandomTestOptions {
    /// The seed of the steps.
    pub seed: u64,
    /// Maximum number of steps.
    pub steps: usize,
    /// The kinds of the steps that come before the random ones.
    pub begin_with: Vec<RandomStepKind>,
    /// No step begins after this time.
    pub duration: Option<Duration>,
    /// Whether the run ends by waiting, for minutes, until `ursactl check` has no warning.
    pub recover: bool,
    /// Folder of the built programs.
    pub bin: PathBuf,
    /// The Envoy binary.
    pub envoy: PathBuf,
    /// Folder for data and logs.
    pub out: PathBuf,
}

/// Runs the steps in a network namespace of their own, and prints them and the counts. Returns whether all judges have agreed.
///
/// # Errors
/// If the mesh does not start, a program ends unasked, or a step cannot be taken.
pub fn run(options: &RandomTestOptions) -> anyhow::Result<bool> {
    crate::isolated(async || Box::pin(run_isolated(options)).await)
}

async fn run_isolated(options: &RandomTestOptions) -> anyhow::Result<bool> {
    let absolute = |path: &Path| path.canonicalize().with_context(|| format!("cannot use {}", path.display()));
    let (bin, envoy, data) = (absolute(&options.bin)?, absolute(&options.envoy)?, data_folder(&options.out)?);
    let _lock = fresh_folder(&data)?;
    println!("seed {}; data and logs are in {}", options.seed, data.display());
    let (fleet, mut stop) = (ProcessFleet::new(&data)?, StopSignals::listen()?);
    let mesh = tokio::select! {
        mesh = Box::pin(ThreeZoneMesh::start(fleet.clone(), bin, envoy)) => mesh?,
        signal = stop.asked() => anyhow::bail!("stopped by {signal}"),
    };
    let mut tester = Tester::new(mesh, options.seed);
    let walked = tokio::select! {
        walked = Box::pin(tester.walk(options)) => walked,
        exit = fleet.unasked_exit() => Err(anyhow!(exit)),
        signal = stop.asked() => Err(anyhow!("stopped by {signal}")),
    };
    let disagreements = tester.tally.disagreements();
    println!(
        "\n{}\nseed {}: {} steps, {disagreements} disagreements",
        tester.tally, options.seed, tester.number
    );
    walked.map(|()| disagreements == 0)
}

/// The real mesh, its model, and what the steps remember.
struct Tester {
    mesh: ThreeZoneMesh,
    model: MeshModel,
    /// Chooses the steps.
    rng: StdRng,
    /// Chooses the calls and proxies that the judges look at. It is apart from `rng`, so that their results do not change the steps.
    samples: StdRng,
    tally: ConsistencyCheckCounts,
    /// The number of the current step.
    number: usize,
    /// The revision and the policies of the global control plane after each of the last steps.
    history: Vec<(u64, ModelPolicies)>,
    /// The global policies in the last backup.
    backup: ModelPolicies,
    rollout: Option<OpenRollout>,
    /// The zone whose link to the global control plane is cut.
    cut_off: Option<&'static str>,
    /// The events about refused configurations that have been counted.
    refusals: BTreeSet<String>,
}

impl Tester {
    fn new(mesh: ThreeZoneMesh, seed: u64) -> Self {
        Self {
            mesh,
            model: MeshModel {
                policies: policies::base(),
                ..MeshModel::default()
            },
            rng: StdRng::seed_from_u64(seed),
            samples: StdRng::seed_from_u64(!seed),
            tally: ConsistencyCheckCounts::default(),
            number: 0,
            history: Vec::new(),
            backup: ModelPolicies::new(),
            rollout: None,
            cut_off: None,
            refusals: BTreeSet::new(),
        }
    }

    async fn walk(&mut self, options: &RandomTestOptions) -> anyhow::Result<()> {
        self.settle().await?;
        self.back_up().await?;
        // The first step writes many policies.
        let mut first = [RandomStepKind::Prune].into_iter().chain(options.begin_with.iter().copied());
        let began = Instant::now();
        while self.number < options.steps && options.duration.is_none_or(|duration| began.elapsed() < duration) {
            self.number += 1;
            let step = self.next_step(first.next());
            let stopped: Vec<&str> = self.model.stopped.iter().map(|proxy| proxy.name).collect();
            let (number, seconds, drained) = (self.number, began.elapsed().as_secs(), &self.model.drained);
            println!("step {number} at {seconds} s: {step:?}; drained {drained:?}, stopped {stopped:?}");
            let disagreements = self.tally.disagreements();
            self.take(step).await.with_context(|| format!("step {number} ({step:?})"))?;
            self.tally.count(format!("steps: {step:?}"));
            if self.tally.disagreements() > disagreements {
                self.save_policies()?;
            }
        }
        println!("end at {} s: all disturbances end", began.elapsed().as_secs());
        Box::pin(self.calm_down(options.recover)).await?;
        self.judge_the_end().await
    }

    /// Writes the policies that each zone has into a file, for the reader of a disagreement.
    fn save_policies(&self) -> anyhow::Result<()> {
        let mut lines = String::new();
        for zone in ZONES {
            lines.extend(
                self.model
                    .in_zone(zone)
                    .map(|(key, policy)| format!("in {zone}, from {}: {policy}\n", key.owner)),
            );
        }
        let path = self.mesh.path(format!("policies-of-step-{}.txt", self.number));
        println!("  the policies are in {}", path.display());
        Ok(std::fs::write(path, lines)?)
    }

    async fn judge_the_end(&mut self) -> anyhow::Result<()> {
        let (global, zones) = ([self.mesh.api(GLOBAL)?], ZONES.map(|zone| self.mesh.api(zone)));
        let zones = zones.into_iter().collect::<Result<Vec<_>, _>>()?;
        let at_rest = at_rest::check(&global, &zones, &self.mesh.fleet.admin_sockets()).await;
        self.tally.record(ConsistencyCheck::Programs, "the end", at_rest.err());
        let mut crashes = logs::scan_until(&self.mesh.path("logs"), &self.mesh.fleet.log_lengths(), &[]).crashes;
        crashes.extend(
            self.running()
                .flat_map(|proxy| logs::crashes_in(proxy.name, &self.mesh.path(proxy.name).join("envoy.log"))),
        );
        self.tally
            .record(ConsistencyCheck::Programs, "the logs", crashes.first().map(ToString::to_string));
        Ok(())
    }
}
