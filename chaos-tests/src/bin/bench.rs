//! `bench`: see [`ursa_chaos_tests::bench`] and [`ursa_chaos_tests::scale`]. `make bench-store` and `make bench-scale` build what it needs and start it.
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::{Args, Parser, Subcommand, ValueEnum};
use tokio::signal::unix::{SignalKind, signal};
use ursa_chaos_tests::bench::{Options, Part, member, run};
use ursa_chaos_tests::scale::{self, calls, cost, proxies, rollouts, traffic, watchers, zones};

/// Measurements with real programs on loopback, beside the bare disk and a peer.
#[derive(Debug, Parser)]
#[command(version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// The replicated store: store.json and store.txt go to OUT; exit 0 if every bar is met, else 1
    Store(Store),
    /// Many simulated sidecars and zones, and what they cost a control plane: scale-*.json and .txt go to OUT; exit 0 if every check passed, else 1
    Scale {
        #[command(subcommand)]
        part: Scale,
        /// Folder for the reports and the data
        #[arg(long, global = true, default_value = "target/bench", value_name = "DIR")]
        out: PathBuf,
        /// Folder of the built programs [default: where this one is]
        #[arg(long, global = true, value_name = "DIR")]
        bin: Option<PathBuf>,
    },
    /// One member of a group of stores that make their load themselves; `store` starts it
    #[command(hide = true)]
    Member {
        /// What it is, as JSON
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
}

#[derive(Debug, Subcommand)]
enum Scale {
    /// A zone control plane with many sidecars: joining, one change at a time, a restart
    Proxies {
        /// Numbers of sidecars, measured one after another
        #[arg(long, value_name = "N,N", value_delimiter = ',', default_values_t = [1000, 10_000])]
        proxies: Vec<usize>,
        /// Services that they belong to and call
        #[arg(long, value_name = "N", default_value_t = 5000)]
        services: usize,
        /// Changes of each kind
        #[arg(long, value_name = "N", default_value_t = 5)]
        rounds: usize,
        /// Every sidecar may call every service by its name; otherwise each names five
        #[arg(long)]
        by_name: bool,
    },
    /// A global control plane with many zones: first sets, one change at a time, a restart
    Zones {
        /// Numbers of zones, measured one after another
        #[arg(long, value_name = "N,N", value_delimiter = ',', default_values_t = [100, 1000])]
        zones: Vec<usize>,
        /// Policies that every zone gets
        #[arg(long, value_name = "N", default_value_t = 10_000)]
        policies: usize,
        /// Changes of one policy
        #[arg(long, value_name = "N", default_value_t = 100)]
        rounds: usize,
    },
    /// A global control plane with many clients that watch a list, beside requests and changes
    Watchers {
        /// Clients that watch
        #[arg(long, value_name = "N", default_value_t = 1000)]
        watchers: usize,
        /// Policies in the list
        #[arg(long, value_name = "N", default_value_t = 1000)]
        policies: usize,
        /// Requests in a second
        #[arg(long, value_name = "N", default_value_t = 200)]
        requests: u32,
        /// Changes in a second
        #[arg(long, value_name = "N", default_value_t = 5)]
        writes: u32,
        /// How long
        #[arg(long, value_name = "S", default_value_t = 30)]
        seconds: u32,
    },
    /// What a call from zone to zone costs, through three real Envoys
    Calls {
        /// The Envoy binary
        #[arg(long, value_name = "FILE", env = "ENVOY_BIN")]
        envoy: PathBuf,
        /// Also measure a mesh with this policy, YAML or JSON, of the mesh `default`; up to 20 times
        #[arg(long, value_name = "FILE")]
        policy: Vec<PathBuf>,
        /// How often each mesh is measured, for a second each time
        #[arg(long, value_name = "N", default_value_t = 10)]
        rounds: usize,
    },
    /// How well rollouts tell bad policies from good ones, with real Envoys in three zones
    Rollouts {
        /// The Envoy binary
        #[arg(long, value_name = "FILE", env = "ENVOY_BIN")]
        envoy: PathBuf,
        /// Bad policies, of eight sorts in turn
        #[arg(long, value_name = "N", default_value_t = 60)]
        bad: usize,
        /// Good policies
        #[arg(long, value_name = "N", default_value_t = 60)]
        good: usize,
        /// Services, whose rollouts run at the same time; at most 8
        #[arg(long, value_name = "N", default_value_t = 4)]
        services: usize,
        /// Seconds for which each wave is watched
        #[arg(long, value_name = "N", default_value_t = 10)]
        bake: u64,
    },
    /// What it costs to count calls: at a real sidecar, and at a zone control plane with many simulated ones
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
        /// How long each cost is measured
        #[arg(long, value_name = "S", default_value_t = 60)]
        seconds: u64,
        /// How long calls are counted around a restart of the zone control plane
        #[arg(long, value_name = "S", default_value_t = 600)]
        counted: u64,
    },
    /// The same single changes with 40 and with 400 sidecars: fails if more is built or sent because the zone is larger; at most a minute
    Growth,
    /// A global control plane and two zones: joins, processor time, memory, and how fast a policy reaches proxies, beside a Kuma
    Cost {
        /// Kuma's control plane program; its servers listen on all addresses of the machine [default: only Ursa is measured]
        #[arg(long, value_name = "KUMA-CP")]
        kuma: Option<PathBuf>,
        /// How often each is started and measured
        #[arg(long, value_name = "N", default_value_t = 3)]
        rounds: usize,
        /// Changes of a policy in each round
        #[arg(long, value_name = "N", default_value_t = 100)]
        changes: usize,
        /// Sidecars in each zone
        #[arg(long, value_name = "N", default_value_t = 3)]
        proxies: usize,
        /// Give Ursa's global control plane three nodes
        #[arg(long)]
        three_nodes: bool,
        /// An Envoy binary; its start with up to 200 services is measured too
        #[arg(long, value_name = "FILE")]
        envoy: Option<PathBuf>,
    },
}

