//! The `fuzz` command. [`ursa_fuzz`] has the fuzzer. `make fuzz` builds and runs it.
use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, Subcommand};

mod parsers;
// The store's parsers import these modules from the crate root. See `parsers::store`.
use parsers::store::{defects, log};

/// Fuzzes the parsers of Ursa.
#[derive(Debug, Parser)]
#[command(version)]
struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Fuzz the named parsers, or all of them
    Search {
        #[arg(value_name = "PARSER", value_parser = parsers::names())]
        parsers: Vec<String>,
        /// Random seed. Runs with equal seeds try equal inputs
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// Total time for all parsers
        #[arg(long, default_value = "1m", value_parser = humantime::parse_duration)]
        duration: Duration,
        /// Folder for failing inputs
        #[arg(long, default_value = "target/fuzz", value_name = "DIR")]
        out: PathBuf,
    },
    /// Run a parser on one input, and print the result
    One {
        #[arg(value_parser = parsers::names())]
        parser: String,
        #[arg(long, value_name = "FILE")]
        input: PathBuf,
    },
    /// Fuzz one parser in this process. The last input stays in the file
    #[command(hide = true)]
    Many {
        #[arg(value_parser = parsers::names())]
        parser: String,
        #[arg(long)]
        seed: u64,
        #[arg(long, value_parser = humantime::parse_duration)]
        duration: Duration,
        #[arg(long, value_name = "FILE")]
        input: PathBuf,
    },
}

fn main() -> std::process::ExitCode {
    parsers::run(Args::parse().command)
}
