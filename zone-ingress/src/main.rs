//! The program `zone-ingress`.
use std::process::ExitCode;

use clap::Parser;
use ursa_proxy::envoy::run_guarded;
use ursa_runtime::error::ErrorChain;
use ursa_zone_ingress::{Cli, IngressCommand, run};

fn main() -> ExitCode {
    let error: Box<dyn std::error::Error> = match Cli::parse().command {
        IngressCommand::Run(args) => match run(&args) {
            Ok(status) => status.exit(),
            Err(error) => error.into(),
        },
        IngressCommand::Version => {
            println!("zone-ingress {}", ursa_runtime::version::TEXT);
            return ExitCode::SUCCESS;
        }
        // `run_guarded` replaces this process with Envoy, so it returns only if that fails.
        IngressCommand::EnvoyGuard(guarded) => run_guarded(&guarded).into(),
    };
    eprintln!("error: {}", ErrorChain(error.as_ref()));
    ExitCode::FAILURE
}
