//! The `demo` command. [`ursa_demo`] has the steps. `make demo` builds and runs it.
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::Parser;
use ursa_demo::{files, manual, names, run, run_by_name, shop};
use ursa_harness::mesh::DemoOptions;

/// Starts a global control plane of three nodes, two zones, a frontend, a backend and a small shop with real Envoys on loopback, and shows what they do.
#[derive(Debug, Parser)]
#[command(version)]
struct Args {
    #[command(subcommand)]
    command: Option<Command>,
    /// Check every step, write report.json and stop. Exits with 1 if a check fails. Without this flag, the demo runs until Ctrl-C
    #[arg(long)]
    check: bool,
    /// Run the commands of the manual in this folder against the demo, and write report.json. Exits with 1 if a check fails
    #[arg(long, conflicts_with_all = ["check", "by_name"], value_name = "DIR")]
    manual: Option<PathBuf>,
    /// Show only calls by DNS name, in a separate network namespace
    #[arg(long)]
    by_name: bool,
    /// This process already runs in that network namespace
    #[arg(long, hide = true, requires = "by_name")]
    inside: bool,
    /// The Envoy binary [default: beside the programs, that of `make envoy`, or on the PATH]
    #[arg(long, env = "ENVOY_BIN", value_name = "PATH")]
    envoy: Option<PathBuf>,
    /// Folder for the report, data and logs
    #[arg(long, default_value = "target/demo", value_name = "DIR")]
    out: PathBuf,
    /// Folder of the resource files [default: deploy/demo, or else a built-in copy]
    #[arg(long, value_name = "DIR")]
    resources: Option<PathBuf>,
    /// Folder of the built programs [default: the folder of this program]
    #[arg(long, value_name = "DIR")]
    bin: Option<PathBuf>,
    /// Nodes of the global control plane: 1 or 3
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = nodes)]
    nodes: u8,
    /// Number of times that step 5 kills the leader
    #[arg(long, default_value_t = 5, value_name = "N")]
    kills: u32,
    /// Number of changes that step 4 measures
    #[arg(long, default_value_t = 200, value_name = "N")]
    changes: u32,
    /// Multiply time limits by this factor. Use 1 on an idle machine
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100))]
    slack: u32,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Break a service of the shop in the running demo
    Outage {
        /// Stop catalog in zone east, which fails over. Without this flag, pay answers with errors
        #[arg(long)]
        catalog: bool,
        /// Mend it again
        #[arg(long)]
        end: bool,
    },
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
    match demo(Args::parse()).await {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            // Print the error without the backtrace that anyhow adds. The message says what to do.
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn demo(args: Args) -> anyhow::Result<bool> {
    if let Some(Command::Outage { catalog, end }) = args.command {
        let outage = if catalog {
            shop::DemoOutage::Catalog
        } else {
            shop::DemoOutage::Pay
        };
        return shop::set_outage(outage, !end).await.map(|()| true);
    }
    if args.by_name && !args.inside {
        let arguments = std::env::args().skip(1).chain(["--inside".to_owned()]);
        // `exec` returns only if it fails.
        return Err(names::in_own_network(&arguments.collect::<Vec<_>>())?.exec().into());
    }
    let here = std::env::current_exe().context("cannot find the path of this program")?;
    let bin = args
        .bin
        .or_else(|| Some(here.parent()?.to_owned()))
        .context("cannot find the folder of the programs: use --bin")?;
    let options = DemoOptions {
        resources: args.resources.map_or_else(|| files::resources(&args.out), Ok)?,
        envoy: args.envoy.map_or_else(|| files::envoy(&bin), Ok)?,
        out: args.out,
        bin,
        check: args.check,
        nodes: args.nodes,
        changes: args.changes,
        kills: args.kills,
        slack: args.slack,
    };
    if let Some(folder) = args.manual {
        manual::run(&folder, &options).await
    } else if args.by_name {
        run_by_name(options).await
    } else {
        run(options).await
    }
}
