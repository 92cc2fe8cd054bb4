//! Measures the store's speed, and compares it with the bare disk and etcd on the same machine at the same time.
//!
//! The systems are measured in turn, in short slices, with the same values, TLS, durability and number of connections. The result is a report with
//! tables, checks and the raw figures; `docs/reference/benchmarks.md` explains it.
pub mod client;
pub mod cluster;
pub mod etcd_api;
pub mod failover;
pub mod limit;
pub mod load;
pub mod member;
pub mod probe;
pub mod reads;
pub mod restart;
pub mod syncs;
pub mod usage;
pub mod writes;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use cluster::{BenchCluster, StoreBenchPaths, SystemUnderTest};
use probe::DiskLatencyProbe;
use ursa_harness::mesh::programs::fresh_folder;
use ursa_harness::report::ScenarioReport;

/// Maximum factor by which the bare disk's median latency may vary while one row of the report is measured. If the latency varies more, the
/// row is not valid.
pub const RATIO_OF_VALID: f64 = 2.0;

/// The options of the store benchmark.
#[derive(Clone, Debug)]
pub struct StoreBenchOptions {
    /// Folder for reports and data.
    pub out: PathBuf,
    /// Folder of the built programs.
    pub bin: PathBuf,
    /// The numbers of concurrent clients to measure.
    pub clients: Vec<usize>,
    /// How long one system is measured before the next one takes its turn.
    pub slice: Duration,
    /// Number of time slices in which each system is measured, for each row of the report.
    pub rounds: u32,
    /// Number of times that the leader is killed.
    pub kills: u32,
    /// Number of resources for the memory and restart measurements.
    pub resources: u64,
    /// The parts to run.
    pub parts: Vec<StoreBenchmark>,
    /// Whether to measure etcd too.
    pub peer: bool,
}

/// A part of the store benchmark that can be selected to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreBenchmark {
    /// Counts the disk syncs with strace.
    Syncs,
    /// Writes.
    Writes,
    /// Linearizable reads.
    Reads,
    /// Kills the leader and measures the failover time.
    Failover,
    /// Memory and restart.
    Restart,
    /// The behaviour of a full store. This part needs gigabytes of memory and disk.
    Limit,
}

impl StoreBenchOptions {
    fn systems(&self, places: &StoreBenchPaths) -> Vec<SystemUnderTest> {
        let etcd = (self.peer && places.etcd.is_some()).then_some(SystemUnderTest::Etcd);
        [SystemUnderTest::Ursa].into_iter().chain(etcd).collect()
    }
}

/// The program of this name in one of the folders of PATH.
fn installed(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path).map(|dir| dir.join(name)).find(|file| file.is_file())
}

/// Runs the store benchmark. Returns whether every check passed.
///
/// # Errors
/// If a program is missing, an address is in use, or a member fails.
pub async fn run(options: &StoreBenchOptions) -> anyhow::Result<bool> {
    let data = options.out.join("data");
    let _lock = fresh_folder(&data)?;
    let absolute = |path: &Path| path.canonicalize().with_context(|| format!("cannot use {}", path.display()));
    let global_cp = options.bin.join("global-cp");
    anyhow::ensure!(global_cp.is_file(), "{} is missing: `make build` makes it", global_cp.display());
    let places = StoreBenchPaths {
        global_cp: absolute(&global_cp)?,
        etcd: installed("etcd"),
        strace: installed("strace"),
        data: absolute(&data)?,
        network: 40,
    };
    let mut report = ScenarioReport::new("bench-store");
    let done = parts(options, &places, &mut report).await;
    if let Err(error) = &done {
        report.check("the run came to its end", false, format!("{error:#}"));
    }
    let (_, failed) = report.finish();
    report.write_json(&options.out.join("store.json"))?;
    report.write_summary(&options.out.join("store.txt"))?;
    // Remove the gigabytes of data unless the run ended with an error. In that case they are kept with the logs, for analysis.
    if done.is_ok() {
        std::fs::remove_dir_all(&data).with_context(|| format!("cannot remove {}", data.display()))?;
    }
    done.map(|()| failed == 0)
}

async fn parts(options: &StoreBenchOptions, places: &StoreBenchPaths, report: &mut ScenarioReport) -> anyhow::Result<()> {
    report.step("What is measured");
    report.about("cores", std::thread::available_parallelism().map_or(0, usize::from));
    report.about("debug_assertions", cfg!(debug_assertions));
    report.about("value_bytes", load::VALUE);
    report.note("one machine for all: three members of each system, the clients, and whatever else runs; ratios count, not figures");
    report.note(match cfg!(debug_assertions) {
        true => "ursa is the build for demo and tests: optimised for short builds, with assertions and overflow checks; `make bench-store` measures another",
        false => "ursa is as it is installed: a release build, with overflow checks",
    });
    let asked = |part: StoreBenchmark| options.parts.contains(&part);
    if !options.peer || places.etcd.is_none() {
        report.skip(
            "the comparison with etcd",
            if options.peer {
                "`apt-get install etcd-server` installs it"
            } else {
                "leave out --no-peer"
            },
        );
    }
    if asked(StoreBenchmark::Syncs) && places.strace.is_none() {
        report.skip("the count of syncs", "it needs `apt-get install strace`");
    }
    let probe = DiskLatencyProbe::new(&places.data)?;
    let batches = if asked(StoreBenchmark::Syncs) && places.strace.is_some() {
        writes::sync_counts(options, places, report).await?
    } else {
        writes::WriteBatchingTable::new()
    };
    if asked(StoreBenchmark::Limit) {
        limit::run(places, report).await?;
    }
    if !options
        .parts
        .iter()
        .any(|part| !matches!(part, StoreBenchmark::Syncs | StoreBenchmark::Limit))
    {
        return Ok(());
    }
    let mut clusters = Vec::new();
    for system in options.systems(places) {
        clusters.push(BenchCluster::start(system, places, system.name(), false).await?);
    }
    if asked(StoreBenchmark::Writes) {
        let mut more = vec![BenchCluster::start(SystemUnderTest::Inside, places, SystemUnderTest::Inside.name(), false).await?];
        if options.clients.iter().any(|clients| *clients >= writes::MANY) && Path::new(cluster::MEMORY).is_dir() {
            more.push(BenchCluster::start(SystemUnderTest::Memory, places, SystemUnderTest::Memory.name(), false).await?);
        }
        let (ours, theirs) = clusters.split_at(1);
        let all: Vec<&BenchCluster> = ours.iter().chain(&more).chain(theirs).collect();
        writes::run_all(options, &all, &probe, &batches, report).await?;
    }
    if asked(StoreBenchmark::Reads) {
        reads::run_all(options, &clusters, report).await?;
    }
    if asked(StoreBenchmark::Failover) {
        failover::run_all(options, &clusters, report).await?;
    }
    if asked(StoreBenchmark::Restart) {
        restart::run_all(options, &clusters, report).await?;
    }
    Ok(())
}
