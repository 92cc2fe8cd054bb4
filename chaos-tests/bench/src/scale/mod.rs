//! Simulates thousands of sidecars and zones in one process, and measures what they cost a control plane in time, CPU and memory.
//!
//! The control planes are the real programs, on loopback. A simulated sidecar behaves like `kuma-dp` and its Envoy, and a
//! simulated zone behaves like a zone control plane. Both accept every response, and keep only what the protocol needs.
//!
//! - [`proxies`]: a zone control plane with many sidecars; [`zones`]: a global control plane with many zones
//! - [`watchers`]: a global control plane with many clients that watch a list
//! - [`growth`]: a quick check that a single change costs no more in a larger zone
//! - [`start`]: the memory and start time of a real sidecar in a mesh with many services
//! - [`large`]: what the Pods of a large zone cost real sidecars and a real ingress
//! - [`soak`]: whether memory and disk level off under a month's changes
//! - [`traffic`]: the cost of collecting call statistics, and how exact and up to date they are
//! - [`calls`]: what a call from zone to zone costs, with real Envoys; [`module`]: what Ursa's module for Envoy costs
//! - [`balancing`]: load balancers beside each other, with slow and failing instances
//! - [`clouds`]: the effect of network latency between nodes and zones
//! - [`rollouts`]: how well rollouts tell bad policies from good ones
//! - [`cost`]: a mesh of two zones, compared with Kuma; [`migrate`]: the conversion of Kuma's files
//! - [`process`]: a control plane as a process, and its REST API; [`federation`]: a global one with zones
//! - [`sidecar`]: a simulated sidecar, built from [`bootstrap`], [`envoy`] (the xDS state) and [`references`]
//! - [`sidecars`]: all simulated sidecars of a zone
//! - [`topology`]: the services and sidecars of the simulated zone, and which services each sidecar calls; [`zone`]: a simulated zone
//! - [`grpc`]: connections; [`descriptors`]: checks the limit of open files
//!
//! The simulated clients use CPU on the same machine. The reports show how much.
pub mod balancing;
pub mod bootstrap;
mod callgrind;
pub mod calls;
pub mod clouds;
pub mod cost;
pub mod descriptors;
mod earlier;
pub mod envoy;
pub mod federation;
pub mod growth;
pub mod grpc;
pub mod large;
pub mod migrate;
pub mod module;
pub mod process;
pub mod proxies;
pub mod references;
pub mod rollouts;
pub mod sidecar;
pub mod sidecars;
pub mod soak;
pub mod start;
pub mod topology;
pub mod traffic;
pub mod watchers;
pub mod zone;
pub mod zones;

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use ursa_harness::clouds::TestMeshPaths;
use ursa_harness::mesh::programs::fresh_folder;
use ursa_harness::report::ScenarioReport;

/// The folders that a benchmark uses.
#[derive(Clone, Debug)]
pub struct ScaleBenchPaths {
    /// Folder for reports and data.
    pub out: PathBuf,
    /// Folder of the built programs.
    pub bin: PathBuf,
}

/// The benchmark to run.
#[derive(Clone, Debug)]
pub enum ScaleBenchmark {
    /// A zone control plane with many sidecars ([`proxies`]).
    Proxies(proxies::ProxyBenchOptions),
    /// A global control plane with many zones ([`zones`]).
    Zones(zones::ZoneBenchOptions),
    /// Many clients that watch a list ([`watchers`]).
    Watchers(watchers::WatchBenchOptions),
    /// The cost of a change in a small and a large zone ([`growth`]).
    Growth(growth::GrowthBenchOptions),
    /// A storm of deploys in a small and a large zone ([`large::storm`]).
    Storm(large::storm::DeployStormBenchOptions),
    /// The comparison with Kuma ([`cost`]).
    Cost(cost::CostBenchOptions),
    /// The cost of a sidecar among many services ([`start`]).
    Start(start::StartupBenchOptions),
    /// The cost of many Pods for real proxies ([`large`]).
    Large(large::LargeZoneBenchOptions),
    /// The growth of memory and disk in a long run ([`soak`]).
    Soak(soak::SoakOptions),
    /// The cost of collecting call statistics ([`traffic`]).
    Traffic(traffic::TrafficBenchOptions),
    /// The cost of a cross-zone call ([`calls`]).
    Calls(calls::CallBenchOptions),
    /// The costs of the module for Envoy ([`module`]).
    Module(module::ModuleBenchOptions),
    /// Load balancers with slow and failing instances ([`balancing`]).
    Balancing(balancing::BalancingBenchOptions),
    /// The effect of network latency between nodes and zones ([`clouds`]).
    Clouds(clouds::MultiCloudBenchOptions),
    /// How well rollouts detect bad policies ([`rollouts`]).
    Rollouts(rollouts::RolloutBenchOptions),
    /// The time that the conversion of Kuma's files takes ([`migrate`]).
    Migrate,
}

