//! The program `dataplane`.
use std::process::ExitCode;

use clap::Parser;
use ursa_dataplane::{Cli, DataplaneCommand, run};
use ursa_proxy::envoy::run_guarded;
use ursa_runtime::error::ErrorChain;

fn main() -> ExitCode {
    let error: Box<dyn std::error::Error> = match Cli::parse().command {
        DataplaneCommand::Run(args) => match run(&args) {
            Ok(status) => status.exit(),
            Err(error) => error.into(),
        },
        DataplaneCommand::TransparentProxy(command) => return command.run(),
        DataplaneCommand::CniAgent(args) => match args.run() {
            Ok(status) => status.exit(),
            Err(error) => error.into(),
        },
        DataplaneCommand::TakeOver(successor) => match successor.run() {
            Ok(()) => return ExitCode::SUCCESS,
            Err(error) => error.into(),
        },
        DataplaneCommand::PreStop(hook) => match hook.run() {
            Ok(()) => return ExitCode::SUCCESS,
            Err(error) => error.into(),
        },
        DataplaneCommand::Version => {
            println!("dataplane {}", ursa_runtime::version::TEXT);
            return ExitCode::SUCCESS;
        }
        // `run_guarded` replaces this process with Envoy, so it returns only on failure.
        DataplaneCommand::EnvoyGuard(guarded) => run_guarded(&guarded).into(),
    };
    eprintln!("error: {}", ErrorChain(error.as_ref()));
    ExitCode::FAILURE
}
