//! The program `zone-ingress`.
use std::process::ExitCode;

use clap::Parser;
use ursa_proxy::envoy::run_guarded;
use ursa_runtime::error::Chain;
use ursa_zone_ingress::{Cli, Command, run};

fn main() -> ExitCode {
    let error: Box<dyn std::error::Error> = match Cli::parse().command {
        Command::Run(args) => match run(&args) {
            Ok(status) => status.exit(),
            Err(error) => error.into(),
        },
        Command::Version => {
            println!("zone-ingress {}", ursa_runtime::version::TEXT);
            return ExitCode::SUCCESS;
        }
        // `run_guarded` replaces this process with Envoy, so it returns only if that fails.
        Command::EnvoyGuard(guarded) => run_guarded(&guarded).into(),
    };
    eprintln!("error: {}", Chain(error.as_ref()));
    ExitCode::FAILURE
}
