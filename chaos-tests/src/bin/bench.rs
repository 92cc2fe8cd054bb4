//! The `bench` command. [`ursa_bench::store`] and [`ursa_bench::scale`] have the benchmarks. `make bench-store` and `make bench-scale`
//! build and run it.
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::{Args, Parser, Subcommand, ValueEnum};
use tokio::signal::unix::{SignalKind, signal};
use ursa_bench::scale::{self, balancing, calls, clouds, cost, growth, large, proxies, rollouts, soak, start, traffic, watchers, zones};
use ursa_bench::store::{StoreBenchOptions, StoreBenchmark, member, run};

/// Benchmarks the real programs on loopback, and compares them with the bare disk, etcd and Kuma.
#[derive(Debug, Parser)]
#[command(version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Benchmark the replicated store. Writes store.json and store.txt to the --out folder. Exits with 1 if a limit is exceeded
    Store(Store),
    /// Measure what many simulated sidecars and zones cost a control plane. Writes scale-*.json and .txt to the --out folder. Exits with 1 if a check
    /// fails
    Scale {
        #[command(subcommand)]
        part: Scale,
        /// Folder for the reports and the data
        #[arg(long, global = true, default_value = "target/bench", value_name = "DIR")]
        out: PathBuf,
        /// Folder of the built programs [default: the folder of this program]
        #[arg(long, global = true, value_name = "DIR")]
        bin: Option<PathBuf>,
    },
    /// Run one store member that generates its own load. `bench store` starts it
    #[command(hide = true)]
    Member {
        /// The member's configuration, as JSON
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
}