#[derive(Debug, Args)]
struct Store {
    /// Folder for the reports and the data; the disk that it is on is measured
    #[arg(long, default_value = "target/bench", value_name = "DIR")]
    out: PathBuf,
    /// Folder of the built programs [default: where this one is]
    #[arg(long, value_name = "DIR")]
    bin: Option<PathBuf>,
    /// Numbers of clients
    #[arg(long, value_name = "N,N", value_delimiter = ',', default_values_t = [1, 16, 64, 256])]
    clients: Vec<usize>,
    /// Seconds of a slice
    #[arg(long, value_name = "S", default_value_t = 3)]
    seconds: u64,
    /// Slices of each system in a row
    #[arg(long, value_name = "N", default_value_t = 5)]
    rounds: u32,
    /// Kills of the leader
    #[arg(long, value_name = "N", default_value_t = 100)]
    kills: u32,
    /// Resources for memory and restart
    #[arg(long, value_name = "N", default_value_t = 100_000)]
    resources: u64,
    /// Which parts [default: all but limit, which takes 10 GiB of memory and 30 of disk]
    #[arg(long, value_enum, value_name = "PART,PART", value_delimiter = ',')]
    parts: Vec<Parts>,
    /// Without etcd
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

impl From<Parts> for Part {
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

/// As that of the programs that are measured: a member is one of them.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[tokio::main]
async fn main() -> ExitCode {
    let done = match Cli::parse().command {
        Command::Store(arguments) => until_told(Box::pin(store(arguments))).await,
        Command::Scale { part, out, bin } => until_told(Box::pin(scale(part, out, bin))).await,
        Command::Member { config } => member::run(&config).await.map(|()| true),
    };
    match done {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            // Without the backtrace that anyhow adds: the text says what to do.
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Measures until it is done, or until Ctrl-C or SIGTERM: then the programs that it started end as well.
async fn until_told(work: impl Future<Output = anyhow::Result<bool>>) -> anyhow::Result<bool> {
    let (mut interrupted, mut terminated) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    tokio::select! {
        done = work => done,
        _got = interrupted.recv() => anyhow::bail!("interrupted, without a report"),
        _got = terminated.recv() => anyhow::bail!("terminated, without a report"),
    }
}

/// The folder of the built programs: what was asked for, or where this one is.
fn programs(asked: Option<PathBuf>) -> anyhow::Result<PathBuf> {
    let here = std::env::current_exe().context("where is this program?")?;
    asked
        .or_else(|| Some(here.parent()?.to_owned()))
        .context("no folder of the programs")
}

async fn scale(part: Scale, out: PathBuf, bin: Option<PathBuf>) -> anyhow::Result<bool> {
    let at_least_one = |counts: Vec<usize>| counts.into_iter().map(|count| count.max(1)).collect();
    let part = match part {
        Scale::Proxies {
            proxies,
            services,
            rounds,
            by_name,
        } => scale::Part::Proxies(proxies::Options {
            proxies: at_least_one(proxies),
            services,
            rounds: rounds.max(1),
            by_name,
        }),
        Scale::Zones { zones, policies, rounds } => scale::Part::Zones(zones::Options {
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
        } => scale::Part::Watchers(watchers::Options {
            watchers: watchers.clamp(1, 10_000),
            policies: policies.clamp(2, 100_000),
            requests: requests.clamp(1, 10_000),
            writes: writes.clamp(1, 1000),
            seconds: seconds.clamp(1, 3600),
        }),
        Scale::Calls { envoy, policy, rounds } => scale::Part::Calls(calls::Options {
            envoy,
            policies: policy,
            rounds: rounds.clamp(1, 1000),
        }),
        Scale::Rollouts {
            envoy,
            bad,
            good,
            services,
            bake,
        } => scale::Part::Rollouts(rollouts::Options {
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
        } => scale::Part::Traffic(traffic::Options {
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
        Scale::Growth => scale::Part::Growth,
        Scale::Cost {
            kuma,
            rounds,
            changes,
            proxies,
            three_nodes,
            envoy,
        } => scale::Part::Cost(cost::Options {
            kuma,
            rounds: rounds.max(1),
            changes: changes.max(1),
            proxies: proxies.max(1),
            replicated: three_nodes,
            envoy,
        }),
    };
    let bin = programs(bin)?;
    scale::run(&part, &scale::Places { out, bin }).await
}

async fn store(arguments: Store) -> anyhow::Result<bool> {
    let bin = programs(arguments.bin)?;
    let usual = || Parts::value_variants().iter().copied().filter(|part| !matches!(part, Parts::Limit));
    let parts = if arguments.parts.is_empty() {
        usual().collect()
    } else {
        arguments.parts
    };
    let options = Options {
        out: arguments.out,
        bin,
        clients: arguments.clients.into_iter().map(|clients| clients.clamp(1, 4096)).collect(),
        slice: Duration::from_secs(arguments.seconds.clamp(1, 600)),
        rounds: arguments.rounds.max(1),
        kills: arguments.kills,
        resources: arguments.resources.max(1),
        parts: parts.into_iter().map(Part::from).collect(),
        peer: !arguments.no_peer,
    };
    run(&options).await
}
