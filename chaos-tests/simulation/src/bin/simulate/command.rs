//! `simulate` runs the real store with simulated time, network and disks, once for each random seed. For a failed seed, it prints the
//! verdict of each oracle, the last part of the trace, and the command that repeats the run. The exit code is 1 if any seed failed.
use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use ursa_simulation::children::SimulationBatch;
use ursa_simulation::recorder::SimulationCounters;
use ursa_simulation::run::{self, SimulationOptions, SimulationReport};

/// The real store on simulated time, network and disks.
#[derive(Debug, Parser)]
#[command(name = "simulate")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Runs many seeds, until one fails.
    Seeds(Seeds),
    /// Runs one seed and prints its whole trace.
    One(One),
    /// Runs an hour without faults: there must be no election, and all other rules hold as well.
    Quiet(Quiet),
    /// Runs every seeded defect (or those named) until an oracle catches it, and prints which one did at which seed. Needs the feature
    /// `defects`.
    Defects(Defects),
}

#[derive(Debug, Args)]
struct Seeds {
    /// Number of seeds.
    #[arg(long, default_value_t = 200)]
    seeds: u64,
    /// First seed.
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// Seeds that run at the same time. Default: one per processor.
    #[arg(long)]
    jobs: Option<usize>,
    /// Simulated seconds during which faults are injected, per seed.
    #[arg(long, default_value_t = 12)]
    seconds: u64,
    /// Lines of the trace to print for a seed that failed.
    #[arg(long, default_value_t = 60)]
    lines: usize,
    /// Continue after a seed that failed.
    #[arg(long)]
    keep_going: bool,
}

#[derive(Debug, Args)]
struct Quiet {
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Simulated minutes.
    #[arg(long, default_value_t = 60)]
    minutes: u64,
}

#[derive(Debug, Args)]
struct Defects {
    /// Names of defects. Default: all.
    names: Vec<String>,
    /// Seeds to try at most for each defect.
    #[arg(long, default_value_t = 200)]
    seeds: u64,
    /// Seeds that run at the same time. Default: one per processor.
    #[arg(long)]
    jobs: Option<usize>,
    /// Simulated seconds during which faults are injected, per seed.
    #[arg(long, default_value_t = 12)]
    seconds: u64,
}

#[derive(Debug, Args)]
struct One {
    #[arg(long)]
    seed: u64,
    /// Run with this seeded defect. Needs the feature `defects`.
    #[arg(long)]
    defect: Option<String>,
    /// Simulated seconds during which faults are injected.
    #[arg(long, default_value_t = 12)]
    seconds: u64,
    /// Lines of the trace to print. Default: all.
    #[arg(long)]
    lines: Option<usize>,
    /// Print the report as JSON.
    #[arg(long)]
    json: bool,
    /// Print the store's log to standard error, with this filter. Example: `ursa_store=debug`.
    #[arg(long)]
    log: Option<String>,
}

/// Number of defects, at the start of the defect list, that the simulation must always catch because they are the most serious. A defect is
/// a bug that is put into the store on purpose, to test the simulation. At least 95 % of the whole list must be caught.
const WORST: usize = 10;

