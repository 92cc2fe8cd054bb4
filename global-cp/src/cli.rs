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
    /// Run the control plane until it is told to stop (SIGTERM or Ctrl-C).
    Run {
        /// Configuration file (YAML). Every setting can also be given as URSA_<SECTION>__<KEY>.
        #[arg(long, value_name = "FILE", env = "CONFIG_PATH")]
        config: Option<PathBuf>,
        /// Only say whether the configuration can be used, and what is wrong with it.
        #[arg(long)]
        check: bool,
        #[command(flatten)]
        overrides: Overrides,
    },
    /// Make the CA and the node certificates of a control plane of several nodes.
    #[command(subcommand)]
    Pki(pki::Command),
    /// Removals that are held back because a zone came back with less than it had.
    #[command(subcommand)]
    HeldRemovals(pending_deletions::Command),
    /// The nodes of a control plane: add, promote, remove, move, hand over the lead.
    #[command(subcommand)]
    Member(member::Command),
    /// What the Pods of a control plane on Kubernetes run beside it; the chart calls these.
    #[command(subcommand)]
    Kubernetes(kubernetes::Command),
    /// How the data of a node is encrypted on its disk; a new data key.
    #[command(subcommand)]
    Encryption(encryption::Command),
    /// Write everything that a running control plane holds into a file that is encrypted to recipients.
    Backup(backup::Args),
    /// Make the data folder of the first node of a new control plane from a backup.
    Restore(restore::Args),
    /// When the majority of the nodes is lost for good: go on alone with what this node has, after showing what may be lost.
    Recover(recover::Args),
}

/// Runs a short command. Warnings that are logged meanwhile, such as those of damaged files, are printed for the user.
///
/// # Errors
/// Those of the command.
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
