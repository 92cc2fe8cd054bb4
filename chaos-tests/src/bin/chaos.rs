//! The `chaos` command. [`ursa_chaos::scenarios`] has the scenarios. `make chaos SCENARIO=name` builds and runs it.
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::{Args, Parser, Subcommand};
use futures::FutureExt as _;
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;
use ursa_chaos::check;
use ursa_chaos::check::target::RestApiAddress;
use ursa_chaos::scenarios::{ChaosScenario, SCENARIOS, ScenarioSettings, chosen, run};
use ursa_chaos::{differential, outages, stress, together};
use ursa_harness::mesh::DemoOptions;
use ursa_harness::report::page;

/// Runs scenarios in which nodes, zones, disks and networks fail under constant traffic, with real programs and real Envoys on loopback.
#[derive(Debug, Parser)]
#[command(version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the scenarios
    List,
    /// Run the named scenarios, or all of them. Writes each report to OUT/NAME, and a summary to OUT/report.html and OUT/report.json. Exits with 1 if
    /// a check fails
    Run(Run),
    /// Check a running installation through its REST API, with or without faults that you cause. Writes and reads in a temporary mesh. Exits with 1
    /// if a check fails
    Check(Check),
    /// Test the features together: take random steps in one real mesh, and compare real calls with a model, `why`, plans and restarts.
    /// Exits with 1 if a judge disagrees
    Together(Together),
    /// Disturb a chain of busy services, with the mesh and without. Exits with 1 if the mesh makes the outage worse
    Stress(stress::StressOptions),
    /// Stop applications, machines and proxies while control planes are down. Exits with 1 if a call fails
    Outages(outages::OutageMatrixOptions),
    /// Make the same calls with the mesh and without, with real clients and servers. Exits with 1 if the manual lacks a difference
    Differential(differential::DifferentialOptions),
}

#[derive(Debug, Args)]
struct Together {
    /// Seed of the steps [default: random, printed at the start]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Number of steps [default: 100, or no limit with --duration]
    #[arg(long, value_name = "N")]
    steps: Option<usize>,
    /// Take these kinds of steps first, such as Restore,Gates. A wrong name lists all
    #[arg(long, value_name = "STEP,STEP", value_delimiter = ',')]
    begin_with: Vec<together::RandomStepKind>,
    /// Begin no step after this time, such as 15m or 1h
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    duration: Option<Duration>,
    /// Do not wait at the end, for up to four minutes, until `ursactl check` has no warning
    #[arg(long)]
    skip_recovery: bool,
    /// The Envoy binary
    #[arg(long, env = "ENVOY_BIN", value_name = "PATH")]
    envoy: PathBuf,
    /// Folder for data and logs
    #[arg(long, default_value = "target/together", value_name = "DIR")]
    out: PathBuf,
    /// Folder of the built programs [default: the folder of this program]
    #[arg(long, value_name = "DIR")]
    bin: Option<PathBuf>,
}

impl Together {
    fn run(self) -> anyhow::Result<bool> {
        together::run(&together::RandomTestOptions {
            seed: self.seed.unwrap_or_else(random_seed),
            steps: self.steps.unwrap_or(if self.duration.is_some() { usize::MAX } else { 100 }),
            duration: self.duration,
            begin_with: self.begin_with,
            recover: !self.skip_recovery,
            bin: programs_folder(self.bin)?,
            envoy: self.envoy,
            out: self.out,
        })
    }
}

fn random_seed() -> u64 {
    u64::from(uuid::Uuid::new_v4().as_fields().0)
}

/// Returns `given`, or else the folder of this program.
fn programs_folder(given: Option<PathBuf>) -> anyhow::Result<PathBuf> {
    let here = std::env::current_exe().context("cannot find the path of this program")?;
    let folder = given.or_else(|| Some(here.parent()?.to_owned()));
    folder.context("cannot find the folder of the programs: use --bin")
}

#[derive(Debug, Args)]
struct Check {
    /// REST API of a node, https://HOST[:PORT]. Repeat it for each node
    #[arg(long = "address", required = true, value_name = "URL")]
    addresses: Vec<RestApiAddress>,
    /// The CA of the servers' certificates
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// A file with an administrator's token
    #[arg(long, value_name = "FILE")]
    token_file: PathBuf,
    /// Duration of the check, such as 60s or 15m
    #[arg(long, default_value = "60s", value_name = "TIME", value_parser = humantime::parse_duration)]
    duration: Duration,
    /// Name of the temporary mesh [default: chaos-check- and a random suffix]
    #[arg(long, value_name = "NAME")]
    mesh: Option<String>,
    /// Operations per second of each of six clients
    #[arg(long, default_value_t = 20, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
    rate: u32,
    /// Fail if no write is acknowledged for this long [default: the pause is only reported]
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    longest_pause: Option<Duration>,
    /// Folder for report.json and report.html
    #[arg(long, default_value = "target/chaos-check", value_name = "DIR")]
    out: PathBuf,
    /// Run the check. Without this flag, only print the plan
    #[arg(long)]
    yes: bool,
}

impl Check {
    fn options(self) -> check::LiveCheckOptions {
        let chance = || format!("chaos-check-{:08x}", uuid::Uuid::new_v4().as_fields().0);
        check::LiveCheckOptions {
            addresses: self.addresses,
            ca_file: self.ca_file,
            token_file: self.token_file,
            duration: self.duration,
            mesh: self.mesh.unwrap_or_else(chance),
            rate: self.rate,
            longest_pause: self.longest_pause,
            out: self.out,
            yes: self.yes,
            quiet: false,
        }
    }
}