/// Runs the command that the arguments name.
pub fn run() -> ExitCode {
    let good = match Cli::parse().command {
        Command::Seeds(args) => seeds(&args),
        Command::One(args) => one(&args),
        Command::Quiet(args) => quiet(&args),
        Command::Defects(args) => defects(&args),
    };
    if good { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn one(args: &One) -> bool {
    if let Some(filter) = &args.log {
        let subscriber = tracing_subscriber::fmt().with_env_filter(filter).with_ansi(false);
        subscriber.without_time().with_writer(std::io::stderr).init();
    }
    if let Some(name) = &args.defect
        && let Err(reason) = defect::choose(name)
    {
        eprintln!("{reason}");
        return false;
    }
    let options = SimulationOptions {
        faults_for: Duration::from_secs(args.seconds),
        keep: args.lines.unwrap_or(usize::MAX),
        ..SimulationOptions::default()
    };
    let report = run::seed(args.seed, options);
    if args.json {
        match serde_json::to_string(&report) {
            Ok(json) => println!("{json}"),
            Err(error) => eprintln!("{error}"),
        }
        return report.is_good();
    }
    for line in &report.lines {
        println!("{line}");
    }
    print_verdict(&report);
    println!("trace {:016x}, {} events", report.hash, report.events);
    report.is_good()
}

fn quiet(args: &Quiet) -> bool {
    let options = SimulationOptions {
        faults_for: Duration::from_secs(args.minutes.saturating_mul(60)),
        quiet: true,
        ..SimulationOptions::default()
    };
    let report = run::seed(args.seed, options);
    print_verdict(&report);
    println!("{} simulated seconds, {} events", report.time.as_secs(), report.events);
    report.is_good()
}

fn seeds(args: &Seeds) -> bool {
    let seeds = args.from..args.from.saturating_add(args.seeds);
    let Some(batch) = batch(seeds, args.jobs, args.seconds, args.lines, None) else {
        return false;
    };
    let mut totals = Totals::default();
    batch.run(|report| {
        totals.take(&report);
        if report.is_good() {
            return true;
        }
        print_failure(&report, args);
        args.keep_going
    });
    println!("{totals}");
    totals.failed.is_empty()
}

/// Builds the batch that runs one simulation for each random seed in `seeds`, each in a child process of this program.
fn batch(seeds: std::ops::Range<u64>, jobs: Option<usize>, seconds: u64, keep: usize, defect: Option<String>) -> Option<SimulationBatch> {
    let processors = || std::thread::available_parallelism().ok().map(Into::into);
    let program = std::env::current_exe().inspect_err(|error| eprintln!("cannot tell where this program is: {error}"));
    Some(SimulationBatch {
        program: program.ok()?,
        seeds,
        jobs: jobs.or_else(processors).unwrap_or(1),
        options: SimulationOptions {
            faults_for: Duration::from_secs(seconds),
            keep,
            ..SimulationOptions::default()
        },
        defect,
    })
}

/// Tests the simulation itself. Enables each deliberate defect of the store in turn, and runs simulations until a check catches the defect.
/// Returns whether enough defects were caught.
fn defects(args: &Defects) -> bool {
    let all = match defect::chosen(&args.names) {
        Ok(all) => all,
        Err(reason) => {
            eprintln!("{reason}");
            return false;
        }
    };
    println!("{:<28} {:<14} {:>5}  description", "defect", "caught by", "seed");
    let mut missed = Vec::new();
    for (name, what) in &all {
        let Some(batch) = batch(1..1 + args.seeds, args.jobs, args.seconds, 1, Some((*name).to_owned())) else {
            return false;
        };
        match caught(&batch) {
            Some((seed, oracle)) => println!("{name:<28} {oracle:<14} {seed:>5}  {what}"),
            None => {
                missed.push(*name);
                println!("{name:<28} {:<14} {:>5}  {what}", "MISSED", args.seeds);
            }
        }
    }
    println!("{} of {} defects were caught", all.len() - missed.len(), all.len());
    // The first `WORST` defects would lose data in any run, so all must be caught. Some other defects need rare timing, so a few may be
    // missed.
    let worst = all.iter().take(WORST).any(|(name, _)| missed.contains(name));
    !worst && missed.len() * 20 <= all.len()
}

/// Returns the lowest random seed whose simulation fails with the deliberate defect and passes without it. Also returns the first oracle
/// that reported the failure. A seed whose run crashed or hung is returned only if no oracle caught the defect, because a crash says
/// nothing about the store's behaviour.
fn caught(batch: &SimulationBatch) -> Option<(u64, String)> {
    let sound = |seed: u64| {
        SimulationBatch {
            defect: None,
            ..batch.clone()
        }
        .one(seed)
        .is_good()
    };
    let (mut judged, mut ended) = (BTreeMap::new(), Vec::new());
    // When the batch stops, simulations that are already running still deliver their reports. So the lowest failing seed does not depend on
    // which simulation finishes first.
    batch.run(|report| {
        let Some(finding) = report.findings.first() else { return true };
        if finding.oracle == run::ENDS {
            ended.push(report.seed);
            return true;
        }
        let counts = sound(report.seed);
        if counts {
            judged.insert(report.seed, finding.oracle.clone());
        }
        !counts
    });
    ended.sort_unstable();
    let died = || ended.into_iter().find(|seed| sound(*seed)).map(|seed| (seed, run::ENDS.to_owned()));
    judged.pop_first().or_else(died)
}

#[cfg(feature = "defects")]
mod defect {
    use ursa_store::defects;

    pub fn choose(name: &str) -> Result<(), String> {
        defects::choose(defects::by_name(name).ok_or_else(|| unknown(name))?);
        Ok(())
    }

    /// Names and descriptions of the defects to run.
    pub fn chosen(names: &[String]) -> Result<Vec<(&'static str, &'static str)>, String> {
        if let Some(name) = names.iter().find(|name| defects::by_name(name).is_none()) {
            return Err(unknown(name));
        }
        let wanted = |name: &str| names.is_empty() || names.iter().any(|wanted| wanted == name);
        let all = defects::ALL.iter().filter(|(_, name, _)| wanted(name));
        Ok(all.map(|(_, name, what)| (*name, *what)).collect())
    }

    fn unknown(name: &str) -> String {
        let names: Vec<&str> = defects::ALL.iter().map(|(_, name, _)| *name).collect();
        format!("there is no defect {name}; there are: {}", names.join(", "))
    }
}

#[cfg(not(feature = "defects"))]
mod defect {
    const WAY_OUT: &str = "this program was built without defects: cargo build -p ursa-simulation --features defects";

    pub fn choose(_: &str) -> Result<(), String> {
        Err(WAY_OUT.to_owned())
    }

    pub fn chosen(_: &[String]) -> Result<Vec<(&'static str, &'static str)>, String> {
        Err(WAY_OUT.to_owned())
    }
}

/// The totals over the simulations of all random seeds.
#[derive(Debug, Default)]
struct Totals {
    seeds: u64,
    events: u64,
    simulated: Duration,
    done: SimulationCounters,
    failed: BTreeMap<u64, String>,
}

impl Totals {
    fn take(&mut self, report: &SimulationReport) {
        self.seeds += 1;
        self.events += report.events;
        self.simulated += report.time;
        self.done += report.done;
        if let Some(finding) = report.findings.first() {
            self.failed.insert(report.seed, finding.oracle.clone());
        }
        if self.seeds.is_multiple_of(100) {
            println!("{self}");
        }
    }
}

impl std::fmt::Display for Totals {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} seeds, {} failed, {} events in {:.0} simulated seconds\n  {}",
            self.seeds,
            self.failed.len(),
            self.events,
            self.simulated.as_secs_f64(),
            self.done
        )?;
        for (seed, oracle) in &self.failed {
            write!(f, "\n  seed {seed}: {oracle}")?;
        }
        Ok(())
    }
}

fn print_verdict(report: &SimulationReport) {
    for finding in &report.findings {
        println!("seed {}: {}: {}", report.seed, finding.oracle, finding.what);
    }
    if report.is_good() {
        println!("seed {}: every oracle is content; {:?}", report.seed, report.done);
    }
}

fn print_failure(report: &SimulationReport, args: &Seeds) {
    println!("--- seed {} failed; the last of its trace:", report.seed);
    for line in &report.lines {
        println!("{line}");
    }
    print_verdict(report);
    println!(
        "again, with all of its trace: simulate one --seed {} --seconds {}",
        report.seed, args.seconds
    );
}
