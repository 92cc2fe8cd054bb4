//! The command line of `global-cp`.

use std::path::PathBuf;

use clap::{Parser, Subcommand};
use ursa_runtime::{telemetry, tls, version};

use crate::{backup, config::Overrides, encryption, kubernetes, member, pending_deletions, pki, recover, restore};

/// The global control plane of Ursa: keeps the meshes' resources and syncs them to the zones.
#[derive(Parser)]
#[command(name = "global-cp", version = version::TEXT, arg_required_else_help = true)]
pub struct Cli {
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Subcommand)]
pub enum Command {
    /// Run the control plane until SIGTERM or Ctrl-C.
    Run {
        /// Configuration file (YAML). Every setting can also be given as URSA_<SECTION>__<KEY>.
        #[arg(long, value_name = "FILE", env = "CONFIG_PATH")]
        config: Option<PathBuf>,
        /// Only validate the configuration.
        #[arg(long)]
        check: bool,
        #[command(flatten)]
        overrides: Overrides,
    },
    /// Create the CA and node certificates for a control plane with several nodes.
    #[command(subcommand)]
    Pki(pki::Command),
    /// Manage pending deletions: resources that were missing when a zone reconnected.
    #[command(subcommand)]
    HeldRemovals(pending_deletions::Command),
    /// List, add, promote, remove or move nodes, or transfer leadership.
    #[command(subcommand)]
    Member(member::Command),
    /// Helper commands for Pods on Kubernetes; the chart calls them.
    #[command(subcommand)]
    Kubernetes(kubernetes::Command),
    /// Show a node's encryption at rest, or rotate its data key.
    #[command(subcommand)]
    Encryption(encryption::Command),
    /// Write an encrypted backup of a running control plane.
    Backup(backup::Args),
    /// Restore a backup into the data folder of a new control plane's first node.
    Restore(restore::Args),
    /// Continue with this node alone after most nodes are permanently lost; first shows what data may be lost.
    Recover(recover::Args),
}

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