#[derive(Debug, Subcommand)]
enum Scale {
    /// Measure a zone control plane with many sidecars: joins, single changes and a restart
    Proxies {
        /// Numbers of sidecars, measured one after another
        #[arg(long, value_name = "N,N", value_delimiter = ',', default_values_t = [1000, 10_000])]
        proxies: Vec<usize>,
        /// Numbers of services that the sidecars belong to and call, measured one after another
        #[arg(long, value_name = "N,N", value_delimiter = ',', default_values_t = [5000])]
        services: Vec<usize>,
        /// Number of changes of each kind
        #[arg(long, value_name = "N", default_value_t = 5)]
        rounds: usize,
        /// Let every sidecar call ten services by name, and get them on demand. Otherwise each lists five
        #[arg(long)]
        by_name: bool,
        /// An Envoy binary. With it, a real ingress and two real sidecars run among the simulated ones
        #[arg(long, value_name = "FILE")]
        envoy: Option<PathBuf>,
    },
    /// Measure a global control plane with many zones: initial sync, single changes and a restart
    Zones {
        /// Numbers of zones, measured one after another
        #[arg(long, value_name = "N,N", value_delimiter = ',', default_values_t = [100, 1000])]
        zones: Vec<usize>,
        /// Number of policies that every zone receives
        #[arg(long, value_name = "N", default_value_t = 10_000)]
        policies: usize,
        /// Number of times that one policy is changed
        #[arg(long, value_name = "N", default_value_t = 100)]
        rounds: usize,
    },
    /// Measure a global control plane while many clients watch a list, and others send requests and changes
    Watchers {
        /// Number of watching clients
        #[arg(long, value_name = "N", default_value_t = 1000)]
        watchers: usize,
        /// Number of policies in the list
        #[arg(long, value_name = "N", default_value_t = 1000)]
        policies: usize,
        /// Requests per second
        #[arg(long, value_name = "N", default_value_t = 200)]
        requests: u32,
        /// Changes per second
        #[arg(long, value_name = "N", default_value_t = 5)]
        writes: u32,
        /// Duration in seconds
        #[arg(long, value_name = "S", default_value_t = 30)]
        seconds: u32,
    },
    /// Measure the memory, the start and the first calls of a real sidecar among 20, 1,000 and 5,000 services
    Start {
        /// The Envoy binary
        #[arg(long, value_name = "FILE", env = "ENVOY_BIN")]
        envoy: PathBuf,
    },
    /// Measure what the Pods of a large zone cost real sidecars and a real ingress
    Large {
        /// The Envoy binary
        #[arg(long, value_name = "FILE", env = "ENVOY_BIN")]
        envoy: PathBuf,
        /// Compare the sidecars with those of an earlier release, whose programs are in this folder
        #[arg(long, value_name = "FOLDER")]
        old: Option<PathBuf>,
    },
    /// Measure what Ursa's module for Envoy costs a call, a download and a sidecar
    Module {
        /// The Envoy binary
        #[arg(long, value_name = "FILE", env = "ENVOY_BIN")]
        envoy: PathBuf,
        /// Compare with the earlier programs in this folder [default: with the module turned off]
        #[arg(long, value_name = "FOLDER")]
        old: Option<PathBuf>,
    },
    /// Check that memory and disk level off while two zones get a month's changes, Pods and call reports in an hour
    Soak {
        /// The Envoy binary
        #[arg(long, value_name = "FILE", env = "ENVOY_BIN")]
        envoy: PathBuf,
        /// Duration in minutes. A shorter run has the same rates, and needs about 30 minutes to reach the limits that it sets
        #[arg(long, value_name = "N", default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=1440))]
        minutes: u64,
    },
    /// Measure the cost of a cross-zone call through three real Envoys
    Calls {
        /// The Envoy binary
        #[arg(long, value_name = "FILE", env = "ENVOY_BIN")]
        envoy: PathBuf,
        /// Also measure a mesh with this policy (YAML or JSON, written for the mesh `default`). Can be given up to 20 times
        #[arg(long, value_name = "FILE")]
        policy: Vec<PathBuf>,
        /// Number of one-second measurements of each mesh
        #[arg(long, value_name = "N", default_value_t = 10)]
        rounds: usize,
    },
    /// Compare load balancers when an instance is slow or fails, and when all is well
    Balancing {
        /// The Envoy binary
        #[arg(long, value_name = "FILE", env = "ENVOY_BIN")]
        envoy: PathBuf,
        /// 1 puts the callers into the zone of the service, and 2 into another zone
        #[arg(long, value_name = "N,N", value_delimiter = ',', default_values_t = [1, 2], value_parser = clap::value_parser!(u8).range(1..=2))]
        zones: Vec<u8>,
        /// Numbers of calling sidecars
        #[arg(long, value_name = "N,N", value_delimiter = ',', default_values_t = [1, 20], value_parser = clap::value_parser!(u8).range(1..=100))]
        callers: Vec<u8>,
        /// The scenarios, such as slow,failing [default: all]
        #[arg(long, value_name = "NAME,NAME", value_delimiter = ',')]
        scenarios: Option<Vec<balancing::BalancingScenario>>,
    },
    /// Measure writes, fail-over and calls over links with a long round trip, as ratios to the bare link
    Clouds {
        /// The Envoy binary
        #[arg(long, value_name = "FILE", env = "ENVOY_BIN")]
        envoy: PathBuf,
        /// Round trips in milliseconds, measured one after another
        #[arg(long, value_name = "MS,MS", value_delimiter = ',', default_values_t = [20, 80, 280])]
        round_trips: Vec<u64>,
    },
    /// Measure how well rollouts tell bad policies from good ones, with real Envoys in three zones
    Rollouts {
        /// The Envoy binary
        #[arg(long, value_name = "FILE", env = "ENVOY_BIN")]
        envoy: PathBuf,
        /// Number of bad policies. They cycle through eight kinds
        #[arg(long, value_name = "N", default_value_t = 60)]
        bad: usize,
        /// Number of good policies
        #[arg(long, value_name = "N", default_value_t = 60)]
        good: usize,
        /// Number of services whose rollouts run at the same time, at most 8. They speak HTTP, gRPC and TCP in turn
        #[arg(long, value_name = "N", default_value_t = 6)]
        services: usize,
        /// Bake time of each wave, in seconds
        #[arg(long, value_name = "N", default_value_t = 10)]
        bake: u64,
    },
    /// Measure the cost of counting calls, at a real sidecar and at a zone control plane with many simulated sidecars
    Traffic {
        /// The Envoy binary
        #[arg(long, value_name = "FILE", env = "ENVOY_BIN")]
        envoy: PathBuf,
        /// Numbers of services that the real sidecar calls, measured one after another; 0 for none
        #[arg(long, value_name = "N,N", value_delimiter = ',', default_values_t = [20, 1000])]
        services: Vec<usize>,
        /// Numbers of simulated sidecars, measured one after another; 0 for none
        #[arg(long, value_name = "N,N", value_delimiter = ',', default_values_t = [100, 10_000])]
        proxies: Vec<usize>,
        /// Duration of each measurement, in seconds
        #[arg(long, value_name = "S", default_value_t = 60)]
        seconds: u64,
        /// Seconds for which calls are counted around a restart of the zone control plane
        #[arg(long, value_name = "S", default_value_t = 600)]
        counted: u64,
    },
    /// Check that one change builds and sends no more with 400 sidecars than with 40, and compare real proxies among 20 and 2,000 services
    Growth {
        /// An Envoy binary [default: no real proxy is measured]
        #[arg(long, value_name = "FILE", env = "ENVOY_BIN")]
        envoy: Option<PathBuf>,
        /// Leave out the relay and the gateway, use at most 200 services, and check no times
        #[arg(long)]
        quick: bool,
    },
    /// Compare how fast callers get the changes of a storm of deploys, in a zone of 20 services and in a large one
    Storm {
        /// The Envoy binary
        #[arg(long, value_name = "FILE", env = "ENVOY_BIN")]
        envoy: PathBuf,
        /// Services of the large zone, each with two Pods
        #[arg(long, value_name = "N", default_value_t = 5000, value_parser = clap::value_parser!(u16).range(20..=30_000))]
        services: u16,
        /// Pods that come in each second; as many go
        #[arg(long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u16).range(1..=500))]
        rate: u16,
        /// Duration of the storm in each zone
        #[arg(long, value_name = "S", default_value_t = 300, value_parser = clap::value_parser!(u16).range(1..))]
        seconds: u16,
    },
    /// Compare the times that `ursactl migrate` takes for 500 and for 5,000 services
    Migrate,
    /// Compare Ursa with Kuma, with a global control plane and two zones: joins, CPU time, memory and policy propagation
    Cost {
        /// Kuma's control plane program; its servers listen on all addresses of the machine [default: only Ursa is measured]
        #[arg(long, value_name = "KUMA-CP")]
        kuma: Option<PathBuf>,
        /// Also measure an earlier release, whose release build is in this folder
        #[arg(long, value_name = "FOLDER")]
        old: Option<PathBuf>,
        /// Number of times that each system is started and measured
        #[arg(long, value_name = "N", default_value_t = 3)]
        rounds: usize,
        /// Number of policy changes in each round
        #[arg(long, value_name = "N", default_value_t = 100)]
        changes: usize,
        /// Sidecars in each zone
        #[arg(long, value_name = "N", default_value_t = 3)]
        proxies: usize,
        /// Give Ursa's global control plane three nodes
        #[arg(long)]
        three_nodes: bool,
        /// An Envoy binary. With it, Envoy's start with up to 200 services is measured too
        #[arg(long, value_name = "FILE")]
        envoy: Option<PathBuf>,
    },
}

