//! The program `simulate`. It needs the store's hooks for faults, which only a build with debug assertions has.
use std::process::ExitCode;

#[cfg(debug_assertions)]
mod command;

#[cfg(debug_assertions)]
fn main() -> ExitCode {
    command::run()
}

#[cfg(not(debug_assertions))]
fn main() -> ExitCode {
    eprintln!("A release build has no hooks for faults. Build simulate without --release.");
    ExitCode::FAILURE
}
