//! The commands that `global-cp` and `zone-cp` both have.

pub mod admin;
pub mod backup;
pub mod check;
mod node;
pub mod restore;
pub mod token;

pub use node::{NodeConfig, NodeSettings};
use ursa_runtime::{telemetry, tls};

/// Runs a short-lived CLI command to completion. Warnings that the command logs, for example about damaged files, are printed for the user.
///
/// # Errors
/// Returns the command's error.
pub fn wait<T>(command: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    telemetry::init(&telemetry::Config {
        level: "warn".to_owned(),
        ..telemetry::Config::default()
    });
    tls::install_provider();
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?
        .block_on(command)
}