#[derive(Debug, Args)]
struct Store {
    /// Folder for the reports and the data. The benchmark measures the disk of this folder
    #[arg(long, default_value = "target/bench", value_name = "DIR")]
    out: PathBuf,
    /// Folder of the built programs [default: the folder of this program]
    #[arg(long, value_name = "DIR")]
    bin: Option<PathBuf>,
    /// Numbers of clients
    #[arg(long, value_name = "N,N", value_delimiter = ',', default_values_t = [1, 16, 64, 256])]
    clients: Vec<usize>,
    /// Duration of one time slice, in seconds. The systems take turns, slice by slice
    #[arg(long, value_name = "S", default_value_t = 3)]
    seconds: u64,
    /// Number of slices per system for each row of the report
    #[arg(long, value_name = "N", default_value_t = 5)]
    rounds: u32,
    /// Number of times that the leader is killed
    #[arg(long, value_name = "N", default_value_t = 100)]
    kills: u32,
    /// Number of resources for the memory and restart measurements
    #[arg(long, value_name = "N", default_value_t = 100_000)]
    resources: u64,
    /// Parts to run [default: all except limit, which needs 10 GiB of memory and 30 GiB of disk]
    #[arg(long, value_enum, value_name = "PART,PART", value_delimiter = ',')]
    parts: Vec<Parts>,
    /// Do not measure etcd
    #[arg(long)]
    no_peer: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Parts {
    Syncs,
    Writes,
    Reads,
    Failover,
    Restart,
    Limit,
}

impl From<Parts> for StoreBenchmark {
    fn from(part: Parts) -> Self {
        match part {
            Parts::Syncs => Self::Syncs,
            Parts::Writes => Self::Writes,
            Parts::Reads => Self::Reads,
            Parts::Failover => Self::Failover,
            Parts::Restart => Self::Restart,
            Parts::Limit => Self::Limit,
        }
    }
}

/// The allocator that Ursa's programs use. The benchmark program uses it too, because its subcommand `bench member` is itself measured.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[tokio::main]
async fn main() -> ExitCode {
    let done = match Cli::parse().command {
        Command::Store(arguments) => until_signal(Box::pin(store(arguments))).await,
        Command::Scale { part, out, bin } => until_signal(Box::pin(scale(part, out, bin))).await,
        Command::Member { config } => member::run(&config).await.map(|()| true),
    };
    match done {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            // Print the error without the backtrace that anyhow adds. The message says what to do.
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Runs `work` until it finishes, or until Ctrl-C or SIGTERM. A signal also stops the programs that `work` started.
async fn until_signal(work: impl Future<Output = anyhow::Result<bool>>) -> anyhow::Result<bool> {
    let (mut interrupted, mut terminated) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    tokio::select! {
        done = work => done,
        _got = interrupted.recv() => anyhow::bail!("interrupted, without a report"),
        _got = terminated.recv() => anyhow::bail!("terminated, without a report"),
    }
}

/// Returns the folder of the built programs: `asked`, or else the folder of this program.
fn programs(asked: Option<PathBuf>) -> anyhow::Result<PathBuf> {
    let here = std::env::current_exe().context("cannot find the path of this program")?;
    asked
        .or_else(|| Some(here.parent()?.to_owned()))
        .context("cannot find the folder of the programs: use --bin")
}

async fn scale(part: Scale, out: PathBuf, bin: Option<PathBuf>) -> anyhow::Result<bool> {
    let at_least_one = |counts: Vec<usize>| counts.into_iter().map(|count| count.max(1)).collect();
    let part = match part {
        Scale::Proxies {
            proxies,
            services,
            rounds,
            by_name,
            envoy,
        } => scale::ScaleBenchmark::Proxies(proxies::ProxyBenchOptions {
            proxies: at_least_one(proxies),
            services,
            rounds: rounds.max(1),
            by_name,
            envoy,
        }),
        Scale::Zones { zones, policies, rounds } => scale::ScaleBenchmark::Zones(zones::ZoneBenchOptions {
            zones: at_least_one(zones),
            policies: policies.max(1),
            rounds: rounds.max(1),
        }),
        Scale::Watchers {
            watchers,
            policies,
            requests,
            writes,
            seconds,
        } => scale::ScaleBenchmark::Watchers(watchers::WatchBenchOptions {
            watchers: watchers.clamp(1, 10_000),
            policies: policies.clamp(2, 100_000),
            requests: requests.clamp(1, 10_000),
            writes: writes.clamp(1, 1000),
            seconds: seconds.clamp(1, 3600),
        }),
        Scale::Start { envoy } => scale::ScaleBenchmark::Start(start::StartupBenchOptions {
            services: vec![20, 1000, 5000],
            envoy,
        }),
        Scale::Large { envoy, old } => scale::ScaleBenchmark::Large(large::LargeZoneBenchOptions { envoy, old }),
        Scale::Module { envoy, old } => scale::ScaleBenchmark::Module(scale::module::ModuleBenchOptions { envoy, old }),
        Scale::Soak { envoy, minutes } => scale::ScaleBenchmark::Soak(soak::SoakOptions {
            envoy,
            duration: Duration::from_secs(60 * minutes),
        }),
        Scale::Calls { envoy, policy, rounds } => scale::ScaleBenchmark::Calls(calls::CallBenchOptions {
            envoy,
            policies: policy,
            rounds: rounds.clamp(1, 1000),
        }),
        Scale::Balancing {
            envoy,
            zones,
            callers,
            scenarios,
        } => scale::ScaleBenchmark::Balancing(balancing::BalancingBenchOptions {
            envoy,
            zones,
            callers,
            scenarios: scenarios.unwrap_or_else(|| balancing::BalancingScenario::ALL.into()),
        }),
        Scale::Clouds { envoy, round_trips } => scale::ScaleBenchmark::Clouds(clouds::MultiCloudBenchOptions {
            envoy,
            round_trips: round_trips.into_iter().map(Duration::from_millis).collect(),
        }),
        Scale::Rollouts {
            envoy,
            bad,
            good,
            services,
            bake,
        } => scale::ScaleBenchmark::Rollouts(rollouts::RolloutBenchOptions {
            envoy,
            bad,
            good,
            services: services.clamp(1, 8),
            bake: bake.clamp(5, 3600),
        }),
        Scale::Traffic {
            envoy,
            services,
            proxies,
            seconds,
            counted,
        } => scale::ScaleBenchmark::Traffic(traffic::TrafficBenchOptions {
            envoy,
            services: services
                .into_iter()
                .filter(|count| *count > 0)
                .map(|count| count.min(1000))
                .collect(),
            proxies: proxies.into_iter().filter(|count| *count > 0).collect(),
            measured: Duration::from_secs(seconds.clamp(1, 600)),
            counted: Duration::from_secs(counted.clamp(1, 1800)),
        }),
        Scale::Migrate => scale::ScaleBenchmark::Migrate,
        Scale::Growth { envoy, quick } => scale::ScaleBenchmark::Growth(growth::GrowthBenchOptions { envoy, is_quick: quick }),
        Scale::Storm {
            envoy,
            services,
            rate,
            seconds,
        } => scale::ScaleBenchmark::Storm(large::storm::DeployStormBenchOptions {
            envoy,
            services: services.into(),
            rate: rate.into(),
            seconds: seconds.into(),
        }),
        Scale::Cost {
            kuma,
            old,
            rounds,
            changes,
            proxies,
            three_nodes,
            envoy,
        } => scale::ScaleBenchmark::Cost(cost::CostBenchOptions {
            kuma,
            old,
            rounds: rounds.max(1),
            changes: changes.max(1),
            proxies: proxies.max(1),
            replicated: three_nodes,
            envoy,
        }),
    };
    let bin = programs(bin)?;
    scale::run(&part, &scale::ScaleBenchPaths { out, bin }).await
}

async fn store(arguments: Store) -> anyhow::Result<bool> {
    let bin = programs(arguments.bin)?;
    let usual = || Parts::value_variants().iter().copied().filter(|part| !matches!(part, Parts::Limit));
    let parts = if arguments.parts.is_empty() {
        usual().collect()
    } else {
        arguments.parts
    };
    let options = StoreBenchOptions {
        out: arguments.out,
        bin,
        clients: arguments.clients.into_iter().map(|clients| clients.clamp(1, 4096)).collect(),
        slice: Duration::from_secs(arguments.seconds.clamp(1, 600)),
        rounds: arguments.rounds.max(1),
        kills: arguments.kills,
        resources: arguments.resources.max(1),
        parts: parts.into_iter().map(StoreBenchmark::from).collect(),
        peer: !arguments.no_peer,
    };
    run(&options).await
}