#[derive(Debug, Args)]
struct Run {
    /// Scenario names from `chaos list` [default: all]
    names: Vec<String>,
    /// Number of times that the fault is repeated [default: depends on the scenario]
    #[arg(long, value_name = "N")]
    rounds: Option<u32>,
    /// Seed of the random choices [default: random, shown in the report]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Multiply time limits by this factor, for a slow or busy machine. The demo's own limits do not change
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100))]
    slack: u32,
    /// Duration of `soak`, such as 90s, 15m or 2h [default: until its rounds are done]
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    duration: Option<Duration>,
    /// Nodes of the global control plane, 1 or 3 [default: what the scenario needs]
    #[arg(long, value_name = "N", value_parser = nodes)]
    nodes: Option<u8>,
    /// The Envoy binary
    #[arg(long, env = "ENVOY_BIN", value_name = "PATH")]
    envoy: PathBuf,
    /// Folder for the reports, data and logs
    #[arg(long, default_value = "target/chaos", value_name = "DIR")]
    out: PathBuf,
    /// Folder of the resource files
    #[arg(long, default_value = "deploy/demo", value_name = "DIR")]
    resources: PathBuf,
    /// Folder of the built programs [default: the folder of this program]
    #[arg(long, value_name = "DIR")]
    bin: Option<PathBuf>,
}

/// Parses a node count: 1, or 3 for a group that survives the loss of one node.
fn nodes(text: &str) -> Result<u8, String> {
    match text {
        "1" => Ok(1),
        "3" => Ok(3),
        _ => Err("1 or 3".into()),
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    let done = match Cli::parse().command {
        Command::List => {
            for scenario in SCENARIOS {
                let takes = scenario.takes(scenario.rounds).as_secs();
                println!(
                    "{:<18} {} ({} by default, about {takes} s)",
                    scenario.name, scenario.about, scenario.rounds
                );
            }
            return ExitCode::SUCCESS;
        }
        Command::Run(arguments) => chaos(arguments).await,
        Command::Check(arguments) => check(arguments).await,
        Command::Differential(options) => {
            programs_folder(options.bin.clone()).and_then(|bin| differential::run(&options, options.seed.unwrap_or_else(random_seed), &bin))
        }
        Command::Stress(options) => programs_folder(options.bin.clone()).and_then(|bin| stress::run(&options, &bin)),
        Command::Outages(options) => programs_folder(options.bin.clone()).and_then(|bin| outages::run(&options, &bin)),
        Command::Together(arguments) => arguments.run(),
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

async fn check(arguments: Check) -> anyhow::Result<bool> {
    // Ctrl-C stops the writes. The results are still checked, and the temporary mesh is removed.
    let (mut interrupted, mut terminated) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let stop = async {
        tokio::select! {
            _got = interrupted.recv() => {}
            _got = terminated.recv() => {}
        }
    };
    let options = arguments.options();
    let passed = check::run(&options, stop).await?;
    println!("page: {}", options.out.join("report.html").display());
    Ok(passed)
}

fn minutes(time: Duration) -> String {
    format!("{}:{:02} min", time.as_secs() / 60, time.as_secs() % 60)
}

async fn chaos(arguments: Run) -> anyhow::Result<bool> {
    let scenarios = chosen(&arguments.names)?;
    let bin = programs_folder(arguments.bin.clone())?;
    let seed = arguments.seed.unwrap_or_else(random_seed);
    // Ctrl-C stops the current scenario gracefully and skips the remaining ones.
    let (mut interrupted, mut terminated) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let (mut reports, mut passed) = (Vec::new(), true);
    let rounds = |scenario: &ChaosScenario| arguments.rounds.unwrap_or(scenario.rounds).max(1);
    let takes = |scenario: &&ChaosScenario| match (scenario.name, arguments.duration) {
        ("soak", Some(lasts)) => lasts,
        _ => scenario.takes(rounds(scenario)),
    };
    let (began, many) = (Instant::now(), scenarios.len());
    let all: Duration = scenarios.iter().map(takes).sum();
    println!("{many} scenarios, about {} on an idle machine", minutes(all));
    for (nth, scenario) in (1..).zip(scenarios) {
        let settings = ScenarioSettings {
            rounds: rounds(scenario),
            seed,
            slack: arguments.slack,
            lasts: arguments.duration,
        };
        let options = DemoOptions {
            out: arguments.out.join(scenario.name),
            resources: arguments.resources.clone(),
            bin: bin.clone(),
            envoy: arguments.envoy.clone(),
            check: true,
            nodes: arguments.nodes.unwrap_or(3),
            changes: 0,
            kills: settings.rounds,
            slack: settings.slack,
        };
        println!(
            "\n=== {nth} of {many}, {} of about {}: {} --rounds {} --seed {seed}, about {}",
            minutes(began.elapsed()),
            minutes(all),
            scenario.name,
            settings.rounds,
            minutes(takes(&scenario))
        );
        passed &= run(scenario, &settings, &options).await?;
        let report = std::fs::read(options.out.join("report.json")).ok();
        let report: Option<Value> = report.and_then(|bytes| serde_json::from_slice(&bytes).ok());
        reports.push(report.unwrap_or_else(|| json!({"title": scenario.name})));
        if interrupted.recv().now_or_never().is_some() || terminated.recv().now_or_never().is_some() {
            break;
        }
    }
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let about = json!({"seed": seed, "took": minutes(began.elapsed()), "expected": minutes(all), "slack": arguments.slack, "cores": cores, "version": env!("CARGO_PKG_VERSION")});
    page::write(&arguments.out, &about, &reports)?;
    let (fine, failed) = page::result(&reports);
    println!(
        "\n{} scenarios, seed {seed}: {fine} checks passed, {failed} failed; page: {}",
        reports.len(),
        arguments.out.join("report.html").display()
    );
    Ok(passed)
}