impl ScaleBenchmark {
    /// The base name of the report files.
    fn name(&self) -> &'static str {
        match self {
            Self::Proxies(_) => "scale-proxies",
            Self::Zones(_) => "scale-zones",
            Self::Watchers(_) => "scale-watchers",
            Self::Growth(_) => "scale-growth",
            Self::Storm(_) => "scale-storm",
            Self::Cost(_) => "scale-cost",
            Self::Start(_) => "scale-start",
            Self::Large(_) => "scale-large",
            Self::Soak(_) => "scale-soak",
            Self::Traffic(_) => "scale-traffic",
            Self::Calls(_) => "scale-calls",
            Self::Module(_) => "scale-module",
            Self::Balancing(_) => "scale-balancing",
            Self::Clouds(_) => "scale-clouds",
            Self::Rollouts(_) => "scale-rollouts",
            Self::Migrate => "scale-migrate",
        }
    }

    /// The maximum number of concurrent connections.
    fn connections(&self) -> usize {
        let most = |counts: &[usize]| counts.iter().copied().max().unwrap_or_default();
        match self {
            Self::Proxies(options) => most(&options.proxies),
            Self::Zones(options) => most(&options.zones),
            Self::Watchers(options) => options.watchers,
            Self::Growth(_) => growth::LARGE,
            Self::Storm(options) => options.rate,
            Self::Cost(options) => 2 * options.proxies,
            Self::Start(_) | Self::Calls(_) | Self::Module(_) | Self::Clouds(_) | Self::Rollouts(_) | Self::Migrate => 1,
            Self::Balancing(_) => balancing::CONNECTIONS,
            Self::Large(_) => large::CONNECTIONS,
            Self::Soak(_) => soak::CONNECTIONS,
            Self::Traffic(options) => (2 * most(&options.proxies)).max(4 * most(&options.services)),
        }
    }
}

/// Runs a benchmark. Returns whether every check passed.
///
/// # Errors
/// If there are too few file descriptors, a program is missing, an address is in use, or a control plane fails.
pub async fn run(part: &ScaleBenchmark, places: &ScaleBenchPaths) -> anyhow::Result<bool> {
    descriptors::require(part.connections())?;
    let data = places.out.join(format!("{}-data", part.name()));
    let _lock = fresh_folder(&data)?;
    let mut report = ScenarioReport::new(part.name());
    report.about("cores", std::thread::available_parallelism().map_or(0, usize::from));
    report.about("debug_assertions", cfg!(debug_assertions));
    let done = match part {
        ScaleBenchmark::Proxies(options) => proxies::run(options, &places.bin, &data, &mut report).await,
        ScaleBenchmark::Zones(options) => zones::run(options, &places.bin, &data, &mut report).await,
        ScaleBenchmark::Watchers(options) => watchers::run(options, &places.bin, &data, &mut report).await,
        ScaleBenchmark::Growth(options) => Box::pin(growth::run(options, &places.bin, &data, &mut report)).await,
        ScaleBenchmark::Storm(options) => Box::pin(large::storm::run(options, &places.bin, &data, &mut report)).await,
        ScaleBenchmark::Cost(options) => cost::run(options, &places.bin, &data, &mut report).await,
        ScaleBenchmark::Start(options) => start::run(options, &places.bin, &data, &mut report).await,
        ScaleBenchmark::Large(options) => Box::pin(large::run(options, &places.bin, &data, &mut report)).await,
        ScaleBenchmark::Soak(options) => Box::pin(soak::run(options, &places.bin, &data, &mut report)).await,
        ScaleBenchmark::Calls(options) => Box::pin(calls::run(options, &places.bin, &data, &mut report)).await,
        ScaleBenchmark::Module(options) => module::run(options, &places.bin, &data, &mut report).await,
        ScaleBenchmark::Balancing(options) => balancing::run(options, &places.bin, &data, &mut report).await,
        ScaleBenchmark::Clouds(options) => clouds::run(options, &places.bin, &data, &mut report).await,
        ScaleBenchmark::Rollouts(options) => Box::pin(rollouts::run(options, &places.bin, &data, &mut report)).await,
        ScaleBenchmark::Migrate => migrate::run(&places.bin, &data, &mut report).await,
        ScaleBenchmark::Traffic(options) => Box::pin(traffic::run(options, &places.bin, &data, &mut report)).await,
    };
    if let Err(error) = &done {
        report.check("the run came to its end", false, format!("{error:#}"));
    }
    let (_, failed) = report.finish();
    let path = |ending: &str| places.out.join(format!("{}.{ending}", part.name()));
    report.write_json(&path("json"))?;
    report.write_summary(&path("txt"))?;
    // Keep logs and data if a check failed.
    if failed == 0 {
        std::fs::remove_dir_all(&data).with_context(|| format!("cannot remove {}", data.display()))?;
    } else {
        println!("logs and data are in {}", data.display());
    }
    Ok(failed == 0)
}

/// Creates the data folder of a mesh, and returns the mesh's absolute paths.
fn mesh_paths(bin: &Path, envoy: &Path, data: &Path) -> std::io::Result<TestMeshPaths> {
    std::fs::create_dir(data)?;
    let (bin, envoy, data) = (bin.canonicalize()?, envoy.canonicalize()?, data.canonicalize()?);
    Ok(TestMeshPaths { bin, envoy, data })
}

/// Runs `measure` on a new thread with its own runtime. Unlike the main thread, the new thread may switch to another network namespace.
async fn on_own_thread(
    report: &mut ScenarioReport,
    measure: impl AsyncFnOnce(&mut ScenarioReport) -> anyhow::Result<()> + Send + 'static,
) -> anyhow::Result<()> {
    let mut moved = std::mem::replace(report, ScenarioReport::quiet(""));
    let (sender, receiver) = tokio::sync::oneshot::channel();
    std::thread::Builder::new().spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let done = runtime.map(|runtime| runtime.block_on(Box::pin(measure(&mut moved))));
        drop(sender.send((moved, done)));
    })?;
    let (moved, done) = receiver.await.context("the benchmark panicked")?;
    *report = moved;
    done?
}
